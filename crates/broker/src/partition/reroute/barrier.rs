//! [`Barrier`]: tells a shard when the other shards of its node have nothing more for it from before a
//! switch.
//!
//! Each step names a version of the classes, and only those for the present version count. A shard may skip
//! versions, but all reach the last one. The ring from a shard keeps the order of its commands, so its step
//! for that version comes after everything that it has sent for earlier ones.

use multibeam_model::ShardId;
use std::collections::BTreeMap;

#[derive(Debug)]
pub(super) struct Barrier {
    /// The version of this shard's classes.
    version: u32,
    stage: Stage,
    others: BTreeMap<ShardId, Progress>,
}

/// `since` is the last version for which this shard has passed the barrier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Passed,
    AwaitsMarkers { since: u32 },
    AwaitsBatches { since: u32 },
}

/// The versions of the last marker and the last batch of another shard.
#[derive(Clone, Copy, Debug)]
struct Progress {
    marker: u32,
    batch: u32,
}

impl Barrier {
    /// An open barrier. All shards of a node start with the same `version`.
    pub(super) fn new(others: impl Iterator<Item = ShardId>, version: u32) -> Self {
        let others = others.map(|shard| (shard, Progress { marker: version, batch: version })).collect();
        Self { version, stage: Stage::Passed, others }
    }

    pub(super) const fn version(&self) -> u32 {
        self.version
    }

    /// While the barrier is closed, the last version for which it was passed.
    #[inline]
    pub(super) const fn closed_since(&self) -> Option<u32> {
        match self.stage {
            Stage::Passed => None,
            Stage::AwaitsMarkers { since } | Stage::AwaitsBatches { since } => Some(since),
        }
    }

    /// The version by which another shard has routed the commands that arrive now, unless it is the present
    /// one.
    #[inline]
    pub(super) fn earlier_version_of(&self, shard: ShardId) -> Option<u32> {
        self.closed_since()?;
        Some(self.others.get(&shard)?.marker).filter(|marker| *marker < self.version)
    }

    /// This shard has switched to a later version.
    pub(super) fn close(&mut self, version: u32) {
        self.stage = Stage::AwaitsMarkers { since: self.closed_since().unwrap_or(self.version) };
        self.version = version;
    }

    pub(super) fn handle_marker(&mut self, from: ShardId, version: u32) {
        self.others.entry(from).and_modify(|progress| progress.marker = version);
    }

    pub(super) fn handle_batch(&mut self, from: ShardId, version: u32) {
        self.others.entry(from).and_modify(|progress| progress.batch = version);
    }

    /// Returns true once for each version, when all markers are there. The shard then has to make its
    /// batches.
    pub(super) fn poll_all_markers(&mut self) -> bool {
        let Stage::AwaitsMarkers { since } = self.stage else { return false };
        let is_complete = self.others.values().all(|progress| progress.marker == self.version);
        if is_complete {
            self.stage = Stage::AwaitsBatches { since };
        }
        is_complete
    }

    /// Opens the barrier and returns true if all batches are there.
    pub(super) fn poll_passed(&mut self) -> bool {
        let is_complete = matches!(self.stage, Stage::AwaitsBatches { .. })
            && self.others.values().all(|progress| progress.batch == self.version);
        if is_complete {
            self.stage = Stage::Passed;
        }
        is_complete
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OTHER: ShardId = ShardId(1);

    #[test]
    fn only_shard_of_a_node_passes_at_once() {
        let mut barrier = Barrier::new(std::iter::empty(), 0);
        barrier.close(1);
        assert!(!barrier.poll_passed(), "the shard has not divided its publishes");
        assert!(barrier.poll_all_markers());
        assert!(barrier.poll_passed());
        assert_eq!(barrier.closed_since(), None);
    }

    #[test]
    fn steps_for_an_earlier_switch_do_not_count_for_the_next() {
        let mut barrier = Barrier::new([OTHER].into_iter(), 0);
        barrier.close(1);
        barrier.handle_marker(OTHER, 1);
        assert!(barrier.poll_all_markers());
        barrier.close(2);
        barrier.handle_batch(OTHER, 1);
        assert!(!barrier.poll_all_markers());
        assert_eq!((barrier.closed_since(), barrier.earlier_version_of(OTHER)), (Some(0), Some(1)));
        barrier.handle_marker(OTHER, 2);
        assert!(barrier.poll_all_markers());
        assert!(!barrier.poll_passed());
        barrier.handle_batch(OTHER, 2);
        assert!(barrier.poll_passed());
    }
}
