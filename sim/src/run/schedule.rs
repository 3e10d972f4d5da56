//! Schedule of a plan's faults: begins and ends them, and records which had an effect.

mod clients;
mod disasters;
mod last_copy;
mod network;

use crate::clients::Shared;
use crate::history::{Fact, Period};
use crate::plan::CLIENT_HOSTS;
use crate::plan::{FaultEvent, HOSTILE_HOST, NodeFault, PlanKind};
use crate::platform::Resolver;
use crate::platform::World;
use clients::HostFault;
use disasters::Backup;
use multibeam_node::storage::MESSAGES_FILE;
use multibeam_testkit::Fault;
use network::NetworkFaults;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use turmoil::Sim;

/// When the foreign node has bootstrapped its own cluster and is restarted with addresses of this one.
const FOREIGN_NODE_MS: u64 = 1_000;

/// Probability that a call finds no descriptor during `NoDescriptors`, in 1/65,536.
const NO_DESCRIPTORS: u16 = 60_000;

/// Share of calls that fail on a failing disk, in 1/1000.
const DISK_FAILS_PERMILLE: u64 = 300;

/// Interval of the pauses of a node that stutters.
const STUTTER_EACH_MS: u64 = 1_000;

/// The end of a fault.
#[derive(Clone, Debug)]
enum Undo {
    /// Partitions of nodes.
    Repair(Vec<(usize, usize)>),
    RepairOneWay(usize, usize),
    Release(usize, usize),
    /// The process resumes by itself.
    Resume,
    /// The next pause is due, unless the fault is over.
    Stutter {
        node: usize,
        pause_ms: u64,
        until_ms: u64,
    },
    RepairResolver(usize),
    /// `without_power`: it is partitioned from all hosts.
    Start {
        node: usize,
        without_power: bool,
    },
    RestoreLatency(usize, usize),
    RepairDisk(usize),
    Descriptors(usize),
    /// The node can be reached by clients again.
    Reachable(usize),
    Host(HostFault),
    SetClock(usize),
    /// An operator empties the disk of a voter that the recovered cluster has left out.
    GiveUp(usize),
}

impl Undo {
    /// Whether this ends a fault of nodes. Starting a node that is down does not count.
    const fn ends_fault_of_nodes(&self) -> bool {
        !matches!(self, Self::Host(_) | Self::Start { .. })
    }
}

/// Begins and ends the faults of a plan.
pub(crate) struct Schedule {
    world: Rc<World>,
    shared: Rc<Shared>,
    /// The index of the next fault of the plan.
    next: usize,
    /// How much later than planned each fault begins. It is `None` until the cluster has formed.
    delay_ms: Option<u64>,
    /// The foreign node, until it is restarted.
    foreign_node: Option<usize>,
    undo: BTreeMap<(u64, usize), Undo>,
    numbers: usize,
    network: NetworkFaults,
    /// Client hosts that are down.
    down: [bool; CLIENT_HOSTS.len()],
    /// When a fault last began or ended.
    pub(crate) changed_ms: u64,
    /// How often each kind of fault had an effect, by its label.
    pub(super) hits: BTreeMap<&'static str, u64>,
    backup: Option<Backup>,
    /// The number of faults that last and that may affect the hostile clients.
    hostile_faults: usize,
    /// Since when clients can reach each node; `None` while they can't.
    reachable_ms: Vec<Option<u64>>,
    /// When a fault of a client or its host last ended.
    clients_ms: u64,
    /// See [`Schedule::repaired_ms`].
    repaired_ms: u64,
    /// Faults begun since the last [`Self::take_begun`], each with whether it had an effect.
    begun: Vec<(FaultEvent, bool)>,
}

