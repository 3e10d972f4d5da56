//! Handwritten histories with splits, checked by all oracles in the way of a run.
//!
//! ```text
//!  offset    1    2  │  3
//!  parent   a:1  b:2 │ b:4      The numbers are those of the publishes.
//!  child    a:1      │ a:3
//!                   seal
//! ```

use super::*;
use crate::history::{History, Places, What};
use crate::oracles::fixture::{self, PARTITION as PARENT, at, history, id};
use crate::plan::{ClassChange, Settings, StartPlan, Target};
use multibeam_model::class::ClassSet;
use multibeam_wire::GapReason;

/// The indexes of the topics.
const A: usize = 0;
const B: usize = 1;

/// The time of all changes, which is later than all events.
const SWITCH: Period = Period::at(1_000);

struct Run {
    plan: Plan,
    classes: ClassSet,
    history: History,
}

impl Run {
    /// A stress plan whose only class retains all messages.
    fn new() -> Self {
        let mut plan = fixture::plan();
        plan.node.classes[0].messages = 100;
        Self { classes: ClassSet::clone(&plan.node.class_set()), plan, history: History::new(1, false) }
    }

    /// The run of the drawing, and its child.
    fn split() -> (Self, u32) {
        let mut run = Self::new();
        let child = run.change(ClassChange::OwnClass, 2);
        assert_ne!(child, PARENT);
        (run, child)
    }

    /// Changes the class of the topic `a` with a seal at this offset, and returns its new partition.
    fn change(&mut self, change: ClassChange, seal: u64) -> u32 {
        let mut classes = self.classes.configured().to_vec();
        let discard = change.apply("a", &mut classes);
        let planned = self.classes.replaced_by(classes, &discard).unwrap();
        let parents = planned.plan().into_iter().flat_map(|plan| plan.parents());
        let next = planned.switched(parents.map(|parent| (*parent, at(seal))).collect());
        self.history.note_classes(&self.plan.workload.topics, &self.classes, &next, SWITCH);
        self.classes = next;
        self.classes.partition_of("a").number()
    }

    fn in_production(mut self) -> Self {
        self.plan.settings = Some(Settings::default());
        self
    }

    /// The oracles that fail if a filter begins, the messages of the drawing are stored, and `events` follow.
    fn failed(&self, child: u32, events: impl IntoIterator<Item = What>) -> Vec<String> {
        let stored = [(1, A, PARENT, 1), (2, B, PARENT, 2), (3, A, child, 3), (4, B, PARENT, 3)];
        let stored = stored.into_iter().flat_map(|(number, topic, partition, offset)| {
            publish(number, topic, End::Stored, &[(partition, offset)])
        });
        let all = [subscribe(None), subscribed(&[(PARENT, 0)])].into_iter().chain(stored).chain(events);
        let entries = history(all);
        let entries = self.history.splits.borrow().rewrite(&self.plan.workload.topics, &entries);
        let failures = crate::oracles::check(&self.plan, &entries, &self.history.facts);
        // The harness shows these lines if a test fails.
        failures.iter().for_each(|failure| println!("{failure:?}"));
        failures.into_iter().map(|failure| failure.oracle).collect()
    }
}

fn places(offsets: &[(u32, u64)]) -> Places {
    offsets.iter().map(|(partition, offset)| (*partition, at(*offset))).collect()
}

fn publish(number: u64, topic: usize, end: End, receipts: &[(u32, u64)]) -> [What; 2] {
    [
        What::Invoke { publish: id(number), topics: vec![topic], ttl_ms: None, bytes: 1 },
        What::Ended { publish: id(number), end, receipts: places(receipts).into_iter().collect() },
    ]
}

fn subscribe(after: Option<&[(u32, u64)]>) -> What {
    let target = Target::Filter(">".to_owned());
    What::Subscribe { subscription: 0, target, after: after.map(places), start: StartPlan::New }
}

fn subscribed(from: &[(u32, u64)]) -> What {
    What::Subscribed { subscription: 0, from: places(from), head: places(from) }
}

fn got(number: u64, topic: usize, partition: u32, offset: u64) -> What {
    let publish = Some(id(number));
    What::Delivered { subscription: 0, topic: Some(topic), partition, position: at(offset), publish }
}

