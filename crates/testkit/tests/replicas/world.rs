//! The world: a [`Network`] of replicas, and the metadata with its controller.
//!
//! The controller is any valid operation at any time. It removes a member only after its lease has ended
//! (R7).

mod seals;

use super::network::{Counts, Network, Process, index, node, tell};
use multibeam_cluster::metadata::{Batch, ClusterMetadata, Departure, Op, RenewReason};
use multibeam_model::Replica;
use multibeam_model::class::{ClassId, PartitionId};
use multibeam_model::entry::Entry;
use multibeam_model::routes::{PartitionInfo, Proposal};
use multibeam_random::Random;
use multibeam_replication::SlowReplicas;
use multibeam_wire::link::{DiskId, NodeId};
use multibeam_wire::{Generation, Offset, ProducerId};
use seals::Seals;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const PARTITION: PartitionId = PartitionId { class: ClassId(0), index: 0 };

/// A process sends no further message on a link while this many are on the way.
const IN_FLIGHT_MAX: usize = 3;

crate::support::reached! {
    events,
    committed,
    acked,
    changes,
    refused_changes,
    elections,
    generations,
    handed_over,
    states,
    lease_missing,
    late_acks,
}

/// What a process knows besides its replica.
#[derive(Clone, Default)]
struct View {
    /// Index of the metadata that it has seen.
    seen: usize,
    /// Publishes that wait for an acknowledgement, and the leadership in which they were appended.
    waiting: Vec<(Offset, u64)>,
    waiting_since: Option<u64>,
}

#[derive(Clone, Copy)]
enum Event {
    Deliver,
    Send,
    Commit,
    Learn,
    Publish,
    Link,
    Cut,
    Propose,
    Decide,
    Crash,
    Start,
    Control,
    Wait,
    HandOver,
}

/// How often events happen. Each history multiplies them by factors of its own, so that rare sequences become
/// likely in some of them.
const EVENTS: [(Event, u64); 14] = [
    (Event::Deliver, 24),
    (Event::Send, 24),
    (Event::Commit, 8),
    (Event::Learn, 10),
    (Event::Publish, 5),
    (Event::Link, 5),
    (Event::Cut, 1),
    (Event::Propose, 4),
    (Event::Decide, 5),
    (Event::Crash, 1),
    (Event::Start, 3),
    (Event::Control, 5),
    (Event::Wait, 2),
    (Event::HandOver, 3),
];

pub(crate) struct World {
    random: Random,
    weights: [u64; EVENTS.len()],
    pub(crate) network: Network,
    views: Vec<View>,
    metadata: Vec<Arc<ClusterMetadata>>,
    /// Memberships whose lease has ended, by node and epoch in which it joined.
    fenced: BTreeSet<(NodeId, u64)>,
    proposals: Vec<(NodeId, Proposal)>,
    min_in_sync: usize,
    published: u64,
    reached: Reached,
    /// Set if the classes change in this history.
    seals: Option<Seals>,
}

impl World {
    /// A world for random events.
    pub(crate) fn random(seed: u64, story: bool) -> Self {
        let mut random = Random::new(seed);
        let nodes = 3 + usize::from(random.below(4) == 0);
        let min_in_sync = 1 + random.below(2) as usize;
        let in_sync = 1 + random.below(nodes as u64) as usize;
        let mut world = Self::new(nodes, in_sync, min_in_sync);
        world.network.story = story.then(Vec::new);
        let factor = |random: &mut Random| [0, 1, 1, 1, 3, 6][random.below(6) as usize];
        world.weights = EVENTS.map(|(_, weight)| weight * factor(&mut random) + u64::from(weight > 5));
        world.random = random;
        world
    }

