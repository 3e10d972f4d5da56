//! The simulated world: machines with clocks of their own, their processes, and a queue of events.
//!
//! A process runs only when it handles an event; while it is paused, its events wait. The seed determines the
//! history.

use super::log::{Disk, Entry, Membership};
use super::oracle::Oracle;
use super::replication::Leader;
use super::rng::Rng;
use super::wires::{Connection, Message, Side};
use multibeam_cluster::metadata::{Batch, ClusterMetadata, Outcome};
use multibeam_cluster::{
    Action, Agent, ClusterConfig, FenceRequest, FenceTarget, FenceVote, Isolation, NodeIdentity, Output,
};
use multibeam_model::Time;
use multibeam_model::class::Class;
use multibeam_testkit::example_classes;
use multibeam_wire::link::{ClusterId, DiskId, Incarnation, NodeId, VoterSet};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// One millisecond in microseconds, the unit of the world's time.
pub(crate) const MS: u64 = 1000;

pub(crate) const CLUSTER: ClusterId = ClusterId(77);

crate::support::reached! {
    events,
    epochs,
    taken_over,
    epochs_skipped,
    fence_votes,
    forced_fences,
    pending_fences_at_start,
    elected,
    deposed_unaware,
    voters_changed,
    offline,
    renewed,
    wiped,
    duplicate_nodes,
    signed_off,
    metadata_sent,
    stale_changes,
    isolated,
    other_leases,
}

/// A process.
pub(crate) struct Process {
    pub agent: Agent,
    pub process_id: u64,
    /// Indexes of the Raft log.
    pub commit: usize,
    pub applied: usize,
    pub metadata: ClusterMetadata,
    pub outcomes: BTreeMap<usize, Outcome>,
    pub applying: bool,
    pub leading: Option<Leader>,
    pub stands: bool,
    pub signed_off: bool,
    pub dialled: Vec<Option<u64>>,
    pub accepted: Vec<Option<u64>>,
    pub tick_at: u64,
}

/// A machine. Its node id, disk and clock stay the same when the process restarts.
pub(crate) struct Machine {
    pub node: NodeId,
    pub disk: Disk,
    pub process: Option<Process>,
    pub paused_until: u64,
    /// Microseconds that the clock shows when the world's time is 0.
    offset: u64,
    /// How fast the clock runs, in parts per million.
    fast_ppm: i64,
    /// Longest time to apply committed entries, and to write to disk.
    pub apply_us: u64,
    pub durable_us: u64,
}

impl Machine {
    pub(crate) fn clock(&self, world_us: u64) -> Time {
        let drift = i128::from(world_us) * i128::from(self.fast_ppm) / 1_000_000;
        Time(u64::try_from(i128::from(self.offset) + i128::from(world_us) + drift).unwrap())
    }

    fn world_us(&self, clock_us: u64) -> u64 {
        u64::try_from(i128::from(clock_us) * 1_000_000 / i128::from(1_000_000 + self.fast_ppm)).unwrap() + 1
    }
}

#[derive(Debug)]
pub(crate) enum Event {
    Tick(usize, u64),
    Dial(usize, u64),
    Deliver(u64, Side),
    Closed(u64, Side),
    Durable {
        at: usize,
        process_id: u64,
        bytes: Vec<u8>,
        answer: Option<Answer>,
    },
    Apply(usize, u64),
    Elect,
    Replicate(usize, u64, u64),
    UpdateInSync(usize, u64),
    Proposal(usize, Rc<Batch>),
    Start(usize),
    /// The process ends, and another one starts after this time.
    Exit(usize, u64, u64),
    Heal(usize, usize),
    Fault,
}

/// Fencing votes, to be reported once they are durable. `to`: a connection; `None` is this node's own
/// controller.
#[derive(Debug)]
pub(crate) struct Answer {
    pub to: Option<u64>,
    pub votes: Vec<(FenceTarget, FenceVote)>,
}

