//! Schedule of a plan's faults: begins and ends them, and records which had an effect.

mod clients;
mod disasters;

use super::CLIENTS;
use crate::network_faults::NetworkFaults;
use crate::plan::{FaultEvent, HOSTILE_HOST, NodeFault};
use crate::platform::Resolver;
use crate::world::World;
use clients::HostFault;
use multibeam_node::storage::MESSAGES_FILE;
use multibeam_testkit::Fault;
use multibeam_testkit::core::NodeId;
use multibeam_wire::link::Incarnation;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use turmoil::Sim;

/// Time after the end of a fault within which the removal of an affected node is still explained by it:
/// detection, an election and a decision with the slowest settings.
const AFTERMATH_MS: u64 = 5_000;

/// When the stranger has bootstrapped its own cluster and is restarted with addresses of this one.
const STRANGER_MS: u64 = 1_000;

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

/// Begins and ends the faults of a plan.
pub(crate) struct Schedule {
    world: Rc<World>,
    next: usize,
    /// The stranger, until it is restarted.
    stranger: Option<usize>,
    undo: BTreeMap<(u64, usize), Undo>,
    numbers: usize,
    network: NetworkFaults,
    /// Client hosts that are down.
    down: [bool; CLIENTS.len()],
    /// When a fault last began or ended.
    pub(crate) changed_ms: u64,
    /// How often a fault has begun or ended, except for the restart of a node.
    changes: u64,
    /// `changes` when a process was first asked to stop.
    changes_at_stop: BTreeMap<(NodeId, Incarnation), u64>,
    /// Until when the removal of each node is explained by a fault.
    excused_ms: Vec<u64>,
    /// Since when clients can reach each node; `None` while they can't.
    reachable_ms: Vec<Option<u64>>,
    /// When a fault of a client or its host last ended.
    clients_ms: u64,
    /// Faults begun since the last [`Self::take_begun`], each with whether it had an effect.
    begun: Vec<(FaultEvent, bool)>,
}

impl Schedule {
    pub(super) fn new(world: &Rc<World>) -> Self {
        let cluster = &world.plan.cluster;
        let nodes = world.nodes.len();
        Self {
            world: Rc::clone(world),
            next: 0,
            undo: BTreeMap::new(),
            stranger: (cluster.stranger && world.plan.routine.is_empty()).then_some(cluster.nodes),
            numbers: 0,
            network: NetworkFaults::default(),
            down: [false; CLIENTS.len()],
            changed_ms: 0,
            changes: 0,
            changes_at_stop: BTreeMap::new(),
            excused_ms: vec![cluster.quiet_ms(); nodes],
            reachable_ms: vec![Some(0); nodes],
            clients_ms: 0,
            begun: Vec::new(),
        }
    }

    pub(super) fn is_fault_due(&self, now_ms: u64) -> bool {
        self.world.plan.faults.get(self.next).is_some_and(|(at, _)| *at <= now_ms)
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
        if now_ms >= STRANGER_MS
            && let Some(stranger) = self.stranger.take()
        {
            self.kill(sim, stranger, false, now_ms + 100);
        }
        while let Some((at, fault)) = self.world.plan.faults.get(self.next).copied() {
            if at > now_ms {
                break;
            }
            self.next += 1;
            self.begin_event(sim, fault, now_ms);
        }
    }

    /// Begins a fault that is not in the list of the plan.
    pub(super) fn inject(&mut self, sim: &mut Sim<'_>, fault: NodeFault, now_ms: u64) {
        self.begin_event(sim, FaultEvent::Node(fault), now_ms);
    }

    /// An operator drains the node. It restarts `for_ms` after its exit.
    pub(super) fn expect_drain(&mut self, node: usize, for_ms: u64, now_ms: u64) {
        self.world.disturb();
        self.world.note_removal(1);
        self.changed_ms = now_ms;
        self.excuse(node, now_ms + for_ms);
        self.world.nodes[node].expect_exit_for(for_ms);
    }

    /// Starts a node that is down, with an empty disk.
    pub(super) fn replace(&mut self, node: usize, now_ms: u64) {
        self.world.nodes[node].wipe();
        self.start(node, now_ms);
    }

    /// Starts a node that is down.
    pub(super) fn start(&mut self, node: usize, now_ms: u64) {
        self.excused_ms[node] = now_ms + self.aftermath_ms();
        let starts = self
            .undo
            .extract_if(.., |_, undo| matches!(undo, Undo::Start { node: down, .. } if *down == node));
        for (_, start) in starts.collect::<Vec<_>>() {
            self.later(now_ms, start);
        }
    }

    /// Ends the process on the stranger's host, and starts the next one.
    pub(super) fn restart_stranger(&mut self, sim: &mut Sim<'_>, now_ms: u64) {
        self.kill(sim, self.world.plan.cluster.nodes, false, now_ms);
    }

