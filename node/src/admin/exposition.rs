//! Metrics of the node as OpenMetrics text.
//!
//! Each [`Stat`] is a family with one series per shard, `multibeam_<metric>{shard="0"}`. The metrics of the
//! cluster follow as `multibeam_cluster_<metric>`.

use crate::client_tls::ClientTls;
use crate::close::CloseReason;
use crate::cluster::{ClusterMetric, ClusterReadings};
use crate::metrics::ShardMetrics;
use multibeam_proto::{Stat, StatKind};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder, text};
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

    /// Adds the days until the certificate for clients expires, if there is one.
    #[must_use]
    pub fn with_certificate(mut self, tls: Option<ClientTls>) -> Self {
        if let Some(tls) = tls {
            self.0.register_collector(Box::new(tls));
        }
        self
    }

    /// The current values. Without `cluster`, those of the cluster are left out.
    #[must_use]
    pub fn text(&self, cluster: Option<ClusterReadings>) -> String {
        let mut out = String::new();
        // Writing to a string can't fail.
        let mut written = text::encode_registry(&mut out, &self.0);
        if let Some(readings) = cluster {
            let mut registry = Registry::with_prefix("multibeam_cluster");
            registry.register_collector(Box::new(ClusterMetrics(readings)));
            written = written.and_then(|()| text::encode_registry(&mut out, &registry));
        }
        let written = written.and_then(|()| text::encode_eof(&mut out));
        debug_assert!(written.is_ok());
        out
    }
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

impl Collector for ClientTls {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let help = "Days until the certificate for clients expires";
        let family = encoder.encode_descriptor("tls_certificate_days_left", help, None, MetricType::Gauge)?;
        ConstGauge::new(self.days_left()).encode(family)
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
            // A single series has no label, rather than an empty set of labels.
            if let [(None, value)] = series[..] {
                encode_number(metric.kind, value, family)?;
                continue;
            }
            for (label, value) in series {
                let labels: Vec<_> = label.into_iter().collect();
                encode_number(metric.kind, value, family.encode_family(&labels)?)?;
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
        let text = Exposition::new(shards, 1_500).text(None);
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
        let text = Exposition::new(shards, 0).text(Some(ClusterReadings::example()));
        let expected = [
            "epoch 17",
            "members 3",
            "voters 5",
            "lease_ms 321",
            "leases_lost_total 2",
            "lease_requests_total{result=\"granted\"} 31",
            "lease_requests_total{result=\"refused\"} 6",
            "fences 8",
            "isolated 1",
            "times_isolated_total 1",
            "peers{contact=\"alive\"} 1",
            "peers{contact=\"degraded\"} 0",
            "peers{contact=\"silent\"} 1",
            "round_trip_us{peer=\"b\"} 250",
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
            "role{role=\"leader\"} 1",
            "role{role=\"follower\"} 0",
            "role{role=\"candidate\"} 0",
            "role{role=\"learner\"} 0",
            "role{role=\"stopped\"} 0",
            "write_us_max 15",
            "term 8",
            "lag 11",
        ];
        let found: Vec<&str> =
            text.lines().filter_map(|line| line.strip_prefix("multibeam_cluster_")).collect();
        assert_eq!(found, expected);
        assert!(text.ends_with("# EOF\n") && text.matches("# EOF").count() == 1, "{text}");
    }
}
