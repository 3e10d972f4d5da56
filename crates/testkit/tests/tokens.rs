//! Tokens on one shard: rights, renewal, expiry and revocation, and the cost of many of them.

use crate::support::{Node, Peer, publish, subscribe};
use multibeam_broker::commands::command::ShardCommand;
use multibeam_broker::config::{Access, ShardConfig};
use multibeam_broker::console::CONSOLE_PREFIX;
use multibeam_broker::groups::progress_topics;
use multibeam_broker::stats::Stat;
use multibeam_model::class::Class;
use multibeam_model::routes::Routes;
use multibeam_model::{Replica, Time};
use multibeam_node::config::LoopLimits;
use multibeam_testkit::sockets::Caps;
use multibeam_testkit::{example_class_set, example_classes, raw_client, shard_config};
use multibeam_token::{Claims, Key, Limits, Manage, Policy, Revocation, Revocations, SigningKey};
use multibeam_wire::{
    CloseCode, ErrorCode, Features, Generation, Hello, Keys, Payload, Publish, Seq, Start, SystemStart,
};
use std::num::{NonZeroU32, NonZeroU64};
use std::sync::Arc;
use std::time::Duration;

pub(crate) const SECRET: &[u8] = b"0123456789abcdef0123456789abcdef";

/// The wall clock when a node starts, in seconds.
pub(crate) const START_S: u64 = 1_800_000_000;

/// Close codes that only these tests cause.
pub(crate) const TOKEN_CODES: &[CloseCode] = &[
    CloseCode::HandshakesMax,
    CloseCode::RightsReduced,
    CloseCode::NotReady,
    CloseCode::TokenMissing,
    CloseCode::TokenInvalid,
    CloseCode::TokenExpired,
    CloseCode::TokenRevoked,
];

pub(crate) fn access(secret: &[u8], wall_s: u64) -> Access {
    let policy = Policy { keys: Key::parse("a", secret).unwrap(), anonymous: None, ..Policy::default() };
    Access::new(Arc::new(policy), wall_s * 1000, Time(1_000_000))
}

fn node_with(limits: LoopLimits) -> Node {
    let config = ShardConfig { access: access(SECRET, START_S), ..shard_config() };
    Node::new(config, limits, Caps { backlog: 4096, descriptors: 4096, ..Caps::default() })
}

pub(crate) fn node() -> Node {
    node_with(LoopLimits::default())
}

pub(crate) fn claims(subject: &str) -> Claims {
    let list = |filter: &str| vec![filter.to_owned()];
    let (publish, subscribe, topics) = (list("chat.${sub}.*"), list("chat.>"), list("user.${sub}.msg"));
    Claims {
        sub: subject.to_owned(),
        iat: Some(START_S),
        exp: START_S + 5,
        publish,
        subscribe,
        topics,
        ..Claims::default()
    }
}

pub(crate) fn sign(claims: &Claims) -> String {
    SigningKey::parse(SECRET).unwrap().sign(None, claims)
}

fn hello_with(token: &str) -> Payload<'_> {
    Payload::Hello(Hello { features: Features::TOKEN, token, ..raw_client::hello(9) })
}

fn connect(node: &mut Node, token: &str) -> Peer {
    let mut peer = node.connect();
    peer.send(node, &hello_with(token));
    peer
}

pub(crate) fn client(node: &mut Node, claims: &Claims) -> Peer {
    let mut peer = connect(node, &sign(claims));
    assert_eq!(peer.bye(node), None);
    peer
}

pub(crate) fn revoke(node: &mut Node, subject: &str) {
    revoke_for(node, subject, None);
}

/// Replaces all revocations by one for the tokens that were issued up to the start, either for one topic or
/// for all.
pub(crate) fn revoke_for(node: &mut Node, subject: &str, topic: Option<&str>) {
    let (mut routes, mut revoked) =
        (Routes::alone(Replica::default(), Generation(3)), Revocations::default());
    let revocation = Revocation::new(subject, START_S, START_S, Duration::from_secs(60));
    revoked.add(&revocation.for_topic(topic.map(Into::into)));
    routes.revoked = Arc::new(revoked);
    node.command(ShardCommand::Routes(Arc::new(routes)));
}

