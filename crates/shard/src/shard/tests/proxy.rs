//! Nodes that follow the topic logs of other nodes.

use super::*;
use multibeam_broker::commands::peer_message::FollowChange;

#[test]
fn message_crosses_once_however_many_topic_logs_have_it() {
    let mut nodes = Nodes::new(2);
    nodes.set_replicas(1, 1, &[1]);
    nodes.publish(1, 1);
    let topic = topic();
    for (slot, text) in (0..).zip([&*topic, "a.*", "a.>"]) {
        nodes.follow(2, slot, text);
    }
    nodes.sent.clear();
    nodes.publish(1, 2);
    nodes.publish(1, 3);
    for slot in 0..3 {
        // The log of a filter begins after the first message.
        assert_eq!(
            nodes.positions(2, slot),
            [(1, 1), (1, 2), (1, 3)][usize::from(slot > 0)..],
            "topic log {slot}"
        );
        assert_eq!(nodes.state(2, slot).map(|state| state.head), Some(Offset(1)));
    }
    let is_delivery = |(_, message): &&(u64, PeerMessage)| matches!(message, PeerMessage::Delivered { .. });
    assert_eq!(nodes.sent.iter().filter(is_delivery).count(), 2, "{:?}", nodes.sent);
}

/// Node 2 has no replica. Its first request is on its way to node 1 when their link ends.
#[test]
fn proxy_reads_pages_from_its_upstream_node() {
    let mut nodes = Nodes::new(3);
    nodes.set_replicas(1, 1, &[1, 3]);
    (1..=3).for_each(|number| nodes.publish(1, number));
    nodes.follow(2, 0, "a.*");
    let request = Box::new(PageRequest::new(name("a.*", nodes.partition), Position::new(1, 1), None));
    nodes.held = Some((2, 1));
    nodes.command(2, READER, ShardCommand::ReadPage(7, request.clone()));
    nodes.run();
    nodes.set_link(1, 2, None);
    nodes.command(2, READER, ShardCommand::ReadPage(8, request));
    nodes.run();
    let offsets = |page: &multibeam_model::page::Page| {
        page.messages.iter().map(|(offset, _)| offset.0).collect::<Vec<_>>()
    };
    let pages = nodes.read[&2].iter().filter_map(|command| {
        if let ShardCommand::Page(number, page) = command {
            Some((*number, page.as_deref().map(offsets)))
        } else {
            None
        }
    });
    assert_eq!(pages.collect::<Vec<_>>(), [(7, None), (8, Some(vec![2, 3]))]);
}

/// As after a stall of their link.
#[test]
fn answer_comes_before_the_messages_although_many_others_wait() {
    let mut nodes = Nodes::new(2);
    nodes.set_replicas(1, 1, &[1]);
    nodes.publish(1, 1);
    let partition = nodes.partition;
    let result = ForwardResult::NotLeader;
    (0..200_000).for_each(|number| {
        nodes.shard(1).outbox.answer(NodeId(2), partition, PeerMessage::Published { number, result })
    });
    nodes.follow(2, 0, &topic());
    assert_eq!(nodes.positions(2, 0), [(1, 1)]);
}

#[test]
fn readers_wait_until_the_partition_has_a_record() {
    let mut nodes = Nodes::new(2);
    let topic = topic();
    nodes.follow(2, 0, &topic);
    nodes.set_replicas(1, 1, &[1]);
    nodes.publish(1, 1);
    assert_eq!(nodes.positions(2, 0), [(1, 1)]);
}

#[test]
fn readers_continue_when_replicas_move() {
    let mut nodes = Nodes::new(3);
    nodes.set_replicas(1, 1, &[1, 2]);
    let topic = topic();
    nodes.publish(1, 1);
    for node in 1..=3 {
        nodes.follow(node, 0, &topic);
        nodes.follow(node, 1, "a.*");
    }
    nodes.publish(1, 2);
    // Node 3 gets a replica, and node 1 loses its own.
    nodes.set_replicas(2, 1, &[2, 1, 3]);
    nodes.publish(2, 3);
    nodes.set_replicas(3, 1, &[3, 2]);
    nodes.publish(3, 4);
    nodes.set_replicas(4, 1, &[2, 3]);
    nodes.publish(2, 5);
    for (node, slot) in [(1, 0), (2, 0), (3, 0), (1, 1), (2, 1), (3, 1)] {
        let expected: Vec<_> = (1 + u64::from(slot)..=5).map(|offset| (1, offset)).collect();
        assert_eq!(nodes.positions(node, slot), expected, "node {node}, topic log {slot}");
    }
}

