//! TLS and WebSocket in the event loop.

use crate::support::{Node, Peer, hello, publish, subscribe};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_node::config::LoopLimits;
use multibeam_testkit::shard_config;
use multibeam_testkit::sockets::Caps;
use multibeam_transport::Settings;
use multibeam_transport::client::{self, Client, REQUEST, frame};
use multibeam_transport::tls::{Resumption, Tickets, server_config};
use multibeam_wire::{CloseCode, Payload, Seq, Start};
use rustls::ClientConfig;
use rustls::time_provider::DefaultTimeProvider;
use std::sync::Arc;
use std::time::Duration;

/// With TLS, and with WebSocket.
const KINDS: [(bool, bool); 3] = [(true, false), (false, true), (true, true)];

fn settings(resumption: Resumption) -> Settings {
    let tls = Some(server_config(client::certificate(), resumption, Arc::new(DefaultTimeProvider)));
    Settings { tls, ..Settings::default() }
}

fn with_tickets() -> Settings {
    let tickets = Tickets::new(Duration::from_secs(60), [(1, &[7; 32])]);
    settings(Resumption::Tickets(Arc::new(tickets)))
}

fn node_with(settings: Settings) -> Node {
    Node::new(shard_config(), LoopLimits::default(), Caps::default()).with_transports(settings)
}

fn client_config() -> Arc<ClientConfig> {
    Arc::new(client::config(Arc::new(DefaultTimeProvider)))
}

struct Remote {
    peer: Peer,
    client: Client,
}

impl Remote {
    fn connect(node: &mut Node, tls: Option<Arc<ClientConfig>>, has_websocket: bool) -> Self {
        let client = Client::new(tls, has_websocket);
        let mut peer = node.connect();
        peer.raw.window = u16::MAX;
        Self { peer, client }
    }

    fn welcomed(node: &mut Node, (has_tls, has_websocket): (bool, bool)) -> Self {
        let mut remote = Self::connect(node, has_tls.then(client_config), has_websocket);
        remote.queue(&[hello()]);
        assert!(remote.exchange(node).unwrap()[0].starts_with("Welcome"));
        remote
    }

