//! Causes each close code and each error code once.

use crate::support::{Node, Peer, hello, publish, subscribe};
use multibeam_broker::config::{Access, ShardConfig};
use multibeam_broker::stats::Stat;
use multibeam_model::Time;
use multibeam_model::class::{ClassSet, Overflow};
use multibeam_node::config::LoopLimits;
use multibeam_testkit::sockets::Caps;
use multibeam_testkit::{example_class_set, example_classes, raw_client, shard_config};
use multibeam_token::Policy;
use multibeam_wire::{
    CloseCode, Cursors, ErrorCode, Features, Generation, Hello, Keys, Payload, Position, Publish, Seq, Start,
    SubscriptionId, SystemStart, limits,
};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

type Action = fn(&mut Node) -> Peer;

fn small() -> Node {
    let config = ShardConfig {
        publish_window_bytes: 64,
        subscriptions_max: 2,
        heartbeat_interval: Duration::from_secs(10),
        ..shard_config()
    };
    let limits = LoopLimits { connections_max: 3, ..LoopLimits::default() };
    Node::new(config, limits, Caps { descriptors: 8, ..Caps::default() })
}

fn raw(node: &mut Node, bytes: &[u8]) -> Peer {
    let mut peer = node.connect();
    peer.send_raw(node, bytes);
    peer
}

fn client_sending(node: &mut Node, payload: &Payload<'_>) -> Peer {
    let mut peer = node.client();
    peer.send(node, payload);
    peer
}

fn client_with_hello(node: &mut Node, features: Features, window_unit_log2: u64) -> Peer {
    let mut peer = node.connect();
    let hello = Hello { features, window_unit_log2, system: SystemStart::None, ..raw_client::hello(1) };
    peer.send(node, &Payload::Hello(hello));
    peer
}

/// Sent only to other nodes, on links, or by clients.
const OTHER_CODES: [CloseCode; 4] = [
    CloseCode::WrongCluster,
    CloseCode::FeatureMissing,
    CloseCode::StaleIncarnation,
    CloseCode::WindowExceeded,
];

/// `mqtt.rs` causes these.
const MQTT_CODES: [CloseCode; 3] = [CloseCode::BadMqtt, CloseCode::TakenOver, CloseCode::RequestFailed];

/// `transports.rs` causes these.
const TRANSPORT_CODES: [CloseCode; 6] = [
    CloseCode::BadTls,
    CloseCode::BadUpgrade,
    CloseCode::BadWebSocket,
    CloseCode::TlsRequired,
    CloseCode::TlsUnavailable,
    CloseCode::OriginRefused,
];

