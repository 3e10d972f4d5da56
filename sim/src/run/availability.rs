//! Availability phase: begins faults that stay and commands of an operator, and then has the service checked
//! (P12).
//!
//! Like the liveness mode of TigerBeetle's simulator, it keeps a core of healthy nodes that reach each other
//! and have a majority of the voters. Each fault takes a node out of the core. A fault that would leave the
//! core without a majority is left out, since P12 promises nothing then. Commands only have to leave enough
//! nodes to which the cluster can move its votes (R11).

use super::Schedule;
use super::backlogs::STALL_MAX_MS;
use super::recovery::ClusterWait;
use crate::clients::Shared;
use crate::clients::availability::Request;
use crate::history::Fact;
use crate::monitors::ClusterMonitor;
use crate::oracles::anomalies::SERVED_WITHIN_MS;
use crate::plan::{FaultEvent, PlanKind};
use crate::plan::{LastingFault, LastingKind, NodeFault};
use crate::platform::World;
use crate::random::Random;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use turmoil::Sim;

/// From the end of a command until the service is first checked. The cluster at most has to elect another
/// controller.
const CHECKED_AFTER_COMMAND_MS: u64 = 2_500;

/// Time for a command in a production plan, including the exit of a node that stops.
const COMMAND_MAX_MS: u64 = 25_000;

/// Longer than any run: the fault ends when the phase does.
const FOR_GOOD_MS: u64 = 1_000_000;

/// See the module's documentation.
pub(super) struct Availability {
    world: Rc<World>,
    shared: Rc<Shared>,

    stage: Stage,
    /// Index of the next step of the plan.
    next: usize,
    core: BTreeSet<usize>,
    /// Nodes of the core that have a broken link to a node outside it. Either end may be excluded.
    touched: BTreeSet<usize>,
    /// Nodes that were still copying their partitions or waiting for their vote after a restart when the
    /// phase began. They have not been ready since that fault.
    joining: BTreeSet<usize>,
    /// Nodes whose disks hang.
    stalled: Vec<usize>,
    /// When the last fault began, unless the service has been checked since then.
    fault_ms: Option<u64>,
    /// When the last step began, or ended if it was a command.
    step_ms: u64,
}

enum Stage {
    /// The faults of the safety phase are over, and not all nodes are members again.
    Regrouping(ClusterWait),
    Steps,
    /// A command runs until it has answered, and until the node, if any, has exited.
    Command {
        is_answered: Rc<Cell<bool>>,
        stops: Option<usize>,
    },
    Checking,
}

impl Availability {
    pub(super) fn new(shared: &Rc<Shared>, now_ms: u64) -> Self {
        let world = &shared.world;
        Self {
            shared: Rc::clone(shared),
            world: Rc::clone(world),

            stage: Stage::Regrouping(ClusterWait::default()),
            next: 0,
            core: (0..world.plan.cluster.nodes).collect(),
            touched: BTreeSet::new(),
            joining: BTreeSet::new(),
            stalled: Vec::new(),
            fault_ms: None,
            step_ms: now_ms,
        }
    }

