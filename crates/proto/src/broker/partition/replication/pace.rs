//! Pace of replicas: times their acknowledgements, and finds the replicas that keep delaying commits.
//!
//! ```text
//!  Probe (a leader has one for each replica) ─► Sample ─► SlowReplicas (one for each shard) ─► all its leaders
//! ```
//!
//! Slowness affects a whole node, and a single partition may have too few messages to detect it, so the leaders of a shard share
//! their samples and the verdict. The verdict only affects which in-sync set a leader proposes; no safety rule depends on it.

use crate::ids::Replica;
use crate::time::Time;
use multibeam_wire::Offset;
use std::collections::BTreeMap;
use std::time::Duration;

/// A leader checks a probe at least this often. A longer interval means that the leader itself was paused, and does not count.
pub const STEP: Duration = Duration::from_millis(25);

/// A probe that has waited this long needs no more timers.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// An acknowledgement is late if it takes twice the expected time and this much more. A busy machine causes shorter delays.
const MARGIN: Duration = Duration::from_millis(75);

/// A replica is expected to take at most this many times as long as the others.
const SPREAD_IN_MEMORY: u32 = 2;

/// The same on disk. An entry may wait for the write that its shard has in flight, and each write may wait for the batch of other shards.
/// So it takes between one and four syncs on equal disks.
const SPREAD_ON_DISK: u32 = 4;

/// Upper limit for the normal latency of a replica. It is above the longest supported round trip.
const NORMAL_MAX: Duration = Duration::from_millis(250);

/// A late acknowledgement counts as a new delay only if its entry was appended at least this long after the previous delay.
const DELAYS_APART_MIN: Duration = Duration::from_millis(200);

/// A replica is slow after this many delays in a series.
const DELAYS_MIN: u32 = 3;

/// Delays belong to one series if they are at most this far apart.
const DELAYS_APART_MAX: Duration = Duration::from_secs(5);

/// Time for which a slow replica has to keep up. It doubles each time that the replica becomes slow again.
const PROBATION_MIN: Duration = Duration::from_secs(5);

/// Upper limit for the probation time.
pub const PROBATION_MAX: Duration = Duration::from_secs(300);

/// The probation time is reset once a replica has not been slow for this long. A replica without samples for this long is
/// evicted.
const REMEMBERED_FOR: Duration = Duration::from_secs(600);

/// The time that one replica takes to acknowledge one entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct Probe {
    pub(super) offset: Offset,
    began: Time,
    checked_at: Time,
    /// The time waited so far, excluding pauses of the leader.
    waited: Duration,
    /// How long it took until enough other replicas had the entry.
    others: Option<Duration>,
}

impl Probe {
    pub(super) const fn new(offset: Offset, now: Time) -> Self {
        Self { offset, began: now, checked_at: now, waited: Duration::ZERO, others: None }
    }

    pub(super) fn check(&mut self, now: Time) {
        let elapsed = now.since(std::mem::replace(&mut self.checked_at, now));
        self.waited += elapsed.min(STEP);
    }

    /// When [`Probe::check`] is due.
    pub(super) fn next_check(&self) -> Option<Time> {
        (self.waited < WAIT_MAX).then(|| self.checked_at.next_multiple(STEP))
    }

    /// Records that enough other replicas have the entry, so the commit now waits only for this one.
    pub(super) fn others_have_it(&mut self) {
        self.others.get_or_insert(self.waited);
    }

    /// With `has_others`, the sample is late only if other replicas had the entry first.
    pub(super) fn end(self, is_answered: bool, has_others: bool, is_on_disk: bool) -> Sample {
        // A sync may take longer than any round trip, so a replica on disk can only be judged against other replicas.
        let is_relative = has_others || is_on_disk;
        let others = self.others.unwrap_or(if is_relative { self.waited } else { Duration::ZERO });
        let spread = if is_on_disk { SPREAD_ON_DISK } else { SPREAD_IN_MEMORY };
        Sample { began: self.began, took: self.waited, allowed_by_others: others * spread, is_answered }
    }
}

/// A probe that has ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    began: Time,
    took: Duration,
    /// The longest time that is in line with that of the other replicas.
    allowed_by_others: Duration,
    /// False if the link ended first, in which case the answer would have taken longer.
    is_answered: bool,
}

