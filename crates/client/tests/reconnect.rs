//! Reconnecting as GOAWAY and REJECT request it, and negotiation of features.

use crate::support::{ClientFrame, Rig, accept, client, config, hello};
use multibeam_client::{Config, ConnectionError, Event, Start, State};
use multibeam_wire::{Addresses, CloseCode, Features, GoAway, GoAwayReason, Payload, Reject};

fn go_away<'a>(retry_after_ms: u32, deadline_ms: u32, addresses: &'a [&'a str]) -> Payload<'a> {
    let reason = GoAwayReason::Drain as u16;
    Payload::GoAway(GoAway { reason, deadline_ms, retry_after_ms, addresses: Addresses::new(addresses) })
}

#[test]
fn client_disconnects_at_redirect_deadline_and_tries_named_servers_first() {
    let mut rig = Rig::connected(Config { servers: vec!["node:1".into(), "node:2".into()], ..config() });
    rig.advance(10_000);
    let beat = rig.node.frame(&Payload::Heartbeat);
    rig.input(&beat);
    let bytes = rig.node.frame(&go_away(700, 2_000, &["b:9", "c:9"]));
    rig.input(&bytes);
    rig.publish(b"still served");
    assert_eq!(rig.publishes(), [(1, None)]);
    let ack = rig.node.acks(1);
    rig.input(&ack);
    rig.advance(699);
    assert!(!rig.closing);
    assert!(rig.replacement_dials.is_empty());
    rig.advance(1);
    assert_eq!(rig.replacement_dials, [(rig.now_ms, "b:9".to_owned())]);
    rig.advance(1_299);
    assert!(!rig.closing);
    rig.advance(1);
    assert!(rig.closing);
    assert_eq!(rig.last_frame(), Some(ClientFrame::Bye(CloseCode::Normal as u16)));
    rig.lose();
    let status = rig.session.status().clone();
    assert_eq!(
        status.last_error.map(|error| error.to_string()).as_deref(),
        Some("node:1 redirected the client to another node (drain)")
    );
    let left_at_ms = rig.now_ms;
    let mut tried = Vec::new();
    for _ in 0..4 {
        rig.open();
        tried.push(rig.server.clone());
        rig.lose();
    }
    assert_eq!(tried, ["b:9", "c:9", "node:2", "node:1"]);
    rig.open();
    rig.welcome();
    assert_eq!(rig.session.status().state, State::Connected);
    assert!(rig.now_ms > left_at_ms, "pauses between attempts that fail");
}

fn reject<'a>(retry_after_ms: u32, addresses: &'a [&'a str]) -> Payload<'a> {
    let (code, addresses) = (CloseCode::ConnectionsMax as u16, Addresses::new(addresses));
    Payload::Reject(Reject { code, retry_after_ms, addresses, detail: "Come back later." })
}

#[test]
fn rejected_client_reconnects_at_its_retry_time() {
    let mut rig = Rig::new(config());
    rig.open();
    let bytes = rig.node.frame(&reject(123_456, &[]));
    rig.input(&bytes);
    assert!(rig.closing);
    rig.lose();
    match rig.session.status().last_error.clone().unwrap() {
        ConnectionError::Rejected { number, detail, retry_after_ms, .. } => {
            assert_eq!((number, &*detail, retry_after_ms), (400, "Come back later.", 123_456))
        }
        other => panic!("{other}"),
    }
    assert_eq!(rig.session.next_deadline_ms(), Some(rig.now_ms + 123_456));
    rig.open();
    rig.welcome();
    assert_eq!(rig.session.status().state, State::Connected);
}

#[tokio::test(start_paused = true)]
async fn wait_connected_waits_for_the_retry_time_of_a_rejected_client() {
    let (client, mut accepted) = client(config());
    let node = async {
        let mut server = hello(&mut accepted).await;
        let bytes = server.node.frame(&reject(30_000, &[]));
        server.send(&bytes).await;
        drop(server);
        accept(&mut accepted).await
    };
    let (connected, _server) = tokio::join!(client.wait_connected(), node);
    assert_eq!(connected, Ok(()));
}

#[test]
fn compact_headers_are_used_if_both_sides_support_them() {
    for (client, node, compact) in
        [(true, Features::COMPACT, true), (false, Features::COMPACT, false), (true, Features::NONE, false)]
    {
        let mut rig = Rig::new(Config { compact: client, ..config() });
        rig.node.features = node;
        rig.open();
        rig.welcome();
        let id = rig.subscribe(Start::New);
        let bytes = rig.node.subscribed(id, 0, 0);
        rig.input(&bytes);
        let bytes = rig.node.delivery(id, 1, 0, b"body");
        assert_eq!(bytes.len() < 16, compact, "{bytes:?}");
        // Frames can be split anywhere.
        rig.input(&bytes[..bytes.len() - 1]);
        rig.input(&bytes[bytes.len() - 1..]);
        assert!(matches!(rig.next(id), Some(Event::Subscribed { .. })));
        assert!(matches!(rig.next(id), Some(Event::Message(message)) if *message.body == *b"body"));
        assert_eq!(rig.next(id), None);
        rig.publish(b"there");
        assert_eq!(rig.publishes(), [(1, None)]);
        rig.advance(500);
        assert_eq!(rig.node.acked_by_client.0, 1, "compact: {compact}");
    }
}

#[test]
fn welcome_with_feature_not_offered_ends_connection() {
    let all = [Features::COMPACT, Features::RECEIPTS, Features(1 << 40)];
    for claimed in all {
        let mut rig = Rig::new(Config { compact: false, receipts: false, ..config() });
        rig.open();
        let welcome = rig.node.frame(&Payload::Welcome(multibeam_wire::Welcome {
            features: claimed,
            window_unit: multibeam_wire::WindowUnit::DEFAULT,
            heartbeat_interval_ms: 1_000,
            generation: multibeam_wire::Generation(1),
            session: 1,
            requests_in_flight_max: 1,
            has_lease: true,
            addresses: multibeam_wire::Addresses::NONE,
            user: "",
        }));
        rig.input(&welcome);
        assert_eq!(rig.last_frame(), Some(ClientFrame::Bye(203)), "{claimed:?}");
        rig.lose();
        let error = rig.session.status().last_error.clone().unwrap();
        assert!(error.to_string().contains("features that HELLO did not offer"), "{error}");
        assert!(!error.is_retryable());
    }
}
