//! Home shards of one partition on several nodes, in histories that random runs hardly find. Each has a file of its own,
//! and fails with the mutation that removes its rule.

mod earlier_attempt;
mod earlier_connection;
mod earlier_refusal;
mod early_lease;

use multibeam_proto::replication::PartitionInfo;
use multibeam_proto::{
    ClassSet, Command, LinksCommand, NodeId, PartitionId, PeerMessages, PublishRefusal, PublishRequest,
    Replica, Routes, Shard, ShardCommand, ShardConfig, ShardId, ShardSetup, Stored, Time, TopicLogId,
    TopicLogName,
};
use multibeam_wire::link::Incarnation;
use multibeam_wire::{Generation, ProducerId};
use std::collections::VecDeque;
use std::sync::Arc;

const A: usize = 0;
const B: usize = 1;

/// The home shard, the shard of its clients, the runtime, and the link thread.
const HOME: ShardId = ShardId(0);
const CLIENTS: ShardId = ShardId(1);
const RUNTIME: ShardId = ShardId(2);
const LINKS: ShardId = ShardId(3);

type PublishResult = Result<Stored, PublishRefusal>;

/// A home shard, and what it has sent.
struct Home {
    shard: Shard,
    /// To the other node.
    messages: VecDeque<Box<PeerMessages>>,
    /// Results of publishes.
    results: Vec<PublishResult>,
    /// Bodies of committed messages.
    delivered: Vec<String>,
}

/// Two nodes and one topic. Node A leads first.
struct Nodes {
    homes: [Home; 2],
    topic: String,
    partition: PartitionId,
    links: u64,
    epoch: u64,
    /// A former member in the next metadata, and the epoch of its removal.
    removed: Option<(Replica, u64)>,
    now: Time,
}

fn replica(at: usize) -> Replica {
    Replica { node: NodeId(at as u64 + 1), incarnation: Incarnation(1) }
}

impl Nodes {
    /// Nodes of which those in `in_sync` have replicas of the partition, in that generation.
    fn new(in_sync: &[usize], generation: u64) -> Self {
        let classes = ClassSet::default();
        let is_home = |topic: &String| classes.partition_of(topic).home(2) == HOME;
        let topic = (0..1000).map(|number| format!("many.{number}")).find(is_home).unwrap();
        let partition = classes.partition_of(&topic);
        let home = |at| {
            let routes = Arc::new(Routes::new(replica(at), 0, None, [].into()));
            let setup = ShardSetup { id: HOME, shards: 2, routes, seed: 1 };
            let mut shard = Shard::new(ShardConfig::default(), setup);
            [CLIENTS, RUNTIME, LINKS].into_iter().for_each(|thread| shard.set_quota(thread, 1000));
            Home { shard, messages: VecDeque::new(), results: Vec::new(), delivered: Vec::new() }
        };
        let mut nodes = Self {
            homes: [home(A), home(B)],
            topic,
            partition,
            links: 0,
            epoch: 0,
            removed: None,
            now: Time(1_000_000),
        };
        for at in [A, B] {
            nodes.learn(at, Some(A), in_sync, generation);
        }
        nodes
    }

    /// A node gets the next metadata.
    fn learn(&mut self, at: usize, leader: Option<usize>, in_sync: &[usize], generation: u64) {
        self.epoch += 1;
        let in_sync: Vec<Replica> = in_sync.iter().copied().map(replica).collect();
        let facts = PartitionInfo {
            generation: Generation(generation),
            partition_epoch: self.epoch,
            leader_epoch: self.epoch,
            leader: leader.map(|leader| replica(leader).node),
            min_in_sync: in_sync.len(),
            is_outdated: false,
            is_renewed: false,
            dead: 0,
            is_elsewhere: false,
            placed: in_sync.clone(),
            in_sync,
            absent: Vec::new(),
        };
        let classes = Some(Arc::new(ClassSet::default()));
        let mut routes = Routes::new(replica(at), self.epoch, classes, [(self.partition, facts)].into());
        routes.removed.extend(self.removed);
        self.command(at, RUNTIME, ShardCommand::Routes(Arc::new(routes)));
    }

    fn command(&mut self, at: usize, from: ShardId, command: ShardCommand) {
        self.homes[at].shard.command(from, command, self.now);
        self.turn(at);
    }

    /// Commits what can be committed, and takes what the shard sends.
    fn turn(&mut self, at: usize) {
        let home = &mut self.homes[at];
        for _ in 0..3 {
            home.shard.turn_started(self.now);
            home.shard.commit_publishes(true, self.now);
            while let Some((to, command)) = home.shard.poll_command() {
                if let Command::Links(LinksCommand::SendToPeer(messages)) = command {
                    home.messages.push_back(messages.clone());
                    home.shard.command(to, ShardCommand::SentToPeer(messages), self.now);
                } else if let Command::Shard(
                    ShardCommand::Published(request) | ShardCommand::PublishedLate(request),
                ) = command
                {
                    home.results.extend(request.results);
                } else if let Command::Shard(ShardCommand::Append { entry, .. }) = command {
                    home.delivered.push(String::from_utf8(entry.body.clone()).unwrap());
                }
            }
        }
    }

    /// Connects the nodes anew.
    fn connect(&mut self) {
        self.links += 1;
        for (at, other) in [(A, B), (B, A)] {
            let link = Some(self.links);
            self.command(at, LINKS, ShardCommand::PeerLink { peer: replica(other), link });
        }
    }

    /// What a node has sent to the other one.
    fn take(&mut self, from: usize) -> VecDeque<Box<PeerMessages>> {
        std::mem::take(&mut self.homes[from].messages)
    }

    /// The other node gets messages.
    fn deliver(&mut self, from: usize, messages: VecDeque<Box<PeerMessages>>) {
        for mut messages in messages {
            messages.peer = replica(from);
            self.command(1 - from, LINKS, ShardCommand::FromPeer(messages));
        }
    }

    /// Delivers all that a node has sent.
    fn pass(&mut self, from: usize) {
        let messages = self.take(from);
        self.deliver(from, messages);
    }

    fn publish(&mut self, at: usize, number: u64, retry_of: Option<Generation>) {
        let request = PublishRequest { retry_of, ..self.request(number) };
        self.command(at, CLIENTS, ShardCommand::Publish(Box::new(request)));
    }

    fn request(&self, number: u64) -> PublishRequest {
        PublishRequest {
            topic: self.topic.as_str().into(),
            producer: ProducerId(1),
            number,
            body: number.to_string().into_bytes(),
            ..PublishRequest::default()
        }
    }

    /// Bodies of the messages that a node has committed.
    fn history(&mut self, at: usize) -> Vec<String> {
        let name =
            TopicLogName { text: self.topic.as_str().into(), partition: self.partition, filter: false };
        self.command(
            at,
            CLIENTS,
            ShardCommand::Follow {
                topic_log: TopicLogId::default(),
                name,
                share: multibeam_proto::UserKey::NONE,
                user_bytes: 0,
            },
        );
        std::mem::take(&mut self.homes[at].delivered)
    }
}
