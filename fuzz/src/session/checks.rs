//! Checks of the frames that a client receives.

mod answers;
mod deliveries;

use super::client::Request;
use super::history::History;
use super::{Check, GENERATION};
use multibeam_proto::{Overflow, Time};
use multibeam_wire::{
    ChannelId, Direction, Features, Frame, FrameType, GoAway, GoAwayReason, Inbound, Payload, Position, Seq,
    SubscriptionId, SystemStart, WindowUnit, flow,
};
use std::collections::{BTreeMap, BTreeSet};

/// One part of a subscription.
struct Channel {
    /// The SUBSCRIBE that it belongs to; `None` for system topics.
    request: Option<Seq>,
    subscription: SubscriptionId,
    text: String,
    partition: u32,
    overflow: Overflow,
    cursor: Position,
    /// SUBSCRIBED announced a gap, which has not arrived yet.
    gap_due: bool,
    /// Neither a delivery nor a gap has arrived.
    fresh: bool,
    leaving: bool,
}

struct OpenRequest {
    request: Request,
    answered: bool,
    /// A SUBSCRIBE that was followed by its UNSUBSCRIBE.
    abandoned: bool,
    /// A receipt has its position.
    has_receipt: bool,
}

/// State of one connection, from the frames received.
pub(super) struct Received {
    inbound: Inbound,
    /// The client violated the protocol, or may have, so that only the validity of frames is checked.
    pub(super) unchecked: bool,
    /// The client certainly violated the protocol or sent BYE: the shard must send BYE.
    pub(super) must_close: bool,
    pub(super) hello_sent: bool,
    pub(super) welcomed: bool,
    pub(super) offered: Features,
    pub(super) system: SystemStart,
    pub(super) compact: bool,
    pub(super) bye: bool,
    pub(super) unit: WindowUnit,
    /// A SUBSCRIBE was acknowledged without an answer, so the session must be ending.
    is_ending: bool,
    /// Number of the last sequenced frame received, and of the last acknowledged.
    pub(super) last: Seq,
    pub(super) acked: Seq,
    /// The node's window for publishes, in bytes.
    pub(super) node_window: u64,
    node_acked: Seq,
    requests: BTreeMap<u32, OpenRequest>,
    channels: BTreeMap<ChannelId, Channel>,
    /// Total bytes of deliveries up to each unacknowledged frame, and the one before.
    data: BTreeMap<u32, u64>,
    data_bytes: u64,
    data_limit: u64,
    /// Values of `data_bytes` at which a window above 0 was sent: then one frame may exceed the window.
    empty_at: BTreeSet<u64>,
    pub(super) delivered: u64,
    /// Reason of the last GOAWAY.
    redirect: Option<u16>,
}

impl Received {
    pub(super) fn new() -> Self {
        Self {
            inbound: Inbound::new(Direction::ToClient),
            unchecked: false,
            must_close: false,
            hello_sent: false,
            welcomed: false,
            offered: Features::NONE,
            system: SystemStart::None,
            compact: false,
            bye: false,
            is_ending: false,
            unit: WindowUnit::SMALLEST,
            last: Seq(0),
            acked: Seq(0),
            node_window: 0,
            node_acked: Seq(0),
            requests: BTreeMap::new(),
            channels: BTreeMap::new(),
            data: BTreeMap::from([(0, 0)]),
            data_bytes: 0,
            data_limit: 0,
            empty_at: BTreeSet::new(),
            delivered: 0,
            redirect: None,
        }
    }

    /// Records that a frame with `ack` and `window` was sent.
    pub(super) fn update_limit(&mut self, ack: Seq, window: u16) {
        let Some(base) = self.data.get(&ack.0).copied() else { return };
        self.data_limit = self.data_limit.max(base + u64::from(self.unit.bytes(window)));
        if window > 0 {
            self.empty_at.insert(base);
        }
        self.data = self.data.split_off(&ack.0);
    }

    pub(super) fn request(&mut self, seq: Seq, request: Request) {
        if let Request::Unsubscribe(ended) = request {
            for open in self.requests.values_mut() {
                let same = matches!(&open.request, Request::Subscribe { subscription, .. } if *subscription == ended);
                open.abandoned |= same;
            }
            for channel in self.channels.values_mut().filter(|channel| channel.subscription == ended) {
                channel.leaving = true;
            }
        }
        self.requests
            .insert(seq.0, OpenRequest { request, answered: false, abandoned: false, has_receipt: false });
    }

    /// Whether an answer could belong to an earlier subscription with this id.
    pub(super) fn abandoned(&self, id: SubscriptionId) -> bool {
        self.requests.values().any(|open| {
            open.abandoned
                && matches!(open.request, Request::Subscribe { subscription, .. } if subscription == id)
        })
    }

    pub(super) fn publish_bytes(&self) -> u64 {
        let bytes =
            |open: &OpenRequest| if let Request::Publish { bytes, .. } = open.request { bytes } else { 0 };
        self.requests.values().map(bytes).sum()
    }

