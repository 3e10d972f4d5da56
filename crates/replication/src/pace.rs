//! Pace of replicas: times their acknowledgements, and finds the replicas that keep delaying commits.
//!
//! ```text
//!  Probe (one for each follower) ─► Sample ─► SlowReplicas (one for each shard) ─► all its leaders
//! ```
//!
//! Slowness affects a whole node, and a single partition may have too few messages to detect it, so the
//! leaders of a shard share their samples and the verdict. The verdict only affects which in-sync set a
//! leader proposes; no safety rule depends on it.

use multibeam_model::{Replica, Time};
use multibeam_wire::Offset;
use std::collections::BTreeMap;
use std::time::Duration;

/// A leader checks a probe at least this often. A longer interval means that the leader itself was paused,
/// and does not count.
pub const STEP: Duration = Duration::from_millis(25);

/// A probe that has waited this long needs no more timers.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// An acknowledgement is late if it takes twice the expected time and this much more. A busy machine causes
/// shorter delays.
const MARGIN: Duration = Duration::from_millis(75);

/// A replica is expected to take at most this many times as long as the others.
const SPREAD_IN_MEMORY: u32 = 2;

/// The same on disk. An entry may wait for the write that its shard has in flight, and each write may wait
/// for the batch of other shards. So it takes between one and four syncs on equal disks.
const SPREAD_ON_DISK: u32 = 4;

/// Upper limit for the normal latency of a replica. It is above the longest supported round trip.
const NORMAL_MAX: Duration = Duration::from_millis(250);

/// A late acknowledgement counts as a new delay only if its entry was appended at least this long after the
/// previous delay.
const DELAYS_APART_MIN: Duration = Duration::from_millis(200);

/// A replica is slow after this many delays in a series.
const DELAYS_MIN: u32 = 3;

/// Delays belong to one series if they are at most this far apart.
const DELAYS_APART_MAX: Duration = Duration::from_secs(5);

/// Time for which a slow replica has to keep up. It doubles each time that the replica becomes slow again.
const PROBATION_MIN: Duration = Duration::from_secs(5);

/// Upper limit for the probation time.
pub const PROBATION_MAX: Duration = Duration::from_secs(300);

/// The probation time is reset once a replica has not been slow for this long. A replica without samples for
/// this long is evicted.
const REMEMBERED_FOR: Duration = Duration::from_secs(600);

/// The time that one replica takes to acknowledge one entry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Probe {
    pub(crate) offset: Offset,
    began: Time,
    checked_at: Time,
    /// The time waited so far, excluding pauses of the leader.
    waited: Duration,
    /// How long it took until enough other replicas had the entry.
    others: Option<Duration>,
}

impl Probe {
    pub(crate) const fn new(offset: Offset, now: Time) -> Self {
        Self { offset, began: now, checked_at: now, waited: Duration::ZERO, others: None }
    }

    /// Adds the time since the last call to the wait.
    pub(crate) fn count_wait(&mut self, now: Time) {
        // A longer interval means that the leader was paused, which is not the fault of the replica.
        self.waited += now.since(self.checked_at).min(STEP);
        self.checked_at = now;
    }

    /// When [`Probe::count_wait`] is due. All probes use multiples of [`STEP`], so that they share a wake-up.
    fn next_check(&self) -> Option<Time> {
        (self.waited < WAIT_MAX).then(|| self.checked_at.next_multiple(STEP))
    }

    /// Records that enough other replicas have the entry, so the commit now waits only for this one.
    pub(crate) fn note_others_have_entry(&mut self) {
        self.others.get_or_insert(self.waited);
    }

    /// Turns the probe into a sample, which states how long the replica took, and how long it was allowed to
    /// take in view of the other replicas.
    pub(crate) fn end(self, Ending { is_answered, has_others, is_on_disk }: Ending) -> Sample {
        // A sync may take longer than any round trip, so a replica on disk can only be judged against other
        // replicas.
        let is_relative = has_others || is_on_disk;
        let others = match self.others {
            Some(others) => others,
            // No other replica was quicker, so this sample is never late.
            None if is_relative => self.waited,
            // Only the replica's own normal time counts.
            None => Duration::ZERO,
        };
        let spread = if is_on_disk { SPREAD_ON_DISK } else { SPREAD_IN_MEMORY };
        Sample { began: self.began, took: self.waited, allowed_by_others: others * spread, is_answered }
    }
}

/// The circumstances in which a probe ends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ending {
    /// False if the link has ended before the acknowledgement.
    pub(crate) is_answered: bool,
    /// Whether there are enough replicas for a comparison. The sample is then late only if those had the
    /// entry first.
    pub(crate) has_others: bool,
    pub(crate) is_on_disk: bool,
}

/// A probe that has ended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    began: Time,
    took: Duration,
    /// The longest time that is in line with that of the other replicas.
    allowed_by_others: Duration,
    /// False if the link ended first, in which case the answer would have taken longer.
    is_answered: bool,
}

impl Sample {
    /// Whether it took longer than both the replica's `normal` time and the other replicas explain.
    fn is_late(&self, normal: Duration) -> bool {
        let allowed_by_history = (normal * 2).min(NORMAL_MAX);
        self.took > allowed_by_history.max(self.allowed_by_others) + MARGIN
    }
}

