//! Tests of a parent and its child on one shard, from the plan to the repayment of the loan.

use super::budgets::StoredBytes;
use super::removals::Removed;
use super::topic_log::{Arrival, Source};
use super::{Logs, TopicLogState};
use crate::config::ShardConfig;
use crate::turn::wake::Wake;
use multibeam_model::class::{Class, ClassSet, PartitionId, Pattern, catch_all};
use multibeam_model::entry::{Entry, Properties};
use multibeam_model::ids::LogSlot;
use multibeam_model::log_name::TopicLogName;
use multibeam_model::page::PageRequest;
use multibeam_model::{ShardId, Time};
use multibeam_wire::{Generation, Offset, Position};
use std::sync::Arc;
use std::time::Duration;

const PARENT: PartitionId = PartitionId::from_number(0);
const CHILD: PartitionId = PartitionId::from_number(1 << 16);
const HOME: ShardId = ShardId(0);

/// The topics of the parent's messages, from offset 1 on. Those that begin with `moves` go to the child.
const TOPICS: [&str; 4] = ["moves.a", "stays.a", "moves.b", "stays.a"];
const SEAL: Position = Position::new(1, 4);

fn first() -> ClassSet {
    ClassSet::complete(vec![Class { partitions: 1, ..catch_all() }]).unwrap()
}

fn planned() -> ClassSet {
    let rest = Class { partitions: 1, ..catch_all() };
    let moves = Class { pattern: Pattern::new("moves.>").unwrap(), ..rest.clone() };
    first().replaced_by(vec![moves, rest], &[]).unwrap()
}

fn switched() -> ClassSet {
    planned().switched([(PARENT, SEAL)].into())
}

fn value(topic: &str) -> Entry {
    let properties = Properties { is_last_value: true, ..Properties::default() };
    Entry { topic: topic.into(), body: vec![1; 100].into(), properties, ..Entry::default() }
}

fn append(logs: &mut Logs, slot: LogSlot, offset: u64, topic: &str) {
    let prev = logs[slot].last().offset;
    logs.append(slot, &Arrival { position: Position::new(1, offset), prev, entry: &value(topic) });
}

/// Stores a message that is also the last value of its topic.
fn commit(logs: &mut Logs, partition: PartitionId, offset: u64, topic: &str) {
    let slot =
        logs.open_home(&TopicLogName::of_topic(topic.into(), partition), HOME, Position::new(1, offset - 1));
    append(logs, slot, offset, topic);
    logs.charge_if_idle(slot);
    logs.values.apply(partition, Offset(offset), &value(topic));
    logs.evict_idle();
    logs.keep_within_budget();
}

fn before_plan() -> Logs {
    let mut logs = Logs::new(1, &ShardConfig { classes: Arc::new(first()), ..ShardConfig::default() });
    (1..).zip(TOPICS).for_each(|(offset, topic)| commit(&mut logs, PARENT, offset, topic));
    logs
}

fn copy(logs: &mut Logs) {
    logs.set_classes(Arc::new(planned()));
    for (offset, topic) in (1..).zip(TOPICS).filter(|(_, topic)| topic.starts_with("moves")) {
        commit(logs, CHILD, offset, topic);
    }
    settle(logs, Time(0));
}

fn after_copy() -> Logs {
    let mut logs = before_plan();
    copy(&mut logs);
    logs
}

fn settle(logs: &mut Logs, now: Time) {
    logs.set_time(now);
    for _ in 0..10 {
        logs.expire(now);
        logs.invariants();
    }
    assert_ne!(logs.wake(), Wake::Now);
}

/// The offsets in a page of all topics, and the offset up to which it reports losses.
fn page(logs: &mut Logs, partition: PartitionId) -> (Vec<u64>, u64) {
    let name = TopicLogName::of_filter(">".into(), partition);
    let request = PageRequest::new(name, Position::new(1, 0), None);
    let page = logs.read_page(&request, SEAL.offset, 4096, Time(0)).unwrap().page;
    (page.messages.iter().map(|(offset, _)| offset.0).collect(), page.losses.to.0)
}

fn partitions_of_values(logs: &Logs) -> Vec<PartitionId> {
    logs.values.with_prefix("moves.", PARENT, "").map(|(partition, _)| partition).collect()
}