/// The leader has dropped its replica, as their link is down. Both reach the third node.
#[test]
fn replica_that_is_not_in_sync_is_not_read() {
    let mut nodes = Nodes::new(3);
    nodes.set_replicas(1, 1, &[1, 2, 3]);
    let topic = topic();
    nodes.follow(3, 0, &topic);
    nodes.follow(3, 1, "a.*");
    nodes.publish(1, 1);
    nodes.set_link(1, 3, None);
    nodes.set_in_sync(2, 1, &[1, 2], &[1, 2, 3]);
    nodes.publish(1, 2);
    assert_eq!([0, 1].map(|slot| nodes.positions(3, slot)), [(); 2].map(|()| vec![(1, 1), (1, 2)]));
}

#[test]
fn new_reader_is_served_while_the_replica_with_its_topic_is_not_in_sync() {
    let mut nodes = Nodes::new(3);
    nodes.set_replicas(1, 1, &[1, 2, 3]);
    nodes.publish(1, 1);
    nodes.set_link(1, 3, None);
    nodes.set_in_sync(2, 1, &[1, 2], &[1, 2, 3]);
    nodes.follow(3, 0, &topic());
    nodes.publish(1, 2);
    assert_eq!(nodes.positions(3, 0), [(1, 1), (1, 2)]);
}

/// A message of the node that was followed before arrives late. The next node sends it again.
#[test]
fn former_upstream_is_not_read() {
    let mut nodes = Nodes::new(3);
    nodes.set_replicas(1, 1, &[1, 3]);
    nodes.follow(2, 0, &topic());
    nodes.held = Some((1, 2));
    nodes.publish(1, 1);
    nodes.set_link(2, 3, None);
    nodes.set_replicas(2, 1, &[3]);
    nodes.release();
    let from_former = nodes.positions(2, 0);
    nodes.set_link(2, 3, Some(2));
    nodes.publish(3, 2);
    assert_eq!(from_former, []);
    assert_eq!(nodes.positions(2, 0), [(1, 1), (1, 2)]);
}

/// Node 3 has the second message of node 1. Node 2, which it follows next, commits it later.
#[test]
fn message_that_another_replica_commits_later_is_not_repeated() {
    let mut nodes = Nodes::new(3);
    nodes.set_replicas(1, 1, &[1, 2]);
    nodes.follow(3, 0, "a.*");
    nodes.publish(1, 1);
    nodes.held = Some((1, 2));
    nodes.passed = 1;
    nodes.publish(1, 2);
    nodes.set_link(1, 3, None);
    nodes.run();
    nodes.release();
    nodes.publish(1, 3);
    assert_eq!(nodes.positions(3, 0), vec![(1, 1), (1, 2), (1, 3)]);
}

/// Node 2 follows a topic, and can't reach node 1 while that stores this many messages.
fn with_backlog(messages: u64) -> Nodes {
    let mut nodes = Nodes::new(2);
    nodes.set_replicas(1, 1, &[1]);
    nodes.follow(2, 0, &topic());
    nodes.set_link(1, 2, None);
    (1..=messages).for_each(|number| nodes.publish(1, number));
    nodes
}

#[test]
fn new_cache_gets_only_the_last_message() {
    let mut nodes = Nodes::new(2);
    nodes.set_replicas(1, 1, &[1]);
    (1..=3).for_each(|number| nodes.publish(1, number));
    nodes.follow(2, 0, &topic());
    assert_eq!(nodes.positions(2, 0), [(1, 3)]);
}

/// A node gets what it has missed over several turns, so that clients of this one don't wait.
#[test]
fn backlog_for_another_node_is_sent_over_several_turns() {
    const MESSAGES: u64 = 200;
    let history = || {
        let mut nodes = with_backlog(MESSAGES);
        nodes.shard(1).turn.config.turn_work_max = 100;
        nodes.set_link(1, 2, Some(2));
        nodes.run();
        let work = nodes.shard(1).stats().load(Stat::TurnWorkMax);
        (nodes.positions(2, 0).len() as u64, work < 200)
    };
    check(history, &(MESSAGES, true), Mutation::WorkUnlimited);
}

