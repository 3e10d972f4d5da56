//! Stages output for writable connections, sends it in batches, and marks what the sockets accepted as sent.
//!
//! Staging encodes output without changing the session. The session then advances by what the socket has
//! accepted. So a slow client needs no queue of bytes. Only the rest of a half-written frame is kept, in the
//! `Tail` of the connection.

use super::connections::Flags;
use super::tail::Part;
use super::{Loop, StagedSend};
use crate::config::LoopLimits;
use crate::shard::kernel::{Errno, Kernel, SEND_BATCH_MAX, Send};
use multibeam_broker::collections::scheduler::Scheduler;
use multibeam_broker::stats::Stat;
use multibeam_model::Time;
use multibeam_model::mutations::{self, Mutation};
use multibeam_shard::{Shard, Splice, Staging};
use smallvec::SmallVec;
use std::io::IoSlice;
use tracing::debug;

/// Ranges of a topic log up to this length are copied while they are in the CPU caches, from which the
/// earlier sends of the batch would evict them.
const COPIED_BYTES_MAX: usize = 256;

/// The sends of a large message are this many times as long as others, if the socket keeps up and what it
/// refuses need not be kept. Much of their cost is for each call, and not for each byte.
const LARGE_SEND_FACTOR: usize = 4;

/// One user's share of a round of output is one part in this many of the bytes that a turn may stage.
const USER_PART: usize = 4;

/// A connection may do much work for little output, such as for a page of history. Each unit of work beyond
/// one for each byte counts as this many staged bytes. With the default budgets, such work then takes at most
/// a third as long in a turn as input does.
const BYTES_PER_WORK: usize = 128;

/// Broadcasts get at least one part in this many of the sends and bytes of a turn.
const BROADCAST_PART: usize = 4;

/// The slots that are queued for sending. Those with nothing but broadcasts have a queue of their own, so
/// that other output overtakes them. A slot that gets other output while it waits there is in both queues.
#[derive(Debug, Default)]
pub(super) struct Writers {
    priority: Scheduler,
    broadcasts: Scheduler,
    /// The priority queue has used up the last turn, as it can with tiny budgets. The next turn begins with
    /// the broadcasts.
    are_broadcasts_starved: bool,
}

#[derive(Clone, Copy)]
enum Queue {
    Priority,
    Broadcasts,
}

impl Writers {
    /// Queues a slot that is not in the priority queue.
    #[inline]
    pub(super) fn push(&mut self, slot: u32, flags: &mut Flags, is_broadcast: bool) {
        let (queue, flag) = self.queue(if is_broadcast { Queue::Broadcasts } else { Queue::Priority });
        if !flags.contains(flag) {
            flags.insert(flag);
            queue.push(slot);
        }
    }

    pub(super) fn release_memory(&mut self) {
        self.priority.release_memory();
        self.broadcasts.release_memory();
    }

    pub(super) const fn len(&self) -> usize {
        self.priority.len() + self.broadcasts.len()
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// How many further slots broadcasts may add in the next turn.
    pub(super) fn capacity(&self, limits: &LoopLimits) -> usize {
        limits.send_budget.saturating_sub(self.len()).max(limits.send_budget.div_ceil(BROADCAST_PART))
    }

    #[inline]
    const fn queue(&mut self, queue: Queue) -> (&mut Scheduler, Flags) {
        match queue {
            Queue::Priority => (&mut self.priority, Flags::WRITE_QUEUED),
            Queue::Broadcasts => (&mut self.broadcasts, Flags::BROADCAST_QUEUED),
        }
    }
}

impl<K: Kernel> Loop<K> {
    /// Stages output for queued connections, within the budgets of a turn.
    pub(super) fn stage(&mut self, now: Time) {
        let sends_max = self.limits.send_budget;
        let bytes_max = self.limits.stage_bytes;
        self.staging_work_bytes = 0;
        if !self.writers.broadcasts.is_empty() {
            if !self.writers.are_broadcasts_starved {
                let priority_share = |budget: usize| budget - budget / BROADCAST_PART;
                self.stage_queue(Queue::Priority, priority_share(sends_max), priority_share(bytes_max), now);
            }
            self.writers.are_broadcasts_starved =
                self.sends.len() >= sends_max || self.budget_used() >= bytes_max;
            self.stage_queue(Queue::Broadcasts, sends_max, bytes_max, now);
        }
        // The priority queue also gets whatever the broadcasts have left.
        self.stage_queue(Queue::Priority, sends_max, bytes_max, now);
        self.shard.stats().add(Stat::SendsLimited, u64::from(!self.writers.is_empty()));
    }

