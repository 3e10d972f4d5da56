//! Heartbeats, time-outs and pauses between attempts to connect.

use crate::support::{ClientFrame, Rig, config};
use multibeam_client::session::Dial;
use multibeam_client::{CloseClass, Config, ConnectionError, Session, Start, State, TokenSource};
use multibeam_wire::{CloseCode, Payload, Seq};
use std::io;
use std::time::Duration;

#[test]
fn connection_is_closed_after_three_silent_intervals() {
    let mut rig = Rig::connected(config());
    rig.advance(29_999);
    assert!(!rig.closing);
    rig.advance(1);
    assert!(rig.closing);
    assert_eq!(rig.last_frame(), Some(ClientFrame::Bye(306)));
    rig.lose();
    let status = rig.session.status().clone();
    assert_eq!(status.state, State::Waiting);
    assert_eq!(
        status.last_error.map(|error| error.to_string()).as_deref(),
        Some("node:1 sent nothing for 30000 ms, so the client closed the connection")
    );
    rig.open();
    rig.welcome();
    assert_eq!(rig.session.status().state, State::Connected);
}

/// A client of a node with the default heartbeat interval, which got `count` messages, `gap_ms` apart.
fn subscriber(seed: u64, count: u64, gap_ms: u64) -> Rig {
    let mut rig = Rig::new(Config { simulation_seed: Some(seed), ..config() });
    rig.open();
    (rig.node.others, rig.node.interval_ms) = (vec!["b:9"], 20_000);
    rig.welcome();
    let id = rig.subscribe(Start::New);
    rig.node.ack = Seq(1);
    let subscribed = rig.node.subscribed(id, 0, 0);
    rig.input(&subscribed);
    for offset in 1..=count {
        rig.advance(gap_ms);
        let delivery = rig.node.delivery(id, offset, offset - 1, b"tick");
        rig.input(&delivery);
        while rig.next(id).is_some() {}
    }
    rig
}

/// The node vanishes now. Returns the time until the client dials another one.
fn time_to_leave(mut rig: Rig) -> u64 {
    let vanished_ms = rig.now_ms;
    rig.advance(59_000);
    let (dialled_ms, server) = rig.replacement_dials.first().expect("an attempt at another node");
    assert_eq!(server, "b:9");
    dialled_ms - vanished_ms
}

/// Some time of each limit is left for the new connection.
#[test]
fn subscribers_leave_a_vanished_node_in_time() {
    for seed in 0..50 {
        for (count, gap_ms) in [(200, 10), (3, 1_000), (20, 1_000), (5, 3_000), (5, 5_000)] {
            let waited_ms = time_to_leave(subscriber(seed, count, gap_ms));
            assert!(waited_ms <= 9_400, "seed {seed}: {waited_ms} ms after messages {gap_ms} ms apart");
        }
        for count in 0..3 {
            let waited_ms = time_to_leave(subscriber(seed, count, 10));
            assert!(waited_ms <= 23_400, "seed {seed}: {waited_ms} ms when idle");
        }
    }
}

#[test]
fn pause_of_a_broadcast_spreads_the_pings_of_its_subscribers() {
    let mut per_half_second = [0; 13];
    for seed in 0..400 {
        let mut rig = subscriber(seed, 20, 100);
        let paused_ms = rig.now_ms;
        rig.advance(6_000);
        let [at_ms] = rig.times(&ClientFrame::Ping)[..] else { panic!("not one PING: {:?}", rig.received) };
        per_half_second[(at_ms - paused_ms) as usize / 500] += 1;
    }
    assert!(per_half_second.iter().all(|count| *count < 80), "{per_half_second:?}");
}

#[test]
fn regular_messages_cause_no_ping() {
    for gap_ms in [100, 700, 2_500, 4_000, 5_000, 5_500, 9_000, 14_000] {
        assert_eq!(subscriber(gap_ms, 50, gap_ms).times(&ClientFrame::Ping), [0; 0], "{gap_ms} ms apart");
    }
}