    /// Nodes that are members. The first ones are in sync, and the first leads.
    pub(crate) fn new(nodes: usize, in_sync: usize, min_in_sync: usize) -> Self {
        let mut world = Self {
            random: Random::new(0),
            weights: [1; EVENTS.len()],
            network: Network::new(nodes),
            views: vec![View::default(); nodes],
            metadata: vec![Arc::new(ClusterMetadata::default())],
            fenced: BTreeSet::new(),
            proposals: Vec::new(),
            min_in_sync,
            published: 0,
            reached: Reached::default(),
            seals: None,
        };
        for at in 0..nodes {
            world.start(at);
            world.join(at);
        }
        let replicas =
            world.network.processes[..in_sync].iter().flatten().map(|process| process.own).collect();
        world.apply(Op::Create { partition: PARTITION, leader: node(0), in_sync: replicas });
        for other in 1..nodes {
            world.network.link(0, other);
        }
        world
    }

    pub(crate) fn story(&self) -> String {
        self.network.story.as_ref().map(|story| story.join("\n")).unwrap_or_default()
    }

    /// How often the history has reached each rare state.
    pub(crate) fn reached(&self) -> Reached {
        let Counts { committed, states, late_acks } = self.network.counts;
        Reached { committed, states, late_acks, ..self.reached }
    }

    fn newest(&self) -> &ClusterMetadata {
        self.metadata.last().unwrap()
    }

    /// Random events, then the end of all faults.
    pub(crate) fn run(&mut self) -> Result<(), String> {
        let steps = 30 + self.random.below(220);
        for _ in 0..steps {
            self.step()?;
        }
        self.recover()
    }

    fn any_node(&mut self) -> usize {
        self.random.below(self.network.processes.len() as u64) as usize
    }

    fn pair(&mut self) -> (usize, usize) {
        let from = self.any_node();
        let nodes = self.network.processes.len();
        (from, (from + 1 + self.random.below(nodes as u64 - 1) as usize) % nodes)
    }

    fn step(&mut self) -> Result<(), String> {
        self.reached.events += 1;
        if self.seals.is_some() && self.random.below(2) == 0 {
            self.step_of_plan()?;
            return self.check();
        }
        let mut choice = self.random.below(self.weights.iter().sum());
        let mut event = 0;
        while choice >= self.weights[event] {
            choice -= self.weights[event];
            event += 1;
        }
        let (at, other) = self.pair();
        match EVENTS[event].0 {
            Event::Deliver => self.deliver(at, other)?,
            Event::Send => self.send(at, other),
            Event::Commit => self.commit(at)?,
            Event::Learn => self.learn(at)?,
            Event::Publish => self.publish(at),
            Event::Link => self.network.link(at, other),
            Event::Cut => self.network.cut(at, other),
            Event::Propose => self.propose(at),
            Event::Decide => self.decide_proposal(),
            Event::Crash => self.network.crash(at),
            Event::Start if self.network.processes[at].is_none() => self.start(at),
            Event::Start => {}
            Event::Control => self.control(at),
            Event::Wait => {
                let ms = 200 + self.random.below(1500);
                self.network.wait(Duration::from_millis(ms));
            }
            Event::HandOver => self.hand_over(at, other),
        }
        self.check()
    }

    pub(crate) fn start(&mut self, at: usize) {
        self.network.start(at);
        self.views[at] = View::default();
    }

    pub(crate) fn send(&mut self, from: usize, to: usize) {
        if self.network.in_flight(from, to) < IN_FLIGHT_MAX {
            self.network.send(from, to);
        }
    }

    pub(crate) fn deliver(&mut self, from: usize, to: usize) -> Result<(), String> {
        if self.network.deliver(from, to) { self.leadership_changed(to) } else { Ok(()) }
    }

    /// Forgets publishes of an earlier leadership, and applies what a replica has got.
    fn leadership_changed(&mut self, at: usize) -> Result<(), String> {
        let Some(process) = &mut self.network.processes[at] else { return Ok(()) };
        let present = process.replication.leader_epoch();
        let view = &mut self.views[at];
        if view.waiting_since != present {
            view.waiting_since = present;
            view.waiting.clear();
        }
        if present.is_none() { self.commit(at) } else { Ok(()) }
    }

