//! P1 by the configuration: only an operator lowers the number of votes, and the copies that an
//! acknowledgement needs.

use crate::history::{Fact, Period};
use crate::oracles::Anomaly;
use crate::platform::World;
use multibeam_cluster::metadata::ClusterMetadata;
use multibeam_model::Replica;
use multibeam_model::class::PartitionId;
use multibeam_shard::Shard;
use multibeam_wire::{Generation, Offset};
use std::collections::BTreeMap;

/// A leader that lacks new metadata for so long has lost its lease.
const LEARNED_WITHIN_MS: u64 = 1_000;

/// What a cluster of at least three nodes has to keep once it has formed.
#[derive(Debug, Default)]
pub(super) struct Copies {
    /// Since when all partitions have needed the configured number of copies.
    formed_ms: Option<u64>,
    /// The number of voters at the last check.
    voters: usize,
    /// How often that number has dropped.
    drops: usize,

    /// How far each leader has allowed acknowledgements.
    acked: BTreeMap<(PartitionId, Replica), (Generation, u64, Offset)>,
}

impl Copies {
    /// Checks the newest metadata, and the number of voters that the node with it knows.
    pub(super) fn check_votes(&mut self, world: &World, metadata: &ClusterMetadata, voters: usize) {
        let records = metadata.records();
        if self.formed_ms.is_none()
            && metadata.classes().is_some_and(|classes| classes.partitions().count() == records.len())
            && metadata.members().len() >= 3
            && records.values().all(|record| usize::from(record.min_in_sync) >= configured_copies(world))
        {
            self.formed_ms = Some(world.time_us() / 1000);
        }

        if voters < self.voters {
            self.drops += 1;
            // The vote of a lost disk may be dropped long after the loss, and before the new disk gets one.
            let anomaly = Anomaly::VoterLost { drops: self.drops, period: Period::until(world.time_us()) };
            if !anomaly.applies(&world.history.facts) {
                world.fail("R11", format!("the cluster has gone from {} voters to {voters}", self.voters));
            }
        }
        self.voters = voters;
    }

    /// Checks the leaders of a shard after a turn.
    pub(super) fn check_leaders(&mut self, world: &World, shard: &Shard) {
        // A leader may take a moment to learn that the cluster has formed.
        let has_formed =
            self.formed_ms.is_some_and(|at_ms| world.time_us() / 1000 >= at_ms + LEARNED_WITHIN_MS);
        if !has_formed {
            return;
        }
        for (id, replica) in shard.replicas() {
            let (Some(epoch), Some(acked)) = (replica.leader_epoch(), replica.acked()) else { continue };
            let now = (replica.generation(), epoch, acked);
            let before = self.acked.insert((id, replica.own()), now);
            let has_acked =
                before.is_some_and(|before| (before.0, before.1) == (now.0, now.1) && before.2 < acked);
            if has_acked && replica.in_sync() < configured_copies(world) && has_three_nodes(world) {
                world.fail(
                    "P1",
                    format!("{id:?}: {acked:?} is acknowledged with {} copies", replica.in_sync()),
                );
            }
        }
    }
}

fn configured_copies(world: &World) -> usize {
    world.plan.cluster.replicas.min(2)
}

/// Whether at least three nodes are left after those that an operator has removed or given up.
fn has_three_nodes(world: &World) -> bool {
    let removed = world
        .history
        .facts
        .count(Period::since(0), |fact| matches!(fact, Fact::NodeRemoved { .. } | Fact::NodeDrained { .. }));
    let is_rebuilt = |fact| matches!(fact, Fact::DisksRestored | Fact::RecoveryRequested);
    world.plan.cluster.nodes >= 3 + removed && !world.history.facts.any(Period::since(0), is_rebuilt)
}
