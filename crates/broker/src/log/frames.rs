//! [`Frames`]: the messages of a topic log as encoded frames, in one or more segments.
//!
//! ```text
//!           sealed, oldest first          open
//!  ░░░░│ m │ m │   │ m │ m │ m │   │ m │ m │      │
//! ```
//!
//! Most logs fit into their open segment. A longer log seals it and begins another one, so that its messages
//! are never moved, and its memory is freed as they are evicted.

use super::segment::{ENTRY_BYTES, IndexEntry};

use super::marks::Marks;
use super::segment::{Segment, frame_bytes_max};
use multibeam_model::Time;
use multibeam_model::body::SharedBody;
use multibeam_model::entry::Ingress;
use multibeam_model::identity::UserId;
use multibeam_wire::{Delivery, Offset};
use std::collections::VecDeque;
use std::ops::Range;

/// A segment is sealed before its frames exceed this.
const SEGMENT_BYTES: usize = 256 << 10;

/// See the module's documentation. Messages are addressed by their distance from the oldest one.
#[derive(Debug, Default)]
pub struct Frames {
    /// It has at least one message if there are sealed segments.
    open: Segment,
    sealed: Option<Box<Sealed>>,
    /// The time by which the log is ordered for eviction, and its pins. They are here so that a log without
    /// messages needs no space for them. The time is never before the log got its first message.
    pub(super) listed_at: Time,
    pub(super) marks: Marks,
    /// The user who owns the log. Copies get it with each message, so that its copied and its new topics
    /// count together there.
    pub(super) user: UserId,
    /// The number of messages with QoS 0. The topic log counts them, because it decodes the frames.
    pub(super) at_most_once: usize,
}

/// At least one segment that is full. None of them is empty.
#[derive(Debug, Default)]
struct Sealed {
    /// Each comes with the number of messages up to its end, including the evicted ones.
    segments: VecDeque<(usize, Segment)>,
    /// Messages that were removed from the front. Counting them avoids an update of all segments for each
    /// one.
    evicted: usize,
    /// The sums of the segments.
    len: usize,
    frame_bytes: usize,
    memory: usize,
}

impl Sealed {
    fn push(&mut self, segment: Segment) {
        self.len += segment.len();
        self.frame_bytes += segment.frame_bytes();
        self.memory += segment.memory();
        self.segments.push_back((self.evicted + self.len, segment));
    }

    /// The segment at an index, and the number of messages before it.
    fn segment(&self, index: usize) -> (&Segment, usize) {
        let (end, segment) = &self.segments[index];
        (segment, end - self.evicted - segment.len())
    }

    /// As [`Frames::locate`]. Most logs have no sealed segment, and this search would keep that function from
    /// being inlined.
    #[inline(never)]
    fn locate(&self, at: usize) -> (&Segment, usize) {
        let index = self.segments.partition_point(|(end, _)| *end <= self.evicted + at);
        let (segment, before) = self.segment(index);
        (segment, at - before)
    }

    fn pop_front(&mut self) -> Option<IndexEntry> {
        let (_, first) = self.segments.front_mut()?;
        self.frame_bytes -= first.frame_len(0);
        self.len -= 1;
        self.evicted += 1;
        let entry = first.pop_front();
        if first.is_empty() {
            self.memory -= first.memory();
            self.segments.pop_front();
        }
        entry
    }

    fn shrink(&mut self) {
        if let Some((_, first)) = self.segments.front_mut() {
            self.memory -= first.memory();
            first.shrink();
            self.memory += first.memory();
        }
        self.segments.shrink_to_fit();
    }
}

