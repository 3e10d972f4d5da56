//! Replicas that catch up from a snapshot.

use super::*;
use multibeam_broker::partition::WITHOUT_LEASE;
use multibeam_model::entry::Properties;
use multibeam_model::identity::UserId;
use multibeam_model::replica_message::{Retained, SnapshotChunk};
use std::collections::BTreeSet;

#[test]
fn replica_that_gets_a_snapshot_in_chunks_equals_the_leader() {
    catch_up(Offset(0));
}

#[test]
fn replica_keeps_quiet_topics_although_the_leader_has_evicted_others() {
    catch_up(Offset(19_000));
}

/// The replica has all values of the leader, misses changes of them, and then catches up again.
#[test]
fn replica_that_catches_up_has_the_values_of_the_leader() {
    fn history() -> Vec<u64> {
        let mut nodes = Nodes::new(2);
        let (partition, topics) = partition();
        let topics: Vec<String> = topics.take(3).collect();
        let mut numbers = 1..;
        let mut set = |nodes: &mut Nodes, topic: usize, body: &[u8]| {
            let mut value =
                Entry { body: body.to_vec().into(), ..entry(&topics[topic], numbers.next().unwrap()) };
            value.properties.is_last_value = true;
            nodes.store(1, value);
            nodes.run();
        };
        nodes.set_replicas(1, 1, &[1, 2]);
        (0..3).for_each(|topic| set(&mut nodes, topic, b"first"));
        nodes.set_in_sync(2, 1, &[1], &[1]);
        set(&mut nodes, 0, b"");
        set(&mut nodes, 1, b"second");
        nodes.set_in_sync(3, 1, &[1], &[1, 2]);
        nodes.shard(2).logs.values.after(partition, Offset(0)).map(|value| value.offset().0).collect()
    }
    check(history, &vec![3, 5], Mutation::ValuesNotInSnapshot);
}

/// The leader has evicted a topic whose last message was at that offset.
fn catch_up(evicted: Offset) {
    const MESSAGES: u64 = 20_000;
    let mut nodes = Nodes::new(2);
    let (partition, topics) = partition();
    let topics: Vec<String> = topics.take(40).collect();
    nodes.set_in_sync(1, 1, &[1], &[1]);
    for number in 1..=MESSAGES {
        // The first topic has one message.
        let topic = &topics[if number == 50 { 0 } else { 1 + number as usize % (topics.len() - 1) }];
        nodes.store(
            1,
            Entry {
                producer: ProducerId(u128::from(number % 100)),
                body: vec![7; 500].into(),
                ..entry(topic, number)
            },
        );
    }
    nodes.run();
    nodes.shard(1).logs.note_evicted(partition, Position::new(1, evicted.0));
    nodes.set_in_sync(2, 1, &[1], &[1, 2]);
    let chunks = nodes
        .sent
        .iter()
        .filter(|(_, message)| matches!(message, PeerMessage::Replica(ReplicaMessage::Snapshot { .. })));
    assert!(chunks.count() > 3);
    let messages = |shard: &Shard, topic: &str| {
        let log = &shard.logs[shard.logs.find_topic(topic).unwrap()];
        (log.next_index() - log.len() as u64..log.next_index())
            .map(|index| (log.offset(index).unwrap(), log.prev(index).unwrap()))
            .collect::<Vec<_>>()
    };
    for topic in &topics {
        let [leader, replica] = [1, 2].map(|node| messages(&nodes.shards[&node], topic));
        let offsets =
            |messages: &[(Offset, Offset)]| messages.iter().map(|(offset, _)| *offset).collect::<Vec<_>>();
        assert!(!leader.is_empty(), "{topic}");
        assert_eq!(offsets(&leader), offsets(&replica), "{topic}");
    }
    let [leader, replica] = [1, 2].map(|node| {
        nodes.shards[&node].committed_after(partition, Offset(0)).into_iter().collect::<BTreeSet<_>>()
    });
    assert_eq!(leader.len() as u64, MESSAGES);
    assert_eq!(leader.symmetric_difference(&replica).next(), None, "the sequence numbers differ");
    // The leader may have evicted messages of the quiet topic between two chunks.
    nodes.publish(1, MESSAGES + 1);
    assert_eq!(
        messages(&nodes.shards[&2], &topics[0]).last(),
        Some(&(Offset(MESSAGES + 1), evicted.max(Offset(50))))
    );
}

