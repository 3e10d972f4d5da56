//! Tests of components that work together, and the rig that they share: home shards on several nodes with
//! links between them.

mod attempts;
mod commit;
mod ends;
mod generations;
mod peers;
mod probe;
mod proxy;
mod publish_queue;
mod readers;
mod restarts;
mod seals;
mod snapshots;
mod splits;
mod switches;
mod watermarks;

use super::*;
use multibeam_broker::commands::command::{
    Attempt, Command, LinksCommand, PeerMessages, RuntimeCommand, ShardCommand,
};
use multibeam_broker::commands::peer_message::{ForwardResult, PeerMessage, split_first};
use multibeam_broker::log::TopicLogState;
use multibeam_broker::partition::Origin;
use multibeam_model::class::ClassSet;
use multibeam_model::entry::{Entry, EntryPool};
use multibeam_model::log_name::TopicLogName;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::page::PageRequest;
use multibeam_model::replica_message::ReplicaMessage;
use multibeam_model::routes::{PartitionInfo, Routes};
use multibeam_model::{Replica, TopicLogId};
use multibeam_wire::link::{Incarnation, NodeId};
use multibeam_wire::{ErrorCode, Generation, Position};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const NOW: Time = Time(1_000_000);

/// The other threads of a node with two shards. The tests run shard 0.
const READER: ShardId = ShardId(1);
const RUNTIME: ShardId = ShardId(2);
const LINKS: ShardId = ShardId(3);

fn replica(node: u64) -> Replica {
    Replica { node: NodeId(node), incarnation: Incarnation(1) }
}

fn shard(config: ShardConfig, routes: Arc<Routes>) -> Shard {
    Shard::new(config, ShardSetup { id: ShardId(0), shards: 2, seed: routes.own.node.0, routes })
}

/// A shard of a node without a cluster.
fn alone(config: ShardConfig) -> Shard {
    shard(config, Arc::new(Routes::alone(replica(1), Generation(1))))
}

/// The routes of a node, with the default classes.
fn routes(own: u64, epoch: u64, records: impl Into<BTreeMap<PartitionId, PartitionInfo>>) -> Arc<Routes> {
    Arc::new(Routes::new(replica(own), epoch, Some(classes().into()), records.into()))
}

/// A partition state in which the first of `in_sync` leads.
fn partition_info(epoch: u64, generation: u64, in_sync: &[u64], placed: &[u64]) -> PartitionInfo {
    PartitionInfo {
        generation: Generation(generation),
        partition_epoch: epoch,
        leader_epoch: epoch,
        leader: Some(NodeId(in_sync[0])),
        placed: placed.iter().copied().map(replica).collect(),
        in_sync: in_sync.iter().copied().map(replica).collect(),
        min_in_sync: 1,
        ..PartitionInfo::default()
    }
}

/// A partition whose home is shard 0, and topics `a.N` in it.
fn partition() -> (PartitionId, impl Iterator<Item = String>) {
    let classes = classes();
    let topics = (0..).map(|n| format!("a.{n}"));
    let partition =
        topics.clone().map(|topic| classes.partition_of(&topic)).find(|id| id.home(2) == ShardId(0)).unwrap();
    (partition, topics.filter(move |topic| classes.partition_of(topic) == partition))
}

/// The built-in classes, with a catch-all that has partitions on both shards.
fn classes() -> ClassSet {
    let retain =
        multibeam_model::class::Retention { messages: 256, ..multibeam_model::class::catch_all().retain };
    ClassSet::new(vec![multibeam_model::class::Class {
        partitions: 16,
        retain,
        ..multibeam_model::class::catch_all()
    }])
    .unwrap()
}

/// The classes after the switch to a new list.
fn switched(before: &ClassSet, classes: Vec<multibeam_model::class::Class>) -> ClassSet {
    let planned = before.replaced_by(classes, &[]).unwrap();
    let parents = planned.plan().unwrap().parents();
    planned.switched(parents.iter().map(|parent| (*parent, Position::new(1, 0))).collect())
}

