use super::*;
use crate::history::{End, Facts};
use crate::oracles::fixture::{self, PARTITION, at, id};
use crate::oracles::{p2_order, p3_gaps};
use crate::plan::ClassPlan;
use ChannelEvent::{Began, Moved, Page, RecoveryFailed};

const fn channel(event: ChannelEvent) -> What {
    What::Channel { subscription: 0, topic: 0, event }
}

/// The publish with this number, at the offset with the same number.
fn message(number: u64) -> Received {
    Received { position: at(number), publish: Some(id(number)), gap_from: None }
}

fn received(number: u64) -> ChannelEvent {
    ChannelEvent::Received(message(number))
}

/// The oracles that fail if a subscriber observes this, after three messages were stored in a topic that
/// retains `retained` of them.
fn failed(retained: u32, events: impl IntoIterator<Item = ChannelEvent>) -> Vec<String> {
    let mut plan = fixture::plan();
    plan.node.classes = vec![ClassPlan::new(">", 1, retained)];
    let publishes = (1..=3).flat_map(|number| {
        [
            What::Invoke { publish: id(number), topics: vec![0], ttl_ms: None, bytes: 1 },
            What::Ended { publish: id(number), end: End::Stored, receipts: vec![(PARTITION, at(number))] },
        ]
    });
    let events =
        std::iter::once(channel(Began(at(0)))).chain(publishes).chain(events.into_iter().map(channel));
    let history = fixture::history(events);
    let history = translate(&history);
    let facts = Facts::default();
    let failures = [p2_order::check(&plan, &history, &facts), p3_gaps::check(&plan, &history, &facts)];
    failures.into_iter().flatten().map(|failure| failure.oracle).collect()
}

const NONE: [&str; 0] = [];

#[test]
fn each_message_has_to_arrive_once() {
    assert_eq!(failed(3, [1, 2, 3].map(received)), NONE);
    assert_eq!(failed(3, [1, 2, 2, 3].map(received)), ["P2"]);
    assert_eq!(failed(3, [1, 3].map(received)), ["P3"]);
    assert_eq!(failed(3, [1, 2].map(received)), ["P3"]);
}

#[test]
fn recovery_may_fail_only_for_messages_that_are_gone() {
    let events = || [RecoveryFailed { from: at(0), to: at(2) }, received(3)];
    assert_eq!(failed(1, events()), NONE);
    assert_eq!(failed(2, events()), ["P3"]);
    let needless = [received(1), RecoveryFailed { from: at(1), to: at(1) }, received(2), received(3)];
    assert_eq!(failed(3, needless), ["P2"]);
}

#[test]
fn reply_that_passes_messages_without_a_failed_recovery_is_a_silent_gap() {
    assert_eq!(failed(1, [Moved(at(2)), received(3)]), ["P3"]);
}

#[test]
fn tag_for_a_gap_needs_a_class_that_conflates() {
    let tagged = Received { gap_from: Some(at(0)), ..message(3) };
    assert_eq!(failed(1, [ChannelEvent::Received(tagged)]), ["P3"]);
}

#[test]
fn each_page_has_to_continue_at_its_own_position() {
    let with_pages = |pages: &[(u64, &[u64])]| {
        let page = |(since, numbers): &(u64, &[u64])| Page {
            since: Some(at(*since)),
            messages: numbers.iter().copied().map(message).collect(),
        };
        failed(3, [1, 2, 3].map(received).into_iter().chain(pages.iter().map(page)))
    };
    assert_eq!(with_pages(&[(0, &[1]), (2, &[3]), (0, &[1, 2])]), NONE);
    assert_eq!(with_pages(&[(0, &[1, 3])]), ["P3"]);
    assert_eq!(with_pages(&[(1, &[1, 2])]), ["P2"]);
}

#[test]
fn position_has_the_partition_of_its_generation() {
    let known = [((0, Position::new(1, 5)), 7), ((0, Position::new(3, 5)), 9), ((1, Position::new(4, 1)), 2)];
    let partitions = Partitions(known.into());
    let found = [(1, 0), (1, 9), (2, 0), (3, 0), (4, 1)]
        .map(|(generation, offset)| partitions.at(0, Position::new(generation, offset)));
    assert_eq!(found, [7, 7, 7, 9, 9]);
}
