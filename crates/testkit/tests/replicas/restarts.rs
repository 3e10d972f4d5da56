//! Random histories of a partition on disk with three replicas, for the rules D18, D19, D21 and D22.
//!
//! Nodes crash and stop in order, leaders hand over, messages and proposals are late, disks fill up, and an
//! operator gives up the in-sync replicas. The disk of one node also goes back to earlier states. In some
//! histories, leaders append trims between their messages. The metadata is the real one.

use super::disk::Disk;
use super::network::{Network, index, node, tell};
use multibeam_cluster::metadata::{Batch, ClusterMetadata, Departure, Op, PartitionRecord, RenewReason};
use multibeam_cluster::{MemberLogs, best_copy};
use multibeam_model::Replica;
use multibeam_model::class::{Class, PartitionId, Storage, catch_all};
use multibeam_model::entry::Entry;
use multibeam_model::store::{Change, Space, StoreStatus};
use multibeam_model::trim::Trim;
use multibeam_random::Random;
use multibeam_replication::SlowReplicas;
use multibeam_wire::link::{DiskId, NodeId};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

const NODES: [usize; 3] = [0, 1, 2];

/// The only node whose disk goes back, because two such disks can lose a message.
const UNRELIABLE: usize = 0;

/// Histories that each test runs, unless `REPLICAS_SEEDS` is set.
const SEEDS: u64 = 2_000;

struct World {
    random: Random,
    network: Network,
    partition: PartitionId,
    metadata: Vec<Arc<ClusterMetadata>>,
    /// Index of the metadata that each process has seen.
    seen: [usize; 3],
    disks: [Disk; 3],
    /// The write that each process has begun.
    writing: [Option<Vec<Change>>; 3],
    /// Earlier states of the unreliable disk.
    snapshots: Vec<Disk>,
    proposals: Vec<Op>,
    published: u64,
    has_trims: bool,
    /// How often a full disk has applied a trim ahead of its log.
    early_trims: u64,
    /// The messages that the present generation has to begin with (D19).
    kept: Vec<u64>,
}

impl World {
    fn new(seed: u64, has_story: bool) -> Self {
        let mut metadata = ClusterMetadata::default();
        let classes = vec![Class { storage: Storage::Disk, ..catch_all() }];
        metadata.apply(&Batch { if_epoch: None, ops: vec![Op::SetClasses { classes, discard: Vec::new() }] });
        let mut world = Self {
            random: Random::new(seed),
            network: Network::new(NODES.len()),
            partition: metadata.classes().unwrap().partition_of("topic"),
            metadata: vec![Arc::new(metadata)],
            seen: [0; 3],
            disks: Default::default(),
            writing: Default::default(),
            snapshots: Vec::new(),
            proposals: Vec::new(),
            published: 0,
            has_trims: false,
            early_trims: 0,
            kept: Vec::new(),
        };
        world.network.story = has_story.then(Vec::new);
        for at in NODES {
            world.start(at);
            world.join(at);
        }
        world.apply(Op::Create { partition: world.partition, leader: node(0), in_sync: world.members() });
        world
    }

    fn newest(&self) -> &ClusterMetadata {
        self.metadata.last().unwrap()
    }

    fn record(&self) -> &PartitionRecord {
        &self.newest().records()[&self.partition]
    }

    fn members(&self) -> Vec<Replica> {
        self.newest()
            .members()
            .iter()
            .map(|(node, member)| Replica { node: *node, incarnation: member.incarnation })
            .collect()
    }

    fn own(&self, at: usize) -> Option<Replica> {
        self.network.processes[at].as_ref().map(|process| process.own)
    }

    fn draw(&mut self, count: usize) -> usize {
        self.random.below(count as u64) as usize
    }

