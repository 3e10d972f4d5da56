//! Reads sockets into a shared scratch buffer and passes the bytes to sessions. Partial frames are copied out
//! of it.
//!
//! The input that a session has not handled yet is kept as a partial frame. A read leaves a gap for it at the
//! start of the scratch buffer, and it is copied there only once the session can go on. With a transport such
//! as TLS, its last bytes may not be decoded yet (`held`).
//!
//! ```text
//!  scratch:  │ decoded part of the partial frame │ held bytes │ new bytes │
//! ```

use super::closing::CloseMode;
use super::connections::{Connection, Flags};
use super::partial_frames::{DecodeState, PartialId};
use super::{Loop, transporting};
use crate::shard::close::CloseReason;
use crate::shard::kernel::{Errno, Kernel, Read};
use multibeam_broker::stats::Stat;
use multibeam_model::Time;
use multibeam_model::identity::ClientAddress;
use multibeam_shard::Received;
use std::ops::{ControlFlow, Range};
use tracing::debug;

/// Whether to go on reading from a connection in this turn.
enum Visit {
    More,
    Over,
}

/// What a connection needs after it has been read in a turn.
#[derive(PartialEq, Eq)]
enum AfterRead {
    /// Its queues and its deadline have to be updated. That also queues it again if input is left.
    Refresh,
    /// Handling its input has freed the slot.
    Gone,
}

impl<K: Kernel> Loop<K> {
    /// Reads from the connections that are queued now, with one share of the turn for each user. Those queued
    /// meanwhile wait for the next turn, as do all once the turn is full.
    pub(super) fn read(&mut self, now: Time) {
        self.readers.begin_round(self.shard.turn_work(), self.shard.config().connection_work_max);
        while !self.shard.is_turn_full() {
            let Some(slot) = self.readers.next(self.shard.turn_work(), |slot| self.shard.user_key(slot))
            else {
                return;
            };
            self.read_queued(slot, now);
        }
        // The turn was full before the round ended. Serving the rest by user keeps a user with many
        // connections from filling the next turns too.
        self.readers.sort_by_user(|slot| self.shard.user_key(slot));
    }

    /// Reads from a connection that was taken from a queue, and charges the work to its user.
    pub(super) fn read_queued(&mut self, slot: u32, now: Time) {
        // Without the flag the entry belongs to an earlier connection in this slot.
        if self.connections.at_mut(slot).is_some_and(|connection| connection.flags.take(Flags::READ_QUEUED)) {
            let before = self.shard.turn_work();
            let after_read = self.read_one(slot, now);
            // This comes first, because the account of a user ends with its last connection.
            self.shard.record_work(slot, self.shard.turn_work() - before);
            if after_read == AfterRead::Refresh {
                self.refresh(slot, now);
            }
        }
    }

    /// Reads and handles the input of a connection, until there is no more, its session stalls, or its budget
    /// for this turn is used up.
    fn read_one(&mut self, slot: u32, now: Time) -> AfterRead {
        let mut budget = self.limits.read_budget;
        if self.connections.flags(slot).contains(Flags::TRANSPORT) {
            budget = budget.min(transporting::READ_BYTES_MAX);
        }
        let flags = self.connections.flags(slot);
        let waits_for_address = flags.contains(Flags::HANDSHAKING) && flags.contains(Flags::PROXY_HEADER);
        loop {
            // Once the PROXY header has named the client, its handshake has to wait in the queue of that
            // address.
            let knows_address = !self.connections.flags(slot).contains(Flags::PROXY_HEADER);
            if (waits_for_address && knows_address) || self.shard.stalled(self.connections.id(slot)).is_some()
            {
                break;
            }
            // Input that a stalled session has left comes before any new bytes.
            if let Some(id) = self.connections.partial(slot).filter(|id| self.partial.is_ready(*id)) {
                self.shard.add_input_work(self.partial.bytes(id).len());
                let new_bytes = 0;
                self.handle_input(slot, new_bytes, now);
                if !self.connections.is_open(slot) {
                    return AfterRead::Gone;
                }
                continue;
            }
            let flags = self.connections.flags(slot);
            if !flags.contains(Flags::READABLE) || flags.contains(Flags::ENDED) {
                break;
            }
            if budget == 0 {
                self.shard.stats().add(Stat::ReadsLimited, 1);
                // No further edge will report the remaining input. `READABLE` stays set, so the refresh
                // queues the connection again.
                break;
            }
            match self.read_chunk(slot, &mut budget, now) {
                Visit::More => {}
                Visit::Over => break,
            }
            if !self.connections.is_open(slot) {
                return AfterRead::Gone;
            }
        }
        AfterRead::Refresh
    }

