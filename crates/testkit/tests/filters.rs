//! R14: a filter delivers exactly what subscriptions to its topics would deliver.

mod beginnings;
mod bursts;
mod generations;
mod group_splits;
mod lanes;
mod ranges;
mod replays;
mod splits;

use crate::support::{Node, Peer, publish, subscribe};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_model::class::{Class, Overflow, Pattern, Retention};
use multibeam_node::config::LoopLimits;
use multibeam_random::Random;
use multibeam_testkit::sockets::Caps;
use multibeam_testkit::{example_class_set, example_classes, shard_config};
use multibeam_wire::limits::PARTS_MAX;
use multibeam_wire::{Cursor, Cursors, ErrorCode, GapReason, Payload, Position, Publish, Start};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

fn class(pattern: &str, partitions: u16, overflow: Overflow, messages: u32) -> Class {
    let retain = Retention { messages, bytes: 4 << 20, age: None, burst: Duration::ZERO };
    Class {
        pattern: Pattern::new(pattern).unwrap(),
        partitions,
        overflow,
        retain,
        ..example_classes().remove(0)
    }
}

/// A node with a client that publishes.
struct World {
    node: Node,
    publisher: Peer,
    published: u64,
}

impl World {
    fn new(classes: Vec<Class>, scan_step: u32) -> Self {
        let classes = Arc::new(example_class_set(classes));
        Self::with(ShardConfig { classes, scan_step, ..shard_config() })
    }

    fn with(config: ShardConfig) -> Self {
        let caps = Caps { rx_bytes: 1 << 20, tx_bytes: 1 << 20, ..Caps::default() };
        let mut node = Node::new(config, LoopLimits::default(), caps);
        Self { publisher: node.client(), node, published: 0 }
    }

    /// Publishes a message to each topic, with its number as its body. All are stored in one turn if they
    /// fit.
    fn publish<T: AsRef<str>>(&mut self, topics: impl IntoIterator<Item = T>) {
        let mut bytes = Vec::new();
        for topic in topics {
            self.published += 1;
            bytes.extend(self.publisher.raw.encode(&publish(
                self.published,
                topic.as_ref(),
                &self.published.to_be_bytes(),
            )));
        }
        self.publisher.send_raw(&mut self.node, &bytes);
        assert!(self.publisher.receive(&mut self.node).iter().all(|frame| frame == "Ack"));
    }

    fn subscribe(&mut self, text: &str, start: Start<'_>) -> Subscriber {
        let mut subscriber = Subscriber::new(&mut self.node, text);
        subscriber.peer.send(&mut self.node, &subscribe(1, text, start));
        subscriber
    }

    fn read(&mut self, text: &str, start: Start<'_>) -> Subscriber {
        let mut subscriber = self.subscribe(text, start);
        subscriber.read(&mut self.node);
        subscriber
    }
}

/// A client with one subscription, which checks that the positions of its frames form a chain.
struct Subscriber {
    peer: Peer,
    text: String,
    /// By channel.
    cursors: BTreeMap<u32, Cursor>,
    /// Topic and number.
    messages: Vec<(String, u64)>,
    /// The offsets before and at the end of each gap. A message that replaces others counts as one.
    gaps: Vec<(u64, u64, GapReason)>,
    refusal: Option<u16>,
}

impl Subscriber {
    fn new(node: &mut Node, text: &str) -> Self {
        let mut peer = node.client();
        peer.raw.ack = None;
        Self {
            peer,
            text: text.to_owned(),
            cursors: BTreeMap::new(),
            messages: Vec::new(),
            gaps: Vec::new(),
            refusal: None,
        }
    }

    fn read(&mut self, node: &mut Node) {
        while self.read_once(node) {}
    }