/// Node 2 copies a partition whose first and last messages are in one topic, with 2,000 other topics between
/// them. Returns that topic.
fn copy_with_first_and_last(nodes: &mut Nodes, user: UserId) -> String {
    let mut topics = partition().1;
    let command = topics.next().unwrap();
    nodes.set_in_sync(1, 1, &[1], &[1]);
    let all = [command.clone()].into_iter().chain(topics.take(2_000)).chain([command.clone()]);
    for (number, topic) in (1..).zip(all) {
        let mut entry = Entry { body: vec![7; 500].into(), ..entry(&topic, number) };
        entry.properties.user = user;
        nodes.store(1, entry);
    }
    nodes.run();
    nodes.shard(2).logs.budgets.messages = 4 << 20;
    nodes.set_in_sync(2, 1, &[1], &[1, 2]);
    command
}

#[test]
fn copied_messages_and_topics_are_evicted_in_the_order_of_their_offsets() {
    for is_about_topics in [false, true] {
        let nodes = &mut Nodes::new(2);
        let command = copy_with_first_and_last(nodes, UserId::default());
        let logs = &mut nodes.shard(2).logs;
        if is_about_topics {
            logs.budgets.topics = logs.topic_bytes() / 2;
            logs.evict_idle();
        } else {
            logs.budgets.messages = logs.message_bytes() / 2;
            logs.keep_within_budget();
        }
        assert!(logs.messages() < 1_100);
        assert!(logs.find_topic(&command).is_some_and(|slot| logs[slot].len() > 0), "{is_about_topics}");
    }
}

/// Otherwise a user who floods a class would count as several smaller ones on a new replica.
#[test]
fn copied_topic_belongs_to_the_same_user() {
    let nodes = &mut Nodes::new(2);
    let command = copy_with_first_and_last(nodes, UserId::new(7));
    let logs = &nodes.shard(2).logs;
    assert_eq!(logs[logs.find_topic(&command).unwrap()].user(), UserId::new(7));
}

#[test]
fn marks_of_the_leader_stay_until_a_backlog_scan_has_begun_after_the_copy() {
    let nodes = &mut Nodes::new(2);
    let command = copy_with_first_and_last(nodes, UserId::default());
    let logs = &mut nodes.shard(2).logs;
    let slot = logs.find_topic(&command).unwrap();
    let copied_at = logs.last_copy_finished_at();
    assert!(copied_at > Time(0));
    let last = logs[slot].head().offset;
    logs.mark_copied(slot, last);
    logs.admit_after(slot, Position::default());
    assert!(!logs.settle_mark(slot, copied_at), "another backlog scan has to follow");
    assert!(!logs[slot].is_owed_at(Offset(1)), "the backlog scan may have seen only a part of that backlog");
    logs.release_mark(slot, copied_at);
    assert!(logs[slot].is_owed_at(last));
    let later = copied_at + Duration::from_secs(10);
    logs.begin_copy(partition().0, last, Offset(last.0 + 1), 0);
    logs.release_mark(slot, later);
    assert!(logs[slot].is_owed_at(last), "a copy that has stalled is not finished");
    logs.finish_copy(partition().0);
    logs.release_mark(slot, later);
    assert!(!logs[slot].is_owed_at(last));
}

/// The home shard of a replica whose leader is node 1.
fn replica_shard() -> (Shard, PartitionId) {
    let partition = partition().0;
    let info = PartitionInfo::of_two([1, 2].map(replica));
    let mut shard = shard(config(), routes(2, 1, [(partition, info)]));
    shard.partitions.open_is_proxy(partition, &shard.turn);
    (shard, partition)
}

/// Receives a chunk that has only its last message, and does not apply it yet.
fn receive_chunk(shard: &mut Shard, partition: PartitionId, from: u64, to: u64) {
    let retained =
        vec![Retained { offset: Offset(to), prev: Offset(to - 1), entry: Arc::new(entry(&topic(), 0)) }];
    let chunk = SnapshotChunk { from: Offset(from), to: Offset(to), retained, ..SnapshotChunk::default() };
    let message = ReplicaMessage::Snapshot { generation: Generation(1), leader_epoch: 1, chunk };
    shard.partitions().handle_replica_message(partition, replica(1), message, NOW);
}

/// They were on their way while the next leader sent its snapshot.
#[test]
fn entries_of_an_earlier_leader_do_not_continue_the_snapshot_of_the_next() {
    let (mut shard, partition) = replica_shard();
    let generation = Generation(1);
    let chunk = SnapshotChunk { to: Offset(7), ..SnapshotChunk::default() };
    for (from, message) in [
        (3, ReplicaMessage::Open { generation, leader_epoch: 1, commit: Offset(0), entries: Vec::new() }),
        (1, ReplicaMessage::Snapshot { generation, leader_epoch: 2, chunk }),
        (
            3,
            ReplicaMessage::Entries {
                commit: Offset(10),
                entries: std::iter::repeat_with(Arc::default).take(10).collect(),
            },
        ),
    ] {
        shard.partitions().handle_replica_message(partition, replica(from), message, NOW);
    }
    assert_eq!(shard.replicas().next().map(|(_, replication)| replication.end()), Some(Offset(7)));
}

