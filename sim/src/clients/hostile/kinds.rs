//! Behaviour of each kind of hostile client.

use super::raw::Raw;
use super::{churn, flood, silent, window};
use crate::plan::HostileKind;
use crate::random::Random;
use multibeam_transport::client::REQUEST;
use multibeam_wire::{CloseCode, HEADER_BYTES, Payload, Publish, Seq, Start, Subscribe, SubscriptionId};
use std::time::Duration;

/// Practically unlimited.
const WIDE: u16 = u16::MAX;

pub(super) async fn act(raw: &mut Raw, kind: HostileKind, random: &mut Random) {
    match kind {
        HostileKind::RandomBytes => {
            let mut bytes = vec![0; random.pick(&[1, 2, 20, 700, 4000])];
            random.fill(&mut bytes);
            raw.end.is_unframed = multibeam_wire::mqtt::is_first_byte(bytes[0]);
            garbage(raw, &bytes).await;
        }
        HostileKind::Truncated => truncated(raw, random).await,
        HostileKind::WrongMagic => garbage(raw, b"PUT / HTTP/1.1\r\nHost: node\r\n\r\n").await,
        HostileKind::FutureVersion => {
            let mut hello = raw.hello(random.number(), WIDE);
            hello[2] = random.pick(&[0, 2, 255]);
            garbage(raw, &hello).await;
        }
        HostileKind::Silence => garbage(raw, &[]).await,
        HostileKind::GarbageAfterHello => garbage_after_hello(raw, random).await,
        HostileKind::HalfClose => half_close(raw, random).await,
        HostileKind::NeverReads => never_reads(raw, random).await,
        HostileKind::TinyWindow => window::tiny(raw, random).await,
        HostileKind::ZeroWindow => window::zero(raw, random).await,
        HostileKind::Mute => silent::mute(raw, random).await,
        HostileKind::NeverAcks => silent::never_acks(raw, random).await,
        HostileKind::Churn => churn::act(raw, random).await,
        HostileKind::FrameFlood => flood::frames(raw, random).await,
        HostileKind::FilterFlood => flood::filters(raw, random).await,
        HostileKind::BrokenTransport => broken_transport(raw, random).await,
        HostileKind::Crowd(_)
        | HostileKind::Flood(_)
        | HostileKind::Mqtt
        | HostileKind::Centrifuge
        | HostileKind::TokenAbuse
        | HostileKind::HttpTokenAbuse => {}
    }
}

/// Sends bytes that must lead to a close, and waits for it.
async fn garbage(raw: &mut Raw, bytes: &[u8]) {
    raw.sent_invalid = true;
    raw.send(bytes).await;
    raw.wait_for_close().await;
}

/// Sends the start of a connection with TLS or WebSocket, cut short or followed by garbage. The answer is not
/// made of frames, so only its end is checked.
async fn broken_transport(raw: &mut Raw, random: &mut Random) {
    let mut bytes = if random.chance(50) { REQUEST.as_bytes().to_vec() } else { vec![0x16, 3, 1] };
    bytes.truncate(random.pick(&[3, 4, 50, REQUEST.len(), REQUEST.len()]));
    let mut more = vec![0; random.pick(&[0, 2, 30, 700])];
    random.fill(&mut more);
    bytes.extend(more);
    raw.end.is_unframed = true;
    garbage(raw, &bytes).await;
}

async fn truncated(raw: &mut Raw, random: &mut Random) {
    let mut bytes = raw.hello(random.number(), WIDE);
    if random.chance(50) {
        let body = vec![b'x'; random.length(0..=600)];
        let publish = publish(raw, random, &body);
        let whole = bytes.len() + publish.len();
        bytes.extend(publish);
        bytes.truncate(whole - random.length(1..=body.len() + HEADER_BYTES));
    } else {
        bytes.truncate(random.length(0..=bytes.len() - 1));
    }
    garbage(raw, &bytes).await;
}

async fn garbage_after_hello(raw: &mut Raw, random: &mut Random) {
    let hello = raw.hello(random.number(), WIDE);
    raw.send(&hello).await;
    let mut bytes = Vec::new();
    match random.range(0..=5) {
        0 => {
            bytes = vec![0; random.pick(&[1, 40, 500, 3_000])];
            random.fill(&mut bytes);
        }
        // Skips a sequence number.
        1 => {
            Payload::Heartbeat.encode(Seq(7), Seq(0), WIDE, &mut bytes);
        }
        // Acknowledges a frame that was never sent.
        2 => {
            Payload::Ack.encode(Seq(0), Seq(1000), WIDE, &mut bytes);
        }
        // A second HELLO.
        3 => bytes = raw.hello(1, WIDE),
        // A frame that only nodes send.
        4 => {
            let refusal = multibeam_wire::Refusal::new(
                Seq(1),
                multibeam_wire::ErrorCode::Deadline,
                multibeam_wire::Outcome::Unknown,
            );
            Payload::Error(refusal).encode(Seq(0), Seq(0), WIDE, &mut bytes);
        }
        // BYE with more bytes after it.
        _ => {
            Payload::bye(CloseCode::Normal).encode(Seq(0), Seq(0), WIDE, &mut bytes);
            bytes.extend([0; 40]);
        }
    }
    garbage(raw, &bytes).await;
}

fn publish(raw: &mut Raw, random: &mut Random, body: &[u8]) -> Vec<u8> {
    let topic = random.pick(&["hostile.1", "hostile.2", "hostile.3"]);
    raw.frame(&Payload::Publish(Publish::new(1, topic, body)), WIDE)
}

/// Sends a publish and closes its half; the answer must still arrive.
async fn half_close(raw: &mut Raw, random: &mut Random) {
    let mut bytes = raw.hello(random.number(), WIDE);
    bytes.extend(publish(raw, random, b"from one who leaves"));
    let sent = raw.send(&bytes).await;
    raw.shutdown().await;
    raw.wait_for_close().await;
    let refused = raw.refused.contains(&Seq(1));
    raw.end.unanswered = sent && !refused && raw.client.acked != raw.client.sent && raw.end.byes.is_empty();
}

async fn never_reads(raw: &mut Raw, random: &mut Random) {
    let mut bytes = raw.hello(random.number(), WIDE);
    if random.chance(50) {
        bytes.extend(raw.subscribe(random.length(0..=9), WIDE));
    } else {
        // Its own messages fill its receive buffer.
        let subscribe = Subscribe {
            subscription: SubscriptionId(1),
            topic: "hostile.1",
            start: Start::New,
            presence: true,
        };
        bytes.extend(raw.frame(&Payload::Subscribe(subscribe), WIDE));
        for number in 1..=30 {
            let publish = Publish::new(number, "hostile.1", &[b'x'; 600]);
            bytes.extend(raw.frame(&Payload::Publish(publish), WIDE));
        }
    }
    raw.send(&bytes).await;
    raw.end.allowed = true;
    tokio::time::sleep(Duration::from_millis(random.range(500..=3_000))).await;
    if random.chance(50) {
        // Continues to send after a possible BYE.
        raw.sent_invalid = true;
        raw.send(&[0; 3_000]).await;
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    raw.wait_for_close().await;
}
