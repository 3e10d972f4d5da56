//! Metrics of the node as OpenMetrics text.
//!
//! Each [`Stat`] is a family with one series per shard, `multibeam_<metric>{shard="0"}`. The metrics of the
//! cluster follow as `multibeam_cluster_<metric>`.

use crate::control::certificates::{Certificates, Expiry, Purpose};
use crate::control::{ClusterMetric, ClusterReadings};
use crate::linux::monitor::{KernelCounts, Source, Tracker, Trouble};
use crate::shard::close::CloseReason;
use crate::shard::metrics::ShardMetrics;
use multibeam_proto::latency::{LatencyReport, Stage};
use multibeam_proto::{ClassSet, Stat, StatKind};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder, NoLabelSet, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use std::fmt;
use std::sync::Arc;

/// The content of `/metrics`.
#[derive(Debug)]
pub struct Exposition(Registry);

impl Exposition {
    /// `shards` by number; `started_ms`: start of the node in milliseconds since 1970.
    #[must_use]
    pub fn new(shards: Arc<[Arc<ShardMetrics>]>, started_ms: u64) -> Self {
        let mut registry = Registry::with_prefix("multibeam");
        let build = Info::new(vec![("version", env!("CARGO_PKG_VERSION"))]);
        registry.register("build", "Version of the running program", build);
        registry.register(
            "start_time_seconds",
            "Start time of the node in seconds since 1970",
            ConstGauge::new(started_ms as f64 / 1000.0),
        );
        registry.register_collector(Box::new(Shards(shards)));
        Self(registry)
    }

    #[must_use]
    pub fn with_tracker(mut self, tracker: Option<Arc<Tracker>>) -> Self {
        if let Some(tracker) = tracker {
            self.0.register_collector(Box::new(Tcp(tracker)));
        }
        self
    }

    /// The current values. Those of the cluster, the certificates and the latencies are left out if their threads did not answer.
    #[must_use]
    pub fn text(
        &self,
        cluster: Option<ClusterReadings>,
        latencies: Option<(LatencyReport, Arc<ClassSet>)>,
    ) -> String {
        let mut registry = Registry::with_prefix("multibeam");
        if let Some((report, classes)) = latencies {
            registry.register_collector(Box::new(Latencies(report, classes)));
        }
        if let Some(mut readings) = cluster {
            readings.certificates.take().into_iter().for_each(|it| registry.register_collector(Box::new(it)));
            registry
                .sub_registry_with_prefix("cluster")
                .register_collector(Box::new(ClusterMetrics(readings)));
        }
        let mut out = String::new();
        // Writing to a string can't fail.
        let written = [&self.0, &registry].into_iter().try_for_each(|it| text::encode_registry(&mut out, it));
        let written = written.and_then(|()| text::encode_eof(&mut out));
        debug_assert!(written.is_ok());
        out
    }
}

/// Converts OpenMetrics to the older text format, in which the comments of a counter have the name of its series.
pub(super) fn prometheus_text(open_metrics: &str) -> String {
    let (mut out, mut help) = (String::new(), "");
    for line in open_metrics.split_inclusive('\n') {
        if let Some((_, text)) = line.strip_prefix("# HELP ").and_then(|rest| rest.split_once(' ')) {
            help = text;
        } else if let Some((name, kind)) =
            line.strip_prefix("# TYPE ").and_then(|rest| rest.trim_end().split_once(' '))
        {
            let (suffix, kind) = match kind {
                "counter" => ("_total", kind),
                "info" => ("_info", "gauge"),
                _ => ("", kind),
            };
            out += &format!("# HELP {name}{suffix} {help}# TYPE {name}{suffix} {kind}\n");
        } else {
            out += line;
        }
    }
    out
}

