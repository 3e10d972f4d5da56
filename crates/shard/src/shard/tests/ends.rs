//! Cursors that are past the end of their partition, at nodes that do not lead it.

use super::*;
use multibeam_broker::commands::peer_message::{EndReply, EndRequest};
use multibeam_model::ConnectionId;
use multibeam_wire::{Start, Subscribe, SubscriptionId};

/// The client of each node.
const CLIENT: ConnectionId = ConnectionId { slot: 0, generation: 1 };

#[derive(Debug, PartialEq, Eq)]
enum Resumed {
    Started,
    Waits,
    Refused,
}

/// Node 1 leads, node 2 has the other replica, and node 3 follows node 2. The partition has one message,
/// which is not in [`topic`].
fn cluster() -> Nodes {
    let mut nodes = Nodes::new(3);
    nodes.set_link(1, 3, None);
    nodes.set_replicas(1, 1, &[1, 2]);
    nodes.follow(3, 0, &topic());
    publish_elsewhere(&mut nodes, 1);
    (1..=3).for_each(|node| assert_eq!(nodes.connect(node), CLIENT));
    nodes
}

fn publish_elsewhere(nodes: &mut Nodes, number: u64) {
    nodes.store(1, entry(&partition().1.nth(1).unwrap(), number));
    nodes.run();
}

/// Lets the client of a node resume [`topic`], and returns the id of that subscription.
fn resume(nodes: &mut Nodes, node: u64, cursor: Position) -> SubscriptionId {
    let subscription = SubscriptionId((100 * cursor.generation.0 + cursor.offset.0) as _);
    let subscribe = Subscribe { subscription, topic: &topic(), start: Start::After(cursor), presence: true };
    nodes.shard(node).broker().subscribe(CLIENT, &subscribe, &[]);
    nodes.run();
    subscription
}

fn outcome(nodes: &mut Nodes, node: u64, subscription: SubscriptionId) -> Resumed {
    match nodes.shard(node).clients[CLIENT.slot].cursors.with_id(subscription).next() {
        Some((_, sub)) if sub.is_waiting() => Resumed::Waits,
        Some(_) => Resumed::Started,
        None => Resumed::Refused,
    }
}

#[test]
fn every_node_refuses_a_cursor_that_is_ahead() {
    for node in 1..=3 {
        let mut nodes = cluster();
        let outcomes = [(1, 2), (2, 0), (1, 1)].map(|(generation, offset)| {
            let subscription = resume(&mut nodes, node, Position::new(generation, offset));
            outcome(&mut nodes, node, subscription)
        });
        assert_eq!(outcomes, [Resumed::Refused, Resumed::Refused, Resumed::Started], "node {node}");
    }
}

#[test]
fn follower_confirms_a_valid_cursor_without_its_leader() {
    let mut nodes = cluster();
    nodes.held = Some((2, 1));
    for node in [2, 3] {
        let subscription = resume(&mut nodes, node, Position::new(1, 1));
        assert_eq!(outcome(&mut nodes, node, subscription), Resumed::Started, "node {node}");
    }
}

/// The client may have got the message from the leader, after that has gone on without the follower.
#[test]
fn follower_does_not_refuse_a_cursor_by_itself() {
    let mut nodes = cluster();
    nodes.held = Some((1, 2));
    publish_elsewhere(&mut nodes, 2);
    let subscription = resume(&mut nodes, 2, Position::new(1, 2));
    assert_eq!(outcome(&mut nodes, 2, subscription), Resumed::Waits);
    nodes.release();
    assert_eq!(outcome(&mut nodes, 2, subscription), Resumed::Started);
}

#[test]
fn reply_that_is_older_than_a_cursor_does_not_refute_it() {
    let mut nodes = cluster();
    nodes.held = Some((1, 2));
    let invalid = resume(&mut nodes, 2, Position::new(1, 9));
    publish_elsewhere(&mut nodes, 2);
    publish_elsewhere(&mut nodes, 3);
    let valid = resume(&mut nodes, 2, Position::new(1, 3));
    // The leader's first reply arrives before its messages.
    let number = nodes.sent.iter().find_map(|(_, message)| {
        if let PeerMessage::CheckEnd(EndRequest { number, .. }) = message { Some(*number) } else { None }
    });
    let reply = EndReply { number: number.unwrap(), end: Position::new(1, 1), is_final: true };
    nodes.shard(2).feeds().handle_forwarded_end(NodeId(1), reply);
    nodes.run();
    assert_eq!([invalid, valid].map(|it| outcome(&mut nodes, 2, it)), [Resumed::Refused, Resumed::Waits]);
    nodes.release();
    assert_eq!(outcome(&mut nodes, 2, valid), Resumed::Started);
}

#[test]
fn check_is_repeated_until_the_leader_can_be_reached() {
    let mut nodes = cluster();
    nodes.held = Some((2, 1));
    let subscription = resume(&mut nodes, 2, Position::new(1, 2));
    nodes.set_link(1, 2, None);
    nodes.held = None;
    nodes.run();
    assert_eq!(outcome(&mut nodes, 2, subscription), Resumed::Waits);
    nodes.set_link(1, 2, Some(2));
    nodes.now = nodes.now + std::time::Duration::from_millis(200);
    nodes.run();
    assert_eq!(outcome(&mut nodes, 2, subscription), Resumed::Refused);
}