pub(crate) struct World {
    pub rng: Rng,
    pub now: u64,
    /// The last one is a spare; it runs only with the node id of another one.
    pub machines: Vec<Machine>,
    pub connections: BTreeMap<u64, Connection>,
    /// Whether messages from one machine to another are held back.
    pub cut: Vec<Vec<bool>>,
    /// Longest delay of a message.
    pub delay_us: Vec<Vec<u64>>,
    pub config: ClusterConfig,
    /// Nodes have different settings, as while an operator changes them.
    leases_differ: bool,
    pub oracle: Oracle,
    pub reached: Reached,
    pub story: Option<VecDeque<String>>,
    pub faults_until: u64,
    pub dead_for_good: Vec<usize>,
    /// Machines whose node id another process had for a while. If that one joined, only a restart lets them
    /// join again.
    pub replaced: Vec<usize>,
    events: BTreeMap<(u64, u64), Event>,
    number: u64,
}

/// Records a line for the report of a failing history.
macro_rules! tell {
    ($world:expr, $($what:tt)*) => {
        if $world.story.is_some() {
            let line = format!($($what)*);
            $world.tell(line);
        }
    };
}
pub(crate) use tell;

impl World {
    pub(crate) fn new(seed: u64, story: bool) -> Self {
        let mut rng = Rng::new(seed);
        let nodes = rng.between(3, 5) as usize;
        let voters = if rng.one_in(4) { 1 } else { 3 };
        let wanted = if nodes == 5 && rng.one_in(3) { 5 } else { 3 };
        let replicas = rng.between(1, 3) as u8;
        let everything = example_classes().pop().unwrap();
        let config = ClusterConfig {
            classes: multibeam_model::class::ClassFile::stating(vec![Class {
                partitions: 4,
                replicas,
                min_in_sync: replicas.min(2),
                ..everything
            }]),
            voters: wanted,
            exclude_after: Duration::from_secs(3600),
            voter_patience: Duration::from_millis(rng.between(600, 2000)),
            ..ClusterConfig::default()
        };
        config.check().unwrap();
        let machine = |at: usize, rng: &mut Rng| Machine {
            node: NodeId(10 + at as u64),
            disk: Disk::empty(DiskId(100 + at as u64)),
            process: None,
            paused_until: 0,
            offset: rng.below(100_000_000),
            fast_ppm: rng.between(0, 94_000) as i64 - 47_000,
            apply_us: if rng.one_in(3) { 200 * MS } else { 8 * MS },
            durable_us: if rng.one_in(4) { 60 * MS } else { 4 * MS },
        };
        let mut machines: Vec<Machine> = (0..=nodes).map(|at| machine(at, &mut rng)).collect();
        let first = VoterSet::new(machines[..voters].iter().map(|machine| machine.disk.id)).unwrap();
        let membership = Membership { present: first, ..Membership::default() };
        for machine in &mut machines[..voters] {
            machine.disk.append(0, Entry::Membership(Rc::new(membership.clone())));
        }
        let delay_us = (0..=nodes)
            .map(|_| (0..=nodes).map(|_| if rng.one_in(5) { 60 * MS } else { 3 * MS }).collect())
            .collect();
        let leases_differ = rng.one_in(4);
        let mut world = Self {
            now: 0,
            leases_differ,
            connections: BTreeMap::new(),
            cut: vec![vec![false; nodes + 1]; nodes + 1],
            delay_us,
            config,
            oracle: Oracle::new(nodes + 1),
            reached: Reached::default(),
            story: story.then(VecDeque::new),
            faults_until: 0,
            dead_for_good: Vec::new(),
            replaced: Vec::new(),
            events: BTreeMap::new(),
            number: 0,
            machines,
            rng,
        };
        for at in 0..nodes {
            let when = world.rng.below(500 * MS);
            world.at(when, Event::Start(at));
        }
        world.at(0, Event::Elect);
        world
    }

    pub(crate) fn tell(&mut self, line: String) {
        let now = self.now;
        if let Some(story) = &mut self.story {
            if story.len() == 600 {
                story.pop_front();
            }
            story.push_back(format!("{:>6}.{:03} {line}", now / MS, now % MS));
        }
    }

    pub(crate) fn at(&mut self, when: u64, event: Event) {
        self.number += 1;
        self.events.insert((when.max(self.now), self.number), event);
    }

