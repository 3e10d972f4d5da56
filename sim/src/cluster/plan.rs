//! Nodes of a plan and their cluster settings, drawn from a seed.

use crate::random::Random;
use serde::{Deserialize, Serialize};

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
    pub stranger: bool,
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
    /// Round trip between any two nodes; 0: they have the latency of the network of the plan.
    pub round_trip_ms: u64,
    /// Duration of a sync of each disk.
    pub sync_ms: u64,
    pub consensus_timeout_ms: u64,
    /// The zone of a node is its index modulo this number.
    pub zones: usize,
    /// An upgrade is under way: nodes support an artificial next feature level, but the node `bootstrap` only once it has
    /// been restarted.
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
            stranger: false,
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
            round_trip_ms: 0,
            sync_ms: 0,
            consensus_timeout_ms: 4_000,
            zones: 1,
            upgrades: false,
            has_tls: false,
        }
    }

    /// The cluster of a seed.
    #[must_use]
    pub fn of(seed: u64) -> Self {
        let random = &mut Random::new(seed, "cluster");
        let several = random.pick(&[3, 3, 4, 5, 7]);
        let nodes = if Random::new(seed, "two nodes").chance(8) { 2 } else { several };
        let first_voters = if random.chance(25) || nodes == 2 { 1 } else { 3 };
        let heartbeat_ms = random.pick(&[50, 100, 100]);
        let lease_ms = heartbeat_ms * random.range(3..=5);
        // Any two rates differ by less than 10 %.
        let skewed = random.chance(60);
        let replicas_max = if Random::new(seed, "single replicas").chance(15) { 1 } else { 3 };
        let rate = |random: &mut Random| {
            if skewed { random.pick(&[953_500, 970_000, 1_000_000, 1_048_000]) } else { 1_000_000 }
        };
        let plan = Self {
            nodes,
            first_voters,
            bootstrap: random.length(0..=first_voters - 1),
            start_ms: (0..nodes).map(|_| random.pick(&[0, 0, 200, 1_500])).collect(),
            rates_ppm: (0..nodes).map(|_| rate(random)).collect(),
            stranger: random.chance(25),
            heartbeat_ms,
            lease_ms,
            silent_after_ms: heartbeat_ms * random.range(3..=4) + 20,
            voter_patience_ms: random.pick(&[1_500, 4_000, 600_000]),
            abandon_after_ms: Random::new(seed, "cluster abandon").pick(&[0, 1_000, 60_000]),
            replace_after_ms: Random::new(seed, "cluster replace").pick(&[0, 1_000, 60_000]),
            voters: random.pick(&[3, 3, 5]),
            replicas: random.pick(&[1, 1, 2, 3]).min(replicas_max),
            snapshot_entries: random.pick(&[5, 20, 500]),
            goaway_spread_ms: random.pick(&[200, 2_000]),
            zones: Random::new(seed, "zones").pick(&[1, 1, 2, 3, 3]),
            upgrades: Random::new(seed, "upgrades").chance(30),
            has_tls: Random::new(seed, "link tls").chance(25),
            ..Self::single_node()
        };
        let random = &mut Random::new(seed, "slow cluster");
        if random.chance(15) { plan.slowed(random) } else { plan }
    }

    /// With a long round trip, slow disks, or both. The times are the defaults up to 150 and 300 ms, as the documents promise.
    fn slowed(self, random: &mut Random) -> Self {
        let (round_trip_ms, sync_ms) = random.pick(&[
            (110, 0),
            (150, 0),
            (200, 0),
            (0, 100),
            (0, 300),
            (0, 500),
            (60, 50),
            (150, 300),
            (200, 500),
        ]);
        let default = Self::single_node();
        let longer_ms = if round_trip_ms > 150 { 100 } else { 0 };
        Self {
            round_trip_ms,
            sync_ms,
            heartbeat_ms: default.heartbeat_ms,
            lease_ms: default.lease_ms + longer_ms,
            silent_after_ms: default.silent_after_ms + longer_ms,
            consensus_timeout_ms: if sync_ms > 300 { 6_000 } else { default.consensus_timeout_ms },
            // A snapshot takes two more writes.
            snapshot_entries: self.snapshot_entries.max(20),
            ..self
        }
    }

    /// How much longer a failover takes because of the round trips and syncs that follow each other in it: an election,
    /// fencing votes, the removal, and the change of the in-sync sets. Deadlines of the oracles grow by this time, except that of P12.
    #[must_use]
    pub const fn slack_ms(&self) -> u64 {
        10 * self.round_trip_ms + 10 * self.sync_ms
    }

    /// Time from the last fault until the cluster has to serve (P12): 10 s, plus what the operator has added to the
    /// time-out of the consensus. An election, an exclusion and new leaders take about ten writes of the consensus in a row.
    #[must_use]
    pub fn served_within_ms(&self) -> u64 {
        let added_ms = self.consensus_timeout_ms.saturating_sub(Self::single_node().consensus_timeout_ms);
        10_000 + added_ms + self.slack_ms()
    }

    /// No fault begins earlier, so that the cluster can form.
    #[must_use]
    pub const fn quiet_ms(&self) -> u64 {
        crate::plan::QUIET_MS + self.slack_ms()
    }

    /// Whether the clock of some node runs fast or slow.
    #[must_use]
    pub fn clocks_differ(&self) -> bool {
        self.rates_ppm.iter().any(|rate| *rate != 1_000_000)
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

    /// Number of hosts for nodes, including the stranger's.
    #[must_use]
    pub fn hosts(&self) -> usize {
        self.nodes + usize::from(self.stranger)
    }
}