impl Sample {
    fn is_late(&self, normal: Duration) -> bool {
        self.took > (normal * 2).min(NORMAL_MAX).max(self.allowed_by_others) + MARGIN
    }
}

/// What the samples of one replica have shown.
#[derive(Debug)]
struct Pace {
    /// Moving average of the samples that were not late.
    normal: Duration,
    sampled_at: Time,
    /// Number of delays in the present series.
    delays: u32,
    /// End of the last delay.
    delayed_at: Option<Time>,
    /// Whether a sample was on time since the last delay.
    has_recovered: bool,
    probation: Duration,
    /// End of the probation, which may be in the past.
    slow_until: Option<Time>,
}

impl Pace {
    fn new(normal: Duration, now: Time) -> Self {
        Self {
            normal: normal.min(NORMAL_MAX),
            sampled_at: now,
            delays: 0,
            delayed_at: None,
            has_recovered: true,
            probation: PROBATION_MIN,
            slow_until: None,
        }
    }

    /// Returns whether the probation began or was extended.
    fn record(&mut self, sample: &Sample, now: Time) -> bool {
        self.sampled_at = now;
        if !sample.is_late(self.normal) {
            if sample.is_answered {
                self.normal = ((self.normal * 7 + sample.took) / 8).min(NORMAL_MAX);
                self.has_recovered = true;
            }
            return false;
        }
        let since_last = self.delayed_at.map_or(Duration::MAX, |at| sample.began.since(at));
        if since_last < DELAYS_APART_MIN {
            return false;
        }
        if !self.has_recovered && sample.is_answered && !sample.is_late(NORMAL_MAX) {
            // Every answer takes this long now, as when the route to the node has changed.
            self.normal = sample.took.min(NORMAL_MAX);
            return false;
        }
        self.delays = if since_last <= DELAYS_APART_MAX { self.delays.saturating_add(1) } else { 1 };
        self.delayed_at = Some(now);
        self.has_recovered = false;
        if self.delays < DELAYS_MIN {
            return false;
        }
        self.probation = match self.slow_until {
            Some(until) if now < until => self.probation,
            Some(until) if now.since(until) < REMEMBERED_FOR => (self.probation * 2).min(PROBATION_MAX),
            Some(_) | None => PROBATION_MIN,
        };
        self.slow_until = Some(now + self.probation);
        true
    }
}

/// Tracks which replicas on other nodes are slow, from the samples of all leaders on one shard.
#[derive(Debug, Default)]
pub struct SlowReplicas {
    paces: BTreeMap<Replica, Pace>,
    /// Verdicts that were not reported yet.
    news: BTreeMap<Replica, Time>,
}

impl SlowReplicas {
    pub(super) fn record(&mut self, replica: Replica, sample: &Sample, now: Time) {
        if let Some(pace) = self.paces.get_mut(&replica) {
            if pace.record(sample, now) {
                self.news.extend(pace.slow_until.map(|until| (replica, until)));
            }
        } else if sample.is_answered {
            self.paces.retain(|known, pace| {
                known.node != replica.node && now.since(pace.sampled_at) < REMEMBERED_FOR
            });
            self.news.retain(|known, _| self.paces.contains_key(known));
            self.paces.insert(replica, Pace::new(sample.took, now));
        }
    }

    /// If the replica is slow, returns the end of its probation.
    pub(super) fn until(&self, replica: Replica, now: Time) -> Option<Time> {
        self.paces.get(&replica)?.slow_until.filter(|until| now < *until)
    }

    #[must_use]
    pub fn has_news(&self) -> bool {
        !self.news.is_empty()
    }

    /// Returns a replica that has become slow or stays slow for longer, and until when.
    pub fn poll_news(&mut self) -> Option<(Replica, Time)> {
        self.news.pop_first()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether an entry is late at a replica on disk that needs this many syncs of 300 ms, while the others need one.
    fn is_late_after(syncs: u32) -> bool {
        let sync = Duration::from_millis(300);
        let probe = Probe { waited: sync * syncs, others: Some(sync), ..Probe::new(Offset(1), Time(0)) };
        probe.end(true, true, true).is_late(NORMAL_MAX)
    }

    #[test]
    fn entry_that_waits_for_earlier_syncs_of_an_equal_disk_is_not_late() {
        assert_eq!([4, 5].map(is_late_after), [false, true]);
    }
}
