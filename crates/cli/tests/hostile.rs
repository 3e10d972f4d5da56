//! Hostile clients of a node: each gets its close code in time, and a well-behaved client notices nothing.

use crate::node_process::NodeProcess;
use crate::wire_client::hello_and_subscribe;
use multibeam_client::{Client, Config, Event, Start, TcpConnector};
use multibeam_random::Random;
use multibeam_wire::{CloseCode, Direction, FrameType, HEADER_BYTES, Header, Inbound, Payload, Seq};
use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

/// Clients that do the same at once.
const TIMES: u64 = 5;

/// Every close must come within this time.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

const CONFIG: &str = "[limits]\nack_timeout_ms = 1000\nhello_timeout_ms = 1000\n";

/// Longer than the socket buffers of the kernel take without a reader, in a few messages.
const FLOOD_BODY_BYTES: usize = 60_000;

/// Longest time from a publish to its delivery for the well-behaved client.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Name, bytes that the client sends at once (made from a seed), and the code that it must get.
type Attack = (&'static str, fn(u64) -> Vec<u8>, CloseCode);

const ATTACKS: &[Attack] = &[
    ("random bytes", random_bytes, CloseCode::BadMagic),
    ("another protocol", |_| b"PUT / HTTP/1.1\r\n\r\n".to_vec(), CloseCode::BadMagic),
    ("future version", |_| changed_hello(2, 2), CloseCode::BadVersion),
    ("unknown frame type", |_| changed_hello(3, 200), CloseCode::UnknownType),
    ("truncated HELLO", truncated_hello, CloseCode::HelloTimeout),
    ("oversized frame", |_| oversized(FrameType::Hello), CloseCode::FrameTooLong),
    ("a frame before HELLO", |_| subscribe(), CloseCode::HelloExpected),
    ("a frame that only nodes send", |_| oversized(FrameType::Welcome), CloseCode::WrongDirection),
    ("HELLO twice", |_| [hello(), hello()].concat(), CloseCode::HelloTwice),
    ("random bytes after HELLO", |seed| [hello(), random_bytes(seed)].concat(), CloseCode::BadMagic),
    ("a skipped sequence number", |_| [hello(), skipped_seq()].concat(), CloseCode::SeqBroken),
    ("an ACK of frames never sent", |_| [hello(), early_ack()].concat(), CloseCode::AckInvalid),
];

fn hello() -> Vec<u8> {
    hello_and_subscribe(64, 7, "alarm.hostile")[0].clone()
}

fn subscribe() -> Vec<u8> {
    hello_and_subscribe(64, 7, "alarm.hostile")[1].clone()
}

fn changed_hello(at: usize, byte: u8) -> Vec<u8> {
    let mut out = hello();
    out[at] = byte;
    out
}

fn truncated_hello(seed: u64) -> Vec<u8> {
    let mut out = hello();
    out.truncate(2 + seed as usize % (out.len() - 2));
    out
}

/// A header that announces a longer payload than is allowed.
fn oversized(frame_type: FrameType) -> Vec<u8> {
    Header { frame_type, seq: Seq(0), ack_seq: Seq(0), window: 0, len: u16::MAX }.to_bytes().to_vec()
}

fn skipped_seq() -> Vec<u8> {
    let mut out = subscribe();
    out[4..8].copy_from_slice(&9u32.to_be_bytes());
    out
}

fn early_ack() -> Vec<u8> {
    let mut out = Vec::new();
    Payload::Ack.encode(Seq(0), Seq(77), 64, &mut out);
    out
}

/// Never the beginning of a frame.
fn random_bytes(seed: u64) -> Vec<u8> {
    let mut random = Random::new(seed);
    let mut bytes: Vec<u8> =
        (0..HEADER_BYTES as u64 + seed * 1000).map(|_| random.next_u64() as u8).collect();
    bytes[0] = b'N';
    bytes
}

#[expect(clippy::disallowed_methods, reason = "a test on real time")]
fn now() -> Instant {
    Instant::now()
}

#[tokio::test]
async fn hostile_clients_get_close_codes_and_others_notice_nothing() {
    let node = NodeProcess::start(Command::new(env!("CARGO_BIN_EXE_multibeam")), CONFIG);
    let server = node.clients();
    let descriptors = node.descriptors();
    let (stop, stopped) = oneshot::channel();
    // On a thread of its own, so that the hostile clients slow it down only through the node.
    let neighbour = std::thread::spawn(move || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
            .block_on(well_behaved(server, stopped))
    });
    let mut attacks = Vec::new();
    for &(name, bytes, code) in ATTACKS {
        attacks.extend((0..TIMES).map(|seed| (name, code, tokio::spawn(close_code(server, bytes(seed))))));
    }
    never_reads(&node).await;
    for (name, expected, code) in attacks {
        assert_eq!(code.await.unwrap(), expected as u16, "{name}: {expected:?} expected");
    }
    stop.send(()).unwrap();
    let messages = neighbour.join().unwrap();
    assert!(messages > 10, "the well-behaved client got only {messages} messages");

    let deadline = now() + CLOSE_TIMEOUT;
    while node.descriptors() > descriptors {
        assert!(now() < deadline, "the node keeps descriptors of closed connections");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Sends `bytes` and returns the code of the BYE, after which the connection must end.
async fn close_code(server: SocketAddr, bytes: Vec<u8>) -> u16 {
    let exchange = async {
        let mut stream = TcpStream::connect(server).await.unwrap();
        stream.write_all(&bytes).await.unwrap();
        let mut inbound = Inbound::new(Direction::ToClient);
        let mut buffer = [0; 4096];
        let mut code = None;
        loop {
            match stream.read(&mut buffer).await.unwrap() {
                0 => return code.expect("the connection ended without BYE"),
                count => inbound.push(&buffer[..count]),
            }
            while let Some(frame) = inbound.next_frame().unwrap() {
                if let Payload::Bye(bye) = frame.payload {
                    code = Some(bye.code);
                }
            }
        }
    };
    tokio::time::timeout(CLOSE_TIMEOUT, exchange).await.expect("the node does not close the connection")
}

/// Subscribes with a large window and sends heartbeats, but never reads while megabytes are published to its
/// topic. It can't get a BYE, so the metrics of the node must show the close.
async fn never_reads(node: &NodeProcess) {
    let closed = || node.metric("multibeam_closed_by_reason_total", CloseCode::AckTimeout.label());
    let mut stream = TcpStream::connect(node.clients()).await.unwrap();
    let out = hello_and_subscribe(u16::MAX, 8, "flood.hostile").concat();
    stream.write_all(&out).await.unwrap();
    let publisher = Client::connect(Config::new(node.clients().to_string()), TcpConnector);
    let flood = tokio::spawn(async move {
        while publisher.publish("flood.hostile", vec![b'x'; FLOOD_BODY_BYTES]).await.is_ok() {}
    });
    let mut heartbeat = Vec::new();
    Payload::Heartbeat.encode(Seq(1), Seq(0), u16::MAX, &mut heartbeat);
    let deadline = now() + CLOSE_TIMEOUT;
    while closed() == 0 {
        assert!(now() < deadline, "a client that never reads is not closed");
        // Fails once the node has closed the connection.
        let _ = stream.write_all(&heartbeat).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    flood.abort();
}

/// Publishes and subscribes until `stopped`: each message must come back in time and in order, on one
/// connection.
async fn well_behaved(server: SocketAddr, mut stopped: oneshot::Receiver<()>) -> u64 {
    let client = Client::connect(Config::new(server.to_string()), TcpConnector);
    let mut events = client.subscribe("neighbour.news", Start::New).unwrap();
    assert!(matches!(events.next().await, Some(Event::Subscribed { .. })));
    let mut number = 0;
    while stopped.try_recv() == Err(oneshot::error::TryRecvError::Empty) {
        number += 1;
        let round_trip = async {
            client.publish("neighbour.news", number.to_string()).await.unwrap();
            match events.next().await {
                Some(Event::Message(message)) => assert_eq!(*message.body, *number.to_string().as_bytes()),
                other => panic!("instead of message {number}: {other:?}"),
            }
        };
        let in_time = tokio::time::timeout(DELIVERY_TIMEOUT, round_trip).await;
        assert!(in_time.is_ok(), "message {number} took more than {DELIVERY_TIMEOUT:?}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let stats = client.stats();
    assert_eq!(
        (stats.connects, stats.disconnects, stats.gaps_reported + stats.silent_gaps),
        (1, 0, 0),
        "{stats:?}"
    );
    number
}
