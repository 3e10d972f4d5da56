//! Events that concern all clients of a shard: no turn does more for a large crowd than for a small one, and
//! a neighbour is served meanwhile.

use crate::support::{Node, Peer, publish, subscribe};
use crate::tokens::{SECRET, START_S, access, claims, sign};
use multibeam_broker::commands::call::{Call, CallMessage, CallSender};
use multibeam_broker::commands::command::{Command, LinksCommand, Redirect, RuntimeCommand, ShardCommand};
use multibeam_broker::commands::query::{ConnectionFilter, Query};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_model::Replica;
use multibeam_model::class::PartitionId;
use multibeam_model::routes::{PartitionInfo, Routes};
use multibeam_node::config::LoopLimits;
use multibeam_node::shard::event_loop::Next;
use multibeam_node::shard::kernel::Mailbox;
use multibeam_testkit::raw_client::{self, RawClient};
use multibeam_testkit::sockets::{Caps, SocketId};
use multibeam_testkit::{example_classes, shard_config};
use multibeam_token::{Claims, Key, Policy, Revocation, Revocations};
use multibeam_wire::link::{Incarnation, NodeId};
use multibeam_wire::{CloseCode, Features, Generation, Hello, Payload, Position, Start, SystemStart};
use std::sync::Arc;
use std::time::Duration;

/// The size of the crowd in the test of all events. The nightly run sets the variable `CROWD` to 200,000.
fn crowd_size() -> usize {
    std::env::var("CROWD").map_or(12_000, |size| size.parse().unwrap())
}

/// All clients of the crowd subscribe to this topic, and to one of their own.
const NEWS: &str = "chat.news";

/// The lifetime of the tokens of the crowd.
const LIFETIME_S: u64 = 3600;

/// System calls in one turn: the sends, and a shutdown or close for each.
const CALLS_MAX: u64 = 2 * 256 + 16;

/// Subscriptions that end in one turn. Their work is limited, and each takes at least eight units.
const ENDED_MAX: u64 = 2 * 16_384 / 8;

const OTHER_SECRET: &[u8] = b"fedcba9876543210fedcba9876543210";

/// A node with a crowd that reads nothing, and a neighbour.
struct World {
    node: Node,
    crowd: Vec<SocketId>,
    neighbour: Peer,
    published: u64,
}

fn keys(with_crowd: bool) -> multibeam_broker::config::Access {
    let mut access = access(SECRET, START_S);
    let mut keys = Key::parse("neighbour", OTHER_SECRET).unwrap();
    keys.extend(access.policy.keys.iter().filter(|_| with_crowd).cloned());
    access.policy = Arc::new(Policy { keys, ..Policy::clone(&access.policy) });
    access
}

/// Connects a client, without running the node.
fn join(node: &Node, token: &str, topics: &[&str]) -> Peer {
    let socket = node.sockets.borrow_mut().connect().unwrap();
    let mut peer = Peer { socket, raw: RawClient::new(4096) };
    let hello = Hello { features: Features::TOKEN, token, system: SystemStart::None, ..raw_client::hello(9) };
    let subscribes = (1..).zip(topics).map(|(number, topic)| subscribe(number, topic, Start::New));
    for payload in std::iter::once(Payload::Hello(hello)).chain(subscribes) {
        let bytes = peer.raw.encode(&payload);
        peer.push(node, &bytes);
    }
    peer
}

