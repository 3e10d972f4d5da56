//! One client floods the node; its neighbours notice nothing.

use crate::support::{Node, Peer, hello, publish};
use multibeam_node::config::LoopLimits;
use multibeam_proto::{ShardConfig, Stat};
use multibeam_testkit::sockets::Caps;
use multibeam_wire::CloseCode;
use std::net::IpAddr;

const LOAD_BALANCER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));

/// The node has memory for 28 half-received frames of the flood.
const PARTIAL_BYTES_MAX: usize = 64 << 10;
const FLOOD: usize = 100;

type Connect = fn(&mut Node, IpAddr) -> Peer;

fn directly(node: &mut Node, client: IpAddr) -> Peer {
    node.connect_from(client)
}

fn through_load_balancer(node: &mut Node, client: IpAddr) -> Peer {
    let mut peer = node.connect_from(LOAD_BALANCER);
    let IpAddr::V4(client) = client else { panic!("the test has IPv4 addresses") };
    let mut header = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0C".to_vec();
    header.extend(client.octets());
    header.extend([10, 0, 0, 1, 0xc8, 0x22, 0x1c, 0xe8]);
    peer.send_raw(node, &header);
    peer
}

/// The two halves of a publish of 3 kB.
fn halves(peer: &mut Peer) -> (Vec<u8>, Vec<u8>) {
    let mut first = peer.raw.encode(&publish(1, "alarm.fire", &[7; 3000]));
    let second = first.split_off(2000);
    (first, second)
}

/// Sends a publish in two pieces, between which another address begins [`FLOOD`] frames. Returns the frames that the
/// publisher and the first connection of the flood received then.
fn publish_during_flood(connect: Connect) -> [Vec<String>; 2] {
    let limits = LoopLimits {
        partial_bytes_max: PARTIAL_BYTES_MAX,
        trusted_proxies: vec![LOAD_BALANCER.into()],
        ..LoopLimits::default()
    };
    let mut node = Node::new(ShardConfig::default(), limits, Caps::default());
    let client = |node: &mut Node, address: [u8; 4]| {
        let mut peer = connect(node, address.into());
        peer.send(node, &hello());
        assert!(peer.receive(node)[0].starts_with("Welcome"));
        let (first, second) = halves(&mut peer);
        peer.send_raw(node, &first);
        (peer, second)
    };
    let (mut publisher, rest) = client(&mut node, [192, 0, 2, 1]);
    let mut flood: Vec<Peer> = (0..FLOOD).map(|_| client(&mut node, [192, 0, 2, 66]).0).collect();
    let parked = node.stat(Stat::PartialFrameBytes);
    assert!(parked > PARTIAL_BYTES_MAX as u64 / 2 && parked <= PARTIAL_BYTES_MAX as u64, "{parked} bytes");
    publisher.send_raw(&mut node, &rest);
    [publisher.receive(&mut node), flood[0].receive(&mut node)]
}

#[test]
fn publish_in_two_pieces_succeeds_while_another_address_begins_frames() {
    let memory_max = format!("Bye(Bye {{ code: {}", CloseCode::MemoryMax as u16);
    for connect in [directly as Connect, through_load_balancer] {
        let [publisher, flood] = publish_during_flood(connect);
        assert_eq!(publisher, ["Ack"]);
        assert!(flood[0].starts_with(&memory_max), "{flood:?}");
    }
}

#[test]
fn connections_beyond_the_descriptors_for_clients_are_rejected_with_a_reason() {
    let caps = Caps { descriptors: 16, ..Caps::default() };
    let mut node = Node::new(ShardConfig::default(), LoopLimits::default(), caps);
    // Two sockets are for rejections.
    let mut served: Vec<Peer> = (0..14).map(|_| node.client()).collect();
    for _ in 0..20 {
        let mut rejected = node.connect();
        rejected.send(&mut node, &crate::support::hello());
        assert_eq!(rejected.reject(&mut node).unwrap().0, CloseCode::ConnectionsMax as u16);
        node.sockets.borrow_mut().end(rejected.socket);
        node.run();
    }
    // Clients that do not read the reason keep both sockets for a while; the others wait.
    for _ in 0..20 {
        node.connect();
        assert!(node.sockets.borrow().held() <= 16);
    }
    for peer in &mut served {
        peer.send(&mut node, &publish(1, "alarm.fire", b"x"));
        assert_eq!(peer.receive(&mut node), ["Ack"]);
    }
}
