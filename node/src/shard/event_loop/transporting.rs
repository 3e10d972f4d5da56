//! Passes the bytes of connections with TLS, WebSocket, MQTT or server-sent events through their transports.
//!
//! Encoding can't be undone. So the frames of such a connection count as sent once they are encoded, and what
//! the socket does not accept waits in the `Tail`. That is why they are staged in smaller amounts.

use super::connections::Flags;
use super::{Loop, StagedSend};
use crate::shard::kernel::Kernel;
use multibeam_broker::stats::Stat;
use multibeam_model::Time;
use multibeam_shard::{Boundary, CloseFrame, Staging, StreamRules};
use multibeam_token::CertificateChain;
use multibeam_transport::tls::ClientCertificate;
use multibeam_transport::websocket::Subprotocol;
use multibeam_transport::{Decoded, End, EventRequest, Output};
use multibeam_wire::CloseCode;
use rustls::HandshakeKind;
use std::ops::Range;

/// Bytes that are staged for a connection at once: one TLS record, with the header of a WebSocket frame.
const STAGED_BYTES_MAX: usize = 16 * 1024 - 4;

/// A splice is this many times as long as the sends of plain connections, because it is not copied even if
/// the socket refuses it.
const SPLICE_FACTOR: usize = 2;

/// Bytes that are read from a connection in a turn: one full TLS record. If they are a thousand tiny records,
/// decoding takes about a third of a millisecond, which is a connection's share of a turn.
pub(super) const READ_BYTES_MAX: usize = 17 * 1024;

/// Buffers that all transports of a shard share.
#[derive(Debug, Default)]
pub(super) struct TransportBuffers {
    frames: Vec<u8>,
    answers: Vec<u8>,
    scratch: Vec<u8>,
}

impl<K: Kernel> Loop<K> {
    /// Decodes a range of the scratch buffer in place, and queues what the transport answers. It also tells
    /// the shard what the transport has learned about the client, such as its address or certificate.
    pub(super) fn decode(&mut self, slot: u32, input: Range<usize>, now: Time) -> Decoded {
        let Some(transport) = self.connections.transport(slot) else { return Decoded::default() };
        let TransportBuffers { answers, scratch, .. } = &mut self.buffers;
        answers.clear();
        let mut output = Output { bytes: answers, scratch };
        let mut decoded = transport.decode(&mut self.scratch[input], &self.transports, &mut output);
        if let Some(connection) = self.connections.at_mut(slot) {
            connection.tail.extend(answers);
            if decoded.handshake.is_some() {
                connection.flags.remove(Flags::HANDSHAKING);
            }
        }
        // Any client can send such a header, so it only counts if the connection is from a trusted proxy.
        if let Some(client) = decoded.forwarded_for
            && self.connections.flags(slot).contains(Flags::FORWARDED)
        {
            self.shard.set_address(self.connections.id(slot), client.into());
        }
        if let Some(cookie) = decoded.cookie.take() {
            self.shard.set_cookie(self.connections.id(slot), cookie);
        }
        if let Some(ClientCertificate { name, validity, authorities, serials }) = decoded.certificate.take() {
            let chain =
                CertificateChain { authorities, serials, expires_s: validity.until.try_into().unwrap_or(0) };
            self.shard.set_certificate(self.connections.id(slot), name, chain);
        }
        // A browser presents its certificate for any page, so a foreign page must not get the rights of its
        // user.
        if decoded.is_from_foreign_page {
            self.shard.discard_certificate(self.connections.id(slot));
        }
        if decoded.needs_own_token {
            self.shard.require_own_token(self.connections.id(slot));
        }
        // Its first byte is a length, so only the subprotocol tells this protocol from the others.
        if decoded.subprotocol == Some(Subprotocol::Centrifuge) {
            self.shard.open_centrifuge(self.connections.id(slot));
        }
        // A ClientHello may fail only after its key exchange has begun.
        let has_failed = decoded.end.as_ref().is_some_and(|end| end.code == CloseCode::BadTls);
        self.shard.add_transport_work(decoded.pieces, decoded.handshake.is_some() || has_failed);
        let stats = self.shard.stats();
        stats.add(Stat::WebSockets, decoded.subprotocol.is_some().into());
        stats.add(Stat::TlsHandshakes, decoded.handshake.is_some().into());
        stats.add(Stat::TlsResumed, (decoded.handshake == Some(HandshakeKind::Resumed)).into());
        if let Some(end) = decoded.end.as_ref().filter(|end| end.code != CloseCode::Normal) {
            self.log_refusal(slot, end.code as u16, end.code.label(), &end.detail, now);
        }
        if let Some(EventRequest { takes_cookie, needs_token, refusal }) = decoded.event_request.take() {
            let id = self.connections.id(slot);
            self.shard.open_stream(id, StreamRules { takes_cookie, needs_token }, now);
            if let Some(End { code, detail }) = refusal {
                self.log_refusal(slot, code as u16, code.label(), &detail, now);
                self.shard.close_with(id, code, detail);
            }
        }
        decoded
    }

