//! Report of `multibeam bench`, as text and as JSON.

use super::LoadArgs;
use crate::load::{Percentiles, RunReport, Tally};
use anyhow::{Context as _, Result};
use serde::Serialize;

#[derive(Debug, Serialize)]
pub(super) struct Report {
    bench: &'static str,
    servers: Vec<String>,
    subscribers: u32,
    size: u32,
    rate: Option<f64>,
    /// Time from the first publish to the last delivery.
    seconds: f64,
    published: u64,
    published_per_second: f64,
    delivered: u64,
    delivered_per_second: f64,
    lost: u64,
    /// Lost deliveries that no GAP reported.
    lost_silently: u64,
    repeated: u64,
    damaged: u64,
    gaps: u64,
    latency: Option<Latency>,
    #[serde(skip)]
    tally: Tally,
}

/// Time from when a message was due to be published until a subscriber received it.
#[derive(Clone, Copy, Debug, Serialize)]
struct Latency {
    p50_ms: f64,
    p90_ms: f64,
    p99_ms: f64,
    p999_ms: f64,
    max_ms: f64,
}

impl From<Percentiles> for Latency {
    fn from(percentiles: Percentiles) -> Self {
        let Percentiles { p50_ns, p90_ns, p99_ns, p999_ns, max_ns, .. } = percentiles;
        let [p50_ms, p90_ms, p99_ms, p999_ms, max_ms] =
            [p50_ns, p90_ns, p99_ns, p999_ns, max_ns].map(|ns| (ns / 1000) as f64 / 1000.0);
        Self { p50_ms, p90_ms, p99_ms, p999_ms, max_ms }
    }
}

impl Report {
    pub(super) fn new(bench: &'static str, args: &LoadArgs, turn: RunReport) -> Self {
        let RunReport { tally, publishes, wall_ns, latencies } = turn;
        let seconds = wall_ns as f64 / 1e9;
        let per_second = |count: u64| if wall_ns == 0 { 0.0 } else { (count as f64 / seconds).round() };
        Self {
            bench,
            servers: args.server.clone(),
            subscribers: args.subscribers,
            size: args.size,
            rate: args.rate,
            seconds,
            published: publishes,
            published_per_second: per_second(publishes),
            delivered: tally.deliveries,
            delivered_per_second: per_second(tally.deliveries),
            lost: tally.lost,
            lost_silently: tally.lost_silently,
            repeated: tally.repeated,
            damaged: tally.damaged,
            gaps: tally.gaps,
            latency: latencies.percentiles().map(Latency::from),
            tally,
        }
    }

    /// Whether each delivery came once, in order and unchanged.
    pub(super) fn check(&self) -> Result<()> {
        self.tally.check()
    }

    pub(super) fn json(&self) -> Result<String> {
        let text = serde_json::to_string(self).context("can't write JSON")?;
        Ok(text + "\n")
    }

    pub(super) fn text(&self) -> String {
        let Self { published, delivered, lost, lost_silently, repeated, damaged, gaps, .. } = self;
        let latency = self.latency.map_or_else(
            || "none".to_owned(),
            |Latency { p50_ms, p90_ms, p99_ms, p999_ms, max_ms }| {
                format!(
                    "p50 {p50_ms:.3} ms, p90 {p90_ms:.3} ms, p99 {p99_ms:.3} ms, p99.9 {p999_ms:.3} ms, \
                     max {max_ms:.3} ms"
                )
            },
        );
        format!(
            "published  {published} messages of {} bytes in {:.2} s, {:.0}/s\n\
             delivered  {delivered} to {} subscribers, {:.0}/s, {:.1} MB/s\n\
             faults     {lost} lost ({lost_silently} without a reported gap), {repeated} repeated, {damaged} \
             damaged; {gaps} gaps\n\
             latency    {latency}\n",
            self.size,
            self.seconds,
            self.published_per_second,
            self.subscribers,
            self.delivered_per_second,
            self.delivered_per_second * f64::from(self.size) / 1e6,
        )
    }
}
