//! The protocol of Centrifugo's SDKs on one shard. `clients/js/test/centrifuge` runs the SDKs themselves.

mod random_commands;

use crate::support::{Node, Peer, publish};
use crate::tokens::{self, START_S, claims, sign};
use multibeam_broker::commands::command::{Redirect, ShardCommand};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_node::config::LoopLimits;
use multibeam_testkit::sockets::Caps;
use multibeam_testkit::{classes_keeping, shard_config};
use multibeam_token::Claims;
use multibeam_transport::client::{Client, REQUEST};
use multibeam_wire::Step;
use multibeam_wire::centrifuge::{
    Command, ConnectRequest, Event, HistoryRequest, PING, PublishRequest, Push, RECORD_BYTES_MAX, Reply,
    Request, Response, StreamPosition, SubscribeRequest, close, decode, encode, next_record,
};
use std::time::Duration;

const ROOM: &str = "chat.7";

/// A client that reads as the SDKs do: each WebSocket message has to consist of whole records.
struct Phone {
    peer: Peer,
    websocket: Client,
    last_id: u32,
}

impl Phone {
    /// `header` is a further line of the HTTP request, or empty.
    fn open(node: &mut Node, header: &str) -> Self {
        let request = REQUEST.replace("mb.v1\r\n", &format!("centrifuge-protobuf\r\n{header}"));
        Self { peer: node.connect(), websocket: Client::with_request(&request), last_id: 0 }
    }

    fn connected(node: &mut Node, token: &str) -> Self {
        let mut phone = Self::open(node, "");
        assert_eq!(phone.ask(node, connect(token)), ["connected"]);
        phone
    }

    /// Queues a command, and returns its id.
    fn queue(&mut self, request: Request) -> u32 {
        self.last_id += 1;
        let mut record = Vec::new();
        encode(&Command { id: self.last_id, request: Some(request) }, &mut record);
        self.websocket.send(&record, self.last_id);
        self.last_id
    }

    /// Sends as much as the node reads, and reads up to `bytes_max` bytes. `None` if nothing has moved.
    fn step(&mut self, node: &mut Node, bytes_max: usize) -> Option<Vec<Reply>> {
        let sent = node.sockets.borrow_mut().push(self.peer.socket, &self.websocket.output);
        self.websocket.output.drain(..sent);
        node.run();
        let bytes = node.sockets.borrow_mut().pull(self.peer.socket, bytes_max);
        let mut replies = Vec::new();
        self.websocket.receive_messages(&bytes, |message| decode_message(&message, &mut replies)).unwrap();
        (sent + bytes.len() > 0).then_some(replies)
    }

    fn exchange(&mut self, node: &mut Node) -> Vec<Reply> {
        std::iter::from_fn(|| self.step(node, usize::MAX)).flatten().collect()
    }

    fn receive(&mut self, node: &mut Node) -> Vec<String> {
        self.exchange(node).iter().map(describe).collect()
    }

    fn ask(&mut self, node: &mut Node, request: Request) -> Vec<String> {
        self.queue(request);
        self.receive(node)
    }
}

fn decode_message(mut message: &[u8], replies: &mut Vec<Reply>) {
    while !message.is_empty() {
        let Step::Frame(record, used) = next_record(message, RECORD_BYTES_MAX).unwrap() else {
            panic!("a message ends within a record");
        };
        replies.push(decode(record).unwrap());
        message = &message[used..];
    }
}

fn describe(reply: &Reply) -> String {
    match &reply.response {
        None => "ping".to_owned(),
        Some(Response::Connect(_)) => "connected".to_owned(),
        Some(Response::Publish(_)) => "published".to_owned(),
        Some(Response::History(result)) => format!("history of {}", result.publications.len()),
        Some(Response::Error(error)) => format!("error {}", error.code),
        Some(Response::Subscribe(result)) => match (result.was_recovering, result.recovered) {
            (false, _) => format!("subscribed at {}", result.offset),
            (true, true) => format!("recovered at {}", result.offset),
            (true, false) => format!("not recovered at {}", result.offset),
        },
        Some(Response::Push(Push { event: Some(Event::Publication(publication)), .. })) => {
            format!("{} bytes at {}", publication.data.len(), publication.offset)
        }
        Some(Response::Push(Push { event: Some(Event::Unsubscribe(push)), .. })) => {
            format!("unsubscribed {}", push.code)
        }
        Some(other) => format!("{other:?}"),
    }
}

