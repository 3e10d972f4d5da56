//! Feed of the console: while a page is open, this node asks all members for their overviews once per second,
//! and publishes a summary.
//!
//! The summary names clients and quotes the log, so its topic has a secret that only `GET /console` tells.

use super::types::{
    ClientIdentity, ClusterSummary, ConsoleFeed, NodeSummary, SlowMessage, TroubledClient, sorted_json,
};
use super::why::hex;
use super::{Admin, lock, ok};
use crate::control::{Overview, Overviews, Request};
use axum::extract::State;
use axum::response::Response;
use multibeam_broker::commands::call::CallMessage;
use multibeam_broker::console::CONSOLE_PREFIX;
use multibeam_broker::stats::Stat;
use multibeam_broker::trace::latency::Stage;
use multibeam_wire::limits::BODY_BYTES_MAX;
use multibeam_wire::link::NodeId;
use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);

/// Number of summaries that are published after a request. The page repeats its request after a third of
/// them.
const SUMMARIES: u32 = 30;

/// Rates and percentiles cover this many seconds.
const SECONDS: usize = 5;

/// Only this many of the largest entries of each list, and of the flows of each node, are published.
const LISTED_MAX: usize = 8;
const FLOWS_MAX: usize = 4;

const GAUGES: [Stat; 2] = [Stat::Connections, Stat::AdmissionsWaiting];
const RATES: [Stat; 5] =
    [Stat::Published, Stat::Delivered, Stat::Admitted, Stat::Rejected, Stat::MessagesLost];

#[derive(Debug)]
pub struct Console {
    topic: String,
    requested: Notify,
    remaining: Mutex<u32>,
}

impl Console {
    pub(crate) fn new(secret: [u8; 16]) -> Self {
        let key: String = secret.iter().map(|byte| format!("{byte:02x}")).collect();
        Self {
            topic: format!("{CONSOLE_PREFIX}{key}.live.cluster"),
            requested: Notify::new(),
            remaining: Mutex::new(0),
        }
    }
}

/// `GET /console`: starts or prolongs the feed, and answers with its topic.
pub(super) async fn request(State(admin): State<Admin>) -> Response {
    *lock(&admin.console.remaining) = SUMMARIES;
    admin.console.requested.notify_one();
    ok(&ConsoleFeed { topic: admin.console.topic.clone(), seconds: SUMMARIES })
}

