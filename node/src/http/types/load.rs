//! Where memory and time go: the largest users and topics, time series, and flame graphs.

use crate::monitoring::{Budgets, ThreadLoad};
use multibeam_broker::commands::topics::TopicOrder;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use std::collections::BTreeMap;

/// `GET /top`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TopRequest {
    /// The number of users to list for each of memory, connections and work.
    pub limit: Option<usize>,
}

/// The users that take the most of one node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TopUsers {
    /// The one with the most memory comes first.
    pub users: Vec<UserLoad>,
}

/// A user has either a subject, or else an address.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UserLoad {
    pub sub: Option<SmolStr>,
    pub address: Option<String>,
    /// The memory that the node holds for the user.
    pub bytes: u64,
    pub connections: u64,
    /// The estimated CPU time for its recent requests.
    pub work_us: u64,
}

/// `GET /topics`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TopicsRequest {
    /// Lists only the names that begin with this. Without it, those that begin with `$` are left out.
    #[serde(default)]
    pub prefix: SmolStr,
    #[serde(default)]
    pub order: TopicOrder,
}

/// The largest topics and filters of the cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TopicList {
    pub topics: Vec<TopicLoad>,
    /// Whether there may be more than are listed.
    pub truncated: bool,
    pub silent_nodes: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TopicLoad {
    /// A topic or filter.
    pub topic: SmolStr,
    /// Whether `topic` has a wildcard.
    pub filter: bool,
    /// The pattern of its class. `None` for a filter, and while the node has no classes.
    pub class: Option<String>,
    pub subscribers: u64,
    /// The number of messages that one replica retains.
    pub messages: u64,
    /// The memory of these messages.
    pub bytes: u64,
    /// The age of the newest of these messages.
    pub newest_age_ms: Option<u64>,
}

/// `GET /timeseries`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TimeseriesRequest {
    /// How far back the series goes. By default it has all that the nodes keep.
    pub seconds: Option<u64>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Timeseries {
    /// The time between two points.
    pub interval_seconds: u64,
    /// The oldest comes first.
    pub points: Vec<TimeseriesPoint>,
    /// The newest sample of each node.
    pub nodes: BTreeMap<String, NodeUsage>,
    pub silent_nodes: Vec<String>,
}

/// The whole cluster during one interval.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TimeseriesPoint {
    /// The end of the interval.
    pub unix_seconds: u64,
    /// The number of nodes that have a sample for this interval.
    pub nodes: usize,
    pub connections: u64,
    pub published_per_second: f64,
    pub delivered_per_second: f64,
    /// By the label of the stage of delivery.
    pub latency_us: BTreeMap<String, Percentiles>,
    pub memory_bytes: OverNodes<u64>,
    pub cpu_percent: OverNodes<f64>,
}

/// Both are `None` if nothing was measured.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Percentiles {
    pub p50: Option<u64>,
    pub p99: Option<u64>,
}

/// The sum and the maximum of a value that each node has.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OverNodes<T> {
    pub sum: T,
    pub max: T,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeUsage {
    pub memory_bytes: u64,
    /// How full each budget of memory is.
    pub budgets_percent: Budgets,
    pub cpu_percent: f64,
    pub busiest_thread: Option<ThreadLoad>,
    pub disk: Option<DiskUsage>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DiskUsage {
    pub message_bytes: u64,
    pub free_bytes: u64,
    /// The mean time of a sync of the journal. `None` if there was none in the interval.
    pub sync_us: Option<u64>,
    pub damaged_blocks: u64,
    /// Since the node has started.
    pub repaired_blocks: u64,
}

/// `GET /flame`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FlameRequest {
    /// Includes all samples, instead of those of the slowest turns.
    #[serde(default)]
    pub all: bool,
    /// How far back the samples go. By default the graph has all that the node keeps.
    pub seconds: Option<u64>,
    /// Also samples off-CPU time for this long from now, for later requests.
    pub off_cpu_seconds: Option<u64>,
}

/// The flame graph of the shards of one node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FlameGraph {
    pub title: String,
    /// Why the graph may mislead.
    pub warning: Option<String>,
    /// What the node could not sample.
    pub note: Option<String>,
    /// The number of turns of the event loops.
    pub turns: u64,
    /// The 99th percentile of the duration of a turn.
    pub p99_us: u64,
    /// The number of stack samples.
    pub samples: usize,
    pub svg: String,
    /// The time of each stack, whose frames are separated by semicolons.
    pub stacks_us: BTreeMap<String, u64>,
}
