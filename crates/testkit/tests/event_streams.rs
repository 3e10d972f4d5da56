//! Server-sent events in the event loop.

use crate::support::{Node, Peer, publish};
use crate::{presence, tokens, why};
use multibeam_broker::commands::command::{Redirect, ShardCommand};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_broker::trace::why::Verdict;
use multibeam_model::class::{Class, ClassSet, Overflow};
use multibeam_node::config::LoopLimits;
use multibeam_testkit::sockets::Caps;
use multibeam_testkit::{classes_keeping, example_class_set, example_classes, shard_config};
use multibeam_transport::Settings;
use multibeam_transport::websocket::Origins;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

struct Stream {
    peer: Peer,
    /// Received, and not a complete header or chunk yet.
    input: Vec<u8>,
    has_last_chunk: bool,
    /// Received, and not returned as events yet.
    text: Vec<u8>,
    head: String,
    last_id: String,
}

impl Stream {
    fn ask(node: &mut Node, request: &str) -> Self {
        let mut peer = node.connect();
        peer.send_raw(node, request.as_bytes());
        let (input, has_last_chunk, text, head, last_id) = Default::default();
        Self { peer, input, has_last_chunk, text, head, last_id }
    }

    fn open(node: &mut Node, query: &str, headers: &str) -> Self {
        Self::ask(node, &format!("GET /v1/subscribe?{query} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n"))
    }

    fn resume(&self, node: &mut Node, query: &str) -> Self {
        Self::open(node, query, &format!("Last-Event-ID: {}\r\n", self.last_id))
    }

    /// Reads until the node has nothing more to send. Returns the body that has not been returned as events.
    fn read(&mut self, node: &mut Node) -> &str {
        loop {
            node.run();
            let bytes = node.sockets.borrow_mut().pull(self.peer.socket, usize::MAX);
            if bytes.is_empty() {
                break;
            }
            self.input.extend(bytes);
        }
        let find = |bytes: &[u8], end: &[u8]| bytes.windows(end.len()).position(|it| it == end);
        if let Some(end) = find(&self.input, b"\r\n\r\n").filter(|_| self.head.is_empty()) {
            self.head = String::from_utf8(self.input.drain(..end + 4).collect()).unwrap();
        }
        if !self.head.is_empty() && !self.head.contains("Transfer-Encoding: chunked") {
            self.text.append(&mut self.input);
        }
        while let Some(at) = find(&self.input, b"\r\n").filter(|_| !self.head.is_empty()) {
            let size = usize::from_str_radix(str::from_utf8(&self.input[..at]).unwrap(), 16).unwrap();
            let Some(chunk) = self.input.get(at + 2..at + 4 + size) else { break };
            self.text.extend(chunk.strip_suffix(b"\r\n").unwrap());
            assert!(!std::mem::replace(&mut self.has_last_chunk, size == 0));
            self.input.drain(..at + 4 + size);
        }
        str::from_utf8(&self.text).unwrap()
    }

    /// The data of all new events.
    fn events(&mut self, node: &mut Node) -> Vec<Value> {
        let text = self.read(node).trim_end_matches(":\n").to_owned();
        assert!(
            text.is_empty() || (self.head.starts_with("HTTP/1.1 200 ") && text.ends_with("\n\n")),
            "{text}"
        );
        self.text.clear();
        let event = |lines: &str| {
            let field = |name| lines.lines().find_map(|line| line.strip_prefix(name));
            self.last_id = field("id: ").unwrap_or(&self.last_id).to_owned();
            let data: Value = serde_json::from_str(field("data: ")?).unwrap();
            assert_eq!(data["type"].as_str(), field("event: "));
            Some(data)
        };
        text.split_terminator("\n\n").filter_map(event).collect()
    }

    /// The text of each new message, the reason of each gap, the name of the code at the end, and the type of
    /// other events.
    fn summary(&mut self, node: &mut Node) -> Vec<String> {
        let word = |event: &Value| {
            ["text", "reason", "code", "type"]
                .iter()
                .find_map(|field| Some(event[field].as_str()?.to_owned()))
        };
        self.events(node).iter().filter_map(word).collect()
    }