impl Schedule {
    pub(super) fn new(shared: &Rc<Shared>) -> Self {
        let world = &shared.world;
        let cluster = &world.plan.cluster;
        let nodes = world.nodes.len();
        Self {
            world: Rc::clone(world),
            shared: Rc::clone(shared),
            next: 0,
            delay_ms: (cluster.nodes == 1).then_some(0),
            undo: BTreeMap::new(),
            foreign_node: (cluster.foreign_node && world.plan.routine.is_empty()).then_some(cluster.nodes),
            numbers: 0,
            network: NetworkFaults::default(),
            down: [false; CLIENT_HOSTS.len()],
            changed_ms: 0,
            hits: BTreeMap::new(),
            backup: None,
            hostile_faults: 0,
            reachable_ms: vec![Some(0); nodes],
            clients_ms: 0,
            repaired_ms: 0,
            begun: Vec::new(),
        }
    }

    /// Lets the faults of the plan begin, each `delay_ms` later than planned.
    pub(super) const fn begin_plan(&mut self, delay_ms: u64, now_ms: u64) {
        self.delay_ms = Some(delay_ms);
        self.changed_ms = now_ms;
    }

    /// Whether the time for the faults of the plan is over.
    pub(super) fn is_plan_over(&self, now_ms: u64) -> bool {
        self.delay_ms.is_some_and(|delay_ms| now_ms >= self.world.plan.heal_at_ms + delay_ms)
    }

    /// Ends and begins the faults that are due, ends first.
    pub(super) fn due(&mut self, sim: &mut Sim<'_>, now_ms: u64) {
        while let Some(entry) = self.undo.first_entry() {
            if entry.key().0 > now_ms {
                break;
            }
            let undo = entry.remove();
            if let Undo::Stutter { node, pause_ms, until_ms } = undo
                && now_ms < until_ms
            {
                self.stutter(node, pause_ms, now_ms, until_ms);
                continue;
            }
            self.end(sim, undo, now_ms);
        }
        if now_ms >= FOREIGN_NODE_MS
            && let Some(foreign_node) = self.foreign_node.take()
        {
            self.kill(sim, foreign_node, false, now_ms + 100);
        }
        while let Some((at, fault)) = self.world.plan.faults.get(self.next).copied() {
            if self.delay_ms.is_none_or(|delay_ms| at + delay_ms > now_ms) {
                break;
            }
            self.next += 1;
            self.begin_random(sim, fault, now_ms);
        }
    }

    /// Begins a fault that was drawn at random, unless the guarantees promise nothing for it and the plan is
    /// a production plan.
    pub(super) fn begin_random(&mut self, sim: &mut Sim<'_>, fault: FaultEvent, now_ms: u64) {
        if let FaultEvent::Node(of_nodes) = fault
            && self.world.plan.kind() == PlanKind::Production
            && last_copy::is_destroyed_by(&self.world, of_nodes)
        {
            return self.world.log(
                now_ms,
                &format!("skipped, because it would destroy the last copy of a partition: {fault:?}"),
            );
        }
        self.begin_event(sim, fault, now_ms);
    }

    /// Begins a fault that is not in the list of the plan.
    pub(super) fn inject(&mut self, sim: &mut Sim<'_>, fault: NodeFault, now_ms: u64) {
        self.begin_event(sim, FaultEvent::Node(fault), now_ms);
    }

    /// An operator drains the node. It restarts `for_ms` after its exit.
    pub(super) fn expect_drain(&mut self, node: usize, for_ms: u64, now_ms: u64) {
        self.world.history.note(Fact::HostileClientsDisturbed);
        self.world.history.note(Fact::NodeDrained { node });
        self.changed_ms = now_ms;
        self.note_disturbed(node, now_ms + for_ms);
        self.world.nodes[node].expect_exit_for(for_ms);
    }

    /// Starts a node that is down, with an empty disk.
    pub(super) fn replace(&mut self, node: usize, now_ms: u64) {
        self.world.wipe(node);
        self.start(node, now_ms);
    }

    /// Starts a node that is down.
    pub(super) fn start(&mut self, node: usize, now_ms: u64) {
        self.world.history.facts.end(Fact::NodeDisturbed { node }, now_ms * 1000);
        let starts = self
            .undo
            .extract_if(.., |_, undo| matches!(undo, Undo::Start { node: down, .. } if *down == node));
        for (_, start) in starts.collect::<Vec<_>>() {
            self.later(now_ms, start);
        }
    }