    /// Returns whether the phase is over.
    pub(super) fn advance(
        &mut self,
        sim: &mut Sim<'_>,
        schedule: &mut Schedule,
        oracles: &mut ClusterMonitor,
        now_ms: u64,
    ) -> bool {
        match &mut self.stage {
            Stage::Regrouping(wait) => {
                if wait.has_regrouped(&self.world, oracles, now_ms) {
                    self.stage = Stage::Steps;
                    self.step_ms = now_ms;
                    self.joining =
                        (0..self.world.plan.cluster.nodes).filter(|node| self.is_joining(*node)).collect();
                }
            }
            Stage::Command { is_answered, stops } => {
                if is_answered.get() && stops.is_none_or(|node| !self.world.nodes[node].is_up()) {
                    self.stage = Stage::Steps;
                    self.step_ms = now_ms;
                } else if now_ms - self.step_ms
                    > self.limit_ms(COMMAND_MAX_MS + self.world.plan.workload.extra_patience_ms)
                {
                    self.handle_late_command(sim, schedule, now_ms);
                }
            }
            Stage::Steps => match self.world.plan.lasting.get(self.next).copied() {
                // An operator first lets the cluster get over a fault.
                Some(step) if step.kind.is_command() && self.fault_ms.is_some() => {
                    self.check_when_due(now_ms)
                }
                Some(step) if now_ms >= self.step_ms + step.after_ms => {
                    self.next += 1;
                    if self.begin(sim, schedule, step, now_ms).is_some() {
                        self.step_ms = now_ms;
                        oracles.count(if step.kind.is_command() {
                            "lasting_command"
                        } else {
                            "lasting_fault"
                        });
                    }
                }
                Some(_) => {}
                None => self.check_when_due(now_ms),
            },
            Stage::Checking => {
                let Some(served) = self.shared.service_check.served.take() else { return false };
                (0..served).for_each(|_| oracles.count("served_during_lasting_fault"));
                self.fault_ms = None;
                self.stage = Stage::Steps;
                return self.next == self.world.plan.lasting.len();
            }
        }
        false
    }

    /// A production plan has to keep a published time. A stress plan only has to get there.
    fn limit_ms(&self, published_ms: u64) -> u64 {
        if self.world.plan.kind() == PlanKind::Production { published_ms } else { STALL_MAX_MS }
    }

    /// Has the service checked. After a fault it waits for most of the promised time, so that the fault has
    /// had all its effects.
    fn check_when_due(&mut self, now_ms: u64) {
        let due_ms = self
            .fault_ms
            .map_or(self.step_ms + CHECKED_AFTER_COMMAND_MS, |fault_ms| fault_ms + SERVED_WITHIN_MS - 1_000);
        if now_ms < due_ms {
            return;
        }
        self.world.log(now_ms, "the service is checked");
        let mut untouched = &self.core - &self.touched;
        untouched.retain(|node| !(self.joining.contains(node) && self.is_joining(*node)));
        let until_ms = self.fault_ms.unwrap_or(self.step_ms) + self.limit_ms(SERVED_WITHIN_MS);
        self.shared.service_check.request.replace(Some(Request { untouched, until_ms }));
        self.stage = Stage::Checking;
    }

    /// A drain may wait for a node whose disk hangs if too few healthy nodes are left to take the copies. It
    /// may also wait for a dead node if only one other would be left to hold the messages (R11). It has to
    /// end once the operator has repaired that disk, or removed that node.
    fn handle_late_command(&mut self, sim: &mut Sim<'_>, schedule: &mut Schedule, now_ms: u64) {
        let is_drain = self.world.plan.lasting[self.next - 1].kind == LastingKind::Drain;
        match self
            .stalled
            .pop()
            .filter(|_| is_drain && self.core.len() < self.world.plan.cluster.replicas.max(2))
        {
            Some(node) => {
                self.world.log(now_ms, &format!("operator: repairs the disk of {}", self.world.name(node)));
                self.world.repair_disks(node);
                self.step_ms = now_ms;
            }
            None if is_drain && self.remove_awaited_node(sim, schedule, now_ms).is_some() => {
                self.step_ms = now_ms
            }
            None => self.world.fail("P12", format!("the command of {} ms has not ended", self.step_ms)),
        }
    }

