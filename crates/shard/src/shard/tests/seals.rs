//! No publish is refused because of the pause for a seal, or of the switch that follows it (G9).

use super::*;
use multibeam_broker::clients::Stall;
use multibeam_broker::commands::command::PublishRequest;
use multibeam_broker::commands::switch::{Rerouted, Switched};
use multibeam_broker::stats::Stat;
use multibeam_model::class::{Class, ClassId, Pattern, PlanId, Storage, catch_all};
use multibeam_model::routes::{SplitInfo, SplitStage};
use multibeam_wire::{Publish, limits};

/// The default list of classes, after a class with four partitions.
fn with_class(pattern: &str) -> Vec<Class> {
    let added = Class { pattern: Pattern::new(pattern).unwrap(), partitions: 4, ..catch_all() };
    std::iter::once(added).chain(classes().configured().iter().cloned()).collect()
}

/// Gives all nodes these classes and partition states. Returns the routes of the last node.
fn set_routes(
    nodes: &mut Nodes,
    epoch: u64,
    classes: &ClassSet,
    records: &BTreeMap<PartitionId, PartitionInfo>,
) -> Arc<Routes> {
    let routes_of =
        |node| Arc::new(Routes::new(replica(node), epoch, Some(classes.clone().into()), records.clone()));
    let count = nodes.shards.len() as u64;
    (1..=count).for_each(|node| nodes.command(node, RUNTIME, ShardCommand::Routes(routes_of(node))));
    nodes.run();
    routes_of(count)
}

/// Begins or ends a pause of node 1. No copy completes, so it proposes no seal.
fn set_paused(nodes: &mut Nodes, epoch: u64, in_sync: &[u64], is_paused: bool) {
    let split = SplitInfo { plan: PlanId(ClassId(100)), stage: SplitStage::Near, is_switch_near: true };
    let split = is_paused.then_some(split);
    let record = PartitionInfo { split, partition_epoch: epoch, ..partition_info(1, 1, in_sync, in_sync) };
    set_routes(nodes, epoch, &classes(), &[(partition().0, record)].into());
}

/// Makes the partition, which only node 1 has, a parent.
fn begin_plan(nodes: &mut Nodes) {
    let planned = classes().replaced_by(with_class("b.>"), &[]).unwrap();
    let split =
        SplitInfo { plan: planned.plan().unwrap().id(), stage: SplitStage::Copying, is_switch_near: false };
    let record = PartitionInfo { split: Some(split), partition_epoch: 2, ..partition_info(1, 1, &[1], &[1]) };
    set_routes(nodes, 2, &planned, &[(partition().0, record)].into());
}

fn last_forwarded(nodes: &Nodes) -> Option<Attempt> {
    nodes.sent.iter().rev().find_map(|(_, message)| {
        if let PeerMessage::Publish(publish) = message { Some(publish.attempt) } else { None }
    })
}

/// Loses what node 2 has sent while its link to node 1 was held, and returns the attempt that it sends on the
/// next link. Only a retry tells after which offset the publish was first sent.
fn retry_on_new_link(nodes: &mut Nodes) -> Attempt {
    nodes.take_held();
    nodes.held = None;
    nodes.set_link(1, 2, Some(2));
    nodes.run();
    let retry = last_forwarded(nodes).unwrap();
    assert!(retry.is_resent_by_node);
    retry
}

#[test]
fn proxy_that_has_never_published_knows_the_commit_of_a_parent() {
    let mut nodes = Nodes::new(2);
    nodes.set_replicas(1, 1, &[1]);
    begin_plan(&mut nodes);
    (1..=3).for_each(|number| nodes.publish(1, number));
    nodes.held = Some((2, 1));
    nodes.publish(2, 4);
    assert_eq!(retry_on_new_link(&mut nodes).sent_after, Offset(3));
}

#[test]
fn unanswered_publish_is_retried_as_later_than_all_that_the_parent_has_answered() {
    let mut nodes = Nodes::new(2);
    nodes.set_replicas(1, 1, &[1]);
    nodes.held = Some((2, 1));
    nodes.publish(2, 9);
    (1..=3).for_each(|number| nodes.publish(1, number));
    begin_plan(&mut nodes);
    assert_eq!(retry_on_new_link(&mut nodes).sent_after, Offset(3));
}

#[test]
fn first_publish_of_a_proxy_to_a_child_is_later_than_the_seal() {
    let planned = classes().replaced_by(with_class("b.>"), &[]).unwrap();
    let parents = planned.plan().unwrap().parents();
    let after = planned.switched(parents.iter().map(|parent| (*parent, Position::new(1, 7))).collect());
    let is_at_home = |topic: &String| after.partition_of(topic).home(2) == ShardId(0);
    let topic = (0..).map(|n| format!("b.{n}")).find(is_at_home).unwrap();
    let mut nodes = Nodes::new(2);
    set_routes(
        &mut nodes,
        2,
        &after,
        &[(after.partition_of(&topic), partition_info(1, 1, &[1], &[1]))].into(),
    );
    nodes.held = Some((2, 1));
    nodes.store(2, entry(&topic, 1));
    nodes.run();
    assert_eq!(retry_on_new_link(&mut nodes).sent_after, Offset(7));
}