    /// Status and code of a complete response.
    fn refusal(mut self, node: &mut Node) -> (u16, u64) {
        let body: Value = serde_json::from_str(self.read(node)).unwrap();
        assert!(body["error"].is_string(), "{body}");
        assert!(self.peer.ended(node), "{body}");
        (self.head[9..12].parse().unwrap(), body["number"].as_u64().unwrap_or(0))
    }
}

struct Publisher(Peer, u64);

impl Publisher {
    fn new(node: &mut Node) -> Self {
        Self(node.client(), 0)
    }

    fn publish(&mut self, node: &mut Node, topic: &str, body: impl AsRef<[u8]>) {
        self.1 += 1;
        self.0.send(node, &publish(self.1, topic, body.as_ref()));
        assert!(!self.0.receive(node).iter().any(|frame| frame.starts_with("Error")));
    }
}

fn node_with(config: ShardConfig) -> Node {
    Node::new(config, LoopLimits::default(), Caps::default())
}

fn node() -> Node {
    node_with(shard_config())
}

/// Its sockets take little.
fn narrow_node(classes: Arc<ClassSet>) -> Node {
    let caps = Caps { tx_bytes: 2_000, ..Caps::default() };
    Node::new(ShardConfig { classes, ..shard_config() }, LoopLimits::default(), caps)
}

fn classes_with(pattern: &str, change: impl Fn(&mut Class)) -> Arc<ClassSet> {
    let mut classes = example_classes();
    classes.iter_mut().filter(|class| class.pattern.as_str() == pattern).for_each(change);
    Arc::new(example_class_set(classes))
}

#[test]
fn stream_with_a_cursor_in_a_later_class_is_told_to_retry() {
    let mut node = node();
    let (mut id, later) = (Vec::new(), multibeam_wire::PartitionId(40 << 16));
    multibeam_wire::ShortCursor::default().push(later, multibeam_wire::Position::new(1 << 50, 2), &mut id);
    let header = format!("Last-Event-ID: {}\r\n", String::from_utf8(id).unwrap());
    let text = Stream::open(&mut node, "topic=%3E", &header).read(&mut node).to_owned();
    assert!(text.contains("OFFLINE"), "{text}");
    assert!(!text.contains("id: "), "{text}");
}

#[test]
fn stream_with_presence_false_gets_messages_and_is_not_listed() {
    let mut node = node();
    let mut stream = Stream::open(&mut node, "topic=a&presence=false", "");
    Publisher::new(&mut node).publish(&mut node, "a", "1");
    assert_eq!(stream.summary(&mut node), ["subscribed", "1"]);
    assert_eq!(presence::listed(&mut node, "a").len(), 0);
    let _others = ["topic=a&presence=true", "topic=a"].map(|query| Stream::open(&mut node, query, ""));
    assert_eq!(presence::listed(&mut node, "a").len(), 2);
    assert_eq!(Stream::open(&mut node, "topic=a&presence=no", "").refusal(&mut node).0, 400);
}

#[test]
fn stream_resumes_after_any_of_its_events() {
    for query in ["topic=user.1.msg", "topic=user.*.msg", "topic=user.*.msg&topic=alarm.fire&topic=%3E"] {
        let mut node = node();
        let (mut publisher, mut stream) = (Publisher::new(&mut node), Stream::open(&mut node, query, ""));
        for (number, topic) in ["user.1.msg", "user.2.msg", "alarm.fire", "user.1.msg"].iter().enumerate() {
            publisher.publish(&mut node, topic, number.to_string());
        }
        let text = stream.read(&mut node).to_owned();
        let events = stream.summary(&mut node);
        let ids: Vec<_> = text.lines().filter_map(|line| line.strip_prefix("id: ")).collect();
        assert_eq!(ids.len(), events.len(), "{text}");
        assert!(events.contains(&"3".to_owned()), "{text}");
        let sorted_messages = |events: &[String]| {
            let mut messages: Vec<_> =
                events.iter().filter(|event| *event != "subscribed").cloned().collect();
            messages.sort();
            messages
        };
        for (at, id) in ids.iter().enumerate() {
            stream.last_id = (*id).to_owned();
            let resumed = stream.resume(&mut node, query).summary(&mut node);
            assert_eq!(sorted_messages(&resumed), sorted_messages(&events[at + 1..]), "{query} after {id}");
        }
        assert_eq!(node.stat(Stat::PartialFrameBytes), 0, "an idle stream has a buffer");
    }
}

