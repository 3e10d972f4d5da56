//! Draws a plan from a seed.
//!
//! An even seed gives a [production plan](PlanKind::Production), and an odd one a [stress
//! plan](PlanKind::Stress). Both kinds get their [features](Feature) independently of each other. Each plan
//! has a random subset of the possible faults, because some bugs show only when little else happens.

mod class_changes;
mod cluster;
mod disasters;
mod faults;
mod features;
mod hostile;
mod interfaces;
mod production;
mod scenarios;
mod stress;
mod workload;

pub use features::Feature;
pub use scenarios::seeds_of;

use crate::plan::{ClusterPlan, Plan, PlanKind, QUIET_MS};

/// The kind of plan that a seed gives.
#[must_use]
pub const fn kind_of(seed: u64) -> PlanKind {
    if seed.is_multiple_of(2) { PlanKind::Production } else { PlanKind::Stress }
}

#[must_use]
pub fn plan(seed: u64) -> Plan {
    let mut plan =
        if kind_of(seed) == PlanKind::Production { production::draw(seed) } else { stress::draw(seed) };
    plan.faults.sort_by_key(|(at_ms, _)| *at_ms);
    plan
}

/// A stress plan without features, for any seed. Handwritten cases and tests begin with it.
#[must_use]
pub fn plain_plan(seed: u64, cluster: ClusterPlan) -> Plan {
    stress::without_features(seed, cluster)
}

/// When faults happen.
#[derive(Clone, Copy)]
struct Times {
    /// No fault begins earlier, so that the cluster can form and the first clients can connect.
    quiet_ms: u64,
    /// Length of the phase with faults: several missed heartbeats and a restart.
    faults_ms: u64,
}

impl Times {
    const fn of(cluster: &ClusterPlan) -> Self {
        if cluster.nodes == 1 {
            Self { quiet_ms: 600, faults_ms: 6_000 }
        } else {
            Self { quiet_ms: QUIET_MS, faults_ms: 12_000 }
        }
    }
}

#[cfg(test)]
mod tests;