/// `buckets`: upper bounds, and counts that are not cumulative.
fn encode_histogram(
    sum: f64,
    buckets: impl Iterator<Item = (Option<f64>, u64)>,
    mut series: MetricEncoder<'_>,
) -> Result<(), fmt::Error> {
    let buckets: Vec<_> = buckets.map(|(bound, count)| (bound.unwrap_or(f64::INFINITY), count)).collect();
    series.encode_histogram::<NoLabelSet>(sum, buckets.iter().map(|(_, count)| count).sum(), &buckets, None)
}

fn seconds(us: u64) -> f64 {
    us as f64 / 1e6
}

#[derive(Debug)]
struct Latencies(LatencyReport, Arc<ClassSet>);

impl Collector for Latencies {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let help = "Time that messages spend in a stage, by class";
        let mut family = encoder.encode_descriptor("latency_seconds", help, None, MetricType::Histogram)?;
        for (id, class) in self.1.iter() {
            // The encoder does not escape.
            let pattern = class.pattern.as_str().replace('\\', "\\\\").replace('"', "\\\"");
            for (stage, histogram) in
                Stage::ALL.into_iter().zip(self.0.classes.get(&id).into_iter().flatten())
            {
                let labels = [("class", pattern.as_str()), ("stage", stage.label())];
                let buckets = histogram.buckets().map(|(bound, count)| (bound.map(seconds), count));
                encode_histogram(seconds(histogram.sum_us), buckets, family.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }
}

/// What the kernel tells of the connections of clients.
#[derive(Debug)]
struct Tcp(Arc<Tracker>);

/// A family with one series for each value of `label`; without one if that is empty.
fn encode_family<'a>(
    encoder: &mut DescriptorEncoder<'_>,
    (name, kind, help): (&str, StatKind, &str),
    label: &str,
    series: impl IntoIterator<Item = (&'a str, u64)>,
) -> Result<(), fmt::Error> {
    let mut family = encoder.encode_descriptor(name, help, None, metric_type(kind))?;
    for (value, number) in series {
        if label.is_empty() {
            return encode_number(kind, number, family);
        }
        encode_number(kind, number, family.encode_family(&[(label, value)])?)?;
    }
    Ok(())
}

impl Collector for Tcp {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        use StatKind::{Count, Gauge};
        let (tracked, out) = (self.0.tracked(), &mut encoder);
        let sources = Source::ALL.map(|source| (source.label(), u64::from(source == tracked.source)));
        encode_family(
            out,
            ("tcp_tracking", Gauge, "1 for the source of connection tracking"),
            "source",
            sources,
        )?;
        encode_family(
            out,
            ("tcp_sockets", Gauge, "Connections of clients in the table of the kernel"),
            "",
            [("", tracked.sockets)],
        )?;
        let count = |trouble| tracked.troubled.values().filter(|it| it.trouble == trouble).count() as u64;
        let troubled = Trouble::ALL.map(|trouble| (trouble.label(), count(trouble)));
        encode_family(out, ("tcp_troubled", Gauge, "Connections in trouble"), "trouble", troubled)?;
        let reported = Trouble::ALL.map(Trouble::label).into_iter().zip(tracked.reported);
        encode_family(
            out,
            ("tcp_troubles", Count, "Connections that got into trouble"),
            "trouble",
            reported,
        )?;
        self.0.counts().map_or(Ok(()), |counts| encode_kernel_counts(out, &counts))
    }
}

fn encode_kernel_counts(out: &mut DescriptorEncoder<'_>, counts: &KernelCounts) -> Result<(), fmt::Error> {
    use StatKind::Count;
    encode_family(
        out,
        ("tcp_state_changes", Count, "Changes of connections to a state of TCP"),
        "state",
        counts.states(),
    )?;
    encode_family(
        out,
        ("tcp_retransmits", Count, "Retransmissions to clients"),
        "",
        [("", counts.retransmits())],
    )?;
    encode_family(
        out,
        ("tcp_untracked", Count, "Events that found a map of the eBPF programs full"),
        "",
        [("", counts.untracked())],
    )?;
    let (sum, buckets) = counts.lifetimes();
    let family = out.encode_descriptor(
        "tcp_lifetime_seconds",
        "Lifetimes of closed connections",
        None,
        MetricType::Histogram,
    )?;
    encode_histogram(sum, buckets, family)
}

const fn metric_type(kind: StatKind) -> MetricType {
    match kind {
        StatKind::Gauge => MetricType::Gauge,
        StatKind::Count | StatKind::Rare => MetricType::Counter,
    }
}

fn encode_number(kind: StatKind, number: u64, series: MetricEncoder<'_>) -> Result<(), fmt::Error> {
    match kind {
        StatKind::Gauge => ConstGauge::new(number).encode(series),
        StatKind::Count | StatKind::Rare => ConstCounter::new(number).encode(series),
    }
}

impl Collector for Certificates {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let mut gauge = |name, help, series: Vec<(Purpose, i64)>| {
            if series.is_empty() {
                return Ok(());
            }
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            series.into_iter().try_for_each(|(purpose, value)| {
                ConstGauge::new(value).encode(family.encode_family(&[("certificate", purpose.label())])?)
            })
        };
        let expiries = self.expiries();
        let each = |value: fn(&Expiry) -> i64| expiries.iter().map(|it| (it.purpose, value(it))).collect();
        gauge(
            "tls_certificate_left_seconds",
            "Time until a certificate expires",
            each(|it| it.left_seconds),
        )?;
        let help = "Warnings begin when a certificate has less time left";
        gauge("tls_certificate_warning_seconds", help, each(|it| it.warning_seconds))?;
        let failed = self.errors().map(|(purpose, error)| (purpose, error.is_some().into())).collect();
        gauge("tls_certificate_reload_failed", "1 while the files of a certificate can't be used", failed)
    }
}

