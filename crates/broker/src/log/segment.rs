//! `Segment`: consecutive messages of a topic log as encoded frames in one buffer.
//!
//! ```text
//!  entries      │ 17 │ 18 │ 21 │              offset, previous offset, arrival, start of the frame
//!  bytes  ░░░░░░│ frame 17 │ frame 18 │ frame 21 │
//!        evicted ▲start                          ▲end
//! ```
//!
//! Each frame is a delivery with a compact header that only contains its length, so it is the same for all
//! subscribers, and several frames can be sent as one slice. When the buffer is full and evicted frames take
//! a third of it, the others are moved to its start. So a log with one segment does not allocate after
//! warm-up.
//!
//! A message that is too large for a frame has a segment of its own. Its frame has no body, and the segment
//! refers to the shared one instead.

use multibeam_model::Time;
use multibeam_model::body::SharedBody;
use multibeam_model::entry::Ingress;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::prefetch::prefetch_bytes;
use multibeam_wire::limits::TTL_MS_MAX;
use multibeam_wire::{Delivery, Offset, Position};
use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

/// Index entry of a message.
#[derive(Clone, Copy, Debug, Default)]
pub struct IndexEntry {
    pub(crate) offset: Offset,
    /// Offset of the previous message, or the log start offset.
    pub(crate) prev: Offset,
    /// Start of the event loop iteration that received it from the publisher.
    pub ingress: Ingress,
    /// [`IndexEntry::ttl_ms`] and [`IndexEntry::frame_start`] share one word, so that two entries fit into a
    /// cache line.
    ttl_and_start: u64,
}

/// The start of a frame is counted modulo 4 MiB, which is more than the buffer of a segment ever holds.
const START_BITS: u32 = 22;
const START_MASK: u32 = (1 << START_BITS) - 1;

const _: () = assert!(TTL_MS_MAX < 1 << (u64::BITS - START_BITS));

impl IndexEntry {
    /// Time to live after `ingress`; 0 for no limit.
    pub const fn ttl_ms(&self) -> u64 {
        self.ttl_and_start >> START_BITS
    }

    /// Start of the frame, in bytes since the log's first frame, with wrap-around.
    const fn frame_start(&self) -> u32 {
        self.ttl_and_start as u32 & START_MASK
    }

    /// When its publisher's node received it.
    pub(super) fn received_at(&self) -> Time {
        self.ingress.at_age(Duration::ZERO)
    }

    /// When its time to live is over, if it has one.
    pub(super) fn expires_at(&self) -> Option<Time> {
        (self.ttl_ms() > 0).then(|| self.ingress.at_age(Duration::from_millis(self.ttl_ms())))
    }

    /// What is left of its time to live, if it has one.
    pub fn time_left(&self, now: Time) -> Option<Duration> {
        self.expires_at().map(|at| at.since(now))
    }

    pub(crate) fn expired(&self, now: Time) -> bool {
        self.expires_at().is_some_and(|at| now >= at)
    }
}

/// Size of an index entry.
pub const ENTRY_BYTES: usize = size_of::<IndexEntry>();

#[derive(Debug, Default)]
pub(super) struct Segment {
    entries: VecDeque<IndexEntry>,
    bytes: Vec<u8>,
    /// The [`IndexEntry::frame_start`] that stands for the first byte of `bytes`.
    base: u32,
    /// The frame start of the first entry, or of the next one if there is none.
    start: u32,
    /// Copy of the last entry, if there is one. Saves a cache miss for subscriptions that are up to date.
    last: IndexEntry,
    /// The body of its only message, if that is large. It counts in full for each log that refers to it.
    large: Option<SharedBody>,
}

impl Segment {
    /// An empty segment with memory for these bytes of frames and this many entries.
    pub(super) fn with_capacity(bytes: usize, entries: usize) -> Self {
        Self {
            entries: VecDeque::with_capacity(entries),
            bytes: Vec::with_capacity(bytes),
            ..Self::default()
        }
    }

