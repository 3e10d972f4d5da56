//! Latencies of messages on one shard: histograms by class and stage, and the slowest message of each second.
//!
//! ```text
//!  accepted ──Stored──► committed ──Sent──► accepted by a socket ──Acknowledged──► acknowledged by a client
//! ```
//!
//! The publisher's node times every publish. The later stages are sampled, so that their cost does not grow
//! with the number of subscribers: on each shard, a message starts a trace for one subscriber, unless that
//! subscriber is already being traced. Times are those of the clock readings of the event loop, two per
//! iteration.

use crate::numbers::DeliveryNumber;
use multibeam_model::class::{CLASSES_MAX, ClassId, PartitionId};
use multibeam_model::identity::ClientId;
use multibeam_model::ids::{ClientSlot, SubIndex};
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::Position;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use std::collections::BTreeMap;

/// Upper bound of the first bucket. Each further one doubles it, up to 17 s; the last has no bound.
const FIRST_BOUND_US: u64 = 32;
const BUCKETS: usize = 21;

/// The slowest message of each second is kept for this many seconds.
pub const SLOWEST_SECONDS: usize = 60;

/// Maximum number of traces in progress. A connection uses the one at its slot modulo this number.
const TRACES: usize = 1024;

/// A part of the way of a message. See the drawing in the module's documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Stage {
    Stored,
    Sent,
    Acknowledged,
}

impl Stage {
    pub const ALL: [Self; 3] = [Self::Stored, Self::Sent, Self::Acknowledged];

    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Stored => "publish_to_stored",
            Self::Sent => "stored_to_sent",
            Self::Acknowledged => "sent_to_acknowledged",
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Histogram {
    counts: [u64; BUCKETS],
    pub sum_us: u64,
}

impl Histogram {
    #[inline]
    pub fn record(&mut self, us: u64) {
        // One is subtracted because the bound of a bucket belongs to it.
        let doublings = u64::BITS - (us.saturating_sub(1) / FIRST_BOUND_US).leading_zeros();
        self.counts[(doublings as usize).min(BUCKETS - 1)] += 1;
        self.sum_us = self.sum_us.wrapping_add(us);
    }

    #[must_use]
    pub fn count(&self) -> u64 {
        self.counts.iter().fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// The inclusive upper bound and the count of each bucket.
    pub fn buckets(&self) -> impl Iterator<Item = (Option<u64>, u64)> {
        (0..BUCKETS).map(|at| ((at < BUCKETS - 1).then(|| FIRST_BOUND_US << at), self.counts[at]))
    }

    pub fn merge(&mut self, other: &Self) {
        self.counts.iter_mut().zip(other.counts).for_each(|(own, other)| *own = own.saturating_add(other));
        self.sum_us = self.sum_us.wrapping_add(other.sum_us);
    }

    /// What was recorded after `earlier`.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let counts = std::array::from_fn(|at| self.counts[at].saturating_sub(earlier.counts[at]));
        Self { counts, sum_us: self.sum_us.wrapping_sub(earlier.sum_us) }
    }

    /// Interpolated within its bucket, as Prometheus does. `None` if the histogram is empty.
    #[must_use]
    pub fn quantile_us(&self, quantile: f64) -> Option<u64> {
        let mut rank = self.count() as f64 * quantile;
        let mut low = 0;
        for (bound, count) in self.buckets() {
            // The last bucket has no upper bound, so its values count as its lower one.
            let high = bound.unwrap_or(low);
            if count > 0 && rank <= count as f64 {
                return Some(low + ((high - low) as f64 * rank / count as f64) as u64);
            }
            rank -= count as f64;
            low = high;
        }
        None
    }
}

/// A message that has passed a stage.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Timed {
    pub stage: Stage,
    pub us: u64,
    pub ended: Time,
    pub partition: PartitionId,
    pub position: Position,
    pub topic: SmolStr,
    /// The publisher in the first stage, and the subscriber in the others.
    pub client: ClientId,
}

/// The latencies of a shard or a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LatencyReport {
    pub now: Time,
    /// One histogram per [`Stage`].
    pub classes: BTreeMap<ClassId, [Histogram; 3]>,
    /// The slowest message of each second and stage, sorted by second.
    pub slowest: Vec<Timed>,
}

const fn second(time: Time) -> u64 {
    time.0 / 1_000_000
}

