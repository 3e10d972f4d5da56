//! Routine operation: an operator carries out the [procedures](Procedure) of the plan while the clients go
//! on.
//!
//! Each procedure is a list of [steps](Step). A step that waits fails the run if it takes too long. The
//! events of a rehearsal consist of the same steps.

use super::Schedule;

use crate::monitors::is_available;
use crate::oracles::anomalies::SERVED_WITHIN_MS;
use crate::oracles::p14_production::ORACLE;
use crate::plan::{ClientFault, FaultEvent, NodeFault, Plan, Procedure};
use crate::platform::{SimPlatform, World};
use multibeam_cluster::metadata::{ClusterMetadata, Departure, PartitionRecord};
use multibeam_node::control::{Cluster, DrainState, MayStop};
use multibeam_node::storage::{JOURNAL_FILE, MESSAGES_FILE};
use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;
use turmoil::Sim;

/// Longer than any run: the operator ends the fault.
pub(crate) const FOR_GOOD_MS: u64 = 1_000_000;

/// Time for a node to stop, to become ready, or to get its replicas back.
const STEP_MAX_MS: u64 = 20_000;

/// Time for a node to stop if a client ignores GOAWAY: the defaults of `drain_ms` and `stop_deadline_ms`, and
/// a second to sign off.
const HELD_STOP_MAX_MS: u64 = 24_000;

/// Time within which the workload publishes to a topic on disk.
const WRITTEN_MAX_MS: u64 = 60_000;

/// Time in which the other nodes take over from a disk that is full, or for which a write is waiting.
const TAKEN_OVER_MAX_MS: u64 = 5_000;

/// How long a drain has to wait for a node whose disk hangs.
const SLOW_COPY_MS: u64 = 5_000;

/// How often the operator asks for the progress of a drain.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    Fault(NodeFault),
    ClientFault(ClientFault),
    /// Publishes this many messages at once to each topic that is the first of a publisher.
    Burst {
        messages: u64,
    },
    SetSyncTime {
        node: usize,
        ms: u64,
    },
    StallMessages(usize),
    RepairDisk(usize),
    Start(usize),
    /// Deletes the disk of a node that is down, and starts it.
    Replace(usize),
    Drain(usize),
    /// Begins to ask another node for the progress of this node's drain, as `multibeam cluster drain` does.
    FollowDrain(usize),
    /// Fails the run unless the node answers that the partitions need its replicas, so that it must not be
    /// stopped.
    ExpectNeeded(usize),
    StartCopy {
        of: usize,
        with_disk: bool,
    },
    StopCopy,
    /// Lets a node apply the new classes of a rehearsal.
    ApplyNewClasses(usize),

    Sleep {
        for_ms: u64,
    },
    AwaitExit(usize),
    AwaitReady(usize),
    /// Waits until the cluster has recorded that the node is drained.
    AwaitDrained(usize),
    /// Waits until [`Step::FollowDrain`] or [`Step::ApplyNewClasses`] has been told that the work is
    /// complete.
    AwaitReport,
    /// Waits until the node answers that it may be stopped.
    AwaitMayStop(usize),
    /// Waits until every partition on disk has a leader and enough in-sync replicas.
    AwaitService,
    /// Waits until the node has tried to write messages to its stalled disk.
    AwaitWrite(usize),
    /// Waits until no partition on disk uses the node.
    AwaitTakeover {
        from: usize,
        within_ms: u64,
    },
    /// Waits until all partitions have all their replicas.
    AwaitReplicas,
}

impl Step {
    /// The longest time that the step may take, given the number of Raft terms that have begun
    /// during it.
    fn limit_ms(self, plan: &Plan, terms: u64) -> u64 {
        if let Self::AwaitTakeover { within_ms, .. } = self {
            // The disk may be that of the controller. An election and each change then take several syncs and
            // round trips.
            let is_slow = plan.cluster.sync_ms + plan.cluster.round_trip_ms > plan.cluster.heartbeat_ms;
            // A split vote needs another election, so the longer limit of P12 applies.
            if is_slow || terms > 1 { within_ms.max(SERVED_WITHIN_MS) } else { within_ms }
        } else if matches!(self, Self::AwaitExit(_)) && !plan.hostile.is_empty() {
            HELD_STOP_MAX_MS
        } else if let Self::AwaitWrite(_) = self {
            WRITTEN_MAX_MS
        } else {
            STEP_MAX_MS
        }
    }
}

fn highest_term(world: &World) -> u64 {
    let terms = world.nodes.iter().filter_map(|node| Some(node.cluster.borrow().as_ref()?.status().term));
    terms.max().unwrap_or(0)
}