    /// Reads from the socket once, subtracts the bytes from `budget`, and handles them.
    fn read_chunk(&mut self, slot: u32, budget: &mut usize, now: Time) -> Visit {
        let partial = self.connections.partial(slot).map_or(0, |id| self.partial.bytes(id).len());
        let chunk = self.limits.read_chunk.min(*budget);
        let Some(sock) = self.connections.sock(slot) else { return Visit::Over };
        // The read fits, because a partial frame is always shorter than a whole frame and the undecoded bytes
        // of a transport.
        let result = self.kernel.read(sock, &mut self.scratch[partial..partial + chunk]);
        let Some(connection) = self.connections.at_mut(slot) else { return Visit::Over };
        let flags = &mut connection.flags;
        match result {
            Ok(Read { bytes: 0, .. }) => {
                flags.insert(Flags::ENDED);
                self.peer_ended(slot, now);
                Visit::Over
            }
            Ok(Read { bytes, drained }) => {
                *budget -= bytes;
                // A drained socket saves the read that would return `Again`. But if an edge has already
                // reported the end of the stream, no other will follow, so the loop has to read up to that
                // end.
                let over = drained && !flags.contains(Flags::ENDING);
                if over {
                    flags.remove(Flags::READABLE);
                }
                if let Some(at) = connection.buffered.add(bytes, now) {
                    self.timers.set(slot, at);
                }
                self.shard.stats().add(Stat::BytesIn, bytes as u64);
                self.shard.add_input_work(bytes);
                self.handle_input(slot, bytes, now);
                if over { Visit::Over } else { Visit::More }
            }
            Err(Errno::Again) => {
                flags.remove(Flags::READABLE);
                Visit::Over
            }
            // No edge follows an interruption, so the socket stays readable. It counts as a byte, so that
            // repeated interruptions use up the budget.
            Err(Errno::Interrupted) => {
                *budget -= 1;
                self.shard.stats().add(Stat::Interrupted, 1);
                Visit::More
            }
            // A stream is broken after any other error.
            Err(
                error @ (Errno::Reset
                | Errno::Pipe
                | Errno::Aborted
                | Errno::OutOfBuffers
                | Errno::OutOfDescriptors
                | Errno::Other(_)),
            ) => {
                debug!(
                    shard = self.shard.id().0,
                    client = ?self.connections.id(slot),
                    ?error,
                    "a read has failed"
                );
                self.close(slot, CloseReason::PeerReset, CloseMode::Regular);
                Visit::Over
            }
        }
    }

    /// Handles the partial frame and `count` new bytes. In the scratch buffer, the new bytes follow a gap for
    /// the partial frame.
    fn handle_input(&mut self, slot: u32, mut count: usize, now: Time) {
        let Some(connection) = self.connections.at_mut(slot) else { return };
        // The count limits how much a closing client can make the node read. `closing_mut` would allocate for
        // an open connection, so it is called second.
        if connection.closing().is_some()
            && let Some(closing) = connection.closing_mut()
        {
            closing.discarded += count;
        }
        let mut partial = connection.partial();
        let flags = connection.flags;
        // The input of a closing connection is only read so that the close does not reset it.
        if self.shard.closing(self.connections.id(slot)).is_some() {
            return self.discard_partial(slot);
        }
        if flags.contains(Flags::OPENING) {
            // The transport is chosen by the first bytes of the connection, so they are needed in one piece.
            let earlier = partial.map_or(&[][..], |id| self.partial.bytes(id));
            self.scratch[..earlier.len()].copy_from_slice(earlier);
            let start = earlier.len();
            let end = start + count;
            match self.choose_transport(slot, end, now) {
                ControlFlow::Break(received) => {
                    // There is no transport yet that could hold bytes.
                    let held = 0;
                    return self.keep_unused(slot, partial, start..end, held, received);
                }
                ControlFlow::Continue(header) => {
                    // All bytes after the PROXY header count as new, since the transport has seen none of
                    // them.
                    self.discard_partial(slot);
                    self.scratch.copy_within(header..end, 0);
                    partial = None;
                    count = end - header;
                }
            }
        }
        self.receive(slot, partial, count, now);
    }

