//! Revoked tokens: all nodes refuse them, also those that join or restart later.

use super::{ClusterMetadata, Refusal};
use multibeam_token::{MERGED_BYTES_MAX, Revocation, Revocations};
use std::sync::Arc;

/// Most bytes of the encoded revocations. One for a whole subject takes less than half of what it is charged.
pub const REVOKED_BYTES_MAX: usize = MERGED_BYTES_MAX + MERGED_BYTES_MAX / 2;

impl ClusterMetadata {
    #[must_use]
    pub const fn revoked(&self) -> &Arc<Revocations> {
        &self.revoked
    }

    /// # Errors
    /// Why [`super::Op::Revoke`] would be refused.
    pub fn check_revocation(&self, revocation: &Revocation) -> Result<(), Refusal> {
        match (self.revoked.has_capacity_for(revocation), revocation.is_removal()) {
            (true, _) => Ok(()),
            (false, false) => Err(Refusal::RevocationsFull),
            (false, true) => Err(Refusal::RemovalsFull),
        }
    }

    pub(super) fn revoke(&mut self, revocation: &Revocation) -> Result<bool, Refusal> {
        self.check_revocation(revocation)?;
        let is_new = !self.revoked.has(revocation);
        if is_new {
            Arc::make_mut(&mut self.revoked).add(revocation);
        }
        Ok(is_new)
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Batch, Op};
    use super::*;
    use crate::cluster::assignment::tests::join;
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
}