    pub(super) fn begin_event(&mut self, sim: &mut Sim<'_>, fault: FaultEvent, now_ms: u64) {
        self.changed_ms = now_ms;
        self.changes += 1;
        self.world.log(now_ms, &format!("fault: {fault:?}"));
        let hit = match fault {
            FaultEvent::Client(fault) => self.begin_client_fault(sim, fault, now_ms),
            FaultEvent::Node(fault) => {
                let (mut involved, for_ms) = fault.affected(self.world.nodes.len());
                // Without a third node, nothing tells which end of an unstable link is at fault (R12).
                if matches!(fault, NodeFault::Stutter { .. }) && self.world.plan.cluster.nodes == 2 {
                    involved = vec![0, 1];
                }
                involved.into_iter().for_each(|node| self.excuse(node, now_ms + for_ms));
                self.begin(sim, fault, now_ms)
            }
        };
        if hit {
            self.world.hit(&fault);
        }
        self.begun.push((fault, hit));
    }

    pub(super) fn take_begun(&mut self) -> Vec<(FaultEvent, bool)> {
        std::mem::take(&mut self.begun)
    }

    fn excuse(&mut self, node: usize, until_ms: u64) {
        self.excused_ms[node] = self.excused_ms[node].max(until_ms + self.aftermath_ms());
    }

    /// A process that has never resolved a name can't dial any node. It is the one to be removed, unless the others have no majority
    /// without it.
    fn excuse_start_without_names(&mut self, node: usize) {
        let is_repair = |undo: &Undo| matches!(undo, Undo::RepairResolver(of) if *of == node);
        let Some((&(until_ms, _), _)) = self.undo.iter().rfind(|(_, undo)| is_repair(undo)) else { return };
        if self.world.has_majority(|other| other != node && self.is_up(other)) {
            return;
        }
        for other in self.others(node) {
            self.excuse(other, until_ms);
        }
    }

    fn aftermath_ms(&self) -> u64 {
        AFTERMATH_MS + self.world.plan.cluster.slack_ms()
    }

