//! PING: a node shows at once that it is alive, whatever else it can't do.

use crate::support::{Node, publish};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_model::Time;
use multibeam_node::config::LoopLimits;
use multibeam_testkit::shard_config;
use multibeam_testkit::sockets::Caps;
use multibeam_wire::{Payload, Seq};
use std::time::Duration;

fn node() -> Node {
    let config = ShardConfig { requests_in_flight_max: 1, ..shard_config() };
    Node::new(config, LoopLimits::default(), Caps { rx_bytes: 1 << 20, ..Caps::default() })
}

#[test]
fn ping_is_answered_without_a_lease_and_with_a_closed_window() {
    let mut node = node();
    let mut peer = node.client();
    node.lease.set(Time(0));
    peer.raw.window = 0;
    peer.send(&mut node, &Payload::Heartbeat);
    assert_eq!(peer.receive(&mut node), [""; 0]);
    peer.send(&mut node, &Payload::Ping);
    assert_eq!(peer.receive(&mut node), ["Heartbeat"]);
}

#[test]
fn flood_of_pings_gets_one_answer_in_a_turn() {
    let mut node = node();
    let mut peer = node.client();
    let mut bytes = Vec::new();
    for _ in 0..20_000 {
        Payload::Ping.encode(Seq(0), Seq(0), 1, &mut bytes);
    }
    let turns_before = node.stat(Stat::Turns);
    peer.send_raw(&mut node, &bytes);
    let answers = peer.receive(&mut node).len() as u64;
    assert_eq!(node.stat(Stat::Pings), 20_000);
    let turns = node.stat(Stat::Turns) - turns_before;
    assert!(answers > 0, "{answers} answers in {turns} turns");
    assert!(answers <= turns.min(200), "{answers} answers in {turns} turns");
    assert!(node.stat(Stat::TurnFull) > 0, "the flood was not divided among turns");
}

#[test]
fn node_that_holds_back_input_sends_a_heartbeat_every_second() {
    let mut node = node();
    let mut peer = node.client();
    node.lease.set(Time(0));
    for number in 1..=2 {
        peer.send(&mut node, &publish(number, "alarm.fire", b"smoke"));
    }
    peer.send(&mut node, &Payload::Ping);
    assert_eq!(node.stat(Stat::Pings), 0, "the PING waits after the second publish");
    for _ in 0..3 {
        node.advance(Duration::from_millis(1_100));
        assert_eq!(peer.receive(&mut node), ["Heartbeat"]);
    }
}
