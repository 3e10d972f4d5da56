//! Verdicts of `why` that need exact control of frames, or a delivery history that is full.
//! `crates/cli/tests/why.rs` has the others.

use crate::support::{Node, Peer, publish, subscribe};
use multibeam_broker::commands::command::{RuntimeCommand, ShardCommand};
use multibeam_broker::commands::query::{Query, QueryResult};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::trace::why::Verdict::{self, Acknowledged, InFlight, NotSubscribed, Unknown};
use multibeam_model::identity::ClientName;
use multibeam_node::config::LoopLimits;
use multibeam_node::shard::kernel::Mailbox;
use multibeam_testkit::shard_config;
use multibeam_testkit::sockets::Caps;
use multibeam_wire::{Payload, Seq, Start, SubscriptionId};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

pub(crate) fn verdicts(node: &mut Node) -> Vec<Verdict> {
    node.command(ShardCommand::Query(
        1,
        Arc::new(Query::Why { client: ClientName::new("10.0.0.1"), topic: "a".into(), last: 9 }),
    ));
    let Some((_, RuntimeCommand::QueryResult(1, result))) = node.mailbox_of(1).receive() else {
        panic!("no answer")
    };
    let QueryResult::Why(report) = *result else { panic!("{result:?}") };
    report.verdicts().iter().map(|line| line.verdict).collect()
}

/// The first message is before the subscription, and the other three are sent together.
fn reader(history_entries: usize) -> (Node, Peer) {
    let config = ShardConfig { history_entries, ..shard_config() };
    let mut node = Node::new(config, LoopLimits::default(), Caps::default());
    let (mut writer, mut reader) = (node.client(), node.client_from(IpAddr::from([10, 0, 0, 1])));
    (1..=4).for_each(|number| writer.send(&mut node, &publish(number, "a", b"")));
    reader.send(&mut node, &subscribe(1, "a", Start::After(multibeam_wire::Position::new(3, 1))));
    (node, reader)
}

#[test]
fn acknowledgement_within_a_send_divides_its_messages() {
    let (mut node, mut reader) = reader(1024);
    assert_eq!(verdicts(&mut node), [NotSubscribed, InFlight, InFlight, InFlight]);
    reader.raw.ack = Some(Seq(2));
    reader.send(&mut node, &Payload::Ack);
    assert_eq!(verdicts(&mut node), [NotSubscribed, Acknowledged, Acknowledged, InFlight]);
}

#[test]
fn message_before_the_reach_of_the_record_is_not_judged() {
    let (mut node, mut reader) = reader(16);
    reader.raw.ack = Some(Seq(3));
    reader.send(&mut node, &Payload::Ack);
    node.advance(Duration::from_millis(40));
    let _others: Vec<Peer> = (0..4).map(|_| node.client()).collect();
    assert_eq!(verdicts(&mut node), [Unknown; 4]);
}

#[test]
fn shard_without_a_record_judges_and_times_nothing() {
    for (history_entries, verdict, classes) in [(1024, InFlight, 1), (0, Unknown, 0)] {
        let (mut node, _reader) = reader(history_entries);
        assert_eq!(verdicts(&mut node)[3], verdict);
        node.command(ShardCommand::Query(2, Arc::new(Query::Load)));
        let Some((_, RuntimeCommand::QueryResult(2, result))) = node.mailbox_of(1).receive() else {
            panic!("no answer")
        };
        let QueryResult::Load { latencies, .. } = *result else { panic!("{result:?}") };
        assert_eq!(latencies.classes.len(), classes);
    }
}

#[test]
fn ended_session_with_more_subscriptions_than_a_report_holds_is_not_judged() {
    let (mut node, mut reader) = reader(65_536);
    for id in 1..=70 {
        reader.send(&mut node, &Payload::Unsubscribe(SubscriptionId(id)));
        reader.send(&mut node, &subscribe(id + 1, "a", Start::New));
    }
    node.advance(Duration::from_millis(40));
    node.sockets.borrow_mut().reset(reader.socket);
    node.advance(Duration::from_millis(40));
    let _later = node.client_from(IpAddr::from([10, 0, 0, 1]));
    assert_eq!(verdicts(&mut node), [Unknown; 4]);
}