    pub(crate) fn unique(&mut self) -> u64 {
        self.number += 1;
        self.number
    }

    pub(crate) fn clock(&self, at: usize) -> Time {
        self.machines[at].clock(self.now)
    }

    pub(crate) fn process(&mut self, at: usize) -> Option<&mut Process> {
        self.machines[at].process.as_mut()
    }

    pub(crate) fn is_running(&self, at: usize, process_id: u64) -> bool {
        self.machines[at].process.as_ref().is_some_and(|process| process.process_id == process_id)
    }

    pub(crate) fn machine_with_disk(&self, disk_id: DiskId) -> Option<usize> {
        self.machines.iter().position(|machine| machine.disk.id == disk_id)
    }

    pub(crate) fn delay(&mut self, from: usize, to: usize) -> u64 {
        let most = self.delay_us[from][to];
        let most = if self.rng.one_in(20) { most * 5 } else { most };
        100 + self.rng.below(most)
    }

    /// Handles all events until `end`.
    pub(crate) fn run_until(&mut self, end: u64) -> Result<(), String> {
        while let Some(first) = self.events.first_entry() {
            if first.key().0 > end {
                break;
            }
            self.now = first.key().0;
            let event = first.remove();
            self.reached.events += 1;
            let machine = self.machine_of(&event);
            if let Some(at) = machine {
                let paused = self.machines[at].paused_until;
                if self.machines[at].process.is_some() && paused > self.now {
                    let late = self.rng.below(300);
                    self.at(paused + late, event);
                    continue;
                }
            }
            self.handle(event)?;
            Oracle::check_one_leader(self)?;
        }
        self.now = end;
        Ok(())
    }

    /// The machine whose process handles the event.
    fn machine_of(&self, event: &Event) -> Option<usize> {
        match event {
            Event::Tick(at, _)
            | Event::Dial(at, _)
            | Event::Apply(at, _)
            | Event::Replicate(at, _, _)
            | Event::UpdateInSync(at, _)
            | Event::Exit(at, ..)
            | Event::Proposal(at, _)
            | Event::Durable { at, .. } => Some(*at),
            Event::Deliver(connection, side) | Event::Closed(connection, side) => {
                self.connections.get(connection).map(|connection| connection.ends[side.index()])
            }
            Event::Elect | Event::Start(_) | Event::Heal(..) | Event::Fault => None,
        }
    }

    fn handle(&mut self, event: Event) -> Result<(), String> {
        match event {
            Event::Tick(at, process_id) if self.is_running(at, process_id) => self.tick(at)?,
            Event::Dial(at, process_id) if self.is_running(at, process_id) => self.dial(at)?,
            Event::Deliver(connection, side) => self.deliver(connection, side)?,
            Event::Closed(connection, side) => self.close(connection, side)?,
            Event::Durable { at, process_id, bytes, answer } if self.is_running(at, process_id) => {
                self.durable(at, bytes, answer)?;
            }
            Event::Apply(at, process_id) if self.is_running(at, process_id) => self.apply(at)?,
            Event::Replicate(at, process_id, term) if self.is_running(at, process_id) => {
                self.replicate(at, term, true)?
            }
            Event::UpdateInSync(at, process_id) if self.is_running(at, process_id) => self.update_in_sync(at),
            Event::Proposal(at, batch) => self.forwarded(at, &batch)?,
            Event::Elect => self.elect()?,
            Event::Start(at) => self.start(at)?,
            Event::Exit(at, process_id, pause) if self.is_running(at, process_id) => {
                self.stop(at, true);
                self.at(self.now + pause, Event::Start(at));
            }
            Event::Heal(from, to) => {
                self.cut[from][to] = false;
                tell!(self, "{from}->{to} healed");
            }
            Event::Fault => self.fault()?,
            Event::Tick(..)
            | Event::Dial(..)
            | Event::Durable { .. }
            | Event::Apply(..)
            | Event::Replicate(..)
            | Event::UpdateInSync(..)
            | Event::Exit(..) => {}
        }
        Ok(())
    }