fn steps_of(procedure: Procedure) -> Vec<Step> {
    let in_order = |first: usize| [first, (first + 1) % 3, (first + 2) % 3];
    let stop = |node| Step::Fault(NodeFault::Stop { node, for_ms: FOR_GOOD_MS });
    let mut steps = Vec::new();
    match procedure {
        Procedure::RollingRestart { first } => {
            for node in in_order(first) {
                steps.extend([stop(node), Step::AwaitExit(node), Step::Start(node), Step::AwaitReady(node)]);
            }
        }
        Procedure::StopAll { first, in_turn, missing } => {
            for node in in_order(first) {
                steps.push(stop(node));
                steps.extend(in_turn.then_some(Step::AwaitExit(node)));
            }
            steps.extend(in_order(first).map(Step::AwaitExit));
            let [_, one, other] = in_order(missing);
            steps.extend([
                Step::Start(one),
                Step::Start(other),
                Step::AwaitReady(one),
                Step::AwaitReady(other),
            ]);
            // The clients have to find the nodes again.
            steps.extend([Step::AwaitService, Step::Sleep { for_ms: 1_000 }]);
            steps.extend([one, other].map(Step::ExpectNeeded));
            steps.extend([Step::Sleep { for_ms: 2_000 }, Step::Replace(missing), Step::AwaitReady(missing)]);
        }
        Procedure::ReplaceAll { first, is_orderly } => {
            for node in in_order(first) {
                let crash = Step::Fault(NodeFault::Kill { node, for_ms: FOR_GOOD_MS });
                steps.push(if is_orderly { stop(node) } else { crash });
                steps.extend([Step::AwaitExit(node), Step::Replace(node), Step::AwaitReady(node)]);
            }
        }
        Procedure::Drain { node } => {
            let slow = (node + 1) % 3;
            steps.extend([
                // Otherwise the disk may be out of use already, and the drain would begin before its stall is
                // known.
                Step::AwaitReplicas,
                Step::AwaitMayStop(node),
                Step::Fault(NodeFault::DiskStalls { node: slow, for_ms: FOR_GOOD_MS }),
                Step::AwaitWrite(slow),
            ]);
            steps.extend([Step::AwaitTakeover { from: slow, within_ms: TAKEN_OVER_MAX_MS }]);
            steps.extend([Step::Drain(node), Step::FollowDrain(node)]);
            steps.extend([Step::Sleep { for_ms: SLOW_COPY_MS }, Step::RepairDisk(slow)]);
            steps.extend([Step::AwaitDrained(node), Step::AwaitReport, Step::AwaitExit(node)]);
            steps.extend([Step::Replace(node), Step::AwaitReady(node)]);
        }
        Procedure::Duplicate { node, with_disk } => {
            steps.extend([
                Step::StartCopy { of: node, with_disk },
                Step::Sleep { for_ms: 6_000 },
                Step::StopCopy,
            ]);
        }
        Procedure::FillDisk { node } => {
            steps.push(Step::Fault(NodeFault::DiskFull { node, for_ms: FOR_GOOD_MS }));
            steps.extend(takeover_and_repair(node, TAKEN_OVER_MAX_MS));
        }
        Procedure::StallDisk { node, only_messages: false } => {
            steps.push(Step::Fault(NodeFault::DiskStalls { node, for_ms: FOR_GOOD_MS }));
            steps.push(Step::AwaitWrite(node));
            steps.extend(takeover_and_repair(node, TAKEN_OVER_MAX_MS));
        }
        // Writes go on until too many wait for the flush.
        Procedure::StallDisk { node, only_messages: true } => {
            steps.push(Step::StallMessages(node));
            steps.extend(takeover_and_repair(node, 3 * STEP_MAX_MS));
        }
    }
    steps
}

/// The other nodes take over within this time, and the node gets its replicas back once its disk is repaired.
const fn takeover_and_repair(node: usize, within_ms: u64) -> [Step; 4] {
    [
        Step::AwaitTakeover { from: node, within_ms },
        Step::Sleep { for_ms: 3_000 },
        Step::RepairDisk(node),
        Step::AwaitReplicas,
    ]
}

/// See the module's documentation.
pub(super) struct Routine {
    world: Rc<World>,
    steps: VecDeque<Step>,
    /// When the present step began.
    began_ms: u64,
    /// The highest Raft term at that time.
    began_term: u64,
    /// Set when a command has completed, and cleared by [`Step::AwaitReport`].
    has_report: Rc<Cell<bool>>,
}

