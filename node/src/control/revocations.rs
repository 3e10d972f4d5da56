//! Revokes tokens on all nodes of the cluster.

use super::Cluster;
use super::routes::APPLIED_MAX;
use crate::platform::Platform;
use multibeam_proto::Time;
use multibeam_proto::cluster::metadata::{Op, Refusal};
use multibeam_token::Revocation;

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
                None => self.inner.platform.sleep(self.inner.settings.times.heartbeat).await,
            }
        };
        self.add_revocations(&[revocation], deadline).await?;
        tracing::info!(node = %self.id(), ?subject, "tokens revoked");
        Ok(())
    }

    pub(super) async fn add_revocations(
        &self,
        revocations: &[Revocation],
        deadline: Time,
    ) -> Result<(), RevokeError> {
        let agreed = self.propose_until(deadline, |metadata| {
            let mut missing = revocations.iter().filter(|it| !metadata.revoked().has(it)).peekable();
            missing.peek().map_or(Ok(()), |first| metadata.check_revocation(first))?;
            Ok::<_, Refusal>(missing.copied().map(Op::Revoke).collect())
        });
        agreed.await?.then_some(()).ok_or(RevokeError::NotAgreed)
    }
}