#[test]
fn stream_on_two_filters_of_1024_partitions_resumes_without_gaps_or_repeats() {
    let classes = classes_with("user.{id}.msg", |class| class.partitions = 1024);
    let mut node = node_with(ShardConfig { classes, subscriptions_max: 4096, ..shard_config() });
    let query = "topic=*.*.msg&topic=user.*.msg";
    let (mut publisher, mut stream) = (Publisher::new(&mut node), Stream::open(&mut node, query, ""));
    assert_eq!(stream.summary(&mut node), ["subscribed"; 2]);
    (0..20).for_each(|user| publisher.publish(&mut node, &format!("user.{user}.msg"), "read"));
    stream.summary(&mut node);
    assert_eq!(stream.resume(&mut node, query).summary(&mut node), ["subscribed"; 2]);
}

#[test]
fn ids_stay_short_and_lose_nothing_with_thousands_of_partitions() {
    let classes = classes_with("user.{id}.msg", |class| class.partitions = 1024);
    let mut node = node_with(ShardConfig { classes, subscriptions_max: 8192, ..shard_config() });
    let query = "topic=*.*.msg&topic=user.>&topic=user.*.msg&topic=user.*.*&topic=zone";
    let (mut publisher, mut stream) = (Publisher::new(&mut node), Stream::open(&mut node, query, ""));
    assert_eq!(stream.summary(&mut node), ["subscribed"; 5]);
    assert!(stream.last_id.len() <= 4096, "{}", stream.last_id.len());
    let topics: BTreeSet<_> =
        (0..20).map(|user| format!("user.{user}.msg")).chain(["zone".to_owned()]).collect();
    topics.iter().for_each(|topic| publisher.publish(&mut node, topic, topic));
    let resumed = stream.resume(&mut node, query).summary(&mut node);
    // The node can't know whether a partition that the id lacks has begun a new generation meanwhile.
    let expected = topics.into_iter().chain(["subscribed", "generation"].map(str::to_owned));
    assert_eq!(resumed.into_iter().collect::<BTreeSet<_>>(), expected.collect::<BTreeSet<_>>());
}

#[test]
fn unread_stream_holds_a_piece_of_a_long_event_and_completes_it_after_its_eviction() {
    let mut node = narrow_node(classes_keeping(1));
    let (mut publisher, mut stream) = (Publisher::new(&mut node), Stream::open(&mut node, "topic=a", ""));
    stream.events(&mut node);
    let text = "\u{1}".repeat(64_000) + &"€".repeat(300);
    let charged = node.shard.shard().memory().charged;
    for body in [text.as_bytes(), b"evicted", &[0xff; 65_000]] {
        publisher.publish(&mut node, "a", body);
    }
    let unsent = node.shard.asleep().map(|connection| connection.unsent_bytes).sum::<usize>();
    assert!(unsent < 150_000, "{unsent}");
    node.advance(Duration::from_millis(300));
    // The stream shares its piece with the cache of the shard.
    let expected = charged + unsent / 2 + text.len();
    assert!(node.shard.shard().memory().charged >= expected, "the body is not charged");
    let events = stream.events(&mut node);
    assert_eq!(events[0]["text"], text.as_str());
    assert_eq!(events[1]["reason"], "overflow");
    assert!(events[2]["base64"] == "/".repeat(86_666) + "8=");
    assert_eq!(events[2]["position"], stream.last_id);
}