    /// Takes what the node has sent, and acknowledges it. Returns whether there was anything.
    fn read_once(&mut self, node: &mut Node) -> bool {
        let bytes = node.sockets.borrow_mut().pull(self.peer.socket, usize::MAX);
        self.peer.raw.push(&bytes);
        while let Some(frame) = self.peer.raw.next_frame().unwrap() {
            let mut advance = |channel: u32, to: Position| {
                let before = std::mem::replace(&mut self.cursors.get_mut(&channel).unwrap().position, to);
                assert!(before < to, "{to} after {before}");
                before
            };
            #[expect(clippy::wildcard_enum_match_arm, reason = "no other frame is expected")]
            match frame.payload {
                Payload::Subscribed(multibeam_wire::Subscribed { parts, .. }) | Payload::Parts(parts) => {
                    self.cursors.extend(parts.iter().map(|part| {
                        (
                            part.channel.0,
                            Cursor { partition: part.partition, position: part.from, replay_to: None },
                        )
                    }));
                }
                Payload::Delivery(delivery) => {
                    let before = advance(delivery.channel.0, delivery.position).offset;
                    assert!(
                        delivery.prev <= before || delivery.skipped,
                        "{delivery:?} after {before:?} without a gap"
                    );
                    self.gaps.extend(delivery.skipped.then_some((
                        before.0,
                        delivery.prev.0,
                        GapReason::Conflated,
                    )));
                    self.messages.push((
                        delivery.topic.unwrap_or(&self.text).to_owned(),
                        u64::from_be_bytes(delivery.body.try_into().unwrap()),
                    ));
                }
                Payload::Gap(gap) => {
                    assert_eq!(advance(gap.channel.0, gap.to), gap.from);
                    self.gaps.push((gap.from.offset.0, gap.through.unwrap_or(gap.to.offset).0, gap.reason));
                }
                Payload::Progress(progress) => _ = advance(progress.channel.0, progress.to),
                Payload::Error(refusal) => self.refusal = Some(refusal.code),
                Payload::Ack | Payload::Heartbeat | Payload::GoAway(_) => {}
                other => panic!("{other:?}"),
            }
        }
        self.peer.send(node, &Payload::Ack);
        !bytes.is_empty()
    }

    /// Subscribes again on another connection, after the cursors of this one.
    fn resume(mut self, world: &mut World) -> Self {
        self.peer.send(&mut world.node, &Payload::bye(multibeam_wire::CloseCode::Normal));
        let mut cursors: Vec<Cursor> = self.cursors.into_values().collect();
        cursors.sort_by_key(|cursor| cursor.partition);
        let (earlier, last) = cursors.split_at(cursors.len().saturating_sub(PARTS_MAX));
        let mut next = Self::new(&mut world.node, &self.text);
        earlier
            .chunks(PARTS_MAX)
            .for_each(|cursors| next.peer.send(&mut world.node, &Payload::Cursors(Cursors::new(cursors))));
        next.peer.send(&mut world.node, &subscribe(1, &self.text, Start::AfterEach(Cursors::new(last))));
        next.read(&mut world.node);
        next
    }

    fn numbers(&self) -> Vec<u64> {
        self.messages.iter().map(|(_, number)| *number).collect()
    }
}

fn prices(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|number| format!("price.{number}"))
}

