//! Published metrics of the shards, readable from any thread.
//!
//! A shard counts in plain integers and copies them here; the admin server reads them without a lock. Values
//! that are read together may come from different turns.

use crate::shard::close::CloseReason;
use multibeam_broker::stats::{Stat, Stats};
use multibeam_rings::Counter;
use std::sync::Arc;

/// The published metrics of one shard, written only by its thread.
#[derive(Debug)]
pub struct ShardMetrics {
    stats: Vec<Counter>,
    closed: Vec<Counter>,
}

impl ShardMetrics {
    #[must_use]
    pub fn new() -> Arc<Self> {
        let zeros = |len: usize| std::iter::repeat_with(Counter::default).take(len).collect();
        Arc::new(Self { stats: zeros(Stat::ALL.len()), closed: zeros(CloseReason::ALL.len()) })
    }

    /// Copies the shard's metrics; `closed` is indexed by [`CloseReason::index`]. Only the shard's own thread
    /// may call this.
    pub fn publish(&self, stats: &Stats, closed: &[u64]) {
        debug_assert_eq!(closed.len(), self.closed.len());
        for (published, &number) in self.stats.iter().zip(stats.all()) {
            published.set(number);
        }
        for (published, &number) in self.closed.iter().zip(closed) {
            published.set(number);
        }
    }

    #[must_use]
    pub fn load(&self, stat: Stat) -> u64 {
        self.stats[stat as usize].load()
    }

    /// Number of connections closed for this reason.
    #[must_use]
    pub fn closed(&self, reason: CloseReason) -> u64 {
        self.closed[reason.index()].load()
    }
}
