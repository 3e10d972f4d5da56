//! Clients of a node that loses and regains its lease.

use crate::support;
use crate::support::{Node, Peer, publish, subscribe};
use multibeam_broker::commands::command::{Redirect, ShardCommand};
use multibeam_broker::config::ShardConfig;
use multibeam_model::routes::Routes;
use multibeam_model::{Replica, Time};
use multibeam_node::config::LoopLimits;
use multibeam_testkit::shard_config;
use multibeam_testkit::sockets::Caps;
use multibeam_wire::{Generation, Start};
use std::sync::Arc;
use std::time::Duration;

const ALWAYS: Time = Time(u64::MAX);
const NEVER: Time = Time(0);

fn node() -> Node {
    let config = ShardConfig { heartbeat_interval: Duration::from_secs(4), ..shard_config() };
    Node::new(config, LoopLimits::default(), Caps::default())
}

#[test]
fn publish_is_committed_when_the_lease_returns() {
    let mut node = node();
    node.lease.set(NEVER);
    let mut client = node.client();
    client.send(&mut node, &subscribe(1, "alarm.fire", Start::New));
    client.send(&mut node, &publish(1, "alarm.fire", b"smoke"));
    node.advance(Duration::from_millis(4500));
    let received = client.receive(&mut node);
    assert!(!received.iter().any(|frame| frame.starts_with("Delivery")), "{received:?}");
    assert_eq!(client.raw.acked.0, 1);
    node.lease.set(ALWAYS);
    node.advance(Duration::from_millis(40));
    let received = client.receive(&mut node);
    assert!(received.iter().any(|frame| frame.starts_with("Delivery")), "{received:?}");
    assert_eq!(client.raw.acked.0, 2);
}

#[test]
fn publish_times_out_with_unknown_outcome_without_lease() {
    let mut node = node();
    let mut client = node.client();
    node.lease.set(NEVER);
    client.send(&mut node, &publish(1, "alarm.fire", b"smoke"));
    node.advance(Duration::from_secs(4));
    client.send(&mut node, &multibeam_wire::Payload::Heartbeat);
    node.advance(Duration::from_millis(1100));
    let received = client.receive(&mut node);
    let errors: Vec<&String> = received.iter().filter(|frame| frame.starts_with("Error")).collect();
    assert_eq!(errors.len(), 1, "{received:?}");
    assert!(errors[0].contains("outcome: Unknown"), "{received:?}");
    assert_eq!(client.raw.acked.0, 1);
    client.send(&mut node, &subscribe(1, "alarm.fire", Start::First));
    assert!(!client.receive(&mut node).iter().any(|frame| frame.starts_with("Delivery")));
    // The message is committed nevertheless.
    node.lease.set(ALWAYS);
    node.advance(Duration::from_millis(40));
    let received = client.receive(&mut node);
    assert!(received.iter().any(|frame| frame.starts_with("Delivery")), "{received:?}");
}

#[test]
fn publish_without_a_leader_waits_until_its_client_could_have_left_an_isolated_node() {
    let mut node = node();
    node.lease.set(NEVER);
    // With a full tail, the node can take a publish as little as one that cannot reach the leader.
    for number in 1..=18 {
        node.client().send(&mut node, &publish(number, "a", &[0; 60_000]));
    }
    let mut client = node.client();
    client.send(&mut node, &publish(19, "a", b""));
    let mut is_refused_after = |ms| {
        node.advance(Duration::from_millis(ms));
        client.receive(&mut node).iter().any(|frame| frame.starts_with("Error"))
    };
    assert!(!is_refused_after(3_900));
    assert!(is_refused_after(200));
}

#[test]
fn nothing_is_committed_when_lease_ends_within_a_turn() {
    let mut node = node();
    let mut subscriber = node.client();
    subscriber.send(&mut node, &subscribe(1, "alarm.fire", Start::New));
    subscriber.receive(&mut node);
    let mut publisher = node.client();
    let (lease, now) = (node.lease.clone(), node.now);
    node.between_halves = Some(Box::new(move || lease.set(now)));
    publisher.send(&mut node, &publish(1, "alarm.fire", b"smoke"));
    assert_eq!((subscriber.receive(&mut node), publisher.receive(&mut node)), (vec![], vec![]));
    node.between_halves = None;
    node.lease.set(ALWAYS);
    node.advance(Duration::from_millis(20));
    assert!(subscriber.receive(&mut node)[0].starts_with("Delivery"));
    publisher.receive(&mut node);
    assert_eq!(publisher.raw.acked.0, 1);
}

/// Reason, deadline and slot of each GOAWAY.
fn redirects(received: &[String]) -> Vec<(u16, u32, u32)> {
    let number = |frame: &str, name: &str| {
        let (_, rest) = frame.split_once(&format!("{name}: ")).unwrap();
        rest.split(',').next().unwrap().parse().unwrap()
    };
    let redirects = received.iter().filter(|frame| frame.starts_with("GoAway"));
    redirects
        .map(|it| (number(it, "reason") as u16, number(it, "deadline_ms"), number(it, "retry_after_ms")))
        .collect()
}