    /// Starts a process with what is on its disk.
    fn start(&mut self, at: usize) -> Result<(), String> {
        if self.machines[at].process.is_some() || self.dead_for_good.contains(&at) {
            return Ok(());
        }
        let now = self.clock(at);
        let incarnation = Incarnation(1000 + self.now);
        let process_id = self.unique();
        let machine = &self.machines[at];
        let in_cluster = !machine.disk.log.is_empty();
        let own = NodeIdentity {
            cluster: if in_cluster { CLUSTER } else { ClusterId::default() },
            node: machine.node,
            disk: machine.disk.id,
            incarnation,
            address: format!("10.0.0.{at}:7500").into(),
            clients: format!("10.0.0.{at}:7400").into(),
            weight: 1,
            store: Default::default(),
            zone: "".into(),
        };
        let stored_fences = machine.disk.fences.as_deref();
        let mut config = self.config.clone();
        if self.leases_differ && self.rng.one_in(2) {
            config.lease = Duration::from_millis(self.rng.between(300, 1500));
            self.reached.other_leases += 1;
        }
        let agent = Agent::new(own, config, stored_fences, now).map_err(|error| error.to_string())?;
        let fences = agent.fences();
        if !agent.pending_fences().is_empty() {
            self.reached.pending_fences_at_start += 1;
        }
        tell!(
            self,
            "{at} starts as {:?} {:?} {incarnation:?}, has fenced {:?}",
            machine.node,
            machine.disk.id,
            agent.pending_fences()
        );
        let (machines, committed) = (self.machines.len(), self.machines[at].disk.committed);
        let process = Process {
            agent,
            process_id,
            commit: committed,
            applied: 0,
            metadata: ClusterMetadata::default(),
            outcomes: BTreeMap::new(),
            applying: false,
            leading: None,
            stands: false,
            signed_off: false,
            dialled: vec![None; machines],
            accepted: vec![None; machines],
            tick_at: 0,
        };
        self.machines[at].process = Some(process);
        self.machines[at].disk.fences = Some(fences);
        self.machines[at].paused_until = 0;
        let first_update = self.now + self.rng.below(150 * MS);
        self.at(self.now, Event::Tick(at, process_id));
        self.at(self.now, Event::Dial(at, process_id));
        self.at(first_update, Event::UpdateInSync(at, process_id));
        self.apply_soon(at);
        self.drive(at)
    }

    /// Ends a process. `notify`: its connections are closed; after a power failure they are not.
    pub(crate) fn stop(&mut self, at: usize, notify: bool) {
        let Some(process) = self.machines[at].process.take() else { return };
        self.machines[at].paused_until = 0;
        tell!(self, "{at} ends");
        let ends = process.dialled.iter().map(|end| (end, Side::Dialler));
        let ends = ends.chain(process.accepted.iter().map(|end| (end, Side::Acceptor)));
        for (connection, side) in ends {
            if let Some(connection) = *connection {
                self.end(connection, side, notify);
            }
        }
        self.oracle.process_ended(at);
    }

    fn tick(&mut self, at: usize) -> Result<(), String> {
        let now = self.clock(at);
        if let Some(process) = self.process(at) {
            process.tick_at = 0;
            process.agent.tick(now);
        }
        self.operation_timed_out(at, now);
        self.close_silent(at, now)?;
        self.drive(at)
    }

    /// Does what a driver does after each call: passes on the state of Raft, handles outputs, schedules the
    /// next tick.
    pub(crate) fn drive(&mut self, at: usize) -> Result<(), String> {
        loop {
            self.advance_operation(at);
            self.update_raft_state(at);
            let Some(output) = self.process(at).and_then(|process| process.agent.poll_output()) else {
                break;
            };
            self.carry_out(at, output)?;
        }
        self.oracle.check_metadata(&self.machines[at], at)?;
        let now = self.clock(at);
        let world_now = self.now;
        let Some(process) = self.process(at) else { return Ok(()) };
        if process.tick_at <= world_now {
            let wait = process.agent.next_tick(now).since(now);
            let process_id = process.process_id;
            let wait = u64::try_from(wait.as_micros()).unwrap();
            let due = self.now + self.machines[at].world_us(wait) + self.rng.below(2 * MS);
            if let Some(process) = self.process(at) {
                process.tick_at = due;
            }
            self.at(due, Event::Tick(at, process_id));
        }
        Ok(())
    }