    fn has_lease(&self, process: &Process, view: &View) -> bool {
        let Replica { node, incarnation } = process.own;
        let member = self.newest().members().get(&node).filter(|member| member.incarnation == incarnation);
        let seen = self.metadata[view.seen].epoch();
        member.is_some_and(|member| seen >= member.joined && !self.fenced.contains(&(node, member.joined)))
    }

    /// Applies what is committed at a node, and acknowledges publishes.
    pub(crate) fn commit(&mut self, at: usize) -> Result<(), String> {
        let Some(process) = &self.network.processes[at] else { return Ok(()) };
        let has_lease = self.has_lease(process, &self.views[at]);
        let present = self.newest().records().get(&PARTITION).map(|record| record.generation);
        let in_sync = self.metadata[self.views[at].seen]
            .records()
            .get(&PARTITION)
            .map_or(0, |record| record.in_sync.len());
        let is_leader = process.replication.acked().is_some();
        self.reached.lease_missing += u64::from(is_leader && !has_lease);
        self.network.commit(at, has_lease)?;
        let replication = self.network.replication(at);
        let Some(acked) = replication.acked() else { return Ok(()) };
        let generation = replication.generation();
        while let Some((offset, number)) =
            self.views[at].waiting.first().copied().filter(|(offset, _)| *offset <= acked)
        {
            self.views[at].waiting.remove(0);
            tell!(self.network, "{at} acknowledges {number}");
            self.reached.acked += 1;
            self.network.oracle.acked(number, generation, offset)?;
            if present != Some(generation) {
                return Err(format!(
                    "P1: {number} is acknowledged in generation {}, which has ended",
                    generation.0
                ));
            }
            if in_sync < self.min_in_sync {
                return Err(format!("P1: {number} is acknowledged with {in_sync} replicas in sync"));
            }
        }
        Ok(())
    }

    /// The node sees the next metadata, or the newest.
    fn learn(&mut self, at: usize) -> Result<(), String> {
        let newest = self.metadata.len() - 1;
        let next = self.network.processes[at].as_ref().map_or(0, |_| self.views[at].seen + 1);
        let seen = if self.random.below(3) == 0 { newest } else { next.min(newest) };
        self.learn_to(at, seen)
    }

    pub(crate) fn learn_newest(&mut self, at: usize) -> Result<(), String> {
        self.learn_to(at, self.metadata.len() - 1)
    }

    fn learn_to(&mut self, at: usize, seen: usize) -> Result<(), String> {
        let now = self.network.now;
        let min_in_sync = self.min_in_sync;
        let metadata = Arc::clone(&self.metadata[seen]);
        let Some(process) = self.network.processes[at].as_mut().filter(|_| self.views[at].seen < seen) else {
            return Ok(());
        };
        self.views[at].seen = seen;
        let Some(record) = metadata.records().get(&PARTITION) else { return Ok(()) };
        let current = |(node, member): (&NodeId, &multibeam_cluster::metadata::Member)| Replica {
            node: *node,
            incarnation: member.incarnation,
        };
        let facts = PartitionInfo {
            generation: record.generation,
            partition_epoch: record.partition_epoch,
            leader_epoch: record.leader_epoch,
            leader: record.leader,
            in_sync: record.in_sync.clone(),
            absent: record.in_sync.iter().filter(|replica| !metadata.is_current(replica)).copied().collect(),
            placed: metadata.members().iter().map(current).collect(),
            min_in_sync,
            is_outdated: false,
            split: metadata.partition_info(process.own, PARTITION, record, Vec::new()).split,
            ..PartitionInfo::default()
        };
        tell!(self.network, "{at} sees epoch {}: {}", metadata.epoch(), record_text(&facts));
        process.replication.update(facts, now);
        self.leadership_changed(at)
    }