impl Frames {
    pub(crate) fn len(&self) -> usize {
        self.sealed_sum(|sealed| sealed.len) + self.open.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    #[inline]
    fn sealed_sum(&self, of: impl FnOnce(&Sealed) -> usize) -> usize {
        self.sealed.as_deref().map_or(0, of)
    }

    /// The segment with the message `at`, and the index of the message there.
    #[inline]
    fn locate(&self, at: usize) -> (&Segment, usize) {
        match &self.sealed {
            None => (&self.open, at),
            Some(sealed) if at >= sealed.len => (&self.open, at - sealed.len),
            Some(sealed) => sealed.locate(at),
        }
    }

    #[inline]
    pub(crate) fn entry(&self, at: usize) -> Option<&IndexEntry> {
        let (segment, at) = self.locate(at);
        segment.entry(at)
    }

    pub(crate) fn first(&self) -> Option<&IndexEntry> {
        self.sealed.as_ref().map_or(&self.open, |sealed| &sealed.segments[0].1).first()
    }

    /// Offset of the last message.
    pub(crate) fn last(&self) -> Option<Offset> {
        self.open.last()
    }

    /// Number of messages at or before `offset`, which is also the index of the first one after it.
    pub(crate) fn count_up_to(&self, offset: Offset) -> usize {
        let Some(sealed) = &self.sealed else { return self.open.count_up_to(offset) };
        // The first later message is in the first segment that ends after the offset.
        let index = sealed.segments.partition_point(|(_, segment)| segment.last() <= Some(offset));
        let (segment, before) =
            if index < sealed.segments.len() { sealed.segment(index) } else { (&self.open, sealed.len) };
        before + segment.count_up_to(offset)
    }

    /// Total length of the frames.
    pub(crate) fn frame_bytes(&self) -> usize {
        self.sealed_sum(|sealed| sealed.frame_bytes) + self.open.frame_bytes()
    }

    /// Allocated bytes.
    pub(crate) fn memory(&self) -> usize {
        let of_sealed = |sealed: &Sealed| {
            size_of::<Sealed>() + sealed.segments.capacity() * size_of::<(usize, Segment)>() + sealed.memory
        };
        self.sealed_sum(of_sealed) + self.open.memory()
    }

    /// The part of [`Frames::memory`] that is in use.
    pub(crate) fn memory_used(&self) -> usize {
        self.frame_bytes() + self.len() * ENTRY_BYTES
    }

    /// As [`Frames::memory_used`], for the messages from `at` on.
    pub(super) fn memory_used_from(&self, mut at: usize) -> usize {
        let mut bytes = 0;
        while at < self.len() {
            let (segment, start) = self.locate(at);
            bytes += segment.memory_used_from(start);
            at += segment.len() - start;
        }
        bytes
    }

    /// Lengths of the frames from `at` on, up to the first gap or expired message, or to the end of their
    /// segment.
    #[inline]
    pub fn chain(&self, at: usize, now: Time) -> impl Iterator<Item = usize> {
        let (segment, at) = self.locate(at);
        segment.chain(at, now)
    }

    /// The body of the message `at`, if that is large. Its stored frame has no body then.
    #[inline]
    pub fn large_body(&self, at: usize) -> Option<&SharedBody> {
        self.locate(at).0.large_body()
    }

    /// Length of the frame at `at`, including a large body.
    #[inline]
    pub(crate) fn frame_len(&self, at: usize) -> usize {
        let (segment, at) = self.locate(at);
        segment.frame_len(at)
    }

    /// The frames of a range of messages, which has to be within one [`Frames::chain`].
    #[inline]
    pub fn slice(&self, range: Range<usize>) -> &[u8] {
        let (segment, at) = self.locate(range.start);
        segment.slice(at..at + range.len())
    }

    /// Prefetches the memory for the next message, and the entries that will be evicted for it.
    #[inline]
    pub(crate) fn prefetch_push(&self) {
        self.open.prefetch_push();
    }

    /// Adds a message that fits into a frame.
    #[inline(always)]
    pub(crate) fn push(&mut self, delivery: &Delivery<'_>, ingress: Ingress, ttl_ms: u64) {
        let payload_bytes = delivery.payload_bytes();
        let frame_bytes_max = frame_bytes_max(payload_bytes);
        if self.open.large_body().is_some() {
            // A large message has its segment to itself, because a segment can refer to only one body.
            self.replace_open(Segment::default());
        } else if self.open.occupied_bytes() + frame_bytes_max > SEGMENT_BYTES && !self.open.is_empty() {
            // The next messages are probably like the last ones, so the new segment gets its full size at
            // once.
            self.replace_open(Segment::with_capacity(SEGMENT_BYTES, self.open.len() + self.open.len() / 16));
        }
        self.open.push(delivery, payload_bytes, ingress, ttl_ms);
    }

    /// Adds a large message. `head` is its delivery without the body.
    pub(crate) fn push_large(
        &mut self,
        head: &Delivery<'_>,
        body: SharedBody,
        ingress: Ingress,
        ttl_ms: u64,
    ) {
        self.replace_open(Segment::of_large(head, body, ingress, ttl_ms));
    }

    /// Seals the open segment unless it is empty.
    #[cold]
    fn replace_open(&mut self, next: Segment) {
        let mut full = std::mem::replace(&mut self.open, next);
        if full.is_empty() {
            return;
        }
        // A sealed segment never grows again. It is only copied if that frees more than an eighth of its
        // memory.
        if 8 * full.memory_used() < 7 * full.memory() {
            full.shrink();
        }
        self.sealed.get_or_insert_default().push(full);
    }

    /// Removes the oldest message.
    pub(crate) fn pop_front(&mut self) -> Option<IndexEntry> {
        let Some(sealed) = &mut self.sealed else { return self.open.pop_front() };
        let entry = sealed.pop_front();
        self.sealed.take_if(|sealed| sealed.len == 0);
        entry
    }

    /// The memory that [`Frames::shrink`] frees at least.
    pub(super) fn slack(&self) -> usize {
        self.open.memory() - self.open.memory_used()
    }

    /// Frees unused memory.
    pub(crate) fn shrink(&mut self) {
        self.open.shrink();
        if let Some(sealed) = &mut self.sealed {
            sealed.shrink();
        }
    }
}

/// A stored frame without header and channel; `rest` starts with the flags.
pub struct StoredFrame<'a> {
    pub rest: &'a [u8],
}