const CLOSES: &[(CloseCode, Action)] = &[
    (CloseCode::Normal, |node| client_sending(node, &Payload::bye(CloseCode::Normal))),
    (CloseCode::BadMagic, |node| raw(node, b"PUT / HTTP/1.1")),
    (CloseCode::UnknownType, |node| raw(node, b"MB\x01\xee")),
    (CloseCode::BadPayload, |node| raw(node, b"MB\x01\x04\0\0\0\0\0\0\0\0\0\0\0\0")),
    (CloseCode::FrameTooLong, |node| raw(node, b"MB\x01\x04\0\0\0\0\0\0\0\0\0\0\xff\xff")),
    (CloseCode::BadVersion, |node| raw(node, b"MB\x02")),
    (CloseCode::BadCompactHeader, |node| {
        let mut peer = client_with_hello(node, Features::COMPACT, 4);
        peer.send_raw(node, &[0x80]);
        peer
    }),
    (CloseCode::BadProxyHeader, |node| {
        let load_balancer = IpAddr::from([10, 0, 0, 1]);
        let limits = LoopLimits { trusted_proxies: vec![load_balancer.into()], ..LoopLimits::default() };
        *node = Node::new(shard_config(), limits, Caps::default());
        let mut peer = node.connect_from(load_balancer);
        peer.send(node, &hello());
        peer
    }),
    (CloseCode::BadWindowUnit, |node| client_with_hello(node, Features::NONE, 16)),
    (CloseCode::HelloExpected, |node| {
        let mut peer = node.connect();
        peer.send(node, &Payload::Heartbeat);
        peer
    }),
    (CloseCode::HelloTimeout, |node| {
        let peer = raw(node, b"MB\x01");
        node.advance(Duration::from_secs(31));
        peer
    }),
    (CloseCode::HelloTwice, |node| client_sending(node, &hello())),
    (CloseCode::SeqBroken, |node| {
        let mut peer = node.client();
        peer.raw.sent = Seq(5);
        peer.send(node, &publish(1, "a", b""));
        peer
    }),
    (CloseCode::AckInvalid, |node| {
        let mut peer = node.client();
        peer.raw.ack = Some(Seq(1));
        peer.send(node, &Payload::Ack);
        peer
    }),
    (CloseCode::HeartbeatTimeout, |node| {
        let peer = node.client();
        node.advance(Duration::from_secs(31));
        peer
    }),
    (CloseCode::AckTimeout, |node| {
        let mut peer = node.client();
        peer.send(node, &subscribe(1, "a", Start::New));
        peer.send(node, &publish(1, "a", b"never acknowledged"));
        for _ in 0..6 {
            node.advance(Duration::from_secs(6));
            peer.send(node, &Payload::Heartbeat);
        }
        peer
    }),
    (CloseCode::WrongDirection, |node| raw(node, b"MB\x01\x05\0\0\0\0\0\0\0\0\0\0\0\0")),
    (CloseCode::ConnectionsMax, |node| {
        let _first: Vec<Peer> = (0..3).map(|_| node.client()).collect();
        // With a HELLO it would get REJECT.
        let peer = node.connect();
        node.advance(Duration::from_millis(1100));
        peer
    }),
    (CloseCode::TooSlow, |node| {
        let classes = example_classes().into_iter().map(|mut class| {
            (class.overflow, class.retain.messages) = (Overflow::Disconnect, 1);
            class.retain.burst = Duration::ZERO;
            class
        });
        let classes = Arc::new(example_class_set(classes.collect()));
        let config = ShardConfig { classes, ..shard_config() };
        *node = Node::new(config, LoopLimits::default(), Caps::default());
        let mut peer = node.connect();
        peer.raw.window = 1;
        peer.send(node, &hello());
        peer.send(node, &subscribe(1, "a", Start::New));
        let mut publisher = node.client();
        for number in 1..=3 {
            publisher.send(node, &publish(number, "a", &[7; 50]));
        }
        assert!(peer.receive(node).iter().any(|frame| frame.starts_with("Delivery")));
        peer.raw.ack = Some(Seq(1));
        peer.send(node, &Payload::Ack);
        peer
    }),
    (CloseCode::Shutdown, |node| {
        let peer = node.client();
        node.stop();
        peer
    }),
    (CloseCode::Excluded, |node| {
        let peer = node.client();
        node.command(multibeam_broker::commands::command::ShardCommand::Redirect(
            multibeam_broker::commands::command::Redirect::Closed,
        ));
        peer
    }),
    (CloseCode::TopicsMoved, |node| {
        let mut peer = node.client();
        peer.send(node, &subscribe(1, "a", Start::New));
        node.set_classes(ClassSet::complete(vec![example_classes().pop().unwrap()]).unwrap(), 4);
        peer
    }),
];

#[test]
fn each_close_code_can_be_caused_and_ends_the_stream() {
    let mut seen = BTreeSet::new();
    for (code, action) in CLOSES {
        let mut node = small();
        let mut peer = action(&mut node);
        assert_eq!(peer.bye(&mut node), Some(*code as u16), "{}", code.label());
        assert!(peer.ended(&node), "{}: the stream is still open", code.label());
        // The socket is closed after the linger time at the latest.
        node.advance(Duration::from_secs(2));
        assert!(node.sockets.borrow().gone(peer.socket), "{}: the socket is still open", code.label());
        seen.insert(*code);
    }
    let expected = CloseCode::ALL.iter().copied().filter(|code| {
        !OTHER_CODES.contains(code)
            && !crate::admission::ADMISSION_CODES.contains(code)
            && !TRANSPORT_CODES.contains(code)
            && !MQTT_CODES.contains(code)
            && !crate::tokens::TOKEN_CODES.contains(code)
    });
    assert!(seen.into_iter().eq(expected));
}

#[test]
fn bye_names_the_field_of_a_malformed_frame() {
    let mut node = small();
    let mut peer = node.client();
    // SUBSCRIBE to "alarm.fire" with an unknown start.
    peer.send_raw(&mut node, b"MB\x01\x06\0\0\0\x01\0\0\0\0\0\x01\0\x0d\x01\x0aalarm.fire\x09");
    let bye = peer.receive(&mut node).pop().unwrap();
    assert!(bye.contains("SUBSCRIBE: field start at byte 12: unknown value 9"), "{bye}");
    assert!(peer.ended(&node));
    // The next connection in the same slot gets another reason.
    node.advance(Duration::from_secs(2));
    let mut peer = node.client();
    node.stop();
    let bye = peer.receive(&mut node).pop().unwrap();
    assert!(bye.contains(CloseCode::Shutdown.sentence()), "{bye}");
}

