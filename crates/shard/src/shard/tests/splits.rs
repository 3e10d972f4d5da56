//! Parents that are copied to their children, sealed and switched, on a node with two shards.

use super::*;
use multibeam_model::class::{Class, DropReason, Pattern, Retention, catch_all};
use multibeam_model::identity::{ClientAddress, producer_of_key};
use multibeam_model::routes::{Proposal, SplitInfo, SplitStage};
use std::ops::Range;

/// A node that leads all partitions alone, and the metadata of its cluster.
struct Node {
    shards: [Shard; 2],
    now: Time,
    epoch: u64,
    classes: ClassSet,
    stages: BTreeMap<PartitionId, SplitStage>,
    /// Whether the metadata applies seals.
    takes_seals: bool,
    /// Whether it applies the stage `Near`, without which publishes are never paused.
    takes_near: bool,
    drop_reason: Option<DropReason>,
    last_number: u64,
}

fn catch_all_of(partitions: u16) -> Class {
    Class { partitions, retain: Retention { messages: 256, ..catch_all().retain }, ..catch_all() }
}

impl Node {
    fn new(partitions: u16) -> Self {
        Self::with(partitions, &ShardConfig::default())
    }

    fn with(partitions: u16, config: &ShardConfig) -> Self {
        let classes = ClassSet::new(vec![catch_all_of(partitions)]).unwrap();
        let shard = |id| {
            let config = ShardConfig { classes: classes.clone().into(), ..config.clone() };
            let routes = Arc::new(Routes::new(replica(1), 0, Some(config.classes.clone()), BTreeMap::new()));
            Shard::new(config, ShardSetup { id: ShardId(id), shards: 2, seed: 1, routes })
        };
        let mut node = Self {
            shards: [0, 1].map(shard),
            now: NOW,
            epoch: 0,
            classes,
            stages: BTreeMap::new(),
            takes_seals: true,
            takes_near: true,
            drop_reason: None,
            last_number: 0,
        };
        node.send_routes();
        node.run(Duration::from_millis(10));
        node
    }

    fn begin_plan(&mut self, configured: Vec<Class>) {
        let classes = ClassSet::new(configured).unwrap().configured().to_vec();
        self.set_classes(self.classes.replaced_by(classes, &[]).unwrap());
    }

    fn set_classes(&mut self, classes: ClassSet) {
        let parents = classes.plan().into_iter().flat_map(|plan| plan.parents());
        self.stages = parents.map(|parent| (*parent, SplitStage::Copying)).collect();
        self.classes = classes;
        self.send_routes();
    }

    /// Each change gives all partition states a new partition_epoch.
    fn send_routes(&mut self) {
        self.epoch += 1;
        let is_switch_near = self.stages.values().all(|stage| *stage != SplitStage::Copying);
        let record = |id| {
            let plan_and_stage = self.classes.plan().zip(self.stages.get(&id));
            let split = plan_and_stage.map(|(plan, stage)| SplitInfo {
                plan: plan.id(),
                stage: *stage,
                is_switch_near,
            });
            (id, PartitionInfo { partition_epoch: self.epoch, split, ..partition_info(1, 1, &[1], &[1]) })
        };
        let records = self.classes.partitions().map(record).collect();
        let routes =
            Arc::new(Routes::new(replica(1), self.epoch, Some(self.classes.clone().into()), records));
        for shard in &mut self.shards {
            shard.command(RUNTIME, ShardCommand::Routes(Arc::clone(&routes)), self.now);
        }
    }

    fn handle_proposal(&mut self, parent: PartitionId, proposal: &Proposal) {
        match proposal.split {
            _ if proposal.if_epoch != self.epoch => {}
            SplitStage::Sealed(_) if !self.takes_seals => {}
            SplitStage::Near if !self.takes_near => {}
            SplitStage::Sealed(offset) => {
                assert_eq!(self.stages.len(), 1, "the tests seal only single parents");
                let seal = Position { generation: Generation(1), offset };
                self.set_classes(self.classes.switched([(parent, seal)].into()));
            }
            stage @ (SplitStage::Copying | SplitStage::Near) => {
                self.stages.insert(parent, stage);
                self.send_routes();
            }
        }
    }

    fn run(&mut self, duration: Duration) {
        let until = self.now + duration;
        while self.now < until {
            self.now = self.now + Duration::from_millis(1);
            [0, 1].into_iter().for_each(|from| self.turn(from));
        }
    }

