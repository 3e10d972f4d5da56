//! Metrics of the node in the text formats of OpenMetrics and Prometheus.
//!
//! Each [`Stat`] is a family with one series per shard, `multibeam_<metric>{shard="0"}`. The metrics of the
//! cluster follow as `multibeam_cluster_<metric>`.

use crate::control::certificates::{Certificates, Expiry};
use crate::control::{ClusterMetric, ClusterMetrics};
use crate::linux::monitor::{Source, Tracker, Trouble};
use crate::monitoring::ThreadTime;
use crate::shard::close::CloseReason;
use crate::shard::metrics::ShardMetrics;
use crate::storage::StorageWatch;
use multibeam_broker::commands::groups::{GroupList, GroupName};
use multibeam_broker::stats::{Stat, StatKind};
use multibeam_broker::trace::latency::{LatencyReport, Stage};
use multibeam_model::class::{ClassSet, GroupOrder};
use multibeam_model::store::Space;
use std::fmt::Display;
use std::sync::Arc;

/// The sources of `/metrics` that can be read without asking another thread.
#[derive(Debug)]
pub struct Exposition {
    pub shards: Arc<[Arc<ShardMetrics>]>,
    /// Start of the node in milliseconds since 1970.
    pub started_ms: u64,
    pub tracker: Option<Arc<Tracker>>,
    pub storage: StorageWatch,
    pub thread_times: fn() -> Vec<ThreadTime>,
}

impl Exposition {
    /// The current values. Those of the cluster, the certificates and the latencies are left out if their
    /// threads did not answer.
    pub(super) fn text(
        &self,
        cluster: Option<ClusterMetrics>,
        latencies: Option<(LatencyReport, Arc<ClassSet>)>,
        groups: Option<(GroupList, Arc<ClassSet>)>,
        is_open_metrics: bool,
    ) -> String {
        let mut out = Writer { is_open_metrics, ..Writer::default() };
        out.family("build", "info", "Version of the running program.")
            .by("version", [(env!("CARGO_PKG_VERSION"), 1)]);
        out.family("start_time_seconds", GAUGE, "Time at which the node started, as Unix time in seconds.")
            .one(float(self.started_ms as f64 / 1000.0));
        for &stat in Stat::ALL {
            let values = self.shards.iter().map(|shard| shard.load(stat)).enumerate();
            let kind = metric_type(stat.kind());
            match stat.metric().strip_suffix("_microseconds") {
                // Prometheus expects base units.
                Some(name) => out
                    .family(&format!("{name}_seconds"), kind, stat.help())
                    .by("shard", values.map(|(shard, us)| (shard, seconds(us)))),
                None => out.family(stat.metric(), kind, stat.help()).by("shard", values),
            }
        }
        let closed = |&reason: &CloseReason| {
            (reason.label(), self.shards.iter().map(|shard| shard.closed(reason)).sum::<u64>())
        };
        out.family(
            "closed_by_reason",
            COUNTER,
            "Client connections closed, by reason. The reason is the name of a close code, or PEER_ENDED, \
             PEER_RESET or REGISTER_FAILED.",
        )
        .by("reason", CloseReason::ALL.iter().map(closed));
        let threads = (self.thread_times)().into_iter();
        out.family(
            "thread_cpu_seconds",
            COUNTER,
            "CPU time that each thread has used. A thread whose rate approaches 1 limits the node.",
        )
        .by("thread", threads.map(|thread| (thread.name, float(thread.cpu_time.as_secs_f64()))));
        write_storage(&mut out, &self.storage);
        if let Some(tracker) = &self.tracker {
            write_tcp(&mut out, tracker);
        }
        if let Some((report, classes)) = &latencies {
            write_latencies(&mut out, report, classes);
        }
        if let Some((groups, classes)) = &groups {
            write_groups(&mut out, groups, classes);
        }
        if let Some(metrics) = &cluster {
            out.family(
                "reload_failed",
                GAUGE,
                "1 while the last reload has failed or a file of keys can't be read, otherwise 0.",
            )
            .one(u8::from(metrics.has_reload_error));
            if let Some(certificates) = &metrics.certificates {
                write_certificates(&mut out, certificates);
            }
            write_cluster(&mut out, metrics);
        }
        out.text + "# EOF\n"
    }
}

