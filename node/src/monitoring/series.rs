//! The time series of a node, and the sums over the series of several nodes.

use super::{Reading, ThreadLoad};
use multibeam_broker::trace::latency::Histogram;
use multibeam_model::Time;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// How far back a series reaches. This is also the longest range that an alert rule looks at.
pub const SERIES_SPAN: Duration = Duration::from_secs(15 * 60);

const SAMPLES_MAX: usize = samples_in(SERIES_SPAN);

const _: () = assert!(SAMPLES_MAX * size_of::<Sample>() < 128 << 10, "a series takes less than 128 KiB");

pub(super) const fn samples_in(span: Duration) -> usize {
    (span.as_secs() / SAMPLE_INTERVAL.as_secs()) as usize
}

/// The start of the interval that contains a time, in seconds since 1970.
pub(super) const fn interval_start_s(time_ms: u64) -> u64 {
    time_ms / 1000 / SAMPLE_INTERVAL.as_secs() * SAMPLE_INTERVAL.as_secs()
}

/// The latencies of messages. The time until a client acknowledges is left out, because clients delay their
/// acknowledgements on purpose.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Latencies {
    /// From the publish until the message is stored.
    pub stored: Histogram,
    /// From then until it is sent.
    pub sent: Histogram,
}

impl Latencies {
    fn since(&self, earlier: &Self) -> Self {
        Self { stored: self.stored.since(&earlier.stored), sent: self.sent.since(&earlier.sent) }
    }

    fn merge(&mut self, other: &Self) {
        self.stored.merge(&other.stored);
        self.sent.merge(&other.sent);
    }
}

/// Values that only grow: totals since the start in a [`Reading`], and increases in a [`Sample`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Counters {
    pub published: u64,
    pub delivered: u64,
    /// Publishes that were refused or exceeded their deadline.
    pub refused: u64,
    pub messages_lost: u64,
    pub young_evicted_with_topics: u64,
    /// Clients that were told to retry later.
    pub rejected: u64,
    pub young_evicted_by_budget: u64,
    pub backlogs_unprotected: u64,
    pub leases_lost: u64,
    /// Batches that the journal has synced, and the time that they took.
    pub syncs: u64,
    pub sync_us: u64,
    pub blocks_repaired: u64,
    pub blocks_lost: u64,
    pub cursors_ahead: u64,
    pub cpu_us: u64,
    pub latencies: Latencies,
}

impl Counters {
    fn since(&self, earlier: &Self) -> Self {
        Self {
            published: self.published.saturating_sub(earlier.published),
            delivered: self.delivered.saturating_sub(earlier.delivered),
            refused: self.refused.saturating_sub(earlier.refused),
            messages_lost: self.messages_lost.saturating_sub(earlier.messages_lost),
            young_evicted_with_topics: self
                .young_evicted_with_topics
                .saturating_sub(earlier.young_evicted_with_topics),
            rejected: self.rejected.saturating_sub(earlier.rejected),
            young_evicted_by_budget: self
                .young_evicted_by_budget
                .saturating_sub(earlier.young_evicted_by_budget),
            backlogs_unprotected: self.backlogs_unprotected.saturating_sub(earlier.backlogs_unprotected),
            leases_lost: self.leases_lost.saturating_sub(earlier.leases_lost),
            syncs: self.syncs.saturating_sub(earlier.syncs),
            sync_us: self.sync_us.saturating_sub(earlier.sync_us),
            blocks_repaired: self.blocks_repaired.saturating_sub(earlier.blocks_repaired),
            cursors_ahead: self.cursors_ahead.saturating_sub(earlier.cursors_ahead),
            blocks_lost: self.blocks_lost.saturating_sub(earlier.blocks_lost),
            cpu_us: self.cpu_us.saturating_sub(earlier.cpu_us),
            latencies: self.latencies.since(&earlier.latencies),
        }
    }
}

/// The state of the message store of a node.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct DiskGauges {
    pub message_bytes: u64,
    pub free_bytes: u64,
    pub volume_bytes: u64,
    pub is_full: bool,
    pub is_stalled: bool,
    pub damaged_blocks: u64,
    /// Since the node has started.
    pub repaired_blocks: u64,
}

/// How full each memory budget is on the fullest shard of a node, in percent. The metrics
/// `multibeam_budget_*_percent` describe them.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Budgets {
    pub messages: u8,
    pub topics: u8,
    pub owed: u8,
    pub values: u8,
    pub sessions: u8,
    pub groups: u8,
    pub users: u8,
    pub producers: u8,
    pub keys: u8,
}

