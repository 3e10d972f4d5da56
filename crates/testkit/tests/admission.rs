//! Admission of new clients: the queue of the surge control, slots, and the limit for an address.

use crate::support::{Node, Peer, hello};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::turn::ShardSetup;
use multibeam_model::routes::Routes;
use multibeam_model::{ConnectionId, Replica, ShardId, Time};
use multibeam_node::config::LoopLimits;
use multibeam_shard::Shard;
use multibeam_testkit::sockets::Caps;
use multibeam_testkit::{raw_client, shard_config};
use multibeam_wire::{CloseCode, Features, Generation, Hello, Payload, Seq};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

pub(crate) const ADMISSION_CODES: [CloseCode; 3] =
    [CloseCode::Surge, CloseCode::UsersBytesMax, CloseCode::TokenLimit];

fn arrive(node: &mut Node, host: u8) -> Peer {
    let mut peer = node.connect_from(IpAddr::from([10, 0, 0, host]));
    peer.send(node, &hello());
    peer
}

fn with_rate(admissions_per_second: u32) -> Node {
    Node::new(ShardConfig { admissions_per_second, ..shard_config() }, LoopLimits::default(), Caps::default())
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
    let mut node = with_rate(4);
    for _ in 0..100 {
        arrive(&mut node, 1);
    }
    let mut others: Vec<Peer> = (2..8).map(|host| arrive(&mut node, host)).collect();
    let slots: Vec<u32> = others.iter_mut().filter_map(|peer| Some(peer.reject(&mut node)?.1)).collect();
    assert_eq!(slots.len(), 3, "{slots:?}");
    assert!(slots.iter().all(|slot_ms| *slot_ms < 3000), "{slots:?}");
}

#[test]
fn retry_times_of_clients_that_never_return_are_given_out_again() {
    let mut node = with_rate(4);
    let last_retry_ms = |node: &mut Node, hosts: std::ops::Range<u8>| {
        let mut peers: Vec<Peer> = hosts.map(|host| arrive(node, host)).collect();
        peers.iter_mut().filter_map(|peer| Some(peer.reject(node)?.1)).max().unwrap()
    };
    assert!(last_retry_ms(&mut node, 1..101) > 20_000);
    node.advance(Duration::from_secs(4));
    assert!(last_retry_ms(&mut node, 101..111) < 3_000);
}

#[test]
fn address_whose_clients_claim_to_return_does_not_keep_new_clients_waiting() {
    let mut node = Node::new(
        ShardConfig { admissions_per_second: 20, ..shard_config() },
        LoopLimits::default(),
        Caps { descriptors: 256, ..Caps::default() },
    );
    let returning = Payload::Hello(Hello { features: Features::RETURNING, ..raw_client::hello(9) });
    for _ in 0..60 {
        node.connect_from(IpAddr::from([10, 0, 0, 1])).send(&mut node, &returning);
    }
    let mut other = arrive(&mut node, 2);
    (0..10).for_each(|_| node.advance(Duration::from_millis(50)));
    assert!(other.receive(&mut node).iter().any(|frame| frame.starts_with("Welcome")));
}

/// The shards of one node without event loops, so that the test chooses the shard of each client.
struct Shards {
    shards: Vec<Shard>,
    /// Clients without an answer: their shard and connection, and whether they return.
    waiting: Vec<(usize, ConnectionId, bool)>,
    arrived: u32,
    admitted: u64,
}

impl Shards {
    fn new(shards: u16, admissions_per_second: u32) -> Self {
        let routes = Arc::new(Routes::alone(Replica::default(), Generation(1)));
        let shard = |id| {
            let setup = ShardSetup { id: ShardId(id), shards, routes: Arc::clone(&routes), seed: 1 };
            Shard::new(ShardConfig { admissions_per_second, ..shard_config() }, setup)
        };
        Self { shards: (0..shards).map(shard).collect(), waiting: Vec::new(), arrived: 0, admitted: 0 }
    }

    fn arrive(&mut self, shard: usize, is_returning: bool, now: Time) {
        let id = ConnectionId { slot: self.arrived, generation: 1 };
        self.arrived += 1;
        self.shards[shard].opened(id, now);
        self.waiting.push((shard, id, is_returning));
    }

    /// Panics if a returning client is refused.
    fn turn(&mut self, now: Time) {
        let count = self.shards.len();
        for shard in &mut self.shards {
            shard.turn_started(now);
            (0..count).for_each(|to| shard.set_quota(ShardId(to as u16), 8));
        }
        self.waiting.retain(|&(shard, id, is_returning)| {
            let shard = &mut self.shards[shard];
            shard.timeout(id, false, now);
            if shard.stalled(id).is_none() {
                shard.received(id, &hello_bytes(is_returning), now);
            }
            let (is_refused, waits) = (shard.closing(id).is_some(), shard.stalled(id).is_some());
            assert!(!(is_returning && is_refused), "a returning client is refused at {now:?}");
            self.admitted += u64::from(!is_refused && !waits);
            waits && !is_refused
        });
        for from in 0..count {
            while let Some((to, command)) = self.shards[from].poll_command() {
                self.shards[usize::from(to.0)].command(
                    ShardId(from as u16),
                    command.try_into().unwrap(),
                    now,
                );
            }
        }
    }
}

fn hello_bytes(is_returning: bool) -> Vec<u8> {
    let features = if is_returning { Features::RETURNING } else { Features::NONE };
    let mut bytes = Vec::new();
    Payload::Hello(Hello { features, ..raw_client::hello(9) }).encode(Seq(0), Seq(0), 1, &mut bytes);
    bytes
}

/// Clients return at the pace of the slots of the node, while new ones keep all shards busy.
#[test]
fn returning_clients_are_admitted_although_all_reach_the_same_shard() {
    const RATE: u64 = 20;
    for count in [2, 3, 8] {
        let (mut node, mut returned) = (Shards::new(count, RATE as u32), 0);
        for ms in (0..20_000).step_by(10) {
            let now = Time(1_000_000 + ms * 1000);
            if returned < ms * RATE * 7 / 8 / 1000 {
                returned += 1;
                node.arrive(0, true, now);
            }
            if ms % 50 == 0 {
                node.arrive((ms / 50 % u64::from(count)) as usize, false, now);
            }
            node.turn(now);
            assert!(node.admitted <= RATE + RATE * ms / 1000, "{} admitted in {ms} ms", node.admitted);
        }
        assert!(node.admitted >= RATE * 19, "only {} are admitted", node.admitted);
    }
}