    /// Ends all faults of a node's disks.
    pub(super) fn repair_disks(&mut self, sim: &mut Sim<'_>, node: usize, now_ms: u64) {
        self.undo.retain(|_, undo| !matches!(undo, Undo::RepairDisk(of) if *of == node));
        self.world.history.facts.end(Fact::NodeDisturbed { node }, now_ms * 1000);
        self.end(sim, Undo::RepairDisk(node), now_ms);
    }

    /// Ends the process on the foreign node's host, and starts the next one.
    pub(super) fn restart_foreign_node(&mut self, sim: &mut Sim<'_>, now_ms: u64) {
        self.kill(sim, self.world.plan.cluster.nodes, false, now_ms);
    }

    pub(super) fn begin_event(&mut self, sim: &mut Sim<'_>, fault: FaultEvent, now_ms: u64) {
        self.changed_ms = now_ms;
        self.world.log(now_ms, &format!("fault: {fault:?}"));
        let hit = match fault {
            FaultEvent::Client(fault) => self.begin_client_fault(sim, fault, now_ms),
            FaultEvent::Node(fault) => {
                let (mut involved, for_ms) = fault.affected(self.world.nodes.len());
                // Without a third node, nothing tells which end of an unstable link is at fault (R12).
                if matches!(fault, NodeFault::Stutter { .. }) && self.world.plan.cluster.nodes == 2 {
                    involved = vec![0, 1];
                }
                involved.into_iter().for_each(|node| self.note_disturbed(node, now_ms + for_ms));
                self.begin(sim, fault, now_ms)
            }
        };
        if hit {
            self.count_hit(&fault);
            if matches!(fault, FaultEvent::Node(fault) if !matches!(fault, NodeFault::Stop { .. } | NodeFault::Classes { .. }))
            {
                self.world.history.note(Fact::FaultOfNodesActive);
                self.world.history.note(Fact::FaultOfNodesChanged);
            }
        }
        self.note_lasting_faults(now_ms);
        self.begun.push((fault, hit));
    }

    pub(super) fn take_begun(&mut self) -> Vec<(FaultEvent, bool)> {
        std::mem::take(&mut self.begun)
    }

    /// Lets each publisher send this many messages at once to its first topic.
    pub(super) fn begin_bursts(&self, messages: u64) {
        let publishers = self.world.plan.workload.publishers.iter();
        self.shared
            .controls
            .bursts
            .replace(publishers.map(|publisher| (publisher.topics[0], messages)).collect());
    }

    fn count_hit(&mut self, fault: &FaultEvent) {
        *self.hits.entry(fault.label()).or_default() += 1;
    }

    /// Records a fact that holds from now until `until_ms`.
    fn note_until(&self, fact: Fact, until_ms: u64) {
        self.world.history.facts.record(fact, Period::new(self.world.time_us(), until_ms * 1000));
    }

    /// Records that a fault acts on a node until that time.
    fn note_disturbed(&self, node: usize, until_ms: u64) {
        self.note_until(Fact::NodeDisturbed { node }, until_ms);
    }

    /// Records the facts that depend on all faults together. It is called whenever one has begun or ended.
    fn note_lasting_faults(&self, now_ms: u64) {
        let facts = &self.world.history.facts;
        let set = |fact, holds| {
            if holds {
                facts.record(fact, Period::since(now_ms * 1000))
            } else {
                facts.end(fact, now_ms * 1000)
            }
        };
        set(Fact::FaultOfNodesActive, self.undo.values().any(Undo::ends_fault_of_nodes));
        set(Fact::HostileClientsDisturbed, self.hostile_faults > 0);
        for node in 0..self.world.nodes.len() {
            set(Fact::NodeInMinority { node }, self.is_in_minority(node));
        }
    }