    fn encode(&mut self, payloads: &[Payload<'_>]) -> Vec<u8> {
        payloads.iter().flat_map(|payload| self.peer.raw.encode(payload)).collect()
    }

    fn queue(&mut self, payloads: &[Payload<'_>]) {
        let bytes = self.encode(payloads);
        self.client.send(&bytes, 41);
    }

    /// Moves bytes in pieces of that length until none are left. Returns the frames of the node as text.
    fn exchange_by(&mut self, node: &mut Node, piece: usize) -> Result<Vec<String>, String> {
        let frames = self.exchange_bytes(node, piece)?;
        self.peer.raw.push(&frames);
        Ok(std::iter::from_fn(|| {
            self.peer.raw.next_frame().unwrap().map(|frame| format!("{:?}", frame.payload))
        })
        .collect())
    }

    /// As [`Remote::exchange_by`], and returns the bytes inside of the transport.
    fn exchange_bytes(&mut self, node: &mut Node, piece: usize) -> Result<Vec<u8>, String> {
        let mut frames = Vec::new();
        loop {
            std::mem::take(&mut self.client.output)
                .chunks(piece)
                .for_each(|bytes| self.peer.send_raw(node, bytes));
            node.run();
            let bytes = node.sockets.borrow_mut().pull(self.peer.socket, usize::MAX);
            if bytes.is_empty() {
                break;
            }
            self.client.receive(&bytes, &mut frames).map_err(|error| error.to_string())?;
        }
        Ok(frames)
    }

    fn exchange(&mut self, node: &mut Node) -> Result<Vec<String>, String> {
        self.exchange_by(node, usize::MAX)
    }
}

fn count(frames: &[String], start: &str) -> usize {
    frames.iter().filter(|frame| frame.starts_with(start)).count()
}

fn bye(code: CloseCode) -> String {
    format!("Bye(Bye {{ code: {},", code as u16)
}

#[test]
fn frames_pass_however_records_and_messages_are_cut() {
    for (kind, piece) in KINDS.into_iter().flat_map(|kind| [1, 7, 1_000, 100_000].map(|piece| (kind, piece)))
    {
        let mut node = node_with(with_tickets());
        let mut remote = Remote::connect(&mut node, kind.0.then(client_config), kind.1);
        let body = vec![9; if piece < 1_000 { 300 } else { 65_000 }];
        let bytes = remote.encode(&[hello(), subscribe(1, "a.b", Start::First), publish(1, "a.b", &body)]);
        (0..).zip(bytes.chunks(body.len() / 3)).for_each(|(shape, part)| remote.client.send(part, shape * 5));
        let frames = remote.exchange_by(&mut node, piece).unwrap();
        assert!(frames.iter().any(|frame| frame.contains(&format!("{body:?}"))), "{kind:?} by {piece}");
        assert_eq!(node.stat(Stat::PartialFrameBytes), 0, "an idle connection has a buffer");
    }
}

#[test]
fn mqtt_connect_that_is_shorter_than_a_native_header_is_answered() {
    for (has_tls, has_websocket) in KINDS {
        for piece in [1, 7, 1_000] {
            let mut node = node_with(with_tickets());
            let mut remote = Remote::connect(&mut node, has_tls.then(client_config), has_websocket);
            remote.client.send(b"\x10\x0c\0\x04MQTT\x04\x02\0\0\0\0", 41);
            assert_eq!(
                remote.exchange_bytes(&mut node, piece).unwrap(),
                b"\x20\x02\0\0",
                "pieces of {piece}"
            );
        }
    }
}

#[test]
fn slow_reader_gets_all_messages_and_costs_one_record() {
    for kind in KINDS {
        let caps = Caps { tx_bytes: 2_000, ..Caps::default() };
        let mut node = Node::new(shard_config(), LoopLimits::default(), caps).with_transports(with_tickets());
        let mut remote = Remote::welcomed(&mut node, kind);
        remote.queue(&[subscribe(1, "alarm.fire", Start::New)]);
        remote.exchange(&mut node).unwrap();
        let mut publisher = node.client();
        for number in 1..=100 {
            publisher.send(&mut node, &publish(number, "alarm.fire", &[9; 1_000]));
            publisher.receive(&mut node);
        }
        assert!(node.stat(Stat::Delivered) <= 20, "{kind:?}: {}", node.stat(Stat::Delivered));
        assert_eq!(count(&remote.exchange(&mut node).unwrap(), "Delivery"), 100, "{kind:?}");
    }
}

#[test]
fn close_of_the_transport_waits_for_the_frames_before_it() {
    for kind in KINDS {
        let config = ShardConfig { connection_work_max: 20, ..shard_config() };
        let mut node =
            Node::new(config, LoopLimits::default(), Caps::default()).with_transports(with_tickets());
        let mut remote = Remote::welcomed(&mut node, kind);
        remote.queue(&[1, 2, 3, 4].map(|number| publish(number, "a.b", b"x")));
        remote.client.close();
        assert_eq!(count(&remote.exchange(&mut node).unwrap(), &bye(CloseCode::Normal)), 1);
        assert_eq!((remote.client.is_notified, remote.client.close_status), (kind.0, kind.1.then_some(1000)));
        assert_eq!(node.stat(Stat::Stored), 4, "{kind:?}");
        assert!(remote.peer.ended(&node), "{kind:?}");
    }
}

#[test]
fn close_frame_has_the_code_of_the_bye() {
    let pings = frame(0x89, b"", 0).repeat(33);
    for (bytes, code, status) in [
        (frame(0x82, b"No frame of the protocol", 1), CloseCode::BadMagic, 4100),
        (frame(0x81, b"text", 1), CloseCode::BadWebSocket, 1003),
        (frame(0x80, b"continuation", 1), CloseCode::BadWebSocket, 1002),
        (pings, CloseCode::BadWebSocket, 1008),
    ] {
        let mut node = node_with(Settings::default());
        let mut remote = Remote::welcomed(&mut node, (false, true));
        // Pings are not limited while the client reads.
        for _ in 0..40 {
            remote.client.send_plain(&frame(0x89, b"ping", 3));
            remote.exchange(&mut node).unwrap();
        }
        assert_eq!(remote.client.pongs, 40);
        remote.client.send_plain(&bytes);
        assert_eq!(count(&remote.exchange(&mut node).unwrap(), &bye(code)), 1, "{status}");
        assert_eq!(remote.client.close_status, Some(status), "{status}");
        assert!(remote.peer.ended(&node), "{status}");
    }
}

#[test]
fn refused_client_learns_the_reason() {
    let only_tls =
        || Settings { requires_tls: multibeam_transport::ByListener::new(true, []), ..with_tickets() };
    let origin = REQUEST.replace("Host:", "Origin: https://evil.example\r\nHost:");
    for (settings, request, answer) in [
        (Settings::default(), origin.as_str(), ["403", "206 ORIGIN_REFUSED: pages of https://evil.example"]),
        (
            Settings::default(),
            &REQUEST.replace("mb.v1", "stomp"),
            ["400", "107 BAD_UPGRADE: the request must offer"],
        ),
        (Settings::default(), "GET / HTTP/1.1\r\n\r\n", ["400", "107 BAD_UPGRADE: this is the client port"]),
        (only_tls(), REQUEST, ["403", "204 TLS_REQUIRED"]),
    ] {
        let mut node = node_with(settings);
        let mut remote = Remote::connect(&mut node, None, true);
        remote.peer.send_raw(&mut node, request.as_bytes());
        remote.client.output.clear();
        node.advance(shard_config().hello_timeout + Duration::from_millis(100));
        let response = remote.exchange(&mut node).unwrap_err();
        assert!(response.starts_with(&format!("HTTP/1.1 {}", answer[0])), "{response}");
        assert!(response.contains(answer[1]), "{response}");
    }
    let mut node = node_with(only_tls());
    let mut plain = node.connect();
    plain.send(&mut node, &hello());
    assert_eq!(plain.bye(&mut node), Some(CloseCode::TlsRequired as u16));
    Remote::welcomed(&mut node, (true, true));

    let mut node = node_with(Settings::default());
    let mut remote = Remote::connect(&mut node, Some(client_config()), false);
    assert!(remote.exchange(&mut node).unwrap_err().contains("HandshakeFailure"));
    assert!(remote.peer.ended(&node));
}

#[test]
fn changed_record_ends_the_connection_with_an_alert() {
    let mut node = node_with(with_tickets());
    let mut remote = Remote::welcomed(&mut node, (true, false));
    remote.queue(&[publish(1, "a.b", b"x")]);
    remote.client.output[10] ^= 1;
    assert!(remote.exchange(&mut node).unwrap_err().contains("BadRecordMac"));
    assert_eq!(node.stat(Stat::Stored), 0);
    assert!(remote.peer.ended(&node));
}

#[test]
fn session_is_resumed_at_a_node_with_the_same_ticket_key() {
    let config = client_config();
    let resumed = [with_tickets(), with_tickets(), settings(Resumption::EarlyData)].map(|settings| {
        let mut node = node_with(settings);
        let mut remote = Remote::connect(&mut node, Some(Arc::clone(&config)), false);
        remote.exchange(&mut node).unwrap();
        (remote.client.is_resumed(), node.stat(Stat::TlsResumed))
    });
    assert_eq!(resumed, [(false, 0), (true, 1), (false, 0)]);
}

#[test]
fn early_data_may_subscribe_and_publishes_wait_for_the_handshake() {
    let (config, mut node) = (client_config(), node_with(settings(Resumption::EarlyData)));
    Remote::connect(&mut node, Some(Arc::clone(&config)), false).exchange(&mut node).unwrap();
    let mut remote = Remote::connect(&mut node, Some(config), false);
    remote.queue(&[hello(), subscribe(1, "a.b", Start::New), publish(1, "a.b", b"x")]);
    let first_flight = std::mem::take(&mut remote.client.output);
    remote.peer.send_raw(&mut node, &first_flight);
    assert_eq!([Stat::Sessions, Stat::Stored].map(|stat| node.stat(stat)), [1, 0]);
    assert_eq!(count(&remote.exchange(&mut node).unwrap(), "Delivery"), 1);
    node.connect().send_raw(&mut node, &first_flight);
    assert_eq!(node.stat(Stat::Sessions), 1, "the repeated first flight was accepted");
}

#[test]
fn storm_of_handshakes_delays_a_publish_by_few_turns() {
    let caps = Caps { backlog: 1024, descriptors: 1024, ..Caps::default() };
    let mut node = Node::new(shard_config(), LoopLimits::default(), caps).with_transports(with_tickets());
    let mut publisher = node.client();
    let client_hello = Client::new(Some(client_config()), false).output;
    for _ in 0..600 {
        let mut sockets = node.sockets.borrow_mut();
        let socket = sockets.connect_from([192, 0, 2, 1].into()).unwrap();
        sockets.push(socket, &client_hello);
    }
    (0..10).for_each(|_| node.turn());
    let (before, mut bytes) = (node.stat(Stat::TlsHandshakes), Vec::new());
    publish(1, "a.b", b"x").encode(Seq(1), Seq(0), 64, &mut bytes);
    publisher.push(&node, &bytes);
    while node.stat(Stat::Stored) == 0 {
        node.turn();
    }
    let waited_for = node.stat(Stat::TlsHandshakes) - before;
    assert!(before < 200, "{before} handshakes, then {waited_for}");
    assert!(waited_for <= 15, "{before} handshakes, then {waited_for}");
    node.run();
    assert_eq!(node.stat(Stat::TlsHandshakes), 600);
}

/// A ClientHello for X25519 and Ed25519. Without a key share, it gets a HelloRetryRequest.
fn client_hello(has_key_share: bool) -> Vec<u8> {
    let sized = |width: usize, bytes: &[u8]| {
        [&bytes.len().to_be_bytes()[size_of::<usize>() - width..], bytes].concat()
    };
    let extension = |kind: u8, width, list: &[u8]| [&[0, kind][..], &sized(2, &sized(width, list))].concat();
    let share = if has_key_share { [&[0, 29][..], &sized(2, &[9; 32])].concat() } else { Vec::new() };
    let extensions = [
        extension(43, 1, &[3, 4]),
        extension(10, 2, &[0, 29]),
        extension(13, 2, &[8, 7]),
        extension(51, 2, &share),
    ];
    let body = [&[3, 3][..], &[0; 33], &[0, 2, 0x13, 1, 1, 0], &sized(2, &extensions.concat())].concat();
    [&[22, 3, 3][..], &sized(2, &[&[1][..], &sized(3, &body)].concat())].concat()
}

#[test]
fn client_hello_after_a_retry_request_waits_for_connected_clients() {
    let mut node = node_with(with_tickets());
    let mut publisher = node.client();
    let mut strangers: Vec<Peer> = (0..60).map(|at| node.connect_from([192, 0, 2, at].into())).collect();
    strangers.iter_mut().for_each(|peer| peer.send_raw(&mut node, &client_hello(false)));
    assert_eq!(node.stat(Stat::TlsHandshakes), 0);
    strangers.iter_mut().for_each(|peer| peer.push(&node, &client_hello(true)));
    let bytes = publisher.raw.encode(&publish(1, "a.b", b"x"));
    publisher.push(&node, &bytes);
    while node.stat(Stat::Stored) == 0 {
        node.turn();
    }
    assert!(node.stat(Stat::TlsHandshakes) <= 15, "{}", node.stat(Stat::TlsHandshakes));
    node.run();
    assert_eq!(node.stat(Stat::TlsHandshakes), 60);
}