    /// The cursor of a subscription to `text`.
    pub(super) fn last_of(&self, text: &str) -> Option<Position> {
        self.channels.values().find(|channel| channel.text == text).map(|channel| channel.cursor)
    }

    /// Checks bytes that the shard staged at `made`.
    pub(super) fn receive(&mut self, bytes: &[u8], history: &mut History, made: Time) -> Check {
        let mut inbound = std::mem::replace(&mut self.inbound, Inbound::new(Direction::ToClient));
        inbound.push(bytes);
        let result = loop {
            match inbound.next_frame() {
                Ok(Some(frame)) => {
                    let compact = matches!(frame.payload,
                        Payload::Welcome(welcome) if welcome.features.has(Features::COMPACT));
                    if let Err(error) = self.frame(&frame, history, made) {
                        break Err(error);
                    }
                    if compact {
                        inbound.agree_compact();
                    }
                }
                Ok(None) => break Ok(()),
                Err(error) => break Err(format!("P9: invalid frame: {error}")),
            }
        };
        self.inbound = inbound;
        result
    }

    fn frame(&mut self, frame: &Frame<'_>, history: &mut History, made: Time) -> Check {
        let header = &frame.header;
        if self.bye {
            return Err(format!("{:?} came after BYE", header.frame_type));
        }
        flow::in_order(self.last, header).map_err(|error| format!("{error}"))?;
        self.last = header.seq;
        self.check_window(frame)?;
        self.bye = header.frame_type == FrameType::Bye;
        if self.unchecked || self.bye {
            return Ok(());
        }
        if self.welcomed == (header.frame_type == FrameType::Welcome) {
            return Err(format!("{:?} with welcomed {}", header.frame_type, self.welcomed));
        }
        match frame.payload {
            Payload::Welcome(welcome) => {
                if welcome.features != self.offered || welcome.generation.0 != GENERATION {
                    return Err(format!("{welcome:?}, but {:?} was offered", self.offered));
                }
                self.welcomed = true;
                self.compact = welcome.features.has(Features::COMPACT);
            }
            Payload::Error(refusal) => {
                self.refused(refusal.ref_seq, header.ack_seq, refusal.code, refusal.outcome)?
            }
            Payload::Subscribed(subscribed) => self.subscribed(&subscribed, history)?,
            Payload::Gap(gap) => self.gap(gap, history, made)?,
            Payload::Delivery(delivery) => self.delivery(&delivery, history, made)?,
            Payload::Receipts(receipts) => {
                for receipt in receipts.iter() {
                    self.receipt(&receipt, history)?;
                }
            }
            Payload::Results(results) => self.results(&results, header.ack_seq, history)?,
            Payload::Heartbeat | Payload::Ack => {}
            Payload::GoAway(go_away) => self.go_away(&go_away)?,
            Payload::WindowUpdate
            | Payload::Publish(_)
            | Payload::Hello(_)
            | Payload::Subscribe(_)
            | Payload::Unsubscribe(_)
            | Payload::Reject(_)
            | Payload::Ping
            | Payload::Token(_)
            | Payload::Authorized(_)
            | Payload::Bye(_) => return Err(format!("{:?} from a shard", header.frame_type)),
        }
        self.acknowledged(header)
    }

    fn go_away(&mut self, go_away: &GoAway<'_>) -> Check {
        let isolated = go_away.reason == GoAwayReason::Isolated as u16;
        if !isolated && go_away.reason != GoAwayReason::Withdrawn as u16 {
            return Err(format!("unexpected {go_away:?}"));
        }
        let named = go_away.addresses.iter().count() == if isolated { 2 } else { 0 };
        if !named || go_away.retry_after_ms > go_away.deadline_ms {
            return Err(format!("{go_away:?} differs from the command"));
        }
        self.redirect = Some(go_away.reason);
        Ok(())
    }

    /// R8: the client is redirected exactly if the node is isolated.
    pub(super) fn check_redirect(&self, isolated: bool) -> Check {
        let redirected = self.redirect == Some(GoAwayReason::Isolated as u16);
        if redirected == isolated {
            Ok(())
        } else {
            Err(format!("R8: isolated {isolated}, last GOAWAY {:?}", self.redirect))
        }
    }

    /// P7: bytes in flight stay within the window, except for a single frame.
    fn check_window(&mut self, frame: &Frame<'_>) -> Check {
        let before = self.data_bytes;
        if frame.header.frame_type == FrameType::Data {
            self.data_bytes += u64::from(flow::credit(frame.header.len.into()));
        }
        if frame.header.frame_type.sequenced() {
            self.data.insert(self.last.0, self.data_bytes);
        }
        if self.unchecked {
            return Ok(());
        }
        if self.data_bytes > before && self.data_bytes > self.data_limit && !self.empty_at.contains(&before) {
            return Err(format!("P7: {} bytes in flight, {} allowed", self.data_bytes, self.data_limit));
        }
        Ok(())
    }
}