    /// A process that has never resolved a name can't dial any node. It is the one to be removed, unless the
    /// others have no majority without it.
    fn anomaly_start_without_names(&mut self, node: usize) {
        let is_repair = |undo: &Undo| matches!(undo, Undo::RepairResolver(of) if *of == node);
        let Some((&(until_ms, _), _)) = self.undo.iter().rfind(|(_, undo)| is_repair(undo)) else { return };
        if self.world.has_majority(|other| other != node && self.is_up(other)) {
            return;
        }
        for other in self.others(node) {
            self.note_disturbed(other, until_ms);
        }
    }

    fn others(&self, node: usize) -> impl Iterator<Item = usize> + use<> {
        (0..self.world.nodes.len()).filter(move |other| *other != node)
    }

    /// Whether the node is partitioned from at least half of its cluster, if by several faults.
    fn is_in_minority(&self, node: usize) -> bool {
        let name = self.world.name(node);
        let members = self.world.plan.cluster.nodes;
        let apart =
            |other: &usize| *other != node && self.network.is_partitioned(name, self.world.name(*other));
        members > 1 && 2 * (0..members).filter(apart).count() >= members
    }

    /// Ends all faults.
    pub(super) fn heal(&mut self, sim: &mut Sim<'_>, now_ms: u64) {
        self.changed_ms = now_ms;
        self.next = self.world.plan.faults.len();
        for undo in std::mem::take(&mut self.undo).into_values() {
            self.end(sim, undo, now_ms);
        }
        for incarnation in self.world.nodes.iter().filter_map(crate::platform::Node::incarnation) {
            incarnation.chooser.borrow_mut().disable_faults();
        }
        self.shared.controls.slow_until_us.borrow_mut().fill(0);
        for node in 0..self.world.nodes.len() {
            self.world.history.facts.end(Fact::NodeDisturbed { node }, now_ms * 1000);
        }
        self.note_lasting_faults(now_ms);
        self.world.log(now_ms, "healed");
    }

    /// Restarts nodes that have exited by themselves.
    pub(super) fn restart_exited(&mut self, now_ms: u64) {
        for node in 0..self.world.nodes.len() {
            let own = &self.world.nodes[node];
            if own.is_up() && own.has_exited() {
                self.changed_ms = now_ms;
                own.set_up(false);
                let away_ms = own.take_down_ms();
                self.world.history.note(Fact::HostileClientsDisturbed);
                self.note_disturbed(node, now_ms + away_ms);
                self.later(now_ms + away_ms, Undo::Start { node, without_power: false });
            }
        }
    }

    /// The only node that is cut off or down, if no other fault is active. Never one that the majority
    /// depends on.
    pub(crate) fn cut_off_node(&self) -> Option<usize> {
        let mut cut_off_node = None;
        for undo in self.undo.values() {
            let node = match undo {
                Undo::Start { node, .. } => *node,
                Undo::Repair(pairs) => {
                    let (first, _) = *pairs.first()?;
                    let all =
                        pairs.len() + 1 == self.world.nodes.len() && pairs.iter().all(|(a, _)| *a == first);
                    all.then_some(first)?
                }
                Undo::RepairOneWay(..)
                | Undo::Release(..)
                | Undo::Resume
                | Undo::Stutter { .. }
                | Undo::RepairResolver(_)
                | Undo::RestoreLatency(..)
                | Undo::RepairDisk(_)
                | Undo::Descriptors(_)
                | Undo::Reachable(_)
                | Undo::SetClock(_)
                | Undo::GiveUp(_)
                | Undo::Host(_) => return None,
            };
            if cut_off_node.replace(node).is_some_and(|other| other != node) {
                return None;
            }
        }
        cut_off_node.filter(|node| {
            !self.world.is_foreign_node(*node) && self.world.has_majority(|other| other != *node)
        })
    }

    /// Since when clients can reach the node, as far as the network and the client hosts are concerned.
    pub(crate) fn reachable_since_ms(&self, node: usize) -> Option<u64> {
        let is_disturbed = |undo: &Undo| matches!(undo, Undo::Host(_) | Undo::Descriptors(_));
        if self.undo.values().any(is_disturbed) {
            return None;
        }
        Some(self.reachable_ms[node]?.max(self.clients_ms))
    }