    fn run(&mut self) -> Result<(), String> {
        self.settle(2)?;
        for _ in 0..20 + self.draw(120) {
            self.step()?;
        }
        NODES.into_iter().for_each(|at| self.set_space(at, Space::Enough));
        NODES.into_iter().for_each(|at| self.start(at));
        self.check_service("P10")?;
        let leader = index(self.record().leader.unwrap());
        let numbers: Vec<u64> = self.network.process(leader).state.iter().map(|entry| entry.number).collect();
        if !numbers.starts_with(&self.kept) {
            return Err(format!("D19: the best copy had {:?}, and the partition has {numbers:?}", self.kept));
        }
        let PartitionRecord { generation, ancestors, .. } = self.record();
        self.network.oracle.check_ancestors(*generation, ancestors)?;
        if self.has_trims {
            self.check_trim_on_full_disks()?;
        }
        // The first node leaves the in-sync set, and then only one of the other two returns with it.
        let first = self.draw(3);
        self.stop(first);
        self.settle(4)?;
        NODES.into_iter().for_each(|at| self.stop(at));
        self.start(first);
        self.start((first + 1) % 3);
        self.check_service("D18")
    }

    fn step(&mut self) -> Result<(), String> {
        let at = self.draw(3);
        let other = (at + 1 + self.draw(2)) % 3;
        match self.draw(if self.has_trims { 48 } else { 40 }) {
            0..=5 => self.exchange(at, other)?,
            6..=7 => _ = self.network.send(at, other),
            8..=11 => self.write(at)?,
            12..=14 => self.learn(at)?,
            15..=18 => NODES.into_iter().for_each(|at| self.publish(at)),
            19 => self.network.link(at, other),
            20 => self.network.cut(at, other),
            21 => self.propose(at),
            22 if !self.proposals.is_empty() => {
                let chosen = self.draw(self.proposals.len());
                let op = self.proposals.remove(chosen);
                self.apply(op);
            }
            23 => self.network.crash(at),
            24..=25 => self.stop(at),
            26..=27 => {
                self.start(at);
                self.join(at);
            }
            28 => self.start(at),
            29 => self.remove(at),
            30 => self.give_up(at)?,
            31 => {
                if let Some(process) = &mut self.network.processes[at] {
                    process.replication.hand_over(node(other));
                }
            }
            32..=33 => self.snapshots.push(self.disks[UNRELIABLE].clone()),
            34 => self.go_back(),
            35 => {
                let space = [Space::Enough, Space::Full][self.draw(2)];
                self.set_space(at, space);
            }
            36..=39 => self.settle(1)?,
            40..=41 => self.set_space(at, Space::Full),
            _ => NODES.into_iter().for_each(|at| self.trim(at)),
        }
        Ok(())
    }

    fn apply(&mut self, op: Op) -> bool {
        let mut next = self.newest().clone();
        tell!(self.network, "{op:?}");
        let has_changed = next.apply(&Batch { if_epoch: None, ops: vec![op] }).changed;
        if has_changed {
            self.metadata.push(Arc::new(next));
        }
        has_changed
    }

    fn start(&mut self, at: usize) {
        if self.own(at).is_none() {
            let now = self.network.now;
            self.disks[at].restore(self.network.start(at), now);
            self.seen[at] = 0;
            self.writing[at] = None;
            self.network.commit(at, false).unwrap();
        }
    }

    /// Closes the store in order. Changes that the process has not written yet are lost, as in a crash.
    fn stop(&mut self, at: usize) {
        let Some(own) = self.own(at) else { return };
        if self.disks[at].is_validated {
            tell!(self.network, "{at} closes its store");
            self.disks[at].closed_by = Some(own.incarnation);
        }
        self.network.crash(at);
    }

    fn go_back(&mut self) {
        // Nothing can tell that the only in-sync replica has gone back.
        if !self.snapshots.is_empty() && self.record().in_sync.len() > 1 {
            self.network.crash(UNRELIABLE);
            let chosen = self.draw(self.snapshots.len());
            self.disks[UNRELIABLE] = self.snapshots[chosen].clone();
            tell!(self.network, "{UNRELIABLE} goes back to {:?}", self.disks[UNRELIABLE].extent());
        }
    }

