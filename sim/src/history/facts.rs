//! Facts: what has really happened to the machines of a run, each with its scope and its time.
//!
//! A plan only says which faults are tried. Whether a fault destroys a partition or fills a budget depends on
//! the course of the run, so the oracles judge by these facts and never by the faults of the plan.

use multibeam_model::Replica;
use multibeam_wire::link::{DiskId, Incarnation};
use multibeam_wire::{Generation, Position};
use std::cell::RefCell;
use std::collections::BTreeMap;

/// A closed range of simulated time, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Period {
    pub from_us: u64,
    pub until_us: u64,
}

impl Period {
    #[must_use]
    pub const fn new(from_us: u64, until_us: u64) -> Self {
        Self { from_us, until_us }
    }

    #[must_use]
    pub const fn at(time_us: u64) -> Self {
        Self::new(time_us, time_us)
    }

    /// From the start of the run.
    #[must_use]
    pub const fn until(until_us: u64) -> Self {
        Self::new(0, until_us)
    }

    /// Without an end.
    #[must_use]
    pub const fn since(from_us: u64) -> Self {
        Self::new(from_us, u64::MAX)
    }

    /// Whether the two periods have a moment in common.
    #[must_use]
    pub const fn overlaps(self, other: Self) -> bool {
        self.from_us <= other.until_us && other.from_us <= self.until_us
    }
}

/// Something that has happened. `node` is the index of a node in the plan, and `partition` the number of a
/// partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fact {
    /// All in-sync replicas of a partition were destroyed or given up, and it has begun the generation
    /// `next`. With `has_copy` that generation continues with the log of another replica, and otherwise it is
    /// empty.
    GenerationEnded { partition: u32, next: Generation, has_copy: bool },
    /// The generation `next` of a partition has begun with a copy that was committed up to `kept`.
    LogKept { partition: u32, next: Generation, kept: Position },
    /// A change of the classes has removed a partition, and no children have taken its messages.
    PartitionRemoved { partition: u32 },
    /// A change of the classes has moved a topic of the workload to another partition, without its messages.
    TopicMoved { topic: usize, from: u32, to: u32 },
    /// A change of the classes has given some topics new partitions without any messages.
    TopicsBeganEmpty,
    /// The cluster has gone back to classes from before a split, of which this is a parent or a child.
    SplitUndone { partition: u32 },
    /// The cluster has gone back to classes of an earlier version.
    ClassesWentBack,
    /// A node has closed the connection of a client with TOPICS_MOVED.
    ClosedByClassChange,
    /// A child has taken a topic of the workload over from its parent, with its messages.
    TopicInherited { topic: usize, child: u32 },
    /// A partition had no leader, or fewer in-sync replicas than an acknowledgement needs.
    PartitionUnavailable { partition: u32 },
    /// A shard with a replica of the partition has evicted messages while its budget for messages was used
    /// up.
    MessageBudgetFull { partition: u32 },
    /// A shard with a replica of the partition has evicted topics while its budget for topics was used up.
    TopicBudgetFull { partition: u32 },
    /// A fault acted on a node or on its links, or the node has had no lease since then.
    NodeDisturbed { node: usize },
    /// Several faults together have separated a node from half of its cluster.
    NodeInMinority { node: usize },
    /// The process of a node was suspended.
    NodeSuspended { node: usize },
    /// A node had no lease.
    NodeWithoutLease { node: usize },
    /// An operator has removed a node, and has thereby given up its disk.
    NodeRemoved { node: usize },
    /// An operator has drained a node.
    NodeDrained { node: usize },
    /// A process was asked to stop.
    StopRequested { process: Replica },
    /// A process has ended, or has left its cluster in order to end.
    ProcessEnded { process: Replica },
    /// The process of a standalone node has ended without an orderly stop.
    StandaloneCrashed,
    /// The messages of a node have begun to take more than half of their volume.
    DiskCrowded,
    /// The wall clock of a node was wrong.
    ClockWrong { node: usize },
    /// The kernel of a node has failed to accept or to register a socket.
    SocketRefused { node: usize },
    /// The disk of a node was replaced by an empty one.
    DiskEmptied { node: usize },
    /// The disk of a node was set back to a backup.
    DiskRolledBack { node: usize },
    /// The disk of a voter was set back, and has forgotten entries that the process `last` had.
    VoterRolledBack { disk: DiskId, last: Incarnation },
    /// The disks of all nodes were restored from a backup.
    DisksRestored,
    /// An operator has asked for a recovery from a lost quorum.
    RecoveryRequested,
    /// An operator has asked for a change of the classes.
    ClassChangeRequested,
    /// An operator has accepted that a change of the classes discards messages.
    DiscardAllowed,
    /// An operator has asked for the revocation with this number.
    RevocationRequested { number: usize },
    /// A fault has delayed a link between two nodes.
    LinkDelayed,
    /// A fault of nodes, other than an orderly stop, began or lasted. A node that is down does not count as a
    /// lasting fault.
    FaultOfNodesActive,
    /// A fault of nodes, other than an orderly stop, began or ended.
    FaultOfNodesChanged,
    /// No majority of the voters was running, for example because the operator has stopped them.
    MajorityDown,
    /// A fault may have closed or delayed the connections of the hostile clients.
    HostileClientsDisturbed,
}

