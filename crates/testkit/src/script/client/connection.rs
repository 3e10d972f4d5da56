//! One connection of a client: its stream, both windows, and checks of windows and answers.

use crate::raw_client::RawClient;
use crate::sockets::SocketId;
use multibeam_model::Time;
use multibeam_wire::{
    ChannelId, ErrorCode, Frame, FrameType, Generation, Payload, Seq, SubscriptionId, WindowUnit, flow,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Unit of both windows.
pub(super) const UNIT: WindowUnit = WindowUnit::SMALLEST;

#[derive(Debug)]
pub(in crate::script) struct Connection {
    pub(in crate::script) shard: usize,
    pub(in crate::script) socket: SocketId,
    pub(in crate::script) opened: Time,
    /// Bytes that the socket has not accepted yet.
    pub(in crate::script) outgoing: VecDeque<u8>,
    /// The half is closed after `outgoing`.
    pub(in crate::script) ending: bool,
    pub(in crate::script) ended: bool,
    pub(super) raw: RawClient,
    pub(super) channels: BTreeMap<ChannelId, SubscriptionId>,
    pub(super) generation: Option<Generation>,
    pub(in crate::script) bye: Option<u16>,
    /// The last acknowledgement of the node that was checked.
    pub(super) acked: Seq,
    /// Unacknowledged publishes.
    pub(super) publishes: VecDeque<SentPublish>,
    /// Requests that have got an ERROR, RESULTS or a receipt.
    pub(super) answered: BTreeSet<u32>,
    pub(super) node_window: u32,
    /// An acknowledgement or a new window must be sent.
    pub(super) ack_owed: bool,
    /// Credit of all deliveries received, and the limit by the windows sent.
    data_bytes: u64,
    data_limit: u64,
    /// Values of `data_bytes` at which a window above 0 was sent: then one frame may exceed the window.
    empty_at: BTreeSet<u64>,
    /// The last GOAWAY asked the client to leave an isolated node.
    pub(super) redirected: bool,
}

/// A publish that was sent and not acknowledged.
#[derive(Debug)]
pub(super) struct SentPublish {
    pub(super) seq: Seq,
    pub(super) number: u64,
    pub(super) bytes: u32,
}

impl Connection {
    pub(super) fn new(shard: usize, socket: SocketId, window: u16, now: Time) -> Self {
        Self {
            shard,
            socket,
            opened: now,
            outgoing: VecDeque::new(),
            ending: false,
            ended: false,
            raw: RawClient::new(window),
            channels: BTreeMap::new(),
            generation: None,
            bye: None,
            acked: Seq(0),
            publishes: VecDeque::new(),
            answered: BTreeSet::new(),
            node_window: 0,
            ack_owed: false,
            data_bytes: 0,
            data_limit: 0,
            empty_at: BTreeSet::new(),
            redirected: false,
        }
    }

    /// Called for each frame to send: its acknowledgement and window allow more deliveries.
    pub(super) fn update_limit(&mut self) {
        let window = u64::from(UNIT.bytes(self.raw.window));
        self.data_limit = self.data_limit.max(self.data_bytes + window);
        if window > 0 {
            self.empty_at.insert(self.data_bytes);
        }
    }

    /// A request gets at most one answer, and gets it before it is acknowledged. `sent` is the last request.
    pub(super) fn check_answers(&mut self, frame: &Frame<'_>, sent: Seq) -> Result<(), String> {
        let mut requests = Vec::new();
        if let Payload::Error(refusal) = frame.payload {
            requests.push(refusal.ref_seq);
        } else if let Payload::Results(results) = frame.payload {
            requests.push(results.ref_seq);
        } else if let Payload::Receipts(receipts) = frame.payload {
            requests
                .extend(receipts.iter().flat_map(|it| (0..it.count).map(move |index| it.seq.plus(index))));
        }
        // A node without a lease accepts a subscription whose cursor it cannot check, and may refuse it
        // later.
        let may_be_late =
            matches!(frame.payload, Payload::Error(refusal) if refusal.code == ErrorCode::CursorAhead as u16);
        for seq in requests {
            if (seq.0 <= self.acked.0 && !may_be_late) || seq.0 > sent.0 || !self.answered.insert(seq.0) {
                return Err(format!("{:?} answers {seq:?}, which is not open", frame.payload));
            }
        }
        Ok(())
    }

    /// P7: deliveries in flight stay within the window, except for a single frame.
    pub(super) fn check_window(&mut self, frame: &Frame<'_>) -> Result<(), String> {
        if frame.header.frame_type != FrameType::Data {
            return Ok(());
        }
        let before = self.data_bytes;
        self.data_bytes += u64::from(flow::credit(frame.header.len.into()));
        if self.data_bytes > self.data_limit && !self.empty_at.contains(&before) {
            return Err(format!("P7: {} bytes in flight, {} allowed", self.data_bytes, self.data_limit));
        }
        Ok(())
    }
}