    /// Stages output from one queue until the turn has this many sends or bytes. Much output is scheduled by
    /// user.
    fn stage_queue(&mut self, queue: Queue, sends_max: usize, bytes_max: usize, now: Time) {
        let mut bytes = 0;
        let share = (self.limits.stage_bytes / USER_PART) as u64;
        let mut is_in_round = false;
        while self.sends.len() < sends_max && self.budget_used() < bytes_max {
            let (slots, flag) = self.writers.queue(queue);
            if slots.is_empty() {
                return;
            }
            if !is_in_round {
                slots.begin_round(bytes, share);
            }
            let next = slots.next(bytes, |slot| self.shard.user_key(slot));
            // When a round is over and budget is left, the next one begins.
            is_in_round = next.is_some();
            if let Some(slot) = next {
                bytes += self.stage_and_measure(slot, flag, now) as u64;
            }
        }
    }

    /// How much of the turn's budget of bytes has been used.
    const fn budget_used(&self) -> usize {
        self.staged_bytes.len() + self.staging_work_bytes
    }

    /// Stages the output of one connection. Returns its length, plus any excess of work in bytes.
    #[inline]
    fn stage_and_measure(&mut self, slot: u32, queued: Flags, now: Time) -> usize {
        let sends_before = self.sends.len();
        let work_before = self.shard.turn_work();
        self.stage_one(slot, queued, now);
        let work = self.shard.turn_work() - work_before;
        let send = self.sends.get(sends_before);
        let bytes = send.map_or(0, |send| send.len);
        let excess = (work as usize).saturating_sub(bytes) * BYTES_PER_WORK;
        // The kernel takes as long for a splice as for staged bytes.
        self.staging_work_bytes += excess + send.map_or(0, StagedSend::spliced_bytes);
        bytes + excess
    }

    /// Stages the output of one connection. `queued` is the flag of the queue from which its slot was taken.
    #[inline]
    fn stage_one(&mut self, slot: u32, queued: Flags, now: Time) {
        // Without the flag, the entry belongs to an earlier connection in this slot, or the other queue has
        // served the connection.
        let Some(connection) =
            self.connections.at_mut(slot).filter(|connection| connection.flags.contains(queued))
        else {
            return;
        };
        // Clearing both flags voids the entry in the other queue, since a socket may be in a batch only once.
        connection.flags.remove(Flags::WRITE_QUEUED);
        connection.flags.remove(Flags::BROADCAST_QUEUED);
        if !connection.flags.contains(Flags::WRITABLE) {
            return;
        }
        let tail = connection.tail.len();
        let flags = connection.flags;
        // For a client that has timed out before its protocol was known, `mute_if_silent` sets a transport
        // that drops the BYE.
        if flags.contains(Flags::TRANSPORT) || (flags.contains(Flags::OPENING) && self.mute_if_silent(slot)) {
            return self.stage_encoded(slot, tail, now);
        }
        let bytes_start = self.staged_bytes.len();
        let frames_start = self.staged_frames.len();
        let splices_start = self.staged_splices.len();
        let mut range = None;
        let mut len = 0;
        if tail < self.limits.send_bytes {
            let id = self.connections.id(slot);
            let is_long = flags.contains(Flags::KEEPS_UP) && self.shard.needs(id).can_restage;
            let factor = if is_long { LARGE_SEND_FACTOR } else { 1 };
            let bytes_max = factor * self.limits.send_bytes - tail;
            let staging = Staging {
                bytes: &mut self.staged_bytes,
                splices: &mut self.staged_splices,
                bytes_max,
                splice_bytes: bytes_max,
                // Most sends have two buffers: the `Tail` and copied frames, or copied frames and a range.
                takes_range: tail == 0,
            };
            let output = self.shard.stage(id, staging, &mut self.staged_frames, now);
            range = output.range;
            len = output.bytes + range.map_or(0, |range| range.bytes);
            if let Some(short) = range.take_if(|range| range.bytes <= COPIED_BYTES_MAX) {
                self.staged_bytes.extend_from_slice(self.shard.range_bytes(&short));
            }
        }
        if tail + len > 0 {
            let bytes = bytes_start..self.staged_bytes.len();
            let splices = splices_start..self.staged_splices.len();
            let frames = frames_start..self.staged_frames.len();
            self.sends.push(StagedSend { slot, bytes, splices, len, range, frames });
        }
    }