impl World {
    fn new(size: usize, admissions_per_second: u32) -> Self {
        let long = Duration::from_secs(100_000);
        let config = ShardConfig {
            access: keys(true),
            admissions_per_second,
            heartbeat_interval: long,
            ack_timeout: long,
            ..shard_config()
        };
        let caps = Caps { backlog: 4096, descriptors: 2 * size + 16, ..Caps::default() };
        let mut node = Node::new(config, LoopLimits::default(), caps);
        let own = Claims {
            exp: START_S + 10 * LIFETIME_S,
            publish: vec![">".to_owned()],
            subscribe: vec![">".to_owned()],
            ..claims("neighbour")
        };
        let token = multibeam_token::SigningKey::parse(OTHER_SECRET).unwrap().sign(Some("neighbour"), &own);
        let mut neighbour = join(&node, &token, &["alarm.own"]);
        neighbour.receive(&mut node);
        let mut world = Self { node, crowd: Vec::new(), neighbour, published: 0 };
        let token = sign(&Claims { exp: START_S + LIFETIME_S, ..claims("crowd") });
        for number in 0..size {
            world.crowd.push(join(&world.node, &token, &[NEWS, &format!("chat.{number}")]).socket);
            world.node.now = world.node.now + Duration::from_secs(2) / admissions_per_second;
            if number % 8 == 0 {
                world.node.turn();
            }
        }
        while world.turn() == Next::Again {}
        assert_eq!(world.node.stat(Stat::Subscriptions), 2 * size as u64 + 1);
        // The timers of the handshakes expire.
        world.node.now = world.node.now + Duration::from_secs(10);
        world.settle();
        world.discard_output();
        world
    }

    /// Runs one turn, and checks how much it has done.
    fn turn(&mut self) -> Next {
        let calls = |node: &Node| node.sockets.borrow().counts().calls;
        let (calls_before, subscriptions) = (calls(&self.node), self.node.stat(Stat::Subscriptions));
        self.node.shard.turn(self.node.now);
        let next = self.node.shard.release(self.node.now);
        let calls = calls(&self.node) - calls_before;
        assert!(calls <= CALLS_MAX, "{calls} system calls in one turn");
        let ended = subscriptions.saturating_sub(self.node.stat(Stat::Subscriptions));
        assert!(ended <= ENDED_MAX, "{ended} subscriptions have ended in one turn");
        let work = self.node.shard.shard().turn_work();
        assert!(work <= shard_config().turn_work_max + 16_384, "{work} units of work in one turn");
        next
    }

    fn publish(&mut self, topic: &str) {
        self.published += 1;
        let bytes = self.neighbour.raw.encode(&publish(self.published, topic, b"x"));
        self.neighbour.push(&self.node, &bytes);
    }

    /// Runs turns until the shard has nothing to do. Returns the most turns that the neighbour has waited for
    /// a message to itself.
    fn settle(&mut self) -> usize {
        let mut longest = 0;
        while self.turn() == Next::Again {
            self.publish("alarm.own");
            let (mut turns, mut received) = (0, Vec::new());
            while !received.iter().any(|frame: &String| frame.starts_with("Delivery")) {
                assert!(turns < 10_000, "the neighbour gets no message: {received:?}");
                self.turn();
                self.neighbour.take_sent(&self.node, &mut received);
                turns += 1;
            }
            longest = longest.max(turns);
        }
        longest
    }

    /// Runs turns until the shard has nothing to do, when the neighbour is closed too.
    fn settle_alone(&mut self) -> Next {
        std::iter::repeat_with(|| self.turn()).find(|next| *next != Next::Again).unwrap()
    }

    /// Takes the output of the crowd. Returns how many of its clients had some.
    fn discard_output(&mut self) -> usize {
        let mut sockets = self.node.sockets.borrow_mut();
        self.crowd.iter().filter(|socket| !sockets.pull(**socket, usize::MAX).is_empty()).count()
    }

    /// Checks that an event has reached the whole crowd without delaying the neighbour.
    #[track_caller]
    fn expect_all_told(&mut self) {
        let waited = self.settle();
        assert!(waited <= 2, "the neighbour has waited for {waited} turns");
        assert_eq!(self.discard_output(), self.crowd.len());
    }

    /// Checks that the crowd is closed, although no client closes its end.
    #[track_caller]
    fn expect_all_closed(&mut self) {
        self.expect_all_told();
        self.node.now = self.node.now + Duration::from_secs(2);
        assert!(self.settle() <= 2);
        assert_eq!(self.node.stat(Stat::Connections), 1);
    }

