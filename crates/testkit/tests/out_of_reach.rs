//! Subscriptions to partitions whose nodes cannot be reached.

use crate::support::{Node, publish, subscribe};
use multibeam_node::config::LoopLimits;
use multibeam_proto::replication::PartitionInfo;
use multibeam_proto::{NodeId, PartitionId, Replica, Routes, ShardCommand};
use multibeam_testkit::sockets::Caps;
use multibeam_testkit::{example_class_set, shard_config};
use multibeam_wire::link::Incarnation;
use multibeam_wire::{Generation, Start};
use std::collections::BTreeMap;
use std::sync::Arc;

const OWN: Replica = Replica { node: NodeId(1), incarnation: Incarnation(1) };
const OTHER: Replica = Replica { node: NodeId(2), incarnation: Incarnation(1) };

/// Sets the metadata: the only replica of `away` is on another node, all others are here.
fn set_routes(node: &mut Node, epoch: u64, away: Option<PartitionId>) {
    let classes = example_class_set(Vec::new());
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
    let routes = Routes::new(OWN, epoch, Some(Arc::new(classes)), records);
    node.command(ShardCommand::Routes(Arc::new(routes)));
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