    /// Closes the session if the input of its transport has ended, and all frames before that were handled.
    pub(super) fn close_if_ended(&mut self, slot: u32) {
        let id = self.connections.id(slot);
        if let Some(code) = self.connections.transport(slot).and_then(|transport| transport.end())
            && self.shard.stalled(id).is_none()
        {
            self.shard.close(id, code);
        }
    }

    /// Stages output after the `tail` unsent bytes of the connection, and marks it as sent for the session,
    /// whatever the socket accepts.
    pub(super) fn stage_encoded(&mut self, slot: u32, tail: usize, now: Time) {
        let start = self.staged_bytes.len();
        let id = self.connections.id(slot);
        let bytes_max = self.limits.send_bytes.min(STAGED_BYTES_MAX).saturating_sub(tail);
        let splices_start = self.staged_splices.len();
        let mut uncopied = None;
        let mut uncopied_bytes = 0;
        // A `Tail` can refer to only one splice.
        if bytes_max > 0
            && self.connections.tail(slot).splice().is_none()
            && self.shard.wants_to_send(id)
            && let Some(transport) = self.connections.transport(slot)
        {
            let TransportBuffers { frames, scratch, .. } = &mut self.buffers;
            frames.clear();
            let first = self.staged_frames.len();
            let staging = Staging {
                bytes: frames,
                splices: &mut self.staged_splices,
                bytes_max,
                splice_bytes: if transport.is_plain() { SPLICE_FACTOR * self.limits.send_bytes } else { 0 },
                takes_range: true,
            };
            let staged = self.shard.stage(id, staging, &mut self.staged_frames, now);
            let stored = staged.range.as_ref().map_or(&[][..], |range| self.shard.range_bytes(range));
            let bytes = staged.bytes + stored.len();
            let ends_message = staged.boundary != Boundary::WithinMessage;
            let mut output = Output { bytes: &mut self.staged_bytes, scratch };
            if bytes > 0 {
                if transport.is_plain() {
                    transport.encode_header(bytes, ends_message, output.bytes);
                    let frames_at = output.bytes.len();
                    self.staged_splices[splices_start..].iter_mut().for_each(|splice| splice.at += frames_at);
                    output.bytes.extend_from_slice(frames);
                    uncopied = staged.range;
                    uncopied_bytes = bytes - frames.len();
                } else {
                    transport.encode([frames, stored], ends_message, &mut output);
                }
                self.shard.commit(id, bytes, &self.staged_frames[first..], now);
            }
            if let Some(code) = self.shard.closing(id).filter(|_| self.shard.bye_sent(id)) {
                match self.shard.close_frame(id, now) {
                    Some(CloseFrame { status, reason }) => {
                        transport.close_as(code, status, &reason, &mut output)
                    }
                    None => transport.close(code, &mut output),
                }
            }
        }
        let len = self.staged_bytes.len() - start + uncopied_bytes;
        if tail + len > 0 {
            self.sends.push(StagedSend {
                slot,
                bytes: start..self.staged_bytes.len(),
                splices: splices_start..self.staged_splices.len(),
                len,
                range: uncopied,
                // The frames are already marked as sent.
                frames: 0..0,
            });
        } else {
            // The transport may have dropped a BYE, and no send follows that would continue the close.
            self.unsent.push(slot);
        }
    }

    /// Keeps what the socket did not accept of the `Tail` and the encoded bytes, of which it has accepted
    /// `count`.
    pub(super) fn advance_encoded(&mut self, send: &StagedSend, count: usize) {
        let Some(connection) = self.connections.at_mut(send.slot) else { return };
        debug_assert!(connection.flags.contains(Flags::TRANSPORT));
        let mut taken = connection.tail.advance(count);
        if taken < send.len {
            for part in send.parts(&self.staged_bytes, &self.staged_splices, &self.shard) {
                let skipped = taken.min(part.bytes().len());
                connection.tail.extend_with(part, skipped);
                taken -= skipped;
            }
        }
        if connection.tail.is_empty()
            && let Some(transport) = self.connections.transport(send.slot)
        {
            transport.handle_flushed();
        }
    }
}
