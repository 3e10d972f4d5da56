//! Messages of a topic log as encoded frames in one buffer.
//!
//! ```text
//!  entries      │ 17 │ 18 │ 21 │              offset, previous offset, arrival, start of the frame
//!  bytes  ░░░░░░│ frame 17 │ frame 18 │ frame 21 │
//!        evicted ▲start                          ▲end
//! ```
//!
//! Each frame is a delivery with a compact header that only contains its length, so it is the same for all
//! subscribers, and several frames can be sent as one slice. When the buffer is full and evicted frames take
//! a third of it, the others are moved to its start. So appending does not allocate after warm-up.

use crate::broker::base::entry::Ingress;
use crate::broker::base::prefetch::prefetch_bytes;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::{Delivery, Encoder, Offset, Payload, Position, Seq};
use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

/// Index entry of a message.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct IndexEntry {
    pub(crate) offset: Offset,
    /// Offset of the previous message, or the log start offset.
    pub(crate) prev: Offset,
    /// Start of the event loop iteration that received it from the publisher.
    pub(crate) ingress: Ingress,
    /// Time to live after `ingress`; 0 for no limit.
    ttl_ms: u32,
    /// Start of the frame, in bytes since the log's first frame, with wrap-around.
    at: u32,
}

impl IndexEntry {
    /// Time to live after `ingress`; 0 for no limit.
    pub(crate) fn ttl_ms(&self) -> u32 {
        self.ttl_ms
    }

    /// What is left of its time to live, if it has one.
    pub(crate) fn time_left(&self, now: Time) -> Option<Duration> {
        (self.ttl_ms > 0).then(|| self.ingress.at_age(Duration::from_millis(self.ttl_ms.into())).since(now))
    }

    pub(crate) fn expired(&self, now: Time) -> bool {
        self.ttl_ms > 0 && now >= self.ingress.at_age(Duration::from_millis(self.ttl_ms.into()))
    }
}

#[derive(Debug, Default)]
pub(crate) struct Frames {
    entries: VecDeque<IndexEntry>,
    bytes: Vec<u8>,
    /// Value of `at` for the first byte of `bytes`.
    base: u32,
    /// `at` of the first entry, or of the next one if there is none.
    start: u32,
    /// Copy of the last entry, if there is one. Saves a cache miss for subscriptions that are up to date.
    last: IndexEntry,
}

/// Size of an index entry.
pub(crate) const ENTRY_BYTES: usize = size_of::<IndexEntry>();

impl Frames {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn entry(&self, at: usize) -> Option<&IndexEntry> {
        if at + 1 == self.entries.len() { Some(&self.last) } else { self.entries.get(at) }
    }

    pub(crate) fn first(&self) -> Option<&IndexEntry> {
        self.entries.front()
    }

    /// Offset of the last message.
    pub(crate) fn last(&self) -> Option<Offset> {
        if self.is_empty() { None } else { Some(self.last.offset) }
    }

    /// Number of messages at or before `offset`.
    pub(crate) fn passed(&self, offset: Offset) -> usize {
        self.entries.partition_point(|entry| entry.offset <= offset)
    }

    /// Total length of the frames.
    pub(crate) fn frame_bytes(&self) -> usize {
        self.bytes.len() - self.byte_index(self.start)
    }

    /// Allocated bytes.
    pub(crate) fn memory(&self) -> usize {
        self.bytes.capacity() + self.entries.capacity() * ENTRY_BYTES
    }

    /// The part of [`Frames::memory`] that is in use.
    pub(crate) fn memory_used(&self) -> usize {
        self.frame_bytes() + self.entries.len() * ENTRY_BYTES
    }

    fn byte_index(&self, at: u32) -> usize {
        at.wrapping_sub(self.base) as usize
    }

    fn end(&self, at: usize) -> usize {
        self.entry(at + 1).map_or(self.bytes.len(), |next| self.byte_index(next.at))
    }