    fn turn(&mut self, from: u16) {
        let shard = &mut self.shards[usize::from(from)];
        shard.turn_started(self.now);
        [ShardId(1 - from), RUNTIME].into_iter().for_each(|thread| shard.set_quota(thread, 100));
        shard.advance_client_scans(usize::MAX);
        shard.tick(self.now);
        shard.commit_publishes(true, self.now);
        for (to, command) in std::iter::from_fn(|| shard.poll_command()).collect::<Vec<_>>() {
            if let Command::Shard(command) = command {
                self.shards[usize::from(to.0)].command(ShardId(from), command, self.now);
            } else if let Command::Runtime(RuntimeCommand::Propose(proposals)) = command {
                proposals.iter().for_each(|(parent, proposal)| self.handle_proposal(*parent, proposal));
            } else if let Command::Runtime(RuntimeCommand::DropPlan { reason, .. }) = command {
                self.drop_reason = Some(reason);
            }
        }
    }

    fn home(&mut self, partition: PartitionId) -> &mut Shard {
        &mut self.shards[usize::from(partition.home(2).0)]
    }

    fn store(&mut self, entry: Entry) {
        let now = self.now;
        store(self.home(self.classes.partition_of(&entry.topic)), entry, now);
    }

    /// Publishes one message to the topic `a.N` of each number.
    fn publish(&mut self, topics: Range<u64>) {
        for topic in topics {
            self.last_number += 1;
            self.store(Entry { body: vec![7; 500].into(), ..entry(&format!("a.{topic}"), self.last_number) });
        }
        self.run(Duration::from_millis(2));
    }

    fn set_value(&mut self, topic: &str, body: &[u8]) {
        self.last_number += 1;
        let mut value = Entry { body: body.to_vec().into(), ..entry(topic, self.last_number) };
        value.properties.is_last_value = true;
        self.store(value);
        self.run(Duration::from_millis(2));
    }

    /// The offset of each message of a topic in its present partition, with that of the one before it.
    fn messages(&mut self, topic: &str) -> Vec<(u64, u64)> {
        let logs = &self.home(self.classes.partition_of(topic)).logs;
        let log = &logs[logs.find_topic(topic).unwrap()];
        let indexes = log.next_index() - log.len() as u64..log.next_index();
        indexes.map(|index| (log.offset(index).unwrap().0, log.prev(index).unwrap().0)).collect()
    }

    fn all_messages(&mut self, topics: Range<u64>) -> Vec<Vec<(u64, u64)>> {
        topics.map(|topic| self.messages(&format!("a.{topic}"))).collect()
    }

    fn await_switch(&mut self) {
        self.run(Duration::from_millis(500));
        assert!(self.classes.plan().is_none(), "the stages are {:?}", self.stages);
    }
}

#[test]
fn children_have_the_messages_of_their_parent_at_the_same_positions() {
    let mut node = Node::new(1);
    (0..50).for_each(|_| node.publish(0..40));
    let before = node.all_messages(0..40);
    node.begin_plan(vec![catch_all_of(4)]);
    node.await_switch();
    assert_eq!(node.all_messages(0..40), before);

    node.publish(0..1);
    assert_eq!(node.messages("a.0").last(), Some(&(2001, 1961)), "the child goes on after the seal");
}

#[test]
fn retry_after_the_switch_is_not_stored_again() {
    let mut node = Node::new(1);
    node.publish(0..8);
    node.begin_plan(vec![catch_all_of(4)]);
    node.await_switch();
    node.last_number = 0;
    node.publish(0..8);
    assert!(node.all_messages(0..8).iter().all(|messages| messages.len() == 1));
}

#[test]
fn value_that_is_deleted_during_the_copy_stays_deleted() {
    let mut node = Node::new(1);
    ["a.0", "a.1"].into_iter().for_each(|topic| node.set_value(topic, b"value"));
    node.takes_seals = false;
    node.begin_plan(vec![catch_all_of(4)]);
    node.run(Duration::from_millis(100));
    node.set_value("a.0", b"");
    node.takes_seals = true;
    node.run(Duration::from_secs(3));
    node.await_switch();
    let mut has_value = |topic| {
        let child = node.classes.partition_of(topic);
        node.home(child).logs.values.get(child, topic).is_some()
    };
    assert_eq!(["a.0", "a.1"].map(&mut has_value), [false, true]);
}

#[test]
fn evictions_of_other_topics_give_an_intact_topic_no_gap() {
    let mut node = Node::new(1);
    node.publish(0..1);
    (0..50).for_each(|_| node.publish(1..40));
    node.publish(40..41);
    let parent = node.classes.partition_of("a.0");
    node.home(parent).logs.note_evicted(parent, Position::new(1, 1900));
    let before = node.all_messages(0..41);
    node.begin_plan(vec![catch_all_of(4)]);
    node.await_switch();
    assert_eq!(node.all_messages(0..41), before);
    node.publish(0..1);
    assert_eq!(node.messages("a.0"), [(1, 0), (1953, 1)]);
}

