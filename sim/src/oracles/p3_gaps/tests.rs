use super::*;
use crate::history::{End, Fact, Period};
use crate::oracles::fixture::{self, PARTITION, at, delivered, gap, history, id, publishes, subscribe};
use crate::plan::OverflowPlan;

fn failure(plan: &Plan, what: impl IntoIterator<Item = What>) -> Option<Failure> {
    failure_with(plan, &Facts::default(), what)
}

fn failure_with(plan: &Plan, facts: &Facts, what: impl IntoIterator<Item = What>) -> Option<Failure> {
    let what = subscribe(0).into_iter().chain(subscribe(1)).chain(publishes(3)).chain(what);
    check(plan, &history(what), facts).pop()
}

fn fails(what: impl IntoIterator<Item = What>) -> bool {
    failure(&fixture::plan(), what).is_some()
}

fn all(subscription: usize) -> [What; 3] {
    [1, 2, 3].map(|number| delivered(subscription, number, number))
}

fn gap_for(reason: GapReason) -> What {
    let from = at(1);
    let to = at(2);
    What::Gap { subscription: 1, partition: PARTITION, from, to, reason: Some(reason) }
}

/// The second subscription misses the second message.
fn missed(reason: GapReason) -> Vec<What> {
    let own = [delivered(1, 1, 1), gap_for(reason), delivered(1, 3, 3)];
    all(0).into_iter().chain(own).collect()
}

#[test]
fn all_messages_or_gap_pass() {
    assert!(!fails(all(0).into_iter().chain(all(1))));
    assert!(!fails(missed(GapReason::Overflow)));
}

#[test]
fn missing_message_of_other_subscription_fails() {
    assert!(fails(all(0).into_iter().chain([delivered(1, 1, 1), delivered(1, 3, 3)])));
    assert!(fails(all(0).into_iter().chain([delivered(1, 2, 2), delivered(1, 3, 3)])));
}

#[test]
fn missing_acknowledged_message_fails() {
    let two = |subscription| [delivered(subscription, 1, 1), delivered(subscription, 3, 3)];
    assert!(fails(two(0).into_iter().chain(two(1))));
}

#[test]
fn missing_message_with_receipt_fails() {
    let receipts = vec![(PARTITION, at(2))];
    let receipt = What::Ended { publish: id(2), end: End::Stored, receipts };
    let two = |subscription| [delivered(subscription, 1, 1), delivered(subscription, 3, 3)];
    let found = failure(&fixture::plan(), [receipt].into_iter().chain(two(0)).chain(two(1)));
    assert!(found.is_some_and(|found| found.detail.contains("without a gap for")));
}

#[test]
fn gap_before_missing_message_fails() {
    assert!(fails(all(0).into_iter().chain([gap(1, 0, 1), delivered(1, 2, 2)])));
}

#[test]
fn message_between_last_position_and_gap_fails() {
    assert!(fails(all(0).into_iter().chain([delivered(1, 1, 1), gap(1, 2, 3)])));
}

#[test]
fn gap_without_reason_fails() {
    let from = at(0);
    let to = at(3);
    let silent = What::Gap { subscription: 1, partition: PARTITION, from, to, reason: None };
    assert!(fails(all(0).into_iter().chain([silent])));
}

#[test]
fn new_generation_without_gap_fails() {
    let position = Position::new(2, 1);
    let fresh =
        What::Delivered { subscription: 1, topic: Some(0), partition: PARTITION, position, publish: None };
    assert!(fails(all(0).into_iter().chain(all(1)).chain([fresh])));
}

#[test]
fn resume_past_undelivered_message_fails() {
    let resume = |offset| What::Subscribe {
        subscription: 1,
        target: Target::Topic(0),
        after: Some(Places::from([(PARTITION, at(offset))])),
        start: StartPlan::New,
    };
    assert!(!fails(all(0).into_iter().chain([
        delivered(1, 1, 1),
        resume(1),
        delivered(1, 2, 2),
        delivered(1, 3, 3)
    ])));
    assert!(fails(all(0).into_iter().chain([delivered(1, 1, 1), resume(2), delivered(1, 3, 3)])));
}

/// The third message was lost with its partition, and the position in the parent has a higher offset.
#[test]
fn gap_in_parent_counts_for_child_that_a_restore_has_removed() {
    let plan = fixture::plan();
    let undone = Facts::default();
    undone.record(Fact::SplitUndone { partition: PARTITION }, Period::at(0));
    undone.record(Fact::SplitUndone { partition: PARTITION + 1 }, Period::at(0));
    undone.record(Fact::DisksRestored, Period::at(0));
    let fails = |facts: &Facts, has_gap: bool| {
        let to = Position::new(at(0).generation.0 + 1, 0);
        let reason = Some(GapReason::Generation);
        let gap = What::Gap { subscription: 1, partition: PARTITION + 1, from: at(9), to, reason };
        let own = [delivered(1, 1, 1), delivered(1, 2, 2)].into_iter().chain(has_gap.then_some(gap));
        failure_with(&plan, facts, all(0).into_iter().chain(own)).is_some()
    };
    assert!(!fails(&undone, true));
    assert!(fails(&undone, false));
    assert!(fails(&Facts::default(), true));

    let only_child = Facts::default();
    only_child.record(Fact::SplitUndone { partition: PARTITION }, Period::at(0));
    only_child.record(Fact::DisksRestored, Period::at(0));
    assert!(fails(&only_child, true), "the gap is in a partition that had no part in a split");
}