fn gap(partition: u32, from: u64, to: u64) -> What {
    What::Gap { subscription: 0, partition, from: at(from), to: at(to), reason: Some(GapReason::Overflow) }
}

/// What a filter receives if it keeps up with the publisher.
fn live(child: u32) -> Vec<What> {
    vec![
        got(1, A, PARENT, 1),
        got(2, B, PARENT, 2),
        subscribed(&[(PARENT, 2), (child, 2)]),
        got(3, A, child, 3),
        got(4, B, PARENT, 3),
    ]
}

/// What a filter receives if it has read nothing before the switch.
fn lagging(child: u32) -> Vec<What> {
    vec![
        subscribed(&[(PARENT, 0), (child, 0)]),
        got(1, A, child, 1),
        got(3, A, child, 3),
        got(2, B, PARENT, 2),
        got(4, B, PARENT, 3),
    ]
}

/// What a filter receives if a new process resumes with a cursor from before the switch.
fn resumed(child: u32) -> Vec<What> {
    vec![
        got(1, A, PARENT, 1),
        subscribe(Some(&[(PARENT, 1)])),
        subscribed(&[(PARENT, 1), (child, 1)]),
        got(2, B, PARENT, 2),
        got(3, A, child, 3),
        got(4, B, PARENT, 3),
    ]
}

#[test]
fn correct_histories_pass_without_an_anomaly() {
    for events in [live, lagging, resumed] {
        let (run, child) = Run::split();
        let run = run.in_production();
        assert!(run.failed(child, events(child)).is_empty());
        assert!(run.history.facts.uses().is_empty());
    }
}

#[test]
fn each_message_that_is_lost_across_a_split_is_reported() {
    let (run, child) = Run::split();
    for events in [live(child), lagging(child), resumed(child)] {
        for lost in events.iter().filter(|what| matches!(what, What::Delivered { .. })) {
            let others = events.iter().filter(|what| *what != lost).cloned();
            assert_eq!(run.failed(child, others), ["P3"], "{lost:?}");
        }
    }
}

#[test]
fn child_that_begins_at_the_seal_for_a_lagging_reader_is_reported() {
    let (run, child) = Run::split();
    let mut events = lagging(child);
    events.splice(..2, [subscribed(&[(PARENT, 0), (child, 2)])]);
    assert_eq!(run.failed(child, events), ["P3"]);
}

#[test]
fn message_that_the_child_delivers_again_is_reported() {
    let (run, child) = Run::split();
    for mut events in [live(child), resumed(child)] {
        events.insert(3, got(1, A, child, 1));
        assert_eq!(run.failed(child, events), ["P2", "P4"]);
    }
}

#[test]
fn retry_that_the_child_stores_again_is_reported() {
    let (run, child) = Run::split();
    assert_eq!(run.failed(child, live(child).into_iter().chain([got(1, A, child, 4)])), ["P4"]);
}

#[test]
fn message_of_the_child_that_overtakes_one_of_the_parent_is_reported() {
    let (run, child) = Run::split();
    let events = [got(3, A, child, 3), got(1, A, PARENT, 1), got(2, B, PARENT, 2), got(4, B, PARENT, 3)];
    assert_eq!(run.failed(child, events).first().map(String::as_str), Some("P2"));
}

#[test]
fn waiting_publishes_that_reach_the_child_out_of_order_are_reported() {
    let (run, child) = Run::split();
    let later = [publish(5, A, End::Stored, &[]), publish(6, A, End::Stored, &[])].concat();
    let events = [live(child), later, vec![got(6, A, child, 4), got(5, A, child, 5)]].concat();
    assert_eq!(run.failed(child, events), ["P2"]);
}

#[test]
fn message_that_the_parent_stores_after_its_seal_is_reported() {
    let (run, child) = Run::split();
    let events = [live(child), publish(5, A, End::Stored, &[]).to_vec(), vec![got(5, A, PARENT, 4)]].concat();
    assert_eq!(run.failed(child, events), ["P2"]);
}

#[test]
fn gap_for_a_message_that_has_moved_is_reported() {
    let (run, child) = Run::split();
    let mut in_child = lagging(child);
    in_child[1] = gap(child, 0, 1);
    let mut in_parent = live(child);
    in_parent[0] = gap(PARENT, 0, 1);
    assert_eq!(run.failed(child, in_child.clone()), ["P3"]);
    assert_eq!(run.failed(child, in_parent), ["P3"]);
    assert_eq!(run.in_production().failed(child, in_child), ["P3", "P14"]);
}

