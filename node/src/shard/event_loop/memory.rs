//! Returns memory to the system after a peak of connections, topics, messages or partial frames.
//!
//! The allocator keeps much of it, so the driver has to trim the heap. That takes time in proportion to the
//! heap, and other threads wait for it when they allocate. A client can cause a peak, so it is done at
//! intervals.

use super::Loop;
use crate::shard::kernel::Kernel;
use multibeam_model::Time;
use std::time::Duration;

/// The heap is trimmed only after the bytes of messages and partial frames have fallen by this much, and to
/// less than half.
const FREED_BYTES_MIN: usize = 4 << 20;

/// Least time between two requests to trim the heap.
const TRIM_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Peaks {
    /// Most connections or topics since the shard was last empty.
    items: usize,
    /// The most bytes of messages and partial frames since they last fell.
    bytes: usize,
    /// A peak is over, and the heap was not trimmed since.
    trim_due: bool,
    /// Earliest time to trim the heap again.
    trim_from: Time,
}

impl Peaks {
    pub(super) fn record(&mut self, items: usize, bytes: usize) {
        self.items = self.items.max(items);
        self.bytes = self.bytes.max(bytes);
    }

    /// Checks whether a peak is over, when the loop is about to sleep with this many bytes of messages and
    /// partial frames.
    fn compare_bytes(&mut self, bytes: usize) {
        if self.bytes.saturating_sub(bytes) >= FREED_BYTES_MIN && bytes < self.bytes / 2 {
            self.bytes = bytes;
            self.trim_due = true;
        }
    }

    /// Whether to trim the heap now.
    fn take_trim(&mut self, now: Time) -> bool {
        let trims = self.trim_due && now >= self.trim_from;
        if trims {
            self.trim_due = false;
            self.trim_from = now + TRIM_INTERVAL;
        }
        trims
    }

    /// When to trim the heap.
    pub(super) fn next_trim(&self) -> Option<Time> {
        self.trim_due.then_some(self.trim_from)
    }
}

impl<K: Kernel> Loop<K> {
    /// Whether a peak of connections, topics or bytes is over, so that the driver should trim the heap. True
    /// only once for each call of [`Loop::release`].
    pub fn should_trim_heap(&mut self) -> bool {
        std::mem::take(&mut self.trim_heap)
    }

    /// The memory that comes and goes with bursts.
    pub(super) fn peak_bytes(&self) -> usize {
        self.partial.reserved() + self.shard.message_bytes()
    }

    /// Frees memory that was sized for a peak. Runs before the loop goes to sleep.
    pub(super) fn free_unused(&mut self, now: Time) {
        if self.connections.open() == 0 {
            self.free_items();
        }
        self.peaks.compare_bytes(self.peak_bytes());
        self.trim_heap |= self.peaks.take_trim(now);
    }

    /// Frees what was sized for the peak of connections and topics, once all connections are closed. Topics
    /// that other shards follow remain until those unsubscribe, so this may run again later.
    fn free_items(&mut self) {
        let left = self.shard.topics();
        let gone = self.peaks.items.saturating_sub(left);
        // Shrinking is not worth its time for a few items, unless the shard is completely empty.
        if gone == 0 || (gone < self.limits.peak_items_min && left > 0) {
            return;
        }
        self.readers.release_memory();
        self.writers.release_memory();
        self.events.shrink_to_fit();
        self.due.shrink_to_fit();
        // These buffers only have a meaning within a turn.
        self.sends = Vec::new();
        self.staged_bytes = Vec::new();
        self.staged_splices = Vec::new();
        self.staged_frames = Vec::new();
        self.shard.release_memory();
        self.peaks.items = left;
        self.peaks.trim_due |= gone >= self.limits.peak_items_min;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heap_is_trimmed_after_a_peak_of_bytes_at_most_once_per_interval() {
        let mut peaks = Peaks::default();
        let mut fill_and_drain = |now: Time, bytes: usize| {
            peaks.record(0, bytes);
            peaks.compare_bytes(bytes);
            peaks.compare_bytes(bytes / 4);
            (peaks.take_trim(now), peaks.next_trim())
        };
        assert_eq!(fill_and_drain(Time(5), FREED_BYTES_MIN), (false, None), "too small");
        assert_eq!(fill_and_drain(Time(5), 2 * FREED_BYTES_MIN), (true, None));
        let next = Time(5) + TRIM_INTERVAL;
        assert_eq!(fill_and_drain(Time(6), 2 * FREED_BYTES_MIN), (false, Some(next)));
        assert_eq!(fill_and_drain(next, 0), (true, None));
    }
}