    /// Lengths of the frames from `at` on, up to the first gap or expired message.
    pub(crate) fn chain(&self, at: usize, now: Time) -> impl Iterator<Item = usize> {
        let mut entry = self.entry(at);
        let mut later = self.entries.range(self.len().min(at + 1)..);
        std::iter::from_fn(move || {
            let this = entry?;
            let next = later.next();
            entry = next.filter(|next| {
                next.prev == this.offset && (!next.expired(now) || mutations::on(Mutation::ExpiredDelivered))
            });
            Some(next.map_or(self.bytes.len(), |next| self.byte_index(next.at)) - self.byte_index(this.at))
        })
    }

    /// Length of the frame at `at`.
    #[inline]
    pub(crate) fn frame_len(&self, at: usize) -> usize {
        self.entry(at).map_or(0, |entry| self.end(at) - self.byte_index(entry.at))
    }

    /// The frames of a range of entries.
    pub(crate) fn slice(&self, range: Range<usize>) -> &[u8] {
        match self.entry(range.start) {
            Some(first) if !range.is_empty() => {
                &self.bytes[self.byte_index(first.at)..self.end(range.end - 1)]
            }
            Some(_) | None => &[],
        }
    }

    /// Whether evicted frames take so much space that the others are moved to the start of the buffer.
    fn is_worth_compacting(&self) -> bool {
        let dead = self.byte_index(self.start);
        dead > 0 && dead >= (self.bytes.len() - dead) / 2
    }

    /// Whether a frame of this length can be added without more memory.
    pub(crate) fn has_capacity(&self, frame_bytes: usize) -> bool {
        let used = if self.is_worth_compacting() { self.frame_bytes() } else { self.bytes.len() };
        used + frame_bytes <= self.bytes.capacity() && self.entries.len() < self.entries.capacity()
    }

    /// Prefetches the memory for the next message, and the entries that will be evicted for it.
    #[inline]
    pub(crate) fn prefetch_push(&self) {
        let last_bytes = self.bytes.len().saturating_sub(self.byte_index(self.last.at));
        prefetch_bytes(self.bytes.as_ptr_range().end, last_bytes);
        for entry in self.entries.front().into_iter().chain(self.entries.back()) {
            prefetch_bytes(entry, 2 * ENTRY_BYTES);
        }
    }

    /// Adds a message.
    pub(crate) fn push(&mut self, delivery: &Delivery<'_>, ingress: Ingress, ttl_ms: u32) {
        let Position { offset, .. } = delivery.position;
        // The header has one byte of type and up to three bytes of length.
        let frame_bytes_max = 4 + delivery.payload_bytes();
        let dead = self.byte_index(self.start);
        let live = self.bytes.len() - dead;
        if self.bytes.len() + frame_bytes_max > self.bytes.capacity() && self.is_worth_compacting() {
            self.bytes.copy_within(dead.., 0);
            self.bytes.truncate(live);
            self.base = self.base.wrapping_add(dead as u32);
        }
        let at = self.base.wrapping_add(self.bytes.len() as u32);
        // All header fields have their implied values, so that only the length is encoded.
        let mut encoder = Encoder::resume(Seq(0), Seq(0), 0);
        encoder.encode(&Payload::Delivery(*delivery), Seq(1), Seq(0), 0, &mut self.bytes);
        let entry = IndexEntry { offset, prev: delivery.prev, ingress, ttl_ms, at };
        self.last = entry;
        self.entries.push_back(entry);
    }

    /// Removes the oldest message.
    pub(crate) fn pop_front(&mut self) -> Option<IndexEntry> {
        let entry = self.entries.pop_front();
        if self.entries.is_empty() {
            self.base = self.base.wrapping_add(self.bytes.len() as u32);
            self.bytes.clear();
        }
        self.start = self.entries.front().map_or(self.base, |first| first.at);
        entry
    }

    /// Frees unused memory.
    pub(crate) fn shrink(&mut self) {
        let dead = self.byte_index(self.start);
        self.bytes.drain(..dead);
        self.base = self.base.wrapping_add(dead as u32);
        self.bytes.shrink_to_fit();
        self.entries.shrink_to_fit();
    }
}

/// A stored frame without header and channel; `rest` starts with the flags.
pub(crate) struct StoredFrame<'a> {
    pub(crate) rest: &'a [u8],
}

