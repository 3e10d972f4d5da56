//! Times and sizes of the consensus.

use openraft::{Config, SnapshotPolicy};
use std::time::Duration;

/// Entries per RPC. With the largest batches that is 1 MiB.
pub const PAYLOAD_ENTRIES_MAX: u64 = 16;

/// Settings of the consensus. They should be the same on all nodes of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Time in which another node must receive, store and acknowledge a vote, entries or a snapshot. The
    /// links notice a dead node much sooner, so it only has to allow for slow disks and networks.
    pub timeout: Duration,
    /// Number of entries after which a snapshot is made.
    pub snapshot_entries: u64,
    /// Entries kept after a snapshot, so that nodes slightly behind need no snapshot.
    pub kept_entries: u64,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            timeout: multibeam_proto::cluster::ClusterConfig::default().consensus_timeout,
            // With entries of 64 KiB the log stays below 40 MB. With the usual few hundred bytes each, a
            // snapshot of 35 KB is small compared to the entries it replaces.
            snapshot_entries: 500,
            kept_entries: 100,
        }
    }
}

/// A setting is out of range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    #[error("snapshot interval must be at least 1 entry")]
    Snapshot,
}

impl Settings {
    /// # Errors
    /// The first setting that is out of range.
    pub const fn check(&self) -> Result<(), SettingsError> {
        if self.snapshot_entries == 0 { Err(SettingsError::Snapshot) } else { Ok(()) }
    }

    pub(crate) fn config(&self) -> Config {
        Config {
            cluster_name: "multibeam".into(),
            // The node decides when to stand for election, and `crate::runtime` stretches ticks and the
            // time-outs of RPCs. These times then only set the period in which a voter refuses all
            // candidates, which should be as short as possible.
            enable_elect: false,
            heartbeat_interval: 1,
            election_timeout_min: 2,
            election_timeout_max: 3,
            install_snapshot_timeout: self.timeout.as_millis() as u64,
            max_payload_entries: PAYLOAD_ENTRIES_MAX,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_entries),
            max_in_snapshot_log_to_keep: self.kept_entries,
            // More entries than the log ever has: a node gets a snapshot only if the entries it needs are
            // gone.
            replication_lag_threshold: 2 * (self.snapshot_entries + self.kept_entries),
            purge_batch_size: 1,
            ..Config::default()
        }
    }
}
