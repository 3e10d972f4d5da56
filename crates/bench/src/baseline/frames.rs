//! Frames of a baseline, as a node would send them, and what publishers send it.

use super::Kind;
use super::relay::Record;
use multibeam::load::{Forwarder, Message};
use multibeam_wire::{ChannelId, Delivery, Encoder, Metadata, Offset, Payload, Position, Seq};

/// What each frame of a baseline acknowledges: the SUBSCRIBE.
pub(super) const ACK: Seq = Seq(1);
pub(super) const WINDOW: u16 = 64;

/// The time of all messages. Its encoding is as long as that of the time that a node sends.
const TIME_MS: u64 = 1_800_000_000_000;

/// As long as a node's number of a channel, for as many topics.
pub(super) const fn channel(topic: u64) -> ChannelId {
    ChannelId(topic as u32 + 1)
}

/// What publishers send to a baseline of this kind: frames that are ready to be delivered, after the number of the receiver.
pub(crate) fn forwarder(kind: Kind) -> Forwarder {
    let encode = match kind {
        Kind::Fanout => |message: &Message<'_>, _: &str, out: &mut Vec<u8>| {
            let frame = delivery(message);
            out.extend_from_slice(&Record::to_all(frame.len()).to_bytes());
            out.extend_from_slice(&frame);
        },
        Kind::Unicast => |message: &Message<'_>, _: &str, out: &mut Vec<u8>| {
            let frame = delivery(message);
            out.extend_from_slice(&Record::to_one(message.topic, frame.len()).to_bytes());
            out.extend_from_slice(&frame);
        },
        Kind::Echo | Kind::Heartbeat => {
            |message: &Message<'_>, _: &str, out: &mut Vec<u8>| out.extend_from_slice(&delivery(message))
        }
    };
    Forwarder { encode, takes_acks: kind != Kind::Echo, dialect: None }
}

fn delivery(message: &Message<'_>) -> Vec<u8> {
    let Message { topic, number, body } = *message;
    steady(&Payload::Delivery(Delivery {
        channel: channel(topic),
        position: Position::new(1, number),
        prev: Offset(number - 1),
        skipped: false,
        topic: None,
        metadata: Metadata { time_ms: TIME_MS, ..Metadata::default() },
        body,
    }))
}

pub(super) fn heartbeat() -> Vec<u8> {
    steady(&Payload::Heartbeat)
}

/// The compact form of a frame that follows others, whatever its number.
fn steady(payload: &Payload<'_>) -> Vec<u8> {
    let mut encoder = Encoder::new();
    encoder.agree_compact();
    encoder.encode(&Payload::Heartbeat, Seq(0), ACK, WINDOW, &mut Vec::new());
    let mut frame = Vec::new();
    let seq = if payload.frame_type().sequenced() { Seq(1) } else { Seq(0) };
    encoder.encode(payload, seq, ACK, WINDOW, &mut frame);
    frame
}