/// There is one partition, so the number of a message is its offset.
#[test]
fn filter_equals_its_topics_from_any_start() {
    for seed in 0..24 {
        let mut random = Random::new(seed);
        let (overflow, retained) = (
            [Overflow::Gap, Overflow::Conflate, Overflow::Disconnect][seed as usize % 3],
            [1, 3, 40][random.below(3) as usize],
        );
        // The smaller step makes the filter wide, and its pages short.
        let mut world = World::new(vec![class("t.>", 1, overflow, retained)], [32, 4096][seed as usize % 2]);
        // Topics with low numbers are busy, and the others are quiet.
        let mut topic =
            || format!("t.{}.{}", ["a", "b"][random.below(2) as usize], 30 / (1 + random.below(30)));
        let published: Vec<String> = (0..700).map(|_| topic()).collect();
        published.chunks(100).for_each(|topics| world.publish(topics));
        let mut topics: Vec<&String> = published.iter().filter(|topic| topic.starts_with("t.a.")).collect();
        topics.sort();
        topics.dedup();
        let after = Position::new(3, random.below(700));
        let cursors = [Cursor { partition: 0, position: after, replay_to: None }];
        for (of_topic, of_filter) in [
            (Start::First, Start::First),
            (Start::Last, Start::Last),
            (Start::After(after), Start::AfterEach(Cursors::new(&cursors))),
        ] {
            let mut expected: Vec<u64> =
                topics.iter().flat_map(|topic| world.read(topic, of_topic).numbers()).collect();
            expected.sort_unstable();
            let filter = world.read("t.a.*", of_filter);
            assert_eq!(filter.numbers(), expected, "seed {seed}, {of_topic:?}");
            let is_lost = |number: &u64| {
                published[*number as usize - 1].starts_with("t.a.") && !expected.contains(number)
            };
            let lost: Vec<u64> = (after.offset.0 + 1..=700)
                .filter(|number| of_topic == Start::After(after) && is_lost(number))
                .collect();
            assert!(
                lost.iter().all(|lost| filter.gaps.iter().any(|(from, to, _)| from < lost && lost <= to)),
                "seed {seed}"
            );
            if of_topic == Start::First {
                let is_anything_gone = (1..=700).any(|number| is_lost(&number));
                assert_eq!(filter.gaps.len(), usize::from(is_anything_gone), "seed {seed}");
            } else {
                // No gap goes beyond the last message that is lost.
                assert_eq!(filter.gaps.last().map(|(_, to, _)| to), lost.last(), "seed {seed}, {of_topic:?}");
            }
            for (.., reason) in &filter.gaps {
                assert_eq!(*reason == GapReason::Conflated, overflow == Overflow::Conflate);
            }
        }
    }
}

#[test]
fn topics_do_not_conflate_each_other() {
    let mut world = World::new(vec![class("price.*", 2, Overflow::Conflate, 1)], 4096);
    let mut live = world.read("price.*", Start::New);
    // That is more than the log of the filter holds.
    world.publish(prices(2_000));
    live.read(&mut world.node);
    for subscriber in [live, world.read("price.*", Start::First), world.read("price.*", Start::Last)] {
        assert_eq!((subscriber.messages.len(), subscriber.gaps), (2_000, vec![]));
    }
}

#[test]
fn busy_topic_does_not_displace_a_quiet_one() {
    let mut world = World::new(vec![class("alarm.*", 1, Overflow::Gap, 1024)], 4096);
    let away = world.read("alarm.*", Start::New);
    world.publish(std::iter::once("alarm.fire").chain(["alarm.test"; 1_100]));
    let first = world.read("alarm.*", Start::First);
    assert_eq!((&first.messages[0], first.messages.len()), (&("alarm.fire".to_owned(), 1), 1_025));
    assert_eq!(first.gaps, [(1, 77, GapReason::Overflow)]);
    let back = away.resume(&mut world);
    assert_eq!((back.messages, back.gaps), (first.messages, vec![(1, 77, GapReason::Overflow)]));
}

#[test]
fn losses_of_other_topics_are_no_gap() {
    for scan_step in [16, 4096] {
        let mut world = World::new(vec![class("t.>", 1, Overflow::Gap, 2)], scan_step);
        let away = world.read("t.*.quiet", Start::New);
        world.publish((0..900).map(|number| {
            if number % 100 == 0 { format!("t.{number}.quiet") } else { "t.1.busy".to_owned() }
        }));
        let back = away.resume(&mut world);
        assert_eq!((back.messages.len(), back.gaps), (9, vec![]));
    }
}