/// Publishes the summaries that were requested. It runs as long as the node.
pub(super) async fn feed(admin: Admin) {
    let console = &admin.console;
    let mut publishing: Option<JoinHandle<()>> = None;
    loop {
        console.requested.notified().await;
        let mut history = VecDeque::new();
        let mut ticks = tokio::time::interval(PUBLISH_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        while *lock(&console.remaining) > 0 {
            *lock(&console.remaining) -= 1;
            ticks.tick().await;
            let (Ok(overviews), Some(classes)) =
                (admin.cluster.ask(Request::Overviews).await, admin.control.classes())
            else {
                continue;
            };
            let oldest = history.back().unwrap_or(&overviews);
            let body = sorted_json(&summary(&overviews, oldest)).to_string().into_bytes();
            history.truncate(SECONDS - 1);
            history.push_front(overviews);
            // While a summary waits for a failover, the next ones are left out.
            let is_free = publishing.as_ref().is_none_or(JoinHandle::is_finished);
            // Without that class, filters of clients could match the topic.
            if is_free && classes.internal_class().is_some() && body.len() <= BODY_BYTES_MAX {
                let message = CallMessage { topic: console.topic.clone(), body, ..CallMessage::default() };
                let calls = admin.calls.clone();
                let publish = async move { drop(calls.publish_as_node(vec![message], None).await) };
                publishing = Some(tokio::task::spawn_local(publish));
            }
        }
    }
}

/// Summarizes the overviews of all members. Rates and percentiles cover the time since `earlier`.
fn summary(now: &Overviews, earlier: &Overviews) -> ClusterSummary {
    let answered = || now.iter().filter_map(|(node, overview)| Some((*node, overview.as_ref()?)));
    // A node that has started again has no rates yet.
    let base = |node: NodeId, overview| {
        earlier.get(&node).and_then(Option::as_ref).filter(|base| is_earlier(base, overview))
    };
    let mut slowest: Vec<_> = answered()
        .flat_map(|(node, overview)| overview.slowest.iter().map(move |slow| (node, overview.now, slow)))
        .collect();
    slowest.sort_by_key(|(.., slow)| (slow.stage, Reverse(slow.us)));
    slowest.dedup_by_key(|(.., slow)| slow.stage);
    let mut warnings: Vec<_> = answered()
        .flat_map(|(node, overview)| overview.warnings.iter().map(move |line| (line.clone(), hex(node))))
        .collect();
    warnings.sort_unstable_by(|a, b| b.cmp(a));
    warnings.truncate(LISTED_MAX);
    let named = answered().flat_map(|(node, overview)| {
        overview.named.iter().map(move |troubled| TroubledClient {
            node: hex(node),
            trouble: troubled.trouble.label().to_owned(),
            client: troubled.client.as_ref().map(ClientIdentity::from),
        })
    });
    let mut all = Overview::default();
    for (node, overview) in answered() {
        let base = base(node, overview).unwrap_or(overview);
        (0..Stage::ALL.len())
            .for_each(|at| all.latencies[at].merge(&overview.latencies[at].since(&base.latencies[at])));
    }
    let summarize =
        |(node, overview)| (hex(node), of_node(overview, base(node, overview).unwrap_or(overview)));
    ClusterSummary {
        nodes: answered().map(summarize).collect(),
        percentiles_us: all
            .latencies
            .map(|stage| [0.5, 0.9, 0.99].map(|quantile| stage.quantile_us(quantile))),
        slowest: slowest.into_iter().map(|(_, now, slow)| SlowMessage::new(slow, now)).collect(),
        troubled: named.take(LISTED_MAX).collect(),
        warnings,
    }
}

/// Whether `earlier` is from before `now`, with no sign of a restart between them.
fn is_earlier(earlier: &Overview, now: &Overview) -> bool {
    earlier.now < now.now && earlier.stats.get(Stat::Turns.metric()) <= now.stats.get(Stat::Turns.metric())
}

/// Summarizes one node. Rates and percentiles cover the time since its overview `base`.
fn of_node(now: &Overview, base: &Overview) -> NodeSummary {
    let seconds = now.now.since(base.now).as_secs_f64().max(f64::EPSILON);
    let rate = |now: Option<&u64>, base: Option<&u64>| {
        (now.unwrap_or(&0).saturating_sub(*base.unwrap_or(&0)) as f64 / seconds).round() as u64
    };
    let mut flows: Vec<_> = now
        .bytes_sent
        .iter()
        .map(|(to, bytes)| (hex(*to), rate(Some(bytes), base.bytes_sent.get(to))))
        .collect();
    flows.sort_by_key(|(_, bytes)| Reverse(*bytes));
    flows.truncate(FLOWS_MAX);
    let p99_us = [0, 1, 2].map(|at| now.latencies[at].since(&base.latencies[at]).quantile_us(0.99));
    let gauges = GAUGES.map(Stat::metric).map(|name| (name.to_owned(), now.stats.get(name).copied()));
    let rates = RATES
        .map(Stat::metric)
        .map(|name| (name.to_owned(), Some(rate(now.stats.get(name), base.stats.get(name)))));
    NodeSummary { flows, p99_us, troubled: now.troubled, metrics: gauges.into_iter().chain(rates).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_cluster::MEMBERS_MAX;
    use multibeam_model::Time;
    use serde_json::json;

    fn overviews(seconds: u64) -> Overviews {
        let nodes = || (1..=MEMBERS_MAX as u64).map(NodeId);
        let mut overview = Overview {
            now: Time(seconds * 1_000_000),
            stats: Stat::ALL.iter().map(|stat| (stat.metric().to_owned(), seconds * 1_000_000)).collect(),
            bytes_sent: nodes().map(|node| (node, seconds * node.0 * 1_000_000)).collect(),
            warnings: vec!["w".repeat(400); 10],
            ..Overview::default()
        };
        overview.latencies.iter_mut().for_each(|it| (0..seconds).for_each(|_| it.record(1_000_000)));
        nodes().map(|node| (node, Some(overview.clone()))).collect()
    }

    #[test]
    fn summary_of_the_largest_cluster_fits_a_message() {
        let summary = sorted_json(&summary(&overviews(7), &overviews(2)));
        let node = &summary["nodes"][hex(NodeId(1))];
        assert_eq!((&node["published"], &node["connections"]), (&json!(1_000_000), &json!(7_000_000)));
        assert_eq!(node["flows"][0], json!([hex(NodeId(MEMBERS_MAX as u64)), MEMBERS_MAX * 1_000_000]));
        assert!(summary.to_string().len() < BODY_BYTES_MAX * 3 / 4, "{} bytes", summary.to_string().len());
    }
}