    /// Gives the only replica of each partition of the crowd to a node.
    fn set_leader(&mut self, leader: Replica, generation: Generation) {
        let (classes, epoch) = (shard_config().classes, 10 + leader.node.0);
        let record = |partition: PartitionId| {
            let is_of_crowd = partition.class == classes.partition_of(NEWS).class;
            let (replica, generation) =
                if is_of_crowd { (leader, generation) } else { (Replica::default(), Generation(3)) };
            let record = PartitionInfo {
                generation,
                partition_epoch: epoch,
                leader_epoch: epoch,
                leader: Some(replica.node),
                in_sync: vec![replica],
                placed: vec![replica],
                min_in_sync: 1,
                ..PartitionInfo::default()
            };
            (partition, record)
        };
        let records = classes.partitions_of_filter(">").map(record).collect();
        let routes = Routes::new(Replica::default(), epoch, Some(Arc::clone(&classes)), records);
        self.node.send(ShardCommand::Routes(Arc::new(routes)));
    }

    /// Splits the partitions of the crowd, which have no messages.
    fn split(&mut self) {
        let mut classes = example_classes();
        classes.last_mut().unwrap().partitions += 1;
        let pending = shard_config().classes.replaced_by(classes, &[]).unwrap();
        let seals = pending.plan().unwrap().parents().iter().map(|parent| (*parent, Position::new(3, 0)));
        let mut routes = Routes::alone(Replica::default(), Generation(3));
        routes.classes = Some(Arc::new(pending.switched(seals.collect())));
        self.node.send(ShardCommand::Routes(Arc::new(routes)));
    }

    /// Moves the topics of the crowd to partitions in which its cursors mean nothing.
    fn change_classes(&mut self) {
        let mut classes = example_classes();
        classes.last_mut().unwrap().partitions += 1;
        let mut routes = Routes::alone(Replica::default(), Generation(4));
        routes.classes = Some(Arc::new(
            shard_config().classes.replaced_by(classes, &[]).unwrap().switched(Default::default()),
        ));
        self.node.send(ShardCommand::Routes(Arc::new(routes)));
    }
}

/// Admission control does not slow these tests down.
fn world() -> World {
    World::new(crowd_size(), 1_000_000)
}

#[test]
fn broadcast_reload_redirects_and_queries_are_spread_over_turns_and_so_is_the_stop() {
    let mut world = world();
    world.publish(NEWS);
    world.expect_all_told();

    let mut access = keys(true);
    access.policy = Arc::new(Policy { anonymous: Some(Default::default()), ..Policy::clone(&access.policy) });
    world.node.reload(access);
    let filter = ConnectionFilter { topic: Some("chat.7".into()), ..ConnectionFilter::default() };
    world.node.send(ShardCommand::Query(1, Arc::new(Query::Connections(filter))));
    assert!(world.settle() <= 2);
    assert_eq!(world.discard_output(), 0);

    let within = Duration::from_secs(10);
    for redirect in
        [Redirect::Isolated, Redirect::None, Redirect::Drain { until: world.node.now + within, within }]
    {
        world.node.send(ShardCommand::Redirect(redirect));
        world.expect_all_told();
    }

    world.node.send(ShardCommand::Stop);
    world.settle_alone();
    assert_eq!(world.discard_output(), world.crowd.len());
    world.node.now = world.node.now + Duration::from_secs(4);
    assert_eq!(world.settle_alone(), Next::Done);
}

#[test]
fn exclusion_is_spread_over_turns() {
    let mut world = world();
    world.node.send(ShardCommand::Redirect(Redirect::Closed));
    world.settle_alone();
    assert_eq!(world.discard_output(), world.crowd.len());
}

#[test]
fn class_change_is_spread_over_turns() {
    let mut world = world();
    world.change_classes();
    world.turn();
    // The lease of the node depends on this answer.
    assert!(matches!(
        world.node.runtime.pop(),
        Some((_, Command::Runtime(RuntimeCommand::RoutesApplied { .. })))
    ));
    world.expect_all_closed();
}

