//! Output: writes the replies of a connection, then its deliveries, and finally the packet that ends it.

use super::connection::{Connection, Terms};
use super::deliveries::Deliveries;
use super::replies::Content;
use super::{Mqtt, reasons};
use crate::driver::protocol::{Control, Encode};
use crate::driver::writer::Writer;
use multibeam_broker::clients::{CloseDetail, Phase};
use multibeam_broker::stats::Stat;
use multibeam_broker::subscription::delivery::Stop;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::CloseCode;
use multibeam_wire::mqtt::{self, Ack, AckKind, Properties, Property, Value, Version};

/// An upper bound for a CONNACK or DISCONNECT without its properties.
const END_PACKET_BYTES: usize = 8;

impl<'a> Encode<'a> for Mqtt<'a> {
    const HAS_ACKNOWLEDGEMENTS: bool = true;

    fn begin_output(&mut self, id: ConnectionId, _out: &mut Writer<'_>) {
        self.follow_switches(id);
    }

    /// Writes the replies, and then the PUBRELs of an open connection.
    fn write_control(&mut self, id: ConnectionId, out: &mut Writer<'_>) -> Control {
        let connection = &mut self.state.connections[id.slot];
        let version = connection.terms.version;
        let saved = connection.ownership.saved();
        while let Some(content) = connection.replies.pop(saved) {
            self.broker.turn().work += 1;
            match content {
                Content::Ack(ack) | Content::Receiving { ack, .. } => ack.encode(version, out.bytes),
                Content::PingResp => mqtt::Packet::PingResp.encode(version, out.bytes),
                Content::Encoded { packet, .. } => out.bytes.extend_from_slice(&packet),
            }
            if !out.has_capacity(self.broker.turn()) {
                return Control::EndsSend;
            }
        }
        if connection.is_acknowledged && self.broker.client(id).phase() == Phase::Open {
            for packet_id in connection.session.in_flight.release(saved) {
                Ack::new(AckKind::PubRel, packet_id).encode(version, out.bytes);
            }
        }
        Control::Empty
    }

    fn write_deliveries(&mut self, id: ConnectionId, out: &mut Writer<'_>) -> Stop {
        let connection = &mut self.state.connections[id.slot];
        let mut from = self.broker.outgoing(id, out.now);
        let mut deliveries = Deliveries::new(connection, &mut self.state.buffers, out);
        let stop = self.state.merge.deliver(&mut from, &mut deliveries);
        deliveries.give_up_shared(&mut from, stop == Stop::Exhausted);
        from.count(Stat::WindowFull, deliveries.has_refused().into());
        // Without `blocked_to`, the connection would want to send in every turn until its acknowledgement or
        // save comes. A packet that was given up may have made space, so that calls for another attempt.
        let is_blocked = stop == Stop::Blocked && !deliveries.has_freed();
        connection.blocked_to = from.client().last_pending().filter(|_| is_blocked);
        stop
    }

    /// Writes the CONNACK that refuses the connection, or the DISCONNECT that ends it.
    ///
    /// In some cases there is no such packet, and the socket is only closed: after the client's own
    /// DISCONNECT, in an accepted connection of MQTT 3, and for a refusal that the client should retry.
    fn write_close(&mut self, id: ConnectionId, code: CloseCode, out: &mut Writer<'_>) {
        let connection = &mut self.state.connections[id.slot];
        let Connection { terms: Terms { version, .. }, close_reason, is_acknowledged, .. } = **connection;
        let mut text = Vec::new();
        // The reason code is enough for a client with a bug, or one that is replaced.
        if !matches!(code, CloseCode::BadMqtt | CloseCode::TakenOver | CloseCode::HeartbeatTimeout)
            && let Some(CloseDetail::Text(detail)) = self.broker.outgoing(id, out.now).close_detail()
        {
            Property::ReasonString.put(Value::Text(detail), &mut text);
        }
        // The text is left out if the packet would exceed the limit that the client has stated.
        let fits = text.len() + END_PACKET_BYTES <= connection.terms.packet_bytes_max as usize;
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
            packet.encode(version, out.bytes);
        }
        connection.is_ended = true;
    }

    fn handle_sent(&mut self, id: ConnectionId, now: Time) {
        // Writing may have moved cursors or asked for a save, and has changed the memory in use.
        self.settle(id, now);
        // The input may have waited for the replies that were just written.
        self.resume_if_possible(id);
    }
}
