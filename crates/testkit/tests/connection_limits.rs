//! One client floods the node; its neighbours notice nothing.

use crate::support::{Node, Peer, hello, publish, subscribe};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_model::ConnectionId;
use multibeam_node::config::LoopLimits;
use multibeam_testkit::shard_config;
use multibeam_testkit::sockets::Caps;
use multibeam_transport::Settings;
use multibeam_transport::client::REQUEST;
use multibeam_wire::{CloseCode, Payload, Start};
use std::net::IpAddr;
use std::time::Duration;

const LOAD_BALANCER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));

const HOSTILE: [u8; 4] = [192, 0, 2, 66];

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

#[test]
fn forwarded_address_counts_only_from_a_trusted_proxy() {
    let other = IpAddr::from([192, 0, 2, 66]);
    for (connect, from, expected) in [
        (directly as Connect, LOAD_BALANCER, "192.0.2.7"),
        (directly, other, "192.0.2.66"),
        (through_load_balancer, other, "192.0.2.66"),
        (through_load_balancer, LOAD_BALANCER, "192.0.2.7"),
    ] {
        let trusted_proxies = vec![LOAD_BALANCER.into()];
        let limits = LoopLimits { trusted_proxies: trusted_proxies.clone(), ..LoopLimits::default() };
        let mut node = Node::new(shard_config(), limits, Caps::default())
            .with_transports(Settings { trusted_proxies, ..Settings::default() });
        let request = REQUEST.replace("\r\n\r\n", "\r\nX-Forwarded-For: 1.1.1.1, 192.0.2.7\r\n\r\n");
        connect(&mut node, from).send_raw(&mut node, request.as_bytes());
        node.run();
        let address = node.shard.shard().address(ConnectionId { slot: 0, generation: 1 });
        assert_eq!((node.stat(Stat::WebSockets), address.to_string().as_str()), (1, expected));
    }
}

/// The two halves of a publish of 3 kB.
fn halves(peer: &mut Peer) -> (Vec<u8>, Vec<u8>) {
    let mut first = peer.raw.encode(&publish(1, "alarm.fire", &[7; 3000]));
    let second = first.split_off(2000);
    (first, second)
}

/// A node whose users may take this many bytes, of which a connection takes few.
fn node_with_budget(users_bytes_max: usize, caps: Caps) -> Node {
    let limits = LoopLimits { trusted_proxies: vec![LOAD_BALANCER.into()], ..LoopLimits::default() };
    Node::new(ShardConfig { users_bytes_max, connection_bytes: 512, ..shard_config() }, limits, caps)
}

#[test]
fn publish_in_two_pieces_succeeds_while_another_user_begins_frames() {
    for connect in [directly as Connect, through_load_balancer] {
        let mut node = node_with_budget(200 << 10, Caps::default());
        let mut client = |address: [u8; 4]| {
            let mut peer = connect(&mut node, address.into());
            peer.send(&mut node, &hello());
            assert!(peer.receive(&mut node)[0].starts_with("Welcome"));
            peer
        };
        let mut publisher = client([192, 0, 2, 1]);
        let mut flood: Vec<Peer> = (0..100).map(|_| client(HOSTILE)).collect();
        for peer in &mut flood {
            let (first, _) = halves(peer);
            peer.send_raw(&mut node, &first);
        }
        let (first, second) = halves(&mut publisher);
        publisher.send_raw(&mut node, &first);
        let held = node.stat(Stat::PartialFrameBytes);
        assert!((50 << 10..200 << 10).contains(&held), "{held} bytes");
        publisher.send_raw(&mut node, &second);
        assert_eq!(publisher.receive(&mut node), ["Ack"]);
        assert_eq!(flood[99].bye(&mut node), Some(CloseCode::UsersBytesMax as u16));
    }
}

