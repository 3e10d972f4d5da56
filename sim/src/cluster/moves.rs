//! Checks of moves: a node that drains leaves nothing behind, and after the last fault each partition gets the replicas
//! that it should have.

use super::oracles::Oracles;
use crate::run::Schedule;
use multibeam_testkit::core::NodeId;
use multibeam_testkit::core::metadata::{ClusterMetadata, MemberState, PartitionRecord};

impl Oracles {
    /// P10: nothing keeps a node from giving its partitions to others, except another fault or too few nodes.
    pub(super) fn check_drains(
        &mut self,
        before: &ClusterMetadata,
        metadata: &ClusterMetadata,
        schedule: &Schedule,
        now_ms: u64,
    ) {
        let drains = |metadata: &ClusterMetadata| {
            let members = metadata.members().iter();
            let draining = members.filter(|(_, member)| member.state != MemberState::Up);
            draining.map(|(node, member)| (*node, member.incarnation)).collect::<Vec<_>>()
        };
        let now = drains(metadata);
        for (node, incarnation) in drains(before) {
            if now.contains(&(node, incarnation)) {
                continue;
            }
            let left = before.records().values().filter(|record| uses(record, node)).count();
            // Once a fault has made a voter fence the node, no cluster can let it keep its partitions until they have moved.
            let is_fenced = self.fenced.get(&(node, before.members()[&node].joined)) == Some(&true);
            if left == 0 {
                self.count("cluster_drained");
            } else if !is_fenced
                && schedule.is_stop_undisturbed(node, incarnation)
                && self.has_spare_nodes(before)
            {
                let detail = format!(
                    "node {:016x} stopped at {now_ms} ms, and {left} partitions had not left it",
                    node.0
                );
                self.fail("P10", detail);
            }
        }
    }

    /// Whether the members that do not drain can have all replicas that partitions need.
    fn has_spare_nodes(&self, metadata: &ClusterMetadata) -> bool {
        let up = metadata.members().values().filter(|member| member.state == MemberState::Up).count();
        metadata.records().values().all(|record| usize::from(record.min_in_sync) <= up)
    }
}

fn uses(record: &PartitionRecord, node: NodeId) -> bool {
    record.leader == Some(node) || record.in_sync.iter().any(|replica| replica.node == node)
}