#[test]
fn filter_opened_before_a_chunk_is_applied_gets_its_messages() {
    let (mut shard, partition) = replica_shard();
    receive_chunk(&mut shard, partition, 0, 1);
    shard.commit_partition(partition, WITHOUT_LEASE, NOW);
    receive_chunk(&mut shard, partition, 1, 2);
    let slot = shard.feeds().open(&name("a.>", partition), multibeam_broker::feed::Opener::SMALL);
    shard.commit_partition(partition, WITHOUT_LEASE, NOW);
    assert_eq!((shard.logs[slot].prev(0), shard.logs[slot].offset(0)), (Some(Offset(1)), Some(Offset(2))));
}

/// The replica was away while messages were evicted.
#[test]
fn new_filter_knows_what_is_missing_between_the_messages_of_a_topic() {
    let (mut shard, partition) = replica_shard();
    for (from, to) in [(0, 1), (1, 5)] {
        receive_chunk(&mut shard, partition, from, to);
        shard.commit_partition(partition, WITHOUT_LEASE, NOW);
    }
    assert_eq!(read_page(&mut shard, "a.>", 5), (vec![1, 5], 4));
}

#[test]
fn purge_that_a_replica_has_missed_is_no_loss_for_filters_of_other_topics() {
    let mut nodes = Nodes::new(2);
    let (_, mut topics) = partition();
    let [purged, other] = [(); 2].map(|()| topics.next().unwrap());
    nodes.set_replicas(1, 1, &[1, 2]);
    nodes.store(1, entry(&purged, 1));
    nodes.run();
    nodes.set_in_sync(2, 1, &[1], &[1]);
    nodes.store(1, entry(&other, 2));
    nodes.store(1, entry(&purged, 3));
    nodes.store(1, Entry { properties: Properties::of_purge(), ..entry(&purged, 4) });
    nodes.run();
    nodes.set_in_sync(3, 1, &[1], &[1, 2]);

    let filter = other.replacen('a', "*", 1);
    assert_eq!(read_page(nodes.shard(2), &filter, 4), (vec![2], 0));
    assert_eq!(read_page(nodes.shard(2), "a.>", 4), (vec![2, 4], 3));
}

#[test]
fn replica_that_has_missed_evictions_discards_only_the_topics_that_the_leader_has_evicted() {
    let mut nodes = Nodes::new(2);
    let (_, mut topics) = partition();
    let [command, reply] = [(); 2].map(|()| topics.next().unwrap());
    nodes.set_replicas(1, 1, &[1, 2]);
    nodes.store(1, entry(&command, 1));
    nodes.store(1, entry(&reply, 2));
    nodes.run();
    nodes.set_in_sync(2, 1, &[1], &[1]);
    nodes.store(1, entry(&reply, 3));
    nodes.run();
    let logs = &mut nodes.shard(1).logs;
    logs.evict_topic(logs.find_topic(&reply).unwrap());
    nodes.set_in_sync(3, 1, &[1], &[1, 2]);
    assert_eq!(read_page(nodes.shard(2), "a.>", 3).0, [1]);
}

/// The messages of a topic have QoS 0, and the leader frees them before the replica catches up.
#[test]
fn spent_messages_count_as_expired_on_the_leader_and_on_a_new_replica() {
    let mut nodes = Nodes::new(2);
    let (partition, mut topics) = partition();
    let [telemetry, command] = [(); 2].map(|()| topics.next().unwrap());
    nodes.set_in_sync(1, 1, &[1], &[1]);
    let mut at_most_once = entry(&telemetry, 1);
    multibeam_wire::Headers::encode([("$qos", "0")], &mut at_most_once.properties.headers);
    nodes.store(1, at_most_once);
    nodes.store(1, entry(&command, 2));
    nodes.run();
    let later = Time::default() + 2 * multibeam_model::class::BURST_DEFAULT;
    nodes.shard(1).logs.expire(later);
    nodes.set_in_sync(2, 1, &[1], &[1, 2]);
    for node in [1, 2] {
        let logs = &nodes.shard(node).logs;
        let first_step = |topic: &str| {
            let log = &logs[logs.find_topic(topic).unwrap()];
            let step = log.next_step(Position::new(1, 0), 0, later).unwrap();
            (step.gap.map(|(_, reason)| reason), step.message.is_some())
        };
        assert_eq!(first_step(&telemetry), (Some(multibeam_wire::GapReason::Expired), false), "node {node}");
        assert_eq!(first_step(&command), (None, true));
        assert_eq!(logs.evicted_to(partition, Generation(1)), Offset(0));
    }
}