/// One user has 60 kB sent to each of 40 connections that never read. Returns the bytes that their sockets
/// hold a little later.
fn held_by_sockets(users_bytes_max: usize, then: fn(&mut Node, &mut Peer)) -> usize {
    let mut node = node_with_budget(users_bytes_max, Caps { tx_bytes: 1 << 20, ..Caps::default() });
    let mut neighbour = node.client();
    neighbour.send(&mut node, &publish(1, "a", &[7; 60_000]));
    let mut flood: Vec<Peer> = (0..40).map(|_| node.client_from(HOSTILE.into())).collect();
    for peer in &mut flood {
        peer.raw.window = u16::MAX;
        peer.send(&mut node, &subscribe(1, "a", Start::First));
        assert!(node.sockets.borrow().waiting(peer.socket) > 60_000);
        then(&mut node, peer);
    }
    // A half-closed connection has the deadline for publishes, and one more second.
    node.advance(Duration::from_millis(6_100));
    neighbour.send(&mut node, &publish(2, "b", b"x"));
    assert_eq!(neighbour.receive(&mut node), ["Ack", "Ack"]);
    flood.iter().map(|peer| node.sockets.borrow().waiting(peer.socket)).sum()
}

#[test]
fn unsent_output_in_sockets_is_charged_to_its_user() {
    let held = held_by_sockets(1 << 20, |_, _| {});
    assert!((1 << 19..1 << 20).contains(&held), "{held} bytes");
}

#[test]
fn unsent_output_does_not_outlast_its_connection() {
    assert_eq!(held_by_sockets(1 << 30, |node, peer| node.sockets.borrow_mut().end(peer.socket)), 0);
    assert_eq!(held_by_sockets(1 << 30, |node, peer| peer.send(node, &Payload::bye(CloseCode::Normal))), 0);
}

#[test]
fn connections_that_never_say_hello_give_way_to_others() {
    // They come from one address, or from so many that each has only one, in which case they get a second.
    for (addresses, pause_ms) in [(1, 0), (200, 1100)] {
        let mut node =
            Node::new(shard_config(), LoopLimits::default(), Caps { descriptors: 64, ..Caps::default() });
        let mut slow = node.connect();
        let mut crowd: Vec<Peer> =
            (0..80).map(|at| node.connect_from([192, 0, 2, at % addresses].into())).collect();
        node.advance(Duration::from_millis(pause_ms));
        for at in 0..30 {
            node.client_from([198, 51, 100, at].into());
        }
        assert_eq!(crowd[0].bye(&mut node), Some(CloseCode::HandshakesMax as u16));
        if addresses == 1 {
            slow.send(&mut node, &hello());
            assert!(slow.receive(&mut node)[0].starts_with("Welcome"));
        }
    }
}

#[test]
fn client_that_says_hello_takes_the_slot_of_a_young_silent_connection() {
    let limits = LoopLimits { connections_max: 8, ..LoopLimits::default() };
    let mut node = Node::new(shard_config(), limits, Caps::default());
    let mut silent: Vec<Peer> = (0..8).map(|at| node.connect_from([192, 0, 2, at].into())).collect();
    for at in 0..8 {
        node.client_from([198, 51, 100, at].into());
    }
    silent[0].send(&mut node, &hello());
    assert_eq!(silent[0].reject(&mut node).unwrap().0, CloseCode::ConnectionsMax as u16);
}

#[test]
fn client_that_was_accepted_without_a_slot_takes_one_that_has_become_free() {
    let limits = LoopLimits { connections_max: 8, ..LoopLimits::default() };
    let mut node = Node::new(shard_config(), limits, Caps::default());
    let served: Vec<Peer> = (0..8).map(|at| node.client_from([198, 51, 100, at].into())).collect();
    let mut late = node.connect();
    node.sockets.borrow_mut().reset(served[0].socket);
    node.run();
    late.send(&mut node, &hello());
    assert_eq!(late.reject(&mut node), None);
}

#[test]
fn connections_beyond_the_descriptors_for_clients_are_rejected_with_a_reason() {
    let caps = Caps { descriptors: 16, ..Caps::default() };
    let mut node = Node::new(shard_config(), LoopLimits::default(), caps);
    // Two sockets are for rejections.
    let mut served: Vec<Peer> = (0..14).map(|_| node.client()).collect();
    // A rejected client that keeps its connection open does not make the next one wait.
    for _ in 0..20 {
        let mut rejected = node.connect();
        rejected.send(&mut node, &crate::support::hello());
        assert_eq!(rejected.reject(&mut node).unwrap().0, CloseCode::ConnectionsMax as u16);
    }
    // Silent clients keep both sockets for a while; the others wait.
    for _ in 0..20 {
        node.connect();
        assert!(node.sockets.borrow().held() <= 16);
    }
    for peer in &mut served {
        peer.send(&mut node, &publish(1, "alarm.fire", b"x"));
        assert_eq!(peer.receive(&mut node), ["Ack"]);
    }
}
