//! The states of partitions as operators see them, derived from the routes.

use crate::peer::hex;
use multibeam_model::Replica;
use multibeam_model::class::PartitionId;
use multibeam_model::routes::{PartitionInfo, Routes};
use serde::{Deserialize, Serialize};

/// Partition counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionCounts {
    /// Partitions with a `PartitionRecord`.
    pub total: usize,
    /// Partitions with a leader.
    pub with_leader: usize,
    /// Partitions without a leader and without a live in-sync replica (R3).
    pub offline: usize,
    /// Partitions that accept no publishes, since fewer than `min_in_sync` replicas are in sync.
    pub below_min_in_sync: usize,
    /// Partitions whose replicas are not those that they should have: messages are being copied, or will be.
    pub moving: usize,
    /// Partitions with fewer in-sync replicas on members than their class asks for. It is 0 on a standalone
    /// node.
    pub under_replicated: usize,
}

impl PartitionCounts {
    /// Counts partitions by their state.
    pub(super) fn of(routes: &Routes, is_standalone: bool) -> Self {
        let mut counts = Self::default();
        let classes = routes.classes.as_ref().filter(|_| !is_standalone);
        for (id, facts) in routes.iter() {
            let replicas = classes.map_or(0, |classes| classes.class(id.class).replicas.into());
            counts.under_replicated += usize::from(facts.in_sync.len() - facts.absent.len() < replicas);
            counts.total += 1;
            counts.with_leader += usize::from(facts.leader.is_some());
            match PartitionState::of(facts) {
                PartitionState::Offline => counts.offline += 1,
                PartitionState::BelowMinInSync => counts.below_min_in_sync += 1,
                PartitionState::Moving => counts.moving += 1,
                PartitionState::Served | PartitionState::Electing => {}
            }
        }
        counts
    }
}

/// A partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionStatus {
    /// The id of its set, and its index.
    pub partition: String,
    /// served, moving, below_min_in_sync, offline, or electing: it gets another leader.
    pub state: String,
    /// Node id; empty without a leader.
    pub leader: String,
    /// Nodes with an in-sync replica.
    pub in_sync: Vec<String>,
    /// Nodes that should have one, first the one that should lead.
    pub placed: Vec<String>,
    pub min_in_sync: usize,
}

impl PartitionStatus {
    pub(super) fn new(id: PartitionId, facts: &PartitionInfo) -> Self {
        let names = |replicas: &[Replica]| replicas.iter().map(|replica| hex(replica.node.0)).collect();
        Self {
            partition: format!("{}/{}", id.class.0, id.index),
            state: PartitionState::of(facts).label().to_owned(),
            leader: facts.leader.map_or_else(String::new, |leader| hex(leader.0)),
            in_sync: names(&facts.in_sync),
            placed: names(&facts.placed),
            min_in_sync: facts.min_in_sync,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PartitionState {
    Served,
    Moving,
    BelowMinInSync,
    Offline,
    Electing,
}

impl PartitionState {
    fn of(facts: &PartitionInfo) -> Self {
        let present = facts.in_sync.len() - facts.absent.len();
        if facts.leader.is_none() {
            return if present == 0 { Self::Offline } else { Self::Electing };
        }
        let is_complete = facts.in_sync.len() == facts.placed.len()
            && facts.placed.iter().all(|replica| facts.in_sync.contains(replica));
        match is_complete {
            _ if present < facts.min_in_sync => Self::BelowMinInSync,
            true => Self::Served,
            false => Self::Moving,
        }
    }

    const fn label(self) -> &'static str {
        match self {
            Self::Served => "served",
            Self::Moving => "moving",
            Self::BelowMinInSync => "below_min_in_sync",
            Self::Offline => "offline",
            Self::Electing => "electing",
        }
    }
}