#[test]
fn eviction_in_the_parent_still_explains_its_gap_after_the_split() {
    let mut run = Run::new();
    run.history.facts.record(Fact::MessageBudgetFull { partition: PARENT }, Period::at(10));
    let child = run.change(ClassChange::OwnClass, 2);
    let mut events = live(child);
    events[0] = gap(PARENT, 0, 1);
    assert!(run.failed(child, events).is_empty());
}

#[test]
fn cursor_is_followed_through_two_splits_and_a_removal() {
    let (mut run, child) = Run::split();
    let grandchild = run.change(ClassChange::MorePartitions, 3);
    assert_ne!(grandchild, child);
    assert_eq!(run.change(ClassChange::Remove, 3), grandchild);
    let run = run.in_production();
    let mut events = resumed(grandchild);
    assert!(run.failed(child, events.clone()).is_empty());
    events.retain(|what| *what != got(3, A, grandchild, 3));
    assert_eq!(run.failed(child, events), ["P3"]);
}

#[test]
fn publish_that_a_change_refuses_is_reported() {
    for end in [End::NotStored, End::Unknown] {
        let (run, child) = Run::split();
        let events = live(child).into_iter().chain(publish(5, A, end, &[]));
        assert_eq!(run.in_production().failed(child, events), ["P14"]);
    }
}

#[test]
fn subscription_that_a_split_ends_is_reported() {
    let (run, _) = Run::split();
    let Run { plan, history: History { facts, .. }, .. } = run.in_production();
    let fails = |time_us| {
        let what = What::Refused { subscription: 0, error: "no memory".to_owned() };
        !check(&plan, &[Entry { time_us, what }], &facts).is_empty()
    };
    assert_eq!([0, 2_000, 2 * RESUMED_WITHIN_US].map(fails), [false, true, false]);
}

#[test]
fn disconnect_by_a_change_is_reported_unless_topics_began_empty() {
    let (run, _) = Run::split();
    let facts = &run.history.facts;
    assert!(find_forbidden_close(facts).is_none());
    facts.record(Fact::ClosedByClassChange, SWITCH);
    assert!(find_forbidden_close(facts).is_some());
    facts.record(Fact::TopicsBeganEmpty, SWITCH);
    assert!(find_forbidden_close(facts).is_none());
}

#[test]
fn cursor_may_drop_only_a_parent_that_has_none_of_its_topics() {
    let (run, child) = Run::split();
    let splits = run.history.splits.borrow();
    assert!(splits.has_passed_on(PARENT, &["a"]));
    assert!(!splits.has_passed_on(PARENT, &["a", "b"]));
    assert!(!splits.has_passed_on(child, &["b"]));
}

#[test]
fn cursor_may_drop_the_unused_partition_of_a_class_for_one_topic() {
    let (mut run, _) = Run::split();
    run.change(ClassChange::MorePartitions, 3);
    let used = run.classes.partition_of("a");
    let unused = run.classes.partitions().find(|it| it.class == used.class && *it != used).unwrap().number();
    assert!(!run.history.splits.borrow().has_passed_on(unused, &["a"]));
    run.change(ClassChange::MorePartitions, 4);
    let splits = run.history.splits.borrow();
    assert!(!splits.all[2].parents.contains_key(&unused));
    assert!(splits.has_passed_on(unused, &["a"]));
}

#[test]
fn topic_may_begin_empty_only_without_messages_or_with_discard() {
    let fails = |topic, other: Option<Fact>| {
        let Run { plan, history: History { facts, .. }, .. } = Run::new();
        facts.record(Fact::TopicMoved { topic, from: PARENT, to: PARENT + 1 }, SWITCH);
        other.into_iter().for_each(|fact| facts.record(fact, Period::at(10)));
        !check(&plan, &history(publish(1, A, End::Stored, &[])), &facts).is_empty()
    };
    assert!(fails(A, None));
    assert!(!fails(B, None));
    assert!(!fails(A, Some(Fact::DiscardAllowed)));
    assert!(!fails(A, Some(Fact::MessageBudgetFull { partition: PARENT })));
}
