//! Publishes that have no result while the shards of a node switch to later classes, each at another moment.

use super::*;
use multibeam_broker::commands::command::{Predecessor, PublishRequest, PublishResult};
use multibeam_broker::commands::peer_message::{ForwardedPublish, classes_version};
use multibeam_model::class::{Class, Pattern, catch_all};
use multibeam_random::Random;
use multibeam_wire::ProducerId;
use std::collections::VecDeque;

const PRODUCER: ProducerId = ProducerId(1);

/// The node that leads all partitions. The tests play its part.
const LEADER: u64 = 2;

/// The classes by version. At first all topics are in one partition, which stays. The topics `a.N` then move
/// to two children, and later to four grandchildren.
fn classes_at(version: u32) -> ClassSet {
    let mut classes = ClassSet::complete(vec![catch_all()]).unwrap();
    for step in 1..=version {
        let keyed = Class { pattern: Pattern::new("a.{key}").unwrap(), partitions: 1 << step, ..catch_all() };
        classes = switched(&classes, vec![keyed, catch_all()]);
    }
    classes
}

/// A topic in the partition with this index after the first switch.
fn topic_of_child(index: u16) -> String {
    let classes = classes_at(1);
    (0..).map(|n| format!("a.{n}")).find(|topic| classes.partition_of(topic).index == index).unwrap()
}

fn routes_at(version: u32) -> Arc<Routes> {
    let classes = classes_at(version);
    let records = classes.partitions().map(|id| (id, partition_info(1, 1, &[LEADER], &[LEADER]))).collect();
    Arc::new(Routes::new(replica(1), u64::from(version) + 1, Some(classes.into()), records))
}

/// Both shards of a node without replicas, and a client whose shard is not the home of the first partition.
struct Node {
    shards: [Shard; 2],
    /// The commands on their way to each shard from the other one.
    rings: [VecDeque<ShardCommand>; 2],
    client_shard: usize,
    last_number: u64,
    now: Time,
    /// What has gone to the leader since it last answered.
    forwarded: Vec<(PartitionId, ForwardedPublish)>,
    /// The results that have come through the ring, by sequence number.
    results: BTreeMap<u64, PublishResult>,
}

impl Node {
    /// It has no link to the leader yet, so its publishes wait.
    fn new() -> Self {
        let shards = [0, 1].map(|id| {
            let config = ShardConfig { classes: classes_at(0).into(), ..ShardConfig::default() };
            Shard::new(config, ShardSetup { id: ShardId(id), shards: 2, seed: 1, routes: routes_at(0) })
        });
        Self {
            shards,
            rings: Default::default(),
            client_shard: 1 - usize::from(classes_at(0).partition_of("a.0").home(2).0),
            last_number: 0,
            now: NOW,
            forwarded: Vec::new(),
            results: BTreeMap::new(),
        }
    }

    fn version(&self, shard: usize) -> u32 {
        self.shards[shard].turn.config.classes.version()
    }

    fn send_routes(&mut self, shard: usize, version: u32) {
        self.shards[shard].command(RUNTIME, ShardCommand::Routes(routes_at(version)), self.now);
    }

    fn switch(&mut self, version: u32) {
        (0..2).for_each(|shard| self.send_routes(shard, version));
        self.run();
    }

    fn connect(&mut self) {
        for shard in &mut self.shards {
            shard.command(LINKS, ShardCommand::PeerLink { peer: replica(LEADER), link: Some(1) }, self.now);
        }
        self.run();
    }

    /// Routes the client's next publish by the classes of its shard. Returns whether it goes through the
    /// ring.
    fn publish(&mut self, topic: &str, predecessor: Option<u64>) -> bool {
        self.last_number += 1;
        let predecessor =
            predecessor.map(|number| Predecessor { producer: PRODUCER, number, is_dropped_if_full: false });
        let request = Box::new(PublishRequest {
            topic: topic.into(),
            producer: PRODUCER,
            number: self.last_number,
            predecessors: vec![predecessor],
            ..PublishRequest::default()
        });
        let shard = &mut self.shards[self.client_shard];
        let home = shard.partitions().target(topic).home;
        let is_remote = home != shard.id();
        if is_remote {
            shard.outbox.send_to_shard(home, ShardCommand::Publish(request));
        } else {
            shard.partitions().store_request(home, request, self.now);
        }
        is_remote
    }