#[test]
fn name_finds_the_parent_before_the_switch_and_the_child_after_it() {
    let mut logs = after_copy();
    let partition_of_log = |logs: &Logs| logs.find_topic("moves.a").map(|slot| logs[slot].partition);
    // This leaves the hint for the next lookup at the wrong log.
    assert!(logs.find_topic_in(CHILD, "moves.a").is_some());
    assert_eq!(partition_of_log(&logs), Some(PARENT));
    assert_eq!(partitions_of_values(&logs), [PARENT; 2]);

    logs.set_classes(Arc::new(switched()));
    assert_eq!(partition_of_log(&logs), Some(CHILD));
    assert_eq!(logs.find_topic_in(PARENT, "moves.a"), None);
    assert_eq!(partitions_of_values(&logs), [CHILD; 2]);
}

#[test]
fn parent_drops_moved_topics_without_a_loss() {
    let mut logs = after_copy();
    assert_eq!(page(&mut logs, PARENT), (vec![1, 2, 3, 4], 0));
    logs.set_classes(Arc::new(switched()));
    assert_eq!(page(&mut logs, PARENT), (vec![2, 4], 0), "before the logs are removed");
    settle(&mut logs, Time(0));
    assert_eq!(page(&mut logs, PARENT), (vec![2, 4], 0));
    assert_eq!(page(&mut logs, CHILD), (vec![1, 3], 0));
    assert_eq!(logs.evicted_to(PARENT, Generation(1)), Offset(0));
    assert_eq!((logs.len(), logs.values.len()), (3, 3));
}

#[test]
fn moved_log_that_is_in_use_stays_hidden_until_it_is_released() {
    let mut logs = after_copy();
    let slot = logs.open_home(&TopicLogName::of_topic("moves.a".into(), PARENT), HOME, SEAL);
    logs.set_classes(Arc::new(switched()));
    settle(&mut logs, Time(0));
    logs.hint_next(slot);
    assert_eq!(logs.find_topic("moves.a").map(|slot| logs[slot].partition), Some(CHILD));
    logs.release(slot);
    assert!(logs.at(slot).is_none());
    assert_eq!(page(&mut logs, PARENT), (vec![2, 4], 0));
}

#[test]
fn copy_of_a_filter_keeps_no_message_of_a_moved_topic() {
    let mut logs = after_copy();
    let slot = logs.open_copy(&TopicLogName::of_filter(">".into(), PARENT), ShardId(1), Source::HomeShard);
    logs[slot].apply_state(TopicLogState { generation: Generation(1), ..TopicLogState::default() });
    append(&mut logs, slot, 1, TOPICS[0]);
    append(&mut logs, slot, 2, TOPICS[1]);
    logs.set_classes(Arc::new(switched()));
    settle(&mut logs, Time(0));
    assert_eq!((logs[slot].len(), logs[slot].last().offset.0), (0, 2));
    // These were on their way during the switch.
    append(&mut logs, slot, 3, TOPICS[2]);
    append(&mut logs, slot, 4, TOPICS[3]);
    assert_eq!((logs[slot].len(), logs[slot].first_prev().offset.0), (1, 3));
}

#[test]
fn copy_displaces_nothing_from_full_budgets_and_is_charged_once_the_parent_has_dropped_its_topics() {
    let mut logs = before_plan();
    let used = logs.used();
    logs.budgets = StoredBytes { messages: used.messages, topics: used.topics, ..logs.budgets };
    copy(&mut logs);
    assert_eq!(logs.used(), used);
    assert!(logs.loan_bytes() > 0);

    logs.set_classes(Arc::new(switched()));
    settle(&mut logs, Time(0));
    assert!(logs.used().messages < used.messages);
    assert_eq!(logs.needed(), used);
    settle(&mut logs, Time(0) + Duration::from_secs(5));
    assert!(logs.used().is_within(used));
    assert_eq!((logs.used().values, logs.loan_bytes()), (used.values, 0));
    assert_eq!((logs.messages(), logs.evictions().topics), (4, 0));
}

#[test]
fn loan_that_runs_short_after_the_switch_is_repaid_at_once() {
    let mut logs = after_copy();
    assert!(!logs.is_loan_short());
    logs.set_loan_bytes_max(logs.loan_bytes() - 1);
    settle(&mut logs, Time(0));
    assert!(logs.is_loan_short(), "pending children stay on loan");
    logs.set_classes(Arc::new(switched()));
    settle(&mut logs, Time(0));
    assert_eq!(logs.loan_bytes(), 0);
}

#[test]
fn dropped_plan_leaves_nothing_of_its_children() {
    let mut logs = after_copy();
    logs.set_classes(Arc::new(planned().without_plan()));
    assert_eq!(logs.find_topic("moves.a").map(|slot| logs[slot].partition), Some(PARENT));
    settle(&mut logs, Time(0));
    assert_eq!((logs.len(), logs.values.len(), logs.loan_bytes()), (3, 3, 0));
    assert!(!logs.partitions.contains_key(&CHILD));
    assert_eq!(page(&mut logs, PARENT), (vec![1, 2, 3, 4], 0));
}

