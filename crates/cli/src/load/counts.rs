//! What a run of the load generator counted and timed.

use anyhow::{Result, anyhow};
use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

/// Significant digits of a recorded time.
const DIGITS: u8 = 3;

/// Longest latency that is recorded exactly: one hour.
const LATENCY_NS_MAX: u64 = 3_600_000_000_000;

/// Frames and deliveries of all clients.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Tally {
    /// Messages that reached a subscriber once, in order and unchanged.
    pub deliveries: u64,
    /// Deliveries that are missing.
    pub lost: u64,
    /// Lost deliveries that the server did not report with a GAP.
    pub lost_silently: u64,
    /// Deliveries that came again, or after a later one.
    pub repeated: u64,
    /// Deliveries with another body, topic or position than they should have.
    pub damaged: u64,
    /// GAP frames.
    pub gaps: u64,
    /// Description of the first wrong delivery.
    pub first_fault: Option<String>,
    /// Socket reads that returned a delivery. Each corresponds to one send of the server.
    pub receives: u64,
    /// ACK frames sent.
    pub acks: u64,
    pub heartbeats_sent: u64,
}

impl Tally {
    /// Checks that each delivery came once, in order and unchanged.
    ///
    /// # Errors
    /// A description of the wrong deliveries.
    pub fn check(&self) -> Result<()> {
        let Self { lost, lost_silently, repeated, damaged, .. } = self;
        if lost + repeated + damaged == 0 {
            return Ok(());
        }
        let first = self.first_fault.as_deref().unwrap_or("they did not come in time");
        Err(anyhow!(
            "{lost} deliveries were lost ({lost_silently} without a reported gap), {repeated} repeated, \
             {damaged} damaged: {first}"
        ))
    }
}

/// Results of one run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RunReport {
    pub tally: Tally,
    /// Messages published.
    pub publishes: u64,
    /// Time from the first publish to the last delivery.
    pub wall_ns: u64,
    pub latencies: Latencies,
}

impl RunReport {
    /// Adds the measurements of another run that had no faults.
    pub fn add(&mut self, other: &Self) {
        self.tally.deliveries += other.tally.deliveries;
        self.tally.receives += other.tally.receives;
        self.tally.acks += other.tally.acks;
        self.publishes += other.publishes;
        self.wall_ns += other.wall_ns;
        self.latencies.add(&other.latencies);
    }
}

/// Times from when each message was due until a subscriber had it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(from = "Vec<(u64, u64)>", into = "Vec<(u64, u64)>")]
pub struct Latencies {
    histogram: Histogram<u64>,
}

/// Percentiles of [`Latencies`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Percentiles {
    pub p50_ns: u64,
    pub p90_ns: u64,
    pub p99_ns: u64,
    pub p999_ns: u64,
    pub max_ns: u64,
    pub count: u64,
}

impl Default for Latencies {
    fn default() -> Self {
        let histogram =
            Histogram::new_with_max(LATENCY_NS_MAX, DIGITS).expect("the bounds of the histogram are valid");
        Self { histogram }
    }
}

impl Latencies {
    pub fn record(&mut self, latency_ns: u64) {
        self.histogram.saturating_record(latency_ns);
    }

    pub fn add(&mut self, other: &Self) {
        self.histogram.add(&other.histogram).expect("all histograms have the same bounds");
    }

    #[must_use]
    pub fn count(&self) -> u64 {
        self.histogram.len()
    }

    /// Returns `None` if no latency was recorded.
    #[must_use]
    pub fn percentiles(&self) -> Option<Percentiles> {
        let at = |quantile| self.histogram.value_at_quantile(quantile);
        (!self.histogram.is_empty()).then(|| Percentiles {
            p50_ns: at(0.5),
            p90_ns: at(0.9),
            p99_ns: at(0.99),
            p999_ns: at(0.999),
            max_ns: self.histogram.max(),
            count: self.histogram.len(),
        })
    }
}

impl From<Vec<(u64, u64)>> for Latencies {
    fn from(counts: Vec<(u64, u64)>) -> Self {
        let mut latencies = Self::default();
        for (latency_ns, count) in counts {
            latencies.histogram.saturating_record_n(latency_ns, count);
        }
        latencies
    }
}

impl From<Latencies> for Vec<(u64, u64)> {
    fn from(latencies: Latencies) -> Self {
        let recorded = latencies.histogram.iter_recorded();
        recorded.map(|value| (value.value_iterated_to(), value.count_at_value())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_survive_serialization() {
        let mut latencies = Latencies::default();
        assert_eq!(latencies.percentiles(), None);
        (1..=1000).for_each(|latency_us| latencies.record(latency_us * 1000));
        let text = serde_json::to_string(&latencies).unwrap();
        let again: Latencies = serde_json::from_str(&text).unwrap();
        assert_eq!(again.percentiles(), latencies.percentiles());
        let Percentiles { p50_ns, p999_ns, max_ns, count, .. } = again.percentiles().unwrap();
        let near = |found: u64, wanted: u64| found.abs_diff(wanted) * 1000 <= wanted;
        assert!(near(p50_ns, 500_000));
        assert!(near(p999_ns, 999_000));
        assert!(near(max_ns, 1_000_000));
        assert_eq!(count, 1000);
    }
}