    /// Returns `None` unless a single node stays, and another one is away that the cluster still expects
    /// back.
    fn remove_awaited_node(&self, sim: &mut Sim<'_>, schedule: &mut Schedule, now_ms: u64) -> Option<()> {
        let staying = *self.core.first().filter(|_| self.core.len() == 1)?;
        let metadata = self.world.nodes[staying].cluster.borrow().as_ref()?.metadata();
        let address = metadata.departed().values().find(|gone| gone.reason.may_return())?.address.to_string();
        self.world.log(now_ms, &format!("operator: removes {address}, for which the drain waits"));
        let node = (0..self.world.nodes.len()).find(|node| self.world.link_address(*node) == address)?;
        // The node may only be cut off. A removed process does not rejoin, so the operator ends it first.
        schedule.inject(sim, NodeFault::Kill { node, for_ms: FOR_GOOD_MS }, now_ms);
        self.world.history.note(Fact::NodeRemoved { node });
        let world = Rc::clone(&self.world);
        self.world.nodes[staying].command(async move |cluster| {
            if let Err(error) = cluster.operator().remove(&address).await {
                world.fail("P12", format!("Remove {address}: {error}"));
            }
        });
        Some(())
    }

    fn is_joining(&self, node: usize) -> bool {
        let cluster = self.world.nodes[node].cluster.borrow();
        let status = cluster.as_ref().map(|cluster| cluster.lease_status());
        status.is_some_and(|status| status.catching_up > 0 || status.awaits_vote)
    }

    /// `None` if no node is fit for the step.
    fn begin(
        &mut self,
        sim: &mut Sim<'_>,
        schedule: &mut Schedule,
        step: LastingFault,
        now_ms: u64,
    ) -> Option<()> {
        let random = &mut Random::new(step.seed, "lasting fault");
        if step.kind.is_command() {
            return self.command(sim, schedule, step.kind, random, now_ms);
        }
        let world = Rc::clone(&self.world);
        let with = |node: usize| {
            let zones = world.plan.cluster.zones;
            let is_hit = |other: &usize| {
                *other == node || (step.kind == LastingKind::DeadZone && other % zones == node % zones)
            };
            (0..world.plan.cluster.nodes).filter(is_hit).collect::<BTreeSet<usize>>()
        };
        let leaves_majority = |node: usize| {
            let hit = with(node);
            world.has_majority(|other| self.core.contains(&other) && !hit.contains(&other))
        };
        let node = self.choose(random, |node| world.nodes[node].is_up() && leaves_majority(node))?;
        self.core = &self.core - &with(node);
        self.stalled.extend((step.kind == LastingKind::StalledDisk).then_some(node));
        let core: Vec<usize> = self.core.iter().copied().collect();
        for fault in faults(step.kind, node, &with(node), &core, random) {
            if matches!(fault, NodeFault::LinkPartition { .. } | NodeFault::LinkOneWay { .. }) {
                self.touched.extend(fault.affected(world.nodes.len()).0);
            }
            schedule.begin_random(sim, FaultEvent::Node(fault), now_ms);
        }
        self.fault_ms = Some(now_ms);
        Some(())
    }

    /// One of the nodes that are fit, mostly a voter.
    fn choose(&self, random: &mut Random, is_fit: impl Fn(usize) -> bool) -> Option<usize> {
        let fit: Vec<usize> = (0..self.world.plan.cluster.nodes).filter(|node| is_fit(*node)).collect();
        let votes = |node: &usize| {
            let (disk, voters) = self.world.nodes[*node].seen.get();
            voters.contains(disk)
        };
        let voters: Vec<usize> = fit.iter().copied().filter(votes).collect();
        let nodes = if voters.is_empty() || random.chance(30) { fit } else { voters };
        (!nodes.is_empty()).then(|| random.pick(&nodes))
    }

