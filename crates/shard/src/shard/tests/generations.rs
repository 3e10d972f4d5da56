//! Partitions that begin a new generation with more logs than one turn can reset.

use super::*;
use multibeam_model::ancestors::Ancestors;
use multibeam_model::replica_message::SnapshotChunk;

/// The copies of the last topic and of a filter. The scan reaches their logs last.
const LAST: u32 = 99;
const FILTER: u32 = 100;

fn topic_of(copy: u32) -> String {
    partition().1.nth(copy as usize).unwrap()
}

/// A node that has just begun generation 2. Each of its topics has a reader, and had one message.
fn node_with_outdated_logs() -> Nodes {
    let mut nodes = Nodes::new(1);
    nodes.set_replicas(1, 1, &[1]);
    for copy in 0..=LAST {
        nodes.follow(1, copy, &topic_of(copy));
        nodes.store(1, entry(&topic_of(copy), 1 + u64::from(copy)));
    }
    nodes.follow(1, FILTER, "a.*");
    nodes.read.clear();
    nodes.shard(1).turn.config.turn_work_max = 100;
    begin_generation(&mut nodes, 2);
    nodes
}

fn begin_generation(nodes: &mut Nodes, generation: u64) {
    let record = (nodes.partition, partition_info(generation, generation, &[1], &[1]));
    nodes.command(1, RUNTIME, ShardCommand::Routes(routes(1, generation, [record])));
    nodes.turn();
    assert_eq!(nodes.positions(1, 0).last(), Some(&(generation, 0)));
    assert_eq!(nodes.positions(1, LAST), [], "all logs were reset in one turn");
}

#[test]
fn all_readers_learn_of_a_generation_that_begins_during_the_reset() {
    let mut nodes = node_with_outdated_logs();
    begin_generation(&mut nodes, 3);
    nodes.run();
    for copy in 0..=FILTER {
        assert_eq!(nodes.positions(1, copy).last(), Some(&(3, 0)), "copy {copy}");
    }
    assert_eq!(nodes.shard(1).logs.messages(), 0);
    nodes.shard(1).check();
}

#[test]
fn message_does_not_wait_for_the_reset_of_other_logs() {
    let mut nodes = node_with_outdated_logs();
    nodes.store(1, entry(&topic_of(LAST), 1));
    nodes.turn();
    assert_eq!(nodes.positions(1, LAST - 1), []);
    let positions = |nodes: &Nodes| [LAST, FILTER].map(|copy| nodes.positions(1, copy));
    assert_eq!(positions(&nodes), [[(2, 0), (2, 1)]; 2]);
    nodes.run();
    assert_eq!(positions(&nodes), [[(2, 0), (2, 1)]; 2]);
    assert_eq!(nodes.shard(1).logs.messages(), 2);
}

#[test]
fn reader_that_asks_during_the_reset_gets_the_new_state() {
    let mut nodes = node_with_outdated_logs();
    nodes.follow(1, LAST, &topic_of(LAST));
    let state = nodes.state(1, LAST).unwrap();
    assert_eq!((state.generation, state.head), (Generation(2), Offset(0)));
}

#[test]
fn outdated_logs_report_what_a_snapshot_has_left_out() {
    let mut nodes = node_with_outdated_logs();
    let chunk = SnapshotChunk { to: Offset(7), evicted_to: Offset(5), ..SnapshotChunk::default() };
    nodes.shard(1).subscriptions().add_chunk(partition().0, &chunk);
    nodes.run();
    assert_eq!(nodes.positions(1, LAST), [(2, 5)]);
    assert_eq!(nodes.positions(1, FILTER), [(2, 7)]);
}

/// Node 1 begins a generation with its log, which the partition state says is committed up to `kept`.
fn relabel(nodes: &mut Nodes, generation: u64, kept: Position) {
    let ancestors = Ancestors::default().continued(kept.generation, kept);
    let info =
        PartitionInfo { keeps_log: true, ancestors, ..partition_info(generation, generation, &[1], &[1]) };
    nodes.command(1, RUNTIME, ShardCommand::Routes(routes(1, generation, [(nodes.partition, info)])));
    nodes.run();
}

#[test]
fn readers_get_the_messages_of_a_relabelled_partition_again() {
    let mut nodes = Nodes::new(1);
    nodes.set_replicas(1, 1, &[1]);
    nodes.follow(1, 0, &topic_of(0));
    nodes.follow(1, FILTER, "a.*");
    nodes.store(1, entry(&topic_of(0), 1));
    nodes.store(1, entry(&topic_of(1), 2));
    nodes.run();
    nodes.read.clear();
    relabel(&mut nodes, 2, Position::new(1, 2));
    nodes.store(1, entry(&topic_of(0), 3));
    nodes.run();
    nodes.follow(1, 1, &topic_of(1));
    assert_eq!(nodes.positions(1, 0), [(2, 0), (2, 1), (2, 3)]);
    assert_eq!(nodes.positions(1, 1).last(), Some(&(2, 2)));
    assert_eq!(nodes.positions(1, FILTER), [(2, 2), (2, 3)]);
    nodes.shard(1).check();
}

#[test]
fn log_from_before_an_empty_generation_is_not_relabelled() {
    let mut nodes = Nodes::new(1);
    nodes.set_replicas(1, 1, &[1]);
    nodes.store(1, entry(&topic(), 1));
    nodes.run();
    relabel(&mut nodes, 3, Position::new(2, 0));
    assert_eq!(nodes.shard(1).logs.messages(), 0);
}

/// A cursor at such an offset would skip the new message.
#[test]
fn log_that_is_shorter_than_its_record_says_does_not_use_those_offsets_again() {
    let mut nodes = Nodes::new(1);
    nodes.set_replicas(1, 1, &[1]);
    nodes.follow(1, 0, &topic());
    nodes.store(1, entry(&topic(), 1));
    nodes.run();
    relabel(&mut nodes, 2, Position::new(1, 5));
    nodes.store(1, entry(&topic(), 2));
    nodes.run();
    assert_eq!(nodes.positions(1, 0).last(), Some(&(2, 6)));
}

#[test]
fn values_end_at_once_and_are_freed_over_several_turns() {
    let mut nodes = Nodes::new(1);
    nodes.set_replicas(1, 1, &[1]);
    nodes.follow(1, 0, &topic());
    for (number, topic) in (1..=5000).zip(partition().1) {
        let mut value = Entry { body: vec![7].into(), ..entry(&topic, number) };
        value.properties.is_last_value = true;
        value.properties.ttl_ms = 100_000;
        nodes.store(1, value);
    }
    nodes.run();
    begin_generation(&mut nodes, 2);
    assert_eq!(nodes.shard(1).logs.values.len(), 0);
    assert!(nodes.shard(1).logs.values.bytes() > 0);
    nodes.shard(1).check();
    // Some of them expire before they are freed.
    nodes.now = nodes.now + Duration::from_secs(200);
    nodes.run();
    assert_eq!(nodes.shard(1).logs.values.bytes(), 0);
    nodes.shard(1).check();
}