    /// A segment with one large message. `head` is its delivery without the body.
    pub(super) fn of_large(head: &Delivery<'_>, body: SharedBody, ingress: Ingress, ttl_ms: u64) -> Self {
        let payload_bytes = head.payload_bytes();
        let mut segment =
            Self { large: Some(body), ..Self::with_capacity(frame_bytes_max(payload_bytes), 1) };
        segment.push(head, payload_bytes, ingress, ttl_ms);
        segment
    }

    /// An empty segment whose frames begin at this value of [`IndexEntry::frame_start`].
    #[cfg(test)]
    pub(super) fn beginning_at(frame_start: u32) -> Self {
        Self { base: frame_start, start: frame_start, ..Self::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn entry(&self, at: usize) -> Option<&IndexEntry> {
        if at + 1 == self.entries.len() { Some(&self.last) } else { self.entries.get(at) }
    }

    pub(super) fn first(&self) -> Option<&IndexEntry> {
        self.entries.front()
    }

    /// Offset of the last message.
    pub(super) fn last(&self) -> Option<Offset> {
        if self.is_empty() { None } else { Some(self.last.offset) }
    }

    /// Number of messages at or before `offset`.
    pub(super) fn count_up_to(&self, offset: Offset) -> usize {
        self.entries.partition_point(|entry| entry.offset <= offset)
    }

    #[inline]
    pub(super) const fn large_body(&self) -> Option<&SharedBody> {
        self.large.as_ref()
    }

    #[inline]
    fn large_bytes(&self) -> usize {
        self.large.as_ref().map_or(0, |body| body.len())
    }

    /// Total length of the frames, including a large body.
    pub(super) fn frame_bytes(&self) -> usize {
        self.bytes.len() - self.byte_index(self.start) + self.large_bytes()
    }

    /// Allocated bytes.
    pub(super) fn memory(&self) -> usize {
        self.bytes.capacity() + self.entries.capacity() * ENTRY_BYTES + self.large_bytes()
    }

    /// The part of [`Segment::memory`] that is in use.
    pub(super) fn memory_used(&self) -> usize {
        self.frame_bytes() + self.entries.len() * ENTRY_BYTES
    }

    /// As [`Segment::memory_used`], for the messages from `at` on.
    pub(super) fn memory_used_from(&self, at: usize) -> usize {
        let Some(first) = self.entry(at) else { return 0 };
        self.bytes.len() - self.byte_index(first.frame_start())
            + self.large_bytes()
            + (self.len() - at) * ENTRY_BYTES
    }

    /// Converts the start of a frame to an index in `bytes`. Entries do not store that index, because all of
    /// them would have to be updated when the frames are moved.
    fn byte_index(&self, frame_start: u32) -> usize {
        (frame_start.wrapping_sub(self.base) & START_MASK) as usize
    }

    /// The index in `bytes` at which the frame of the message `at` ends.
    fn frame_end(&self, at: usize) -> usize {
        self.entry(at + 1).map_or(self.bytes.len(), |next| self.byte_index(next.frame_start()))
    }

    /// Lengths of the frames from `at` on, up to the first gap or expired message.
    pub(super) fn chain(&self, at: usize, now: Time) -> impl Iterator<Item = usize> {
        let mut entry = self.entry(at);
        let mut later = self.entries.range(self.len().min(at + 1)..);
        std::iter::from_fn(move || {
            let current = entry?;
            let next = later.next();
            // A subscriber has to be told of a gap or an expired message, so the frames cannot be sent as one
            // slice across it.
            entry = next.filter(|next| {
                next.prev == current.offset
                    && (!next.expired(now) || mutations::on(Mutation::ExpiredDelivered))
            });
            let frame_end = next.map_or(self.bytes.len(), |next| self.byte_index(next.frame_start()));
            Some(frame_end - self.byte_index(current.frame_start()))
        })
    }

    /// Length of the frame at `at`, including a large body.
    #[inline]
    pub(super) fn frame_len(&self, at: usize) -> usize {
        self.entry(at)
            .map_or(0, |entry| self.frame_end(at) - self.byte_index(entry.frame_start()) + self.large_bytes())
    }

    /// The frames of a range of entries.
    pub(super) fn slice(&self, range: Range<usize>) -> &[u8] {
        match self.entry(range.start) {
            Some(first) if !range.is_empty() => {
                &self.bytes[self.byte_index(first.frame_start())..self.frame_end(range.end - 1)]
            }
            Some(_) | None => &[],
        }
    }

    /// Whether evicted frames take so much space that the others are moved to the start of the buffer.
    fn is_worth_compacting(&self) -> bool {
        let evicted_bytes = self.byte_index(self.start);
        evicted_bytes > 0 && evicted_bytes >= (self.bytes.len() - evicted_bytes) / 2
    }

    /// The bytes of the buffer that a further frame can't use.
    pub(super) fn occupied_bytes(&self) -> usize {
        if self.is_worth_compacting() { self.frame_bytes() } else { self.bytes.len() }
    }

    /// Prefetches the memory for the next message, and the entries that will be evicted for it.
    #[inline]
    pub(super) fn prefetch_push(&self) {
        let last_bytes = self.bytes.len().saturating_sub(self.byte_index(self.last.frame_start()));
        prefetch_bytes(self.bytes.as_ptr_range().end, last_bytes);
        if let (Some(first), Some(last)) = (self.entries.front(), self.entries.back()) {
            prefetch_bytes(first, 2 * ENTRY_BYTES);
            prefetch_bytes(last, 2 * ENTRY_BYTES);
        }
    }

    /// Adds a message, whose [`Delivery::payload_bytes`] the caller has computed.
    #[inline(always)]
    pub(super) fn push(
        &mut self,
        delivery: &Delivery<'_>,
        payload_bytes: usize,
        ingress: Ingress,
        ttl_ms: u64,
    ) {
        let Position { offset, .. } = delivery.position;
        let evicted_bytes = self.byte_index(self.start);
        let retained_bytes = self.bytes.len() - evicted_bytes;
        // Reusing the space of evicted frames instead of growing is what keeps a log from allocating after
        // warm-up.
        let is_full = self.bytes.len() + frame_bytes_max(payload_bytes) > self.bytes.capacity();
        if is_full && self.is_worth_compacting() {
            self.bytes.copy_within(evicted_bytes.., 0);
            self.bytes.truncate(retained_bytes);
            self.base = self.base.wrapping_add(evicted_bytes as u32);
        }
        let frame_start = self.base.wrapping_add(self.bytes.len() as u32);
        delivery.encode_with_implied_header(payload_bytes, &mut self.bytes);
        let ttl_and_start = ttl_ms.min(TTL_MS_MAX) << START_BITS | u64::from(frame_start & START_MASK);
        let entry = IndexEntry { offset, prev: delivery.prev, ingress, ttl_and_start };
        self.last = entry;
        self.entries.push_back(entry);
    }

    /// Removes the oldest message.
    pub(super) fn pop_front(&mut self) -> Option<IndexEntry> {
        let entry = self.entries.pop_front();
        // An empty segment reuses its buffer from the start, and no longer keeps a large body alive.
        if self.entries.is_empty() {
            self.base = self.base.wrapping_add(self.bytes.len() as u32);
            self.bytes.clear();
            self.large = None;
        }
        self.start = self.entries.front().map_or(self.base, |first| first.frame_start());
        entry
    }

    /// Frees unused memory.
    pub(super) fn shrink(&mut self) {
        let evicted_bytes = self.byte_index(self.start);
        self.bytes.drain(..evicted_bytes);
        self.base = self.base.wrapping_add(evicted_bytes as u32);
        self.bytes.shrink_to_fit();
        self.entries.shrink_to_fit();
    }
}

/// The length of a stored frame with this payload, or up to two bytes more.
pub(super) const fn frame_bytes_max(payload_bytes: usize) -> usize {
    // The header has one byte of type and up to three bytes of length.
    4 + payload_bytes
}
