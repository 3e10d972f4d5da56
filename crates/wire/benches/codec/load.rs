//! Benchmark load: frames of one kind, as values to encode and as bytes to decode.

use crate::turns::Candidate;
use multibeam_wire::{
    ChannelId, Delivery, Direction, Encoder, Metadata, Offset, Payload, Position, Publish, Receipt, Receipts,
    Seq,
};

/// Kind of frame.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    /// DATA from a client; length of the body.
    Publish(usize),
    /// DATA to a client; length of the body.
    Delivery(usize),
    Heartbeat,
    /// ACK from a client.
    Ack,
    /// ACK to a client with four receipts.
    Receipts,
}

impl Kind {
    pub(crate) const ALL: &[Self] = &[
        Self::Publish(0),
        Self::Publish(128),
        Self::Publish(1024),
        Self::Delivery(0),
        Self::Delivery(128),
        Self::Delivery(1024),
        Self::Heartbeat,
        Self::Ack,
        Self::Receipts,
    ];

    pub(crate) fn name(self) -> String {
        match self {
            Self::Publish(body_bytes) => format!("publish {body_bytes} B"),
            Self::Delivery(body_bytes) => format!("delivery {body_bytes} B"),
            Self::Heartbeat => "heartbeat".to_owned(),
            Self::Ack => "ack".to_owned(),
            Self::Receipts => "ack, 4 receipts".to_owned(),
        }
    }

    pub(crate) const fn body_bytes(self) -> usize {
        match self {
            Self::Publish(body_bytes) | Self::Delivery(body_bytes) => body_bytes,
            Self::Heartbeat | Self::Ack | Self::Receipts => 0,
        }
    }

    pub(crate) const fn direction(self) -> Direction {
        match self {
            Self::Publish(_) | Self::Heartbeat | Self::Ack => Direction::ToNode,
            Self::Delivery(_) | Self::Receipts => Direction::ToClient,
        }
    }
}

/// Size of the load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WorkingSet {
    /// Fits the L1 cache.
    Hot,
    /// Exceeds the L2 cache of most machines.
    Stream,
}

impl WorkingSet {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Hot => "hot",
            Self::Stream => "stream",
        }
    }

    const fn bytes(self) -> usize {
        match self {
            Self::Hot => 8 << 10,
            Self::Stream => 8 << 20,
        }
    }
}

const TOPIC: &str = "alarm.fire.hall7";
const WINDOW: u16 = 64;

/// Frames with their fixed and compact encodings.
#[derive(Debug)]
pub(crate) struct Load {
    pub(crate) kind: Kind,
    /// Source of all bodies.
    bodies: Vec<u8>,
    receipts: Vec<Receipt>,
    fixed: Vec<u8>,
    compact: Vec<u8>,
    /// Length of each frame with a fixed header.
    lens: Vec<usize>,
}

impl Load {
    pub(crate) fn new(kind: Kind, working_set: WorkingSet) -> Self {
        let receipt = |at: u32| Receipt {
            seq: Seq(1000 + at),
            count: 1,
            partition: 3,
            position: Position::new(1, 100_000),
            replicas: 2,
        };
        let mut load = Self {
            kind,
            bodies: vec![b'x'; working_set.bytes() + kind.body_bytes()],
            receipts: (0..4).map(receipt).collect(),
            fixed: Vec::new(),
            compact: Vec::new(),
            lens: Vec::new(),
        };
        let (mut fixed, mut compact) = (Encoder::new(), load.encoder(Candidate::EncodeCompact));
        while load.fixed.len() < working_set.bytes() {
            let (index, start) = (load.lens.len(), load.fixed.len());
            let (mut fixed_out, mut compact_out) =
                (std::mem::take(&mut load.fixed), std::mem::take(&mut load.compact));
            load.encode(&mut fixed, index, &mut fixed_out);
            load.encode(&mut compact, index, &mut compact_out);
            load.lens.push(fixed_out.len() - start);
            (load.fixed, load.compact) = (fixed_out, compact_out);
        }
        load
    }

    /// An encoder in the state after the handshake.
    pub(crate) fn encoder(&self, candidate: Candidate) -> Encoder {
        let mut encoder = Encoder::new();
        encoder.encode(&Payload::Heartbeat, Seq(0), Seq(7), WINDOW, &mut Vec::new());
        if candidate == Candidate::EncodeCompact {
            encoder.agree_compact();
        }
        encoder
    }

    /// Encodes the frame at `index`.
    #[inline(always)]
    pub(crate) fn encode(&self, encoder: &mut Encoder, index: usize, out: &mut Vec<u8>) {
        let number = index as u64 + 1;
        let body_at = |body_bytes: usize| {
            let start = (index * body_bytes) % (self.bodies.len() - body_bytes + 1);
            &self.bodies[start..start + body_bytes]
        };
        let (payload, seq, ack) = match self.kind {
            Kind::Publish(body_bytes) => {
                let body = body_at(body_bytes);
                let publish = Publish::new(100_000 + number, TOPIC, body);
                (Payload::Publish(publish), number as u32, 7)
            }
            Kind::Delivery(body_bytes) => {
                let offset = 100_000 + number;
                let delivery = Delivery {
                    channel: ChannelId(5),
                    position: Position::new(1, offset),
                    prev: Offset(offset - 3),
                    skipped: false,
                    topic: None,
                    metadata: Metadata { time_ms: 1_800_000_000_000 + number, ..Metadata::default() },
                    body: body_at(body_bytes),
                };
                (Payload::Delivery(delivery), number as u32, 7)
            }
            Kind::Heartbeat => (Payload::Heartbeat, 0, 7),
            Kind::Ack => (Payload::Ack, 0, 7 + number as u32),
            Kind::Receipts => (Payload::Receipts(Receipts::new(&self.receipts)), 0, 7 + number as u32),
        };
        encoder.encode(&payload, Seq(seq), Seq(ack), WINDOW, out);
    }

    pub(crate) fn frames(&self) -> usize {
        self.lens.len()
    }

    pub(crate) fn lens(&self) -> &[usize] {
        &self.lens
    }

    /// Bytes that a candidate reads or writes.
    pub(crate) fn encoded(&self, candidate: Candidate) -> &[u8] {
        match candidate {
            Candidate::EncodeCompact | Candidate::DecodeCompact => &self.compact,
            Candidate::EncodeFixed | Candidate::DecodeFixed | Candidate::CopyEach | Candidate::CopyWhole => {
                &self.fixed
            }
        }
    }

    pub(crate) fn bytes(&self, candidate: Candidate) -> usize {
        self.encoded(candidate).len()
    }

    /// A buffer for either encoding of all frames, with all pages mapped.
    pub(crate) fn buffer(&self) -> Vec<u8> {
        let mut buffer = vec![1; self.fixed.len().max(self.compact.len()) + (64 << 10)];
        buffer.clear();
        buffer
    }
}
