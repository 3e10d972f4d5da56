//! Report of `replication`, as tables and as one JSON document.

use crate::BODY_BYTES;
use crate::cores::Cores;
use crate::report::{Comparison, Machine, Series, comparison_rows, table};
use crate::statistics::Summary;
use multibeam::load::{Latencies, Percentiles};
use serde::Serialize;

/// CPU time of Multibeam a publish, relative to that of NATS.
const CPU_TARGET: f64 = 1.0 / 3.0;

/// One turn of a cluster.
pub(super) struct Sample {
    pub(super) publishes: u64,
    /// Of all servers.
    pub(super) cpu_ns: u64,
    pub(super) wall_ns: u64,
    /// At the fixed rate.
    pub(super) latencies: Latencies,
}

impl Sample {
    fn cpu_ns_per_publish(&self) -> f64 {
        self.cpu_ns as f64 / self.publishes as f64
    }

    fn publishes_per_second(&self) -> f64 {
        self.publishes as f64 * 1e9 / self.wall_ns.max(1) as f64
    }

    fn p99_ns(&self) -> f64 {
        self.latencies.percentiles().map_or(0.0, |times| times.p99_ns as f64)
    }
}

#[derive(Debug, Serialize)]
pub(super) struct ReplicationReport {
    version: &'static str,
    machine: Machine,
    body_bytes: usize,
    /// Unanswered publishes of each of the three publishers.
    outstanding: u16,
    /// Publishes per second at which latency was measured.
    rate: u32,
    clusters: Vec<ClusterReport>,
    comparisons: Vec<Comparison>,
}

#[derive(Debug, Serialize)]
struct ClusterReport {
    name: &'static str,
    /// Of all servers, for each acknowledged publish.
    cpu_ns_per_publish: Option<Summary>,
    publishes_per_second: Option<Summary>,
    latency: Option<Percentiles>,
}

impl ReplicationReport {
    pub(super) fn new(
        samples: Vec<(&'static str, Vec<Sample>)>,
        pinned: Cores,
        outstanding: u16,
        rate: u32,
    ) -> Self {
        let mut comparisons = Vec::new();
        if let [(of, own), (to, others)] = &samples[..] {
            let mut compare = |what, value: fn(&Sample) -> f64, target| {
                let values = |samples: &[Sample]| samples.iter().map(value).collect::<Vec<f64>>();
                comparisons.extend(Comparison::of_pairs(
                    what,
                    Series { name: of, values: &values(own) },
                    Series { name: to, values: &values(others) },
                    Some(target),
                ));
            };
            compare("CPU per publish", Sample::cpu_ns_per_publish, CPU_TARGET);
            compare("latency, p99", Sample::p99_ns, 1.0);
        }
        Self {
            version: env!("CARGO_PKG_VERSION"),
            machine: Machine::here(pinned),
            body_bytes: BODY_BYTES,
            outstanding,
            rate,
            clusters: samples.iter().map(|(name, samples)| ClusterReport::new(name, samples)).collect(),
            comparisons,
        }
    }

    pub(super) fn text(&self) -> String {
        let head = ["", "CPU per publish", "publishes/s", "p50", "p99", "p99.9", "max"];
        let mut rows = vec![head.map(str::to_owned).to_vec()];
        rows.extend(self.clusters.iter().map(ClusterReport::row));
        let tables = [table(&rows), table(&comparison_rows(&self.comparisons))];
        format!(
            "multibeam {}, {}\n\
             3 replicas, {} B bodies; 3 publishers with {} unanswered publishes each; latency at {} \
             publishes/s\n\n{}",
            self.version,
            self.machine.line(),
            self.body_bytes,
            self.outstanding,
            self.rate,
            tables.join("\n"),
        )
    }
}

impl ClusterReport {
    fn new(name: &'static str, samples: &[Sample]) -> Self {
        let mut latencies = Latencies::default();
        samples.iter().for_each(|sample| latencies.add(&sample.latencies));
        Self {
            name,
            cpu_ns_per_publish: Summary::of(samples.iter().map(Sample::cpu_ns_per_publish)),
            publishes_per_second: Summary::of(samples.iter().map(Sample::publishes_per_second)),
            latency: latencies.percentiles(),
        }
    }

    fn row(&self) -> Vec<String> {
        let median = |summary: &Option<Summary>| summary.map_or(0.0, |summary| summary.median);
        let mut row = vec![
            self.name.to_owned(),
            format!("{:.1} us", median(&self.cpu_ns_per_publish) / 1e3),
            format!("{:.0}", median(&self.publishes_per_second)),
        ];
        if let Some(times) = &self.latency {
            let times = [times.p50_ns, times.p99_ns, times.p999_ns, times.max_ns];
            row.extend(times.map(|ns| format!("{:.2} ms", ns as f64 / 1e6)));
        }
        row
    }
}
