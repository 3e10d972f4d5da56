//! The internal client of a shard whose neighbour does not run: it is not forgotten, and its self-checks tell
//! the truth.

use crate::support::{Node, Peer};
use multibeam_broker::commands::command::{RuntimeCommand, ShardCommand};
use multibeam_broker::commands::self_checks::{PendingCheck, SelfChecks};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_node::config::LoopLimits;
use multibeam_node::shard::kernel::Mailbox;
use multibeam_testkit::shard_config;
use multibeam_testkit::sockets::Caps;
use multibeam_wire::mqtt::{Connect, Packet, Publish, Version};
use std::time::Duration;

/// The shard that never runs.
const NEIGHBOUR: usize = 1;

/// A node with enough devices that the owned values of their sessions fill the ring to the neighbour, or the
/// window of the internal client.
fn node_with_devices(config: ShardConfig) -> (Node, Vec<Peer>) {
    let limits = LoopLimits { peak_items_min: 1, ..LoopLimits::default() };
    let mut node = Node::with_idle_shards(1, config, limits, Caps::default());
    let connect = |number| {
        let client_id = format!("device-{number}");
        let will = Some(Publish { topic: "status", payload: b"gone", ..Publish::default() });
        let mut bytes = Vec::new();
        Packet::Connect(Connect { client_id: &client_id, will, ..Connect::default() })
            .encode(Version::V3, &mut bytes);
        let mut peer = node.connect();
        peer.send_raw(&mut node, &bytes);
        peer
    };
    let devices = (0..40).map(connect).collect();
    (node, devices)
}

/// Returns the report of the second of two probes, which tells what has become of the self-check of the
/// first.
fn check(node: &mut Node) -> SelfChecks {
    let mut probe = || {
        node.command(ShardCommand::Probe { id: 1 });
        let report = std::iter::from_fn(|| node.runtime.receive()).find_map(|(_, command)| {
            if let RuntimeCommand::Probed { self_checks, .. } = command { Some(*self_checks) } else { None }
        });
        node.runtime.drained();
        report.unwrap()
    };
    probe();
    probe()
}

/// Lets the neighbour take the commands in its ring, without answering them, until no more arrive.
fn drain_neighbour(node: &mut Node) {
    let mut neighbour = node.mailbox_of(NEIGHBOUR);
    while std::iter::from_fn(|| neighbour.pop()).count() > 0 {
        neighbour.drained();
        node.run();
    }
}

#[test]
fn internal_client_goes_on_after_the_last_socket_has_closed() {
    let (mut node, devices) = node_with_devices(shard_config());
    for device in devices {
        node.sockets.borrow_mut().reset(device.socket);
    }
    // The shard reads nothing from a device that waits for its session, and notices the reset only at a
    // time-out.
    node.advance(Duration::from_secs(30));
    assert_eq!(node.stat(Stat::Connections), 0);
    let Some(PendingCheck::Waits(description)) = check(&mut node).pending else { panic!("it does not wait") };
    assert!(description.contains("RingFull"), "{description}");
    drain_neighbour(&mut node);
    assert_eq!(check(&mut node).pending, None);
}

#[test]
fn self_check_does_not_wait_for_the_window_of_the_services() {
    let (mut node, _devices) = node_with_devices(ShardConfig { requests_in_flight_max: 2, ..shard_config() });
    assert_eq!(check(&mut node), SelfChecks { passed: 1, ..SelfChecks::default() });
}

#[test]
fn self_check_names_the_shard_whose_replies_it_waits_for() {
    let (mut node, _devices) = node_with_devices(ShardConfig { ring_replies: 2, ..shard_config() });
    assert_eq!(check(&mut node).pending, Some(PendingCheck::AwaitsReplies { shard: NEIGHBOUR, replies: 0 }));
}