#[test]
fn node_that_lags_gets_all_messages() {
    let mut nodes = with_backlog(3);
    nodes.set_link(1, 2, Some(2));
    nodes.run();
    assert_eq!(nodes.positions(2, 0), [(1, 1), (1, 2), (1, 3)]);
}

/// Requests that wait would hold the reply slots that publishes to other partitions need.
#[test]
fn partition_out_of_reach_holds_no_reply_slots() {
    let mut nodes = Nodes::new(2);
    nodes.set_replicas(1, 1, &[1]);
    nodes.publish(1, 1);
    nodes.command(2, LINKS, ShardCommand::PeerLink { peer: replica(1), link: None });
    let topic = topic();
    nodes.follow(2, 0, &topic);
    nodes.follow(2, 1, "a.*");
    let answers = |nodes: &Nodes| {
        let commands = nodes.read[&2].iter();
        let is_refusal = |command: &&ShardCommand| {
            matches!(command, ShardCommand::Followed { result: Err(ErrorCode::Offline), .. })
        };
        commands.filter(is_refusal).count()
    };
    assert_eq!(answers(&nodes), 2);
    let is_reachable = |command: &ShardCommand| matches!(command, ShardCommand::Reachable { .. });
    assert!(!nodes.read[&2].iter().any(is_reachable));
    nodes.set_link(1, 2, Some(1));
    nodes.run();
    assert!(nodes.read[&2].iter().any(is_reachable));
    nodes.follow(2, 0, &topic);
    assert_eq!(nodes.positions(2, 0), [(1, 1)]);
}

#[test]
fn refusal_of_the_upstream_reaches_the_readers() {
    let mut nodes = Nodes::new(2);
    nodes.set_replicas(1, 1, &[1]);
    nodes.shard(1).logs.budgets.topics = 0;
    nodes.follow(2, 0, "a.*");
    let is_refused = |command: &ShardCommand| {
        matches!(command, ShardCommand::Followed { result: Err(ErrorCode::TopicsMax), .. })
    };
    assert!(nodes.read.values().flatten().any(is_refused));
    assert_eq!(nodes.shards[&2].topics(), 0);
}

#[test]
fn upstream_refuses_the_topics_of_large_users_first() {
    let mut nodes = Nodes::new(2);
    nodes.set_replicas(1, 1, &[1]);
    nodes.shard(1).logs.budgets.topics = 64 << 10;
    let partition = nodes.partition;
    let mut is_refused = |slot, user_bytes| {
        let name = name(&format!("a.{slot}.*"), partition);
        nodes.command(
            2,
            READER,
            ShardCommand::Follow {
                topic_log: copy(slot),
                name,
                share: multibeam_broker::collections::fair_queue::UserKey::NONE,
                user_bytes,
            },
        );
        nodes.run();
        let is_refusal =
            |command: &ShardCommand| matches!(command, ShardCommand::Followed { result: Err(_), .. });
        std::mem::take(&mut nodes.read).values().flatten().any(is_refusal)
    };
    let refused = (0..200).find(|slot| is_refused(*slot, 1 << 20)).unwrap();
    assert!(refused > 64, "{refused}");
    assert!(!is_refused(refused + 1, 0), "a small user is refused too");
}

/// A client that fills the topics of one node does not end the subscriptions of another.
#[test]
fn readers_continue_at_a_node_that_is_full() {
    let mut nodes = Nodes::new(2);
    nodes.set_replicas(1, 1, &[1, 2]);
    let topic = topic();
    nodes.follow(2, 0, &topic);
    nodes.follow(2, 1, "a.*");
    nodes.shard(1).logs.budgets.topics = 0;
    nodes.set_replicas(2, 1, &[1]);
    nodes.publish(1, 1);
    assert_eq!([0, 1].map(|slot| nodes.positions(2, slot)), [vec![(1, 1)], vec![(1, 1)]]);
}

