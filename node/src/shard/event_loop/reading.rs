//! Reads sockets into a shared scratch buffer and passes the bytes to sessions. Partial frames are copied out of it.

use super::Loop;
use super::connections::{Connection, Flags};
use super::partial_frames::{PartialId, Progress};
use super::transporting;
use crate::shard::close::CloseReason;
use crate::shard::kernel::{Errno, Kernel, Read};
use multibeam_proto::ClientAddress;
use multibeam_proto::mutations::{self, Mutation};
use multibeam_proto::{Received, Stat, Time};
use multibeam_wire::mqtt;
use std::ops::{ControlFlow, Range};

/// Whether to go on reading from a connection in this turn.
enum Visit {
    More,
    Over,
}

impl<K: Kernel> Loop<K> {
    /// Reads from the connections that are queued now, with one share of the turn for each user. Those queued meanwhile wait for the
    /// next turn, as do all once the turn is full.
    pub(super) fn read(&mut self, now: Time) {
        self.readers.begin_round(self.shard.turn_work(), self.shard.config().connection_work_max);
        while !self.shard.is_turn_full() {
            let Some(slot) = self.readers.next(self.shard.turn_work(), |slot| self.shard.user_key(slot))
            else {
                return;
            };
            self.read_queued(slot, now);
        }
        self.readers.sort_by_user(|slot| self.shard.user_key(slot));
    }

    pub(super) fn read_queued(&mut self, slot: u32, now: Time) {
        // Without the flag the entry belongs to an earlier connection in this slot.
        if self.connections.at_mut(slot).is_some_and(|connection| connection.flags.take(Flags::READ_QUEUED)) {
            let before = self.shard.turn_work();
            let is_open = self.read_one(slot, now);
            // This comes first, because the account of a user ends with its last connection.
            self.shard.record_work(slot, self.shard.turn_work() - before);
            if is_open {
                self.refresh(slot, now);
            }
        }
    }

    /// Returns false if the connection is gone.
    fn read_one(&mut self, slot: u32, now: Time) -> bool {
        let mut budget = self.limits.read_budget;
        if self.connections.flags(slot).has(Flags::TRANSPORT) {
            budget = budget.min(transporting::READ_BYTES_MAX);
        }
        let flags = self.connections.flags(slot);
        let waits_for_address = flags.has(Flags::HANDSHAKING) && flags.has(Flags::PROXY_HEADER);
        loop {
            let knows_address = !self.connections.flags(slot).has(Flags::PROXY_HEADER);
            if (waits_for_address && knows_address) || self.shard.stalled(self.connections.id(slot)).is_some()
            {
                break;
            }
            if let Some(id) = self.connections.partial(slot).filter(|id| self.partial.is_ready(*id)) {
                self.shard.add_input_work(self.partial.bytes(id).len());
                self.hand_over(slot, 0, now);
                if !self.connections.is_open(slot) {
                    return false;
                }
                continue;
            }
            let flags = self.connections.flags(slot);
            if !flags.has(Flags::READABLE) || flags.has(Flags::ENDED) {
                break;
            }
            if budget == 0 {
                self.shard.stats().add(Stat::ReadsLimited, 1);
                if mutations::on(Mutation::NoRequeueAfterReadBudget) {
                    return false;
                }
                break;
            }
            match self.read_chunk(slot, &mut budget, now) {
                Visit::More => {}
                Visit::Over => break,
            }
            if !self.connections.is_open(slot) {
                return false;
            }
        }
        true
    }

    fn read_chunk(&mut self, slot: u32, budget: &mut usize, now: Time) -> Visit {
        let partial = self.connections.partial(slot).map_or(0, |id| self.partial.bytes(id).len());
        let chunk = self.limits.read_chunk.min(*budget);
        let Some(sock) = self.connections.sock(slot) else { return Visit::Over };
        // The read fits, because a partial frame is always shorter than a whole frame and the undecoded bytes of a
        // transport.
        let result = self.kernel.read(sock, &mut self.scratch[partial..partial + chunk]);
        let Some(connection) = self.connections.at_mut(slot) else { return Visit::Over };
        let flags = &mut connection.flags;
        match result {
            Ok(Read { bytes: 0, .. }) => {
                flags.set(Flags::ENDED);
                self.peer_ended(slot, now);
                Visit::Over
            }
            Ok(Read { bytes, drained }) => {
                *budget -= bytes;
                let over = drained && (!flags.has(Flags::ENDING) || mutations::on(Mutation::DrainedHidesEnd));
                if over {
                    flags.clear(Flags::READABLE);
                }
                if let Some(at) = connection.buffered.add(bytes, now) {
                    self.timers.set(slot, at);
                }
                self.shard.stats().add(Stat::BytesIn, bytes as u64);
                self.shard.add_input_work(bytes);
                self.hand_over(slot, bytes, now);
                if over { Visit::Over } else { Visit::More }
            }
            Err(Errno::Again) => {
                flags.clear(Flags::READABLE);
                Visit::Over
            }
            // Counts as a byte, so that repeated interruptions use up the budget.
            Err(Errno::Interrupted) => {
                *budget -= 1;
                if mutations::on(Mutation::InterruptedAsAgain) {
                    flags.clear(Flags::READABLE);
                }
                self.shard.stats().add(Stat::Interrupted, 1);
                Visit::More
            }
            // A stream is broken after any other error.
            Err(
                Errno::Reset
                | Errno::Pipe
                | Errno::Aborted
                | Errno::OutOfBuffers
                | Errno::OutOfDescriptors
                | Errno::Other(_),
            ) => {
                self.close(slot, CloseReason::PeerReset, false);
                Visit::Over
            }
        }
    }