    /// When a partition between clients and nodes last ended.
    pub(crate) const fn repaired_ms(&self) -> u64 {
        self.repaired_ms
    }

    /// Whether no fault is active.
    pub(crate) fn is_quiet(&self) -> bool {
        self.undo.is_empty()
    }

    fn later(&mut self, at_ms: u64, undo: Undo) {
        self.numbers += 1;
        self.undo.insert((at_ms, self.numbers), undo);
    }

    fn is_up(&self, node: usize) -> bool {
        self.world.nodes[node].is_up()
    }

    /// Returns whether the fault had an effect.
    fn begin(&mut self, sim: &mut Sim<'_>, fault: NodeFault, now_ms: u64) -> bool {
        let name = |node: usize| self.world.name(node);
        match fault {
            NodeFault::CutOff { node, for_ms } => {
                let pairs = self.others(node).map(|other| (node, other)).collect();
                self.partition(sim, pairs, now_ms + for_ms);
                self.is_up(node)
            }
            NodeFault::LinkPartition { a, b, for_ms } => {
                self.partition(sim, vec![(a, b)], now_ms + for_ms);
                self.is_up(a) && self.is_up(b)
            }
            NodeFault::Split { first, for_ms } => {
                let rest = first..self.world.nodes.len();
                let pairs = (0..first).flat_map(|a| rest.clone().map(move |b| (a, b))).collect();
                self.partition(sim, pairs, now_ms + for_ms);
                true
            }
            NodeFault::LinkOneWay { from, to, for_ms } => {
                let hit = !self.network.is_partitioned(name(from), name(to));
                self.network.partition_oneway(sim, self.world.name(from), self.world.name(to));
                self.later(now_ms + for_ms, Undo::RepairOneWay(from, to));
                hit && self.is_up(from) && self.is_up(to)
            }
            NodeFault::LinkHold { a, b, for_ms } => {
                let hit = !self.network.is_partitioned(name(a), name(b));
                self.network.hold(sim, self.world.name(a), self.world.name(b));
                self.later(now_ms + for_ms, Undo::Release(a, b));
                self.note_until(Fact::LinkDelayed, now_ms + for_ms);
                hit && self.is_up(a) && self.is_up(b)
            }
            NodeFault::SlowLink { a, b, latency_ms, for_ms } => {
                sim.set_link_latency(name(a), name(b), Duration::from_millis(latency_ms));
                self.note_until(Fact::LinkDelayed, now_ms + for_ms + latency_ms);
                self.later(now_ms + for_ms, Undo::RestoreLatency(a, b));
                self.is_up(a) && self.is_up(b)
            }
            NodeFault::Kill { node, for_ms } => self.kill(sim, node, false, now_ms + for_ms),
            NodeFault::PowerLoss { node, for_ms } => self.kill(sim, node, true, now_ms + for_ms),
            // The loss of a majority of the disks needs an operator.
            NodeFault::Wipe { node, .. } if !self.world.has_majority(|other| other != node) => false,
            NodeFault::Wipe { node, for_ms } => {
                let hit = self.kill(sim, node, true, now_ms + for_ms);
                self.world.wipe(node);
                hit
            }
            NodeFault::RestartAll { power, for_ms } => {
                let mut hit = false;
                for node in 0..self.world.nodes.len() {
                    hit |= self.kill(sim, node, power, now_ms + for_ms);
                }
                hit
            }
            NodeFault::Stop { node, for_ms } => {
                self.world.history.note(Fact::HostileClientsDisturbed);
                if let Some(process) = self.world.nodes[node].process() {
                    self.world.history.note(Fact::StopRequested { process });
                }
                self.world.nodes[node].stop(for_ms)
            }
            NodeFault::Pause { node, for_ms } => {
                self.later(now_ms + for_ms, Undo::Resume);
                self.pause(node, for_ms, now_ms)
            }
            NodeFault::Stutter { node, pause_ms, for_ms } => {
                self.stutter(node, pause_ms, now_ms, now_ms + for_ms)
            }
            NodeFault::NameLookups { node, delay_ms, for_ms } => {
                self.world.nodes[node].resolver.set(delay_ms.map_or(Resolver::Dead, Resolver::Slow));
                self.later(now_ms + for_ms, Undo::RepairResolver(node));
                true
            }
            NodeFault::StaleName { node, of, leads_to, for_ms } => {
                self.world.nodes[node]
                    .resolver
                    .set(Resolver::Stale { host: name(of), leads_to: name(leads_to) });
                self.later(now_ms + for_ms, Undo::RepairResolver(node));
                true
            }
            NodeFault::DiskFails { node, for_ms } => {
                self.world.nodes[node].disks().iter().for_each(|disk| disk.fail(DISK_FAILS_PERMILLE));
                self.world.nodes[node].expect_exit();
                self.later(now_ms + for_ms, Undo::RepairDisk(node));
                self.is_up(node)
            }
            NodeFault::DiskStalls { node, for_ms } => {
                self.world.nodes[node].disks().iter().for_each(|disk| disk.stall(true));
                self.later(now_ms + for_ms, Undo::RepairDisk(node));
                self.is_up(node)
            }
            NodeFault::DiskCrowded { node, for_ms } => {
                self.world.nodes[node].crowd_disk();
                self.world.history.note(Fact::DiskCrowded);
                self.later(now_ms + for_ms, Undo::RepairDisk(node));
                self.is_up(node)
            }
            NodeFault::DiskFull { node, for_ms } => {
                self.world.nodes[node].disk(MESSAGES_FILE).file.set_volume(Some((0, 1 << 30)));
                self.later(now_ms + for_ms, Undo::RepairDisk(node));
                self.is_up(node)
            }
            NodeFault::BitsFlip { node, seed } => {
                self.world.nodes[node].disk(MESSAGES_FILE).damage_blocks(seed)
            }
            NodeFault::Classes { node, topic, change } => {
                super::operations::change_classes(&self.world, node, topic, change);
                self.is_up(node)
            }
            NodeFault::Disaster(disaster) => self.begin_disaster(sim, disaster, now_ms),
            NodeFault::Unreachable { node, for_ms } => {
                CLIENT_HOSTS.iter().for_each(|host| self.network.partition(sim, self.world.name(node), host));
                self.reachable_ms[node] = None;
                self.disturb_hostile(HOSTILE_HOST, true);
                self.later(now_ms + for_ms, Undo::Reachable(node));
                self.is_up(node)
            }
            NodeFault::NoDescriptors { node, for_ms } => {
                self.descriptors(node, NO_DESCRIPTORS);
                self.later(now_ms + for_ms, Undo::Descriptors(node));
                self.is_up(node)
            }
        }
    }