/// The shard of a child whose parent is elsewhere. Its budgets are full with topics of its own.
fn full_shard_after_the_switch() -> (Logs, StoredBytes) {
    let mut logs = Logs::new(1, &ShardConfig { classes: Arc::new(first()), ..ShardConfig::default() });
    (1..=100).for_each(|offset| commit(&mut logs, PARENT, offset, &format!("stays.{offset}")));
    let used = logs.used();
    let granted = StoredBytes { messages: used.messages, topics: used.topics, ..logs.budgets };
    logs.set_budgets(granted, StoredBytes::default());
    logs.set_classes(Arc::new(planned()));
    (101..=200).for_each(|offset| commit(&mut logs, CHILD, offset, &format!("moves.{offset}")));
    logs.set_classes(Arc::new(planned().switched([(PARENT, Position::new(1, 200))].into())));
    for second in 0..20 {
        settle(&mut logs, Time(0) + Duration::from_secs(second));
        logs.set_budgets(granted, StoredBytes::default());
    }
    (logs, granted)
}

#[test]
fn repayment_on_a_full_shard_evicts_nothing_and_stays_on_loan_until_the_node_grants_it() {
    let (mut logs, granted) = full_shard_after_the_switch();
    assert_eq!((logs.messages(), logs.len(), logs.unbudgeted_bytes()), (200, 200, 0));
    let used = logs.used();
    assert_eq!(logs.loan_bytes(), used.messages - granted.messages + used.topics - granted.topics);

    let granted = StoredBytes { messages: 2 * used.messages, topics: 2 * used.topics, ..granted };
    logs.set_budgets(granted, StoredBytes::default());
    settle(&mut logs, Time(0) + Duration::from_secs(21));
    assert_eq!((logs.messages(), logs.loan_bytes(), logs.budgets), (200, 0, granted));
    assert!(logs.temporary_limit.is_none());
}

#[test]
fn copied_marks_beyond_the_budget_leave_the_oldest_topic_protected() {
    let mut logs = Logs::new(1, &ShardConfig { classes: Arc::new(first()), ..ShardConfig::default() });
    let name = |offset: u64| TopicLogName::of_topic(format!("stays.{offset}").into(), PARENT);
    for offset in 1..=100 {
        commit(&mut logs, PARENT, offset, &name(offset).text);
        logs.mark_copied(logs.find_name(&name(offset)).unwrap(), Offset(offset));
        if offset == 50 {
            logs.set_budgets(
                StoredBytes { topics: logs.used().topics, ..logs.budgets },
                StoredBytes::default(),
            );
        }
    }
    assert!(logs.len() < 100);
    assert!(logs.find_name(&name(1)).is_some_and(|slot| logs[slot].is_owed()));
}

#[test]
fn temporary_limit_gives_way_to_clients() {
    let (mut logs, granted) = full_shard_after_the_switch();
    logs.set_loan_bytes_max(0);
    for step in 0..1000 {
        settle(&mut logs, Time(0) + Duration::from_millis(20_000 + 10 * step));
    }
    assert_eq!(logs.loan_bytes(), 0);
    assert!(logs.used().is_within(granted) && logs.messages() > 50);
}

/// The shard of a child whose parent is elsewhere. It can take a few more values, but not those of the child.
fn shard_with_few_free_values_after_the_switch() -> (Logs, StoredBytes) {
    let mut logs = Logs::new(1, &ShardConfig { classes: Arc::new(first()), ..ShardConfig::default() });
    (100..200).for_each(|offset| commit(&mut logs, PARENT, offset, &format!("stays.{offset}")));
    let granted = StoredBytes { values: logs.used().values / 4 * 5, ..logs.budgets };
    logs.set_budgets(granted, StoredBytes::default());
    logs.set_classes(Arc::new(planned()));
    (200..300).for_each(|offset| commit(&mut logs, CHILD, offset, &format!("moves.{offset}")));
    logs.set_classes(Arc::new(planned().switched([(PARENT, Position::new(1, 299))].into())));
    (0..20).for_each(|second| settle(&mut logs, Time(0) + Duration::from_secs(second)));
    (logs, granted)
}

fn accepts_new_value(logs: &Logs) -> bool {
    logs.values.has_capacity(CHILD, &value("moves.new"), logs.budgets, true)
}