    fn carry_out(&mut self, at: usize, output: Output) -> Result<(), String> {
        match output {
            Output::Heartbeat { to, heartbeat } => self.request(at, to, Message::Heartbeat(heartbeat)),
            Output::State { to, .. } => {
                let metadata = self.process(at).map(|process| Arc::clone(process.agent.metadata()));
                self.reached.metadata_sent += 1;
                if let Some(metadata) = metadata {
                    self.send_to_peer(at, to, Message::State(metadata));
                }
            }
            // There are no data connections here, so none is broken. A node that was excluded for flapping
            // has to report that.
            Output::LinkReport { to, .. } => self.request(at, to, Message::CleanLinkReport),
            Output::Stand => {
                if let Some(process) = self.process(at) {
                    process.stands = true;
                }
            }
            Output::Isolation(isolation) => {
                let isolated = isolation != Isolation::None;
                self.reached.isolated += u64::from(isolated);
                tell!(self, "{at} isolated: {isolated}");
            }
            Output::Action(Action::RequestLogs) => unreachable!("no class of this world is on disk"),
            Output::Action(Action::RequestFences { voter, requests }) => {
                if let Some(process) = &self.machines[at].process {
                    self.oracle.fences_requested(process.agent.metadata().epoch(), &requests)?;
                }
                self.reached.forced_fences += requests.iter().filter(|request| request.forced).count() as u64;
                if !requests.is_empty() {
                    tell!(self, "{at} asks {voter:?} to fence {requests:?}");
                }
                if voter == self.machines[at].disk.id {
                    self.handle_fence_requests(at, &requests, None);
                } else {
                    self.request(at, voter, Message::RequestFences(requests));
                }
            }
            Output::Action(
                action @ (Action::Propose(_)
                | Action::AddLearner(_)
                | Action::RemoveLearners(_)
                | Action::ChangeVoters(_)),
            ) => {
                tell!(self, "{at} {action:?}");
                self.operate(at, action)?;
            }
        }
        Ok(())
    }

    /// Casts fencing votes; they are reported once they are durable.
    pub(crate) fn handle_fence_requests(&mut self, at: usize, requests: &[FenceRequest], to: Option<u64>) {
        let now = self.clock(at);
        let Some(process) = self.process(at) else { return };
        let votes = process.agent.handle_fence_requests(requests, now);
        let (bytes, process_id) = (process.agent.fences(), process.process_id);
        if !votes.is_empty() {
            tell!(self, "{at} votes {votes:?}");
        }
        self.reached.fence_votes +=
            votes.iter().filter(|(_, vote)| matches!(vote, FenceVote::Cast { .. })).count() as u64;
        let most = self.machines[at].durable_us;
        let when = self.now + self.rng.between(200, most);
        let answer = Some(Answer { to, votes });
        self.at(when, Event::Durable { at, process_id, bytes, answer });
    }

    fn durable(&mut self, at: usize, bytes: Vec<u8>, answer: Option<Answer>) -> Result<(), String> {
        self.machines[at].disk.fences = Some(bytes);
        let now = self.clock(at);
        let disk_id = self.machines[at].disk.id;
        let Some(Answer { to, votes }) = answer else { return Ok(()) };
        let Some(process) = self.process(at) else { return Ok(()) };
        let pending = process.agent.pending_fences();
        let target = votes.iter().find(|(_, vote)| matches!(vote, FenceVote::Cast { .. }));
        let target = target.map(|(target, _)| target.node);
        match to {
            None => process.agent.handle_fence_votes(disk_id, &votes, &pending, now),
            Some(connection) => {
                self.answer(connection, at, Message::FenceVotes { votes, pending });
                if let Some(node) = target {
                    self.after_fence_vote(at, node);
                }
            }
        }
        self.drive(at)
    }
}