impl Routine {
    pub(super) fn new(world: &Rc<World>, now_ms: u64) -> Self {
        let steps = world.plan.routine.iter().copied().flat_map(steps_of);
        Self::with_steps(world, std::iter::once(Step::AwaitReplicas).chain(steps).collect(), now_ms)
    }

    pub(super) fn with_steps(world: &Rc<World>, steps: Vec<Step>, now_ms: u64) -> Self {
        Self {
            world: Rc::clone(world),
            steps: steps.into(),
            began_ms: now_ms,
            began_term: highest_term(world),
            has_report: Rc::default(),
        }
    }

    /// Returns whether all procedures are done. Fails the run if a step takes too long.
    pub(super) fn advance(&mut self, sim: &mut Sim<'_>, schedule: &mut Schedule, now_ms: u64) -> bool {
        let is_done = self.take_steps(sim, schedule, now_ms);
        // Building the status of all nodes takes time, so the terms are only read for a step that seems late.
        if let Some(&step) = self.steps.front()
            && self.waited_ms(now_ms) > step.limit_ms(&self.world.plan, 0)
        {
            let terms = highest_term(&self.world).saturating_sub(self.began_term);
            let within_ms = step.limit_ms(&self.world.plan, terms);
            if self.waited_ms(now_ms) > within_ms {
                self.world
                    .fail(ORACLE, format!("at {now_ms} ms, {step:?} has taken more than {within_ms} ms"));
            }
        }
        is_done
    }

    /// How long the present step has taken.
    pub(super) const fn waited_ms(&self, now_ms: u64) -> u64 {
        now_ms - self.began_ms
    }

    /// Takes the steps that are possible now. Returns whether all are done.
    pub(super) fn take_steps(&mut self, sim: &mut Sim<'_>, schedule: &mut Schedule, now_ms: u64) -> bool {
        while let Some(step) = self.steps.front().copied() {
            if !self.try_step(sim, schedule, step, now_ms) {
                return false;
            }
            self.world.log(now_ms, &format!("operator: {step:?}"));
            self.steps.pop_front();
            self.began_ms = now_ms;
            self.began_term = highest_term(&self.world);
            // The nodes have to run before the effect of this step can be seen.
            if !matches!(step, Step::AwaitExit(_) | Step::AwaitReady(_)) {
                return false;
            }
        }
        true
    }

    /// Returns whether the step is done.
    fn try_step(&self, sim: &mut Sim<'_>, schedule: &mut Schedule, step: Step, now_ms: u64) -> bool {
        let world = &self.world;
        match step {
            Step::Fault(fault) => schedule.inject(sim, fault, now_ms),
            Step::ClientFault(fault) => schedule.begin_event(sim, FaultEvent::Client(fault), now_ms),
            Step::Burst { messages } => schedule.begin_bursts(messages),
            Step::SetSyncTime { node, ms } => world.nodes[node].set_sync_time(ms),
            Step::StallMessages(node) => world.nodes[node].disk(MESSAGES_FILE).stall(true),
            Step::RepairDisk(node) => schedule.repair_disks(sim, node, now_ms),
            Step::Start(node) => schedule.start(node, now_ms),
            Step::Replace(node) => schedule.replace(node, now_ms),
            Step::Drain(node) => self.drain(schedule, node, now_ms),
            Step::FollowDrain(node) => self.follow_drain(node),
            Step::ApplyNewClasses(node) => self.apply_new_classes(node),
            Step::ExpectNeeded(node) => self.expect_needed(node),
            Step::StartCopy { of, with_disk } => {
                world.make_copy(of, with_disk);
                schedule.restart_foreign_node(sim, now_ms);
            }
            Step::StopCopy => {
                world.nodes[world.plan.cluster.nodes].copy_of.set(None);
                schedule.restart_foreign_node(sim, now_ms);
            }

            Step::Sleep { for_ms } => return now_ms - self.began_ms >= for_ms,
            Step::AwaitExit(node) => return !world.nodes[node].is_up(),
            Step::AwaitReady(node) => {
                return self.cluster(node).is_some_and(|it| it.lease_status().not_ready_reason().is_none());
            }
            Step::AwaitDrained(node) => return self.is_drained(node),
            Step::AwaitReport => return self.has_report.take(),
            Step::AwaitMayStop(node) => return self.may_stop(node).is_some_and(|answer| answer.may_stop),
            Step::AwaitService => return self.on_disk(is_available),
            Step::AwaitWrite(node) => return world.nodes[node].disk(JOURNAL_FILE).has_waiting_job(),
            Step::AwaitTakeover { from, .. } => {
                let Some(from) = self.cluster(from).map(|cluster| cluster.own().node) else { return false };
                return self.on_disk(|_, record| record.in_sync.iter().all(|replica| replica.node != from));
            }
            Step::AwaitReplicas => return self.on_disk(|_, record| record.in_sync.len() == 3),
        }
        true
    }