#[test]
fn child_accepts_new_values_beyond_the_grant_of_its_shard() {
    let (mut logs, granted) = shard_with_few_free_values_after_the_switch();
    let used = logs.used().values;
    assert!(used > granted.values && accepts_new_value(&logs));
    assert_eq!(logs.loan_bytes(), used - granted.values);

    let granted = StoredBytes { values: 2 * used, ..granted };
    logs.set_budgets(granted, StoredBytes::default());
    settle(&mut logs, Time(0) + Duration::from_secs(21));
    assert!(logs.temporary_limit.is_none());
    assert_eq!(logs.budgets, granted);
}

#[test]
fn temporary_limit_of_values_stops_growing_when_clients_need_the_memory() {
    let (mut logs, _) = shard_with_few_free_values_after_the_switch();
    logs.set_loan_bytes_max(0);
    settle(&mut logs, Time(0) + Duration::from_secs(20));
    assert!(!accepts_new_value(&logs));
    assert_eq!(logs.values.len(), 200);
}

#[test]
fn split_on_one_shard_does_not_raise_its_budget_for_values() {
    let mut logs = before_plan();
    let granted = StoredBytes { values: logs.used().values, ..logs.budgets };
    logs.set_budgets(granted, StoredBytes::default());
    copy(&mut logs);
    logs.set_classes(Arc::new(switched()));
    (0..8).for_each(|second| settle(&mut logs, Time(0) + Duration::from_secs(second)));
    assert_eq!(logs.budgets, granted);
}

#[test]
fn shard_of_a_parent_keeps_room_for_its_young_messages_when_its_grant_falls() {
    let mut logs = before_plan();
    logs.set_classes(Arc::new(planned()));
    logs.set_classes(Arc::new(switched()));
    settle(&mut logs, Time(0));
    let used = logs.used();
    logs.set_budgets(used, StoredBytes::default());
    (5..8).for_each(|second| settle(&mut logs, Time(0) + Duration::from_secs(second)));
    assert_eq!(logs.budgets.messages, 2 * used.messages);
}

/// Opens the copy of a filter, with a message of a topic that moves.
fn filter_with_message(logs: &mut Logs, text: &str) -> LogSlot {
    let slot = logs.open_copy(&TopicLogName::of_filter(text.into(), PARENT), ShardId(1), Source::HomeShard);
    logs[slot].apply_state(TopicLogState { generation: Generation(1), ..TopicLogState::default() });
    append(logs, slot, 1, "moves.a");
    slot
}

#[test]
fn filters_lose_their_sealed_messages_over_several_turns_or_when_a_cursor_starts() {
    let mut logs = after_copy();
    let slots: Vec<_> = (0..2000).map(|n| filter_with_message(&mut logs, &format!("*.{n}"))).collect();
    let with_messages = |logs: &Logs| slots.iter().filter(|slot| logs[**slot].len() > 0).count();
    logs.set_classes(Arc::new(switched()));
    logs.expire(Time(0));
    assert!((1000..2000).contains(&with_messages(&logs)));
    assert_eq!(logs.evict_sealed(slots[0]), 1);
    settle(&mut logs, Time(0));
    assert_eq!(with_messages(&logs), 0);
}

#[test]
fn parent_names_the_topics_that_it_evicts_ahead_of_its_copy() {
    let mut logs = before_plan();
    logs.set_classes(Arc::new(planned()));
    let advance =
        |logs: &mut Logs, from, to| logs.removals.advance(PARENT, Offset(from), Position::new(1, to));
    assert_eq!(advance(&mut logs, 0, 1), Removed::default());
    for topic in ["moves.a", "moves.b"] {
        logs.evict_topic(logs.find_topic(topic).unwrap());
    }
    assert_eq!(advance(&mut logs, 1, 2), Removed::default());
    assert_eq!(advance(&mut logs, 2, 3).named, [(Offset(3), "moves.b".into())]);
    logs.note_evicted(PARENT, SEAL);
    assert_eq!(advance(&mut logs, 3, 4), Removed { named: Vec::new(), unnamed_to: Offset(4) });
}

/// The parent may be on another shard, so nothing else would make this one delete the progress of a group
/// that has ended.
#[test]
fn pending_child_reports_the_groups_that_it_copies() {
    let mut logs = before_plan();
    logs.set_classes(Arc::new(planned()));
    logs.values.apply(CHILD, Offset(1), &value("$.group-a-0u.cursor.0"));
    assert_eq!(logs.values.take_group_changes().len(), 1);
}