    fn command(
        &mut self,
        sim: &mut Sim<'_>,
        schedule: &mut Schedule,
        kind: LastingKind,
        random: &mut Random,
        now_ms: u64,
    ) -> Option<()> {
        let world = Rc::clone(&self.world);
        let stops = matches!(kind, LastingKind::Stop | LastingKind::Drain);
        // An operator takes a node out of service only while another healthy one serves.
        let serving: Vec<usize> = self.core.iter().copied().filter(|node| world.is_member(*node)).collect();
        // A stop does not lower the number of voters, and a drain gives up only its own vote.
        let voters = serving.first().map_or(0, |node| world.nodes[*node].seen.get().1.present.disks().len());
        // The only voter keeps its vote when it stops.
        let is_drain = kind == LastingKind::Drain;
        let has_spare_node = serving.len() > 1
            && 2 * (serving.len() - 1) > voters - usize::from(is_drain)
            && (is_drain || voters > 1);
        let is_fit = |node| {
            if stops { has_spare_node && serving.contains(&node) } else { !world.nodes[node].is_up() }
        };
        let node = self.choose(random, is_fit).filter(|_| !serving.is_empty())?;
        let asked = random.pick(&serving);
        let address = world.link_address(node);
        world.log(now_ms, &format!("operator: {kind:?} {}, at {}", world.name(node), world.name(asked)));
        self.core.remove(&node);
        let is_answered = Rc::new(Cell::new(matches!(kind, LastingKind::Stop | LastingKind::Replace)));
        self.stage = Stage::Command { is_answered: Rc::clone(&is_answered), stops: stops.then_some(node) };
        if kind == LastingKind::Stop {
            schedule.inject(sim, NodeFault::Stop { node, for_ms: FOR_GOOD_MS }, now_ms);
        } else if kind == LastingKind::Replace {
            schedule.replace(node, now_ms);
            // For the new process, a broken link of its machine is a new fault.
            self.fault_ms = (!self.touched.is_empty()).then_some(now_ms);
        } else {
            if stops {
                schedule.expect_drain(node, FOR_GOOD_MS, now_ms);
            } else {
                world.history.note(Fact::NodeRemoved { node });
            }
            let shared = Rc::clone(&world);
            world.nodes[asked].command(async move |cluster| {
                let error = match stops {
                    true => {
                        cluster.operator().drain_member(&address).await.err().map(|error| error.to_string())
                    }
                    false => cluster.operator().remove(&address).await.err().map(|error| error.to_string()),
                };
                if let Some(error) = error {
                    shared.fail("P12", format!("{kind:?} {address}: {error}"));
                }
                is_answered.set(true);
            });
        }
        Some(())
    }
}

/// The faults of one step. `hit`: `node`, and the rest of its zone if that fails.
fn faults(
    kind: LastingKind,
    node: usize,
    hit: &BTreeSet<usize>,
    core: &[usize],
    random: &mut Random,
) -> Vec<NodeFault> {
    let other = random.pick(core);
    let for_ms = FOR_GOOD_MS;
    let broken = |b: usize| NodeFault::LinkPartition { a: node, b, for_ms };
    match kind {
        LastingKind::Dead if random.chance(50) => vec![NodeFault::Kill { node, for_ms }],
        LastingKind::Dead | LastingKind::DeadZone => {
            hit.iter().map(|&node| NodeFault::PowerLoss { node, for_ms }).collect()
        }
        LastingKind::CutOff => vec![NodeFault::CutOff { node, for_ms }],
        LastingKind::BrokenLink => vec![broken(other)],
        LastingKind::BrokenLinks => {
            core.iter().copied().filter(|b| *b == other || random.chance(50)).map(broken).collect()
        }
        LastingKind::OneWayLink => {
            let (from, to) = random.pick(&[(node, other), (other, node)]);
            vec![NodeFault::LinkOneWay { from, to, for_ms }]
        }
        LastingKind::Stutter => {
            vec![NodeFault::Stutter { node, pause_ms: random.pick(&[150, 300, 600]), for_ms }]
        }
        LastingKind::StalledDisk => vec![NodeFault::DiskStalls { node, for_ms }],
        LastingKind::NameLookups => {
            vec![
                NodeFault::NameLookups { node, delay_ms: None, for_ms },
                NodeFault::Pause { node, for_ms: 600 },
            ]
        }
        LastingKind::Stop | LastingKind::Drain | LastingKind::Remove | LastingKind::Replace => Vec::new(),
    }
}