#[derive(Debug)]
struct ClusterMetrics(ClusterReadings);

impl Collector for ClusterMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        for metric in ClusterMetric::ALL {
            let help = metric.help.trim_end_matches('.');
            let kind = metric_type(metric.kind);
            let mut family = encoder.encode_descriptor(metric.metric, help, None, kind)?;
            let series = metric.read(&self.0);
            let encode = |value, series: MetricEncoder<'_>| {
                if metric.metric.ends_with("_seconds") {
                    ConstGauge::new(seconds(value)).encode(series)
                } else {
                    encode_number(metric.kind, value, series)
                }
            };
            // A single series has no label, rather than an empty set of labels.
            if let [(None, value)] = series[..] {
                encode(value, family)?;
                continue;
            }
            for (label, value) in series {
                let labels: Vec<_> = label.into_iter().collect();
                encode(value, family.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }
}

#[derive(Debug)]
struct Shards(Arc<[Arc<ShardMetrics>]>);

impl Collector for Shards {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        for &stat in Stat::ALL {
            self.encode_stat(&mut encoder, stat)?;
        }
        let help = "Connections closed, by reason";
        let mut family = encoder.encode_descriptor("closed_by_reason", help, None, MetricType::Counter)?;
        for &reason in CloseReason::ALL {
            let closed: u64 = self.0.iter().map(|shard| shard.closed(reason)).sum();
            ConstCounter::new(closed).encode(family.encode_family(&[("reason", reason.label())])?)?;
        }
        Ok(())
    }
}