    pub(crate) fn publish(&mut self, at: usize) {
        let now = self.network.now;
        let Some(process) = &mut self.network.processes[at] else { return };
        let number = self.published + 1;
        let entry = Entry { producer: ProducerId(1), number, ..Entry::default() };
        if let Ok(offset) = process.replication.append(Arc::new(entry), now) {
            self.published = number;
            self.views[at].waiting.push((offset, number));
            tell!(self.network, "{at} appends {number} at {}", offset.0);
            self.note_append(at, number);
        }
    }

    pub(crate) fn propose(&mut self, at: usize) {
        let now = self.network.now;
        let Some(process) = &mut self.network.processes[at] else { return };
        // No verdict is kept: these histories drop replicas by stalls, which leads to the same proposals.
        if let Some(proposal) = process.replication.poll_proposal(true, &mut SlowReplicas::default(), now) {
            tell!(self.network, "{at} proposes {proposal:?}");
            self.proposals.push((node(at), proposal));
        }
    }

    /// A proposal is applied, now or later, or lost.
    fn decide_proposal(&mut self) {
        if self.proposals.is_empty() {
            return;
        }
        let at = self.random.below(self.proposals.len() as u64) as usize;
        if self.random.below(8) == 0 {
            let (proposer, proposal) = self.proposals.swap_remove(at);
            tell!(self.network, "the proposal of {} for {} is lost", proposer.0, proposal.if_epoch);
            return;
        }
        self.apply_proposal(at);
    }

    /// Applies the proposal that was made, if there is one.
    pub(crate) fn apply_any_proposal(&mut self) {
        if !self.proposals.is_empty() {
            self.apply_proposal(0);
        }
    }

    pub(crate) fn apply_proposal(&mut self, at: usize) {
        let (proposer, Proposal { if_epoch, leader, in_sync, split }) = self.proposals.remove(at);
        self.reached.handed_over += u64::from(proposer != leader);
        let before = self.newest().records().get(&PARTITION).map_or(0, |record| record.in_sync.len());
        let small = in_sync.len() < before.min(self.min_in_sync);
        let applied =
            self.apply(Op::Change { partition: PARTITION, if_epoch, proposer, leader, in_sync, split });
        if applied {
            self.reached.changes += 1;
            assert!(!small, "P1: the in-sync set shrinks below min_in_sync");
        } else {
            self.reached.refused_changes += 1;
        }
    }

    /// Applies an operation. Returns whether it changed the metadata.
    fn apply(&mut self, op: Op) -> bool {
        let mut next = self.newest().clone();
        let what = self.network.story.is_some().then(|| format!("{op:?}"));
        let outcome = next.apply(&Batch { if_epoch: None, ops: vec![op] });
        if let Some(what) = what {
            tell!(self.network, "epoch {}: {what} {:?}", outcome.epoch, outcome.refused);
        }
        if outcome.changed {
            self.metadata.push(Arc::new(next));
            self.note_new_metadata();
        }
        outcome.changed
    }

    pub(crate) fn join(&mut self, at: usize) {
        let Some(process) = &self.network.processes[at] else { return };
        let Replica { node, incarnation } = process.own;
        let (disk, weight) = (DiskId(node.0), 1);
        let address = format!("10.0.0.{}:1", node.0);
        let (address, clients) = (address.as_str().into(), "".into());
        self.apply(Op::Join {
            node,
            incarnation,
            disk,
            address,
            clients,
            weight,
            store: Default::default(),
            zone: "".into(),
            feature_level: 1,
        });
    }

    /// One valid operation of the controller.
    fn control(&mut self, at: usize) {
        let member = self.newest().members().get(&node(at)).cloned();
        match member {
            None => self.join(at),
            Some(member)
                if self.network.processes[at]
                    .as_ref()
                    .is_some_and(|known| known.own.incarnation > member.incarnation) =>
            {
                // Its earlier process has ended, and the lease with it.
                self.join(at);
            }
            Some(_) if self.random.below(3) == 0 => self.remove(at),
            Some(_) => self.install_leader(),
        }
    }

