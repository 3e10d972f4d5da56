//! Shared memory of an MPSC ring: slots, credits and `tail`.
//!
//! Used only by `mpsc`, whose module doc says which thread may access what, and why a claimed slot is free.
#![allow(unsafe_code, reason = "shares raw cells between threads, and drops the items left in them")]

use std::mem::MaybeUninit;

use crate::mpsc::{CAPACITY_MAX, Lane};
use crate::sync::{AtomicBool, AtomicU64, AtomicUsize, CachePadded, Ordering, UnsafeCell, ord, panicking};

#[derive(Debug)]
pub(crate) struct Shared<T> {
    /// The next position to claim. On a cache line of its own, because every producer writes it.
    pub(crate) tail: CachePadded<AtomicUsize>,
    /// One per producer, each on a cache line of its own.
    pub(crate) credits: Box<[CachePadded<Credit>]>,
    pub(crate) slots: Box<[Slot<T>]>,
    /// The consumer's `head` when it was dropped.
    pub(crate) head_at_drop: UnsafeCell<usize>,
}

// SAFETY: an item is moved in by one thread and out by another, never borrowed by two, so `Send` suffices.
// The cells are accessed only by the ring's protocol; each access says why it is exclusive.
unsafe impl<T: Send> Send for Shared<T> {}
// SAFETY: as above.
unsafe impl<T: Send> Sync for Shared<T> {}

impl<T> Shared<T> {
    /// `capacity` must be a power of two.
    pub(crate) fn new(producers: usize, capacity: usize) -> Self {
        assert!(capacity.is_power_of_two());
        Self {
            tail: CachePadded::new(AtomicUsize::new(0)),
            credits: (0..producers).map(|_| CachePadded::new(Credit::new())).collect(),
            slots: (0..capacity).map(|_| Slot::new()).collect(),
            head_at_drop: UnsafeCell::new(0),
        }
    }
}

impl<T> Drop for Shared<T> {
    fn drop(&mut self) {
        if panicking() {
            return;
        }
        // Relaxed throughout: dropping the last reference ordered all earlier accesses before this.
        let tail = self.tail.load(Ordering::Relaxed);
        // SAFETY: no other reference is left.
        let head_at_drop = self.head_at_drop.with(|head_at_drop| unsafe { *head_at_drop });
        debug_assert!(head_at_drop <= tail);
        debug_assert!(tail - head_at_drop <= self.slots.len());
        for position in head_at_drop..tail {
            // SAFETY: claimed positions are written before their producer can be dropped, and the consumer
            // popped only those before `head_at_drop`.
            drop(unsafe { at(&self.slots, position).read() });
        }
    }
}

/// Flow control between the consumer and one producer.
#[derive(Debug)]
pub(crate) struct Credit {
    /// Commands of the producer that were popped, as of the last release.
    pub(crate) commands: AtomicUsize,
    /// The same for replies.
    pub(crate) replies: AtomicUsize,
    /// Set by the producer; cleared by the first of the two that sees free capacity.
    pub(crate) wants_capacity: AtomicBool,
}

impl Credit {
    pub(crate) fn new() -> Self {
        Self {
            commands: AtomicUsize::new(0),
            replies: AtomicUsize::new(0),
            wants_capacity: AtomicBool::new(false),
        }
    }
}

/// The slot of a position.
#[inline]
pub(crate) fn at<T>(slots: &[Slot<T>], position: usize) -> &Slot<T> {
    &slots[position & (slots.len() - 1)]
}

/// 16 bytes for an item of 8, so four slots share a cache line.
#[derive(Debug)]
pub(crate) struct Slot<T> {
    /// The number of the range that covers this slot and, in its first slot, the [`Range`].
    word: AtomicU64,
    item: UnsafeCell<MaybeUninit<T>>,
}

impl<T> Slot<T> {
    fn new() -> Self {
        Self { word: AtomicU64::new(0), item: UnsafeCell::new(MaybeUninit::uninit()) }
    }

    /// Moves an item in, without publishing it.
    ///
    /// # Safety
    /// The caller has claimed a position of this slot, and writes to it once.
    #[inline]
    pub(crate) unsafe fn write(&self, item: T) {
        self.item.with_mut(|cell| {
            // SAFETY: only the caller has claimed this position, and the item of the previous lap was moved
            // out before (see `mpsc`), so access is exclusive and no value is overwritten.
            unsafe { (*cell).write(item) };
        });
    }

    /// Moves an item out.
    ///
    /// # Safety
    /// The caller is the consumer, has seen a published range that covers this slot, and reads it once,
    /// before it releases it.
    #[inline]
    pub(crate) unsafe fn read(&self) -> T {
        // SAFETY: the item is written, and no producer accesses the slot before its pop is released.
        self.item.with(|cell| unsafe { (*cell).assume_init_read() })
    }

    /// Marks this slot as part of the range that starts at `start`, an earlier position.
    #[inline]
    pub(crate) fn cover(&self, start: usize) {
        // Relaxed: the consumer reads it only in the next lap, to see that it is old.
        self.word.store(Range::number(start), Ordering::Relaxed);
    }

