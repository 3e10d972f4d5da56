//! Draws the machines of a cluster, and the cluster settings of a stress plan.

use crate::plan::ClusterPlan;
use crate::random::Random;

/// The round trips and the durations of a sync, in milliseconds, that the default settings allow for.
const SLOW: &[(u64, u64)] = &[(110, 0), (150, 0), (0, 100), (0, 300), (60, 50), (150, 300)];
/// Those that need longer time-outs.
const SLOWER: &[(u64, u64)] = &[(200, 0), (0, 500), (200, 500)];
/// The certificate of the simulated links names only so many nodes.
const TLS_NODES_MAX: usize = 7;

/// Draws what does not depend on the settings of the nodes: clocks, zones, speeds, and what else runs beside
/// them.
pub(super) fn machines(cluster: ClusterPlan, random: &mut Random) -> ClusterPlan {
    let nodes = cluster.nodes;
    // Any two rates differ by less than 10 %.
    let is_skewed = random.chance(60);
    let rate = |random: &mut Random| {
        if is_skewed { random.pick(&[953_500, 970_000, 1_000_000, 1_048_000]) } else { 1_000_000 }
    };
    let (round_trip_ms, sync_ms) = if random.chance(10) { random.pick(SLOW) } else { (0, 0) };
    ClusterPlan {
        bootstrap: random.length(0..=cluster.first_voters - 1),
        start_ms: (0..nodes).map(|_| random.pick(&[0, 0, 200, 1_500])).collect(),
        rates_ppm: (0..nodes).map(|_| rate(random)).collect(),
        foreign_node: random.chance(25),
        zones: random.pick(&[1, 1, 2, 3, 3]),
        upgrades: random.chance(30),
        has_tls: random.chance(25) && nodes <= TLS_NODES_MAX,
        round_trip_ms,
        sync_ms,
        ..cluster
    }
}

/// The cluster of a stress plan.
pub(super) fn stressed(random: &mut Random) -> ClusterPlan {
    let nodes = if random.chance(8) { 2 } else { random.pick(&[3, 3, 4, 5, 7]) };
    let first_voters = if random.chance(25) || nodes == 2 { 1 } else { 3 };
    let replicas = match random.range(0..=99) {
        0..12 => 1,
        12..30 => 2,
        _ => 3,
    };
    let settings = ClusterPlan {
        first_voters,
        replicas,
        voter_patience_ms: random.pick(&[1_500, 4_000, 600_000]),
        abandon_after_ms: random.pick(&[0, 1_000, 60_000]),
        replace_after_ms: random.pick(&[0, 1_000, 60_000]),
        voters: random.pick(&[3, 3, 5]),
        snapshot_entries: random.pick(&[5, 20, 500]),
        goaway_spread_ms: random.pick(&[200, 2_000]),
        ..ClusterPlan::with_nodes(nodes)
    };
    let mut cluster = machines(settings, random);
    if random.chance(5) {
        let (round_trip_ms, sync_ms) = random.pick(SLOWER);
        cluster = ClusterPlan { round_trip_ms, sync_ms, ..cluster };
    }
    if failover_ms(&cluster) > 0 {
        return with_long_timeouts(cluster);
    }
    let heartbeat_ms = random.pick(&[50, 100, 100]);
    ClusterPlan {
        heartbeat_ms,
        lease_ms: heartbeat_ms * random.range(3..=5),
        silent_after_ms: heartbeat_ms * random.range(3..=4) + 20,
        ..cluster
    }
}

/// Sets the time-outs as the documents advise for a slow cluster.
fn with_long_timeouts(cluster: ClusterPlan) -> ClusterPlan {
    let longer_ms = if cluster.round_trip_ms > 150 { 100 } else { 0 };
    ClusterPlan {
        lease_ms: cluster.lease_ms + longer_ms,
        silent_after_ms: cluster.silent_after_ms + longer_ms,
        consensus_timeout_ms: if cluster.sync_ms > 300 { 6_000 } else { cluster.consensus_timeout_ms },
        drain_max_ms: cluster.drain_max_ms + 2 * failover_ms(&cluster),
        // A snapshot takes two more writes.
        snapshot_entries: cluster.snapshot_entries.max(20),
        ..cluster
    }
}

/// How much longer a failover takes in a slow cluster: an election, the fencing votes, the removal and the
/// change of the in-sync sets need about ten round trips and syncs. Operators and users choose their
/// time-outs by it. No oracle does.
pub(super) const fn failover_ms(cluster: &ClusterPlan) -> u64 {
    10 * (cluster.round_trip_ms + cluster.sync_ms)
}