#[test]
fn streams_that_share_pieces_each_get_their_own_long_bodies() {
    let mut node = narrow_node(classes_keeping(1000));
    let mut publisher = Publisher::new(&mut node);
    let mut streams = [(); 2].map(|()| Stream::open(&mut node, "topic=a", ""));
    streams.iter_mut().for_each(|stream| _ = stream.events(&mut node));
    // Together they have more pieces than are remembered.
    let text = |number: usize| (0..4000).map(|at| format!("{number:4}\"{at:6}\n")).collect::<String>();
    (0..40).for_each(|number| publisher.publish(&mut node, "a", text(number).as_bytes()));
    for stream in &mut streams {
        let events = stream.events(&mut node);
        assert!(events.iter().map(|event| event["text"].as_str().unwrap()).eq((0..40).map(text)));
    }
}

#[test]
fn slow_reader_is_treated_as_its_class_says() {
    for (overflow, expected) in [
        (Overflow::Gap, &["overflow", "last"][..]),
        (Overflow::Conflate, &["conflated", "last"]),
        (Overflow::Disconnect, &["TOO_SLOW"]),
    ] {
        let mut node = narrow_node(classes_with(">", |class| {
            class.overflow = overflow;
            class.retain.messages = 1;
            class.retain.burst = Duration::ZERO;
        }));
        let (mut publisher, mut stream) = (Publisher::new(&mut node), Stream::open(&mut node, "topic=a", ""));
        for body in [&"x".repeat(3_000), "missed", "last"] {
            publisher.publish(&mut node, "a", body);
        }
        assert_eq!(stream.summary(&mut node)[2..], *expected);
    }
}

#[test]
fn quiet_stream_gets_comments_and_unread_stream_is_closed() {
    let (heartbeat_interval, ack_timeout) = (Duration::from_secs(1), Duration::from_secs(2));
    let config = ShardConfig { heartbeat_interval, ack_timeout, ..shard_config() };
    let mut node = Node::new(config, LoopLimits::default(), Caps { tx_bytes: 2_000, ..Caps::default() });
    let [mut quiet, _unread] = ["topic=a", "topic=b"].map(|query| Stream::open(&mut node, query, ""));
    quiet.events(&mut node);
    Publisher::new(&mut node).publish(&mut node, "b", [b'x'; 3_000]);
    node.advance(Duration::from_millis(1_900));
    assert_eq!(node.stat(Stat::Subscriptions), 3);
    node.advance(Duration::from_secs(4));
    assert_eq!(node.stat(Stat::Subscriptions), 1);
    assert!(quiet.read(&mut node).starts_with(&":\n".repeat(5)));
}

#[test]
fn stream_is_chunked_unless_the_client_speaks_http_1_0_and_may_be_asked_for_with_post() {
    let mut node = node();
    for (method, version, is_chunked) in [("GET", "1.1", true), ("GET", "1.0", false), ("POST", "1.1", true)]
    {
        let request = format!("{method} /v1/subscribe?topic=a HTTP/{version}\r\nHost: localhost\r\n\r\n{{}}");
        let mut stream = Stream::ask(&mut node, &request);
        assert_eq!(stream.summary(&mut node), ["subscribed"]);
        assert_eq!(stream.head.contains("chunked"), is_chunked);
        assert!(stream.head.contains("charset=utf-8"));
        assert!(!stream.has_last_chunk);
    }
    assert_eq!(Stream::ask(&mut node, "HEAD /v1/subscribe HTTP/1.1\r\n\r\n").refusal(&mut node), (400, 0));
}

#[test]
fn incomplete_request_gets_no_status_that_would_stop_an_event_source() {
    for is_stopping in [false, true] {
        let mut node = node();
        let mut stream = Stream::ask(&mut node, "GET /v1/subscribe?topic=a HTTP/1.1\r\nHo");
        if is_stopping {
            node.stop();
        } else {
            node.advance(shard_config().hello_timeout + Duration::from_millis(100));
        }
        assert!(stream.read(&mut node).is_empty());
        assert!(stream.head.is_empty());
        assert!(stream.peer.ended(&node));
    }
}

