//! Admission of new clients: the queue of the surge control, slots, and the limit for an address.

use crate::support::{Node, Peer, hello};
use multibeam_node::event_loop::LoopLimits;
use multibeam_proto::ShardConfig;
use multibeam_proto::mutations::Mutation;
use multibeam_testkit::detects;
use multibeam_testkit::sockets::Caps;
use multibeam_wire::CloseCode;
use std::net::IpAddr;
use std::time::Duration;

pub(crate) const ADMISSION_CODES: [CloseCode; 3] =
    [CloseCode::Surge, CloseCode::AddressMax, CloseCode::SubjectMax];

fn arrive(node: &mut Node, host: u8) -> Peer {
    let mut peer = node.connect_from(IpAddr::from([10, 0, 0, host]));
    peer.send(node, &hello());
    peer
}

fn with_rate(admissions_per_second: u32) -> Node {
    Node::new(
        ShardConfig { admissions_per_second, ..ShardConfig::default() },
        LoopLimits::default(),
        Caps::default(),
    )
}

#[test]
fn clients_pass_the_bucket_then_wait_then_get_slots() {
    let mut node = with_rate(4);
    let mut peers: Vec<Peer> = (0..10).map(|_| arrive(&mut node, 1)).collect();
    let surge = CloseCode::Surge as u16;
    // The queue takes 1.25 s with one more client, and slots are given at seven eighths of the rate.
    assert_eq!([8, 9].map(|at| peers[at].reject(&mut node)), [Some((surge, 1250)), Some((surge, 1536))]);
    let mut welcomed =
        |node: &mut Node| peers[..8].iter_mut().filter_map(|peer| peer.receive(node).pop()).count();
    assert_eq!(welcomed(&mut node), 4);
    for _ in 0..4 {
        node.advance(Duration::from_millis(250));
        assert_eq!(welcomed(&mut node), 1);
    }
}

#[test]
fn flood_of_one_address_takes_neither_the_places_nor_the_slots_of_others() {
    detects(Mutation::SlotsNotShared, || {
        let mut node = with_rate(4);
        for _ in 0..100 {
            arrive(&mut node, 1);
        }
        let mut others: Vec<Peer> = (2..8).map(|host| arrive(&mut node, host)).collect();
        let slots: Vec<u32> = others.iter_mut().filter_map(|peer| Some(peer.reject(&mut node)?.1)).collect();
        assert!(slots.len() == 3 && slots.iter().all(|slot_ms| *slot_ms < 3000), "{slots:?}");
    });
}

#[test]
fn address_has_a_limit_of_connections() {
    let config = ShardConfig { address_connections_max: 2, ..ShardConfig::default() };
    let mut node = Node::new(config, LoopLimits::default(), Caps::default());
    let [first, ..] = [1, 1, 2].map(|host| node.client_from(IpAddr::from([10, 0, 0, host])));
    assert_eq!(arrive(&mut node, 1).reject(&mut node).unwrap().0, CloseCode::AddressMax as u16);
    node.sockets.borrow_mut().reset(first.socket);
    node.run();
    node.client_from(IpAddr::from([10, 0, 0, 1]));
}