#[test]
fn split_is_spread_over_turns_and_closes_no_client() {
    let mut world = world();
    world.split();
    world.expect_all_told();
    world.publish(NEWS);
    world.expect_all_told();
    assert_eq!(world.node.stat(Stat::Subscriptions), 2 * world.crowd.len() as u64 + 1);
}

#[test]
fn change_of_leader_is_spread_over_turns() {
    let mut world = world();
    let replica = |node| Replica { node: NodeId(node), incarnation: Incarnation(1) };
    // The node has lost its replicas, and follows each of these nodes in turn.
    for leader in [replica(2), replica(3)] {
        world.node.send(ShardCommand::PeerLink { peer: leader, link: Some(leader.node.0) });
        world.set_leader(leader, Generation(3));
        let turns = std::iter::repeat_with(|| world.turn()).take_while(|next| *next == Next::Again).count();
        assert!(turns >= world.crowd.len() / 8_000, "all logs were requested in {turns} turns");
        let is_asked = |(_, command): &(_, Command)| {
            let Command::Links(LinksCommand::SendToPeer(messages)) = command else { return false };
            messages.peer == leader
        };
        assert_ne!(std::iter::from_fn(|| world.node.link_thread.pop()).filter(is_asked).count(), 0);
        assert!(world.settle() <= 2);
    }
}

#[test]
fn new_generation_is_spread_over_turns() {
    let mut world = world();
    world.set_leader(Replica::default(), Generation(4));
    world.expect_all_told();
}

#[test]
fn revocation_is_spread_over_turns() {
    let mut world = world();
    let (mut routes, mut revoked) =
        (Routes::alone(Replica::default(), Generation(3)), Revocations::default());
    revoked.add(&Revocation::new("crowd", START_S, START_S, Duration::from_secs(LIFETIME_S)));
    routes.revoked = Arc::new(revoked);
    world.node.send(ShardCommand::Routes(Arc::new(routes)));
    world.expect_all_closed();
}

/// Checks that an event causes as many turns and as much work beside a large crowd as beside a small one.
#[track_caller]
fn assert_independent_of_the_crowd(event: impl Fn(&mut World)) {
    let [few, many] = [50, 1000].map(|size| {
        let mut world = World::new(size, 1_000_000);
        event(&mut world);
        let mut cost = (0, 0);
        loop {
            let next = world.turn();
            cost = (cost.0 + 1, cost.1 + world.node.shard.shard().turn_work());
            if next != Next::Again {
                break (cost, 2 * size as i64 - world.node.stat(Stat::Subscriptions) as i64);
            }
        }
    });
    assert_eq!(few, many);
}

#[test]
fn revocation_costs_the_same_with_any_number_of_other_clients() {
    assert_independent_of_the_crowd(|world| {
        let mut routes = Routes::alone(Replica::default(), Generation(3));
        let revocation = Revocation::new("neighbour", START_S, START_S, Duration::from_secs(LIFETIME_S));
        Arc::make_mut(&mut routes.revoked).add(&revocation);
        world.node.send(ShardCommand::Routes(Arc::new(routes)));
    });
}

#[test]
fn login_costs_the_same_with_any_number_of_other_clients() {
    assert_independent_of_the_crowd(|world| {
        _ = join(&world.node, &sign(&claims("new")), &[NEWS, "chat.new"])
    });
}

#[test]
fn reload_that_changes_no_right_costs_the_same_with_any_number_of_clients() {
    assert_independent_of_the_crowd(|world| world.node.reload(keys(true)));
}

#[test]
fn purge_costs_the_same_with_any_number_of_other_topics() {
    assert_independent_of_the_crowd(|world| {
        let request = crate::api::request("", vec![CallMessage::purge("chat.7".to_owned())]);
        let call = Call { sender: CallSender::Node, token: "".into(), request };
        let mut admin = world.node.mailbox_of(crate::api::ADMIN);
        admin.send_to_shard(0, ShardCommand::Call(1, Box::new(call)));
        admin.flush();
    });
}