impl LatencyReport {
    /// One histogram per [`Stage`].
    #[must_use]
    pub fn of_all_classes(&self) -> [Histogram; 3] {
        self.of_sets(self.classes.keys().copied()).unwrap_or_default()
    }

    /// The same for some partition sets. `None` if none of them has had a message.
    pub fn of_sets(&self, sets: impl Iterator<Item = ClassId>) -> Option<[Histogram; 3]> {
        sets.filter_map(|id| self.classes.get(&id).copied()).reduce(|mut sums, stages| {
            sums.iter_mut().zip(&stages).for_each(|(sum, of_set)| sum.merge(of_set));
            sums
        })
    }

    /// Adds the report of another shard or node.
    pub(crate) fn merge(&mut self, other: Self) {
        self.now = self.now.max(other.now);
        for (class, stages) in other.classes {
            self.classes
                .entry(class)
                .or_default()
                .iter_mut()
                .zip(&stages)
                .for_each(|(own, other)| own.merge(other));
        }
        self.slowest.extend(other.slowest);
        // The slowest message of each second and stage is sorted first, and is the one that `dedup_by_key`
        // keeps.
        self.slowest.sort_by_key(|timed| (second(timed.ended), timed.stage, std::cmp::Reverse(timed.us)));
        self.slowest.dedup_by_key(|timed| (second(timed.ended), timed.stage));
    }
}

/// What the trace of a session waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tracing {
    /// The session has no trace.
    None,
    /// The socket has to accept the message.
    Send,
    /// The client has to acknowledge it.
    Ack,
}

/// A message on its way to one subscriber.
#[derive(Clone, Debug)]
pub(crate) struct Sample {
    pub(crate) connection: ConnectionId,
    /// Index of the subscription in its session.
    pub(crate) sub: SubIndex,
    /// Set once the message was sent: the delivery whose acknowledgement covers it.
    pub(crate) frame: Option<DeliveryNumber>,
    /// `message.ended` is the start of the current stage.
    pub(crate) message: Timed,
}

#[derive(Debug)]
pub(crate) struct Latencies {
    /// A list suffices, because a shard has messages of few classes.
    classes: Vec<(ClassId, [Histogram; 3])>,
    /// Indexed by the second modulo [`SLOWEST_SECONDS`], and by stage.
    slowest: Box<[[Option<Timed>; 3]]>,
    traces: Box<[Option<Sample>]>,
}

impl Default for Latencies {
    fn default() -> Self {
        let slowest = vec![Default::default(); SLOWEST_SECONDS].into();
        Self { classes: Vec::new(), slowest, traces: vec![None; TRACES].into() }
    }
}

impl Latencies {
    /// Records a latency. `message` is called only if it is the slowest so far. That means the slowest of
    /// this stage in the present second. `us` is the duration in microseconds.
    #[inline]
    pub(crate) fn record(
        &mut self,
        class: ClassId,
        stage: Stage,
        us: u64,
        now: Time,
        message: impl FnOnce() -> Timed,
    ) {
        let at =
            self.classes.iter().position(|(id, _)| *id == class).unwrap_or_else(|| self.add_class(class));
        let (_, histograms) = &mut self.classes[at];
        histograms[stage as usize].record(us);
        let slowest = &mut self.slowest[second(now) as usize % SLOWEST_SECONDS][stage as usize];
        // The entry may still be from the same second of an earlier minute.
        if slowest.as_ref().is_none_or(|so_far| so_far.us < us || second(so_far.ended) != second(now)) {
            *slowest = Some(message());
        }
    }

    /// Adds histograms for a class, and returns their index.
    #[cold]
    fn add_class(&mut self, class: ClassId) -> usize {
        // Class ids are never reused, so the lowest ones mostly belong to removed classes.
        if self.classes.len() == 2 * CLASSES_MAX {
            self.classes.sort_by_key(|(class, _)| std::cmp::Reverse(*class));
            self.classes.pop();
        }
        self.classes.push((class, Default::default()));
        self.classes.len() - 1
    }

    /// The slot for a trace of this connection, if it is free.
    pub(crate) fn vacancy(&mut self, slot: ClientSlot) -> Option<&mut Option<Sample>> {
        Some(&mut self.traces[slot as usize % TRACES]).filter(|trace| trace.is_none())
    }

    /// Takes the trace of a connection if `is_over` holds for it. Its slot may have the trace of another
    /// connection instead.
    fn take_if(&mut self, connection: ConnectionId, is_over: impl FnOnce(&Sample) -> bool) -> Option<Sample> {
        self.traces[connection.slot as usize % TRACES]
            .take_if(|trace| trace.connection == connection && is_over(trace))
    }

