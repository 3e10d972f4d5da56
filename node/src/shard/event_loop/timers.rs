//! Timers of the connections: one coarse deadline each, four bytes in a dense column.
//!
//! Deadlines are seconds away and move later with almost every event. So a later deadline is not stored; when
//! the stored one expires, the loop asks the session for the current one. The column is scanned when its
//! earliest deadline expires.

use multibeam_model::Time;

/// Length of a tick in microseconds; timers expire up to one tick late. A scan of a million connections takes
/// 0.2 ms, so a scan in each tick costs about 1 % of a core.
const TICK_US: u64 = 16_384;

/// A slot without a deadline.
const NEVER: u32 = 0;

/// Deadlines by slot.
#[derive(Debug, Default)]
pub(super) struct Timers {
    /// In ticks, with wrap-around; a deadline is never 2^31 ticks (400 days) away.
    deadlines: Vec<u32>,
    /// Not later than the earliest deadline.
    scan_at: Option<Time>,
}

impl Timers {
    /// The first tick at or after `time`; never [`NEVER`].
    fn tick(time: Time) -> u32 {
        match time.0.div_ceil(TICK_US) as u32 {
            NEVER => 1,
            tick => tick,
        }
    }

    /// Sets the slot's deadline, unless it has an earlier one.
    pub(super) fn set(&mut self, slot: u32, deadline: Time) {
        let slot = slot as usize;
        if self.deadlines.len() <= slot {
            self.deadlines.resize(slot + 1, NEVER);
        }
        let tick = Self::tick(deadline);
        let stored = self.deadlines[slot];
        // Ticks wrap around, so the sign of their difference tells which one is earlier.
        if stored == NEVER || tick.wrapping_sub(stored).cast_signed() < 0 {
            self.deadlines[slot] = tick;
            self.scan_at = Time::earliest(self.scan_at, Some(Time(deadline.0.div_ceil(TICK_US) * TICK_US)));
        }
    }

    /// Removes the slot's deadline.
    pub(super) fn clear(&mut self, slot: u32) {
        if let Some(deadline) = self.deadlines.get_mut(slot as usize) {
            *deadline = NEVER;
        }
        // Free memory after a peak of connections.
        while self.deadlines.last() == Some(&NEVER) {
            self.deadlines.pop();
        }
        if self.deadlines.len() < self.deadlines.capacity() / 4 {
            self.deadlines.shrink_to(2 * self.deadlines.len());
        }
    }

    /// When to call [`Timers::take_expired`].
    pub(super) fn next(&self) -> Option<Time> {
        self.scan_at
    }

    pub(super) fn is_set(&self, slot: u32) -> bool {
        self.deadlines.get(slot as usize).is_some_and(|deadline| *deadline != NEVER)
    }

    /// Appends the slots whose deadline has expired to `due` and removes their deadlines.
    pub(super) fn take_expired(&mut self, now: Time, due: &mut impl Extend<u32>) {
        if self.scan_at.is_none_or(|at| now < at) {
            return;
        }
        let tick_now = (now.0 / TICK_US) as u32;
        let mut soonest: Option<i32> = None;
        for (slot, deadline) in self.deadlines.iter_mut().enumerate() {
            if *deadline == NEVER {
                continue;
            }
            let left = deadline.wrapping_sub(tick_now).cast_signed();
            if left <= 0 {
                *deadline = NEVER;
                due.extend([slot as u32]);
            } else {
                soonest = Some(soonest.map_or(left, |soonest| soonest.min(left)));
            }
        }
        self.scan_at =
            soonest.map(|left| Time((now.0 / TICK_US + u64::from(left.cast_unsigned())) * TICK_US));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timer_expires_once_at_the_earliest_deadline() {
        let mut timers = Timers::default();
        timers.set(3, Time(1_000_000));
        timers.set(3, Time(500_000));
        timers.set(3, Time(2_000_000));
        timers.set(1, Time(3_000_000));
        let mut due = Vec::new();
        timers.take_expired(Time(499_999), &mut due);
        assert!(due.is_empty());
        let at = timers.next().unwrap();
        assert!((500_000..500_000 + TICK_US).contains(&at.0), "{at:?}");
        timers.take_expired(at, &mut due);
        assert_eq!(due, [3]);
        assert!(!timers.is_set(3));
        assert!(timers.is_set(1));
        due.clear();
        let at = timers.next().unwrap();
        timers.take_expired(at, &mut due);
        assert_eq!((due.as_slice(), timers.next()), (&[1][..], None));
    }

    #[test]
    fn ticks_wrap_around() {
        let mut timers = Timers::default();
        let late = Time((u64::from(u32::MAX) - 1) * TICK_US);
        timers.set(0, Time(late.0 + 5 * TICK_US));
        let mut due = Vec::new();
        timers.take_expired(late, &mut due);
        timers.take_expired(Time(late.0 + 4 * TICK_US), &mut due);
        assert!(due.is_empty());
        timers.take_expired(Time(late.0 + 5 * TICK_US), &mut due);
        assert_eq!(due, [0]);
    }
}
