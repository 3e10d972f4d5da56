//! Self-monitoring of a node: a time series of the last minutes, and the alerts that follow from it.
//!
//! ```text
//!  Reading, every 5 s ─► Recorder ─┬─► series of Samples ─► Point::merge ─► charts of the console
//!                                  └─► active alerts ─────► Alert::merge ─► GET /alerts
//! ```
//!
//! Each node records only itself. The node that serves the console asks all members for their [`Recording`]s and merges them.

mod alerts;
mod series;

pub use alerts::{ActiveAlert, Alert, RULES, Rule, Scope, Severity};
pub use series::{Counters, Point, SAMPLE_INTERVAL, SERIES_SPAN, Sample};

use crate::latency::Histogram;
use crate::time::Time;
use alerts::Alerts;
use serde::{Deserialize, Serialize};
use series::Series;
use std::time::Duration;

/// The current state of a node and its cluster. The fields correspond to the gauges of `/metrics`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Gauges {
    pub connections: u64,
    pub connections_max: u64,
    /// Resident memory of the process.
    pub memory_bytes: u64,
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
    pub clock_error: Duration,
    pub is_isolated: bool,
    pub has_certificate_error: bool,
    pub has_expiring_certificate: bool,
}

/// The metrics of a node at one moment.
#[derive(Clone, Debug, Default)]
pub struct Reading {
    /// Wall-clock time in milliseconds since 1970.
    pub time_ms: u64,
    pub counters: Counters,
    pub gauges: Gauges,
}

/// What a node has recorded about itself.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Recording {
    /// Oldest first.
    pub samples: Vec<Sample>,
    pub alerts: Vec<ActiveAlert>,
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct Recorder {
    /// Start of the interval of the last reading that was requested, in seconds since 1970.
    requested_s: u64,
    series: Series,
    alerts: Alerts,
}

impl Recorder {
    /// Returns true once in each [`SAMPLE_INTERVAL`]. The caller then passes a reading to [`Recorder::handle_reading`].
    ///
    /// Intervals begin at multiples of the wall clock, so that the samples of different nodes can be added.
    pub fn poll_due(&mut self, time_ms: u64) -> bool {
        let interval_s = series::interval_start_s(time_ms);
        std::mem::replace(&mut self.requested_s, interval_s) != interval_s
    }

    /// The latencies of the previous reading, if no message has been published or delivered since. They are then still current, and
    /// the caller does not have to wake its shards.
    #[must_use]
    pub fn unchanged_latencies(&self, counters: &Counters) -> Option<[Histogram; 2]> {
        let previous = self.series.counters()?;
        let is_idle = (previous.published, previous.delivered) == (counters.published, counters.delivered);
        is_idle.then_some(previous.latencies)
    }

    /// The latencies of the previous reading.
    #[must_use]
    pub fn last_latencies(&self) -> [Histogram; 2] {
        self.series.counters().map(|counters| counters.latencies).unwrap_or_default()
    }

    pub fn handle_reading(&mut self, reading: &Reading, now: Time) {
        self.series.push(reading, now);
        self.alerts.evaluate(&reading.gauges, &self.series, now);
    }

    /// The active alerts, and the samples of the last `span`.
    #[must_use]
    pub fn recording(&self, span: Duration, now: Time) -> Recording {
        Recording { samples: self.series.last(span).cloned().collect(), alerts: self.alerts.active(now) }
    }
}

#[cfg(test)]
mod tests;
