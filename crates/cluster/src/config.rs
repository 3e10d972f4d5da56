//! Settings of a cluster: times, and the number of voters. They should be the same on all nodes.

use crate::metadata::FEATURE_LEVEL;
use multibeam_model::class::ClassFile;
use multibeam_wire::limits::VOTERS_MAX;
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterConfig {
    /// Interval of heartbeats to each peer. Each one also requests a lease.
    pub heartbeat: Duration,
    /// Length of a grant, from when its holder sent the request (R7).
    pub lease: Duration,
    /// A peer that was not heard for this long is silent: its connections are closed, and the controller
    /// removes it. At least three heartbeats, so that one lost and one late do no harm.
    pub silent_after: Duration,
    /// A node must be connected for this long before it joins, so that a flapping one creates no epochs.
    pub join_debounce: Duration,
    /// A node that had no lease for this long is isolated (R8).
    pub isolated_after: Duration,
    /// A voter that was silent for this long is replaced, if another member can take its vote. One that lost
    /// its disk is replaced at once.
    pub voter_patience: Duration,
    /// A partition begins a new generation if no process with a replica of it was a member for this long
    /// (R3); `None`: it stays offline until one returns or an operator decides.
    pub abandon_after: Option<Duration>,
    /// The replicas of a node that was no member for this long are replaced on other nodes.
    pub replace_after: Duration,
    /// Target number of voters; odd.
    pub voters: usize,
    /// A member that could not exchange data with another one for this long reports that, and one of them is
    /// excluded (R12).
    pub exclude_after: Duration,
    /// An excluded node closes the connections of its clients after this time, in which it redirects them.
    /// It never waits for more than 30 s after its exclusion.
    pub close_after: Duration,
    /// Shortest time for which a majority of voters must have heard no leader before one of them starts an
    /// election.
    pub election_min: Duration,
    /// Longest such time. Each voter draws its own for each election.
    pub election_max: Duration,
    /// Time-out of an operation of the Raft group. A leader that no majority has answered for this long is
    /// replaced.
    pub consensus_timeout: Duration,
    /// The topic classes of a cluster that has none yet.
    pub classes: ClassFile,
    /// Highest feature level that this node supports. Only tests change it, to play a later build.
    pub feature_level: u16,
}

impl Default for ClusterConfig {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            lease: Duration::from_millis(400),
            silent_after: Duration::from_millis(350),
            join_debounce: Duration::from_millis(300),
            isolated_after: Duration::from_secs(2),
            voter_patience: Duration::from_secs(600),
            abandon_after: Some(Duration::from_secs(60)),
            replace_after: Duration::from_secs(60),
            voters: 3,
            exclude_after: Duration::from_millis(2500),
            close_after: Duration::from_secs(12),
            election_min: Duration::from_millis(300),
            election_max: Duration::from_millis(600),
            consensus_timeout: Duration::from_secs(4),
            classes: ClassFile::default(),
            feature_level: FEATURE_LEVEL,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClusterConfigError {
    #[error(
        "lease_ms = {lease_ms} is too short: it must be at least three times heartbeat_ms = {heartbeat_ms}"
    )]
    LeaseTooShort { lease_ms: u128, heartbeat_ms: u128 },
    /// An even number tolerates no more failures than one fewer.
    #[error("voters = {0} is invalid: choose 1, 3, 5 or {VOTERS_MAX}")]
    Voters(usize),
}

impl ClusterConfig {
    /// Sets the times that have no setting of their own.
    pub fn derive_from_heartbeat_and_lease(&mut self) {
        // Fencing begins shortly before the lease of a failed node ends, so that it adds little to a
        // failover.
        self.silent_after = self.lease.saturating_sub(self.heartbeat / 2).max(self.heartbeat * 3);
        self.isolated_after = self.heartbeat * 20;
        self.election_min = self.heartbeat * 3;
        self.election_max = self.heartbeat * 6;
    }

    /// Longest round trip between nodes that these settings can handle. The answer to a heartbeat has to
    /// arrive before the lease of the previous one ends and before the peer counts as silent, with half a
    /// heartbeat to spare.
    #[must_use]
    pub fn round_trip_max(&self) -> Duration {
        self.lease.min(self.silent_after).saturating_sub(self.heartbeat * 3 / 2)
    }

    /// Longest durable write of a voter that these settings can handle; a write is one sync. Between two
    /// acknowledgements of a majority there can be five writes and two round trips.
    #[must_use]
    pub fn write_time_max(&self) -> Duration {
        self.consensus_timeout.saturating_sub(self.round_trip_max() * 2) / 5
    }

    /// # Errors
    /// Settings that are out of range or contradict each other.
    pub fn check(&self) -> Result<(), ClusterConfigError> {
        let lease_ms = self.lease.as_millis();
        let heartbeat_ms = self.heartbeat.as_millis();
        if self.lease < self.heartbeat * 3 {
            return Err(ClusterConfigError::LeaseTooShort { lease_ms, heartbeat_ms });
        }
        if self.voters.is_multiple_of(2) || self.voters > VOTERS_MAX {
            return Err(ClusterConfigError::Voters(self.voters));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_times_follow_from_the_default_heartbeat_and_lease() {
        let mut derived = ClusterConfig::default();
        derived.derive_from_heartbeat_and_lease();
        assert_eq!(derived, ClusterConfig::default());
    }

    #[test]
    fn silence_follows_the_lease_and_lasts_at_least_three_heartbeats() {
        for (lease_ms, silent_after_ms) in [(300, 300), (2000, 1950)] {
            let mut config =
                ClusterConfig { lease: Duration::from_millis(lease_ms), ..ClusterConfig::default() };
            config.derive_from_heartbeat_and_lease();
            assert_eq!(config.silent_after, Duration::from_millis(silent_after_ms));
        }
    }
}