    /// Whether a present or recent fault explains the removal of the node.
    pub(crate) fn is_excused(&self, node: usize, now_ms: u64) -> bool {
        now_ms <= self.excused_ms[node] || self.is_in_minority(node)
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
        for incarnation in self.world.nodes.iter().filter_map(crate::nodes::Node::incarnation) {
            incarnation.chooser.borrow_mut().disable_faults();
        }
        self.world.slow_until_us.borrow_mut().fill(0);
        let excused_ms = now_ms + self.aftermath_ms();
        self.excused_ms.iter_mut().for_each(|until_ms| *until_ms = excused_ms.min(*until_ms));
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
                self.world.disturb();
                self.excuse(node, now_ms + away_ms);
                self.later(now_ms + away_ms, Undo::Start { node, without_power: false });
            }
        }
    }

    /// The only node that is cut off or down, if no other fault is active. Never one that the majority depends on.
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
        cut_off_node
            .filter(|node| !self.world.is_stranger(*node) && self.world.has_majority(|other| other != *node))
    }

    /// Since when clients can reach the node, as far as the network and the client hosts are concerned.
    pub(crate) fn reachable_since_ms(&self, node: usize) -> Option<u64> {
        let is_disturbed = |undo: &Undo| matches!(undo, Undo::Host(_) | Undo::Descriptors(_));
        if self.undo.values().any(is_disturbed) {
            return None;
        }
        Some(self.reachable_ms[node]?.max(self.clients_ms))
    }

    /// Whether this process of a node was asked to stop. Its drain may take long if there are other faults meanwhile.
    pub(crate) fn was_stopped(&self, node: NodeId, incarnation: Incarnation) -> bool {
        self.changes_at_stop.contains_key(&(node, incarnation))
    }

    /// Whether no fault has been active since the node was asked to stop, although other nodes may have been down.
    pub(crate) fn is_stop_undisturbed(&self, node: NodeId, incarnation: Incarnation) -> bool {
        self.changes_at_stop.get(&(node, incarnation)) == Some(&self.changes)
            && self.undo.values().all(|undo| matches!(undo, Undo::Start { .. }))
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
                hit && self.is_up(a) && self.is_up(b)
            }
            NodeFault::SlowLink { a, b, latency_ms, for_ms } => {
                sim.set_link_latency(name(a), name(b), Duration::from_millis(latency_ms));
                self.later(now_ms + for_ms, Undo::RestoreLatency(a, b));
                self.is_up(a) && self.is_up(b)
            }
            NodeFault::Kill { node, for_ms } => self.kill(sim, node, false, now_ms + for_ms),
            NodeFault::PowerLoss { node, for_ms } => self.kill(sim, node, true, now_ms + for_ms),
            // The loss of a majority of the disks needs an operator.
            NodeFault::Wipe { node, .. } if !self.world.has_majority(|other| other != node) => false,
            NodeFault::Wipe { node, for_ms } => {
                let hit = self.kill(sim, node, true, now_ms + for_ms);
                self.world.nodes[node].wipe();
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
                self.world.disturb();
                if let Some(cluster) = &*self.world.nodes[node].cluster.borrow() {
                    let own = cluster.own();
                    self.changes_at_stop.entry((own.node, own.incarnation)).or_insert(self.changes);
                }
                self.world.nodes[node].stop(for_ms)
            }
            NodeFault::Pause { node, for_ms } => {
                self.later(now_ms + for_ms, Undo::Resume);
                self.world.nodes[node].pause(Duration::from_millis(for_ms))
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
            NodeFault::DiskFull { node, for_ms } => {
                self.world.nodes[node].disk(MESSAGES_FILE).file.set_volume(Some((0, 1 << 30)));
                self.later(now_ms + for_ms, Undo::RepairDisk(node));
                self.is_up(node)
            }
            NodeFault::BitsFlip { node, seed } => {
                self.world.nodes[node].disk(MESSAGES_FILE).damage_blocks(seed)
            }
            NodeFault::Classes { node, split } => self.world.nodes[node].change_classes(split),
            NodeFault::Disaster(disaster) => self.begin_disaster(sim, disaster, now_ms),
            NodeFault::Unreachable { node, for_ms } => {
                CLIENTS.iter().for_each(|host| self.network.partition(sim, self.world.name(node), host));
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
        self.world.nodes[node].pause(Duration::from_millis(pause_ms.min(until_ms - now_ms)))
    }

    fn partition(&mut self, sim: &Sim<'_>, pairs: Vec<(usize, usize)>, until_ms: u64) {
        for &(a, b) in &pairs {
            self.network.partition(sim, self.world.name(a), self.world.name(b));
        }
        self.later(until_ms, Undo::Repair(pairs));
    }

    /// Partitions a node without power from all hosts: its peers do not even see their connections close.
    fn cut_power(&mut self, sim: &Sim<'_>, node: usize, off: bool) {
        let others = self.others(node).map(|other| self.world.name(other)).chain(CLIENTS);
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
        self.world.disturb();
        self.world.nodes[node].kill(power);
        sim.crash(self.world.name(node));
        self.later(until_ms, Undo::Start { node, without_power: power });
        true
    }

    fn descriptors(&self, node: usize, chance: u16) {
        self.world.disturb();
        if let Some(incarnation) = self.world.nodes[node].incarnation() {
            incarnation.chooser.borrow_mut().chance(Fault::OutOfDescriptors, chance);
        }
    }

    fn end(&mut self, sim: &mut Sim<'_>, undo: Undo, now_ms: u64) {
        self.changed_ms = now_ms;
        if !matches!(undo, Undo::Start { .. }) {
            self.changes += 1;
        }
        let world = Rc::clone(&self.world);
        match undo {
            Undo::Repair(pairs) => {
                let minority: Vec<usize> =
                    (0..world.nodes.len()).filter(|node| self.is_in_minority(*node)).collect();
                minority.into_iter().for_each(|node| self.excuse(node, now_ms));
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
                self.excuse_start_without_names(node);
                world.log(now_ms, &format!("{} starts", world.name(node)));
                world.nodes[node].set_up(true);
                world.disturb();
                sim.bounce(world.name(node));
            }
            Undo::SetClock(node) => world.nodes[node].wall_error_s.set(0),
            Undo::GiveUp(node) => self.give_up(sim, node, now_ms),
            Undo::RestoreLatency(a, b) => {
                let latency = Duration::from_millis(
                    world.plan.network.latency_ms_max.max(world.plan.cluster.round_trip_ms / 2),
                );
                sim.set_link_latency(world.name(a), world.name(b), latency);
            }
            Undo::RepairDisk(node) => world.nodes[node].repair_disks(),
            Undo::Descriptors(node) => {
                self.descriptors(node, world.plan.kernel_chance(Fault::OutOfDescriptors));
                self.clients_ms = now_ms;
            }
            Undo::Reachable(node) => {
                CLIENTS.iter().for_each(|host| self.network.repair(sim, world.name(node), host));
                self.reachable_ms[node] = Some(now_ms);
                self.disturb_hostile(HOSTILE_HOST, false);
            }
            Undo::Host(fault) => {
                self.end_clients(sim, fault);
                self.clients_ms = now_ms;
            }
        }
    }

    /// Whether hostile clients may see an effect of an active fault.
    fn disturb_hostile(&self, host: usize, begins: bool) {
        if host == HOSTILE_HOST {
            self.world.disturb();
            let disturbed = self.world.disturbed.get();
            self.world.disturbed.set(if begins { disturbed + 1 } else { disturbed - 1 });
        }
    }
}
