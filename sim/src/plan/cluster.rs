//! Nodes of a plan and their cluster settings.

use multibeam_consensus::Settings;
use multibeam_node::config::NodeConfig;
use serde::{Deserialize, Serialize};
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterPlan {
    pub nodes: usize,
    /// Number of initial voters: the first nodes.
    pub first_voters: usize,
    /// Node that is told to bootstrap the cluster.
    pub bootstrap: usize,
    /// Start of each node.
    pub start_ms: Vec<u64>,
    /// Rate of each node's clock, in millionths.
    pub rates_ppm: Vec<u64>,
    /// Adds a node of another cluster that is configured with addresses of this one.
    pub foreign_node: bool,
    pub heartbeat_ms: u64,
    pub lease_ms: u64,
    /// Silence after which a peer is removed.
    pub silent_after_ms: u64,
    /// Silence after which a voter is replaced.
    pub voter_patience_ms: u64,
    /// Time after which a partition without replicas among the members starts anew; 0: never.
    pub abandon_after_ms: u64,
    /// Time after which the replicas of a node that is away are replaced.
    pub replace_after_ms: u64,
    pub voters: usize,
    /// Replicas of each partition.
    pub replicas: usize,
    /// Log entries between two snapshots of the consensus.
    pub snapshot_entries: u64,
    /// Time over which an isolated node spreads the redirects of its clients.
    pub goaway_spread_ms: u64,
    /// Time for a node that stops to give its partitions and clients to others. Hostile clients stay until
    /// then.
    pub drain_max_ms: u64,
    /// Round trip between any two nodes; 0: they have the latency of the network of the plan.
    pub round_trip_ms: u64,
    /// Duration of a sync of each disk.
    pub sync_ms: u64,
    pub consensus_timeout_ms: u64,
    /// The zone of a node is its index modulo this number.
    pub zones: usize,
    /// An upgrade is under way: nodes support an artificial next feature level, but the node `bootstrap` only
    /// once it has been restarted.
    pub upgrades: bool,
    /// The links between nodes use TLS.
    #[serde(default)]
    pub has_tls: bool,
}

impl ClusterPlan {
    /// A node without a section `[cluster]`: a cluster of one.
    #[must_use]
    pub fn single_node() -> Self {
        Self {
            nodes: 1,
            first_voters: 1,
            bootstrap: 0,
            start_ms: vec![0],
            rates_ppm: vec![1_000_000],
            foreign_node: false,
            heartbeat_ms: 100,
            lease_ms: 400,
            silent_after_ms: 350,
            voter_patience_ms: 600_000,
            abandon_after_ms: 60_000,
            replace_after_ms: 60_000,
            voters: 1,
            replicas: 1,
            snapshot_entries: 500,
            goaway_spread_ms: 200,
            drain_max_ms: 4_000,
            round_trip_ms: 0,
            sync_ms: 0,
            consensus_timeout_ms: 4_000,
            zones: 1,
            upgrades: false,
            has_tls: false,
        }
    }

    /// Nodes with exact clocks that start together. The first three are voters, and each partition has three
    /// replicas.
    #[must_use]
    pub fn with_nodes(nodes: usize) -> Self {
        Self {
            nodes,
            first_voters: 3,
            start_ms: vec![0; nodes],
            rates_ppm: vec![1_000_000; nodes],
            voters: 3,
            replicas: 3,
            ..Self::single_node()
        }
    }

    /// The same with the settings of a configuration.
    pub(super) fn of(config: &NodeConfig, nodes: usize) -> Self {
        let times = &config.cluster.times;
        let odd_nodes = if nodes.is_multiple_of(2) { nodes - 1 } else { nodes };
        let ms = |time: Duration| time.as_millis() as u64;
        Self {
            first_voters: times.voters.min(odd_nodes),
            heartbeat_ms: ms(times.heartbeat),
            lease_ms: ms(times.lease),
            silent_after_ms: ms(times.silent_after),
            voter_patience_ms: ms(times.voter_patience),
            abandon_after_ms: times.abandon_after.map_or(0, ms),
            replace_after_ms: ms(times.replace_after),
            voters: times.voters,
            replicas: nodes.min(3),
            snapshot_entries: config.cluster.consensus.snapshot_entries,
            goaway_spread_ms: ms(config.shard.goaway_spread),
            drain_max_ms: ms(config.cluster.drain_max),
            consensus_timeout_ms: ms(times.consensus_timeout),
            ..Self::with_nodes(nodes)
        }
    }

    /// Applies the settings of a stress plan.
    pub(super) fn configure(&self, config: &mut NodeConfig) {
        config.shard.goaway_spread = Duration::from_millis(self.goaway_spread_ms);
        if self.nodes == 1 {
            return;
        }
        let cluster = &mut config.cluster;
        cluster.announce_nodes = true;
        cluster.drain_max = Duration::from_millis(self.drain_max_ms);
        cluster.consensus =
            Settings { snapshot_entries: self.snapshot_entries, kept_entries: 3, ..Settings::default() };
        let times = &mut cluster.times;
        times.heartbeat = Duration::from_millis(self.heartbeat_ms);
        times.lease = Duration::from_millis(self.lease_ms);
        times.silent_after = Duration::from_millis(self.silent_after_ms);
        times.voter_patience = Duration::from_millis(self.voter_patience_ms);
        times.abandon_after =
            (self.abandon_after_ms > 0).then(|| Duration::from_millis(self.abandon_after_ms));
        times.replace_after = Duration::from_millis(self.replace_after_ms);
        times.voters = self.voters;
        times.consensus_timeout = Duration::from_millis(self.consensus_timeout_ms);
    }

    /// Whether the clock of some node runs fast or slow.
    #[must_use]
    pub fn clocks_differ(&self) -> bool {
        self.rates_ppm.iter().any(|rate| *rate != 1_000_000)
    }

    /// Whether the links or the disks are much slower than those in one data centre.
    #[must_use]
    pub const fn is_slow(&self) -> bool {
        self.round_trip_ms > 0 || self.sync_ms >= 50
    }

    /// Simulated time in which the fastest clock advances by `span_ms`.
    #[must_use]
    pub fn shortest_us(&self, span_ms: u64) -> u64 {
        span_ms * 1_000_000_000 / self.rates_ppm.iter().copied().max().unwrap_or(1_000_000)
    }

    /// Simulated time in which the slowest clock advances by `span_ms`.
    #[must_use]
    pub fn longest_us(&self, span_ms: u64) -> u64 {
        span_ms * 1_000_000_000 / self.rates_ppm.iter().copied().min().unwrap_or(1_000_000)
    }

    /// Number of hosts for nodes, including the foreign node's.
    #[must_use]
    pub fn hosts(&self) -> usize {
        self.nodes + usize::from(self.foreign_node)
    }
}