    /// Runs a turn in which a shard takes so many commands, and has so many free slots in the other's ring.
    fn turn(&mut self, at: usize, commands: usize, free: usize) {
        let other = ShardId(1 - at as u16);
        let shard = &mut self.shards[at];
        shard.turn_started(self.now);
        shard.set_quota(other, free);
        [RUNTIME, LINKS].into_iter().for_each(|thread| shard.set_quota(thread, 100));
        for mut command in std::iter::from_fn(|| self.rings[at].pop_front()).take(commands) {
            let inner = command.without_marker();
            if let ShardCommand::Published(request) | ShardCommand::PublishedLate(request) = inner {
                assert_eq!(self.results.insert(request.number, request.results[0]), None);
            }
            // The client has reserved no reply slots, so its shard gets only the marker of such a command.
            if inner.is_reply() || matches!(inner, ShardCommand::PublishedLate(_)) {
                let ShardCommand::Switched(switched) = &mut command else { continue };
                switched.command = None;
            }
            shard.command(other, command, self.now);
        }
        shard.tick(self.now);
        shard.commit_publishes(true, self.now);
        while let Some((_, command)) = shard.poll_command() {
            if let Command::Shard(command) = command {
                self.rings[1 - at].push_back(command);
            } else if let Command::Links(LinksCommand::SendToPeer(messages)) = command {
                let first = split_first(&messages.bytes);
                let parts = std::iter::successors(first, |(_, _, rest)| split_first(rest));
                for ((partition, bytes, _), message) in parts.zip(decode(&messages)) {
                    assert_eq!(classes_version(bytes), shard.turn.config.classes.version());
                    if let PeerMessage::Publish(publish) = message {
                        self.forwarded.push((PartitionId::from_number(partition), publish));
                    }
                }
                shard.command(LINKS, ShardCommand::SentToPeer(messages), self.now);
            }
        }
        shard.check();
    }

    /// Runs enough turns for a barrier, and for a result to pass the ring twice.
    fn run(&mut self) {
        (0..12).for_each(|turn| self.turn(turn % 2, usize::MAX, 1000));
    }

    /// Answers what was forwarded, and returns it.
    fn answer(&mut self, result: ForwardResult) -> Vec<(PartitionId, ForwardedPublish)> {
        let forwarded = std::mem::take(&mut self.forwarded);
        for (partition, publish) in &forwarded {
            let answer = PeerMessage::Published { number: publish.number, result };
            let (from, command) = from_peer(LEADER, *partition, &answer);
            self.shards[usize::from(partition.home(2).0)].command(from, command, self.now);
        }
        self.run();
        forwarded
    }

    /// Stores publishes until no more are forwarded, and returns them.
    fn store_all(&mut self) -> Vec<(PartitionId, ForwardedPublish)> {
        let mut stored = Vec::new();
        while !self.forwarded.is_empty() {
            stored.extend(self.answer(ForwardResult::Stored(Position::new(1, 1), 1)));
        }
        stored
    }

    fn codes(&self) -> Vec<Option<ErrorCode>> {
        self.results.values().map(|result| result.err().map(|refusal| refusal.code)).collect()
    }
}

#[test]
fn publishes_reach_their_new_partitions_once_and_in_order_whenever_each_shard_switches() {
    for seed in 0..300 {
        let mut random = Random::new(seed);
        let mut node = Node::new();
        let mut remote_count = 0;
        for _ in 0..60 {
            let shard = random.below(2) as usize;
            match random.below(12) {
                // A shard may skip a version, and may get one that it has passed already.
                0 => node.send_routes(shard, random.below(3) as u32),
                1..6 => node.turn(shard, random.below(4) as usize, random.below(3) as usize),
                6 => remote_count += usize::from(node.publish("stays", None)),
                _ => remote_count += usize::from(node.publish(&format!("a.{}", random.below(8)), None)),
            }
        }
        node.switch(2);
        node.connect();

        let classes = classes_at(2);
        let stored = node.store_all();
        let mut last_numbers = BTreeMap::new();
        for (partition, ForwardedPublish { entry, .. }) in &stored {
            assert_eq!(*partition, classes.partition_of(&entry.topic), "seed {seed}");
            assert!(last_numbers.insert(*partition, entry.number) < Some(entry.number), "seed {seed}");
        }
        assert_eq!(stored.len() as u64, node.last_number, "seed {seed}");
        assert_eq!(node.codes(), vec![None; remote_count], "seed {seed}");
        assert!(node.shards.iter().all(|shard| shard.memory().in_transit == 0), "seed {seed}");
    }
}

