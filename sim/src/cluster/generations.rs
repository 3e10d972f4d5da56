//! P1 as a user sees it: a partition loses its messages only if something in the plan has destroyed all of its in-sync replicas.
//!
//! The oracle for gaps (P3) accepts the loss of a whole generation once it is reported. This one asks why the generation has ended. It
//! judges by the processes and disks of the simulation, and not by what the controller believes of them.

use super::oracles::Oracles;
use multibeam_testkit::core::Replica;
use multibeam_testkit::core::metadata::{ClusterMetadata, Departure};

const ORACLE: &str = "P1";

impl Oracles {
    /// Checks the next metadata of the cluster.
    pub(super) fn check_generations(
        &self,
        before: &ClusterMetadata,
        metadata: &ClusterMetadata,
        now_ms: u64,
    ) {
        for (id, old) in before.records() {
            let Some(record) = metadata.records().get(id) else {
                if self.world.plan.moving_topic().is_none() {
                    self.fail(
                        ORACLE,
                        format!("{id:?} was deleted, although no operator has changed the classes"),
                    );
                }
                continue;
            };
            if record.generation == old.generation {
                continue;
            }
            let is_on_disk = before.is_on_disk(*id);
            let has_same_log = record.first_generation == old.first_generation;
            let is_ended_by_recovery = self.world.disasters.is_recovery_requested.get()
                && metadata.predates_recovery(old.generation);
            if !is_on_disk && has_same_log && is_ended_by_recovery {
                continue;
            }
            let is_lost = |replica: &Replica| {
                if is_on_disk {
                    self.is_lost_on_disk(replica, metadata)
                } else {
                    self.is_lost_in_memory(replica, metadata, now_ms)
                }
            };
            if let Some(survivor) = old.in_sync.iter().find(|replica| !is_lost(replica)) {
                let place = if is_on_disk { "on disk" } else { "in memory" };
                let detail = format!(
                    "{id:?} has begun a new generation at {now_ms} ms, although {survivor:?} has its messages {place}"
                );
                self.fail(ORACLE, detail);
            }
        }
    }

    /// Whether the disk of a replica was emptied, or an operator has restored it or declared it lost. A recovery gives up
    /// all replicas on disk, and `disasters::recover` checks that their copies are kept.
    fn is_lost_on_disk(&self, replica: &Replica, metadata: &ClusterMetadata) -> bool {
        let world = &self.world;
        let departed = metadata.departed().get(&replica.node);
        if world.disasters.has_restored_all.get()
            || (world.disasters.is_recovery_requested.get() && replica.incarnation.0 == 0)
            || departed.is_some_and(|departed| departed.reason == Departure::Lost)
        {
            return true;
        }
        let member = metadata.members().get(&replica.node);
        let address = departed.map(|departed| &departed.address).or(member.map(|member| &member.address));
        let is_its_node = |node: &usize| {
            world.nodes.len() == 1 || address.is_some_and(|address| *address == world.link_address(*node))
        };
        (0..world.nodes.len()).filter(is_its_node).any(|node| world.nodes[node].was_wiped.get())
    }

    /// Whether the process of a replica has ended, or was given up as the operator has asked. A process that ends without a cause in the
    /// plan fails the run, and so does the removal of a node without a fault (P8).
    fn is_lost_in_memory(&self, replica: &Replica, metadata: &ClusterMetadata, now_ms: u64) -> bool {
        let Some(node) = self.node_that_runs(replica) else { return true };
        let plan = &self.world.plan;
        match metadata.departed().get(&replica.node).map(|departed| departed.reason) {
            // The process leaves the cluster just before it exits. `check_drains` asks why its partitions have not moved.
            Some(Departure::Stopped | Departure::Drained) => {
                self.world.nodes[node].incarnation().is_some_and(|process| process.exit_expected.get())
            }
            Some(Departure::Lost) => plan.loses_quorum(),
            Some(Departure::Failed | Departure::Excluded) => {
                let Some(since_ms) = self.without_lease_since_ms(node) else { return false };
                let patience_ms = plan.cluster.abandon_after_ms;
                patience_ms > 0 && (now_ms - since_ms) * 1000 >= plan.cluster.shortest_us(patience_ms)
            }
            None => false,
        }
    }

    /// The node that still runs the process of a replica.
    fn node_that_runs(&self, replica: &Replica) -> Option<usize> {
        self.world.nodes[..self.world.plan.cluster.nodes].iter().position(|node| {
            node.cluster.borrow().as_ref().is_some_and(|cluster| {
                let own = cluster.own();
                own.node == replica.node && own.incarnation == replica.incarnation
            })
        })
    }
}
