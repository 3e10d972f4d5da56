//! Self-monitoring of a node: a time series of the last minutes, and the alerts that follow from it.
//!
//! ```text
//!  Reading, every 5 s ─► Recorder ─┬─► series of Samples ─► Point::merge ─► charts of the console
//!                                  └─► active alerts ─────► Alert::merge ─► GET /alerts
//! ```
//!
//! Each node records only itself. The node that serves the console asks all members for their [`Recording`]s
//! and merges them.
//!
//! The [`Watchdog`] is independent of this. It decides when a node is stuck and has to be restarted.

mod alerts;
mod busy_classes;
mod busy_threads;
mod series;
mod watchdog;

pub use alerts::{ActiveAlert, Alert, PrometheusRule, RULES, Rule, Scope, Severity};
pub use busy_classes::ShardLoad;
pub use busy_threads::{ThreadLoad, ThreadTime};
pub use series::{Budgets, Counters, DiskGauges, Latencies, Point, SAMPLE_INTERVAL, SERIES_SPAN, Sample};
pub use watchdog::{Watchdog, WatchdogSettings};

use alerts::Alerts;
use multibeam_model::Time;
use serde::{Deserialize, Serialize};
use series::Series;
use smol_str::SmolStr;
use std::time::Duration;

/// The current state of a node and its cluster. The fields correspond to the gauges of `/metrics`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Gauges {
    pub connections: u64,
    pub connections_max: u64,
    /// Resident memory of the process.
    pub memory_bytes: u64,
    pub budgets: Budgets,
    /// Connections whose retransmissions are not acknowledged.
    pub unanswered_connections: usize,
    pub leaked_descriptors: usize,
    pub members: usize,
    pub failed_nodes: usize,
    pub excluded_nodes: usize,
    /// Also 0 without a majority.
    pub failures_tolerated: usize,
    pub voters_behind: usize,
    pub critical_zones: usize,
    /// Links and disks that are slower than the settings allow for.
    pub too_slow: usize,
    pub slow_replicas: usize,
    pub partitions_offline: usize,
    pub partitions_below_min_in_sync: usize,
    pub partitions_under_replicated: usize,
    pub clock_error: Duration,
    pub is_isolated: bool,
    /// The [`Recorder`] derives it from [`Reading::shards`].
    pub has_busy_class: bool,
    /// The [`Recorder`] derives it from [`Reading::threads`].
    pub has_saturated_thread: bool,
    /// The [`Recorder`] derives them from [`Reading::classes`].
    pub has_shortened_class: bool,
    pub has_unapplied_class: bool,
    pub has_reload_error: bool,
    pub has_certificate_error: bool,
    pub has_expiring_certificate: bool,
    /// `None` unless a class is on disk.
    pub disk: Option<DiskGauges>,
}

/// The metrics of a node at one moment.
#[derive(Clone, Debug, Default)]
pub struct Reading {
    /// Wall-clock time in milliseconds since 1970.
    pub time_ms: u64,
    pub counters: Counters,
    pub gauges: Gauges,
    pub shards: Vec<ShardLoad>,
    pub threads: Vec<ThreadTime>,
    pub classes: TroubledClasses,
}

/// The patterns of the topic classes that alerts name.
#[derive(Clone, Debug, Default)]
pub struct TroubledClasses {
    /// A crowded disk has lowered their limits below what their users expect (F5).
    pub shortened: Vec<SmolStr>,
    /// The configuration has other settings for them than the cluster (U4).
    pub unapplied: Vec<SmolStr>,
}

/// What a node has recorded about itself.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Recording {
    /// The node's wall-clock time when it answered, in milliseconds since 1970.
    pub time_ms: u64,
    /// Oldest first.
    pub samples: Vec<Sample>,
    pub alerts: Vec<ActiveAlert>,
}

impl Recording {
    /// Converts the times to another node's clock, which showed `time_ms` at the same moment. Samples move by
    /// whole intervals, so a small difference has no effect.
    pub fn shift_to(&mut self, time_ms: u64) {
        let half_interval_ms = SAMPLE_INTERVAL.as_millis() as u64 / 2;
        let shift_s =
            series::interval_start_s(time_ms.abs_diff(self.time_ms).saturating_add(half_interval_ms));
        let shift = if time_ms > self.time_ms { u64::saturating_add } else { u64::saturating_sub };
        for sample in &mut self.samples {
            sample.time_s = shift(sample.time_s, shift_s);
        }
        self.time_ms = time_ms;
    }
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct Recorder {
    /// Start of the interval of the last reading that was requested, in seconds since 1970.
    requested_s: u64,
    series: Series,
    busy_classes: busy_classes::BusyClasses,
    busy_threads: busy_threads::BusyThreads,
    classes: TroubledClasses,
    alerts: Alerts,
}

impl Recorder {
    /// Returns true once in each [`SAMPLE_INTERVAL`]. The caller then passes a reading to
    /// [`Recorder::handle_reading`].
    ///
    /// Intervals begin at multiples of the wall clock, so that the samples of different nodes can be added.
    pub fn poll_due(&mut self, time_ms: u64) -> bool {
        let interval_s = series::interval_start_s(time_ms);
        std::mem::replace(&mut self.requested_s, interval_s) != interval_s
    }

    /// The latencies of the previous reading, if no message has been published or delivered since. They are
    /// then still current, and the caller does not have to wake its shards.
    #[must_use]
    pub fn unchanged_latencies(&self, counters: &Counters) -> Option<Latencies> {
        let previous = self.series.counters()?;
        let is_idle = (previous.published, previous.delivered) == (counters.published, counters.delivered);
        is_idle.then_some(previous.latencies)
    }

    /// The latencies of the previous reading.
    #[must_use]
    pub fn last_latencies(&self) -> Latencies {
        self.series.counters().map(|counters| counters.latencies).unwrap_or_default()
    }

    /// Adds a reading to the series, and evaluates all alert rules with it.
    pub fn handle_reading(&mut self, reading: &Reading, now: Time) {
        self.busy_classes.push(&reading.shards, now);
        self.busy_threads.push(&reading.threads, now);
        self.series.push(reading, self.busy_threads.busiest(), now);
        self.classes.clone_from(&reading.classes);
        let gauges = Gauges {
            has_shortened_class: !self.classes.shortened.is_empty(),
            has_unapplied_class: !self.classes.unapplied.is_empty(),
            has_busy_class: !self.busy_classes.patterns().is_empty(),
            has_saturated_thread: !self.busy_threads.saturated().is_empty(),
            ..reading.gauges
        };
        self.alerts.evaluate(&gauges, &self.series, now);
    }

    /// The active alerts, and the samples of the last `span`.
    #[must_use]
    pub fn recording(&self, span: Duration, time_ms: u64, now: Time) -> Recording {
        Recording {
            time_ms,
            samples: self.series.last(span).cloned().collect(),
            alerts: self.alerts.active(
                &self.busy_classes.patterns(),
                &self.busy_threads.saturated(),
                &self.classes,
                now,
            ),
        }
    }

    pub fn invariants(&self) {
        self.series.invariants();
    }
}

#[cfg(test)]
mod tests;