#[test]
fn messages_that_are_evicted_during_a_replay_are_a_gap() {
    for (topics, scan_step) in [(2, 64), (20, 64)] {
        let mut world = World::new(vec![class("price.*", 1, Overflow::Gap, 100)], scan_step);
        (0..100).for_each(|_| world.publish(prices(topics)));
        let mut slow = Subscriber::new(&mut world.node, "price.*");
        slow.peer.raw.window = 16;
        slow.peer.send(&mut world.node, &subscribe(1, "price.*", Start::First));
        slow.read_once(&mut world.node);
        (0..50).for_each(|_| world.publish(prices(topics)));
        slow.read(&mut world.node);
        let [(from, to, GapReason::Overflow)] = slow.gaps[..] else { panic!("{:?}", slow.gaps) };
        assert_eq!(to, 50 * topics as u64);
        assert!(slow.numbers().into_iter().eq((1..=from).chain(to + 1..=world.published)));
    }
}

/// The busy topic evicts only what the subscriber has got, and the other one has evicted its messages before
/// the replay.
#[test]
fn evictions_that_a_replay_has_passed_are_no_gap() {
    let mut world = World::new(vec![class("price.*", 1, Overflow::Gap, 100)], 64);
    world.publish(["price.busy"; 100]);
    world.publish(["price.quiet"; 100]);
    world.publish(["price.earlier"; 200]);
    let mut slow = Subscriber::new(&mut world.node, "price.*");
    slow.peer.raw.window = 16;
    slow.peer.send(&mut world.node, &subscribe(1, "price.*", Start::First));
    slow.read_once(&mut world.node);
    world.publish(["price.busy"]);
    slow.read(&mut world.node);
    let opening_gap = (200, 300, GapReason::Overflow);
    assert_eq!((slow.messages.len(), slow.gaps), (301, vec![opening_gap]));
}

#[test]
fn long_page_does_not_hold_up_the_catch_up_of_another_subscription() {
    let mut world = World::new(vec![class("price.*", 1, Overflow::Gap, 1000)], 4096);
    world.publish(["price.gold"; 500]);
    world.publish(["alarm.fire"]);
    let mut slow = Subscriber::new(&mut world.node, "price.*");
    slow.peer.raw.window = 16;
    slow.peer.send(&mut world.node, &subscribe(1, "price.*", Start::First));
    let pages = world.node.stat(Stat::Pages);
    slow.peer.send(&mut world.node, &subscribe(2, "alarm.*", Start::First));
    assert_eq!((pages, world.node.stat(Stat::Pages)), (1, 2));
}

#[test]
fn subscribers_at_the_same_position_share_their_pages() {
    let mut world = World::new(vec![class("price.*", 1, Overflow::Conflate, 1)], 4096);
    let mut subscribers: Vec<Subscriber> = (0..50).map(|_| world.read("price.*", Start::New)).collect();
    let set_windows = |subscribers: &mut [Subscriber], node: &mut Node, window| {
        for Subscriber { peer, .. } in subscribers {
            peer.raw.window = window;
            let bytes = peer.raw.encode(&Payload::WindowUpdate);
            peer.push(node, &bytes);
        }
        node.run();
    };
    set_windows(&mut subscribers, &mut world.node, 0);
    // That is more than the log of the filter holds.
    world.publish(prices(320));
    set_windows(&mut subscribers, &mut world.node, 4096);
    subscribers.iter_mut().for_each(|subscriber| subscriber.read(&mut world.node));
    assert!(subscribers.iter().all(|subscriber| subscriber.messages.len() == 320));
    assert_eq!(world.node.stat(Stat::Pages), 1);
}

#[test]
fn gap_for_an_expired_last_message_covers_no_retained_one() {
    let mut world = World::new(Vec::new(), 4096);
    world.publish(["alarm.b"]);
    world.published += 1;
    world.publisher.send(
        &mut world.node,
        &Payload::Publish(Publish { ttl_ms: Some(50), ..Publish::new(2, "alarm.a", b"") }),
    );
    world.publish(["alarm.b"]);
    world.node.advance(std::time::Duration::from_millis(100));
    let last = world.read("alarm.*", Start::Last);
    assert_eq!((last.numbers(), last.gaps), (vec![3], vec![(1, 2, GapReason::Expired)]));
}

