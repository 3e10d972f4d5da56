//! Late messages and repeated publishes between two nodes, in histories that random runs hardly find.

use super::*;
use multibeam_broker::commands::command::{Predecessor, PublishRefusal, PublishRequest, Stored};
use multibeam_model::entry::condition;
use multibeam_wire::{Outcome, ProducerId};
use std::num::NonZeroU64;

const A: u64 = 1;
const B: u64 = 2;

/// A partition state in which the first of these nodes leads, and all of them are required.
fn record(epoch: u64, generation: u64, in_sync: &[u64]) -> PartitionInfo {
    PartitionInfo { min_in_sync: in_sync.len(), ..partition_info(epoch, generation, in_sync, in_sync) }
}

/// Two nodes without a link. Those in `in_sync` have replicas of the partition, in that generation.
fn unlinked(in_sync: &[u64], generation: u64) -> Nodes {
    let mut nodes = Nodes::new(2);
    nodes.set_link(A, B, None);
    for node in [A, B] {
        learn(&mut nodes, node, record(1, generation, in_sync));
    }
    nodes
}

fn learn(nodes: &mut Nodes, node: u64, record: PartitionInfo) {
    learn_with_removal(nodes, node, record, None);
}

/// One node gets new metadata. `removed_in` is the epoch in which B was removed from the cluster.
fn learn_with_removal(nodes: &mut Nodes, node: u64, record: PartitionInfo, removed_in: Option<u64>) {
    let mut routes = routes(node, record.partition_epoch, [(nodes.partition, record)]);
    Arc::get_mut(&mut routes).unwrap().removed.extend(removed_in.map(|epoch| (replica(B), epoch)));
    nodes.command(node, RUNTIME, ShardCommand::Routes(routes));
    nodes.run();
}

fn connect(nodes: &mut Nodes, link: u64) {
    nodes.set_link(A, B, Some(link));
    nodes.run();
}

fn request(number: u64) -> PublishRequest {
    PublishRequest {
        topic: topic().as_str().into(),
        producer: ProducerId(1),
        number,
        body: number.to_string().into_bytes().into(),
        ..PublishRequest::default()
    }
}

fn publish(nodes: &mut Nodes, node: u64, request: PublishRequest) {
    nodes.command(node, READER, ShardCommand::Publish(Box::new(request)));
    nodes.run();
}

/// Results of the publishes at a node.
fn results(nodes: &Nodes, node: u64) -> Vec<Result<Stored, PublishRefusal>> {
    let mut results = Vec::new();
    for command in nodes.read.get(&node).into_iter().flatten() {
        if let ShardCommand::Published(request) | ShardCommand::PublishedLate(request) = command {
            results.extend(request.results.iter().copied());
        }
    }
    results
}

/// Bodies of the messages that a node has committed.
fn history(nodes: &mut Nodes, node: u64) -> Vec<String> {
    let logs = &nodes.shard(node).logs;
    let Some(log) = logs.find_topic(&topic()).map(|slot| &logs[slot]) else { return Vec::new() };
    let messages = (log.index_after(Position::default())..).map_while(|index| log.message(index));
    messages.map(|(_, delivery)| String::from_utf8(delivery.body.to_vec()).unwrap()).collect()
}

/// B gets the tail of A on two connections, that of the first one last. Both have acknowledged a message that
/// the earlier tail lacks.
#[test]
fn messages_of_an_earlier_connection_are_discarded() {
    let mut nodes = unlinked(&[A, B], 1);
    nodes.held = Some((A, B));
    connect(&mut nodes, 2);
    let late = nodes.take_held();
    assert!(!late.is_empty());
    connect(&mut nodes, 3);
    publish(&mut nodes, A, request(1));
    let tail = nodes.take_held();
    nodes.deliver(tail);
    assert!(matches!(results(&nodes, A)[..], [Ok(_)]));
    nodes.deliver(late);
    // A is gone before B hears that the message is committed.
    learn(&mut nodes, B, record(2, 1, &[B]));
    assert_eq!(history(&mut nodes, B), ["1"]);
}

/// B forwards a publish to A, which refuses it. Before the answer arrives, B has sent the publish again,
/// because the leader has changed meanwhile. That attempt may still be stored.
#[test]
fn refusal_of_an_earlier_attempt_says_nothing_of_the_next() {
    let mut nodes = unlinked(&[A], 1);
    nodes.held = Some((A, B));
    connect(&mut nodes, 2);
    // The producer's next message is there already.
    publish(&mut nodes, A, request(2));
    publish(&mut nodes, B, request(1));
    let late = nodes.take_held();
    nodes.held = Some((B, A));
    learn(&mut nodes, B, PartitionInfo { leader: None, ..record(2, 1, &[A]) });
    learn(&mut nodes, B, record(3, 1, &[A]));
    assert!(!nodes.take_held().is_empty(), "it is not sent again");
    nodes.deliver(late);
    let results = results(&nodes, B);
    let [Err(refusal)] = results[..] else { panic!("{results:?}") };
    assert_eq!(refusal.outcome, Outcome::Unknown);
}

/// A message was stored, and its receipt got lost. Then the partition lost its history, and with it the
/// sequence numbers of producers. The retry could deliver the message a second time.
#[test]
fn attempt_of_an_earlier_generation_is_not_stored_again() {
    let mut nodes = unlinked(&[A], 2);
    publish(&mut nodes, A, PublishRequest { retry_of: Some(Generation(1)), ..request(1) });
    let results = results(&nodes, A);
    let [Err(refusal)] = results[..] else { panic!("{results:?}") };
    assert_eq!((refusal.code, refusal.outcome), (ErrorCode::DedupExpired, Outcome::Unknown));
    // One of this generation is found, if it was stored.
    publish(&mut nodes, A, PublishRequest { retry_of: Some(Generation(2)), ..request(2) });
    assert_eq!(history(&mut nodes, A), ["2"]);
}

