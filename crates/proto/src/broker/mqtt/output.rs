//! Output: writes the replies of a connection, then its deliveries, and finally the packet that ends it.

use super::connection::{Connection, Terms};
use super::deliveries::Deliveries;
use super::replies::Content;
use super::{Buffers, Mqtt, reasons};
use crate::broker::base::body::UnsentBody;
use crate::broker::base::stats::Stat;
use crate::broker::base::work;
use crate::broker::clients::{CloseDetail, Phase};
use crate::broker::subscription::delivery::Stop;
use crate::broker::subscription::merge::Merge;
use crate::broker::subscription::outgoing::Outgoing;
use crate::ids::ConnectionId;
use crate::time::Time;
use multibeam_wire::CloseCode;
use multibeam_wire::mqtt::{self, Ack, AckKind, Properties, Property, Value, Version};
use tracing::debug;

/// An upper bound for a CONNACK or DISCONNECT without its properties.
const END_PACKET_BYTES: usize = 8;

/// A connection whose output is being written.
struct Writer<'a> {
    connection: &'a mut Connection,
    buffers: &'a mut Buffers,
    merge: &'a mut Merge,
    from: Outgoing<'a>,
    out: &'a mut Vec<u8>,
    limits: Limits,
}

/// Where the output of a connection ends in this turn.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    /// The length of the buffer.
    pub(super) end: usize,
    /// The work of the turn.
    pub(super) work_max: u64,
}

impl Mqtt<'_> {
    /// Appends the output of a connection to `out`, and returns its length. The output counts as sent from
    /// then on. It exceeds `bytes_max` by at most one message with its gaps, or the head of a large one. The
    /// connection is closed if it is too slow for a class that disconnects such subscribers.
    pub(crate) fn stage(
        &mut self,
        id: ConnectionId,
        bytes_max: usize,
        out: &mut Vec<u8>,
        now: Time,
    ) -> usize {
        self.follow_switches(id);
        let start = out.len();
        let limits = Limits { end: start + bytes_max, work_max: self.broker.turn().end_of_share() };
        let was_large = self.state[id.slot].unsent().is_some();
        let mut writer = Writer {
            connection: &mut self.state.connections[id.slot],
            buffers: &mut self.state.buffers,
            merge: &mut self.state.merge,
            from: self.broker.outgoing(id, now),
            out,
            limits,
        };
        let is_too_slow = writer.write() == Stop::TooSlow;
        self.broker.turn().work += work::of_bytes(out.len() - start);
        // The broker notes what a member of a group was sent, and frees what finished requests have held.
        self.broker.end_output(id, now);
        let unsent = self.state[id.slot].unsent();
        // The client can't acknowledge a large message before its end, and its user pays for the body until
        // then.
        if was_large || unsent.is_some() {
            self.broker.note_piece_sent(id, now);
            self.broker.set_unsent_body(id, unsent.map(UnsentBody::whole));
        }
        if is_too_slow {
            debug!(client = ?id, "closing an mqtt connection that reads too slowly");
            self.broker.turn().stats.add(Stat::TooSlow, 1);
            self.broker.close(id, CloseCode::TooSlow);
        }
        // Writing may have moved cursors or asked for a save, and has changed the memory in use.
        self.settle(id, now);
        // The input may have waited for the replies that were just written.
        self.resume_if_possible(id);
        out.len() - start
    }
}