#[test]
fn filter_covers_the_topics_of_users() {
    let mut world = World::new(Vec::new(), 4096);
    world.publish(["user.42.msg", "user.43.msg", "user.42.typing"]);
    for (filter, expected) in [("user.42.>", &[1, 3][..]), ("user.*.msg", &[1, 2]), (">", &[1, 2, 3])] {
        let mut numbers = world.read(filter, Start::First).numbers();
        numbers.sort_unstable();
        assert_eq!(numbers, expected, "{filter}");
    }
    assert_eq!(world.read("$.>", Start::First).refusal, Some(ErrorCode::TopicReserved as u16));
}

#[test]
fn filter_with_a_fixed_key_opens_one_log() {
    let mut world = World::new(vec![class("chat.{room}.>", 32, Overflow::Gap, 10)], 4096);
    let before = world.node.stat(Stat::Subscriptions);
    assert_eq!(world.read("chat.7.>", Start::New).cursors.len(), 1);
    // The client also has the system subscription.
    assert_eq!(world.node.stat(Stat::Subscriptions), before + 2);
}

#[test]
fn filter_for_everything_works_with_the_most_partitions() {
    let classes = (0..15).map(|number| class(&format!("c{number}.*"), 1024, Overflow::Gap, 10));
    let mut world = World::new(classes.collect(), 4096);
    let topics = || (0..300).map(|number| format!("c{}.{number}", number % 15));
    world.publish(topics());
    let first = world.read(">", Start::First);
    assert_eq!((first.cursors.len(), first.messages.len()), (15 * 1024 + 210, 300));
    world.publish(topics());
    let back = first.resume(&mut world);
    assert_eq!((back.messages.len(), back.gaps), (300, vec![]));
}

/// The message is copied for a few of the filters. The others find it in a page.
#[test]
fn large_message_reaches_many_filters_without_a_copy_for_each() {
    let mut world = World::new(vec![class("chat.>", 1, Overflow::Gap, 10)], 4096);
    let mut subscriber = world.node.client();
    subscriber.raw.ack = None;
    for number in 1..64 {
        let segments = (0..6).map(|at| if number >> at & 1 == 1 { "*" } else { "a" });
        let filter = format!("chat.{}", segments.collect::<Vec<_>>().join("."));
        subscriber.send(&mut world.node, &subscribe(number, &filter, Start::New));
    }
    subscriber.receive(&mut world.node);
    world.publisher.send(&mut world.node, &publish(1, "chat.a.a.a.a.a.a", &vec![7; 30_000]));
    assert!(
        world.node.stat(Stat::MessageBytes) < 12 * 30_000,
        "{} bytes",
        world.node.stat(Stat::MessageBytes)
    );
    let mut received = Vec::new();
    for _ in 0..64 {
        received.extend(subscriber.receive(&mut world.node));
        subscriber.send(&mut world.node, &Payload::Ack);
    }
    assert_eq!(received.iter().filter(|frame| frame.starts_with("Delivery")).count(), 63);
}

#[test]
fn clients_that_do_not_read_keep_nobody_from_catching_up() {
    let mut world = World::new(vec![class("price.*", 1, Overflow::Gap, 1)], 4096);
    for (number, topic) in (1..).zip(prices(3)) {
        world.publisher.send(&mut world.node, &publish(number, &topic, &vec![7; 60_000]));
    }
    let stalled = |_| {
        let mut peer = world.node.client();
        peer.raw.window = 0;
        peer.send(&mut world.node, &subscribe(1, "price.*", Start::First));
        peer
    };
    // Their pages exceed the budget, so that the page of the first one is dropped.
    let mut peers: Vec<Peer> = (0..400).map(stalled).collect();
    let pages = world.node.stat(Stat::Pages);
    assert_eq!(pages, 400);
    peers[0].raw.window = u16::MAX;
    peers[0].send(&mut world.node, &Payload::WindowUpdate);
    assert_eq!(
        peers[0].receive(&mut world.node).iter().filter(|frame| frame.starts_with("Delivery")).count(),
        3
    );
    assert_eq!(world.node.stat(Stat::Pages), pages + 2);
}