fn config() -> ShardConfig {
    ShardConfig { classes: classes().into(), ..ShardConfig::default() }
}

fn topic() -> String {
    partition().1.next().unwrap()
}

fn name(text: &str, partition: PartitionId) -> TopicLogName {
    TopicLogName::of_lane(
        text.into(),
        multibeam_model::class::LaneId { partition, lane: multibeam_model::class::Lane::WHOLE },
    )
}

fn copy(slot: u32) -> TopicLogId {
    TopicLogId { slot, generation: 1 }
}

fn entry(topic: &str, number: u64) -> Entry {
    Entry { topic: topic.into(), number, ..Entry::default() }
}

/// Passes a publish whose result goes nowhere.
fn store(shard: &mut Shard, entry: Entry, now: Time) {
    let origin = Origin::Peer { node: NodeId(99), link: 1, number: entry.number };
    let partition = shard.turn.config.classes.partition_of(&entry.topic);
    shard.partitions().store_entry(partition, Arc::new(entry), Attempt::default(), origin, now);
}

/// Runs a turn with these commands and this many free slots in each ring. Returns the commands that the shard
/// sends.
fn turn(
    shard: &mut Shard,
    commands: Vec<(ShardId, ShardCommand)>,
    free: usize,
    now: Time,
) -> Vec<(ShardId, Command)> {
    shard.turn_started(now);
    [READER, RUNTIME, LINKS].into_iter().for_each(|thread| shard.set_quota(thread, free));
    shard.advance_client_scans(usize::MAX);
    commands.into_iter().for_each(|(from, command)| shard.command(from, command, now));
    shard.tick(now);
    shard.commit_publishes(true, now);
    std::iter::from_fn(|| shard.poll_command()).collect()
}

fn from_peer(node: u64, partition: PartitionId, message: &PeerMessage) -> (ShardId, ShardCommand) {
    from_peer_with_version(node, partition, 0, message)
}

/// A message of a node whose classes have this version.
fn from_peer_with_version(
    node: u64,
    partition: PartitionId,
    version: u32,
    message: &PeerMessage,
) -> (ShardId, ShardCommand) {
    let mut messages = PeerMessages { peer: replica(node), link: 1, bytes: Vec::new() };
    message.encode(partition, version, NOW, &mut messages.bytes);
    (LINKS, ShardCommand::FromPeer(Box::new(messages)))
}

fn decode(messages: &PeerMessages) -> impl Iterator<Item = PeerMessage> {
    let mut bytes = &messages.bytes[..];
    std::iter::from_fn(move || {
        let (_, message, rest) = split_first(bytes)?;
        bytes = rest;
        Some(PeerMessage::decode(message, NOW, &mut EntryPool::default()).unwrap())
    })
}

/// Reads all of the partition for a filter. Returns the offsets of the messages, and up to where others may
/// be lost.
fn read_page(shard: &mut Shard, filter: &str, end: u64) -> (Vec<u64>, u64) {
    let request = PageRequest::new(name(filter, partition().0), Position::new(1, 0), None);
    let page = shard.logs.read_page(&request, Offset(end), 4096, NOW).unwrap().page;
    (page.messages.iter().map(|(offset, _)| offset.0).collect(), page.losses.to.0)
}

/// Checks the result of a history, and that it shows an injected bug.
#[track_caller]
fn check<T: PartialEq + std::fmt::Debug>(history: fn() -> T, expected: &T, bug: Mutation) {
    assert_eq!(history(), *expected);
    mutations::activate(Some(bug));
    let result = std::panic::catch_unwind(history);
    mutations::activate(None);
    assert_ne!(result.ok().as_ref(), Some(expected), "{} was not detected", bug.name());
}

/// Time from one turn to the next.
const TURN: Duration = Duration::from_micros(100);

