//! Subscriptions that begin with last values, with recent messages, at a time, or with the progress of a
//! group.

use super::{Subscriber, World, class};
use crate::api::{ADMIN, request};
use multibeam_broker::commands::call::{Call, CallMessage, CallSender};
use multibeam_broker::commands::command::{AdminCommand, ShardCommand};
use multibeam_broker::config::{Access, ShardConfig};
use multibeam_broker::groups::progress_topics;
use multibeam_broker::stats::Stat;
use multibeam_model::Time;
use multibeam_model::class::{Class, Overflow};
use multibeam_node::shard::kernel::Mailbox;
use multibeam_random::Random;
use multibeam_testkit::{example_class_set, shard_config};
use multibeam_wire::{
    CloseCode, Cursor, Cursors, ErrorCode, GapReason, Offset, Payload, Position, Publish, Replay, Start,
    TopicFilter,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const TEXTS: [&str; 4] = ["a.>", "a.1.*", "a.*.1", "a.1.1"];

fn replay(replay: Replay) -> Start<'static> {
    Start::Replay(replay, Cursors::new(&[]))
}

fn random_topic(random: &mut Random) -> String {
    format!("a.{}.{}", random.below(12), random.below(3))
}

impl World {
    /// Sets the last value of a topic to the number of the message, or deletes it.
    fn publish_value(&mut self, topic: &str, is_deleted: bool, ttl_ms: Option<u64>) {
        self.published += 1;
        let body = self.published.to_be_bytes();
        let value = Publish {
            is_last_value: true,
            ttl_ms,
            ..Publish::new(self.published, topic, if is_deleted { &[] } else { &body })
        };
        self.publisher.send(&mut self.node, &Payload::Publish(value));
        assert!(self.publisher.receive(&mut self.node).iter().all(|frame| frame == "Ack"));
    }
}

#[test]
fn values_outlive_the_retention_and_are_followed_by_new_messages() {
    for seed in 0..8 {
        let mut random = Random::new(seed);
        let mut world = World::new(vec![class("a.>", 1, Overflow::Gap, 1)], [16, 4096][seed as usize % 2]);
        let mut values = BTreeMap::new();
        for _ in 0..300 {
            let (topic, kind) = (random_topic(&mut random), random.below(6));
            if kind < 4 {
                world.publish_value(&topic, kind == 0, (kind == 1).then_some(100));
                values.insert(topic, (kind > 1).then_some(world.published));
            } else {
                world.publish([topic]);
            }
        }
        world.node.advance(Duration::from_millis(200));
        assert_eq!(world.node.stat(Stat::Values), values.values().flatten().count() as u64);
        for text in TEXTS {
            let matching = values.iter().filter(|(topic, _)| TopicFilter::selects(text, topic));
            let mut expected: Vec<u64> = matching.filter_map(|(_, number)| *number).collect();
            expected.sort_unstable();
            let mut subscriber = world.read(text, replay(Replay::Values));
            world.publish(["a.1.1"]);
            expected.push(world.published);
            subscriber.read(&mut world.node);
            assert_eq!((subscriber.numbers(), subscriber.gaps), (expected, vec![]), "{text}, seed {seed}");
        }
    }
}

/// There is one partition, so the number of a message is its offset.
#[test]
fn replay_begins_with_the_recent_messages_or_at_a_time() {
    for seed in 0..8 {
        let mut random = Random::new(seed);
        let mut world = World::new(vec![class("a.>", 1, Overflow::Gap, 1000)], [16, 4096][seed as usize % 2]);
        // Each batch of ten messages is published in a minute of its own.
        let mut topics = Vec::new();
        for minute in 0..40 {
            world.node.set_access(Access::new(Arc::default(), minute * 60_000, Time(0)));
            let batch: Vec<String> = (0..10).map(|_| random_topic(&mut random)).collect();
            world.publish(&batch);
            topics.extend(batch);
        }
        for text in TEXTS {
            let all: Vec<u64> = (1..)
                .zip(&topics)
                .filter(|(_, topic)| TopicFilter::selects(text, topic))
                .map(|(number, _)| number)
                .collect();
            let mut check = |start: Start<'_>, first: usize| {
                let subscriber = world.read(text, start);
                assert_eq!(
                    (&subscriber.numbers()[..], &subscriber.gaps[..]),
                    (&all[first..], &[][..]),
                    "{text} {start:?}, seed {seed}"
                );
                *subscriber.cursors.values().next().unwrap()
            };
            let (count, minute, to) = (1 + random.below(100) as u32, random.below(42), random.below(400));
            let end = check(replay(Replay::Recent(count)), all.len().saturating_sub(count as usize));
            check(
                replay(Replay::Since(minute * 60_000)),
                all.partition_point(|number| *number <= minute * 10),
            );
            let before = [Cursor {
                position: Position { offset: Offset(0), ..end.position },
                replay_to: Some(Offset(to)),
                ..end
            }];
            let earlier = all.partition_point(|number| *number <= to);
            check(
                Start::Replay(Replay::Recent(count), Cursors::new(&before)),
                earlier.saturating_sub(count as usize),
            );
        }
    }
}