fn write_storage(out: &mut Writer, storage: &StorageWatch) {
    let metrics = storage.metrics();
    let usage = metrics.usage.unwrap_or_default();
    for (name, kind, value, help) in [
        (
            "disk_message_bytes",
            GAUGE,
            metrics.message_bytes,
            "Bytes of messages on disk, including those that retention will remove soon.",
        ),
        (
            "disk_file_bytes",
            GAUGE,
            usage.file_bytes,
            "Bytes that the file of messages takes on its volume. Space that retention has freed inside \
             of it is used again.",
        ),
        (
            "disk_used_bytes",
            GAUGE,
            metrics.used_bytes,
            "Bytes of that file that are in use. Above half of multibeam_disk_capacity_bytes, the largest \
             topics are shortened.",
        ),
        (
            "disk_capacity_bytes",
            GAUGE,
            metrics.capacity_bytes,
            "Bytes that the file of messages could have: its size and the free space, less the reserve.",
        ),
        ("disk_free_bytes", GAUGE, usage.free_bytes, "Free bytes on the volume of the data directory."),
        (
            "disk_volume_bytes",
            GAUGE,
            usage.volume_bytes,
            "Size in bytes of the volume of the data directory.",
        ),
        (
            "disk_full",
            GAUGE,
            u64::from(metrics.space > Space::Enough),
            "1 while the node takes no publishes to classes on disk because the volume is \
             almost full, otherwise 0.",
        ),
        (
            "disk_stalled",
            GAUGE,
            u64::from(storage.is_stalled()),
            "1 while a write of messages waits for a disk that has stored nothing for 1.5 s, otherwise 0.",
        ),
        ("disk_topics", GAUGE, metrics.topics, "Topics on disk."),
        ("disk_written_bytes", COUNTER, metrics.written_bytes, "Bytes written to the journal."),
        (
            "disk_flushes",
            COUNTER,
            metrics.flushes,
            "Transactions that have moved changes from the journal to the file of messages.",
        ),
        (
            "disk_blocks_read",
            COUNTER,
            metrics.blocks_read,
            "Blocks of messages read from disk, for subscribers, for other replicas and for retention.",
        ),
        (
            "disk_blocks_damaged",
            GAUGE,
            metrics.damaged_blocks,
            "Blocks of messages that have a wrong checksum and are not repaired yet.",
        ),
        (
            "disk_blocks_repaired",
            COUNTER,
            metrics.repaired_blocks,
            "Damaged blocks of messages that were replaced by the copy of another replica.",
        ),
        (
            "disk_blocks_lost",
            COUNTER,
            metrics.lost_blocks,
            "Damaged blocks of messages of which no in-sync replica had an intact copy. Subscribers \
             get a gap for them.",
        ),
    ] {
        out.family(name, kind, help).one(value);
    }
    let times = storage.sync_times();
    let buckets: Vec<_> = times.buckets().map(|(bound, count)| (bound.map(seconds), count)).collect();
    out.family(
        "disk_sync_seconds",
        HISTOGRAM,
        "Time in seconds to write one batch to the journal and sync it.",
    )
    .histogram(&[], seconds(times.sum_us), &buckets);
}

fn labels_of(group: &GroupName) -> [(&str, &str); 3] {
    let unordered = if group.order == GroupOrder::Unordered { "true" } else { "false" };
    [("group", &group.name), ("topic", &group.topic), ("unordered", unordered)]
}

fn write_groups(out: &mut Writer, list: &GroupList, classes: &ClassSet) {
    out.family(
        "group_members",
        GAUGE,
        "Members of each consumer group, across the cluster. Only the controller reports this metric.",
    );
    for (group, row) in &list.groups {
        out.series("", &labels_of(group), &row.members.len());
    }
    out.family(
        "group_lag",
        GAUGE,
        "Messages that each consumer group has not yet acknowledged. Only the controller reports this \
         metric.",
    );
    for (group, row) in &list.groups {
        out.series("", &labels_of(group), &list.lag(row, Some(classes)).messages);
    }
}

const GAUGE: &str = "gauge";
const COUNTER: &str = "counter";
const HISTOGRAM: &str = "histogram";

const fn metric_type(kind: StatKind) -> &'static str {
    match kind {
        StatKind::Gauge => GAUGE,
        StatKind::Count | StatKind::Rare => COUNTER,
    }
}

#[derive(Default)]
struct Writer {
    text: String,
    is_open_metrics: bool,
    /// Name of the series of the current family.
    name: String,
}