/// The subscriptions that the node has ended since the last frames were received, with the codes. The
/// connection must be open.
#[track_caller]
pub(crate) fn ended(peer: &mut Peer, node: &mut Node) -> Vec<(u32, ErrorCode)> {
    let received = peer.receive(node);
    assert!(!received.iter().any(|frame| frame.starts_with("Bye")), "{received:?}");
    let parse = |frame: &String| {
        let mut numbers = frame.split(|it: char| !it.is_ascii_digit()).filter_map(|it| it.parse().ok());
        let subscription: u32 = numbers.next().unwrap();
        (subscription, ErrorCode::from_number(numbers.next().unwrap().into()).unwrap())
    };
    received.iter().filter(|frame| frame.starts_with("Unsubscribed")).map(parse).collect()
}

const FORBIDDEN: [(u32, ErrorCode); 1] = [(1, ErrorCode::Forbidden)];

#[test]
fn client_without_a_valid_token_is_told_why() {
    let mut node = node();
    let expired = sign(&Claims { exp: START_S - 7, ..claims("42") });
    for (token, code, part) in [
        ("", CloseCode::TokenMissing, "needs a token"),
        ("a.b", CloseCode::TokenInvalid, "three parts"),
        (&sign(&claims(&"é.".repeat(50))), CloseCode::TokenInvalid, "128 bytes"),
        (&sign(&Claims { publish: vec!["é ".repeat(200)], ..claims("42") }), CloseCode::TokenInvalid, "é é"),
        (&expired, CloseCode::TokenExpired, "expired 7 s ago"),
    ] {
        let received = connect(&mut node, token).receive(&mut node);
        let [bye] = &received[..] else { panic!("{received:?}") };
        assert!(bye.contains(&format!("code: {}", code as u16)), "{bye}");
        assert!(bye.contains(part), "{bye}");
    }
}

#[test]
fn node_without_keys_ignores_a_token() {
    let mut node = Node::new(shard_config(), LoopLimits::default(), Caps::default());
    let received = connect(&mut node, "anything").receive(&mut node);
    assert!(matches!(&received[..], [welcome] if welcome.contains("Features(0)")), "{received:?}");
}

#[test]
fn requests_need_a_right_and_the_session_continues() {
    let mut node = node();
    let mut peer = connect(&mut node, &sign(&claims("42")));
    let authorized = peer.receive(&mut node).remove(1);
    assert!(authorized.contains("valid_ms: 5000"), "{authorized}");
    assert!(authorized.contains("[\"user.42.msg\"]"), "{authorized}");
    let with_keys =
        |keys| Payload::Publish(Publish { keys: Keys::new(keys), ..Publish::new(9, "chat.*.a", b"") });
    let retry =
        Payload::Publish(Publish { retry_of: Some(Generation(3)), ..Publish::new(1, "chat.43.a", b"") });
    for (request, refusal) in [
        (publish(1, "chat.42.a", b""), None),
        (publish(2, "chat.43.a", b""), Some("NotStored")),
        (retry, Some("Unknown")),
        (with_keys(&["42", "43"]), Some("NotStored")),
        (with_keys(&["42"]), None),
        (subscribe(1, "chat.*.a", Start::New), None),
        (subscribe(2, "user.42.msg", Start::New), None),
        (subscribe(3, "user.43.msg", Start::New), Some("NotStored")),
        (subscribe(3, "*.42.a", Start::New), Some("NotStored")),
    ] {
        peer.send(&mut node, &request);
        let error = peer.receive(&mut node).into_iter().find(|frame| frame.starts_with("Error"));
        let expected = refusal.map(|outcome| format!("code: 19, outcome: {outcome}"));
        assert_eq!(error.is_some(), expected.is_some(), "{request:?}: {error:?}");
        assert!(error.iter().zip(expected).all(|(error, expected)| error.contains(&expected)), "{error:?}");
    }
    assert_eq!([Stat::Stored, Stat::Forbidden].map(|stat| node.stat(stat)), [2, 5]);
}

#[test]
fn session_ends_with_its_token_unless_that_is_renewed() {
    let mut node = node();
    let [mut renewing, mut other] = ["42", "43"].map(|subject| client(&mut node, &claims(subject)));
    node.advance(Duration::from_millis(4900));
    renewing.send(&mut node, &Payload::Token(&sign(&Claims { exp: START_S + 8, ..claims("42") })));
    assert!(renewing.receive(&mut node)[0].contains("valid_ms: 3100"));
    assert!(other.bye(&mut node).is_none());
    node.advance(Duration::from_millis(200));
    assert_eq!([renewing.bye(&mut node), other.bye(&mut node)], [None, Some(CloseCode::TokenExpired as u16)]);
    // The wall clock is set, and a publish comes before the timer.
    node.set_access(access(SECRET, START_S + 3));
    renewing.send(&mut node, &publish(1, "chat.42.a", b""));
    assert_eq!((renewing.bye(&mut node), node.stat(Stat::Stored)), (Some(CloseCode::TokenExpired as u16), 0));
}