    fn node_before(&self, node: usize) -> usize {
        node.checked_sub(1).unwrap_or(self.world.plan.cluster.nodes - 1)
    }

    fn cluster(&self, node: usize) -> Option<Cluster<SimPlatform>> {
        self.world.nodes[node].cluster.borrow().clone()
    }

    /// Whether the states of all partitions on disk meet a condition, at each node that runs.
    fn on_disk(&self, is_met: impl Fn(&ClusterMetadata, &PartitionRecord) -> bool) -> bool {
        (0..self.world.plan.cluster.nodes).filter_map(|node| self.cluster(node)).all(|cluster| {
            let metadata = cluster.metadata();
            let mut on_disk =
                metadata.records().iter().filter(|(id, _)| metadata.is_on_disk(**id)).peekable();
            on_disk.peek().is_some() && on_disk.all(|(_, record)| is_met(&metadata, record))
        })
    }

    fn drain(&self, schedule: &mut Schedule, node: usize, now_ms: u64) {
        schedule.expect_drain(node, FOR_GOOD_MS, now_ms);
        let world = Rc::clone(&self.world);
        self.world.nodes[self.node_before(node)].command(async move |cluster| {
            if let Err(error) = cluster.operator().drain_member(&world.link_address(node)).await {
                world.fail_command(ORACLE, format!("the drain of {} has failed: {error}", world.name(node)));
            }
        });
    }

    fn apply_new_classes(&self, node: usize) {
        let classes = self.world.plan.new_classes();
        let world = Rc::clone(&self.world);
        let has_report = Rc::clone(&self.has_report);
        self.world.nodes[node].command(async move |cluster| {
            let operator = cluster.operator();
            let result = match operator.apply_classes(classes, &[]).await {
                Ok(Some(plan)) => operator.await_switch(plan).await,
                other => other.map(drop),
            };
            match result {
                Ok(()) => has_report.set(true),
                Err(error) => world.fail_command("classes", format!("the change has failed: {error}")),
            }
        });
    }

    /// Asks the node whether it may be stopped. Returns `None` if it is down or not in its own metadata.
    fn may_stop(&self, node: usize) -> Option<MayStop> {
        self.cluster(node)?.operator().may_stop(&self.world.link_address(node)).ok()
    }

    fn expect_needed(&self, node: usize) {
        let answer = self.may_stop(node);
        let is_needed = answer.as_ref().is_some_and(|answer| {
            !answer.may_stop && answer.reasons.iter().any(|reason| reason.contains("min_in_sync"))
        });
        if !is_needed {
            self.world.fail(ORACLE, format!("{} is needed, but answers {answer:?}", self.world.name(node)));
        }
    }

    /// Fails the run unless the reports end with a drained node that has no replica and no vote.
    ///
    /// A node runs one command at a time, so the first query follows the command of [`Routine::drain`]. No
    /// fault makes the node rejoin in this procedure, so it is never reported as up.
    fn follow_drain(&self, node: usize) {
        let world = Rc::clone(&self.world);
        let has_report = Rc::clone(&self.has_report);
        self.world.nodes[self.node_before(node)].command(async move |cluster| {
            loop {
                match cluster.operator().drain_progress(&world.link_address(node)).await {
                    Ok(progress) if progress.state == DrainState::Draining => {}
                    Ok(progress)
                        if progress.state == DrainState::Drained
                            && progress.replicas == 0
                            && !progress.has_vote =>
                    {
                        return has_report.set(true);
                    }
                    answer => {
                        return world
                            .fail(ORACLE, format!("the drain of {} reports {answer:?}", world.name(node)));
                    }
                }
                tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
            }
        });
    }

    /// Fails the run if the node counts as drained although a partition still needs its disk.
    fn is_drained(&self, node: usize) -> bool {
        let Some(metadata) = self.cluster(self.node_before(node)).map(|cluster| cluster.metadata()) else {
            return false;
        };
        let address = self.world.link_address(node);
        let mut departed = metadata.departed().iter();
        let Some((id, _)) =
            departed.find(|(_, gone)| gone.address == address && gone.reason == Departure::Drained)
        else {
            return false;
        };
        if !self.on_disk(|_, record| record.in_sync.iter().all(|replica| replica.node != *id)) {
            self.world.fail(ORACLE, format!("{address} counts as drained, and still has in-sync replicas"));
        }
        true
    }
}