#[test]
fn connect_and_handshake_time_out() {
    let mut rig = Rig::new(config());
    assert_eq!(rig.session.poll_dial(0), Dial::Now("node:1".to_owned()));
    assert_eq!(rig.session.next_deadline_ms(), Some(5_000));
    rig.session.handle_timeout(5_000);
    assert!(!rig.session.is_dialing());
    rig.now_ms = 5_000;
    let timeout = ConnectionError::ConnectTimeout { server: "node:1".to_owned(), timeout_ms: 5_000 };
    assert_eq!(rig.session.status().last_error, Some(timeout));
    rig.open();
    rig.advance(5_000);
    assert!(rig.closing);
    rig.lose();
    assert!(matches!(rig.session.status().last_error, Some(ConnectionError::HandshakeTimeout { .. })));
    assert_eq!(rig.session.status().failures_in_row, 2);
    rig.open();
    rig.welcome();
    assert_eq!(rig.session.status().failures_in_row, 0);
}

fn pauses(seed: u64) -> Vec<u64> {
    let mut session = Session::new(Config { simulation_seed: Some(seed), ..config() });
    let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
    let mut now_ms = 0;
    (0..30)
        .map(|_| {
            assert!(matches!(session.poll_dial(now_ms), Dial::Now(_)));
            session.handle_disconnected(Some(&refused), now_ms);
            let retry_at_ms = session.next_deadline_ms().unwrap();
            assert_eq!(session.poll_dial(retry_at_ms - 1), Dial::Wait);
            let pause_ms = retry_at_ms - now_ms;
            now_ms = retry_at_ms;
            pause_ms
        })
        .collect()
}

#[test]
fn backoff_is_limited_and_depends_on_seed_only() {
    let pauses_1 = pauses(1);
    assert!(pauses_1.iter().all(|ms| (100..=15_000).contains(ms)), "{pauses_1:?}");
    assert!(pauses_1.iter().any(|&ms| ms > 3_000), "{pauses_1:?}");
    assert_eq!(pauses_1, pauses(1));
    assert_ne!(pauses_1, pauses(2));
}

#[test]
fn backoff_is_shortened_by_a_welcome_and_reset_by_a_stable_connection() {
    for (held_ms, short) in [(10, false), (10_000, true)] {
        // A long backoff, so that a reset shows.
        let config = Config { backoff_max: Duration::from_secs(3600), simulation_seed: Some(11), ..config() };
        let mut rig = Rig::new(config);
        let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
        let mut pause_ms = 0;
        while pause_ms < 100_000 {
            let dial_at_ms = rig.session.next_deadline_ms().unwrap();
            rig.now_ms = rig.now_ms.max(dial_at_ms);
            assert!(matches!(rig.session.poll_dial(rig.now_ms), Dial::Now(_)));
            rig.session.handle_disconnected(Some(&refused), rig.now_ms);
            pause_ms = rig.session.next_deadline_ms().unwrap() - rig.now_ms;
        }
        rig.open();
        rig.welcome();
        rig.advance(held_ms);
        rig.lose();
        let pause_ms = rig.session.next_deadline_ms().unwrap() - rig.now_ms;
        assert_eq!(pause_ms <= 300, short, "{pause_ms} ms after {held_ms} ms");
        assert!(pause_ms <= 2_100, "{pause_ms} ms after {held_ms} ms");
    }
}

#[test]
fn pauses_grow_only_after_all_servers_were_tried() {
    let servers = (0..20).map(|number| format!("node-{number}:1")).collect();
    let mut rig = Rig::new(Config { servers, backoff_max: Duration::from_secs(15), ..config() });
    let mut fail = || {
        rig.open();
        rig.lose();
        rig.session.next_deadline_ms().unwrap() - rig.now_ms
    };
    assert!((0..20).all(|_| fail() <= 300));
    assert!((0..20).any(|_| fail() > 1_000));
}

