//! The machines of one run, which all hosts can reach outside the simulated network.

use super::{Node, Observer, Proxy};
use crate::history::{Fact, Failure, History};
use crate::log;
use crate::plan::{LINK_PORT, Plan};
use multibeam_cluster::metadata::FEATURE_LEVEL;
use multibeam_model::class::PartitionId;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// The clients wait until the cluster is ready. Only a rehearsal has this phase.
    Forming,
    Faults,
    /// Faults that stay; the nodes that they spare must serve meanwhile.
    Availability,
    /// No more faults; the nodes must be one healthy cluster, and every subscriber must receive a new
    /// message.
    Healing,
    /// Publishers have stopped; every publish must have a result.
    Draining,
    /// The last message of each topic is published; every subscriber must receive it.
    Settling,
    Over,
}

/// The machines of the nodes, and the record of what happens to them. All hosts run on one thread.
pub struct World {
    pub plan: Rc<Plan>,
    pub history: History,
    pub phase: Cell<Phase>,
    pub nodes: Vec<Node>,
    pub proxy: Proxy,
    /// The number of open connections to the nodes, by the address of the client host.
    pub connections: RefCell<BTreeMap<IpAddr, usize>>,
    pub(super) observer: Rc<dyn Observer>,
}

impl World {
    /// No node is started. With `keep_trace`, the trace keeps its lines.
    #[must_use]
    pub fn new(plan: Plan, keep_trace: bool, observer: Rc<dyn Observer>) -> Rc<Self> {
        Rc::new(Self {
            history: History::new(plan.network.tick_ms, keep_trace),
            phase: Cell::new(Phase::Faults),
            nodes: Node::all(&plan),
            proxy: Proxy::default(),
            connections: RefCell::default(),
            observer,
            plan: Rc::new(plan),
        })
    }

    /// The present simulated time.
    #[must_use]
    pub fn time_us(&self) -> u64 {
        self.history.time_us()
    }

    /// Waits until the run has reached a phase.
    pub(crate) async fn wait_for_phase(&self, phase: Phase) {
        while self.phase.get() < phase {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    }

    /// Reports a violated guarantee, which ends the run.
    pub fn fail(&self, oracle: &str, detail: impl Into<String>) {
        self.history.failures.borrow_mut().push(Failure::new(oracle, detail));
    }

    #[must_use]
    pub fn has_failed(&self) -> bool {
        !self.history.failures.borrow().is_empty()
    }

    /// A command of the operator has failed. The settings of a rehearsal may be the cause, and its run then
    /// does not recover.
    pub(crate) fn fail_command(&self, oracle: &str, detail: String) {
        match self.plan.rehearsal {
            Some(_) => self.log(self.time_us() / 1000, &detail),
            None => self.fail(oracle, detail),
        }
    }

    /// Ends all faults of the disks of a node.
    pub(crate) fn repair_disks(&self, node: usize) {
        self.nodes[node].repair_disks();
    }

    /// Empties the disk of a node that is down.
    pub(crate) fn wipe(&self, node: usize) {
        self.nodes[node].wipe();
        self.history.note(Fact::DiskEmptied { node });
    }

    /// Host name.
    #[must_use]
    pub fn name(&self, node: usize) -> &'static str {
        self.nodes[node].name
    }

    /// Whether the node at this client address has an in-sync replica of the partition.
    pub(crate) fn has_replica(&self, server: &str, partition: PartitionId) -> bool {
        let node = self.nodes.iter().find(|node| server.split(':').next() == Some(node.name));
        let Some(cluster) = node.and_then(|node| node.cluster.borrow().clone()) else { return true };
        let metadata = cluster.metadata();
        let own = cluster.own();
        let record = metadata.records().get(&partition);
        record.is_none_or(|record| record.in_sync.iter().any(|replica| replica.node == own.node))
    }

    #[must_use]
    pub fn link_address(&self, node: usize) -> String {
        format!("{}:{LINK_PORT}", self.name(node))
    }

    /// Lets the next process on the foreign node's host be a duplicate of a node.
    pub(crate) fn make_copy(&self, of: usize, with_disk: bool) {
        let copy = &self.nodes[self.plan.cluster.nodes];
        copy.copy_of.set(Some(of));
        self.wipe(self.plan.cluster.nodes);
        for (disk, original) in copy.disks().iter().zip(self.nodes[of].disks()).filter(|_| with_disk) {
            disk.file.restore(original.file.copy());
        }
    }

    /// The highest feature level that the present incarnation of a node supports.
    pub(crate) fn feature_level(&self, node: usize) -> u16 {
        let plan = &self.plan.cluster;
        let is_upgraded = node != plan.bootstrap || self.nodes[node].incarnations.borrow().len() > 1;
        FEATURE_LEVEL + u16::from(plan.upgrades && is_upgraded)
    }

    /// Records that a process has ended without an orderly stop.
    pub(crate) fn note_crash(&self) {
        if self.plan.cluster.nodes == 1 {
            self.history.note(crate::history::Fact::StandaloneCrashed);
        }
    }

    /// Whether the node runs, and is a member by its own metadata.
    pub(crate) fn is_member(&self, node: usize) -> bool {
        self.nodes[node].cluster.borrow().as_ref().is_some_and(|cluster| {
            let own = cluster.own();
            cluster
                .metadata()
                .members()
                .get(&own.node)
                .is_some_and(|member| member.incarnation == own.incarnation)
        })
    }

    /// Whether the nodes for which `counts` holds have a majority of the newest voters that any node has
    /// known.
    pub(crate) fn has_majority(&self, counts: impl Fn(usize) -> bool) -> bool {
        let seen = || self.nodes[..self.plan.cluster.nodes].iter().map(|node| node.seen.get());
        let voters = seen().map(|(_, voters)| voters).max_by_key(|voters| voters.index).unwrap_or_default();
        voters.majority(|voter| seen().position(|(disk, _)| disk == voter).is_some_and(&counts))
    }

    /// Whether the node belongs to another cluster.
    #[must_use]
    pub fn is_foreign_node(&self, node: usize) -> bool {
        node >= self.plan.cluster.nodes
    }

    /// Adds a line to the trace and to the log.
    pub fn log(&self, now_ms: u64, line: &str) {
        self.history.trace.borrow_mut().text(now_ms * 1000, line);
        log::event(now_ms, line);
    }
}