#[test]
fn renewal_keeps_the_subject_and_ends_subscriptions_that_it_does_not_allow() {
    let narrow = |filter: &str| sign(&Claims { subscribe: vec![filter.to_owned()], ..claims("42") });
    let mut node = node();
    let mut peer = client(&mut node, &claims("42"));
    peer.send(&mut node, &subscribe(1, "chat.7.a", Start::New));
    peer.send(&mut node, &subscribe(2, "chat.7.b", Start::New));
    peer.send(&mut node, &Payload::Token(&narrow("chat.7.*")));
    assert_eq!(ended(&mut peer, &mut node), []);
    peer.send(&mut node, &Payload::Token(&narrow("chat.*.b")));
    assert_eq!(ended(&mut peer, &mut node), FORBIDDEN);
    peer.send(&mut node, &Payload::Token(&sign(&claims("43"))));
    assert_eq!(peer.bye(&mut node), Some(CloseCode::TokenInvalid as u16));
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn revocation_ends_all_sessions_of_its_subject_and_refuses_its_earlier_tokens() {
    let (mut node, revoked) = (node(), Some(CloseCode::TokenRevoked as u16));
    // More than one turn checks.
    let mut peers: Vec<Peer> = (0..2500).map(|n| client(&mut node, &claims(["42", "43"][n % 2]))).collect();
    revoke(&mut node, "42");
    let mut received = Vec::new();
    let closed = peers.iter_mut().map(|peer| peer.take_sent(&node, &mut received));
    assert!(closed.eq((0..2500).map(|n| n % 2 == 0)));
    assert!(received.iter().all(|bye| bye.contains("code: 603")));
    assert_eq!(connect(&mut node, &sign(&claims("42"))).bye(&mut node), revoked);
    let mut back = client(&mut node, &Claims { iat: Some(START_S + 1), ..claims("44") });
    node.set_access(access(&[b'x'; 32], START_S));
    assert_eq!([back.bye(&mut node), peers[1].bye(&mut node)], [revoked; 2], "their key was removed");
}

/// Tokens of an attacker that the node has checked before it welcomes a client of another address.
fn waits_during_storm(node: &mut Node) -> (u64, Vec<Peer>) {
    let mut bytes = Vec::new();
    hello_with(&sign(&claims("42"))).encode(Seq(0), Seq(0), 64, &mut bytes);
    let mut peers: Vec<Peer> = (0..1000).map(|_| node.connect_from([192, 0, 2, 1].into())).collect();
    let mut other = node.connect_from([192, 0, 2, 2].into());
    peers.iter_mut().chain([&mut other]).for_each(|peer| peer.push(node, &bytes));
    while !other.take_sent(node, &mut Vec::new()) {
        node.turn();
    }
    let checked = node.stat(Stat::Tokens);
    assert_eq!(other.bye(node), None);
    (checked, peers)
}

#[test]
fn storm_of_one_address_does_not_delay_new_clients_of_others() {
    assert!(waits_during_storm(&mut node()).0 < 50);
}

#[test]
fn address_with_the_most_waiting_connections_is_refused_at_the_limit() {
    let mut node = node_with(LoopLimits { handshakes_max: 100, ..LoopLimits::default() });
    let (_, mut peers) = waits_during_storm(&mut node);
    let byes: Vec<Option<u16>> = peers.iter_mut().map(|peer| peer.bye(&mut node)).collect();
    let welcomed = byes.iter().filter(|bye| bye.is_none()).count();
    assert!((100..150).contains(&welcomed), "{welcomed}");
    assert!(byes.iter().flatten().all(|code| *code == CloseCode::HandshakesMax as u16));
}

#[test]
fn token_limits_the_publish_rate_and_the_partial_frames_of_its_subject() {
    let mut node = node();
    let limits = Limits {
        publishes_per_second: NonZeroU32::new(2),
        bytes: 20_000.try_into().ok(),
        ..Limits::default()
    };
    let mut peer = client(&mut node, &Claims { limits, ..claims("1") });
    (1..=5).for_each(|number| peer.send(&mut node, &publish(number, "chat.1.a", b"")));
    assert_eq!([Stat::Stored, Stat::RateLimited].map(|stat| node.stat(stat)), [2, 3]);
    let bytes = peer.raw.encode(&publish(6, "chat.1.a", &[7; 60_000]));
    peer.send_raw(&mut node, &bytes[..30_000]);
    assert_eq!(peer.bye(&mut node), Some(CloseCode::TokenLimit as u16));
}

#[test]
fn token_limit_ends_no_subscription_that_gains_partitions() {
    let mut node = node();
    let limits = Limits { bytes: 100_000.try_into().ok(), ..Limits::default() };
    let claims = Claims { limits, subscribe: vec!["t.>".to_owned()], exp: START_S + 60, ..claims("1") };
    let mut peer = client(&mut node, &claims);
    peer.send(&mut node, &subscribe(1, "t.>", Start::New));
    peer.receive(&mut node);
    let before = shard_config().classes;
    let mut classes = before.configured().to_vec();
    classes.last_mut().unwrap().partitions = 256;
    node.split(&before, classes);
    for mut peer in [peer, client(&mut node, &claims)] {
        peer.send(&mut node, &subscribe(2, "t.*", Start::New));
        node.advance(Duration::from_millis(100));
        let frames = peer.receive(&mut node);
        assert!(frames.iter().any(|frame| frame.starts_with("Subscribed")), "{frames:?}");
        assert!(!frames.iter().any(|frame| frame.starts_with("Error") || frame.starts_with("Bye")));
    }
}

#[test]
fn token_limits_the_connections_of_its_subject() {
    let mut node = node();
    let limits = Limits { connections: NonZeroU32::new(1), ..Limits::default() };
    let limited = |subject| Claims { limits, ..claims(subject) };
    let [first, _] = ["1", "2"].map(|subject| client(&mut node, &limited(subject)));
    let refused = connect(&mut node, &sign(&limited("1"))).reject(&mut node);
    assert_eq!(refused.unwrap().0, CloseCode::TokenLimit as u16);
    node.sockets.borrow_mut().reset(first.socket);
    node.run();
    assert_eq!(connect(&mut node, &sign(&limited("1"))).reject(&mut node), None);
}

#[test]
fn renewed_token_limits_the_connections_of_its_subject() {
    let mut node = node();
    let limits = Limits { connections: NonZeroU32::new(1), ..Limits::default() };
    let limited = sign(&Claims { limits, ..claims("1") });
    let byes = ["1", "1"].map(|subject| client(&mut node, &claims(subject))).map(|mut peer| {
        peer.send(&mut node, &Payload::Token(&limited));
        peer.bye(&mut node)
    });
    assert_eq!(byes, [Some(CloseCode::TokenLimit as u16), None]);
}

#[test]
fn token_limits_the_bytes_of_its_subject() {
    let mut node = node();
    let limits = Limits { bytes: NonZeroU64::new(8 << 10), ..Limits::default() };
    let limited = Claims { limits, subscribe: vec!["chat.>".to_owned()], ..claims("1") };
    let mut peer = client(&mut node, &limited);
    peer.send(&mut node, &subscribe(1, "chat.1", Start::New));
    assert!(peer.receive(&mut node)[0].starts_with("Subscribed"));
    peer.send(&mut node, &subscribe(2, "chat.*", Start::New));
    assert!(peer.receive(&mut node)[0].contains(&format!("code: {},", ErrorCode::TokenLimit as u16)));
    assert_eq!(
        connect(&mut node, &sign(&limited)).reject(&mut node).unwrap().0,
        CloseCode::TokenLimit as u16
    );
}

#[test]
fn member_of_a_group_needs_the_right_to_its_name() {
    let mut node = node();
    let of_group = Claims { subscribe: vec!["chat.>".to_owned(), "$group.a".to_owned()], ..claims("1") };
    let mut peer = client(&mut node, &of_group);
    for (id, filter, group, answer) in
        [(1, "chat.*", "b", "Error"), (2, "news.*", "a", "Error"), (3, "chat.*", "a", "Subscribed")]
    {
        peer.send(&mut node, &subscribe(id, filter, Start::Group(group)));
        assert!(peer.receive(&mut node)[0].starts_with(answer), "{filter} {group}");
    }
    peer.send(&mut node, &Payload::Token(&sign(&claims("1"))));
    assert_eq!(ended(&mut peer, &mut node), [(3, ErrorCode::Forbidden)]);
}

#[test]
fn node_without_current_metadata_accepts_no_token_and_asks_to_retry() {
    let (mut node, token) = (node(), sign(&claims("42")));
    node.lease.set_metadata_current_until(Time(0));
    let at_start = connect(&mut node, &token).bye(&mut node);
    node.lease.set_metadata_current_until(node.now + Duration::from_secs(1));
    let [mut quiet, mut renewing] = [0, 1].map(|_| client(&mut node, &claims("42")));
    node.advance(Duration::from_secs(1));
    let when_isolated = connect(&mut node, &token).bye(&mut node);
    renewing.send(&mut node, &Payload::Token(&token));
    assert_eq!(quiet.bye(&mut node), None);
    assert_eq!([at_start, when_isolated, renewing.bye(&mut node)], [Some(CloseCode::NotReady as u16); 3]);
}

#[test]
fn client_with_a_token_loses_what_only_anonymous_rights_allowed() {
    let with_anonymous = |rights: &str| {
        let before = access(SECRET, START_S);
        let policy = Policy { anonymous: rights.parse().ok(), ..Policy::clone(&before.policy) };
        Access { policy: Arc::new(policy), ..before }
    };
    let console = format!("{CONSOLE_PREFIX}1.cluster");
    for (topic, start) in
        [("news.a", Start::New), ("chat.a", Start::Group("a")), (console.as_str(), Start::New)]
    {
        let mut node = node();
        node.set_access(with_anonymous("subscribe news.> $group.a, manage monitor"));
        let [mut peer, mut other] = ["1", "2"].map(|subject| client(&mut node, &claims(subject)));
        peer.send(&mut node, &subscribe(1, topic, start));
        other.send(&mut node, &subscribe(1, "chat.a", Start::New));
        node.set_access(with_anonymous("subscribe news.* $group.*, manage monitor"));
        assert_eq!(ended(&mut peer, &mut node), [], "{topic}");
        node.set_access(with_anonymous("subscribe other"));
        assert_eq!(ended(&mut peer, &mut node), FORBIDDEN, "{topic}");
        assert_eq!(ended(&mut other, &mut node), [], "{topic}");
    }
}

#[test]
fn renewal_without_the_right_to_monitor_ends_the_console() {
    let mut node = node();
    let monitor = Claims { manage: vec![Manage::Monitor], ..claims("1") };
    let mut peer = client(&mut node, &monitor);
    peer.send(&mut node, &subscribe(1, &format!("{CONSOLE_PREFIX}1.cluster"), Start::New));
    peer.send(&mut node, &Payload::Token(&sign(&Claims { subscribe: Vec::new(), ..monitor })));
    assert_eq!(ended(&mut peer, &mut node), []);
    peer.send(&mut node, &Payload::Token(&sign(&claims("1"))));
    assert_eq!(ended(&mut peer, &mut node), FORBIDDEN);
}

#[test]
fn system_subscription_ends_when_its_class_is_no_longer_for_everybody() {
    let (mut node, token) = (node(), sign(&claims("1")));
    let hello =
        Hello { features: Features::TOKEN, token: &token, system: SystemStart::New, ..raw_client::hello(9) };
    let mut peer = node.connect();
    peer.send(&mut node, &Payload::Hello(hello));
    let private = example_classes().into_iter().map(|class| Class { on_connect: false, ..class });
    node.set_classes(example_class_set(private.collect()), 4);
    assert_eq!(peer.bye(&mut node), None);
    assert_eq!((node.stat(Stat::Connections), node.stat(Stat::Subscriptions)), (1, 0));
}

#[test]
fn right_to_all_topics_includes_neither_groups_nor_presence() {
    for (topic, start) in
        [("jobs.a", Start::Group("workers")), ("$presence.a.*", Start::New), ("$presence.>", Start::New)]
    {
        let mut node = node();
        let mut peer = client(&mut node, &Claims { subscribe: vec![">".to_owned()], ..claims("1") });
        peer.send(&mut node, &subscribe(1, topic, start));
        assert!(peer.receive(&mut node)[0].contains("code: 19"), "{topic}");
    }
}

#[test]
fn groups_on_topics_with_the_same_fnv_hash_have_their_own_progress() {
    let progress = |topic| progress_topics(&example_class_set(Vec::new()), "workers", topic).unwrap();
    assert_ne!(progress("jobs.alice.in"), progress("jobs.evil.1664!N{!;f?9wY"));
}

#[test]
fn producer_id_of_one_subject_means_nothing_to_another() {
    let mut node = node();
    // All present the same producer id and sequence number, and the last one repeats the first.
    for subject in ["1", "2", "1"] {
        let mut peer = client(&mut node, &Claims { publish: vec!["a".to_owned()], ..claims(subject) });
        peer.send(&mut node, &publish(1, "a", b""));
    }
    assert_eq!(node.stat(Stat::Stored), 2);
}