type Request = fn(&mut Node, &mut Peer);

const REQUESTS: &[(ErrorCode, Request)] = &[
    (ErrorCode::TopicInvalid, |node, peer| peer.send(node, &publish(1, "a..b", b""))),
    (ErrorCode::BodyTooLong, |node, peer| {
        let piece = vec![0; limits::BODY_BYTES_MAX];
        (0..17).for_each(|_| peer.send(node, &Payload::Body(&piece)));
        peer.send(node, &publish(1, "a", b""));
    }),
    (ErrorCode::DedupExpired, |node, peer| {
        let other = Some(Generation(2));
        peer.send(node, &Payload::Publish(Publish { retry_of: other, ..Publish::new(1, "a", b"") }));
    }),
    (ErrorCode::SubscriptionsMax, |node, peer| {
        for (subscription, topic) in [(1, "a"), (2, "b"), (3, "c")] {
            peer.send(node, &subscribe(subscription, topic, Start::New));
        }
    }),
    (ErrorCode::SubscriptionTaken, |node, peer| {
        for _ in 0..2 {
            peer.send(node, &subscribe(1, "a", Start::New));
        }
    }),
    (ErrorCode::SubscriptionUnknown, |node, peer| peer.send(node, &Payload::Unsubscribe(SubscriptionId(4)))),
    (ErrorCode::CursorAhead, |node, peer| {
        peer.send(node, &subscribe(1, "a", Start::After(Position::new(4, 1))));
    }),
    (ErrorCode::FilterInvalid, |node, peer| peer.send(node, &subscribe(1, "a*", Start::New))),
    (ErrorCode::KeysInvalid, |node, peer| {
        let keys = Keys::new(&["7"]);
        peer.send(node, &Payload::Publish(Publish { keys, ..Publish::new(1, "user.7.msg", b"") }));
    }),
    (ErrorCode::CursorMismatch, |node, peer| {
        peer.send(node, &subscribe(1, "a", Start::AfterEach(Cursors::new(&[]))));
    }),
    (ErrorCode::NumberReused, |node, peer| {
        peer.send(node, &publish(1, "a", b"first"));
        peer.send(node, &publish(1, "a", b"other"));
    }),
    (ErrorCode::NumberPassed, |node, peer| {
        peer.send(node, &publish(2, "a", b""));
        peer.send(node, &publish(1, "a", b""));
    }),
    (ErrorCode::TopicReserved, |node, peer| peer.send(node, &publish(1, "sys.news", b""))),
    (ErrorCode::Forbidden, |node, peer| {
        let policy = Policy { anonymous: "subscribe a".parse().ok(), ..Policy::default() };
        node.set_access(Access { policy: Arc::new(policy), wall_offset_ms: 0 });
        peer.send(node, &publish(1, "a", b""));
    }),
    (ErrorCode::GroupInvalid, |node, peer| peer.send(node, &subscribe(1, "a", Start::Group("a.b")))),
    (ErrorCode::GroupsMax, |node, peer| {
        *node = Node::new(shard_config(), LoopLimits::default(), Caps::default());
        *peer = node.client();
        (1..=17).for_each(|id| peer.send(node, &subscribe(id, "a", Start::Group("g"))));
    }),
    (ErrorCode::GroupsUnavailable, |node, peer| {
        node.set_classes(ClassSet::complete(vec![example_classes().pop().unwrap()]).unwrap(), 4);
        *peer = node.client();
        peer.send(node, &subscribe(1, "a", Start::Group("g")));
    }),
    (ErrorCode::HeadersInvalid, |node, peer| {
        let headers = multibeam_wire::Headers::from_encoded(b"\x07$sender\x05admin");
        peer.send(node, &Payload::Publish(Publish { headers, ..Publish::new(1, "a", b"") }));
    }),
    (ErrorCode::ValuesFull, |node, peer| {
        peer.send(node, &Payload::Publish(Publish { is_last_value: true, ..Publish::new(1, "a", b"x") }));
    }),
    (ErrorCode::PublishRate, |node, peer| {
        let config = ShardConfig { publishes_per_second: 1, ..shard_config() };
        *node = Node::new(config, LoopLimits::default(), Caps::default());
        *peer = node.client();
        (1..=2).for_each(|number| peer.send(node, &publish(number, "a", b"")));
    }),
    (ErrorCode::Offline, |node, peer| {
        // Without a lease nothing is committed. When the tail is full, further publishes wait for a while.
        node.lease.set(Time(0));
        for number in 1..=18 {
            node.client().send(node, &publish(number, "a", &[0; 60_000]));
        }
        peer.send(node, &publish(19, "a", b""));
        node.advance(Duration::from_millis(4100));
    }),
];

