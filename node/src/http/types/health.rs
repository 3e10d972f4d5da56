//! Health, readiness and alerts.

use serde::{Deserialize, Serialize};

/// `GET /healthz`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct HealthRequest {}

/// Whether the process works, or needs a restart. A response with status 503 has this body too.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HealthReport {
    /// `ok` or `drained` if the node is healthy. Otherwise `stuck`, `stopping`, `shards not responding` or
    /// `unknown`.
    pub status: String,
    /// Explains the statuses `stuck` and `unknown`. It is absent for the others.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// Absent for the statuses `drained`, `stuck` and `unknown`.
    #[serde(flatten)]
    pub probe: Option<ShardProbe>,
}

/// The result of asking each shard whether it is alive.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ShardProbe {
    /// The number of shards that were asked.
    pub shards: usize,
    /// The indices of those that did not answer within `probe_timeout_ms`.
    pub silent_shards: Vec<usize>,
    pub probe_timeout_ms: u64,
}

/// `GET /readyz`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ReadinessRequest {}

/// Whether the node accepts clients and delivers messages. A response with status 503 has this body too.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Readiness {
    pub ready: bool,
    /// Why the node is not ready. It is empty if the node is ready.
    pub why: String,
    /// The time until the node's lease ends. `None` if the control plane did not answer.
    pub lease_ms: Option<u64>,
    /// Whether the node is cut off from a majority of the voters. `None` if the control plane did not answer.
    pub isolated: Option<bool>,
}

/// `GET /alerts`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct AlertsRequest {}

/// The alerts that are active on any node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AlertList {
    /// The most urgent one comes first.
    pub alerts: Vec<ActiveAlert>,
    pub silent_nodes: Vec<String>,
}

/// An alert rule whose condition holds.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ActiveAlert {
    /// The name of the rule.
    pub name: String,
    pub severity: String,
    pub state: AlertState,
    /// For how long the condition has held.
    pub active_ms: u64,
    /// The nodes that report the alert.
    pub nodes: Vec<String>,
    /// What has happened.
    pub summary: String,
    /// What an operator should do. Commands and settings are in backticks.
    pub remedy: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AlertState {
    /// The condition has not yet held for as long as the rule requires.
    Pending,
    Firing,
}
