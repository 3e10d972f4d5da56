//! Tests of the partition sets after a change of the classes.

use super::*;
use multibeam_wire::Position;
use proptest::prelude::*;

fn class(pattern: &str, partitions: u16) -> Class {
    Class { pattern: Pattern::new(pattern).unwrap(), partitions, ..catch_all() }
}

fn on_disk(class: Class) -> Class {
    Class { storage: Storage::Disk, ..class }
}

fn with_catch_all(mut classes: Vec<Class>) -> Vec<Class> {
    if !classes.last().is_some_and(|last| last.pattern.is_everything()) {
        classes.push(catch_all());
    }
    classes
}

fn first(classes: &[Class]) -> ClassSet {
    ClassSet::complete(with_catch_all(classes.to_vec())).unwrap()
}

fn planned(before: &ClassSet, classes: &[Class]) -> ClassSet {
    before.replaced_by(with_catch_all(classes.to_vec()), &[]).unwrap()
}

fn switched(before: &ClassSet, classes: &[Class]) -> ClassSet {
    let planned = planned(before, classes);
    let parents = planned.plan().into_iter().flat_map(Plan::parents);
    planned.switched(parents.map(|parent| (*parent, Position::new(1, 7))).collect())
}

/// One line for each set: its id, its topics, its partitions, and where it comes from.
fn sets(classes: &ClassSet) -> Vec<String> {
    let line = |set: &PartitionSet| {
        let origin = match &set.origin {
            SetOrigin::Empty => String::new(),
            SetOrigin::Split { parent, indexes } => format!(" from {} x{}", parent.0, indexes.len()),
        };
        let retired = if set.is_retired { " retired" } else { "" };
        format!("{}: {} x{}{origin}{retired}", set.id.0, set.scope, set.settings.partitions)
    };
    classes.layout().sets().iter().map(line).collect()
}

#[test]
fn new_class_splits_only_the_set_that_has_its_topics() {
    let before = first(&[class("user.{id}.msg", 4)]);
    let classes = [class("device.{id}.>", 16), class("user.{id}.msg", 4)];
    assert_eq!(planned(&before, &classes).plan().unwrap().parents().len(), 1);
    assert_eq!(
        sets(&switched(&before, &classes)),
        ["2: device.> x16 from 1 x1", "0: user.*.msg x4", "1: > x1"]
    );
}

#[test]
fn partitions_grow_by_a_multiple_and_never_shrink() {
    let before = first(&[class("a.{k}", 16)]);
    let after = switched(&before, &[class("a.{k}", 24)]);
    assert_eq!(sets(&after), ["2: a.* x32 from 0 x16", "1: > x1"]);
    assert_eq!(sets(&planned(&after, &[class("a.{k}", 16)])), sets(&after));
    assert!(planned(&after, &[class("a.{k}", 16)]).plan().is_none());
}

#[test]
fn removed_class_keeps_its_partitions_and_its_disk_until_it_is_added_again() {
    let chat = on_disk(class("chat.{room}.>", 16));
    let before = first(std::slice::from_ref(&chat));
    let removed = planned(&before, &[]);
    assert_eq!(sets(&removed), ["0: chat.> x16 retired", "1: > x1"]);
    assert_eq!(removed.class(ClassId(0)).pattern.as_str(), ">");
    assert!(removed.is_on_disk(ClassId(0)));
    assert_eq!(planned(&removed, &[chat]), before);
}

#[test]
fn class_without_a_key_gets_children_of_each_parent() {
    let chat = class("chat.{room}.>", 16);
    let before = first(std::slice::from_ref(&chat));
    let typing = switched(&before, &[class("*.*.typing", 1), chat.clone()]);
    assert_eq!(sets(&typing)[..2], ["2: chat.*.typing x16 from 0 x16 retired", "3: *.*.typing x1 from 1 x1"]);
    let one_room = switched(&before, &[class("chat.7.{kind}", 4), chat]);
    assert_eq!(sets(&one_room)[0], "2: chat.7.* x4 from 0 x1");
}

#[test]
fn key_can_be_added_to_a_class() {
    let after = switched(&first(&[class("device.*.>", 1)]), &[class("device.{id}.>", 16)]);
    assert_eq!(sets(&after), ["2: device.*.> x16 from 0 x1", "3: device.> x16 from 1 x1", "1: > x1"]);
}

#[test]
fn key_that_joins_topics_of_several_partitions_needs_them_empty_or_discarded() {
    let inboxes = class("user.{id}.msg", 4);
    let users = class("user.{id}.>", 16);
    let before = first(std::slice::from_ref(&inboxes));
    let destination = |classes: &[Class], discard: &[Pattern]| {
        let planned = before.replaced_by(with_catch_all(classes.to_vec()), discard).unwrap();
        let plan = planned.plan().unwrap();
        (plan.destination("user.7.msg"), plan.parents().len())
    };
    let joined = [users.clone(), inboxes.clone()];
    assert_eq!(destination(&joined, &[]), (Destination::MustBeEmpty(ClassId(2)), 5));
    assert_eq!(destination(&joined, std::slice::from_ref(&users.pattern)), (Destination::Discarded, 0));
    assert_eq!(destination(&[inboxes, users], &[]), (Destination::Stays, 1));
}