    fn set_space(&mut self, at: usize, space: Space) {
        if let Some(process) = &mut self.network.processes[at] {
            process.replication.set_store_status(&StoreStatus { space, ..StoreStatus::default() });
        }
    }

    fn join(&mut self, at: usize) {
        let Some(Replica { node, incarnation }) = self.own(at).filter(|own| !self.newest().is_current(own))
        else {
            return;
        };
        self.apply(Op::Join {
            node,
            incarnation,
            disk: DiskId(node.0),
            store: Default::default(),
            address: format!("10.0.0.{}:1", node.0).into(),
            clients: "".into(),
            weight: 1,
            zone: "".into(),
            feature_level: 1,
        });
    }

    fn remove(&mut self, at: usize) {
        if let Some(member) = self.newest().members().get(&node(at)) {
            self.apply(Op::Remove {
                node: node(at),
                incarnation: member.incarnation,
                reason: Departure::Failed,
            });
        }
    }

    /// An operator gives up the in-sync replicas, after their nodes have been removed. They may still run.
    /// The node `at` stays if it is not in sync.
    fn give_up(&mut self, at: usize) -> Result<(), String> {
        let in_sync = self.record().in_sync.clone();
        if in_sync.iter().any(|replica| replica.node == node(at)) {
            return Ok(());
        }
        self.start(at);
        self.join(at);
        in_sync.iter().for_each(|replica| self.remove(index(replica.node)));
        let members = self.members();
        // A log that its process has already discarded for a later generation is no copy, even if that is not
        // written yet.
        for at in members.iter().map(|member| index(member.node)) {
            while self.network.processes[at]
                .as_ref()
                .is_some_and(|process| self.disks[at].generation < process.replication.generation())
            {
                self.write(at)?;
            }
        }
        let extents =
            |member: &Replica| self.disks[index(member.node)].extent().map(|it| (self.partition, it));
        let logs: MemberLogs =
            members.iter().map(|it| (it.node, extents(it).into_iter().collect())).collect();
        let record = self.record();
        let best = best_copy(self.partition, record, &logs);
        let disks = members.iter().map(|member| &self.disks[index(member.node)]);
        let copies = disks.filter(|disk| disk.generation >= record.first_generation);
        let longest = copies
            .max_by_key(|disk| (disk.commit, disk.generation))
            .map_or(&[][..], |disk| &disk.entries[..disk.commit]);
        let kept = longest.iter().map(|entry| entry.number).collect();
        let in_sync: Vec<Replica> =
            members.into_iter().filter(|it| best.is_none_or(|(best, _)| it.node == best)).collect();
        let renew = Op::Renew {
            partition: self.partition,
            if_epoch: record.partition_epoch,
            leader: in_sync[0].node,
            in_sync,
            kept: best.map(|(_, kept)| kept),
            reason: RenewReason::Away,
        };
        if self.apply(renew) {
            self.kept = kept;
        }
        Ok(())
    }

    fn learn(&mut self, at: usize) -> Result<(), String> {
        let has_deferred_record =
            || self.network.processes[at].as_ref().unwrap().replication.has_deferred_record();
        let Some(own) =
            self.own(at).filter(|_| self.seen[at] < self.metadata.len() - 1 || has_deferred_record())
        else {
            return Ok(());
        };
        self.seen[at] = self.metadata.len() - 1;
        let info = self.newest().partition_info(own, self.partition, self.record(), self.members());
        tell!(self.network, "{at} sees {info:?}");
        let now = self.network.now;
        self.network.replication(at).update(info, now);
        self.commit(at)
    }

    fn commit(&mut self, at: usize) -> Result<(), String> {
        let joined =
            |metadata: &ClusterMetadata| metadata.members().get(&node(at)).map(|member| member.joined);
        let has_lease = self.own(at).is_some_and(|own| self.newest().is_current(&own))
            && joined(&self.metadata[self.seen[at]]) == joined(self.newest());
        self.network.commit(at, has_lease)
    }