#[test]
fn each_error_code_can_be_caused_and_keeps_the_session() {
    let mut seen = BTreeSet::new();
    for (code, request) in REQUESTS {
        let mut node = Node::new(
            ShardConfig { subscriptions_max: 2, values_bytes_max: 0, ..shard_config() },
            LoopLimits::default(),
            Caps { rx_bytes: 100_000, ..Caps::default() },
        );
        let mut peer = node.client();
        request(&mut node, &mut peer);
        let received = peer.receive(&mut node);
        let error = format!("code: {},", *code as u16);
        assert!(
            received.iter().any(|frame| frame.starts_with("Error") && frame.contains(&error)),
            "{code:?}: {received:?}"
        );
        peer.send(&mut node, &Payload::Unsubscribe(SubscriptionId(77)));
        assert!(!peer.receive(&mut node).is_empty(), "{code:?} ended the session");
        seen.insert(*code);
    }
    // Needs a shard that never answers; see `publish_without_answer_times_out_with_unknown_outcome`.
    seen.insert(ErrorCode::Deadline);
    // The first needs another node, see `refusal_of_the_upstream_reaches_the_readers`. The others are tested
    // with the ledger.
    seen.extend([ErrorCode::TopicsMax, ErrorCode::UsersBytesMax, ErrorCode::TokenLimit]);
    // These need a message store, which the scripted kernel does not have. See `disk.rs` in the tests of the
    // binary.
    seen.extend([ErrorCode::DiskFull, ErrorCode::DiskStalled, ErrorCode::DedupFull]);
    // Only the internal client gets this one, when two connections claim one MQTT session.
    seen.insert(ErrorCode::ValueChanged);
    // Only the HTTP API gets this one, see `api.rs`.
    seen.insert(ErrorCode::PredecessorFailed);
    // See the tests of rooms.
    seen.extend([
        ErrorCode::TokenInvalid,
        ErrorCode::TokenExpired,
        ErrorCode::TokenRevoked,
        ErrorCode::PresenceUnavailable,
    ]);
    assert_eq!(seen.into_iter().collect::<Vec<_>>(), ErrorCode::ALL);
}

/// Otherwise the node would acknowledge a message that it does not store.
#[test]
fn number_of_an_evicted_message_is_not_taken_for_another_one() {
    let config = ShardConfig { messages_bytes_max: 0, ..shard_config() };
    let classes = Arc::clone(&config.classes);
    let mut node = Node::new(config, LoopLimits::default(), Caps::default());
    let mut peer = node.client();
    let mut topics = (0..).map(|n| format!("b.{n}"));
    let neighbour = topics.find(|topic| classes.partition_of(topic) == classes.partition_of("a")).unwrap();
    let reused = format!("code: {},", ErrorCode::NumberReused as u16);
    for (topic, body, is_refused) in
        [("a", b"first", false), ("a", b"first", false), ("a", b"other", true), (&*neighbour, b"first", true)]
    {
        peer.send(&mut node, &publish(1, topic, body));
        let received = peer.receive(&mut node);
        let is_error = received.iter().any(|frame| frame.starts_with("Error") && frame.contains(&reused));
        assert_eq!(is_error, is_refused, "{topic} {body:?}: {received:?}");
    }
}

#[test]
fn error_precedes_the_acknowledgement_of_its_request() {
    let mut node = small();
    let mut peer = node.client();
    peer.send(&mut node, &publish(1, "a..b", b"x"));
    let received = peer.receive(&mut node);
    let error = received.iter().position(|frame| frame.starts_with("Error"));
    let ack = received.iter().position(|frame| frame == "Ack");
    assert!(error.is_some(), "{received:?}");
    assert!(error < ack, "{received:?}");
}

#[test]
fn half_closed_connection_is_answered_and_closed_without_a_timer() {
    let mut node = small();
    let mut peer = client_sending(&mut node, &publish(1, "a", b"x"));
    node.sockets.borrow_mut().end(peer.socket);
    assert_eq!(peer.receive(&mut node), ["Ack"]);
    assert_eq!(node.sockets.borrow().held(), 0);
}