impl Budgets {
    /// The fullest of the budgets that refuse something or evict unacknowledged messages when they are full.
    pub(super) fn fullest_critical(self) -> u8 {
        self.owed.max(self.values).max(self.sessions).max(self.groups).max(self.users).max(self.keys)
    }
}

/// What happened on one node between two readings.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Sample {
    /// The end of the interval in seconds since 1970, a multiple of [`SAMPLE_INTERVAL`].
    pub time_s: u64,
    /// The exact time between the readings.
    pub duration_ms: u64,
    pub increase: Counters,
    pub connections: u64,
    pub memory_bytes: u64,
    pub budgets: Budgets,
    pub has_slow_replica: bool,
    pub busiest_thread: Option<ThreadLoad>,
    pub disk: Option<DiskGauges>,
}

impl Sample {
    fn per_second(&self, increase: u64) -> f64 {
        increase as f64 * 1000.0 / self.duration_ms.max(1) as f64
    }

    /// CPU time of the process, in percent of one core.
    #[must_use]
    pub fn cpu_percent(&self) -> f64 {
        self.per_second(self.increase.cpu_us) / 10_000.0
    }
}

#[derive(Debug, Default)]
pub(super) struct Series {
    /// The counters of the last reading, and its time.
    previous: Option<(Counters, Time)>,
    /// Oldest first.
    samples: VecDeque<Sample>,
}

impl Series {
    /// Adds the sample for the time since the previous reading. The first reading gives no sample, because
    /// the increases of its counters are unknown.
    pub(super) fn push(&mut self, reading: &Reading, busiest_thread: Option<ThreadLoad>, now: Time) {
        let Some((earlier, earlier_at)) = self.previous.replace((reading.counters.clone(), now)) else {
            self.samples.reserve_exact(SAMPLES_MAX);
            return;
        };
        let time_s = interval_start_s(reading.time_ms);
        // The wall clock may have been set back.
        while self.samples.pop_back_if(|newest| newest.time_s >= time_s).is_some() {}
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back(Sample {
            time_s,
            duration_ms: now.ms_since(earlier_at),
            increase: reading.counters.since(&earlier),
            connections: reading.gauges.connections,
            memory_bytes: reading.gauges.memory_bytes,
            budgets: reading.gauges.budgets,
            has_slow_replica: reading.gauges.slow_replicas > 0,
            busiest_thread,
            disk: reading.gauges.disk,
        });
    }

    pub(super) fn counters(&self) -> Option<&Counters> {
        self.previous.as_ref().map(|(counters, _)| counters)
    }

    /// The samples of the last `span`, oldest first.
    pub(super) fn last(&self, span: Duration) -> impl Iterator<Item = &Sample> {
        self.samples.iter().skip(self.samples.len().saturating_sub(samples_in(span)))
    }

    pub(super) fn invariants(&self) {
        assert!(self.samples.len() <= SAMPLES_MAX, "too many samples are kept");
        assert!(self.samples.iter().is_sorted_by(|a, b| a.time_s < b.time_s), "samples are out of order");
    }
}

/// The samples of several nodes for one interval. Values are sums over the nodes, unless their names end in
/// `max`.
#[derive(Clone, Debug, Default)]
pub struct Point {
    /// The number of nodes that have a sample for this interval.
    pub nodes: usize,
    pub connections: u64,
    pub published_per_second: f64,
    pub delivered_per_second: f64,
    pub latencies: Latencies,
    pub memory_bytes: u64,
    pub memory_bytes_max: u64,
    pub cpu_percent: f64,
    pub cpu_percent_max: f64,
}

impl Point {
    /// Adds up the samples of each interval. The keys are their [`Sample::time_s`].
    pub fn merge<'a>(samples: impl IntoIterator<Item = &'a Sample>) -> BTreeMap<u64, Self> {
        let mut points = BTreeMap::<u64, Self>::new();
        for sample in samples {
            points.entry(sample.time_s).or_default().add(sample);
        }
        points
    }

    fn add(&mut self, sample: &Sample) {
        self.nodes += 1;
        self.connections = self.connections.saturating_add(sample.connections);
        self.published_per_second += sample.per_second(sample.increase.published);
        self.delivered_per_second += sample.per_second(sample.increase.delivered);
        self.latencies.merge(&sample.increase.latencies);
        self.memory_bytes = self.memory_bytes.saturating_add(sample.memory_bytes);
        self.memory_bytes_max = self.memory_bytes_max.max(sample.memory_bytes);
        self.cpu_percent += sample.cpu_percent();
        self.cpu_percent_max = self.cpu_percent_max.max(sample.cpu_percent());
    }
}