/// What one leader knows of the pace of one replica.
#[derive(Debug, Default)]
pub(crate) struct Timing {
    pub(crate) probe: Option<Probe>,
    /// The result of the last probe, until it is passed to [`SlowReplicas`].
    pub(crate) sample: Option<Sample>,
    /// Until when [`SlowReplicas`] considers the replica slow.
    slow_until: Option<Time>,
}

impl Timing {
    /// The verdict as of the last [`Timing::exchange`].
    pub(crate) const fn is_slow(&self) -> bool {
        self.slow_until.is_some()
    }

    /// Updates the probe, passes the sample to `slow`, and reads back the verdict.
    pub(crate) fn exchange(&mut self, replica: Replica, slow: &mut SlowReplicas, now: Time) {
        if let Some(probe) = &mut self.probe {
            probe.count_wait(now);
        }
        if let Some(sample) = self.sample.take() {
            slow.record(replica, &sample, now);
        }
        self.slow_until = slow.until(replica, now);
    }

    /// When [`Timing::exchange`] has to be called again.
    pub(crate) fn next_exchange(&self) -> Option<Time> {
        Time::earliest(self.probe.and_then(|probe| probe.next_check()), self.slow_until)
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

    /// Adds a sample. If that begins or extends the probation, in which the replica counts as slow, returns
    /// its new end.
    fn record(&mut self, sample: &Sample, now: Time) -> Option<Time> {
        self.sampled_at = now;
        if !sample.is_late(self.normal) {
            // A probe that ended with its link does not show how long the answer would have taken.
            if sample.is_answered {
                self.normal = ((self.normal * 7 + sample.took) / 8).min(NORMAL_MAX);
                self.has_recovered = true;
            }
            return None;
        }
        let since_last = self.delayed_at.map_or(Duration::MAX, |at| sample.began.since(at));
        // One pause of the replica delays the probes of many partitions, and must count only once.
        if since_last < DELAYS_APART_MIN {
            return None;
        }
        if !self.has_recovered && sample.is_answered && !sample.is_late(NORMAL_MAX) {
            // Every answer takes this long now, as when the route to the node has changed.
            self.normal = sample.took.min(NORMAL_MAX);
            return None;
        }
        self.delays = if since_last <= DELAYS_APART_MAX { self.delays.saturating_add(1) } else { 1 };
        self.delayed_at = Some(now);
        self.has_recovered = false;
        if self.delays < DELAYS_MIN {
            return None;
        }
        self.probation = match self.slow_until {
            // The replica is still slow, so its probation only starts again.
            Some(until) if now < until => self.probation,
            // It has relapsed. A longer probation keeps it from joining and leaving the in-sync set all the
            // time.
            Some(until) if now.since(until) < REMEMBERED_FOR => (self.probation * 2).min(PROBATION_MAX),
            Some(_) | None => PROBATION_MIN,
        };
        self.slow_until = Some(now + self.probation);
        self.slow_until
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
    /// Adds a sample of a replica. If that begins or extends its probation, the verdict is queued for
    /// [`SlowReplicas::poll_event`]. An unknown replica is only added with a sample that was answered.
    fn record(&mut self, replica: Replica, sample: &Sample, now: Time) {
        if let Some(pace) = self.paces.get_mut(&replica) {
            if let Some(slow_until) = pace.record(sample, now) {
                self.news.insert(replica, slow_until);
            }
        } else if sample.is_answered {
            // The map grows only here, so this is where earlier incarnations and idle replicas are evicted.
            self.paces.retain(|other, pace| {
                other.node != replica.node && now.since(pace.sampled_at) < REMEMBERED_FOR
            });
            self.news.retain(|other, _| self.paces.contains_key(other));
            // The first answer is all that is known of the replica's normal time.
            self.paces.insert(replica, Pace::new(sample.took, now));
        }
    }

    /// If the replica is slow, returns the end of its probation.
    fn until(&self, replica: Replica, now: Time) -> Option<Time> {
        self.paces.get(&replica)?.slow_until.filter(|until| now < *until)
    }

    #[must_use]
    pub fn has_event(&self) -> bool {
        !self.news.is_empty()
    }

    /// Returns a replica that has become slow or stays slow for longer, and until when.
    pub fn poll_event(&mut self) -> Option<(Replica, Time)> {
        self.news.pop_first()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether an entry is late at a replica on disk that needs this many syncs of 300 ms, while the others
    /// need one.
    fn is_late_after(syncs: u32) -> bool {
        let sync = Duration::from_millis(300);
        let probe = Probe { waited: sync * syncs, others: Some(sync), ..Probe::new(Offset(1), Time(0)) };
        probe.end(Ending { is_answered: true, has_others: true, is_on_disk: true }).is_late(NORMAL_MAX)
    }

    #[test]
    fn entry_that_waits_for_earlier_syncs_of_an_equal_disk_is_not_late() {
        assert_eq!([4, 5].map(is_late_after), [false, true]);
    }
}