fn connect(token: &str) -> Request {
    Request::Connect(ConnectRequest { token: token.into(), ..ConnectRequest::default() })
}

fn subscribe(channel: &str) -> SubscribeRequest {
    SubscribeRequest { channel: channel.into(), ..SubscribeRequest::default() }
}

fn resume(epoch: &str, offset: u64) -> Request {
    Request::Subscribe(SubscribeRequest { recover: true, epoch: epoch.into(), offset, ..subscribe(ROOM) })
}

fn publish_to(channel: &str, data: Vec<u8>) -> Request {
    Request::Publish(PublishRequest { channel: channel.into(), data, kind: 0 })
}

fn history(since: Option<StreamPosition>) -> Request {
    Request::History(HistoryRequest { channel: ROOM.into(), limit: -1, since, reverse: false })
}

fn node_with(config: ShardConfig) -> Node {
    Node::new(config, LoopLimits::default(), Caps::default())
}

/// A node whose room has had five messages, and keeps the last two.
fn node_with_history() -> Node {
    let mut node = node_with(ShardConfig { classes: classes_keeping(2), ..shard_config() });
    let mut publisher = node.client();
    (1..=5).for_each(|number| publisher.send(&mut node, &publish(number, ROOM, b"x")));
    node
}

#[test]
fn resume_is_answered_with_the_requested_position() {
    let node = &mut node_with_history();
    let received = Phone::connected(node, "").ask(node, resume("3", 3));
    assert_eq!(received, ["recovered at 3", "1 bytes at 4", "1 bytes at 5"]);
}

#[test]
fn gap_at_the_position_is_a_failed_recovery() {
    let node = &mut node_with_history();
    let received = Phone::connected(node, "").ask(node, resume("3", 2));
    assert_eq!(received, ["not recovered at 3", "1 bytes at 4", "1 bytes at 5"]);
    assert_eq!(node.stat(Stat::CentrifugeFailedRecoveries), 1);
}

#[test]
fn position_that_does_not_exist_is_a_failed_recovery() {
    let node = &mut node_with_history();
    for request in [resume("_", 3), resume("3", 6), resume("4", 1), resume("3", u64::MAX)] {
        assert_eq!(Phone::connected(node, "").ask(node, request), ["not recovered at 5"]);
    }
}

#[test]
fn history_after_a_lost_position_fails_but_counts_as_no_loss() {
    let node = &mut node_with_history();
    let mut phone = Phone::connected(node, "");
    for (offset, reply) in [(0, "error 112"), (2, "error 112"), (3, "history of 2")] {
        assert_eq!(phone.ask(node, history(Some(StreamPosition { offset, epoch: "3".into() }))), [reply]);
    }
    let of_later_generation = StreamPosition { offset: 1, epoch: "4".into() };
    assert_eq!(phone.ask(node, history(Some(of_later_generation))), ["error 112"]);
    assert_eq!(node.stat(Stat::MessagesLost), 0);
}

#[test]
fn history_for_many_connections_takes_many_turns() {
    let config = ShardConfig { classes: classes_keeping(500), connection_work_max: 200, ..shard_config() };
    let limits = LoopLimits { stage_bytes: 128 << 10, ..LoopLimits::default() };
    let node = &mut Node::new(config, limits, Caps::default());
    let mut publisher = Phone::connected(node, "");
    (0..500).for_each(|_| assert_eq!(publisher.ask(node, publish_to(ROOM, vec![1])), ["published"]));
    let mut phones: Vec<_> = (0..50).map(|_| Phone::connected(node, "")).collect();
    for phone in &mut phones {
        phone.queue(history(None));
        node.sockets.borrow_mut().push(phone.peer.socket, &std::mem::take(&mut phone.websocket.output));
    }
    (0..30).for_each(|_| node.turn());
    let work = node.shard.shard().turn_work();
    assert!((1..2_000).contains(&work), "{work} units of work in one turn");
    assert!(phones.iter_mut().all(|phone| phone.receive(node) == ["history of 500"]));
}

/// A node whose second shard never runs, and a topic whose home that is.
fn node_with_idle_home() -> (Node, String) {
    let config = shard_config();
    let has_idle_home = |topic: &String| config.classes.partition_of(topic).home(2).0 == 1;
    let topic = (0..).map(|number| format!("chat.{number}")).find(has_idle_home).unwrap();
    (Node::with_idle_shards(1, config, LoopLimits::default(), Caps::default()), topic)
}