    /// Sends the staged output. Session state changes only by what the sockets accepted.
    pub(super) fn send(&mut self, now: Time) {
        let sends = std::mem::take(&mut self.sends);
        for batch in sends.chunks(SEND_BATCH_MAX) {
            let mut entries: SmallVec<Send<'_, K::Sock>, SEND_BATCH_MAX> = SmallVec::new();
            for send in batch {
                let Some(sock) = self.connections.sock(send.slot) else {
                    unreachable!("staged for a closed slot")
                };
                let tail = self.connections.tail(send.slot);
                let bufs = if tail.is_empty() && send.splices.is_empty() {
                    let range = send.range.as_ref().map_or(&[][..], |range| self.shard.range_bytes(range));
                    SmallVec::from([&self.staged_bytes[send.bytes.clone()], range].map(IoSlice::new))
                } else {
                    let parts = send.parts(&self.staged_bytes, &self.staged_splices, &self.shard);
                    let slices = tail.slices().into_iter().chain(parts.map(Part::bytes));
                    slices.filter(|slice| !slice.is_empty()).map(IoSlice::new).collect()
                };
                let token = self.connections.token(send.slot);
                entries.push(Send { token, sock, bufs, done: None });
            }
            self.kernel.send(&mut entries);
            // The entries borrow the connections and the shard, so their results are copied before those are
            // changed.
            let done = entries.iter().map(|entry| {
                entry.done.unwrap_or_else(|| unreachable!("the kernel did not set the result of a send"))
            });
            let done: SmallVec<Result<usize, Errno>, SEND_BATCH_MAX> = done.collect();
            drop(entries);
            for (send, done) in batch.iter().zip(done) {
                self.handle_send_result(send, done, now);
            }
        }
        // This waits until after the sends, because a refresh may close a connection or queue it again.
        while let Some(slot) = self.unsent.pop() {
            self.refresh(slot, now);
        }
        self.sends = sends;
        self.sends.clear();
        self.staged_bytes.clear();
        // The last send of a turn may pass the limit, which would double the buffer for good.
        self.staged_bytes
            .shrink_to(self.limits.stage_bytes + (LARGE_SEND_FACTOR + 1) * self.limits.send_bytes);
        self.staged_splices.clear();
        self.staged_frames.clear();
    }

