//! A message was stored, and its receipt got lost. Then the partition lost its history, and with it the numbers of
//! producers. The retry could deliver the message a second time.

use super::{A, B, CLIENTS, Nodes, replica};
use multibeam_proto::mutations::Mutation;
use multibeam_proto::{Predecessor, PublishRequest, ShardCommand};
use multibeam_testkit::detects;
use multibeam_wire::{ErrorCode, Generation, Outcome};

#[test]
fn attempt_of_an_earlier_generation_is_not_stored_again() {
    detects(Mutation::FirstGenerationIgnored, || {
        let mut nodes = Nodes::new(&[A], 2);
        nodes.publish(A, 1, Some(Generation(1)));
        let [Err(refusal)] = nodes.homes[A].results[..] else { panic!("{:?}", nodes.homes[A].results) };
        assert_eq!((refusal.code, refusal.outcome), (ErrorCode::DedupExpired, Outcome::Unknown));
        // One of this generation is found, if it was stored.
        nodes.publish(A, 2, Some(Generation(2)));
        assert_eq!(nodes.history(A), ["2"]);
    });
}

/// Node B was cut off with the first attempt. The retry was stored at another node, in the generation that is lost.
#[test]
fn first_attempt_at_a_removed_node_is_not_stored_in_a_new_generation() {
    detects(Mutation::RemovedNodeBelieved, || {
        for (removed_in, history) in [(3, &[][..]), (5, &["1"])] {
            let mut nodes = Nodes::new(&[A], 1);
            nodes.publish(B, 1, None);
            nodes.removed = Some((replica(B), removed_in));
            nodes.learn(A, Some(A), &[A], 4);
            nodes.connect();
            nodes.pass(B);
            assert_eq!(nodes.history(A), history);
        }
    });
}

/// Node B took the publish before it knew of the generation, as a node does that has just started.
#[test]
fn attempt_belongs_to_the_generation_in_which_it_was_first_forwarded() {
    let mut nodes = Nodes::new(&[A], 1);
    nodes.publish(B, 1, None);
    for at in [B, A] {
        nodes.learn(at, Some(A), &[A], 3);
    }
    nodes.connect();
    assert!(!nodes.take(B).is_empty(), "it is not forwarded");
    nodes.connect();
    nodes.pass(B);
    assert_eq!(nodes.history(A), ["1"]);
}

#[test]
fn removed_node_does_not_get_its_publish_stored_by_sending_it_again() {
    let mut nodes = Nodes::new(&[A], 1);
    nodes.publish(B, 1, None);
    nodes.removed = Some((replica(B), 3));
    for at in [B, A] {
        nodes.learn(at, Some(A), &[A], 3);
    }
    nodes.connect();
    nodes.take(B);
    nodes.connect();
    nodes.pass(B);
    assert!(nodes.history(A).is_empty());
}

/// A request with an idempotency key is not marked as a retry. It arrives in the turn in which the new generation begins.
#[test]
fn sequence_number_of_the_lost_generation_is_not_taken_for_a_duplicate() {
    let mut nodes = Nodes::new(&[A], 1);
    nodes.publish(A, 1, None);
    let retry = ShardCommand::Publish(Box::new(nodes.request(1)));
    nodes.homes[A].shard.command(CLIENTS, retry, nodes.now);
    nodes.learn(A, Some(A), &[A], 3);
    assert_eq!(nodes.history(A), ["1"]);
}

#[test]
fn forwarded_publish_is_refused_until_its_predecessor_is_stored() {
    detects(Mutation::PredecessorIgnored, || {
        let mut nodes = Nodes::new(&[A], 1);
        nodes.connect();
        for (number, predecessor) in [(2, Some(1)), (1, None), (2, Some(1))] {
            let request = nodes.request(number);
            let producer = request.producer;
            let predecessor =
                predecessor.map(|number| Predecessor { producer, number, is_dropped_if_full: false });
            let request = PublishRequest { predecessors: vec![predecessor], ..request };
            nodes.command(B, CLIENTS, ShardCommand::Publish(Box::new(request)));
            nodes.pass(B);
            nodes.pass(A);
        }
        let codes: Vec<_> = nodes.homes[B].results.iter().map(|it| it.err().map(|it| it.code)).collect();
        assert_eq!(codes, [Some(ErrorCode::PredecessorFailed), None, None]);
        assert_eq!(nodes.history(A), ["1", "2"]);
    });
}