impl Writer {
    /// Begins a family. In the older format of Prometheus, its comments have the name of the series, with the
    /// suffix.
    fn family(&mut self, name: &str, kind: &str, help: &str) -> &mut Self {
        let (suffix, older_kind) = match kind {
            COUNTER => ("_total", kind),
            "info" => ("_info", GAUGE),
            _ => ("", kind),
        };
        self.name = format!("multibeam_{name}{suffix}");
        let (suffix, kind) = if self.is_open_metrics { ("", kind) } else { (suffix, older_kind) };
        self.text +=
            &format!("# HELP multibeam_{name}{suffix} {help}\n# TYPE multibeam_{name}{suffix} {kind}\n");
        self
    }

    fn series(&mut self, suffix: &str, labels: &[(&str, &str)], value: &dyn Display) {
        let label = |(name, value): &(&str, &str)| {
            format!("{name}=\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\""))
        };
        let labels = labels.iter().map(label).collect::<Vec<_>>().join(",");
        let labels = if labels.is_empty() { labels } else { format!("{{{labels}}}") };
        self.text += &format!("{}{suffix}{labels} {value}\n", self.name);
    }

    fn one(&mut self, value: impl Display) {
        self.series("", &[], &value);
    }

    /// Writes one series for each value of `label`.
    fn by(&mut self, label: &str, series: impl IntoIterator<Item = (impl ToString, impl Display)>) {
        series.into_iter().for_each(|(name, value)| self.series("", &[(label, &name.to_string())], &value));
    }

    /// `buckets`: upper bounds, and counts that are not cumulative.
    fn histogram(&mut self, labels: &[(&str, &str)], sum: f64, buckets: &[(Option<f64>, u64)]) {
        self.series("_sum", labels, &float(sum));
        self.series("_count", labels, &buckets.iter().map(|(_, count)| count).sum::<u64>());
        let mut total = 0;
        for (bound, count) in buckets {
            total += count;
            let bound = bound.map_or_else(|| "+Inf".to_owned(), float);
            self.series("_bucket", &[&[("le", bound.as_str())], labels].concat(), &total);
        }
    }
}

/// OpenMetrics wants a decimal point in the bounds of buckets.
fn float(value: f64) -> String {
    if value.fract() == 0.0 { format!("{value:.1}") } else { value.to_string() }
}

fn seconds(us: u64) -> f64 {
    us as f64 / 1e6
}

fn write_latencies(out: &mut Writer, report: &LatencyReport, classes: &ClassSet) {
    out.family(
        "latency_seconds",
        HISTOGRAM,
        "Time in seconds that messages spend in each stage of delivery, by topic class. The stage \
         sent_to_acknowledged includes the up to 500 ms by which SDKs delay acknowledgements.",
    );
    for class in classes.configured() {
        // A class may have several partition sets, and two series must not have the same labels.
        let sets = classes.iter().filter(|(_, settings)| settings.pattern == class.pattern);
        let Some(stages) = report.of_sets(sets.map(|(id, _)| id)) else { continue };
        for (stage, histogram) in Stage::ALL.into_iter().zip(&stages) {
            let labels = [("class", class.pattern.as_str()), ("stage", stage.label())];
            let buckets: Vec<_> =
                histogram.buckets().map(|(bound, count)| (bound.map(seconds), count)).collect();
            out.histogram(&labels, seconds(histogram.sum_us), &buckets);
        }
    }
}

/// Writes what the kernel knows about the connections of clients.
fn write_tcp(out: &mut Writer, tracker: &Tracker) {
    let tracked = tracker.tracked();
    let sources = Source::ALL.map(|source| (source.label(), u8::from(source == tracked.source)));
    out.family(
        "tcp_tracking",
        GAUGE,
        "1 for the method by which the node tracks TCP connections, and 0 for the others.",
    )
    .by("source", sources);
    out.family("tcp_sockets", GAUGE, "Client connections according to the kernel.").one(tracked.sockets);
    let count = |trouble| tracked.troubled.values().filter(|it| it.trouble == trouble).count();
    let troubled = Trouble::ALL.map(|trouble| (trouble.label(), count(trouble)));
    out.family(
        "tcp_troubled",
        GAUGE,
        "Client connections that are currently stuck, by kind of trouble. A connection counts once it has \
         been stuck for trouble_after_ms.",
    )
    .by("trouble", troubled);
    let reported = Trouble::ALL.map(Trouble::label).into_iter().zip(tracked.reported);
    out.family("tcp_troubles", COUNTER, "Client connections that became stuck, by kind of trouble.")
        .by("trouble", reported);
    // Only eBPF has these counts. Their families are declared in any case, so that every node lists the same
    // ones.
    let counts = tracker.counts();
    out.family(
        "tcp_state_changes",
        COUNTER,
        "TCP state changes of client connections, by new state. Available only with eBPF.",
    );
    if let Some(counts) = &counts {
        out.by("state", counts.states());
    }
    out.family("tcp_retransmits", COUNTER, "TCP retransmissions to clients. Available only with eBPF.");
    if let Some(counts) = &counts {
        out.one(counts.retransmits());
    }
    out.family("tcp_untracked", COUNTER, "TCP events that were not tracked because an eBPF map was full.");
    if let Some(counts) = &counts {
        out.one(counts.untracked());
    }
    out.family(
        "tcp_lifetime_seconds",
        HISTOGRAM,
        "Lifetimes of closed client connections in seconds. Available only with eBPF.",
    );
    if let Some(counts) = counts {
        let (sum, buckets) = counts.lifetimes();
        out.histogram(&[], sum, &buckets.collect::<Vec<_>>());
    }
}