    /// Applies the result of one send, and queues the connection again if it has more to do.
    fn handle_send_result(&mut self, send: &StagedSend, done: Result<usize, Errno>, now: Time) {
        let slot = send.slot;
        let Some(connection) = self.connections.at_mut(slot) else { return };
        let has_transport = connection.flags.contains(Flags::TRANSPORT);
        match done {
            Ok(count) => {
                let total = connection.tail.len() + send.len;
                assert!((1..=total).contains(&count), "the kernel sent {count} of {total} bytes");
                connection.flags.remove(Flags::KEEPS_UP);
                if count == total && total >= self.limits.send_bytes {
                    connection.flags.insert(Flags::KEEPS_UP);
                }
                // What the socket has not accepted may wait in the `Tail`. After many bytes, a timer has the
                // socket's buffers measured and charged to the user.
                if let Some(at) = connection.buffered.add(total, now) {
                    self.timers.set(slot, at);
                }
                self.shard.stats().add(Stat::BytesOut, count as u64);
                let count = if mutations::on(Mutation::ShortWriteWhole) { total } else { count };
                if has_transport {
                    if connection.tail.splice().is_some() {
                        self.shard.splice_advanced(self.connections.id(slot), now);
                    }
                    self.advance_encoded(send, count);
                } else {
                    self.advance(send, count, now);
                }
            }
            Err(Errno::Again) => connection.flags.remove(Flags::WRITABLE),
            // No edge will follow, so the socket stays writable, and `refresh` queues it again.
            Err(Errno::Interrupted) => self.shard.stats().add(Stat::Interrupted, 1),
            // No edge will follow, so a timer is set.
            Err(Errno::OutOfBuffers) => {
                connection.flags.remove(Flags::WRITABLE);
                connection.set_retry_at(Some(now + self.limits.send_retry));
                debug!(
                    shard = self.shard.id().0,
                    client = ?self.connections.id(slot),
                    "delaying a send, because the system has no buffers"
                );
                self.shard.stats().add(Stat::OutOfBuffers, 1);
            }
            // Many sockets can break at once, so they are closed with the timers, which have a budget.
            Err(
                error @ (Errno::Reset
                | Errno::Pipe
                | Errno::Aborted
                | Errno::OutOfDescriptors
                | Errno::Other(_)),
            ) => {
                connection.flags.remove(Flags::WRITABLE);
                connection.flags.insert(Flags::BROKEN);
                self.due.push_back(slot);
                debug!(
                    shard = self.shard.id().0,
                    client = ?self.connections.id(slot),
                    ?error,
                    "a send has failed"
                );
                return;
            }
        }
        if has_transport && done.is_err() {
            // Encoded bytes can't be staged again, so all of them move to the `Tail`.
            let accepted_bytes = 0;
            self.advance_encoded(send, accepted_bytes);
        }
        self.refresh(slot, now);
    }

    /// Applies that the socket accepted `count` bytes of the `Tail` and the staged output, and keeps the rest
    /// of a half-written frame as the new `Tail`.
    fn advance(&mut self, send: &StagedSend, count: usize, now: Time) {
        let id = self.connections.id(send.slot);
        let Some(connection) = self.connections.at_mut(send.slot) else { return };
        let taken = connection.tail.advance(count);
        // The socket has accepted nothing of the staged output, which will be staged again.
        if !connection.tail.is_empty() {
            return;
        }
        let end = self.shard.commit(id, taken, &self.staged_frames[send.frames.clone()], now);
        // The frame that was cut counts as sent, so its rest is copied before the staged bytes are reused.
        if end > taken {
            let parts = send.parts(&self.staged_bytes, &self.staged_splices, &self.shard);
            let mut at = 0;
            for bytes in parts.map(Part::bytes) {
                let within = |index: usize| index.saturating_sub(at).min(bytes.len());
                connection.tail.extend(&bytes[within(taken)..within(end)]);
                at += bytes.len();
            }
        }
    }
}

impl StagedSend {
    fn spliced_bytes(&self) -> usize {
        self.len - self.bytes.len() - self.range.map_or(0, |range| range.bytes)
    }

    /// Its output in the order in which it is sent, given the buffers of the turn. Some parts may be empty.
    pub(super) fn parts<'a>(
        &self,
        bytes: &'a [u8],
        splices: &'a [Splice],
        shard: &'a Shard,
    ) -> impl Iterator<Item = Part<'a>> + use<'a> {
        let splices = &splices[self.splices.clone()];
        let mut start = self.bytes.start;
        let last = &bytes[splices.last().map_or(start, |splice| splice.at)..self.bytes.end];
        let range = self.range.as_ref().map_or(&[][..], |range| shard.range_bytes(range));
        let up_to_last = splices.iter().flat_map(move |splice| {
            let before = &bytes[std::mem::replace(&mut start, splice.at)..splice.at];
            [Part::Bytes(before), Part::Spliced(splice)]
        });
        up_to_last.chain([last, range].map(Part::Bytes))
    }
}
