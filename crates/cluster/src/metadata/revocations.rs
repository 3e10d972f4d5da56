//! Revoked tokens: all nodes refuse them, also those that join or restart later.

use super::{ClusterMetadata, Op, Refusal};
use multibeam_token::{MERGED_BYTES_MAX, Revocation, RevocationLimit, Revocations};
use std::sync::Arc;

/// Most bytes of the encoded revocations. One for a whole subject takes less than half of what it is charged.
pub const REVOKED_BYTES_MAX: usize = MERGED_BYTES_MAX + MERGED_BYTES_MAX / 2;

impl ClusterMetadata {
    #[must_use]
    pub const fn revoked(&self) -> &Arc<Revocations> {
        &self.revoked
    }

    /// The operations to propose next so that the metadata gets all of `revocations`, or none if it has them.
    /// If the first missing one does not fit, expired entries are forgotten before it is refused.
    ///
    /// # Errors
    /// The first missing revocation does not fit, and no entry has expired.
    pub fn revocation_ops(&self, revocations: &[Revocation]) -> Result<Vec<Op>, Refusal> {
        let mut missing = revocations.iter().filter(|revocation| !self.revoked.has(revocation)).peekable();
        let Some(first) = missing.peek() else { return Ok(Vec::new()) };
        let before_s = first.forget_before_s();
        match self.check_revocation(first) {
            Ok(()) => Ok(missing.cloned().map(Op::Revoke).collect()),
            Err(_) if self.revoked.has_expired(before_s) => Ok(vec![Op::ForgetRevocations { before_s }]),
            Err(refusal) => Err(refusal),
        }
    }

    fn check_revocation(&self, revocation: &Revocation) -> Result<(), Refusal> {
        self.revoked.check_capacity(revocation).map_err(|limit| match limit {
            RevocationLimit::Capacity if revocation.is_removal() => Refusal::RemovalsFull,
            RevocationLimit::Capacity => Refusal::RevocationsFull,
            RevocationLimit::Share => Refusal::RevocationShareUsed,
        })
    }

    pub(super) fn revoke(&mut self, revocation: &Revocation) -> Result<bool, Refusal> {
        self.check_revocation(revocation)?;
        let is_new = !self.revoked.has(revocation);
        if is_new {
            Arc::make_mut(&mut self.revoked).add(revocation);
        }
        Ok(is_new)
    }

    pub(super) fn forget_revocations(&mut self, before_s: u64) -> bool {
        let has_expired = self.revoked.has_expired(before_s);
        if has_expired {
            Arc::make_mut(&mut self.revoked).forget_expired(before_s);
        }
        has_expired
    }
}

#[cfg(test)]
mod tests {
    use super::super::Batch;
    use super::*;
    use crate::assignment::tests::join;
    use multibeam_token::Revoker;
    use std::time::Duration;

    #[test]
    fn revocations_survive_encoding() {
        let mut metadata = ClusterMetadata::default();
        let mut apply = |op| metadata.apply(&Batch { if_epoch: None, ops: vec![op] });
        let revocation = Revocation::new("42", 5, 5, Duration::from_secs(1));
        apply(join(1));
        assert!(apply(Op::Revoke(revocation.clone())).changed);
        assert!(!apply(Op::Revoke(revocation.clone())).changed);
        assert!(ClusterMetadata::decode(&metadata.encode()).unwrap().revoked().has(&revocation));
    }

    #[test]
    fn expired_revocations_are_forgotten_before_an_application_is_refused() {
        let at = |subject: &str, now_s| {
            Revocation::new(subject, now_s, now_s, Duration::from_secs(1)).with_limit(0)
        };
        let of_shop = |subject, now_s| [at(subject, now_s).charged_to(Revoker::application("shop-"))];
        let mut metadata = ClusterMetadata::default();
        metadata.apply(&Batch { if_epoch: None, ops: vec![join(1)] });
        let revoked = Arc::make_mut(&mut metadata.revoked);
        (0..32 * 1024 - 2).for_each(|subject| revoked.add(&at(&subject.to_string(), 1000)));
        revoked.add(&of_shop("shop-1", 1050)[0]);
        assert_eq!(metadata.revocation_ops(&of_shop("shop-2", 1061)), Err(Refusal::RevocationShareUsed));

        let later = of_shop("shop-2", 1062);
        for _ in 0..2 {
            let ops = metadata.revocation_ops(&later).unwrap();
            assert!(metadata.apply(&Batch { if_epoch: None, ops }).changed);
        }
        assert_eq!(metadata.revocation_ops(&later), Ok(Vec::new()));
    }
}