    /// Completes the write of a node, and begins its next one.
    fn write(&mut self, at: usize) -> Result<(), String> {
        let Some(process) = &mut self.network.processes[at] else { return Ok(()) };
        if let Some(changes) = self.writing[at].take() {
            for change in changes {
                if let Change::Trim(trim) = &change {
                    self.early_trims += 1;
                    self.network.oracle.check_trim(self.disks[at].generation, trim)?;
                }
                self.disks[at].apply(change);
            }
            process.replication.end_write();
        }
        self.writing[at] = Some(process.replication.begin_write());
        self.commit(at)
    }

    fn exchange(&mut self, from: usize, to: usize) -> Result<(), String> {
        let log = |world: &Self| {
            let process = world.network.processes[to].as_ref()?;
            Some((process.replication.generation(), process.replication.applied(), process.resets))
        };
        let before = log(self);
        self.network.send(from, to);
        self.network.deliver(from, to);
        self.commit(to)?;
        let Some(((former, applied, resets), (present, _, resets_after))) = before.zip(log(self)) else {
            return Ok(());
        };
        let record = self.record();
        let is_common = present == record.generation
            && applied.0 > 0
            && applied <= record.ancestors.common_offset(former);
        // A disk that has gone back may count as in sync, and is then not asked what it has.
        if resets_after > resets && is_common && to != UNRELIABLE {
            return Err(format!("D21: {to} has discarded {} messages that the leader has too", applied.0));
        }
        Ok(())
    }

    fn publish(&mut self, at: usize) {
        let now = self.network.now;
        let Some(process) = &mut self.network.processes[at] else { return };
        let number = self.published + 1;
        if let Ok(offset) = process.replication.append(Arc::new(Entry { number, ..Entry::default() }), now) {
            self.published = number;
            tell!(self.network, "{at} appends {number} at {}", offset.0);
        }
    }

    /// Its time identifies a trim, as the number does a message.
    fn trim(&mut self, at: usize) {
        let now = self.network.now;
        let Some(process) = &mut self.network.processes[at] else { return };
        let time_ms = self.published + 1;
        let trim = Trim { time_ms, aged_to: process.replication.applied(), ..Trim::default() };
        if let Ok(offset) = process.replication.append_trim(trim, time_ms, now) {
            self.published = time_ms;
            tell!(self.network, "{at} appends the trim {time_ms} at {}", offset.0);
        }
    }

    /// Full disks have to commit a trim, because nothing else frees their space.
    fn check_trim_on_full_disks(&mut self) -> Result<(), String> {
        NODES.into_iter().for_each(|at| self.set_space(at, Space::Full));
        NODES.into_iter().for_each(|at| self.trim(at));
        self.settle(2)?;
        let has_trim =
            |disk: &Disk| disk.entries[..disk.commit].last().is_some_and(|it| it.time_ms == self.published);
        if let Some(at) = self.disks.iter().position(|disk| !has_trim(disk)) {
            return Err(format!("D22: the full disk of {at} has not committed a trim"));
        }
        NODES.into_iter().for_each(|at| self.set_space(at, Space::Enough));
        Ok(())
    }

    fn propose(&mut self, at: usize) {
        let now = self.network.now;
        let Some(process) = &mut self.network.processes[at] else { return };
        if let Some(it) = process.replication.poll_proposal(true, &mut SlowReplicas::default(), now) {
            let (partition, proposer) = (self.partition, node(at));
            self.proposals.push(Op::Change {
                split: Default::default(),
                partition,
                if_epoch: it.if_epoch,
                proposer,
                leader: it.leader,
                in_sync: it.in_sync,
            });
        }
    }

    fn elect(&mut self) {
        let record = self.record();
        let present = record.in_sync.iter().filter(|replica| self.newest().is_current(replica));
        let present: Vec<NodeId> = present.map(|replica| replica.node).collect();
        if record.leader.is_none() && !present.is_empty() {
            let if_epoch = record.partition_epoch;
            let leader = present[self.draw(present.len())];
            self.apply(Op::Elect { partition: self.partition, if_epoch, leader });
        }
    }