    /// Begins one pause of a node that stutters.
    fn stutter(&mut self, node: usize, pause_ms: u64, now_ms: u64, until_ms: u64) -> bool {
        self.later(until_ms.min(now_ms + STUTTER_EACH_MS), Undo::Stutter { node, pause_ms, until_ms });
        self.pause(node, pause_ms.min(until_ms - now_ms), now_ms)
    }

    fn pause(&self, node: usize, for_ms: u64, now_ms: u64) -> bool {
        self.note_until(Fact::NodeSuspended { node }, now_ms + for_ms);
        self.world.nodes[node].pause(Duration::from_millis(for_ms))
    }

    fn partition(&mut self, sim: &Sim<'_>, pairs: Vec<(usize, usize)>, until_ms: u64) {
        for &(a, b) in &pairs {
            self.network.partition(sim, self.world.name(a), self.world.name(b));
        }
        self.later(until_ms, Undo::Repair(pairs));
    }

    /// Partitions a node without power from all hosts: its peers do not even see their connections close.
    fn cut_power(&mut self, sim: &Sim<'_>, node: usize, off: bool) {
        let others = self.others(node).map(|other| self.world.name(other)).chain(CLIENT_HOSTS);
        for other in others.collect::<Vec<_>>() {
            if off {
                self.network.partition(sim, self.world.name(node), other);
            } else {
                self.network.repair(sim, self.world.name(node), other);
            }
        }
    }

