//! Checks that a node which stops or drains gives all its partitions to other nodes first.

use super::ClusterMonitor;
use crate::history::{Fact, Period};
use crate::oracles::Anomaly;
use multibeam_cluster::metadata::{ClusterMetadata, MemberState, PartitionRecord};
use multibeam_model::Replica;
use multibeam_wire::link::NodeId;

impl ClusterMonitor {
    /// P10: nothing keeps a node from giving its partitions to others, except another fault or too few nodes.
    pub(super) fn check_drains(&mut self, before: &ClusterMetadata, metadata: &ClusterMetadata, now_ms: u64) {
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
            // Once a fault has made a voter fence the node, no cluster can let it keep its partitions until
            // they have moved.
            let is_fenced = self.fenced.get(&(node, before.members()[&node].joined)) == Some(&true);
            let process = Replica { node, incarnation };
            let facts = &self.world.history.facts;
            if left == 0 {
                self.count("cluster_drained");
            } else if !is_fenced
                && facts.holds(Fact::StopRequested { process }, Period::since(0))
                && self.has_spare_nodes(before)
                && !(Anomaly::StopDisturbed { process, at_us: now_ms * 1000 }).applies(facts)
            {
                let detail = format!(
                    "node {:016x} stopped at {now_ms} ms, and {left} partitions had not left it",
                    node.0
                );
                self.world.fail("P10", detail);
            }
        }
    }

    /// Whether the members that do not drain can have all replicas that partitions need.
    fn has_spare_nodes(&self, metadata: &ClusterMetadata) -> bool {
        // A member may have died just before the stop, without the metadata showing that yet.
        let runs = |process| self.world.nodes.iter().any(|node| node.process() == Some(process));
        let up = metadata
            .members()
            .iter()
            .filter(|&(&node, member)| {
                member.state == MemberState::Up && runs(Replica { node, incarnation: member.incarnation })
            })
            .count();
        metadata.records().values().all(|record| usize::from(record.min_in_sync) <= up)
    }
}

fn uses(record: &PartitionRecord, node: NodeId) -> bool {
    record.leader == Some(node) || record.in_sync.iter().any(|replica| replica.node == node)
}