    /// Lets the nodes that run work without faults for some rounds.
    fn settle(&mut self, rounds: usize) -> Result<(), String> {
        let pairs = || NODES.into_iter().flat_map(|from| [(from, (from + 1) % 3), (from, (from + 2) % 3)]);
        for _ in 0..rounds {
            self.network.wait(Duration::from_millis(400));
            for at in NODES {
                if self.own(at).is_some() { self.join(at) } else { self.remove(at) }
            }
            self.elect();
            for (from, to) in pairs() {
                if !self.network.is_open(from, to) {
                    self.network.link(from, to);
                }
            }
            NODES.into_iter().try_for_each(|at| self.learn(at))?;
            for _ in 0..4 {
                pairs().try_for_each(|(from, to)| self.exchange(from, to))?;
                NODES.into_iter().try_for_each(|at| self.write(at))?;
            }
            NODES.into_iter().for_each(|at| self.propose(at));
            for op in std::mem::take(&mut self.proposals) {
                self.apply(op);
            }
        }
        Ok(())
    }

    /// The nodes that run must acknowledge a message, and all get it.
    fn check_service(&mut self, rule: &str) -> Result<(), String> {
        self.settle(8)?;
        let before = self.published;
        for _ in 0..8 {
            NODES.into_iter().for_each(|at| self.publish(at));
            self.settle(1)?;
        }
        self.settle(2)?;
        let has_message = |at: &usize| {
            self.disks[*at].entries[..self.disks[*at].commit]
                .iter()
                .any(|it| it.trim.is_none() && it.number > before)
        };
        match NODES.iter().find(|at| self.own(**at).is_some() && !has_message(at)) {
            Some(at) => Err(format!("{rule}: no new message has reached {at}")),
            None => Ok(()),
        }
    }
}

/// Returns the failure of a history, after its trace if `has_scenario` is set.
fn failure(seed: u64, has_story: bool) -> Option<String> {
    let mut world = World::new(seed, has_story);
    let result = catch_unwind(AssertUnwindSafe(|| world.run())).unwrap_or_else(|_| Err("panic".to_owned()));
    let story = world.network.story.unwrap_or_default().join("\n");
    result.err().map(|error| format!("{story}\nhistory {seed}: {error}"))
}

#[test]
fn stops_and_new_generations_on_disk_lose_no_message() {
    if let Some(seed) =
        (0..super::setting("REPLICAS_SEEDS").unwrap_or(SEEDS)).find(|seed| failure(*seed, false).is_some())
    {
        panic!("{}", failure(seed, true).unwrap());
    }
}

#[test]
fn replicas_apply_only_committed_trims() {
    let mut early_trims = 0;
    for seed in 0..super::setting("REPLICAS_SEEDS").unwrap_or(SEEDS) {
        let run = |has_story| {
            let mut world = World { has_trims: true, ..World::new(seed, has_story) };
            (world.run(), world)
        };
        let (result, world) = run(false);
        if let Err(error) = result {
            let (_, world) = run(true);
            panic!("{}\nhistory {seed}: {error}", world.network.story.unwrap_or_default().join("\n"));
        }
        early_trims += world.early_trims;
    }
    assert!(early_trims > 0, "no disk was too full for a chunk");
}

/// The best copy gets a chunk from the leader that is given up, and crashes before it has synced the chunk.
#[test]
fn new_generation_does_not_begin_with_messages_that_a_crash_can_take() {
    assert_eq!(World { has_trims: true, ..World::new(80840, false) }.run(), Ok(()));
}

/// Few histories depend on which copy is kept, and none of the first [`SEEDS`] does.
#[test]
fn partition_that_is_given_up_keeps_its_best_copy() {
    assert_eq!(failure(31273, true), None);
}
