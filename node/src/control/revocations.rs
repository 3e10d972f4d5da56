//! Revokes tokens on all nodes of the cluster.

use super::Cluster;
use crate::platform::Platform;
use multibeam_proto::cluster::metadata::{Op, Refusal};
use multibeam_token::Revocation;
use std::time::Duration;

/// Time for the revocation to be agreed on and to reach this node.
const APPLIED_MAX: Duration = Duration::from_secs(5);

/// Pause before another look at the metadata, and another attempt.
const RETRY: Duration = Duration::from_millis(100);

/// Why tokens were not revoked.
#[derive(Debug, thiserror::Error)]
pub enum RevokeError {
    #[error("{0}")]
    Refused(#[from] Refusal),
    #[error(
        "the cluster has not agreed on the revocation within {} s: see 'multibeam cluster status', and repeat it",
        APPLIED_MAX.as_secs()
    )]
    NotAgreed,
    #[error(
        "the time of the revocation is unknown, since too few voters answer or their clocks disagree: see 'multibeam \
         cluster status', and repeat it"
    )]
    NoTime,
}

impl<P: Platform> Cluster<P> {
    /// Revokes the tokens that were issued to `subject` so far. Works at each node.
    ///
    /// # Errors
    /// See [`RevokeError`]. With [`RevokeError::NotAgreed`] the revocation may still follow.
    pub async fn revoke(&self, subject: &str) -> Result<(), RevokeError> {
        let lifetime_max = self.current().policy().lifetime_max;
        let deadline = self.now() + APPLIED_MAX;
        let revocation = loop {
            let agreed_ms = self.inner.agent.borrow().clocks().revocation_ms(self.now());
            match agreed_ms {
                Some(agreed_ms) => break Revocation::new(subject, agreed_ms, lifetime_max),
                None if self.now() >= deadline => return Err(RevokeError::NoTime),
                None => self.inner.platform.sleep(RETRY).await,
            }
        };
        while !self.metadata().revoked().has(&revocation) {
            self.metadata().check_revocation(&revocation)?;
            if self.now() >= deadline {
                return Err(RevokeError::NotAgreed);
            }
            self.propose_changes(vec![Op::Revoke(revocation)]).await;
            self.inner.platform.sleep(RETRY).await;
        }
        tracing::info!(node = %self.id(), ?subject, "tokens revoked");
        Ok(())
    }
}