impl Writer<'_> {
    /// Writes the rest of a large message, the replies, the PUBRELs and the deliveries, in this order.
    ///
    /// A closing connection gets its last packet in place of PUBRELs and deliveries. The result says why the
    /// output has stopped: [`Stop::Exhausted`] if nothing more can be written now, [`Stop::Full`] at the
    /// limits of this turn, or any reason for which the deliveries have stopped.
    fn write(&mut self) -> Stop {
        let phase = self.from.client().phase();
        if self.connection.is_ended || matches!(phase, Phase::Connecting | Phase::Ending) {
            return Stop::Exhausted;
        }
        self.write_unsent();
        if self.out.len() >= self.limits.end {
            return Stop::Full;
        }
        let version = self.connection.terms.version;
        let saved = self.connection.ownership.saved();
        while let Some(content) = self.connection.replies.pop(saved) {
            self.from.turn_mut().work += 1;
            match content {
                Content::Ack(ack) | Content::Receiving { ack, .. } => ack.encode(version, self.out),
                Content::PingResp => mqtt::Packet::PingResp.encode(version, self.out),
                Content::Encoded { packet, .. } => self.out.extend_from_slice(&packet),
            }
            if self.out.len() >= self.limits.end {
                return Stop::Full;
            }
        }
        if let Phase::Closing(code) = phase {
            self.write_end(code);
        } else if self.connection.is_acknowledged {
            for packet_id in self.connection.session.in_flight.release(saved) {
                Ack::new(AckKind::PubRel, packet_id).encode(version, self.out);
            }
            if self.connection.may_deliver(self.from.client()) {
                return self.write_deliveries();
            }
        }
        Stop::Exhausted
    }

    /// Continues the payload of a large message until it is complete or the output is full.
    fn write_unsent(&mut self) {
        let Some(extras) = &mut self.connection.extras else { return };
        if let Some(unsent) = &mut extras.unsent {
            self.out.extend_from_slice(unsent.take_piece(self.limits.end.saturating_sub(self.out.len())));
        }
        extras.unsent.take_if(|unsent| unsent.rest().is_empty());
    }

    /// Writes the CONNACK that refuses the connection, or the DISCONNECT that ends it.
    ///
    /// In some cases there is no such packet, and the socket is only closed: after the client's own
    /// DISCONNECT, in an accepted connection of MQTT 3, and for a refusal that the client should retry.
    fn write_end(&mut self, code: CloseCode) {
        let Connection { terms: Terms { version, .. }, close_reason, is_acknowledged, .. } = *self.connection;
        let mut text = Vec::new();
        // The reason code is enough for a client with a bug, or one that is replaced.
        if !matches!(code, CloseCode::BadMqtt | CloseCode::TakenOver | CloseCode::HeartbeatTimeout)
            && let Some(CloseDetail::Text(detail)) = self.from.close_detail()
        {
            Property::ReasonString.put(Value::Text(detail), &mut text);
        }
        // The text is left out if the packet would exceed the limit that the client has stated.
        let fits = text.len() + END_PACKET_BYTES <= self.connection.terms.packet_bytes_max as usize;
        let properties = Properties::from_encoded(if fits { &text } else { &[] });
        let last = if is_acknowledged {
            // In MQTT 3, only a client may send DISCONNECT.
            let reason = reasons::of_close(code, close_reason).filter(|_| version == Version::V5);
            reason.map(|reason| mqtt::Packet::Disconnect { reason, properties })
        } else {
            let reason = reasons::of_refusal(code, close_reason, version);
            reason.map(|reason| mqtt::Packet::ConnAck { is_session_present: false, reason, properties })
        };
        if let Some(packet) = last {
            packet.encode(version, self.out);
        }
        self.connection.is_ended = true;
    }

    /// Writes the messages and gaps of the subscriptions that have some, and returns why it has stopped.
    fn write_deliveries(&mut self) -> Stop {
        let mut deliveries = Deliveries::new(self.connection, self.buffers, self.out, self.limits);
        let stop = self.merge.deliver(&mut self.from, &mut deliveries);
        deliveries.give_up_shared(&mut self.from, stop == Stop::Exhausted);
        self.from.count(Stat::WindowFull, deliveries.has_refused().into());
        let has_freed = deliveries.has_freed();
        // The last message may be a large one, of which only the head is written.
        self.write_unsent();
        // Without this mark, the connection would want to send in every turn until its acknowledgement or
        // save comes. A packet that was given up may have made space, so that calls for another attempt.
        let is_blocked = stop == Stop::Blocked && !has_freed;
        self.connection.blocked_to = self.from.client().last_pending().filter(|_| is_blocked);
        stop
    }
}