#[test]
fn half_closed_connection_gets_the_rest_of_an_answer_that_began_before_the_deadline() {
    let config = shard_config();
    let deadline = config.publish_deadline;
    let mut node = Node::new(config, LoopLimits::default(), Caps { tx_bytes: 32, ..Caps::default() });
    let mut peer = client_sending(&mut node, &publish(1, "a..b", b"x"));
    node.sockets.borrow_mut().end(peer.socket);
    node.advance(deadline + Duration::from_millis(100));
    let received = peer.receive(&mut node);
    assert!(received.first().is_some_and(|frame| frame.starts_with("Error")), "{received:?}");
    assert_eq!(node.sockets.borrow().held(), 0);
}

#[test]
fn stop_sends_bye_to_all_clients_and_ends() {
    let mut node = small();
    let mut peers: Vec<Peer> = (0..3).map(|_| node.client()).collect();
    node.stop();
    for peer in &mut peers {
        assert_eq!(peer.bye(&mut node), Some(CloseCode::Shutdown as u16));
    }
    assert!(node.sockets.borrow_mut().connect().is_none(), "a stopping node accepted a connection");
    // The clients never close their half.
    node.advance(Duration::from_secs(4));
    assert!(node.done);
    assert_eq!(node.sockets.borrow().held(), 0);
}

#[test]
fn publish_without_answer_times_out_with_unknown_outcome() {
    let config = ShardConfig { ring_replies: 8, ..shard_config() };
    let mut node = Node::with_idle_shards(1, config, LoopLimits::default(), Caps::default());
    let classes = example_class_set(Vec::new());
    let home_of = |topic: &str| classes.partition_of(topic).home(2).0;
    let elsewhere = ["a", "b", "c", "d", "e"].into_iter().find(|topic| home_of(topic) == 1).unwrap();
    let mut peer = node.client();
    peer.send(&mut node, &publish(1, elsewhere, b"x"));
    node.advance(Duration::from_secs(4));
    assert!(peer.receive(&mut node).is_empty());
    node.advance(Duration::from_secs(2));
    let received = peer.receive(&mut node);
    let code = format!("code: {}, outcome: Unknown", ErrorCode::Deadline as u16);
    assert!(received[0].contains(&code), "{received:?}");
    assert_eq!(received[1], "Ack");
    assert_eq!(node.stat(Stat::DeadlinePassed), 1);
}

#[test]
fn publishing_at_the_limit_postpones_the_acknowledgement_timeout_only_for_a_while() {
    let mut node = small();
    let mut peer = node.client();
    peer.raw.ack = Some(Seq(0));
    peer.send(&mut node, &subscribe(1, "a", Start::New));
    peer.send(&mut node, &publish(1, "a", b"never acknowledged"));
    let closed = (1..=40).find_map(|round| {
        // Without a lease the publishes get no result, so the node stops reading.
        node.lease.set(Time(0));
        for number in 0..100 {
            peer.send(&mut node, &publish(100 * round + number, "b", b""));
        }
        node.advance(Duration::from_millis(1900));
        node.lease.set(node.now + Duration::from_secs(1));
        node.advance(Duration::from_millis(100));
        Some((2 * round, peer.bye(&mut node)?))
    });
    let (seconds, code) = closed.expect("the client was never closed");
    assert_eq!(code, CloseCode::AckTimeout as u16);
    assert!(seconds > 40, "it was closed after {seconds} s");
}

#[test]
fn large_messages_postpone_the_acknowledgement_timeout_only_for_a_while() {
    let mut node = Node::new(shard_config(), LoopLimits::default(), Caps::default());
    let mut peer = node.client();
    peer.raw.ack = Some(Seq(0));
    peer.send(&mut node, &subscribe(1, "a", Start::New));
    peer.send(&mut node, &publish(1, "a", b"never acknowledged"));
    let closed = (1..=40).find_map(|round| {
        peer.send(&mut node, &Payload::Body(&[0; limits::PIECE_BYTES]));
        for number in 0..100 {
            peer.send(&mut node, &publish(100 * round + number, "b", b""));
        }
        node.advance(Duration::from_secs(2));
        Some((2 * round, peer.bye(&mut node)?))
    });
    let (seconds, code) = closed.expect("the client was never closed");
    assert_eq!(code, CloseCode::AckTimeout as u16);
    assert!(seconds > 40, "it was closed after {seconds} s");
}