#[test]
fn surge_ends_a_stream_so_that_it_is_retried() {
    let mut node = node_with(ShardConfig { admissions_per_second: 1, ..shard_config() });
    let [mut first, mut queued, mut refused] =
        [(); 3].map(|()| Stream::open(&mut node, "topic=a", "Origin: http://localhost:8000\r\n"));
    assert!(refused.read(&mut node).starts_with("retry: 2000\n"), "{}", refused.head);
    assert!(refused.head.contains("Access-Control-Allow-Origin: http://localhost:8000\r\n"));
    assert_eq!(refused.summary(&mut node), ["SURGE"]);
    assert!(refused.has_last_chunk);
    assert!(refused.peer.ended(&node));
    assert_eq!(first.summary(&mut node), ["subscribed"]);
    assert!(queued.read(&mut node).is_empty());
    node.advance(Duration::from_secs(1));
    assert_eq!(queued.summary(&mut node), ["subscribed"]);
}

#[test]
fn drain_and_isolation_end_streams_so_that_they_are_retried() {
    let mut node = node();
    let mut streams: Vec<_> = (0..20).map(|_| Stream::open(&mut node, "topic=a", "")).collect();
    let within = Duration::from_secs(2);
    node.command(ShardCommand::Redirect(Redirect::Drain { until: node.now + 10 * within, within }));
    node.advance(within / 2);
    assert!((1..20).contains(&node.stat(Stat::Subscriptions)), "the streams do not leave over time");
    node.advance(within);
    assert!(streams.iter_mut().all(|stream| stream.summary(&mut node) == ["subscribed", "SHUTDOWN"]));
    for redirect in [Redirect::Isolated, Redirect::Closed] {
        node.command(ShardCommand::Redirect(redirect));
        assert_eq!(Stream::open(&mut node, "topic=a", "").summary(&mut node).last().unwrap(), "EXCLUDED");
    }
}

#[test]
fn quiet_stream_leaves_a_draining_node_with_the_present_position() {
    let mut node = node();
    let mut stream = Stream::open(&mut node, "topic=alarm.a", "");
    assert_eq!(stream.summary(&mut node), ["subscribed"]);
    Publisher::new(&mut node).publish(&mut node, "alarm.b", "for others");
    let within = Duration::from_millis(200);
    node.command(ShardCommand::Redirect(Redirect::Drain { until: node.now + 10 * within, within }));
    node.advance(2 * within);
    assert_eq!(stream.summary(&mut node), ["progress", "SHUTDOWN"]);
    assert!(stream.last_id.ends_with(":1"), "{}", stream.last_id);
}

#[test]
fn id_that_is_owed_from_before_a_drain_is_sent_before_the_end() {
    let classes = classes_with(">", |class| class.partitions = 1);
    let mut node = node_with(ShardConfig { classes, ..shard_config() });
    let mut first = Stream::open(&mut node, "topic=a.*", "");
    first.summary(&mut node);
    Publisher::new(&mut node).publish(&mut node, "c.1", "for others");
    // The log of this filter begins after its cursor, so a page moves that without an event.
    let mut stream = first.resume(&mut node, "topic=b.*");
    assert_eq!(stream.summary(&mut node), ["subscribed"]);
    let within = Duration::from_millis(200);
    node.command(ShardCommand::Redirect(Redirect::Drain { until: node.now + 10 * within, within }));
    node.advance(2 * within);
    assert_eq!(stream.summary(&mut node), ["progress", "SHUTDOWN"]);
    assert_ne!(stream.last_id, first.last_id);
}