#[test]
fn isolated_node_redirects_each_client_once() {
    let mut node = node();
    let mut old: Vec<Peer> = (0..40).map(|_| node.client()).collect();
    let routes = Routes::alone(Replica::default(), Generation(3));
    let others = ["n2:7400".into()].into_iter();
    node.command(ShardCommand::Routes(Arc::new(routes.with_others(others))));
    node.command(ShardCommand::Redirect(Redirect::Isolated));
    node.command(ShardCommand::Redirect(Redirect::Isolated));
    for client in &mut old {
        let received = client.receive(&mut node);
        let [(reason, deadline, slot)] = redirects(&received)[..] else { panic!("{received:?}") };
        assert_eq!(reason, 2, "{received:?}");
        assert_eq!(deadline, 5_000, "{received:?}");
        assert!(slot < deadline, "{received:?}");
        assert!(received[0].contains("n2:7400"));
    }
    let mut new = node.connect();
    new.send(&mut node, &support::hello());
    let received = new.receive(&mut node);
    assert!(received[0].starts_with("Welcome"), "{received:?}");
    assert_eq!(redirects(&received[1..]).len(), 1, "{received:?}");

    node.command(ShardCommand::Redirect(Redirect::None));
    for client in old.iter_mut().chain([&mut new]) {
        assert_eq!(redirects(&client.receive(&mut node)).last(), Some(&(4, 0, 0)));
    }
    let mut late = node.client();
    assert_eq!(late.receive(&mut node), Vec::<String>::new());
}

/// The retry-after times of 40 clients of a node that becomes isolated. With `are_waiting`, each has
/// published in vain.
fn retry_after_times_ms(admissions_per_second: u32, are_waiting: bool) -> Vec<u32> {
    let config =
        ShardConfig { admissions_per_second, heartbeat_interval: Duration::from_secs(600), ..shard_config() };
    let mut node = Node::new(config, LoopLimits::default(), Caps::default());
    let connect = |_| {
        node.advance(Duration::from_secs(1));
        node.client()
    };
    let mut clients: Vec<Peer> = (0..40).map(connect).collect();
    node.lease.set(NEVER);
    for client in clients.iter_mut().filter(|_| are_waiting) {
        client.send(&mut node, &publish(1, "alarm.fire", b"smoke"));
    }
    node.command(ShardCommand::Redirect(Redirect::Isolated));
    clients.iter_mut().map(|client| redirects(&client.receive(&mut node))[0].2).collect()
}

#[test]
fn few_clients_leave_an_isolated_node_at_once() {
    let times_ms = retry_after_times_ms(10_000, false);
    assert!(times_ms.iter().all(|time_ms| *time_ms < 200), "{times_ms:?}");
}

#[test]
fn more_clients_than_a_node_admits_are_spread_over_the_whole_period() {
    let times_ms = retry_after_times_ms(2, false);
    assert!(times_ms.iter().all(|time_ms| *time_ms < 5_000), "{times_ms:?}");
    assert!((0..4).all(|part| times_ms.iter().any(|time_ms| time_ms / 1_250 == part)), "{times_ms:?}");
}

#[test]
fn clients_that_wait_for_an_answer_leave_before_their_publishes_fail() {
    let times_ms = retry_after_times_ms(2, true);
    assert!(times_ms.iter().all(|time_ms| *time_ms < 1_000), "{times_ms:?}");
}

#[test]
fn some_clients_are_asked_to_leave_for_the_sake_of_balance() {
    let mut node = node();
    let mut clients: Vec<Peer> = (0..12).map(|_| node.client()).collect();
    let balance = || ShardCommand::Balance { clients: 4, to: ["n2:7400".into()].into() };
    let mut asked = [0; 12];
    for round in 1..=3 {
        node.command(balance());
        for (client, asked) in clients.iter_mut().zip(&mut asked) {
            let received = client.receive(&mut node);
            for (reason, deadline, slot) in redirects(&received) {
                assert_eq!((reason, deadline), (3, 0));
                assert!(slot < 1000);
                assert!(received[0].contains("n2:7400"));
                *asked += 1;
            }
        }
        assert_eq!(asked.iter().sum::<u32>(), 4 * round);
    }
    assert_eq!(asked, [1; 12], "each in turn");
    // A client that was asked still learns that the node has become isolated.
    node.command(balance());
    node.command(ShardCommand::Redirect(Redirect::Isolated));
    for client in &mut clients {
        assert_eq!(redirects(&client.receive(&mut node)).last().map(|it| it.0), Some(2));
    }
}

#[test]
fn client_is_not_blamed_for_an_acknowledgement_that_the_node_has_not_read() {
    let config =
        ShardConfig { ack_timeout: Duration::from_secs(3), requests_in_flight_max: 1, ..shard_config() };
    let mut node = Node::new(config, LoopLimits::default(), Caps::default());
    let mut client = node.client();
    client.send(&mut node, &subscribe(1, "alarm.fire", Start::New));
    client.send(&mut node, &publish(1, "alarm.fire", b"not acknowledged yet"));
    node.lease.set(NEVER);
    // The node stops reading at the second of these.
    for number in [2, 3] {
        client.send(&mut node, &publish(number, "alarm.smoke", b""));
    }
    node.advance(Duration::from_secs(4));
    let received = client.receive(&mut node);
    assert!(!received.iter().any(|frame| frame.starts_with("Bye")), "{received:?}");
}

#[test]
fn stopping_node_spreads_its_clients() {
    let mut node = node();
    let mut clients: Vec<Peer> = (0..40).map(|_| node.client()).collect();
    let within = Duration::from_secs(2);
    let until = node.now + Duration::from_secs(20);
    node.command(ShardCommand::Redirect(Redirect::Drain { until, within }));
    for client in &mut clients {
        let received = client.receive(&mut node);
        let [(reason, deadline, slot)] = redirects(&received)[..] else { panic!("{received:?}") };
        assert_eq!(reason, 1, "{received:?}");
        assert!((19_000..=20_000).contains(&deadline), "{received:?}");
        assert!(slot < 2000, "{received:?}");
    }
}
