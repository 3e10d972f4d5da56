//! Subscriptions to partitions whose nodes cannot be reached.

use crate::support::{Node, publish, subscribe};
use multibeam_broker::commands::command::ShardCommand;
use multibeam_model::Replica;
use multibeam_model::class::{Class, ClassSet, PartitionId, Pattern, catch_all};
use multibeam_model::routes::{PartitionInfo, Routes};
use multibeam_node::config::LoopLimits;
use multibeam_testkit::sockets::Caps;
use multibeam_testkit::{example_class_set, shard_config};
use multibeam_wire::link::{Incarnation, NodeId};
use multibeam_wire::{CloseCode, Cursor, Cursors, Generation, Position, Start};
use std::collections::BTreeMap;
use std::sync::Arc;

const OWN: Replica = Replica { node: NodeId(1), incarnation: Incarnation(1) };
const OTHER: Replica = Replica { node: NodeId(2), incarnation: Incarnation(1) };

fn set_routes(node: &mut Node, epoch: u64, away: Option<PartitionId>) {
    node.command(ShardCommand::Routes(Arc::new(routes(epoch, away))));
}

/// Routes in which the only replica of `away` is on another node, and all others are here.
fn routes(epoch: u64, away: Option<PartitionId>) -> Routes {
    routes_with(example_class_set(Vec::new()), epoch, away)
}

fn routes_with(classes: ClassSet, epoch: u64, away: Option<PartitionId>) -> Routes {
    let facts = |partition| {
        let replica = if Some(partition) == away { OTHER } else { OWN };
        PartitionInfo {
            generation: Generation(epoch),
            partition_epoch: epoch,
            leader_epoch: epoch,
            leader: Some(replica.node),
            in_sync: vec![replica],
            placed: vec![replica],
            min_in_sync: 1,
            ..PartitionInfo::default()
        }
    };
    let partitions = classes.partitions_of_filter(">");
    let records: BTreeMap<_, _> = partitions.map(|partition| (partition, facts(partition))).collect();
    Routes::new(OWN, epoch, Some(Arc::new(classes)), records)
}

/// Two topics of the same class in different partitions.
fn topics() -> (String, String, PartitionId) {
    let classes = example_class_set(Vec::new());
    let near = "many.0".to_owned();
    let topics = (1..).map(|number| format!("many.{number}"));
    let is_other = |topic: &String| classes.partition_of(topic) != classes.partition_of(&near);
    let far = topics.into_iter().find(is_other).unwrap();
    let partition = classes.partition_of(&far);
    (near, far, partition)
}

#[test]
fn filter_begins_without_a_partition_out_of_reach() {
    let mut node = Node::new(shard_config(), LoopLimits::default(), Caps::default());
    let (near, far, away) = topics();
    set_routes(&mut node, 5, Some(away));
    let mut client = node.client();
    client.send(&mut node, &subscribe(1, "many.*", Start::New));
    client.send(&mut node, &subscribe(2, &far, Start::New));
    client.send(&mut node, &publish(1, &near, b"smoke"));
    let received = client.receive(&mut node);
    let waiting = |frame: &String| frame.starts_with("Subscribed") && frame.contains("waits: true");
    assert_eq!(received.iter().filter(|frame| waiting(frame)).count(), 2, "{received:?}");
    assert!(received.iter().any(|frame| frame.starts_with("Delivery")), "{received:?}");
    // The acknowledgement of the publish does not wait for the subscriptions before it.
    assert_eq!(client.raw.acked.0, 3);
    // The partition starts a new generation on this node.
    set_routes(&mut node, 6, None);
    let received = client.receive(&mut node);
    let begun = |frame: &&String| frame.starts_with("Subscribed") && !waiting(frame);
    assert_eq!(received.iter().filter(begun).count(), 2, "{received:?}");
    client.send(&mut node, &publish(2, &far, b"smoke"));
    let received = client.receive(&mut node);
    assert_eq!(received.iter().filter(|frame| frame.starts_with("Delivery")).count(), 2, "{received:?}");
}

#[test]
fn node_with_old_classes_refuses_a_cursor_in_a_later_partition() {
    // In the second case, the node knows that it has been removed from a cluster of two.
    for members in [vec![OWN, OTHER], vec![OTHER]] {
        let mut node = Node::new(shard_config(), LoopLimits::default(), Caps::default());
        let mut routes = routes(5, None);
        routes.members.clone_from(&members);
        node.command(ShardCommand::Routes(Arc::new(routes)));

        let later = [Cursor { partition: 99 << 16, position: Position::new(6, 1), replay_to: None }];
        let mut client = node.client();
        client.send(&mut node, &subscribe(1, "many.*", Start::AfterEach(Cursors::new(&later))));
        assert_eq!(client.bye(&mut node), Some(CloseCode::TopicsMoved as u16), "{members:?}");
    }
}

/// The classes before and after `t.*` has got two partitions of its own, in generation 5.
fn split() -> [ClassSet; 2] {
    let class =
        |pattern, partitions| Class { pattern: Pattern::new(pattern).unwrap(), partitions, ..catch_all() };
    let before = example_class_set(vec![class("t.>", 1)]);
    let classes = std::iter::once(class("t.{id}", 2)).chain(before.configured().iter().cloned());
    let pending = before.replaced_by(classes.collect(), &[]).unwrap();
    let after = pending.switched([(before.partition_of("t.1"), Position::new(5, 0))].into());
    [before, after]
}

#[test]
fn parent_waits_for_a_child_that_is_out_of_reach() {
    let [before, after] = split();
    let parent = before.partition_of("t.1").number();
    let away = after.partition_of("t.1");
    // The second filter no longer has the parent, whose position its client needs all the same.
    for filter in ["t.>", "t.*"] {
        let mut node = Node::new(shard_config(), LoopLimits::default(), Caps::default());
        node.command(ShardCommand::Routes(Arc::new(routes_with(after.clone(), 5, Some(away)))));
        let cursors = [Cursor { partition: parent, position: Position::new(5, 0), replay_to: None }];
        let mut client = node.client();
        client.send(&mut node, &subscribe(1, filter, Start::AfterEach(Cursors::new(&cursors))));
        let received = client.receive(&mut node).concat();
        let counts = ["waits: true", "waits: false"].map(|text| received.matches(text).count());
        assert_eq!(counts, [2, 1], "{received}");
        assert!(received.contains(&format!("partition: {parent},")), "{received}");

        node.command(ShardCommand::Routes(Arc::new(routes_with(after.clone(), 6, None))));
        let received = client.receive(&mut node);
        let last = received.iter().rfind(|frame| frame.starts_with("Subscribed")).unwrap();
        assert_eq!(
            last.matches("waits: false").count(),
            after.partitions_of_filter(filter).count(),
            "{last}"
        );
        assert!(!last.contains("waits: true"), "{last}");
    }
}

#[test]
fn node_that_has_not_switched_refuses_a_cursor_in_a_child_but_not_one_of_another_cluster() {
    let [before, after] = split();
    let partition = after.partition_of("t.1").number();
    for (generation, expected) in [(5, Some(CloseCode::TopicsMoved as u16)), (2, None)] {
        let mut node = Node::new(shard_config(), LoopLimits::default(), Caps::default());
        node.command(ShardCommand::Routes(Arc::new(routes_with(before.clone(), 5, None))));
        let cursors = [Cursor { partition, position: Position::new(generation, 1), replay_to: None }];
        let mut client = node.client();
        client.send(&mut node, &subscribe(1, "t.>", Start::AfterEach(Cursors::new(&cursors))));
        assert_eq!(client.bye(&mut node), expected, "generation {generation}");
    }
}