impl Shards {
    fn encode_stat(&self, encoder: &mut DescriptorEncoder<'_>, stat: Stat) -> Result<(), fmt::Error> {
        let kind = metric_type(stat.kind());
        let help = stat.help().trim_end_matches('.');
        let mut family = encoder.encode_descriptor(stat.metric(), help, None, kind)?;
        for (index, shard) in self.0.iter().enumerate() {
            let labels = [("shard", index.to_string())];
            let series = family.encode_family(&labels)?;
            encode_number(stat.kind(), shard.load(stat), series)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_proto::Stats;

    #[test]
    fn each_shard_has_a_series_of_each_metric() {
        let shards: Arc<[_]> = [ShardMetrics::new(), ShardMetrics::new()].into();
        let mut stats = Stats::default();
        stats.add(Stat::Accepted, 7);
        stats.set(Stat::Sessions, 3);
        let mut closed = vec![0; CloseReason::ALL.len()];
        closed[0] = 2;
        shards[0].publish(&stats, &closed);
        shards[1].publish(&stats, &closed);
        let text = Exposition::new(shards, 1_500).text(None, None);
        let reason = CloseReason::ALL[0].label();
        for line in [
            "multibeam_start_time_seconds 1.5",
            "# TYPE multibeam_accepted counter",
            "multibeam_accepted_total{shard=\"0\"} 7",
            "multibeam_accepted_total{shard=\"1\"} 7",
            "# TYPE multibeam_sessions gauge",
            "multibeam_sessions{shard=\"1\"} 3",
            &format!("multibeam_closed_by_reason_total{{reason=\"{reason}\"}} 4"),
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
        }
    }

    #[test]
    fn cluster_metrics_have_the_documented_labels() {
        let shards: Arc<[_]> = [ShardMetrics::new()].into();
        let text = Exposition::new(shards, 0).text(Some(ClusterReadings::example()), None);
        let expected = [
            "epoch 17",
            "members 3",
            "voters 5",
            "absent_nodes{state=\"failed\"} 1",
            "absent_nodes{state=\"excluded\"} 2",
            "absent_nodes{state=\"stopped\"} 3",
            "failures_tolerated 1",
            "voters_behind{state=\"missing\"} 0",
            "voters_behind{state=\"lagging\"} 1",
            "critical_zones 1",
            "too_slow{kind=\"round_trip\"} 0",
            "too_slow{kind=\"disk\"} 1",
            "lease_seconds 0.321",
            "leases_lost_total 2",
            "lease_requests_total{result=\"granted\"} 31",
            "lease_requests_total{result=\"refused\"} 6",
            "fences 8",
            "isolated 1",
            "times_isolated_total 1",
            "peers{contact=\"alive\"} 1",
            "peers{contact=\"degraded\"} 0",
            "peers{contact=\"silent\"} 1",
            "round_trip_seconds{peer=\"b\"} 0.00025",
            "links{link=\"control_dialled\"} 2",
            "links{link=\"control_accepted\"} 3",
            "links{link=\"data_dialled\"} 1",
            "links{link=\"data_accepted\"} 0",
            "messages_total{direction=\"sent\"} 41",
            "messages_total{direction=\"received\"} 42",
            "message_bytes_total{direction=\"sent\"} 4100",
            "message_bytes_total{direction=\"received\"} 4200",
            "dials_total 12",
            "dials_failed_total 7",
            "tls_handshakes_total{kind=\"full\"} 14",
            "tls_handshakes_total{kind=\"resumed\"} 13",
            "peers_rejected_total 4",
            "proposals_total 9",
            "partitions 210",
            "partitions_with_leader 200",
            "partitions_offline 6",
            "partitions_below_min_in_sync 5",
            "partitions_moving 16",
            "slow_replicas 18",
            "slow_replicas_found_total 19",
            "role{role=\"leader\"} 1",
            "role{role=\"follower\"} 0",
            "role{role=\"candidate\"} 0",
            "role{role=\"learner\"} 0",
            "role{role=\"stopped\"} 0",
            "write_seconds 0.000015",
            "clock_error_seconds 0.019",
            "term 8",
            "lag 11",
        ];
        let found: Vec<&str> =
            text.lines().filter_map(|line| line.strip_prefix("multibeam_cluster_")).collect();
        assert_eq!(found, expected);
        assert!(text.ends_with("# EOF\n") && text.matches("# EOF").count() == 1, "{text}");
    }
}
