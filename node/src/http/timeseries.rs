//! `GET /timeseries`: connections, message rates, latency, memory and CPU of the cluster during the last
//! minutes.

use super::api::query;
use super::problem::Problem;
use super::types::{
    DiskUsage, NodeUsage, OverNodes, Percentiles, Timeseries, TimeseriesPoint, TimeseriesRequest,
};
use super::why::hex;
use super::{Admin, ok};
use crate::control::{Recordings, Request};
use crate::monitoring::{Point, SAMPLE_INTERVAL, SERIES_SPAN, Sample};
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::response::Response;
use multibeam_broker::trace::latency::{Histogram, Stage};
use std::time::Duration;

/// Asks all nodes for their samples, and answers with a [`Timeseries`].
pub(super) async fn list(
    State(admin): State<Admin>,
    options: Result<Query<TimeseriesRequest>, QueryRejection>,
) -> Result<Response, Problem> {
    let span = query(options)?.seconds.map_or(SERIES_SPAN, Duration::from_secs);
    if span > SERIES_SPAN {
        let seconds_max = SERIES_SPAN.as_secs();
        return Err(Problem::malformed(format!(
            "seconds must be at most {seconds_max}; nodes keep no older samples"
        )));
    }
    let now_s = admin.wall_ms() / 1000;
    let request = |reply| Request::Recordings(span, reply);
    let Recordings { answered, silent } = admin.cluster.ask(request).await.map_err(Problem::unavailable)?;
    // At both ends of the range only some nodes may have a sample, and the sums would be too low.
    let is_in_range = |sample: &&Sample| (1..span.as_secs()).contains(&now_s.saturating_sub(sample.time_s));
    let points =
        Point::merge(answered.iter().flat_map(|(_, recording)| &recording.samples).filter(is_in_range));
    let newest = answered.iter().filter_map(|(node, recording)| {
        Some((hex(*node), usage(recording.samples.iter().rfind(is_in_range)?)))
    });
    Ok(ok(&Timeseries {
        interval_seconds: SAMPLE_INTERVAL.as_secs(),
        points: points.iter().map(|(time_s, point)| describe(*time_s, point)).collect(),
        nodes: newest.collect(),
        silent_nodes: silent.into_iter().map(hex).collect(),
    }))
}

fn describe(time_s: u64, point: &Point) -> TimeseriesPoint {
    let percentiles = |(stage, latencies): (Stage, &Histogram)| {
        (
            stage.label().to_owned(),
            Percentiles { p50: latencies.quantile_us(0.5), p99: latencies.quantile_us(0.99) },
        )
    };
    let stages = [(Stage::Stored, &point.latencies.stored), (Stage::Sent, &point.latencies.sent)];
    TimeseriesPoint {
        unix_seconds: time_s,
        nodes: point.nodes,
        connections: point.connections,
        published_per_second: rounded(point.published_per_second),
        delivered_per_second: rounded(point.delivered_per_second),
        latency_us: stages.map(percentiles).into(),
        memory_bytes: OverNodes { sum: point.memory_bytes, max: point.memory_bytes_max },
        cpu_percent: OverNodes { sum: rounded(point.cpu_percent), max: rounded(point.cpu_percent_max) },
    }
}

fn usage(sample: &Sample) -> NodeUsage {
    let disk = sample.disk.map(|disk| DiskUsage {
        message_bytes: disk.message_bytes,
        free_bytes: disk.free_bytes,
        sync_us: sample.increase.sync_us.checked_div(sample.increase.syncs),
        damaged_blocks: disk.damaged_blocks,
        repaired_blocks: disk.repaired_blocks,
    });
    NodeUsage {
        memory_bytes: sample.memory_bytes,
        budgets_percent: sample.budgets,
        cpu_percent: rounded(sample.cpu_percent()),
        busiest_thread: sample.busiest_thread.clone(),
        disk,
    }
}

/// Rounds to one decimal place.
fn rounded(value: f64) -> f64 {
    (value * 10.0).round() / 10.0
}