    fn kill(&mut self, sim: &mut Sim<'_>, node: usize, power: bool, until_ms: u64) -> bool {
        if !self.is_up(node) {
            return false;
        }
        if power {
            self.cut_power(sim, node, true);
        }
        self.world.history.note(Fact::HostileClientsDisturbed);
        self.world.note_crash();
        self.world.nodes[node].kill(power);
        sim.crash(self.world.name(node));
        self.later(until_ms, Undo::Start { node, without_power: power });
        true
    }

    fn descriptors(&self, node: usize, chance: u16) {
        self.world.history.note(Fact::HostileClientsDisturbed);
        if let Some(incarnation) = self.world.nodes[node].incarnation() {
            incarnation.chooser.borrow_mut().chance(Fault::OutOfDescriptors, chance);
        }
    }

    fn end(&mut self, sim: &mut Sim<'_>, undo: Undo, now_ms: u64) {
        self.changed_ms = now_ms;
        if undo.ends_fault_of_nodes() {
            self.world.history.note(Fact::FaultOfNodesChanged);
        }
        let world = Rc::clone(&self.world);
        match undo {
            Undo::Repair(pairs) => {
                for (a, b) in pairs {
                    self.network.repair(sim, world.name(a), world.name(b));
                }
            }
            Undo::RepairOneWay(from, to) => self.network.repair_oneway(sim, world.name(from), world.name(to)),
            Undo::Release(a, b) => self.network.release(sim, world.name(a), world.name(b)),
            Undo::Resume | Undo::Stutter { .. } => {}
            Undo::RepairResolver(node) => world.nodes[node].resolver.set(Resolver::Healthy),
            Undo::Start { node, without_power } => {
                if without_power {
                    self.cut_power(sim, node, false);
                }
                self.anomaly_start_without_names(node);
                world.log(now_ms, &format!("{} starts", world.name(node)));
                world.nodes[node].set_up(true);
                world.history.note(Fact::HostileClientsDisturbed);
                sim.bounce(world.name(node));
            }
            Undo::SetClock(node) => {
                world.nodes[node].wall_error_s.set(0);
                world.history.facts.end(Fact::ClockWrong { node }, now_ms * 1000);
            }
            Undo::GiveUp(node) => self.give_up(sim, node, now_ms),
            Undo::RestoreLatency(a, b) => {
                let latency = Duration::from_millis(
                    world.plan.network.latency_ms_max.max(world.plan.cluster.round_trip_ms / 2),
                );
                sim.set_link_latency(world.name(a), world.name(b), latency);
            }
            Undo::RepairDisk(node) => world.repair_disks(node),
            Undo::Descriptors(node) => {
                self.descriptors(node, world.plan.kernel_chance(Fault::OutOfDescriptors));
                self.clients_ms = now_ms;
            }
            Undo::Reachable(node) => {
                CLIENT_HOSTS.iter().for_each(|host| self.network.repair(sim, world.name(node), host));
                self.reachable_ms[node] = Some(now_ms);
                self.repaired_ms = now_ms;
                self.disturb_hostile(HOSTILE_HOST, false);
            }
            Undo::Host(fault) => {
                if matches!(fault, HostFault::Network { .. }) {
                    self.repaired_ms = now_ms;
                }
                self.end_clients(sim, fault);
                self.clients_ms = now_ms;
            }
        }
        self.note_lasting_faults(now_ms);
    }

    /// A fault of a client host begins or ends.
    fn disturb_hostile(&mut self, host: usize, begins: bool) {
        if host == HOSTILE_HOST {
            self.hostile_faults = if begins { self.hostile_faults + 1 } else { self.hostile_faults - 1 };
        }
    }
}