#[test]
fn start_at_a_time_reports_a_gap_only_if_later_messages_were_evicted() {
    let mut world = World::new(vec![class("a.>", 1, Overflow::Gap, 2)], 4096);
    world.publish(["a.1.1"; 5]);
    for text in TEXTS {
        let subscriber = world.read(text, replay(Replay::Since(0)));
        assert_eq!((subscriber.numbers(), subscriber.gaps.len()), (vec![4, 5], 1), "{text}");
    }
    world.node.set_access(Access::new(Arc::default(), 120_000, Time(0)));
    world.publish(["a.1.1"; 2]);
    for text in TEXTS {
        let subscriber = world.read(text, replay(Replay::Since(60_000)));
        assert_eq!((subscriber.numbers(), subscriber.gaps), (vec![6, 7], vec![]), "{text}");
    }
}

#[test]
fn expired_messages_do_not_count_as_recent_ones() {
    let mut world = World::new(vec![class("a.>", 1, Overflow::Gap, 10)], 4096);
    world.publish(["a.1.1"; 3]);
    world.publish_value("a.1.1", false, Some(100));
    world.node.advance(Duration::from_millis(200));
    assert_eq!(world.read("a.1.1", replay(Replay::Recent(2))).numbers(), [2, 3]);
}

/// A replica that lags is in the same situation, and would send messages again that the client has got from
/// another node.
#[test]
fn subscription_resumes_at_a_cursor_after_the_head_of_its_topic() {
    let mut world = World::new(vec![class("a.>", 1, Overflow::Gap, 10)], 4096);
    world.publish(["a.1.1", "a.2.1", "a.2.1"]);
    let end = world.read("a.2.1", Start::New).cursors.into_values().next().unwrap().position;
    let cursor = world.read("a.1.1", Start::After(end)).cursors.into_values().next().unwrap();
    assert_eq!(cursor.position.offset.0, 3);
}

/// The end offset of a topic is before the end of its partition, as that of a lagging replica can be.
#[test]
fn recent_messages_are_replayed_up_to_a_bound_after_the_head_but_not_after_the_partition() {
    let mut world = World::new(vec![class("a.>", 1, Overflow::Gap, 10)], 4096);
    world.publish(["a.1.1", "a.1.1", "a.2.1", "a.2.1"]);
    let head = world.read("a.1.1", Start::New).cursors.into_values().next().unwrap();
    let mut read_to = |to| {
        let position = Position { offset: Offset(0), ..head.position };
        let before = [Cursor { position, replay_to: Some(Offset(to)), ..head }];
        let reader = world.read("a.1.1", Start::Replay(Replay::Recent(1), Cursors::new(&before)));
        (reader.numbers(), reader.cursors.values().next().map(|it| it.position.offset.0), reader.refusal)
    };
    assert_eq!(read_to(4), (vec![2], Some(4), None));
    assert_eq!(read_to(5), (vec![], None, Some(ErrorCode::CursorAhead as u16)));
}

/// Without a lease the node lags like a replica that has not heard of the last commits.
#[test]
fn resumed_replay_of_values_waits_until_the_replica_has_reached_its_end() {
    let mut world = World::new(vec![class("a.>", 1, Overflow::Gap, 10)], 4096);
    world.publish_value("a.1.1", false, None);
    let head = world.read("a.>", Start::New).cursors.into_values().next().unwrap();
    world.node.lease.set(Time(0));
    world.publish_value("a.1.1", false, None);
    world.publish(["a.2.1"]);
    let position = Position { offset: Offset(0), ..head.position };
    let resumed = [Cursor { position, replay_to: Some(Offset(3)), ..head }];
    let mut reader = world.read("a.>", Start::Replay(Replay::Values, Cursors::new(&resumed)));
    world.node.lease.set(Time(u64::MAX));
    for _ in 0..3 {
        world.node.advance(Duration::from_millis(100));
        reader.read(&mut world.node);
    }
    world.publish(["a.2.1"]);
    reader.read(&mut world.node);
    assert_eq!(reader.numbers(), [2, 4]);
}

#[test]
fn resumed_replay_of_recent_messages_reports_those_that_were_evicted() {
    let mut world = World::new(vec![class("a.>", 1, Overflow::Gap, 2)], 4096);
    world.publish(["a.1.1"; 4]);
    for text in TEXTS {
        let head = world.read(text, Start::New).cursors.into_values().next().unwrap();
        let position = Position { offset: Offset(1), ..head.position };
        let resumed = [Cursor { position, replay_to: Some(Offset(4)), ..head }];
        let reader = world.read(text, Start::Replay(Replay::Recent(4), Cursors::new(&resumed)));
        assert_eq!((reader.numbers(), reader.gaps.len()), (vec![3, 4], 1), "{text}");
    }
}