    /// Removes a member once its lease has ended.
    pub(crate) fn remove(&mut self, at: usize) {
        let Some(member) = self.newest().members().get(&node(at)) else { return };
        let (node, incarnation) = (node(at), member.incarnation);
        if self.fenced.insert((node, member.joined)) {
            tell!(self.network, "the lease of {at} has ended");
        } else {
            self.apply(Op::Remove { node, incarnation, reason: Departure::Failed });
        }
    }

    /// Names that node as leader of a partition without one.
    pub(crate) fn elect(&mut self, at: usize) {
        let record = &self.newest().records()[&PARTITION];
        self.apply(Op::Elect { partition: PARTITION, if_epoch: record.partition_epoch, leader: node(at) });
    }

    /// Names a leader for a partition without one, or begins a new generation if its replicas are dead.
    pub(crate) fn install_leader(&mut self) {
        let Some(record) = self.newest().records().get(&PARTITION).filter(|record| record.leader.is_none())
        else {
            return;
        };
        let (partition, if_epoch) = (PARTITION, record.partition_epoch);
        let present = |replica: &&Replica| self.newest().is_current(replica);
        let candidates: Vec<Replica> = record.in_sync.iter().filter(present).copied().collect();
        if !candidates.is_empty() {
            let leader = candidates[self.random.below(candidates.len() as u64) as usize].node;
            self.reached.elections += u64::from(self.apply(Op::Elect { partition, if_epoch, leader }));
            return;
        }
        let members: Vec<NodeId> = self.newest().members().keys().copied().collect();
        if !members.is_empty() {
            let first = members[self.random.below(members.len() as u64) as usize];
            self.renew(index(first));
        }
    }

    /// Begins a new generation at that member, and perhaps others, if all replicas are dead.
    pub(crate) fn renew(&mut self, at: usize) {
        let more = self.random.below(2) == 0;
        let members = self.newest().members().iter().filter(|(member, _)| more || **member == node(at));
        let in_sync =
            members.map(|(node, member)| Replica { node: *node, incarnation: member.incarnation }).collect();
        let if_epoch = self.newest().records()[&PARTITION].partition_epoch;
        let (partition, leader, reason) = (PARTITION, node(at), RenewReason::Dead);
        let renewed = self.apply(Op::Renew { partition, if_epoch, leader, in_sync, kept: None, reason });
        self.reached.generations += u64::from(renewed);
    }

    /// P1: each living replica of the recorded set has everything that was committed.
    pub(crate) fn check(&self) -> Result<(), String> {
        self.check_seals()?;
        let Some(record) = self.newest().records().get(&PARTITION) else { return Ok(()) };
        for (at, process) in self.network.processes.iter().enumerate() {
            let Some(process) = process.as_ref().filter(|process| record.in_sync.contains(&process.own))
            else {
                continue;
            };
            let known = process.replication.generation() == record.generation;
            let entries: Vec<Arc<Entry>> =
                process.state.iter().chain(process.replication.tail()).cloned().collect();
            let entries = if known { &entries[..] } else { &[] };
            self.network.oracle.check_complete(&at.to_string(), record.generation, entries)?;
        }
        Ok(())
    }