#[test]
fn stream_that_reads_a_long_event_slowly_stays_open() {
    let mut node = narrow_node(classes_keeping(1));
    let (mut publisher, mut stream) = (Publisher::new(&mut node), Stream::open(&mut node, "topic=a", ""));
    stream.events(&mut node);
    let text = "x".repeat(64_000);
    publisher.publish(&mut node, "a", &text);
    for _ in 0..120 {
        node.advance(Duration::from_secs(1));
        stream.input.extend(node.sockets.borrow_mut().pull(stream.peer.socket, 400));
    }
    assert!(stream.summary(&mut node) == [text], "the stream has ended");
}

#[test]
fn request_that_would_fail_again_gets_a_status() {
    let mut node = node();
    for (query, headers, refusal) in [
        ("", "", (400, 0)),
        ("topic=a&token=secret", "", (400, 0)),
        ("topic=a&start=last&since=2026-05-04T12:00:00Z", "", (400, 0)),
        (&"topic=a&".repeat(17), "", (400, 0)),
        ("topic=a", "Last-Event-ID: x\r\n", (400, 0)),
        ("topic=a&topic=b..c", "", (400, 1)),
        ("topic=a&topic=$.*", "", (403, 17)),
        ("topic=a", "Origin: https://evil.example\r\n", (403, 206)),
    ] {
        assert_eq!(Stream::open(&mut node, query, headers).refusal(&mut node), refusal, "{query} {headers}");
    }
    assert_eq!(Stream::open(&mut node, "topic=a&after=9:9", "").refusal(&mut node).0, 409);
    assert_eq!(node.stat(Stat::Subscriptions), 0);
    let mut node = node.with_transports(Settings {
        requires_tls: multibeam_transport::ByListener::new(true, []),
        ..Settings::default()
    });
    assert_eq!(Stream::open(&mut node, "topic=a", "").refusal(&mut node), (403, 204));
}

#[test]
fn why_finds_a_stream_by_its_forwarded_address_and_claims_no_acknowledgement() {
    let trusted_proxies = vec![std::net::IpAddr::from([127, 0, 0, 1]).into()];
    let limits = LoopLimits { trusted_proxies: trusted_proxies.clone(), ..LoopLimits::default() };
    let mut node = Node::new(shard_config(), limits, Caps::default())
        .with_transports(Settings { trusted_proxies, ..Settings::default() });
    let mut stream = Stream::open(&mut node, "topic=a", "X-Forwarded-For: 10.0.0.1\r\n");
    Publisher(node.client_from([192, 0, 2, 1].into()), 0).publish(&mut node, "a", "x");
    assert_eq!(stream.summary(&mut node), ["subscribed", "x"]);
    assert_eq!(why::verdicts(&mut node), [Verdict::Sent]);
}

#[test]
fn preflight_is_answered_without_a_token() {
    let mut node = tokens::node();
    let mut preflight = Stream::ask(
        &mut node,
        "OPTIONS /push/v1/subscribe?topic=a HTTP/1.1\r\nOrigin: http://localhost\r\n\
         Access-Control-Request-Headers: authorization,traceparent\r\n\r\n",
    );
    assert!(preflight.read(&mut node).is_empty());
    assert!(preflight.peer.ended(&node));
    for part in [
        "HTTP/1.1 204 ",
        "Allow-Origin: http://localhost\r\n",
        "Allow-Credentials: true",
        "Allow-Headers: authorization,traceparent\r\n",
    ] {
        assert!(preflight.head.contains(part), "{}", preflight.head);
    }
}

#[test]
fn page_whose_name_resolves_to_a_local_node_gets_no_stream() {
    let origins = Origins::new(vec!["https://app.example".to_owned()]).unwrap();
    let mut node = node().with_transports(Settings { is_local: true, origins, ..Settings::default() });
    let request = |host| {
        format!("GET /v1/subscribe?topic=a HTTP/1.1\r\nHost: {host}\r\nAuthorization: Bearer x\r\n\r\n")
    };
    assert_eq!(Stream::ask(&mut node, &request("evil.example:7400")).refusal(&mut node), (403, 206));
    for host in ["localhost:7400", "[::1]:7400", "app.example"] {
        assert_eq!(Stream::ask(&mut node, &request(host)).summary(&mut node), ["subscribed"], "{host}");
    }
}