    /// Records the stage of a trace that ends now.
    fn end_stage(&mut self, trace: &mut Sample, stage: Stage, now: Time) {
        let message = &mut trace.message;
        message.stage = stage;
        message.us = now.0.saturating_sub(message.ended.0);
        message.ended = now;
        self.record(message.partition.class, stage, message.us, now, || message.clone());
    }

    /// Handles a send of a subscription's messages up to `to`, the last one as `frame`. Returns whether it
    /// included the traced one.
    pub(crate) fn handle_sent(
        &mut self,
        id: ConnectionId,
        sub: SubIndex,
        to: Position,
        frame: DeliveryNumber,
        now: Time,
    ) -> bool {
        let is_sent =
            |trace: &Sample| trace.frame.is_none() && trace.sub == sub && trace.message.position <= to;
        let Some(mut trace) = self.take_if(id, is_sent) else { return false };
        self.end_stage(&mut trace, Stage::Sent, now);
        self.traces[id.slot as usize % TRACES] = Some(Sample { frame: Some(frame), ..trace });
        true
    }

    /// Handles an acknowledgement of all deliveries up to `acked`. Returns whether that has ended the trace
    /// of the connection.
    pub(crate) fn handle_ack(&mut self, id: ConnectionId, acked: DeliveryNumber, now: Time) -> bool {
        let is_acked = |trace: &Sample| trace.frame.is_some_and(|frame| frame.distance(acked) >= 0);
        let Some(mut trace) = self.take_if(id, is_acked) else { return false };
        self.end_stage(&mut trace, Stage::Acknowledged, now);
        true
    }

    /// Cancels the trace of the subscription at index `sub`, whose message may never be sent. If `sub` is
    /// `None`, cancels any trace of the connection. Returns whether there was one.
    pub(crate) fn cancel(&mut self, id: ConnectionId, sub: Option<SubIndex>) -> bool {
        self.take_if(id, |trace| sub.is_none_or(|sub| trace.sub == sub && trace.frame.is_none())).is_some()
    }

    pub(crate) fn report(&self, now: Time) -> LatencyReport {
        let is_recent = |timed: &&Timed| second(now) < second(timed.ended) + SLOWEST_SECONDS as u64;
        let slowest = self.slowest.iter().flatten().flatten().filter(is_recent).cloned().collect();
        let mut report = LatencyReport::default();
        report.merge(LatencyReport { now, classes: self.classes.iter().copied().collect(), slowest });
        report
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_of_buckets_are_inclusive() {
        for (us, expected) in
            [(0, Some(32)), (32, Some(32)), (33, Some(64)), (1024, Some(1024)), (u64::MAX, None)]
        {
            let mut histogram = Histogram::default();
            histogram.record(us);
            assert_eq!(histogram.buckets().find(|(_, count)| *count == 1).unwrap().0, expected, "{us}");
        }
    }

    #[test]
    fn quantiles_are_interpolated_over_what_was_added() {
        let mut histogram = Histogram::default();
        (0..1000).for_each(|_| histogram.record(1));
        let earlier = histogram;
        assert_eq!(histogram.since(&earlier).quantile_us(0.5), None);
        (0..100).for_each(|at| histogram.record(if at < 50 { 100 } else { 1000 }));
        assert_eq!(
            [0.25, 0.75].map(|quantile| histogram.since(&earlier).quantile_us(quantile)),
            [Some(96), Some(768)]
        );
    }

    #[test]
    fn slowest_of_each_second_is_kept_for_a_minute() {
        let mut latencies = Latencies::default();
        for (ms, us) in [(0, 9), (1000, 5), (1100, 7), (1200, 6), (2000, 1), (60_000, 2)] {
            let stage = Stage::Stored;
            let ended = Time(ms * 1000);
            let partition = PartitionId::default();
            let position = Position::default();
            let topic = SmolStr::default();
            let client = ClientId(0);
            let timed = Timed { stage, us, ended, partition, position, topic, client };
            latencies.record(partition.class, stage, us, ended, || timed);
        }
        let slowest = |ms: u64| {
            latencies.report(Time(ms * 1000)).slowest.iter().map(|timed| timed.us).collect::<Vec<_>>()
        };
        assert_eq!(slowest(60_500), [7, 1, 2]);
        assert_eq!(slowest(61_000), [1, 2]);
    }
}
