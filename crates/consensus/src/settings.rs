//! Times and sizes of the consensus.

use openraft::{Config, SnapshotPolicy, StepDownPolicy};
use std::time::Duration;

/// Entries per RPC. With the largest batches that is 1 MiB.
pub const PAYLOAD_ENTRIES_MAX: u64 = 16;

/// Interval of a leader's heartbeats. They tell it whether a majority still follows, and bring a restarted
/// node up to date.
const HEARTBEAT_MS: u64 = 200;

/// The election timeout of openraft, which is long enough never to expire in practice.
///
/// openraft also uses it as the leader's lease. A leader refuses proposals once its lease has ended, which
/// slow disks or networks must not cause. Voters refuse candidates while it lasts, so
/// [`Consensus::handle_rpc`](crate::Consensus::handle_rpc) waives it.
const ELECTION_TIMEOUT_MS: u64 = 365 * 24 * 60 * 60 * 1000;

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
            timeout: multibeam_cluster::ClusterConfig::default().consensus_timeout,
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
            // The node decides when to stand for election, also after a restart.
            enable_elect: false,
            enable_leader_restore: Some(false),
            // This range has only one value, so the random number that openraft draws has no effect.
            election_timeout_min: ELECTION_TIMEOUT_MS,
            election_timeout_max: ELECTION_TIMEOUT_MS + 1,
            heartbeat_interval: HEARTBEAT_MS,
            // The other voters elect no successor for as long as a removed leader keeps leading.
            removed_leader_step_down: StepDownPolicy::After(0),
            max_payload_entries: PAYLOAD_ENTRIES_MAX,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_entries),
            max_in_snapshot_log_to_keep: self.kept_entries,
            purge_batch_size: 1,
            ..Config::default()
        }
    }
}