impl<'a> StoredFrame<'a> {
    /// Parses a frame written by [`Frames::push`].
    pub(crate) fn of(frame: &'a [u8]) -> Self {
        let header = 1 + varint_len(&frame[1..]);
        let channel = varint_len(&frame[header..]);
        Self { rest: &frame[header + channel..] }
    }
}

fn varint_len(bytes: &[u8]) -> usize {
    bytes.iter().take_while(|byte| **byte & 0x80 != 0).count() + 1
}

/// Payload length of a stored frame of `frame_bytes`.
pub(crate) const fn payload_bytes(frame_bytes: usize) -> usize {
    // The header has one byte of type and one to three bytes of length.
    if frame_bytes <= 0x7f + 2 {
        frame_bytes - 2
    } else if frame_bytes <= 0x3fff + 3 {
        frame_bytes - 3
    } else {
        frame_bytes - 4
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_wire::{ChannelId, Decoder, Direction, Metadata, Step};
    use proptest::prelude::*;

    #[test]
    fn chain_ends_before_a_gap_and_before_an_expired_message() {
        let mut frames = Frames::default();
        for (offset, prev, ttl_ms) in [(1, 0, 0), (3, 1, 0), (5, 4, 0), (6, 5, 2), (7, 6, 0)] {
            let position = Position::new(1, offset);
            let prev = Offset(prev);
            let body = &vec![0; offset as usize];
            let delivery = Delivery {
                channel: ChannelId(1),
                position,
                prev,
                skipped: false,
                topic: None,
                metadata: Metadata::default(),
                body,
            };
            frames.push(&delivery, Ingress::default(), ttl_ms);
        }
        for (range, now) in [(0..2, 0), (1..2, 0), (2..5, 1999), (2..3, 2000), (4..5, 2000), (5..5, 0)] {
            let lengths: Vec<_> = range.clone().map(|at| frames.frame_len(at)).collect();
            assert_eq!(
                frames.chain(range.start, Time(now)).collect::<Vec<_>>(),
                lengths,
                "{range:?} at {now}"
            );
        }
    }

    proptest! {
        #[test]
        fn agrees_with_a_queue(steps in proptest::collection::vec((0usize..400, 0usize..3), 1..200)) {
            let mut frames = Frames { base: u32::MAX - 3000, start: u32::MAX - 3000, ..Frames::default() };
            let mut queue = VecDeque::new();
            for (offset, (len, pops)) in (1u64..).zip(steps) {
                let body = vec![offset as u8; len * len / 7];
                let position = Position::new(3, offset);
                let prev = Offset(offset - 1);
                let delivery =
                    Delivery { channel: ChannelId(300), position, prev, skipped: false, topic: None, metadata: Metadata::default(), body: &body };
                frames.push(&delivery, Ingress::default(), 0);
                queue.push_back((offset, body.clone()));
                for _ in 0..pops {
                    prop_assert_eq!(frames.pop_front().map(|entry| entry.offset.0), queue.pop_front().map(|m| m.0));
                }
                if len % 5 == 0 {
                    frames.shrink();
                }
                prop_assert_eq!(frames.len(), queue.len());
                let mut bytes = frames.slice(0..frames.len());
                prop_assert_eq!(bytes.len(), frames.frame_bytes());
                let mut decoder = Decoder::new(Direction::ToClient);
                decoder.established();
                decoder.agree_compact();
                for (at, (offset, body)) in queue.iter().enumerate() {
                    let Ok(Step::Frame(frame, used)) = decoder.step(bytes) else { panic!("no frame") };
                    let Payload::Delivery(delivery) = frame.payload else { panic!("no delivery") };
                    prop_assert_eq!(delivery.position.offset.0, *offset);
                    prop_assert_eq!(delivery.body, &body[..]);
                    prop_assert_eq!(used, frames.frame_len(at));
                    prop_assert_eq!(payload_bytes(used), usize::from(frame.header.len));
                    let stored = StoredFrame::of(&bytes[..used]);
                    prop_assert_eq!(stored.rest.len(), delivery.payload_bytes() - 2);
                    bytes = &bytes[used..];
                }
            }
        }
    }
}
