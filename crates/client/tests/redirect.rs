//! Redirects: the client connects to another node before it closes the current connection.

use crate::support::{ClientFrame, Rig, accept, after, client, config, stored};
use multibeam_client::{Config, ConnectionError, Start, State};
use multibeam_wire::{Addresses, CloseCode, GoAway, GoAwayReason, Payload, Seq};
use std::time::Duration;

const BYE: ClientFrame = ClientFrame::Bye(CloseCode::Normal as u16);

fn go_away<'a>(reason: GoAwayReason, delay_ms: u32, addresses: &'a [&'a str]) -> Payload<'a> {
    let addresses = Addresses::new(addresses);
    Payload::GoAway(GoAway {
        reason: reason as u16,
        deadline_ms: 10_000,
        retry_after_ms: delay_ms,
        addresses,
    })
}

fn two_servers() -> Config {
    Config { servers: vec!["node:1".into(), "node:2".into()], ..config() }
}

/// A rig with a stable connection to a node that has become isolated.
fn isolated(config: Config, addresses: &[&str]) -> Rig {
    let mut rig = Rig::connected(config);
    rig.advance(11_000);
    let bytes = rig.node.frame(&go_away(GoAwayReason::Isolated, 700, addresses));
    rig.input(&bytes);
    rig
}

fn servers(rig: &Rig) -> Vec<&str> {
    rig.replacement_dials.iter().map(|(_, server)| server.as_str()).collect()
}

/// Advances time until the client dials a replacement.
fn next_attempt(rig: &mut Rig) {
    let before = rig.replacement_dials.len();
    while rig.replacement_dials.len() == before {
        let beat = rig.node.frame(&Payload::Heartbeat);
        rig.input(&beat);
        rig.advance(1);
    }
}

#[test]
fn redirect_switches_only_to_node_with_lease_and_keeps_publishes_and_subscriptions() {
    let mut rig = Rig::connected(two_servers());
    let id = rig.subscribe(Start::New);
    rig.node.ack = Seq(1);
    let bytes = [rig.node.subscribed(id, 0, 0), rig.node.delivery(id, 1, 0, b"one")].concat();
    rig.input(&bytes);
    rig.advance(11_000);
    let bytes = rig.node.frame(&go_away(GoAwayReason::Isolated, 700, &["b:9"]));
    rig.input(&bytes);
    assert_eq!(rig.session.status().state, State::Stale);
    let publish_id = rig.publish(b"held up");
    rig.advance(699);
    assert!(rig.replacement_dials.is_empty());
    rig.advance(1);
    assert_eq!(servers(&rig), ["b:9"]);

    // The client sends only HELLO and leaves again, because that node has no lease either.
    rig.open_replacement();
    assert!(
        matches!(rig.received_by_replacement[..], [ClientFrame::Hello { .. }]),
        "{:?}",
        rig.received_by_replacement
    );
    rig.welcome_replacement(false);
    assert_eq!(rig.received_by_replacement.last(), Some(&BYE));
    assert!(!rig.closing);
    assert!(rig.replacement.is_none());
    let status = rig.session.status();
    assert_eq!(status.last_error, Some(ConnectionError::NoLease { server: "b:9".into() }));
    assert_eq!((status.state, status.server.as_deref()), (State::Stale, Some("node:1")));

    next_attempt(&mut rig);
    assert_eq!(servers(&rig), ["b:9", "node:2"]);
    rig.open_replacement();
    rig.welcome_replacement(true);
    assert_eq!(rig.received_by_old_node, [BYE]);
    assert_eq!((rig.starts(), rig.publishes()), (vec![Start::After(after(1))], vec![(1, Some(1))]));
    let status = rig.session.status();
    assert_eq!((status.state, status.server.as_deref()), (State::Connected, Some("node:2")));
    assert_eq!(rig.session.stats().redirects, 1);
    let ack = rig.node.acks(2);
    rig.input(&ack);
    assert_eq!(rig.outcome(publish_id), Some(stored()));
    let bytes = [rig.node.subscribed(id, 1, 1), rig.node.delivery(id, 2, 1, b"two")].concat();
    rig.input(&bytes);
    rig.next(id);
    assert_eq!([&*rig.message(id).body, &*rig.message(id).body], [b"one", b"two"]);
    assert_eq!(rig.session.stats().silent_gaps + rig.session.stats().duplicates_dropped, 0);
}

#[test]
fn client_of_single_isolated_server_stays_connected_and_retries_with_backoff() {
    let mut rig = isolated(config(), &[]);
    for attempt in 0..12 {
        next_attempt(&mut rig);
        // The connection is refused, or opened by a node without a lease.
        if attempt % 2 == 0 {
            rig.fail_replacement();
        } else {
            rig.open_replacement();
            rig.welcome_replacement(false);
        }
        assert!(!rig.closing);
        assert!(rig.replacement.is_none());
        assert_eq!(rig.session.status().state, State::Stale);
    }
    assert!(servers(&rig).iter().all(|server| *server == "node:1"));
    let pauses: Vec<u64> = rig.replacement_dials.windows(2).map(|two| two[1].0 - two[0].0).collect();
    assert!(pauses.iter().all(|ms| (100..=15_000).contains(ms)), "{pauses:?}");
    assert!(pauses.iter().max().unwrap() > &2_000, "{pauses:?}");
}

#[test]
fn long_search_for_a_node_does_not_delay_the_next_redirect() {
    let config = Config { backoff_max: Duration::from_secs(3600), ..config() };
    let mut rig = isolated(config, &[]);
    while rig.now_ms < 200_000 {
        next_attempt(&mut rig);
        rig.fail_replacement();
    }
    next_attempt(&mut rig);
    rig.open_replacement();
    rig.welcome_replacement(true);

    let redirected_ms = rig.now_ms;
    let bytes = rig.node.frame(&go_away(GoAwayReason::Isolated, 0, &["b:9"]));
    rig.input(&bytes);
    next_attempt(&mut rig);
    let pause_ms = rig.now_ms - redirected_ms;
    assert!(pause_ms <= 2_100, "{pause_ms} ms");
}

#[tokio::test(start_paused = true)]
async fn driver_keeps_old_connection_until_new_handshake_is_complete() {
    let (client, mut accepted) = client(config());
    let mut old = accept(&mut accepted).await;
    client.wait_connected().await.unwrap();
    let bytes = old.node.frame(&go_away(GoAwayReason::Isolated, 0, &["b:9"]));
    old.send(&bytes).await;
    let publish = client.publish("a.b", vec![7; 3000]);
    assert_eq!(old.next_publish().await, (1, None));
    let mut new = accept(&mut accepted).await;
    // The publish is longer than the buffer of the stream, so both connections must make progress.
    assert_eq!(new.next_publish().await, (1, Some(1)));
    loop {
        match old.next().await {
            Some(ClientFrame::Bye(code)) => break assert_eq!(code, 0),
            Some(_) => {}
            None => panic!("no BYE"),
        }
    }
    assert_eq!(old.next().await, None);
    let ack = new.node.acks(1);
    new.send(&ack).await;
    assert_eq!(publish.await, stored());
    assert_eq!((client.stats().redirects, client.state()), (1, State::Connected));
}

/// A rig whose node has named another one.
fn with_another_node() -> Rig {
    let mut rig = Rig::new(config());
    rig.open();
    rig.node.others = vec!["b:9"];
    rig.welcome();
    rig
}

#[test]
fn client_uses_another_node_if_its_own_answers_no_request() {
    let mut rig = with_another_node();
    rig.advance(10_000);
    let answer_to_ping = rig.node.frame(&Payload::Heartbeat);
    rig.input(&answer_to_ping);
    let publish_id = rig.publish(b"held up");
    rig.advance(2_999);
    assert_eq!(servers(&rig), [""; 0]);
    rig.advance(1_001);
    assert_eq!(servers(&rig), ["b:9"]);
    rig.open_replacement();
    rig.welcome_replacement(true);
    assert_eq!((rig.received_by_old_node.clone(), rig.publishes()), (vec![BYE], vec![(1, Some(1))]));
    let status = rig.session.status();
    let error = ConnectionError::Unanswered { server: "node:1".into(), timeout_ms: 3_000 };
    assert_eq!((status.server.as_deref(), status.last_error.as_ref()), (Some("b:9"), Some(&error)));
    let ack = rig.node.acks(1);
    rig.input(&ack);
    assert_eq!(rig.outcome(publish_id), Some(stored()));
}

#[test]
fn closed_client_does_not_switch_to_a_replacement_whose_welcome_was_on_its_way() {
    let mut rig = isolated(two_servers(), &["b:9"]);
    next_attempt(&mut rig);
    rig.open_replacement();
    let welcome = rig.replacement.as_mut().unwrap().welcome();
    // The driver may read before it notices that the application has closed the client.
    rig.session.close();
    rig.session.handle_replacement_bytes(&welcome, rig.now_ms);
    rig.pump();
    assert!(rig.closing);
    assert_eq!(rig.session.stats().redirects, 0);
}