/// Reads what a member of a group gets, and lets it leave.
fn read_group(world: &mut World) -> Subscriber {
    let mut member = world.subscribe("a.1.1", Start::Group("g"));
    for _ in 0..5 {
        world.node.advance(Duration::from_millis(100));
        member.read(&mut world.node);
    }
    member.peer.send(&mut world.node, &Payload::bye(CloseCode::Normal));
    world.node.advance(Duration::from_millis(500));
    member
}

#[test]
fn group_that_has_got_no_message_yet_gets_a_gap_for_evicted_ones() {
    let mut world = World::new(vec![class("a.>", 1, Overflow::Gap, 1)], 4096);
    assert!(read_group(&mut world).gaps.is_empty());
    world.publish(["a.1.1"; 3]);
    let member = read_group(&mut world);
    assert_eq!((member.numbers(), member.gaps), (vec![3], vec![(0, 2, GapReason::Overflow)]));
}

#[test]
fn lanes_that_a_group_has_not_stored_get_a_gap_however_late_their_progress_is_read() {
    let classes = vec![class("a.>", 1, Overflow::Gap, 1)];
    let mut world = World::new(classes.clone(), 1);
    let read = |world: &mut World| {
        let mut member = world.subscribe("a.>", Start::Group("g"));
        for _ in 0..20 {
            world.node.advance(Duration::from_millis(100));
            member.read(&mut world.node);
        }
        member.peer.send(&mut world.node, &Payload::bye(CloseCode::Normal));
        world.node.advance(Duration::from_millis(500));
        member
    };
    let publish_as_node = |world: &mut World, messages| {
        let call = Call { sender: CallSender::Node, token: "".into(), request: request("", messages) };
        let mut admin = world.node.mailbox_of(ADMIN);
        admin.send_to_shard(0, ShardCommand::Call(1, Box::new(call)));
        admin.flush();
        world.node.run();
        assert!(admin.receive::<AdminCommand>().is_some());
        admin.drained();
    };
    let lanes = progress_topics(&example_class_set(classes), "g", "a.>").unwrap();
    // Reading these takes many turns, in which the group already claims its lanes.
    let delay =
        |number| CallMessage { body: b"?".into(), ..CallMessage::deletion(format!("{}x{number}", lanes[0])) };
    publish_as_node(&mut world, (0..200).map(delay).collect());
    read(&mut world);
    // This is what a power loss leaves if only the first lane of a new group was stored.
    publish_as_node(
        &mut world,
        lanes[1..].iter().map(|topic| CallMessage::deletion(topic.to_string())).collect(),
    );
    assert_eq!(world.node.stat(Stat::Values), 200 + 1);

    let topics = || (0..200).map(|number| format!("a.{number}"));
    world.publish(topics().chain(topics()));
    let member = read(&mut world);
    assert_eq!(member.messages.len(), 200);
    assert!(member.gaps.len() >= 24, "each lane has lost messages: {:?}", member.gaps);
}

#[test]
fn group_gets_a_gap_for_messages_that_a_change_of_the_classes_has_discarded() {
    let classes = vec![class("a.*.{id}", 2, Overflow::Gap, 1)];
    let mut world = World::new(classes.clone(), 4096);
    read_group(&mut world);
    world.publish(["a.1.1"]);
    let before = example_class_set(classes);
    let mut classes: Vec<Class> = before.iter().map(|(_, class)| class.clone()).collect();
    // Another key would merge the partitions.
    classes[0] = class("a.{id}.*", 2, Overflow::Gap, 1);
    let discard = [classes[0].pattern.clone()];
    // The partition of the progress goes on in its generation.
    world.node.set_classes(before.replaced_by(classes, &discard).unwrap().switched(Default::default()), 3);
    assert_eq!(read_group(&mut world).gaps, [(0, 0, GapReason::Generation)]);
}

#[test]
fn unused_group_expires_and_one_with_a_member_does_not() {
    let mut world = World::with(ShardConfig { group_expiry: Duration::from_secs(2), ..shard_config() });
    let mut member = world.subscribe("a", Start::Group("g"));
    (0..50).for_each(|_| world.node.advance(Duration::from_millis(100)));
    member.read(&mut world.node);
    assert_eq!(world.node.stat(Stat::Values), 1);
    member.peer.send(&mut world.node, &Payload::bye(CloseCode::Normal));
    (0..25).for_each(|_| world.node.advance(Duration::from_millis(100)));
    assert_eq!(world.node.stat(Stat::Values), 0);
}

#[test]
fn member_is_refused_if_the_progress_cannot_be_stored() {
    let mut world = World::with(ShardConfig { values_bytes_max: 0, ..shard_config() });
    assert_eq!(read_group(&mut world).refusal, Some(ErrorCode::ValuesFull as u16));
    assert_eq!(world.node.stat(Stat::Groups), 0);
}