impl<'a> StoredFrame<'a> {
    /// Parses a frame written by `Frames::push`.
    pub fn of(frame: &'a [u8]) -> Self {
        let header = 1 + varint_len(&frame[1..]);
        let channel = varint_len(&frame[header..]);
        Self { rest: &frame[header + channel..] }
    }
}

/// Length of the variable-length integer at the start of `bytes`. Each of its bytes but the last has the high
/// bit set.
fn varint_len(bytes: &[u8]) -> usize {
    bytes.iter().take_while(|byte| **byte & 0x80 != 0).count() + 1
}

/// Payload length of a stored frame of `frame_bytes`.
pub const fn payload_bytes(frame_bytes: usize) -> usize {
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
    use multibeam_wire::{ChannelId, Decoder, Direction, Metadata, Payload, Position, Step};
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
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn agrees_with_a_queue(steps in proptest::collection::vec((0usize..400, 0usize..2), 1..300)) {
            let mut frames = Frames { open: Segment::beginning_at(u32::MAX - 3000), ..Frames::default() };
            let mut queue = VecDeque::new();
            for (offset, (len, pops)) in (1u64..).zip(steps) {
                let body = vec![offset as u8; len * len / 7];
                let position = Position::new(3, offset);
                let prev = Offset(offset - 1);
                let delivery = Delivery {
                    channel: ChannelId(300),
                    position,
                    prev,
                    skipped: false,
                    topic: None,
                    metadata: Metadata::default(),
                    body: &body,
                };
                frames.push(&delivery, Ingress::default(), 0);
                queue.push_back((offset, body.clone()));
                for _ in 0..pops {
                    let expected = queue.pop_front().map(|(offset, _)| Offset(offset));
                    prop_assert_eq!(frames.pop_front().map(|entry| entry.offset), expected);
                }
                if len % 5 == 0 {
                    frames.shrink();
                }
                prop_assert_eq!(frames.len(), queue.len());
                let mut all = Vec::new();
                let mut at = 0;
                while at < frames.len() {
                    let count = frames.chain(at, Time(0)).count();
                    all.extend_from_slice(frames.slice(at..at + count));
                    at += count;
                }
                let mut bytes = &all[..];
                prop_assert_eq!(bytes.len(), frames.frame_bytes());
                let sealed = frames.sealed.iter().flat_map(|sealed| &sealed.segments);
                let segments = sealed.map(|(_, segment)| segment).chain([&frames.open]);
                prop_assert!(segments.map(Segment::memory).sum::<usize>() <= frames.memory());
                prop_assert!(frames.memory() <= frames.memory_used() * 8 / 7 + 4 * SEGMENT_BYTES);
                let mut decoder = Decoder::new(Direction::ToClient);
                decoder.established();
                decoder.agree_compact();
                for (at, (offset, body)) in queue.iter().enumerate() {
                    let Ok(Step::Frame(frame, used)) = decoder.step(bytes) else { panic!("no frame") };
                    let Payload::Delivery(delivery) = frame.payload else { panic!("no delivery") };
                    prop_assert_eq!(delivery.position.offset.0, *offset);
                    prop_assert_eq!(delivery.body, &body[..]);
                    prop_assert_eq!(used, frames.frame_len(at));
                    prop_assert_eq!(frames.count_up_to(Offset(*offset)), at + 1);
                    prop_assert_eq!(payload_bytes(used), usize::from(frame.header.len));
                    let stored = StoredFrame::of(&bytes[..used]);
                    prop_assert_eq!(stored.rest.len(), delivery.payload_bytes() - 2);
                    bytes = &bytes[used..];
                }
            }
        }
    }
}