#[test]
fn scrape_of_the_metrics_costs_the_same_with_any_number_of_clients() {
    assert_independent_of_the_crowd(|world| world.node.send(ShardCommand::Query(1, Arc::new(Query::Load))));
}

#[test]
fn removal_of_a_key_is_spread_over_turns() {
    let mut world = world();
    world.node.reload(keys(false));
    world.expect_all_closed();
}

#[test]
fn expiry_of_all_tokens_is_spread_over_turns() {
    let mut world = world();
    world.node.now = world.node.now + Duration::from_secs(LIFETIME_S);
    world.expect_all_closed();
}

#[test]
fn small_broadcast_overtakes_a_large_one_and_neither_is_starved_by_other_output() {
    let mut world = World::new(4_000, 1_000_000);
    let token = sign(&Claims { exp: START_S + LIFETIME_S, ..claims("room") });
    let room: Vec<Peer> = (0..100).map(|_| join(&world.node, &token, &["chat.room"])).collect();
    world.settle();
    let sent = |world: &World| -> Vec<u64> {
        room.iter().map(|peer| world.node.sockets.borrow().sent(peer.socket)).collect()
    };
    let before = sent(&world);
    world.publish(NEWS);
    world.turn();
    world.publish("chat.room");
    (0..2).for_each(|_| _ = world.turn());
    for (before, after) in before.into_iter().zip(sent(&world)) {
        assert!(after > before, "a member of the room waits for the large broadcast");
    }
    assert!((500..1000).contains(&world.discard_output()));
}

#[test]
fn many_broadcasts_of_one_user_do_not_slow_down_that_of_another() {
    let mut world = World::new(1_000, 1_000_000);
    let token = sign(&Claims { exp: START_S + LIFETIME_S, ..claims("evil") });
    let topics: Vec<String> = (0..100).map(|number| format!("chat.evil.{number}")).collect();
    let names: Vec<&str> = topics.iter().map(String::as_str).collect();
    let mut evil: Vec<Peer> = (0..64).map(|_| join(&world.node, &token, &names)).collect();
    world.node.run();
    for (number, topic) in (1..).zip(&topics) {
        let bytes = evil[0].raw.encode(&publish(number, topic, b""));
        evil[0].push(&world.node, &bytes);
    }
    world.publish(NEWS);
    // It gets half of the 256 sends of each turn.
    (0..10).for_each(|_| _ = world.turn());
    assert_eq!(world.discard_output(), 1_000);
}

#[test]
fn subscribers_that_stay_get_a_broadcast_while_others_leave() {
    let mut world = World::new(2_000, 1_000_000);
    world.publish(NEWS);
    for turn in 0..5 {
        world.turn();
        let leaving = world.crowd.extract_if(.., |socket| socket.0 % 23 == turn);
        leaving.for_each(|socket| world.node.sockets.borrow_mut().reset(socket));
        world.node.shard.check();
    }
    world.expect_all_told();
}

#[test]
fn dismissed_clients_get_nothing_more_and_are_closed_at_the_rate_of_admission() {
    let mut world = World::new(400, 80);
    let token = sign(&Claims { exp: START_S + LIFETIME_S, ..claims("crowd") });
    // It has the lowest slot but one, so it is the last to be dismissed.
    world.node.sockets.borrow_mut().reset(world.crowd.remove(0));
    world.node.run();
    let mut last = join(&world.node, &token, &[NEWS]);
    last.receive(&mut world.node);
    world.node.set_access(keys(false));
    world.publish(NEWS);
    world.node.run();
    assert_eq!(world.node.stat(Stat::Subscriptions), 1);
    // Seven eighths of the rate, beginning with those of one second.
    assert!((69..=71).contains(&world.discard_output()));
    world.node.advance(Duration::from_secs(2));
    assert!((139..=141).contains(&world.discard_output()));
    assert_eq!(last.receive(&mut world.node), [""; 0]);
    last.send(&mut world.node, &publish(1, "chat.crowd.a", b"x"));
    assert_eq!(last.bye(&mut world.node), Some(CloseCode::TokenRevoked as u16));
}
