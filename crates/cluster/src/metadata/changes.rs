//! Recent changes of the metadata: what a node that is a few epochs behind gets instead of a full snapshot.

use super::codec::{decode, encode};
use super::{Batch, ClusterMetadata, Undecodable};
use std::collections::VecDeque;
use std::sync::Arc;

/// Most bytes of batches that are kept. A node that needs earlier ones gets all of the metadata, which has
/// about 9 bytes for each partition.
const CHANGES_BYTES_MAX: usize = 256 * 1024;

/// The last batches that changed the metadata, each with the epoch that it was applied to.
#[derive(Clone, Debug, Default)]
pub struct RecentChanges {
    batches: VecDeque<(u64, Arc<[u8]>)>,
    bytes: usize,
}

impl RecentChanges {
    /// An encoded batch changed the metadata of epoch `before`.
    pub fn push(&mut self, before: u64, batch: Arc<[u8]>) {
        self.bytes += batch.len();
        self.batches.push_back((before, batch));
        while self.bytes > CHANGES_BYTES_MAX
            && let Some((_, oldest)) = self.batches.pop_front()
        {
            self.bytes -= oldest.len();
        }
    }

    /// All changes since that epoch, encoded for [`ClusterMetadata::apply_changes`]. `None` if some are not
    /// kept.
    #[must_use]
    pub fn since(&self, epoch: u64) -> Option<Vec<u8>> {
        let first = self.batches.iter().position(|(before, _)| *before == epoch)?;
        let batches: Vec<(u64, &[u8])> =
            self.batches.iter().skip(first).map(|(before, batch)| (*before, &**batch)).collect();
        Some(encode(&batches))
    }
}

impl ClusterMetadata {
    /// Applies changes of a node with later metadata. Those that this metadata contains are skipped.
    ///
    /// # Errors
    /// The bytes are damaged or of another version, or the changes begin at a later epoch.
    pub fn apply_changes(&mut self, bytes: &[u8]) -> Result<(), Undecodable> {
        let batches: Vec<(u64, Vec<u8>)> = decode(bytes)?;
        for (before, batch) in &batches {
            // A batch only has the same result on all nodes if it is applied to the same epoch.
            if *before > self.epoch {
                return Err(Undecodable::Damaged);
            }
            if *before == self.epoch {
                self.apply(&Batch::decode(batch)?);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::{MemberState, Op};
    use super::*;
    use multibeam_wire::link::{DiskId, Incarnation, NodeId};

    fn join(node: u64) -> Batch {
        let address = format!("n{node}:7401").into();
        let clients = format!("n{node}:7400").into();
        let node = NodeId(node);
        let incarnation = Incarnation(1_700_000_000_000);
        let op = Op::Join {
            node,
            incarnation,
            disk: DiskId(node.0),
            address,
            clients,
            weight: 1,
            store: Default::default(),
            zone: "".into(),
            feature_level: 1,
        };
        Batch { if_epoch: None, ops: vec![op] }
    }

    #[test]
    fn changes_lead_to_the_same_metadata() {
        let mut metadata = ClusterMetadata::default();
        let mut recent = RecentChanges::default();
        let mut epochs = vec![metadata.clone()];
        for node in 1..=5 {
            let before = metadata.epoch();
            let batch = join(node);
            assert!(metadata.apply(&batch).changed);
            recent.push(before, batch.encode().into());
            epochs.push(metadata.clone());
        }
        for behind in &epochs[..5] {
            let changes = recent.since(behind.epoch()).unwrap();
            // Another voter may have sent some of them meanwhile.
            for start in epochs.iter().filter(|start| start.epoch() >= behind.epoch()) {
                let mut later = start.clone();
                later.apply_changes(&changes).unwrap();
                assert_eq!(later, metadata);
            }
        }
        assert_eq!(recent.since(metadata.epoch()), None);
        let last = recent.since(epochs[4].epoch()).unwrap();
        assert_eq!(epochs[1].clone().apply_changes(&last), Err(Undecodable::Damaged));
        assert!(metadata.members().values().all(|member| member.state == MemberState::Up));
    }

    #[test]
    fn number_of_kept_bytes_is_limited() {
        let mut recent = RecentChanges::default();
        for epoch in 0..10 {
            recent.push(epoch, vec![0; CHANGES_BYTES_MAX / 4].into());
        }
        assert!(recent.since(5).is_none());
        assert!(recent.since(6).is_some());
    }
}