#[test]
fn publishes_beyond_their_budget_wait_for_a_seal_and_hold_their_clients_back() {
    let mut nodes = Nodes::new(2);
    nodes.shard(1).turn.config.messages_bytes_max = 16 << 20;
    nodes.set_replicas(1, 1, &[1, 2]);
    set_paused(&mut nodes, 2, &[1, 2], true);
    let body = vec![0; limits::BODY_BYTES_MAX];
    let backlog = (ShardConfig::waiting_bytes_max(16 << 20) / body.len() + 1) as u64;
    for number in 1..=backlog {
        let mut entry = entry(&topic(), number);
        entry.body.set(&body);
        nodes.store(1, entry);
    }
    nodes.run();

    let client = nodes.connect(1);
    let now = nodes.now;
    let topic = topic();
    let is_taken = |number: &u64| {
        let publish = Publish::new(*number, &topic, &body);
        nodes.shard(1).broker().publish(client, &publish, 0, now).is_ok()
    };
    let taken = (1..backlog).take_while(is_taken).count() as u64;
    assert_eq!(nodes.shard(1).stalled(client), Some(Stall::UserWindow(Storage::Memory)));
    nodes.run();

    set_paused(&mut nodes, 3, &[1, 2], false);
    let shard = nodes.shard(1);
    assert_eq!((shard.turn.stats.load(Stat::Refused), shard.stalled(client)), (0, None));
    assert_eq!(shard.partitions.end_of_replica(partition().0), Some(Position::new(1, backlog + taken)));
}

#[test]
fn nothing_is_forwarded_to_a_leader_that_pauses_for_a_seal() {
    let mut nodes = Nodes::new(2);
    nodes.set_replicas(1, 1, &[1]);
    set_paused(&mut nodes, 2, &[1], true);
    nodes.publish(2, 1);
    assert_eq!(last_forwarded(&nodes), None);
    set_paused(&mut nodes, 3, &[1], false);
    assert!(last_forwarded(&nodes).is_some());
}

/// The sequence number and the offset of three publishes that alternate between two partitions, when a set
/// that begins empty takes their topics. The first one to each partition is on its way to the leader then.
fn results_of_merge(seal: u64) -> BTreeMap<u64, Option<u64>> {
    let before = classes();
    let planned = before.replaced_by(with_class("a.{key}.>"), &[]).unwrap();
    let parents = planned.plan().unwrap().parents();
    let after = planned.switched(parents.iter().map(|parent| (*parent, Position::new(1, seal))).collect());
    let is_at_home = |classes: &ClassSet, topic: &str| classes.partition_of(topic).home(2) == ShardId(0);
    let key = (0..).find(|key| is_at_home(&after, &format!("a.{key}.x"))).unwrap();
    let topics = (0..100).map(|n| format!("a.{key}.{n}")).filter(|topic| is_at_home(&before, topic));
    let sources: BTreeMap<_, _> = topics.map(|topic| (before.partition_of(&topic), topic)).collect();
    let [low, high] = [sources.values().next().unwrap(), sources.values().next_back().unwrap()];

    let mut nodes = Nodes::new(2);
    let mut records: BTreeMap<_, _> =
        sources.keys().map(|id| (*id, partition_info(1, 1, &[1], &[1]))).collect();
    set_routes(&mut nodes, 1, &before, &records);
    nodes.held = Some((2, 1));
    for (number, topic) in (1..).zip([high, low, high]) {
        let request = PublishRequest { topic: topic.as_str().into(), number, ..PublishRequest::default() };
        nodes.command(2, READER, ShardCommand::Publish(Box::new(request)));
    }
    nodes.run();
    records.insert(after.partition_of(low), partition_info(2, 2, &[1], &[1]));
    let routes = set_routes(&mut nodes, 2, &after, &records);
    nodes.command(2, READER, ShardCommand::Switched(Box::new(Switched { routes, command: None })));
    nodes.command(2, READER, ShardCommand::Rerouted(Rerouted { version: 1, publishes: Vec::new() }));
    nodes.release();
    let results = nodes.read[&2].iter().filter_map(|command| {
        let (ShardCommand::Published(request) | ShardCommand::PublishedLate(request)) =
            command.without_marker()
        else {
            return None;
        };
        Some((request.number, request.results[0].ok().map(|stored| stored.position.offset.0)))
    });
    results.collect()
}

#[test]
fn publishes_from_several_partitions_enter_a_set_that_begins_empty_in_order() {
    assert_eq!(results_of_merge(0), [(1, Some(1)), (2, Some(2)), (3, Some(3))].into());
}

#[test]
fn publish_that_its_source_may_have_stored_does_not_enter_a_set_that_begins_empty() {
    assert_eq!(results_of_merge(1), [(1, None), (2, None), (3, Some(1))].into());
}

#[test]
fn publish_outlasts_the_longest_pause() {
    let mut nodes = Nodes::new(2);
    let planned = classes().replaced_by(with_class("b.>"), &[]).unwrap();
    let set_near = |nodes: &mut Nodes, epoch, is_switch_near| {
        let split = SplitInfo { plan: planned.plan().unwrap().id(), stage: SplitStage::Near, is_switch_near };
        let record =
            PartitionInfo { split: Some(split), partition_epoch: epoch, ..partition_info(1, 1, &[1], &[1]) };
        set_routes(nodes, epoch, &planned, &[(partition().0, record)].into());
    };
    set_near(&mut nodes, 2, true);
    nodes.publish(2, 1);
    nodes.now = nodes.now + std::time::Duration::from_secs(7);
    nodes.run();
    assert_eq!(last_forwarded(&nodes), None);
    set_near(&mut nodes, 3, false);
    assert!(last_forwarded(&nodes).is_some(), "the publish was refused");
}