/// B may have an earlier attempt of a conditional write, which it would commit if it became the leader.
#[test]
fn failed_condition_is_not_final_before_the_replicas_have_accepted_the_leader() {
    let mut nodes = unlinked(&[A, B], 1);
    let write = |number| {
        let mut request = request(number);
        request.properties.is_last_value = true;
        request.properties.headers = condition(NonZeroU64::new(7));
        request
    };
    nodes.held = Some((B, A));
    connect(&mut nodes, 2);
    publish(&mut nodes, A, write(1));
    nodes.release();
    publish(&mut nodes, A, write(2));
    let codes: Vec<_> = results(&nodes, A).into_iter().map(|result| result.unwrap_err().code).collect();
    assert_eq!(codes, [ErrorCode::Offline, ErrorCode::ValueChanged]);
}

/// A node welcomes clients before it has joined its cluster, with generation 0.
#[test]
fn retry_of_a_client_that_knows_no_generation_is_stored_in_the_first_one() {
    let mut nodes = unlinked(&[A], 2);
    publish(&mut nodes, A, PublishRequest { retry_of: Some(Generation(0)), ..request(1) });
    assert_eq!(history(&mut nodes, A), ["1"]);
}

/// Node B was cut off with the first attempt. The retry was stored at another node, in the generation that is
/// lost.
#[test]
fn first_attempt_at_a_removed_node_is_not_stored_in_a_new_generation() {
    for (removed_in, expected) in [(3, &[][..]), (5, &["1"])] {
        let mut nodes = unlinked(&[A], 1);
        publish(&mut nodes, B, request(1));
        learn_with_removal(&mut nodes, A, record(5, 4, &[A]), Some(removed_in));
        nodes.held = Some((A, B));
        connect(&mut nodes, 2);
        assert_eq!(history(&mut nodes, A), expected);
    }
}

/// B takes a publish and learns of a new generation. It forwards the publish on two links, the first of which
/// loses it. Returns what A has stored.
fn history_after_forwarding_twice(removed_in: Option<u64>) -> Vec<String> {
    let mut nodes = unlinked(&[A], 1);
    publish(&mut nodes, B, request(1));
    for node in [B, A] {
        learn_with_removal(&mut nodes, node, record(3, 3, &[A]), removed_in);
    }
    nodes.held = Some((B, A));
    connect(&mut nodes, 2);
    let lost = nodes.take_held();
    assert!(removed_in.is_some() || !lost.is_empty(), "it is not forwarded");
    nodes.held = Some((A, B));
    connect(&mut nodes, 3);
    history(&mut nodes, A)
}

/// Node B took the publish before it knew of the generation, as a node does that has just started.
#[test]
fn attempt_belongs_to_the_generation_in_which_it_was_first_forwarded() {
    assert_eq!(history_after_forwarding_twice(None), ["1"]);
}

#[test]
fn removed_node_does_not_get_its_publish_stored_by_sending_it_again() {
    assert_eq!(history_after_forwarding_twice(Some(3)), [""; 0]);
}

/// A request with an idempotency key is not marked as a retry. It arrives in the turn in which the new
/// generation begins.
#[test]
fn sequence_number_of_the_lost_generation_is_not_taken_for_a_duplicate() {
    let mut nodes = unlinked(&[A], 1);
    publish(&mut nodes, A, request(1));
    nodes.command(A, READER, ShardCommand::Publish(Box::new(request(1))));
    learn(&mut nodes, A, record(3, 3, &[A]));
    assert_eq!(history(&mut nodes, A), ["1"]);
}

#[test]
fn forwarded_publish_is_refused_until_its_predecessor_is_stored() {
    let mut nodes = unlinked(&[A], 1);
    connect(&mut nodes, 2);
    for (number, predecessor) in [(2, Some(1)), (1, None), (2, Some(1))] {
        let request = request(number);
        let producer = request.producer;
        let predecessor =
            predecessor.map(|number| Predecessor { producer, number, is_dropped_if_full: false });
        publish(&mut nodes, B, PublishRequest { predecessors: vec![predecessor], ..request });
    }
    let codes: Vec<_> =
        results(&nodes, B).iter().map(|result| result.err().map(|refusal| refusal.code)).collect();
    assert_eq!(codes, [Some(ErrorCode::PredecessorFailed), None, None]);
    assert_eq!(history(&mut nodes, A), ["1", "2"]);
}

/// An MQTT client repeats a publish on its next connection, which gives it other headers. It gets PUBREC for
/// `NumberReused`.
#[test]
fn repetition_at_qos_2_does_not_count_as_stored_before_the_commit() {
    let attempt = |mark| {
        let mut request = request(1);
        multibeam_wire::Headers::encode([("$qos", "2"), ("$birth", mark)], &mut request.properties.headers);
        request
    };
    let mut nodes = unlinked(&[A, B], 1);
    connect(&mut nodes, 2);
    nodes.held = Some((B, A));
    publish(&mut nodes, A, attempt("1-1"));
    publish(&mut nodes, A, attempt("1-2"));
    let results = results(&nodes, A);
    let [Err(refusal)] = results[..] else { panic!("{results:?}") };
    assert_eq!(refusal.code, ErrorCode::Offline);
}