    /// Passes input through the transport, if there is one, and to the session. The input is the stored
    /// `partial` frame and `count` new bytes in the scratch buffer. What the session does not use becomes the
    /// next partial frame.
    fn receive(&mut self, slot: u32, partial: Option<PartialId>, count: usize, now: Time) {
        let DecodeState { held, needed } =
            partial.map_or_else(DecodeState::default, |id| self.partial.decode_state(id));
        let mut held = held as usize;
        let needed = needed as usize;
        let start = partial.map_or(0, |id| self.partial.bytes(id).len()) - held;
        // Before its first byte, the protocol is not known. A whole CONNECT of MQTT can be shorter than a
        // native header.
        let needed = if start == 0 { needed.min(1) } else { needed };
        let mut end = start + count;
        let has_transport = self.connections.flags(slot).contains(Flags::TRANSPORT);
        if has_transport {
            if let Some(id) = partial {
                self.scratch[start..start + held].copy_from_slice(&self.partial.bytes(id)[start..]);
            }
            if count > 0 {
                let decoded = self.decode(slot, start..end + held, now);
                end = start + decoded.frames;
                held = decoded.held;
            }
        }
        // While the frame is incomplete, its earlier bytes are not copied. Otherwise a frame that arrives in
        // many small pieces would take quadratic time.
        let received = if end < needed {
            Received { used: 0, needed }
        } else {
            if let Some(id) = partial {
                self.scratch[..start].copy_from_slice(&self.partial.bytes(id)[..start]);
            }
            let id = self.connections.id(slot);
            let input = &self.scratch[..end];
            // Inside TLS or WebSocket, only the first decoded bytes show the protocol.
            if has_transport && self.shard.awaits_hello(id) {
                self.shard.recognise_protocol(id, input);
            }
            self.shard.received(id, input, now)
        };
        self.keep_unused(slot, partial, start..end, held, received);
        if has_transport {
            self.close_if_ended(slot);
        }
    }

    /// Stores the unused bytes of the scratch buffer as a partial frame: those up to the end of `new`, and
    /// the `held` ones after them. `new` is the range of the session's bytes that `partial` does not have
    /// yet. `received` says how many bytes the session has used, and how many it needs to go on. The memory
    /// is charged to the user, which may close the session.
    fn keep_unused(
        &mut self,
        slot: u32,
        partial: Option<PartialId>,
        new: Range<usize>,
        held: usize,
        received: Received,
    ) {
        // The session can't handle bytes that the transport has not decoded. If only those are left, it needs
        // at least one more byte, or else the partial frame would count as ready for ever.
        let has_used_all = received.used == new.end;
        let needed = received.needed.max(usize::from(has_used_all));
        let end = new.end + held;
        let decode_state = DecodeState { held: held as u32, needed: needed as u32 };
        let before = self.partial.reserved();
        match partial {
            // The stored bytes are all still needed, and may not have been copied to the scratch buffer.
            Some(id) if received.used == 0 && end > 0 => {
                self.partial.append(id, &self.scratch[new.start..end], decode_state)
            }
            Some(_) | None => self.store_partial(slot, received.used..end, decode_state),
        }
        self.charge_partial(slot, before);
    }

    /// Replaces the connection's partial frame with a range of the scratch buffer.
    fn store_partial(&mut self, slot: u32, rest: Range<usize>, decode_state: DecodeState) {
        let Some(connection) = self.connections.at_mut(slot) else { return };
        if let Some(id) = connection.take_partial() {
            self.partial.remove(id);
        }
        // An idle connection owns no buffer.
        if !rest.is_empty() {
            connection.set_partial(self.partial.insert(&self.scratch[rest], decode_state));
        }
    }

    /// Discards the connection's partial frame.
    pub(super) fn discard_partial(&mut self, slot: u32) {
        if let Some(id) = self.connections.at_mut(slot).and_then(Connection::take_partial) {
            let before = self.partial.reserved();
            self.partial.remove(id);
            self.charge_partial(slot, before);
        }
    }

    /// Charges the change of a connection's partial frame to its user. All partial frames had `before` bytes
    /// before that change.
    #[inline]
    fn charge_partial(&mut self, slot: u32, before: usize) {
        let after = self.partial.reserved();
        if after != before {
            let released = before.saturating_sub(after);
            let charged = after.saturating_sub(before);
            self.shard.charge_buffers(self.connections.id(slot), released, charged);
        }
    }

    pub(super) fn client_address(&self, slot: u32) -> ClientAddress {
        self.shard.address(self.connections.id(slot))
    }

    /// Handles the end of the client's input. The connection stays open, because the client may still wait
    /// for the answers to its requests.
    fn peer_ended(&mut self, slot: u32, now: Time) {
        let id = self.connections.id(slot);
        self.discard_partial(slot);
        self.shard.peer_ended(id, now);
        let has_output = !self.connections.tail(slot).is_empty() || self.shard.wants_to_send(id);
        debug!(shard = self.shard.id().0, client = ?id, has_output, "the client has ended its input");
        if has_output {
            self.shard.stats().add(Stat::HalfClosed, 1);
        }
    }
}
