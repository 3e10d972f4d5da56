//! Revokes tokens on all nodes of the cluster.

use super::Operator;
use crate::control::proposals::APPLIED_MAX;
use crate::platform::Platform;
use multibeam_broker::commands::query::{Query, QueryResult};
use multibeam_cluster::metadata::{ClusterMetadata, Refusal};
use multibeam_model::Time;
use multibeam_token::{Revocation, Revocations, Revoker};
use multibeam_wire::link::ClusterId;
use smol_str::SmolStr;
use std::sync::Arc;
use std::time::Duration;

/// Time for all members to apply a revocation to their clients.
const ENFORCED_MAX: Duration = Duration::from_secs(3);

/// Pause before the members are asked again whether they have done so.
const ENFORCED_PAUSE: Duration = Duration::from_millis(20);

/// Why tokens were not revoked.
#[derive(Debug, thiserror::Error)]
pub enum RevokeError {
    #[error("{0}")]
    Refused(#[from] Refusal),
    #[error(
        "the cluster did not confirm the revocation within {} s: check 'multibeam cluster status', and retry",
        APPLIED_MAX.as_secs()
    )]
    NotAgreed,
    #[error(
        "can't determine the time of the revocation, because too few voters respond or their clocks \
         disagree: check 'multibeam cluster status', and retry"
    )]
    NoTime,
    #[error(
        "issued_up_to must be a Unix time in seconds, and at most {0}, which is auth.lifetime_max_ms from \
         now"
    )]
    TooFarAhead(u64),
}

/// The revocations of a node that can't get the current ones.
#[derive(Debug)]
pub struct KnownRevocations {
    pub revocations: Arc<Revocations>,
    /// Whether it is a member of a cluster, whose later revocations it may lack.
    pub has_cluster: bool,
}

impl<P: Platform> Operator<P> {
    /// Revokes the tokens that were issued to `subject` up to a time, in seconds since 1970, and returns that
    /// time. By default these are all that a node would accept now. With `topic`, a valid topic or filter,
    /// they are revoked only for that. The entry is charged to `revoker`. Works at each node.
    ///
    /// # Errors
    /// See [`RevokeError`]. With [`RevokeError::NotAgreed`] the revocation may still follow.
    pub async fn revoke(
        &self,
        subject: &str,
        topic: Option<SmolStr>,
        issued_up_to_s: Option<u64>,
        revoker: Revoker,
    ) -> Result<u64, RevokeError> {
        let deadline = self.base.now() + APPLIED_MAX;
        // The time comes from the clocks of the voters. It is unknown while too few of them have answered, or
        // while they disagree.
        let now_ms = loop {
            let agreed_ms = self.base.agent.borrow().clocks().revocation_ms(self.base.now());
            match agreed_ms {
                Some(agreed_ms) => break agreed_ms,
                None if self.base.now() >= deadline => return Err(RevokeError::NoTime),
                None => self.base.platform.sleep(self.base.settings.times.heartbeat).await,
            }
        };
        let policy = Arc::clone(self.reloader.current().policy());
        // The clock of an issuer may be ahead, so a node accepts tokens that seem to be issued a little
        // later.
        let default_s = policy.issued_up_to_s(now_ms);
        let issued_up_to_s = issued_up_to_s.unwrap_or(default_s);
        let latest_s = default_s + policy.lifetime_max.as_secs();
        // Nothing undoes a revocation, so a time in milliseconds would lock the subject out for good.
        if issued_up_to_s > latest_s {
            return Err(RevokeError::TooFarAhead(latest_s));
        }
        let revocation = Revocation::new(subject, issued_up_to_s, now_ms / 1000, policy.lifetime_max)
            .charged_to(revoker)
            .with_limit(crate::config::capacity::revocations_bytes_max(&self.reloader.current().config));
        self.add_revocations(&[revocation.for_topic(topic.clone())], deadline).await?;
        tracing::info!(
            node = %self.base.id(),
            ?subject,
            topic = topic.as_deref(),
            issued_up_to_s,
            "tokens revoked"
        );
        Ok(issued_up_to_s)
    }

    /// Waits until all members have applied the revocations that this node has to all their clients. Returns
    /// false if one has not confirmed that in time.
    pub async fn await_enforcement(&self) -> bool {
        let mut epoch = self.base.metadata().epoch();
        let confirmed = async {
            loop {
                let answer = self.queries.query(&Query::Enforced { epoch }).await;
                // A node that was removed meanwhile may not have been asked. The others have to know of that
                // removal, because only then do they stop sending it messages. Other changes do not count,
                // or with frequent revocations some member would always lack the newest epoch.
                let changed_in = self.base.metadata().members_changed_in();
                if changed_in > epoch {
                    epoch = changed_in;
                } else if answer.silent.is_empty() && answer.result == Some(QueryResult::Enforced(true)) {
                    return;
                }
                self.base.platform.sleep(ENFORCED_PAUSE).await;
            }
        };
        self.base.platform.timeout(ENFORCED_MAX, confirmed).await.is_some()
    }

    /// The revocations that this node knows, if it has no way to get the current ones. `None` while it may
    /// still get them, as during its start.
    pub(crate) async fn last_known_revocations(&self) -> Option<KnownRevocations> {
        let is_in_cluster = self.base.own().cluster != ClusterId::default();
        if is_in_cluster && !self.base.is_isolated() {
            return None;
        }
        // A process that has had a lease had the current metadata at that time.
        if !is_in_cluster || self.lease.has_ever_held() {
            return Some(KnownRevocations {
                revocations: Arc::clone(self.base.metadata().revoked()),
                has_cluster: is_in_cluster,
            });
        }
        // After a restart without a quorum, a voter does not know that the last entries of its log were
        // committed.
        let logged = self.base.consensus.metadata_of_whole_log().await.ok()?;
        let revocations = Arc::clone(ClusterMetadata::later_of(&logged, &self.base.metadata()).revoked());
        Some(KnownRevocations { revocations, has_cluster: true })
    }

    /// Proposes the revocations that the metadata lacks, until it has all of them. Fails if it has no
    /// capacity for the next one, or at `deadline`.
    pub(super) async fn add_revocations(
        &self,
        revocations: &[Revocation],
        deadline: Time,
    ) -> Result<(), RevokeError> {
        let agreed = self.proposer.propose_until(deadline, |metadata| metadata.revocation_ops(revocations));
        agreed.await?.then_some(()).ok_or(RevokeError::NotAgreed)
    }
}