fn write_certificates(out: &mut Writer, certificates: &Certificates) {
    let expiries = certificates.expiries();
    if expiries.is_empty() {
        return;
    }
    let each = |value: fn(&Expiry) -> i64| expiries.iter().map(move |it| (it.purpose.label(), value(it)));
    out.family("tls_certificate_left_seconds", GAUGE, "Seconds until each certificate expires.")
        .by("certificate", each(|it| it.left_seconds));
    out.family(
        "tls_certificate_warning_seconds",
        GAUGE,
        "Remaining validity in seconds below which the node warns that a certificate expires soon.",
    )
    .by("certificate", each(|it| it.warning_seconds));
    let failed = certificates.errors().map(|(purpose, error)| (purpose.label(), u8::from(error.is_some())));
    out.family(
        "tls_certificate_reload_failed",
        GAUGE,
        "1 while the files of a certificate can't be loaded and the previous certificate stays in use, \
         otherwise 0.",
    )
    .by("certificate", failed);
}

fn write_cluster(out: &mut Writer, metrics: &ClusterMetrics) {
    for metric in ClusterMetric::ALL {
        out.family(&format!("cluster_{}", metric.metric), metric_type(metric.kind), metric.help);
        for (label, value) in metric.read(metrics) {
            let value =
                if metric.metric.ends_with("_seconds") { float(seconds(value)) } else { value.to_string() };
            out.series("", label.as_ref().map(|(name, value)| (*name, value.as_str())).as_slice(), &value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_broker::stats::Stats;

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
        let text = Exposition {
            shards,
            started_ms: 1_500,
            tracker: None,
            storage: StorageWatch::default(),
            thread_times: Vec::new,
        }
        .text(None, None, None, true);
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
    fn histograms_are_cumulative_and_labels_are_escaped() {
        let mut out = Writer::default();
        out.family("a", HISTOGRAM, "Help").histogram(
            &[("b", r#"\""#)],
            0.000_001,
            &[(Some(1.0), 2), (None, 3)],
        );
        out.family("c", COUNTER, "Help").one(4);
        let expected = r#"# HELP multibeam_a Help
# TYPE multibeam_a histogram
multibeam_a_sum{b="\\\""} 0.000001
multibeam_a_count{b="\\\""} 5
multibeam_a_bucket{le="1.0",b="\\\""} 2
multibeam_a_bucket{le="+Inf",b="\\\""} 5
# HELP multibeam_c_total Help
# TYPE multibeam_c_total counter
multibeam_c_total 4
"#;
        assert_eq!(out.text, expected);
    }

    #[test]
    fn cluster_metrics_have_the_documented_labels() {
        let shards: Arc<[_]> = [ShardMetrics::new()].into();
        let text = Exposition {
            shards,
            started_ms: 0,
            tracker: None,
            storage: StorageWatch::default(),
            thread_times: Vec::new,
        }
        .text(Some(ClusterMetrics::example()), None, None, true);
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
            "partitions_under_replicated 20",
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
            "class_shortened{class=\">\"} 1",
            "classes_not_applied 0",
            "term 8",
            "lag 11",
        ];
        let found: Vec<&str> =
            text.lines().filter_map(|line| line.strip_prefix("multibeam_cluster_")).collect();
        assert_eq!(found, expected);
        assert!(text.ends_with("# EOF\n"), "{text}");
        assert_eq!(text.matches("# EOF").count(), 1, "{text}");
    }
}
