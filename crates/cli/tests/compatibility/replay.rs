//! Replay: sends the bytes of recorded clients to a node, and compares its answers with the recorded ones.

use super::{start, unpack};
use crate::disk::{history, receive};
use crate::node_process::NodeProcess;
use multibeam_fixtures::{Conversation, Side, versions};
use multibeam_testkit::raw_client::RawClient;
use multibeam_transport::client::{Client, REQUEST};
use multibeam_wire::centrifuge::{RECORD_BYTES_MAX, Reply, Response, decode, next_record};
use multibeam_wire::{Payload, Step, SubscriptionId};
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

#[test]
fn clients_of_each_version_get_the_same_answers() {
    for version in versions() {
        let node = start(&version, unpack(&version, "replay"));
        for conversation in Conversation::read_all(&version.join("clients"), "mqtt") {
            replay(&node, &conversation, |bytes| bytes.iter().copied().enumerate().collect());
        }
        for conversation in Conversation::read_all(&version.join("clients"), "native") {
            replay(&node, &conversation, native_answers);
        }
        for conversation in Conversation::read_all(&version.join("clients"), "websocket") {
            replay(&node, &conversation, |bytes| native_answers(&websocket_payload(bytes)));
        }
        for conversation in Conversation::read_all(&version.join("clients"), "centrifuge") {
            replay(&node, &conversation, |bytes| centrifuge_answers(&websocket_payload(bytes)));
        }
        assert_eq!(history(&node, "order.8"), ["from a device"]);
        assert_eq!(history(&node, "chat.1"), ["from a phone"]);
        let ring = receive(&node, 1, &["bell.front", "--start", "first"]).messages().remove(0);
        assert_eq!(ring["headers"]["floor"], "3", "{ring}");
        let value = receive(&node, 1, &["order.9", "--start", "values"]).messages().remove(0);
        assert_eq!(value["text"], "from a client", "{value}");
        assert_eq!(value["headers"]["a"], "b", "{value}");
    }
}

/// Sends each chunk of the client once the node has given the answers that came before it. `answers` decodes
/// the node's bytes.
fn replay<T: Debug + Ord>(
    node: &NodeProcess,
    conversation: &Conversation,
    answers: fn(&[u8]) -> BTreeSet<T>,
) {
    let mut stream = TcpStream::connect(node.clients()).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(15))).unwrap();
    let mut recorded = Vec::new();
    let mut received = Vec::new();
    assert!(!answers(&conversation.sent_by(Side::Acceptor)).is_empty(), "the recording has no answers");
    for (side, bytes) in &conversation.chunks {
        if *side == Side::Dialler {
            stream.write_all(bytes).unwrap();
            continue;
        }
        recorded.extend_from_slice(bytes);
        let expected = answers(&recorded);
        let mut buffer = [0; 4096];
        while !answers(&received).is_superset(&expected)
            && let Ok(count @ 1..) = stream.read(&mut buffer)
        {
            received.extend_from_slice(&buffer[..count]);
        }
        let found = answers(&received);
        assert!(found.is_superset(&expected), "recorded: {expected:#?}\nnow: {found:#?}");
    }
}

/// Describes the frames of a node. It leaves out what differs between runs: the order of frames from
/// different partitions, the numbers of channels, and the position of the system topics, which are in memory.
fn native_answers(bytes: &[u8]) -> BTreeSet<String> {
    let mut client = RawClient::new(0);
    client.push(bytes);
    let mut answers = BTreeSet::new();
    while let Some(frame) = client.next_frame().unwrap() {
        let payload = frame.payload;
        if let Payload::Welcome(welcome) = payload {
            answers.insert(format!("{:?}", welcome.features));
        } else if matches!(payload, Payload::Subscribed(it) if it.subscription == SubscriptionId::SYSTEM) {
            answers.insert("subscribed to the system topics".to_owned());
        } else if !matches!(payload, Payload::Ack | Payload::Heartbeat | Payload::WindowUpdate) {
            let text = format!("{payload:?}");
            answers.insert(
                text.split("ChannelId(").map(|rest| rest.trim_start_matches(char::is_numeric)).collect(),
            );
        }
    }
    answers
}

/// The bytes of the protocol in what a node has sent over WebSocket.
fn websocket_payload(bytes: &[u8]) -> Vec<u8> {
    let mut payload = Vec::new();
    Client::with_request(REQUEST).receive(bytes, &mut payload).unwrap();
    payload
}

/// Describes the replies to one of Centrifugo's SDKs, without the random id of the client.
fn centrifuge_answers(mut bytes: &[u8]) -> BTreeSet<String> {
    let mut answers = BTreeSet::new();
    while let Step::Frame(record, used) = next_record(bytes, RECORD_BYTES_MAX).unwrap() {
        let mut reply: Reply = decode(record).unwrap();
        if let Some(Response::Connect(result)) = &mut reply.response {
            result.client.clear();
        }
        answers.insert(format!("{reply:?}"));
        bytes = &bytes[used..];
    }
    answers
}
