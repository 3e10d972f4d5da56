//! [`Ages`]: decides when a message in memory stops being young, by its age or by the traffic after it (K1).
//!
//! A full node evicts old messages before young ones. A message stays young for the burst time of its class,
//! and until a backlog scan has seen it. That scan reads all stored sessions and groups, and pins the
//! messages that they still need.

use multibeam_model::Time;
use multibeam_model::class::{ClassId, ClassSet};
use std::collections::BTreeMap;
use std::time::Duration;

/// A subscription that has to get a message is stored at most this long after it, because a SUBSCRIBE has a
/// shorter deadline. This is also the least time for which a message is young.
const SAVED_WITHIN: Duration = Duration::from_secs(10);

/// A young message loses its protection once later ones of its class have taken this part of the budget.
const SUPERSEDING_PART: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Ages {
    /// The time of the present turn.
    now: Time,
    /// The last result of [`Ages::next_stamp`].
    last_stamp: Time,
    /// When the last complete backlog scan began.
    backlog_scan_began_at: Time,
    traffic: BTreeMap<ClassId, Traffic>,
    /// The bytes of all messages that were stored since the start, other than in caches.
    stored_bytes: u64,
}

/// The traffic of a class is divided into periods, each of which has enough bytes to end the protection of
/// all earlier messages.
#[derive(Debug, Default)]
struct Traffic {
    /// The start of the last complete period. All messages before it have lost their protection.
    last_period_began_at: Time,
    /// The start of the present period, and the bytes that were stored since.
    period_began_at: Time,
    period_bytes: usize,
}

impl Ages {
    pub(super) const fn set_time(&mut self, now: Time) {
        self.now = now;
    }

    pub(super) const fn now(&self) -> Time {
        self.now
    }

    pub(super) const fn handle_backlog_scan(&mut self, began_at: Time) {
        self.backlog_scan_began_at = began_at;
    }

    pub(super) fn remove_unknown(&mut self, classes: &ClassSet) {
        self.traffic.retain(|class, _| classes.iter().any(|(id, _)| id == *class));
    }

    /// The present time, but later than any earlier result, so that the logs of one turn have an order too.
    pub(super) fn next_stamp(&mut self) -> Time {
        self.last_stamp = self.now.max(Time(self.last_stamp.0 + 1));
        self.last_stamp
    }

    /// Counts a message of a class. `bytes_max` is the budget for messages.
    #[inline]
    pub(super) fn add_stored(&mut self, class: ClassId, bytes: usize, bytes_max: usize) {
        self.stored_bytes += bytes as u64;
        let traffic = self.traffic.entry(class).or_default();
        traffic.period_bytes += bytes;
        if traffic.period_bytes >= bytes_max / SUPERSEDING_PART {
            // Stamps may be slightly ahead of the clock, and the logs are ordered by those.
            let period_began_at = self.now.max(self.last_stamp);
            *traffic =
                Traffic { last_period_began_at: traffic.period_began_at, period_began_at, period_bytes: 0 };
        }
    }

    pub(super) const fn stored_bytes(&self) -> u64 {
        self.stored_bytes
    }

    /// The messages of a class before this time have lost their protection to later traffic.
    pub(super) fn superseded_before(&self, class: ClassId) -> Time {
        self.traffic.get(&class).map_or(Time(0), |traffic| traffic.last_period_began_at)
    }

    /// The messages of a class before this time are old, unless they are pinned.
    pub(super) fn old_before(&self, class: ClassId, classes: &ClassSet) -> Time {
        let before = |time: Time, span: Duration| Time(time.0.saturating_sub(span.as_micros() as u64));
        let past_burst_before = before(self.now, classes.class(class).retain.burst);
        // A later message may be needed by a subscription that was not stored yet when the last backlog scan
        // read the sessions.
        let seen_by_backlog_scan_before = before(self.backlog_scan_began_at, SAVED_WITHIN);
        past_burst_before.min(seen_by_backlog_scan_before)
    }
}