#[test]
fn loan_of_a_long_plan_follows_the_evictions_of_the_parent() {
    let mut node = Node::new(1);
    node.shards.iter_mut().for_each(|shard| shard.logs.budgets.messages = 256 << 10);
    node.takes_near = false;
    node.begin_plan(vec![catch_all_of(4)]);
    for _ in 0..150 {
        node.publish(0..40);
        node.run(Duration::from_millis(50));
    }
    let loan_bytes: usize = node.shards.iter().map(|shard| shard.logs.loan_bytes()).sum();
    assert!(loan_bytes < 2 << 20, "{loan_bytes} bytes are on loan");

    let before = node.all_messages(0..40);
    node.takes_near = true;
    node.run(Duration::from_secs(2));
    node.await_switch();
    assert!(node.all_messages(0..40).iter().zip(&before).all(|(child, parent)| child.ends_with(parent)));
}

#[test]
fn metric_of_the_loan_includes_the_copies_of_keys() {
    let mut node = Node::with(1, &ShardConfig { dedup_bytes_max: 64 << 10, ..ShardConfig::default() });
    for key in 0..200u64 {
        let producer = producer_of_key(Some("user"), ClientAddress::UNKNOWN, &key.to_be_bytes());
        node.store(Entry { producer, ..entry("a.0", 1) });
        node.run(Duration::from_millis(1));
    }
    // Without their messages, the keys go to every child.
    let logs = &mut node.home(node.classes.partition_of("a.0")).logs;
    logs.evict_topic(logs.find_topic("a.0").unwrap());
    node.takes_near = false;
    node.begin_plan(vec![catch_all_of(64)]);
    node.run(Duration::from_millis(500));
    let shard = &mut node.shards[0];
    let loan_bytes = shard.refresh_stats().load(Stat::LoanBytes);
    assert!(loan_bytes > shard.logs.loan_bytes() as u64);
}

#[test]
fn children_on_a_full_shard_keep_all_messages_after_the_repayment() {
    let mut node = Node::new(1);
    (0..50).for_each(|_| node.publish(0..40));
    // The other shard has no room at all.
    for shard in &mut node.shards {
        shard.set_stored_bytes_max(shard.stored_bytes(), StoredBytes::default());
    }
    let before = node.all_messages(0..40);
    node.begin_plan(vec![catch_all_of(4)]);
    node.await_switch();
    node.run(Duration::from_secs(8));
    assert!(node.shards.iter().all(|shard| shard.logs.unbudgeted_bytes() == 0));
    assert_eq!(node.all_messages(0..40), before);
}

#[test]
fn leader_that_has_proposed_a_seal_neither_appends_nor_knows_the_end() {
    let mut node = Node::new(1);
    let parent = node.classes.partition_of("a.0");
    node.publish(0..1);
    node.takes_seals = false;
    node.begin_plan(vec![catch_all_of(4)]);
    node.run(Duration::from_millis(100));
    node.publish(0..1);
    assert_eq!(node.messages("a.0").len(), 1);
    let shard = node.home(parent);
    assert_eq!(shard.partitions.newest(parent, &shard.turn), None);

    node.run(Duration::from_millis(1200));
    assert_eq!(node.messages("a.0").len(), 2, "the record has changed without a seal");
}

#[test]
fn children_of_a_dropped_plan_are_removed() {
    let mut node = Node::new(1);
    node.publish(0..8);
    node.takes_seals = false;
    node.begin_plan(vec![catch_all_of(4)]);
    node.run(Duration::from_millis(100));
    let children: Vec<PartitionId> = node.classes.plan().unwrap().children().collect();
    let open_children = |node: &Node| {
        node.shards.iter().flat_map(Shard::replicas).filter(|(id, _)| children.contains(id)).count()
    };
    assert_eq!(open_children(&node), 4);
    node.set_classes(node.classes.without_plan());
    node.publish(0..1);
    assert_eq!((open_children(&node), node.messages("a.0").len()), (0, 2));
}

#[test]
fn merge_of_topics_with_messages_drops_the_plan() {
    let mut node = Node::new(4);
    node.store(entry("a.1.x", 1));
    node.run(Duration::from_millis(2));
    node.takes_seals = false;
    let keyed = Class { pattern: Pattern::new("a.{key}.>").unwrap(), ..catch_all_of(4) };
    node.begin_plan(vec![keyed, catch_all_of(4)]);
    node.run(Duration::from_millis(100));
    assert!(matches!(node.drop_reason, Some(DropReason::NotEmpty(_))), "{:?}", node.drop_reason);
}