/// The gap for the second message was in the partition where the topic was before.
#[test]
fn gap_counts_after_topic_has_moved_and_client_has_resumed() {
    let plan = fixture::plan();
    let moved = PARTITION + 1;
    let facts = Facts::default();
    facts.record(Fact::TopicMoved { topic: 0, from: PARTITION, to: moved }, Period::at(0));
    let fresh = Position::new(at(0).generation.0 + 1, 0);
    let rest = |subscription, after: Places| {
        let reason = Some(GapReason::Generation);
        let target = Target::Topic(0);
        [
            What::Gap { subscription, partition: moved, from: at(3), to: fresh, reason },
            What::Subscribe { subscription, target, after: Some(after), start: StartPlan::New },
        ]
    };
    let resumed = |own: Vec<What>| {
        let after = Places::from([(moved, fresh)]);
        failure_with(&plan, &facts, all(0).into_iter().chain(own).chain(rest(1, after)))
    };
    let gap = gap_for(GapReason::Overflow);
    assert!(resumed(vec![delivered(1, 1, 1), gap, delivered(1, 3, 3)]).is_none());
    assert!(resumed(vec![delivered(1, 1, 1), delivered(1, 3, 3)]).is_some());
}

#[test]
fn conflation_of_newest_message_or_other_class_fails() {
    assert!(fails(missed(GapReason::Conflated)));
    let mut plan = fixture::plan();
    plan.node.classes[0].overflow = OverflowPlan::Conflate;
    assert!(failure(&plan, missed(GapReason::Conflated)).is_none());
    let from = at(1);
    let to = at(3);
    let newest =
        What::Gap { subscription: 1, partition: PARTITION, from, to, reason: Some(GapReason::Conflated) };
    assert!(failure(&plan, all(0).into_iter().chain([delivered(1, 1, 1), newest])).is_some());
}

#[test]
fn expiry_without_time_to_live_fails() {
    assert!(fails(missed(GapReason::Expired)));
}

/// The clocks of two clients differ by up to two steps (seed 107).
#[test]
fn early_expiry_fails() {
    let told = |at_us| {
        let publishes = [1, 2, 3].map(|number| What::Invoke {
            publish: id(number),
            topics: vec![0],
            ttl_ms: Some(20),
            bytes: 1,
        });
        let all =
            subscribe(0).into_iter().chain(subscribe(1)).chain(publishes).chain(missed(GapReason::Expired));
        let mut history = history(all);
        for entry in &mut history {
            entry.time_us = if matches!(entry.what, What::Gap { .. }) { at_us } else { 0 };
        }
        check(&fixture::plan(), &history, &Facts::default()).len()
    };
    assert_eq!((told(9_999), told(10_000)), (1, 0));
}

#[test]
fn eviction_of_retained_message_fails() {
    let mut plan = fixture::plan();
    plan.node.messages_bytes_max = 1 << 30;
    assert!(failure(&plan, missed(GapReason::Overflow)).is_none(), "it keeps one message");
    plan.node.classes[0].messages = 8;
    assert!(failure(&plan, missed(GapReason::Overflow)).is_some());
    plan.node.classes[0].bytes = 100;
    assert!(failure(&plan, missed(GapReason::Overflow)).is_none(), "it keeps 100 bytes");
}

#[test]
fn small_budget_anomalies_an_eviction_only_if_it_was_full() {
    let mut plan = fixture::plan();
    plan.node.messages_bytes_max = 12_000;
    plan.node.classes[0].messages = 8;
    assert!(failure(&plan, missed(GapReason::Overflow)).is_some());
    let facts = Facts::default();
    facts.record(Fact::MessageBudgetFull { partition: PARTITION }, Period::at(10));
    assert!(failure_with(&plan, &facts, missed(GapReason::Overflow)).is_none());
}

#[test]
fn sending_expired_message_fails() {
    let publish = id(9);
    let failures = |after_us| {
        let asked = What::Invoke { publish, topics: vec![0], ttl_ms: Some(100), bytes: 1 };
        let ended = What::Ended { publish, end: End::Stored, receipts: Vec::new() };
        let mut history = history([asked, ended, What::Sent { publish, after_us }]);
        history[1].time_us = 50_000;
        let mut plan = fixture::plan();
        plan.cluster.nodes = 1;
        check(&plan, &history, &Facts::default()).len()
    };
    assert_eq!(failures(150_000), 0);
    assert_eq!(failures(160_000), 1);
}