/// With slow disks, a commit can take a quarter of the time that a publish may wait.
#[test]
fn rerouted_publishes_follow_the_first_one_without_waiting_for_its_commit() {
    let mut node = Node::new();
    for _ in 0..3 {
        node.publish(&topic_of_child(0), None);
    }
    node.switch(1);
    node.connect();
    let summary = |forwarded: Vec<(PartitionId, ForwardedPublish)>| {
        Vec::from_iter(forwarded.into_iter().map(|(_, publish)| (publish.entry.number, publish.is_first)))
    };
    assert_eq!(summary(node.answer(ForwardResult::Accepted)), [(1, true)]);
    assert_eq!(summary(node.forwarded), [(2, false), (3, false)]);
    assert!(node.results.is_empty());
}

#[test]
fn first_command_after_a_switch_makes_its_receiver_switch_even_in_a_full_ring() {
    let mut node = Node::new();
    node.publish("a.0", None);
    let home = 1 - node.client_shard;
    node.turn(node.client_shard, 0, 0);
    // The home shard frees the reply slot of the held publish, and needs no other slot to say so.
    node.send_routes(home, 1);
    node.turn(home, 1, 0);
    node.now = node.now + Duration::from_millis(100);
    node.turn(home, 0, 0);
    assert_eq!(node.rings[node.client_shard].len(), 1);
    node.turn(node.client_shard, 1, 0);
    assert_eq!(node.version(node.client_shard), 1);
}

#[test]
fn forwarded_publish_goes_to_the_child_as_a_retry() {
    let mut node = Node::new();
    node.connect();
    node.publish("a.0", None);
    node.run();
    assert_eq!(std::mem::take(&mut node.forwarded).len(), 1);
    node.switch(1);
    let stored = node.store_all();
    let [(partition, publish)] = &stored[..] else { panic!("{stored:?}") };
    assert_eq!(*partition, classes_at(1).partition_of("a.0"));
    assert!(publish.attempt.is_resent_by_node);
    assert_eq!(node.codes(), [None]);
}

#[test]
fn predecessors_are_those_in_the_new_partition() {
    let mut node = Node::new();
    let topics = [topic_of_child(0), topic_of_child(1), "stays".to_owned()];
    for (number, topic) in (1..=6).zip(topics.iter().cycle()) {
        node.publish(topic, Some(number - 1).filter(|earlier| *earlier > 0));
    }
    node.switch(1);
    node.connect();
    let predecessor = |(_, publish): (_, ForwardedPublish)| {
        (publish.entry.number, publish.attempt.predecessor.map(|earlier| earlier.number))
    };
    let predecessors: BTreeMap<_, _> = node.store_all().into_iter().map(predecessor).collect();
    assert!(predecessors.into_values().eq([None, None, None, Some(1), Some(2), Some(3)]));
}

#[test]
fn publish_does_not_overtake_a_predecessor_that_the_parent_has_refused() {
    let mut node = Node::new();
    node.connect();
    node.publish("a.0", None);
    node.publish("a.0", Some(1));
    node.run();
    // Only the first one is forwarded until the leader has answered.
    assert_eq!(node.answer(ForwardResult::OFFLINE).len(), 1);
    node.switch(1);
    assert_eq!(node.codes(), [Some(ErrorCode::Offline), Some(ErrorCode::PredecessorFailed)]);
}

#[test]
fn held_publish_is_refused_if_another_shard_never_switches() {
    let mut node = Node::new();
    node.publish("a.0", None);
    node.run();
    let home = 1 - node.client_shard;
    node.send_routes(home, 1);
    node.now = node.now + Duration::from_secs(5);
    node.turn(home, 0, 1000);
    node.turn(node.client_shard, usize::MAX, 1000);
    assert_eq!(node.codes(), [Some(ErrorCode::Offline)]);
}
