//! [`TimeIndex`]: the times of some of a partition's messages, also of evicted ones.
//!
//! A subscription that starts at a time gets a gap for evicted messages unless they are known to be older.
//! The index is precise to a second for the recent past. It is coarser for the distant past, and does not
//! cover the messages that a replica has got in a snapshot.

use multibeam_model::entry::WRONG_LEAD_MS;
use multibeam_wire::Offset;

/// At this length, every other entry of the older half is dropped.
const ENTRIES_MAX: usize = 64;

/// The time for the message after one with the time `last_ms`. `trusted_ms` is a time that the store trusts
/// to have passed, see `StoreStatus::trusted_ms`.
///
/// Times do not decrease when the wall clock is set back. But if a wrong clock has dated one message far
/// ahead, later ones must not follow it, because they would not expire.
pub(super) fn next_time_ms(last_ms: u64, wall_ms: u64, trusted_ms: Option<u64>) -> u64 {
    match trusted_ms.map(|trusted_ms| trusted_ms.max(wall_ms)) {
        Some(present_ms) if last_ms > present_ms + WRONG_LEAD_MS => present_ms,
        Some(_) | None => wall_ms.max(last_ms),
    }
}

#[derive(Debug, Default)]
pub(super) struct TimeIndex {
    /// For each second that had messages, the time in milliseconds since 1970 and the offset of its last one.
    seconds: Vec<(u64, Offset)>,
}

impl TimeIndex {
    /// Records a committed message.
    #[inline]
    pub(super) fn push(&mut self, time_ms: u64, offset: Offset) {
        // The message replaces an earlier one of the same second.
        match self.seconds.last_mut() {
            Some(last) if last.0 / 1000 == time_ms / 1000 => *last = (time_ms, offset),
            Some(_) | None => self.begin_second(time_ms, offset),
        }
    }

    #[inline(never)]
    fn begin_second(&mut self, time_ms: u64, offset: Offset) {
        if self.seconds.len() == ENTRIES_MAX {
            let mut indexes = 0..;
            self.seconds.retain(|_| indexes.next().is_some_and(|at| at % 2 == 1 || at >= ENTRIES_MAX / 2));
        }
        // The first message allocates the whole index, so that no later one has to.
        self.seconds.reserve_exact(ENTRIES_MAX - self.seconds.len());
        self.seconds.push((time_ms, offset));
    }

    /// The time and the offset of the last message of each second that it remembers.
    pub(super) fn entries(&self) -> &[(u64, Offset)] {
        &self.seconds
    }

    /// Takes over the [entries](TimeIndex::entries) of a partition with the same offsets.
    pub(super) fn replace(&mut self, entries: &[(u64, Offset)]) {
        self.seconds.clear();
        self.seconds.extend_from_slice(entries);
    }

    /// The time of the last message; 0 if there is none.
    pub(super) fn last_ms(&self) -> u64 {
        self.seconds.last().map_or(0, |(time_ms, _)| *time_ms)
    }

    /// An offset up to which all messages are older than this time.
    pub(super) fn before(&self, time_ms: u64) -> Offset {
        self.seconds.iter().rfind(|(at_ms, _)| *at_ms < time_ms).map_or(Offset(0), |(_, offset)| *offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_goes_back_only_after_a_clock_was_far_ahead() {
        const NOW_MS: u64 = 1_700_000_000_000;
        const YEAR_MS: u64 = 365 * 86_400_000;
        let trusted = Some(NOW_MS - 60_000);
        assert_eq!(next_time_ms(NOW_MS + YEAR_MS, NOW_MS, trusted), NOW_MS);
        assert_eq!(next_time_ms(NOW_MS + 5_000, NOW_MS, trusted), NOW_MS + 5_000);
        assert_eq!(next_time_ms(NOW_MS, NOW_MS - YEAR_MS, trusted), NOW_MS);
    }

    #[test]
    fn offset_is_never_too_late_and_exact_for_recent_seconds() {
        let mut index = TimeIndex::default();
        (1..=5000).for_each(|offset| index.push(offset * 100, Offset(offset)));
        assert!(index.seconds.len() <= ENTRIES_MAX);
        assert!((1..=5000).all(|offset| index.before(offset * 100) < Offset(offset)));
        assert_eq!((index.before(480_000), index.last_ms()), (Offset(4799), 500_000));
    }
}