#[test]
fn subscription_that_cannot_start_gets_a_temporary_error_before_the_sdks_give_up() {
    let (node, topic) = &mut node_with_idle_home();
    let mut phone = Phone::connected(node, "");
    assert!(phone.ask(node, Request::Subscribe(subscribe(topic))).is_empty());
    node.advance(Duration::from_millis(4_500));
    let replies = phone.exchange(node);
    assert!(matches!(&replies[0].response, Some(Response::Error(error)) if error.temporary), "{replies:?}");
}

#[test]
fn drain_waits_for_the_reply_to_a_publish() {
    let (node, topic) = &mut node_with_idle_home();
    let deadline = shard_config().publish_deadline;
    let mut phone = Phone::connected(node, "");
    assert!(phone.ask(node, publish_to(topic, vec![1])).is_empty());
    let within = deadline / 4;
    node.command(ShardCommand::Redirect(Redirect::Drain { until: node.now + 10 * deadline, within }));
    node.advance(2 * within);
    // This publish is not read any more.
    assert!(phone.ask(node, publish_to(topic, vec![2])).is_empty());
    assert_eq!(phone.websocket.close_status, None);
    node.advance(deadline);
    assert_eq!(phone.receive(node), ["error 100"]);
    assert_eq!(phone.websocket.close_status, Some(close::SHUTDOWN));
}

#[test]
fn large_publication_is_one_message_for_a_slow_reader() {
    let node = &mut node_with(shard_config());
    let mut reader = Phone::connected(node, "");
    assert_eq!(reader.ask(node, Request::Subscribe(subscribe(ROOM))), ["subscribed at 0"]);
    let mut writer = Phone::connected(node, "");
    for bytes in [1, 1 << 20, 20_000, 2] {
        assert_eq!(writer.ask(node, publish_to(ROOM, vec![7; bytes])), ["published"]);
    }
    let replies = std::iter::from_fn(|| reader.step(node, 5000)).flatten();
    let received: Vec<_> = replies.map(|reply| describe(&reply)).collect();
    assert_eq!(received, ["1 bytes at 1", "1048576 bytes at 2", "20000 bytes at 3", "2 bytes at 4"]);
}

#[test]
fn busy_connection_is_pinged_and_closed_without_pongs() {
    let config = ShardConfig { heartbeat_interval: Duration::from_secs(1), ..shard_config() };
    let node = &mut node_with(config);
    let mut phone = Phone::connected(node, "");
    let mut pings = 0;
    for _ in 0..45 {
        node.advance(Duration::from_millis(100));
        pings += phone.ask(node, publish_to(ROOM, vec![1])).iter().filter(|it| *it == "ping").count();
    }
    assert_eq!(pings, 4);
    for has_pong in [true, true, true, true, false, false, false] {
        assert_eq!(phone.websocket.close_status, None);
        if has_pong {
            phone.websocket.send(&PING, 0);
        }
        phone.exchange(node);
        node.advance(Duration::from_secs(1));
    }
    phone.exchange(node);
    assert_eq!(phone.websocket.close_status, Some(close::NO_PONG));
}

#[test]
fn stop_of_the_node_lets_the_client_reconnect() {
    let node = &mut node_with(shard_config());
    let mut phone = Phone::connected(node, "");
    node.stop();
    phone.exchange(node);
    assert_eq!(phone.websocket.close_status, Some(close::SHUTDOWN));
}

#[test]
fn own_address_as_the_origin_needs_a_verified_token() {
    let origin = "Origin: https://node\r\n";
    let token = sign(&Claims { topics: Vec::new(), exp: START_S + 60, ..claims("ann") });
    let node = &mut tokens::node();
    assert_eq!(Phone::open(node, origin).ask(node, connect(&token)), ["connected"]);
    assert_eq!(Phone::open(node, origin).ask(node, connect("")), ["error 103"]);
    // A node without keys would accept any text as a token.
    let node = &mut node_with(shard_config());
    assert_eq!(Phone::open(node, origin).ask(node, connect(&token)), ["error 103"]);
}

#[test]
fn token_of_a_subscription_does_not_admit_a_connection() {
    let node = &mut tokens::node();
    let token = sign(&Claims { subscription: Some(ROOM.into()), topics: Vec::new(), ..claims("ann") });
    assert_eq!(Phone::open(node, "").ask(node, connect(&token)), ["error 109"]);
}
