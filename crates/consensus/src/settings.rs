//! Times and sizes of the consensus, and the checks of their combination.

use openraft::{Config, SnapshotPolicy};
use std::time::Duration;

/// Entries per RPC. With the largest batches that is 1 MiB, which has to pass a link within a heartbeat;
/// twice as many would need a link with 20 MB/s.
pub const PAYLOAD_ENTRIES_MAX: u64 = 16;

/// Time to send, store and acknowledge a snapshot. openraft's 200 ms are too short for some disks; with a
/// longer time the leader retries later after a node has died.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(3);

/// Longest election timeout. Tests with slow networks need this much; more is a mistake.
const ELECTION_MAX: Duration = Duration::from_secs(60);

/// Must be the same on all nodes of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Interval of a leader's heartbeats; openraft sends them every one and a half intervals. Also the time
    /// in which entries must be sent, stored and acknowledged: with a slower network or disk nothing is ever
    /// committed.
    pub heartbeat: Duration,
    /// A node that hears no leader waits for `election_max` plus a random time between `election_min` and
    /// `election_max`, and then starts an election.
    pub election_min: Duration,
    /// See `election_min`.
    pub election_max: Duration,
    /// Number of entries after which a snapshot is made.
    pub snapshot_entries: u64,
    /// Entries kept after a snapshot, so that nodes slightly behind need no snapshot.
    pub kept_entries: u64,
}

/// For a network of unknown quality: a leader is replaced within 1.2 s.
impl Default for Settings {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(300),
            election_max: Duration::from_millis(600),
            // With entries of 64 KiB the log stays below 40 MB. With the usual few hundred bytes each, a
            // snapshot of 35 KB is small compared to the entries it replaces.
            snapshot_entries: 500,
            kept_entries: 100,
        }
    }
}

/// Settings that do not fit together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// Times are counted in whole milliseconds.
    #[error("consensus heartbeat of {0:?} is too short: choose at least 1 ms")]
    Heartbeat(Duration),
    /// With fewer heartbeats, two late ones would start an election.
    #[error(
        "election_min of {min:?} is too short for consensus heartbeats of {heartbeat:?}: choose at least three of them"
    )]
    ElectionMin { min: Duration, heartbeat: Duration },
    /// Nodes with equal timeouts would split the votes again and again.
    #[error(
        "elections after {min:?} to {max:?}: election_max must exceed election_min by at least 1 ms, and be at most {ELECTION_MAX:?}"
    )]
    ElectionRange { min: Duration, max: Duration },
    #[error("snapshot interval must be at least 1 entry")]
    Snapshot,
}

impl Settings {
    /// Shortest time from the loss of a leader to the next election: the last heartbeat may have been sent
    /// one and a half intervals before the loss.
    #[must_use]
    pub fn votes_asked_min(&self) -> Duration {
        (self.election_max + self.election_min).saturating_sub(self.heartbeat * 3 / 2)
    }

    /// Longest time from the loss of a leader to the next election: openraft checks its timeout every one and a half
    /// heartbeat intervals.
    #[must_use]
    pub fn votes_asked_max(&self) -> Duration {
        (self.election_max + self.heartbeat) * 2
    }

    /// # Errors
    /// The first combination that does not fit.
    pub fn check(&self) -> Result<(), SettingsError> {
        let &Self { heartbeat, election_min: min, election_max: max, .. } = self;
        if heartbeat.as_millis() == 0 {
            return Err(SettingsError::Heartbeat(heartbeat));
        }
        // Two heartbeats, which openraft sends every one and a half intervals.
        if min < heartbeat * 3 {
            return Err(SettingsError::ElectionMin { min, heartbeat });
        }
        if min.as_millis() >= max.as_millis() || max > ELECTION_MAX {
            return Err(SettingsError::ElectionRange { min, max });
        }
        if self.snapshot_entries == 0 {
            return Err(SettingsError::Snapshot);
        }
        Ok(())
    }

    pub(crate) fn config(&self) -> Config {
        let millis = |duration: Duration| duration.as_millis() as u64;
        Config {
            cluster_name: "multibeam".into(),
            heartbeat_interval: millis(self.heartbeat),
            election_timeout_min: millis(self.election_min),
            election_timeout_max: millis(self.election_max),
            install_snapshot_timeout: millis(SNAPSHOT_TIMEOUT),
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