#[test]
fn settings_apply_during_a_plan_unless_moving_topics_would_lose_messages() {
    let retaining =
        |class: Class, messages| Class { retain: Retention { messages, ..class.retain }, ..class };
    let before = first(&[class("a.>", 1)]);
    let classes = [class("b.>", 1), retaining(class("a.>", 1), 10), retaining(catch_all(), 10)];
    let planned = planned(&before, &classes);
    assert_eq!([0, 1].map(|id| planned.class(ClassId(id)).retain.messages), [10, 1000]);
    let other = with_catch_all(vec![class("c.>", 1)]);
    assert_eq!(planned.replaced_by(other, &[]), Err(ClassError::PlanRunning));
    assert_eq!(planned.replaced_by(before.configured().to_vec(), &[]), Err(ClassError::PlanRunning));
}

#[test]
fn former_number_of_partitions_is_refused_while_a_plan_raises_it() {
    let before = first(&[class("a.{k}", 2)]);
    let planned = planned(&before, &[class("a.{k}", 4)]);
    assert_eq!(planned.replaced_by(before.configured().to_vec(), &[]), Err(ClassError::PlanRunning));
    assert_eq!(planned.replaced_by(planned.intended().to_vec(), &[]).as_ref(), Ok(&planned));
}

#[test]
fn ids_of_a_dropped_plan_are_not_used_again() {
    let dropped = planned(&first(&[]), &[class("a.>", 1)]).without_plan();
    assert_eq!(sets(&switched(&dropped, &[class("a.>", 1)])), ["2: a.> x1 from 0 x1", "0: > x1"]);
}

#[test]
fn backup_with_an_impossible_version_of_a_switch_is_refused() {
    let classes = switched(&first(&[]), &[class("a.>", 1)]);
    let restored = |version: u32| {
        let mut history = serde_json::to_value(classes.history()).unwrap();
        history["switches"][0]["version"] = version.into();
        ClassSet::restored(classes.configured().to_vec(), serde_json::from_value(history).unwrap())
    };
    assert_eq!(restored(1).as_ref(), Ok(&classes));
    assert_eq!(restored(0), Err(ClassError::InvalidHistory));
    assert_eq!(restored(u32::MAX), Err(ClassError::InvalidHistory));
}

fn any_classes() -> impl Strategy<Value = Vec<Class>> {
    let one = ("(a|b|\\*|\\{k\\})(\\.(a|\\*|\\{k\\}))?(\\.>)?", 1..5u16, any::<bool>());
    let valid = one.prop_filter_map("one key", |(pattern, partitions, is_on_disk)| {
        let storage = if is_on_disk { Storage::Disk } else { Storage::Memory };
        Some(Class { pattern: Pattern::new(&pattern).ok()?, partitions, storage, ..catch_all() })
    });
    (proptest::collection::vec(valid, 0..4), 1..3u16).prop_map(|(mut classes, partitions)| {
        let mut seen = std::collections::BTreeSet::new();
        classes.retain(|class| seen.insert(class.pattern.clone()));
        classes.push(Class { partitions, ..catch_all() });
        classes
    })
}

proptest! {
    /// G1: a topic stays, goes to a child of its partition, or begins empty. It never joins another
    /// partition.
    #[test]
    fn topics_only_move_to_children_of_their_partition(lists in proptest::collection::vec(any_classes(), 2..5)) {
        let ends = || ["", ".a", ".b", ".c", ".a.a", ".c.d", ".d.c.a"].into_iter();
        let topics: Vec<String> =
            ["a", "b", "c", "d"].iter().flat_map(|start| ends().map(move |end| format!("{start}{end}"))).collect();
        let mut before = first(&lists[0]);
        prop_assert_eq!(&planned(&before, &lists[0]), &before);
        for classes in &lists[1..] {
            let planned = planned(&before, classes);
            let after = switched(&before, classes);
            for topic in &topics {
                let [from, to] = [&before, &after].map(|classes| classes.partition_of(topic));
                let class = classes.iter().find(|class| class.pattern.scope().matches(topic)).unwrap();
                prop_assert_eq!(&after.class(to.class).pattern, &class.pattern, "{}", topic);
                match planned.plan().map_or(Destination::Stays, |plan| plan.destination(topic)) {
                    Destination::Stays => prop_assert_eq!(from, to, "{}", topic),
                    Destination::Child(child) => {
                        prop_assert_eq!(child, to);
                        prop_assert_eq!(after.parent_of(to).map(|parent| parent.partition), Some(from));
                    }
                    Destination::MustBeEmpty(_) | Destination::Discarded => {
                        prop_assert!(planned.plan().unwrap().parents().contains(&from), "{}", topic);
                    }
                }
            }
            let again = self::planned(&after, classes);
            prop_assert_eq!(&again, &after, "the same classes change nothing");
            before = after;
        }
    }
}