#[test]
fn page_whose_name_resolves_to_an_open_container_gets_no_stream() {
    let mut node = node().with_transports(Settings { is_open: true, ..Settings::default() });
    let request = |host| format!("GET /v1/subscribe?topic=a HTTP/1.1\r\nHost: {host}\r\n\r\n");
    for host in ["evil.example:7400", "Evil.Example.", "10.0.0.1.evil.example"] {
        assert_eq!(Stream::ask(&mut node, &request(host)).refusal(&mut node), (403, 206), "{host}");
    }
    for host in ["localhost:7400", "[fd00::1]:7400", "10.0.0.1", "multibeam:7400", "multibeam.default.svc"] {
        assert_eq!(Stream::ask(&mut node, &request(host)).summary(&mut node), ["subscribed"], "{host}");
    }
}

#[test]
fn stream_has_the_rights_of_its_token_until_that_is_revoked_or_expires() {
    let mut node = tokens::node();
    let [first, second] = ["42", "43"].map(|subject| tokens::sign(&tokens::claims(subject)));
    let (header, cookie) =
        (format!("Authorization: Bearer {first}\r\n"), format!("Cookie: multibeam_token={second}\r\n"));
    assert_eq!(Stream::open(&mut node, "topic=chat.1", "").refusal(&mut node), (401, 600));
    assert_eq!(Stream::open(&mut node, "topic=user.43.msg", &header).refusal(&mut node), (403, 19));
    let [mut revoked, mut expiring] = [&header, &cookie].map(|headers| Stream::open(&mut node, "", headers));
    assert_eq!(
        expiring.events(&mut node),
        [json!({
            "type": "subscribed",
            "topic": "user.43.msg",
            "history_since": "1970-01-01T00:00:00.003Z"
        })]
    );
    tokens::revoke(&mut node, "42");
    assert_eq!(revoked.summary(&mut node), ["subscribed", "TOKEN_REVOKED"]);

    let origins = Origins::new(vec!["*".to_owned()]).unwrap();
    let mut node = node.with_transports(Settings { origins, ..Settings::default() });
    let of_any_page = format!("{cookie}Origin: https://evil.example\r\n");
    assert_eq!(Stream::open(&mut node, "", &of_any_page).refusal(&mut node), (401, 600));
    node.advance(Duration::from_millis(5_100));
    assert_eq!(expiring.summary(&mut node), ["TOKEN_EXPIRED"]);
}

#[test]
fn stream_and_its_ids_continue_after_a_split() {
    const QUERY: &str = "topic=alarm.*&topic=news";
    let mut node = node();
    let mut publisher = Publisher::new(&mut node);
    let [mut stream, mut absent] = [(); 2].map(|()| Stream::open(&mut node, QUERY, ""));
    publisher.publish(&mut node, "alarm.fire", "1");
    assert_eq!(absent.summary(&mut node), ["subscribed", "subscribed", "1"]);
    publisher.publish(&mut node, "alarm.fire", "2");
    stream.events(&mut node);

    let mut classes = example_classes();
    classes[0].partitions = 4;
    node.split(&shard_config().classes, classes);
    publisher.publish(&mut node, "alarm.fire", "3");
    assert_eq!(stream.summary(&mut node), ["subscribed", "3"]);
    // The children follow the cursor of the second topic in the table, but the id has each topic once.
    assert_eq!(stream.last_id.split(';').count(), 2, "{}", stream.last_id);
    publisher.publish(&mut node, "alarm.fire", "4");
    assert_eq!(stream.resume(&mut node, QUERY).summary(&mut node), ["subscribed", "subscribed", "4"]);
    assert_eq!(
        absent.resume(&mut node, QUERY).summary(&mut node),
        ["subscribed", "subscribed", "2", "3", "4"]
    );
}
