//! One connection of a client: its stream, both windows, and checks of window and lease.

use crate::raw_client::RawClient;
use crate::sockets::SocketId;
use multibeam_proto::Time;
use multibeam_wire::{ChannelId, Frame, FrameType, Generation, Seq, SubscriptionId, WindowUnit, flow};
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