/// The home shards of a partition on nodes with links to each other.
struct Nodes {
    now: Time,
    shards: BTreeMap<u64, Shard>,
    partition: PartitionId,
    /// What each node has sent to other nodes.
    sent: Vec<(u64, PeerMessage)>,
    /// Commands for [`READER`] by node.
    read: BTreeMap<u64, Vec<ShardCommand>>,
    /// In-sync sets that leaders have proposed.
    proposed: Vec<Vec<Replica>>,
    /// Messages from one node to another do not arrive yet, except for so many buffers.
    held: Option<(u64, u64)>,
    passed: u32,
    late: Vec<(u64, Box<PeerMessages>)>,
}

impl Nodes {
    fn new(count: u64) -> Self {
        let mut nodes = Self {
            now: NOW,
            shards: (1..=count).map(|node| (node, shard(config(), routes(node, 0, [])))).collect(),
            partition: partition().0,
            sent: Vec::new(),
            read: BTreeMap::new(),
            proposed: Vec::new(),
            held: None,
            passed: 0,
            late: Vec::new(),
        };
        (1..=count).for_each(|node| (1..node).for_each(|peer| nodes.set_link(node, peer, Some(1))));
        nodes
    }

    fn shard(&mut self, node: u64) -> &mut Shard {
        self.shards.get_mut(&node).unwrap()
    }

    fn set_link(&mut self, a: u64, b: u64, link: Option<u64>) {
        self.command(a, LINKS, ShardCommand::PeerLink { peer: replica(b), link });
        self.command(b, LINKS, ShardCommand::PeerLink { peer: replica(a), link });
    }

    fn command(&mut self, node: u64, from: ShardId, command: ShardCommand) {
        self.shards.get_mut(&node).unwrap().command(from, command, self.now);
    }

    /// The first of these nodes leads; all have a replica.
    fn set_replicas(&mut self, epoch: u64, generation: u64, nodes: &[u64]) {
        self.set_in_sync(epoch, generation, nodes, nodes);
    }

    /// As [`Nodes::set_replicas`]. Those that are only placed have replicas that lag behind.
    fn set_in_sync(&mut self, epoch: u64, generation: u64, nodes: &[u64], placed: &[u64]) {
        let info = partition_info(epoch, generation, nodes, placed);
        for node in 1..=self.shards.len() as u64 {
            self.command(
                node,
                RUNTIME,
                ShardCommand::Routes(routes(node, epoch, [(self.partition, info.clone())])),
            );
        }
        self.run();
    }

    fn store(&mut self, node: u64, entry: Entry) {
        store(self.shards.get_mut(&node).unwrap(), entry, self.now);
    }

    fn publish(&mut self, node: u64, number: u64) {
        self.store(node, entry(&topic(), number));
        self.run();
    }

    /// Admits the only client of a node.
    fn connect(&mut self, node: u64) -> multibeam_model::ConnectionId {
        let id = multibeam_model::ConnectionId { slot: 0, generation: 1 };
        let credentials = multibeam_broker::clients::Credentials {
            client_id: "",
            token: "",
            producer: ProducerId(1),
            is_returning: false,
            wants_receipts: false,
            wants_nodes: false,
            knows_ranges: false,
        };
        let now = self.now;
        let shard = self.shard(node);
        shard.opened(id, now);
        assert!(shard.broker().connect(id, &credentials, multibeam_wire::SystemStart::None, now).is_ok());
        id
    }

    /// Lets [`READER`] of a node follow a topic log.
    fn follow(&mut self, node: u64, slot: u32, text: &str) {
        self.command(
            node,
            READER,
            ShardCommand::Follow {
                topic_log: copy(slot),
                name: name(text, self.partition),
                share: multibeam_broker::collections::fair_queue::UserKey::NONE,
                user_bytes: 0,
            },
        );
        self.run();
    }