    /// P10: without further faults, a new message reaches all nodes.
    fn recover(&mut self) -> Result<(), String> {
        tell!(self.network, "end of faults");
        for at in 0..self.network.processes.len() {
            if self.network.processes[at].is_none() {
                self.start(at);
            }
        }
        let nodes = self.network.processes.len();
        let mut published: Option<(Generation, Offset)> = None;
        // A leader that has given up a seal may wait for 16 s before it tries again.
        let calm_rounds = if self.seals.is_some() { 120 } else { 30 };
        for round in 0..calm_rounds + 30 {
            self.network.wait(Duration::from_millis(300));
            for at in 0..nodes {
                let own = self.network.processes[at].as_ref().unwrap().own;
                let member = self.newest().members().get(&own.node).cloned();
                match member {
                    Some(member) if member.incarnation == own.incarnation => {
                        if self.fenced.contains(&(own.node, member.joined)) {
                            self.apply(Op::Remove {
                                node: own.node,
                                incarnation: own.incarnation,
                                reason: Departure::Failed,
                            });
                        }
                    }
                    _ => self.join(at),
                }
            }
            self.install_leader();
            self.help_plan();
            for a in 0..nodes {
                for b in a + 1..nodes {
                    if !self.network.is_open(a, b) || !self.network.is_open(b, a) {
                        self.network.link(a, b);
                    }
                }
            }
            for at in 0..nodes {
                self.learn_newest(at)?;
                self.propose(at);
            }
            while !self.proposals.is_empty() {
                self.decide_proposal();
            }
            for _ in 0..4 {
                for from in 0..nodes {
                    for to in (0..nodes).filter(|to| *to != from) {
                        self.send(from, to);
                        self.deliver(from, to)?;
                    }
                    self.commit(from)?;
                }
            }
            self.check()?;
            if round >= calm_rounds && published.is_none() {
                for at in 0..nodes {
                    // A node would publish the message again at the next leader, which this model does not.
                    if self.network.processes[at].as_ref().unwrap().replication.is_handing_over() {
                        continue;
                    }
                    let before = self.published;
                    self.publish(at);
                    if self.published > before {
                        let replication = &self.network.processes[at].as_ref().unwrap().replication;
                        published = Some((replication.generation(), replication.end()));
                    }
                }
            }
        }
        if self.newest().classes().is_some_and(|classes| classes.plan().is_some()) {
            return Err("P16: the plan is still pending".to_owned());
        }
        let (generation, offset) = published.ok_or("P10: no node accepts a publish")?;
        for (at, process) in self.network.processes.iter().enumerate() {
            let replication = &process.as_ref().unwrap().replication;
            if (replication.generation(), replication.applied()) != (generation, offset) {
                return Err(format!(
                    "P10: {at} is at {}:{} of {}:{}",
                    replication.generation().0,
                    replication.applied().0,
                    generation.0,
                    offset.0
                ));
            }
            let acked = replication.acked().is_none_or(|acked| acked == offset);
            if !acked {
                return Err(format!("P10: {at} does not acknowledge {}", offset.0));
            }
        }
        if self.network.oracle.last(generation) != offset {
            return Err("P10: the message is not committed".to_owned());
        }
        Ok(())
    }
}

impl World {
    /// All of these nodes see the newest metadata, and exchange messages until they are level.
    pub(crate) fn settle(&mut self, nodes: &[usize]) -> Result<(), String> {
        for at in nodes {
            self.learn_newest(*at)?;
        }
        for _ in 0..6 {
            for from in nodes {
                for to in nodes.iter().filter(|to| *to != from) {
                    self.send(*from, *to);
                    self.deliver(*from, *to)?;
                }
                self.commit(*from)?;
            }
        }
        self.check()
    }

    pub(crate) fn hand_over(&mut self, from: usize, to: usize) {
        if let Some(process) = &mut self.network.processes[from] {
            process.replication.hand_over(node(to));
        }
    }
}

fn record_text(facts: &PartitionInfo) -> String {
    let sets = [&facts.in_sync, &facts.absent].map(|set| {
        set.iter()
            .map(|replica| format!("{}.{}", replica.node.0 - 1, replica.incarnation.0))
            .collect::<Vec<_>>()
    });
    let leader = facts.leader.map(|leader| leader.0 - 1);
    let PartitionInfo { partition_epoch, leader_epoch, generation, .. } = facts;
    format!(
        "partition_epoch {partition_epoch}, {leader:?} leads since {leader_epoch}, generation {}, in sync \
         {:?}, absent {:?}",
        generation.0, sets[0], sets[1]
    )
}