    /// Publishes the range that starts here. All its items must be written.
    #[inline]
    pub(crate) fn publish(&self, start: usize, range: Range) {
        // Partner: the load in `published`.
        self.word.store(Range::number(start) | range.word(), ord("mpsc.word.store", Ordering::Release));
    }

    /// The range that starts here, if it is published.
    #[inline]
    pub(crate) fn published(&self, start: usize) -> Option<Range> {
        // Partner: the store in `publish`.
        let word = self.word.load(ord("mpsc.word.load", Ordering::Acquire));
        (word & Range::NUMBER == Range::number(start)).then(|| Range::of(word))
    }

    /// Whether a range that starts here is published. Does not allow reading its items.
    #[inline]
    pub(crate) fn has_published(&self, start: usize) -> bool {
        // Relaxed: no item is read because of it.
        self.word.load(Ordering::Relaxed) & Range::NUMBER == Range::number(start)
    }
}

/// Writes a range and publishes it.
///
/// # Safety
/// The caller has claimed the positions of the range, from `start` on, and provides as many items.
#[inline]
pub(crate) unsafe fn publish_range<T>(
    slots: &[Slot<T>],
    start: usize,
    range: Range,
    items: &mut impl Iterator<Item = T>,
) {
    let Some(item) = items.next() else { return };
    let first = at(slots, start);
    // SAFETY: guaranteed by the caller.
    unsafe { first.write(item) };
    // Write up to the end of the slots, then wrap around to their beginning.
    let second = (start & (slots.len() - 1)) + 1;
    let end = second + usize::from(range.items) - 1;
    let here = &slots[second..end.min(slots.len())];
    for part in [here, &slots[..end - second - here.len()]] {
        for (slot, item) in part.iter().zip(&mut *items) {
            // SAFETY: guaranteed by the caller.
            unsafe { slot.write(item) };
            slot.cover(start);
        }
    }
    first.publish(start, range);
}

/// Adjacent items of one producer and slot class, published by one store.
///
/// ```text
///  63           32 31       16   15  14        0
///  │ number       │ producer  │ lane │ items    │    all but the number: 0 if no range starts here
/// ```
#[derive(Debug, Clone, Copy)]
pub(crate) struct Range {
    pub(crate) producer: u16,
    pub(crate) lane: Lane,
    /// 1 to [`Range::ITEMS_MAX`].
    pub(crate) items: u16,
}

// When the consumer looks for a range at a position, the slot's number belongs to that range, or to the lap
// before (smaller by one to two capacities), or is 0 in the first lap. So 32 bits distinguish them, even if
// they wrap.
const _: () = assert!(2 * CAPACITY_MAX < 1 << 32);

impl Range {
    /// Limited by the bits in the word. A longer batch is published as several ranges.
    pub(crate) const ITEMS_MAX: usize = (1 << 15) - 1;

    const NUMBER: u64 = !0 << 32;
    const REPLY: u64 = 1 << 15;

    /// The number of a range, shifted to its place in the word.
    #[inline]
    fn number(start: usize) -> u64 {
        (start as u64 + 1) << 32
    }

    #[inline]
    fn word(self) -> u64 {
        debug_assert!((1..=Self::ITEMS_MAX).contains(&usize::from(self.items)));
        let lane = match self.lane {
            Lane::Command => 0,
            Lane::Reply => Self::REPLY,
        };
        u64::from(self.producer) << 16 | lane | u64::from(self.items)
    }

    #[inline]
    fn of(word: u64) -> Self {
        let lane = if word & Self::REPLY == 0 { Lane::Command } else { Lane::Reply };
        Self { producer: (word >> 16) as u16, lane, items: word as u16 & Self::ITEMS_MAX as u16 }
    }
}

#[cfg(test)]
mod tests {
    use super::{Range, Slot};
    use crate::mpsc::Lane;

    #[test]
    fn range_survives_encoding() {
        for lane in [Lane::Command, Lane::Reply] {
            for (producer, items) in [(0, 1), (7, 16), (u16::MAX, Range::ITEMS_MAX as u16)] {
                let slot = Slot::<u8>::new();
                slot.publish(u32::MAX as usize, Range { producer, lane, items });
                let range = slot.published(u32::MAX as usize).expect("published");
                assert_eq!((range.producer, range.lane, range.items), (producer, lane, items));
            }
        }
    }

    /// A slot in the middle of a range must not keep an old number until the 32 bits wrap.
    #[test]
    fn covered_slot_drops_its_old_range() {
        let slot = Slot::<u8>::new();
        let range = Range { producer: 0, lane: Lane::Command, items: 1 };
        slot.publish(3, range);
        assert!(slot.has_published(3));
        assert!(!slot.has_published(3 + 8));
        slot.cover(3 + 8 - 1);
        assert!(!slot.has_published(3 + 16));
        assert!(slot.published(3 + (1 << 32)).is_none());
    }
}