    /// Handles the partial frame and `count` new bytes. In the scratch buffer, the new bytes follow a gap for the
    /// partial frame.
    fn hand_over(&mut self, slot: u32, mut count: usize, now: Time) {
        let Some(connection) = self.connections.at_mut(slot) else { return };
        if connection.closing().is_some()
            && let Some(closing) = connection.closing_mut()
        {
            closing.discarded += count;
        }
        let mut partial = connection.partial();
        let flags = connection.flags;
        if self.shard.closing(self.connections.id(slot)).is_some() {
            return self.discard_partial(slot);
        }
        if flags.has(Flags::OPENING) {
            let start = partial.map_or(&[][..], |id| self.partial.bytes(id));
            self.scratch[..start.len()].copy_from_slice(start);
            let start = start.len();
            let end = start + count;
            match self.choose_transport(slot, end, now) {
                ControlFlow::Break(received) => return self.keep(slot, partial, start..end, 0, received),
                ControlFlow::Continue(header) => {
                    self.discard_partial(slot);
                    self.scratch.copy_within(header..end, 0);
                    partial = None;
                    count = end - header;
                }
            }
        }
        self.receive(slot, partial, count, now);
    }

    /// Passes input through the transport, if there is one, and to the session.
    fn receive(&mut self, slot: u32, partial: Option<PartialId>, count: usize, now: Time) {
        let Progress { held, needed } =
            partial.map_or_else(Progress::default, |id| self.partial.progress(id));
        let mut held = held as usize;
        let needed = needed as usize;
        let start = partial.map_or(0, |id| self.partial.bytes(id).len()) - held;
        // Before its first byte, the protocol is not known. A whole CONNECT of MQTT can be shorter than a native header.
        let needed = if start == 0 { needed.min(1) } else { needed };
        let mut end = start + count;
        let has_transport = self.connections.flags(slot).has(Flags::TRANSPORT);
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
        let received = if end < needed {
            Received { used: 0, needed }
        } else {
            if let Some(id) = partial {
                self.scratch[..start].copy_from_slice(&self.partial.bytes(id)[..start]);
            }
            let id = self.connections.id(slot);
            let input = &self.scratch[..end];
            if has_transport
                && input.first().copied().is_some_and(mqtt::is_first_byte)
                && self.shard.awaits_hello(id)
            {
                self.shard.open_mqtt(id, input);
            }
            self.shard.received(id, input, now)
        };
        if received.used < end && mutations::on(Mutation::HeldInputDropped) {
            held = 0;
        }
        self.keep(slot, partial, start..end, held, received);
        if has_transport {
            self.close_if_ended(slot);
        }
    }

    /// Stores the unused bytes of the scratch buffer as a partial frame: those up to the end of `new`, and the `held`
    /// ones after them.
    fn keep(
        &mut self,
        slot: u32,
        partial: Option<PartialId>,
        new: Range<usize>,
        held: usize,
        received: Received,
    ) {
        // The session can't handle bytes that the transport has not decoded.
        let needed = received.needed.max((received.used == new.end).into());
        let end = new.end + held;
        let progress = Progress { held: held as u32, needed: needed as u32 };
        let before = self.partial.reserved();
        match partial {
            Some(id) if received.used == 0 && end > 0 => {
                self.partial.append(id, &self.scratch[new.start..end], progress)
            }
            Some(_) | None => self.store_partial(slot, received.used..end, progress),
        }
        self.charge_partial(slot, before);
    }

    /// Replaces the connection's partial frame with a range of the scratch buffer.
    fn store_partial(&mut self, slot: u32, rest: Range<usize>, progress: Progress) {
        let Some(connection) = self.connections.at_mut(slot) else { return };
        if let Some(id) = connection.take_partial() {
            self.partial.remove(id);
        }
        // An idle connection owns no buffer.
        if !rest.is_empty() {
            connection.set_partial(self.partial.insert(&self.scratch[rest], progress));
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

    /// Charges the change of a connection's partial frame to its user. All partial frames had `before` bytes before that change.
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

    fn peer_ended(&mut self, slot: u32, now: Time) {
        let id = self.connections.id(slot);
        self.discard_partial(slot);
        self.shard.peer_ended(id, now);
        let output = !self.connections.tail(slot).is_empty() || self.shard.wants_to_send(id);
        if output {
            self.shard.stats().add(Stat::HalfClosed, 1);
        }
        if mutations::on(Mutation::EndCutsOutput) {
            self.close(slot, CloseReason::PeerEnded, false);
        }
    }
}