#[test]
fn servers_are_tried_round_robin() {
    let servers = ["a:1", "b:1", "c:1"].map(str::to_owned).to_vec();
    let mut session = Session::new(Config { servers, ..config() });
    let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
    let mut tried = Vec::new();
    for _ in 0..4 {
        let now_ms = session.next_deadline_ms().unwrap();
        let Dial::Now(server) = session.poll_dial(now_ms) else { panic!("a dial") };
        tried.push(server);
        session.handle_disconnected(Some(&refused), now_ms);
    }
    assert_eq!(tried, ["a:1", "b:1", "c:1", "a:1"]);
    let error = session.status().last_error.clone().unwrap().to_string();
    assert_eq!(error, "can't reach a:1: connection refused");
}

#[test]
fn close_code_of_node_is_reported_with_its_class() {
    let mut rig = Rig::connected(config());
    let bytes = rig.node.frame(&Payload::bye(CloseCode::BadWindowUnit));
    rig.input(&bytes);
    assert!(rig.closing);
    rig.lose();
    let error = rig.session.status().last_error.clone().unwrap();
    assert_eq!(error.close_class(), Some(CloseClass::Incompatible));
    assert_eq!(
        error.to_string(),
        "node:1 closed the connection: The unit of the flow-control window must be between 16 B and 32 KiB. \
         (BAD_WINDOW_UNIT)"
    );
    assert_eq!(rig.session.status().state, State::Waiting);
}

#[test]
fn server_with_other_protocol_is_reported() {
    let mut rig = Rig::new(config());
    rig.open();
    rig.input(b"HTTP/1.1 400 Bad Request\r\n");
    assert!(rig.closing);
    rig.lose();
    let error = rig.session.status().last_error.clone().unwrap().to_string();
    assert_eq!(error, "node:1 violated the protocol: frame does not begin with \"MB\" (BAD_MAGIC)");
    assert_eq!(rig.session.status().failures_in_row, 1);
}

#[test]
fn token_that_has_expired_during_an_outage_costs_only_a_short_pause() {
    let token = Some(TokenSource::from_fn(|| async { Ok::<_, String>(String::new()) }));
    let mut rig = Rig::new(Config { token, backoff_max: Duration::from_secs(3600), ..config() });
    let supply_token = |rig: &mut Rig| {
        assert!(rig.session.poll_token_fetch(rig.now_ms));
        rig.session.handle_token(Ok("token".to_owned()), rig.now_ms);
    };
    supply_token(&mut rig);
    let pause_ms = |rig: &Rig| rig.session.next_deadline_ms().unwrap() - rig.now_ms;
    while rig.now_ms < 1_000_000 {
        rig.open();
        rig.lose();
    }
    rig.open();
    let bye = rig.node.frame(&Payload::bye(CloseCode::TokenExpired));
    rig.input(&bye);
    rig.lose();
    supply_token(&mut rig);
    assert!(pause_ms(&rig) <= 2_100, "{} ms", pause_ms(&rig));
}

#[test]
fn node_that_has_refused_an_expired_token_gets_the_new_one_once() {
    let token = Some(TokenSource::from_fn(|| async { Ok::<_, String>(String::new()) }));
    let servers = vec!["node:1".to_owned(), "node:2".to_owned()];
    let mut rig = Rig::new(Config { token, servers, ..config() });
    let mut dialled = Vec::new();
    for _ in 0..3 {
        // The pause is over before the token arrives, so the client need not ask for a fresher one.
        rig.now_ms += 60_000;
        assert!(rig.session.poll_token_fetch(rig.now_ms));
        rig.session.handle_token(Ok("token".to_owned()), rig.now_ms);
        rig.open();
        dialled.push(rig.server.clone());
        let bye = rig.node.frame(&Payload::bye(CloseCode::TokenExpired));
        rig.input(&bye);
        rig.lose();
    }
    assert_eq!(dialled, ["node:1", "node:1", "node:2"]);
}
