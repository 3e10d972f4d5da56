//! Commands that inspect or change the cluster and the settings of a node.
//!
//! The field `node` of a request is the id of a node, or the address of its links.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// `GET /cluster`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct StatusRequest {}

/// `POST /cluster/bootstrap`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct BootstrapRequest {}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BootstrappedCluster {
    /// The id of the cluster, 32 hexadecimal digits.
    pub cluster: String,
    /// False if this node had created the cluster before.
    pub created: bool,
}

/// `POST /cluster/remove`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveRequest {
    pub node: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RemovedNode {
    /// The node as the request has named it.
    pub removed: String,
}

/// `POST /cluster/drain`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DrainRequest {
    pub node: String,
}

/// The drain has begun. [`DrainProgressRequest`] tells when it has ended.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DrainingNode {
    /// The id of the node, even if the request has named its address.
    pub draining: String,
}

/// `GET /cluster/drain-progress`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DrainProgressRequest {
    pub node: String,
}

/// `GET /cluster/may-stop`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MayStopRequest {
    pub node: String,
}

/// `POST /cluster/abandon`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct AbandonRequest {}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AbandonedPartitions {
    /// The number of offline partitions that have begun a new generation.
    pub abandoned: usize,
}

/// `POST /cluster/backup`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct MetadataBackupRequest {}

/// `POST /backup/prepare`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct PrepareBackupRequest {}

/// `POST /backup`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ManifestRequest {}

/// `GET /log-level`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LogLevelsRequest {}

/// The filter of a node's log. It is the body of `POST /log-level`, and the response to both requests.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LogLevels {
    /// A list such as `info,replication=debug`, see [`crate::config::LogFilter`].
    pub levels: String,
}

/// `POST /reload`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ReloadRequest {}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Reloaded {
    pub changes: Vec<SettingChange>,
}

/// A setting whose new value differs from the one that was in force.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SettingChange {
    /// The name with its sections, such as `limits.stop_deadline_ms`.
    pub key: String,
    /// The type of the two values depends on the setting. `null` means that it is not set.
    pub from: Value,
    pub to: Value,
    /// Why the change needs a restart. `None` if it was applied.
    pub restart: Option<String>,
}