/// A message comes in each turn, and the leader commits it at once.
#[test]
fn replica_joins_while_messages_come_without_a_pause() {
    let mut nodes = Nodes::new(2);
    nodes.set_link(1, 2, None);
    nodes.set_in_sync(1, 1, &[1], &[1, 2]);
    nodes.publish(1, 1);
    nodes.set_link(1, 2, Some(2));
    for number in 2..100 {
        nodes.store(1, entry(&topic(), number));
        nodes.turn();
    }
    assert!(nodes.proposed.contains(&vec![replica(1), replica(2)]));
}

#[test]
fn replica_catches_up_at_a_limited_rate() {
    let mut nodes = Nodes::new(2);
    nodes.set_in_sync(1, 1, &[1], &[1]);
    for (number, topic) in (1..=2_000).zip(partition().1) {
        nodes.store(1, Entry { body: vec![7; 400].into(), ..entry(&topic, number) });
    }
    nodes.run();
    let before = nodes.now;
    nodes.set_in_sync(2, 1, &[1], &[1, 2]);
    let is_chunk = |(_, message): &&(u64, PeerMessage)| {
        matches!(message, PeerMessage::Replica(ReplicaMessage::Snapshot { .. }))
    };
    let chunks = nodes.sent.iter().filter(is_chunk).count() as u32;
    assert!(chunks > 3, "{chunks} chunks");
    // The last ones are not delayed, since commits wait for them.
    assert!(nodes.now.since(before) >= Duration::from_millis(1) * chunks / 3);
}

/// Its first message has the offset of an earlier one.
#[test]
fn readers_get_the_messages_of_a_new_generation() {
    let mut nodes = Nodes::new(2);
    nodes.set_replicas(1, 1, &[1]);
    nodes.publish(1, 1);
    nodes.follow(2, 0, &topic());
    nodes.set_replicas(2, 2, &[1]);
    nodes.publish(1, 2);
    assert_eq!(nodes.positions(2, 0), [(1, 1), (2, 0), (2, 1)]);
}

#[test]
fn invalid_messages_of_the_upstream_node_are_ignored() {
    let mut nodes = Nodes::new(2);
    nodes.set_replicas(1, 1, &[1]);
    nodes.follow(2, 0, "a.*");
    let partition = nodes.partition;
    let shard = nodes.shard(2);
    let proxied = shard.logs.id(shard.logs.find_proxied(&name("a.*", partition)).unwrap());
    let other = shard.logs.open_home(&name("b.*", PartitionId::default()), ShardId(0), Position::new(1, 0));
    let other = shard.logs.id(other);
    let state = shard.logs[proxied.slot].state();
    let delivered = |to| PeerMessage::Delivered {
        watermark: None,
        position: Position::new(1, 5),
        to: vec![to],
        entry: Arc::new(entry("a.1", 1)),
    };
    for message in [
        PeerMessage::Follow(vec![FollowChange {
            topic_log: copy(0),
            text: String::new(),
            filter: true,
            lane: multibeam_model::class::Lane::WHOLE,
            after: None,
            user_bytes: 0,
        }]),
        delivered((other, Offset(0))),
        delivered((proxied, Offset(9))),
        PeerMessage::Followed { topic_log: proxied, result: Ok(state) },
        PeerMessage::Followed {
            topic_log: proxied,
            result: Ok(TopicLogState { head_prev: Offset(3), ..state }),
        },
    ] {
        let (from, command) = from_peer(1, partition, &message);
        nodes.command(2, from, command);
    }
    nodes.publish(1, 1);
    assert_eq!(nodes.positions(2, 0), [(1, 1)]);
}

/// Each of them searches the tail, which grows because the other replica has not answered yet.
#[test]
fn conditional_publishes_are_appended_over_several_turns() {
    const VALUES: u64 = 200;
    let history = || {
        let mut nodes = Nodes::new(2);
        nodes.set_replicas(1, 1, &[1, 2]);
        nodes.shard(1).turn.config.turn_work_max = 8_000;
        let mut topics = partition().1;
        for number in 1..=VALUES {
            let mut value = entry(&topics.next().unwrap(), number);
            value.body = vec![1].into();
            value.properties.is_last_value = true;
            value.properties.headers = multibeam_model::entry::condition(None);
            nodes.store(1, value);
        }
        nodes.run();
        let work = nodes.shard(1).stats().load(Stat::TurnWorkMax);
        (nodes.shard(1).logs.values.len() as u64, work < 16_000)
    };
    check(history, &(VALUES, true), Mutation::WorkUnlimited);
}