impl Fact {
    /// The same fact about the partition `to`, if this one is about the state of the partition `from`.
    fn transferred(mut self, from: u32, to: u32) -> Option<Self> {
        if let Self::GenerationEnded { partition, .. }
        | Self::LogKept { partition, .. }
        | Self::PartitionUnavailable { partition }
        | Self::MessageBudgetFull { partition }
        | Self::TopicBudgetFull { partition } = &mut self
            && *partition == from
        {
            *partition = to;
            return Some(self);
        }
        None
    }
}

/// The facts of one run, and how often each allowed anomaly was used.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    periods: RefCell<BTreeMap<Fact, Vec<Period>>>,
    uses: RefCell<BTreeMap<&'static str, u64>>,
}

impl Facts {
    /// Records that a fact holds during a period.
    pub fn record(&self, fact: Fact, period: Period) {
        let mut all = self.periods.borrow_mut();
        let periods = all.entry(fact).or_default();
        // A state is recorded again at each step, and should not take an entry each time.
        match periods.last_mut() {
            Some(last) if last.overlaps(period) => {
                last.from_us = last.from_us.min(period.from_us);
                last.until_us = last.until_us.max(period.until_us);
            }
            Some(_) | None => periods.push(period),
        }
    }

    /// Records that a fact does not hold after `until_us`, although it was recorded with a later end or with
    /// none.
    pub fn end(&self, fact: Fact, until_us: u64) {
        for period in self.periods.borrow_mut().get_mut(&fact).into_iter().flatten() {
            period.until_us = period.until_us.min(until_us.max(period.from_us));
        }
    }

    /// Records that what has happened to a partition up to `now_us` has also happened to its child.
    pub fn inherit(&self, parent: u32, child: u32, now_us: u64) {
        for (fact, period) in self.find(|fact| fact.transferred(parent, child)) {
            self.record(fact, Period::new(period.from_us, period.until_us.min(now_us)));
        }
    }

    /// Whether a fact held at any time of a period.
    #[must_use]
    pub fn holds(&self, fact: Fact, period: Period) -> bool {
        self.periods.borrow().get(&fact).is_some_and(|own| own.iter().any(|own| own.overlaps(period)))
    }

    /// Whether any fact that satisfies `matches` held during the period.
    #[must_use]
    pub fn any(&self, period: Period, matches: impl Fn(Fact) -> bool) -> bool {
        self.count(period, matches) > 0
    }

    /// The number of distinct facts that satisfy `matches` and held during the period.
    #[must_use]
    pub fn count(&self, period: Period, matches: impl Fn(Fact) -> bool) -> usize {
        let all = self.periods.borrow();
        let matching = all.iter().filter(|(fact, _)| matches(**fact));
        matching.filter(|(_, own)| own.iter().any(|own| own.overlaps(period))).count()
    }

    /// The facts for which `select` returns a value: that value and the period, for each period of the fact.
    pub fn find<T: Copy>(&self, select: impl Fn(Fact) -> Option<T>) -> Vec<(T, Period)> {
        let mut found = Vec::new();
        for (fact, periods) in self.periods.borrow().iter() {
            if let Some(value) = select(*fact) {
                found.extend(periods.iter().map(|period| (value, *period)));
            }
        }
        found
    }

    /// Counts one use of an allowed anomaly.
    pub fn count_use(&self, anomaly: &'static str) {
        *self.uses.borrow_mut().entry(anomaly).or_default() += 1;
    }

    /// How often each allowed anomaly was used, by its name.
    #[must_use]
    pub fn uses(&self) -> BTreeMap<&'static str, u64> {
        self.uses.borrow().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FACT: Fact = Fact::NodeSuspended { node: 1 };

    #[test]
    fn fact_holds_only_in_its_scope_and_during_its_periods() {
        let facts = Facts::default();
        facts.record(FACT, Period::new(10, 20));
        facts.record(FACT, Period::new(40, 50));
        assert!(facts.holds(FACT, Period::at(20)));
        assert!(facts.holds(FACT, Period::new(30, 40)));
        assert!(!facts.holds(FACT, Period::until(9)));
        assert!(!facts.holds(FACT, Period::new(21, 39)));
        assert!(!facts.holds(Fact::NodeSuspended { node: 2 }, Period::since(0)));
    }

    #[test]
    fn fact_without_an_end_holds_until_it_is_ended() {
        let facts = Facts::default();
        facts.record(FACT, Period::since(10));
        assert!(facts.holds(FACT, Period::at(1_000)));
        facts.end(FACT, 30);
        assert!(facts.holds(FACT, Period::at(30)));
        assert!(!facts.holds(FACT, Period::since(31)));
    }
}