    /// Runs all nodes until none has anything to say.
    fn run(&mut self) {
        const TURNS_MAX: usize = 1_000_000;
        assert!((0..TURNS_MAX).any(|_| !self.turn()), "a shard never runs out of work");
    }

    /// Runs one turn of all nodes. Returns whether more has to follow.
    fn turn(&mut self) -> bool {
        let mut sent = Vec::new();
        self.now = self.now + TURN;
        for (node, shard) in &mut self.shards {
            for (to, command) in turn(shard, Vec::new(), 1000, self.now) {
                if let Command::Links(LinksCommand::SendToPeer(messages)) = command {
                    sent.push((*node, messages));
                } else if let Command::Runtime(RuntimeCommand::Propose(proposals)) = command {
                    self.proposed.extend(proposals.into_iter().map(|(_, proposal)| proposal.in_sync));
                } else if to == READER
                    && let Command::Shard(command) = command
                {
                    self.read.entry(*node).or_default().push(command);
                }
            }
            while shard.poll_touched().is_some() {}
        }
        let is_busy = |shard: &Shard| shard.wake() == Wake::Now || shard.partitions.is_catching_up();
        if sent.is_empty() && !self.shards.values().any(is_busy) {
            return false;
        }
        for (node, messages) in sent {
            if self.held == Some((node, messages.peer.node.0)) {
                if self.passed == 0 {
                    self.late.push((node, messages));
                    continue;
                }
                self.passed -= 1;
            }
            self.transfer(node, messages);
        }
        true
    }

    fn transfer(&mut self, from: u64, messages: Box<PeerMessages>) {
        self.command(from, LINKS, ShardCommand::SentToPeer(messages.clone()));
        self.receive(from, messages);
    }

    fn receive(&mut self, from: u64, mut messages: Box<PeerMessages>) {
        self.sent.extend(decode(&messages).map(|message| (from, message)));
        let to = messages.peer.node.0;
        messages.peer = replica(from);
        self.command(to, LINKS, ShardCommand::FromPeer(messages));
    }

    /// Takes the held messages off their link, with their sender, which gets its buffers back. Later ones are
    /// held too.
    fn take_held(&mut self) -> Vec<(u64, Box<PeerMessages>)> {
        let mut taken = Vec::new();
        while !self.late.is_empty() {
            for (from, messages) in std::mem::take(&mut self.late) {
                self.command(from, LINKS, ShardCommand::SentToPeer(messages.clone()));
                taken.push((from, messages));
            }
            self.run();
        }
        taken
    }

    /// Lets messages arrive that [`Nodes::take_held`] has returned.
    fn deliver(&mut self, taken: Vec<(u64, Box<PeerMessages>)>) {
        for (from, messages) in taken {
            self.receive(from, messages);
        }
        self.run();
    }

    /// Lets the messages arrive that were held.
    fn release(&mut self) {
        self.held = None;
        std::mem::take(&mut self.late).into_iter().for_each(|(from, messages)| self.transfer(from, messages));
        self.run();
    }

    /// Positions that a topic log of [`READER`] got.
    fn positions(&self, node: u64, slot: u32) -> Vec<(u64, u64)> {
        let commands = self.read.get(&node).into_iter().flatten();
        let got = commands.filter_map(|command| {
            if let ShardCommand::Append { topic_log, position, .. } = command {
                return (topic_log.slot == slot).then_some(*position);
            }
            let ShardCommand::Lost { topic_log, to } = command else { return None };
            (topic_log.slot == slot).then_some(*to)
        });
        got.map(|position| (position.generation.0, position.offset.0)).collect()
    }

    fn state(&self, node: u64, slot: u32) -> Option<TopicLogState> {
        self.read.get(&node).into_iter().flatten().find_map(|command| {
            let ShardCommand::Followed { topic_log, result, .. } = command else { return None };
            result.ok().filter(|_| topic_log.slot == slot)
        })
    }
}
