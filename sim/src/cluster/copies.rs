//! P1 by the configuration: only an operator lowers the number of votes, and the copies that an acknowledgement needs.

use crate::world::World;
use multibeam_testkit::core::Shard;
use multibeam_testkit::core::metadata::ClusterMetadata;
use multibeam_testkit::core::{PartitionId, Replica};
use multibeam_wire::{Generation, Offset};
use std::collections::BTreeMap;

/// A leader that lacks new metadata for so long has lost its lease.
const LEARNED_WITHIN_MS: u64 = 1_000;

/// What a cluster of at least three nodes has to keep once it has formed.
#[derive(Debug, Default)]
pub struct Copies {
    /// Since when all partitions have needed the configured number of copies.
    formed_ms: Option<u64>,
    /// The highest number of voters so far.
    voters: usize,
    /// Nodes that an operator has drained or given up.
    removed: usize,
    /// How far each leader has allowed acknowledgements.
    acked: BTreeMap<(PartitionId, Replica), (Generation, u64, Offset)>,
}

impl World {
    /// An operator takes nodes out of the cluster, or sets all disks back.
    pub(crate) fn note_removal(&self, nodes: usize) {
        self.copies.borrow_mut().removed += nodes;
    }

    fn configured_copies(&self) -> usize {
        self.plan.cluster.replicas.min(2)
    }

    /// Checks the newest metadata, and the number of voters that the node with it knows.
    pub(super) fn check_votes(&self, metadata: &ClusterMetadata, voters: usize) {
        let copies = &mut *self.copies.borrow_mut();
        let records = metadata.records();
        if copies.formed_ms.is_none()
            && metadata.classes().is_some_and(|classes| classes.partitions().count() == records.len())
            && metadata.members().len() >= 3
            && records.values().all(|record| usize::from(record.min_in_sync) >= self.configured_copies())
        {
            copies.formed_ms = Some(self.time_us() / 1000);
        }
        // The vote of a lost disk may be dropped before the new disk gets one.
        let has_lost_disks =
            || self.nodes.iter().any(|node| node.was_wiped.get()) || self.plan.has_disaster();
        if voters < copies.voters && copies.removed == 0 && !has_lost_disks() {
            self.fail("R11", format!("the cluster has gone from {} voters to {voters}", copies.voters));
        }
        copies.voters = copies.voters.max(voters);
    }

    /// Checks the leaders of a shard after a turn.
    pub(super) fn check_copies(&self, shard: &Shard) {
        let copies = &mut *self.copies.borrow_mut();
        // A leader may take a moment to learn that the cluster has formed.
        let has_formed =
            copies.formed_ms.is_some_and(|at_ms| self.time_us() / 1000 >= at_ms + LEARNED_WITHIN_MS);
        if !has_formed || self.plan.cluster.nodes < 3 + copies.removed {
            return;
        }
        for (id, replica) in shard.replicas() {
            let (Some(epoch), Some(acked)) = (replica.leader_epoch(), replica.acked()) else { continue };
            let now = (replica.generation(), epoch, acked);
            let before = copies.acked.insert((id, replica.own()), now);
            let has_acked =
                before.is_some_and(|before| (before.0, before.1) == (now.0, now.1) && before.2 < acked);
            if has_acked && replica.in_sync() < self.configured_copies() {
                self.fail(
                    "P1",
                    format!("{id:?}: {acked:?} is acknowledged with {} copies", replica.in_sync()),
                );
            }
        }
    }
}
