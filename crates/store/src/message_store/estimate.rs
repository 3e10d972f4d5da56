//! What the store contributes to the preview of a change of the classes: the amounts that would move, and the
//! space for their copies.

use super::{MessageStore, StoreMetrics, lock};
use crate::replica::HeadScan;
use multibeam_model::class::{Estimate, EstimateRequest};

impl MessageStore {
    /// Continues a scan by one short step, which does not wait for the disk. Returns the result after the
    /// last one. It is empty if the store has no replica of the partition.
    pub fn estimate(&self, scan: &mut HeadScan, request: &EstimateRequest) -> Option<Estimate> {
        match lock(&self.state).replicas.get(&scan.partition()) {
            Some(replica) => scan.step(&replica.log, request),
            None => Some(Estimate::default()),
        }
    }

    /// The bytes that a change of the classes may copy. `None` if the volume has no known limit.
    #[must_use]
    pub fn free_bytes(&self) -> Option<u64> {
        let state = lock(&self.state);
        state.metrics.usage.map(|usage| state.room_for_copies(usage))
    }

    /// The bytes that can be stored before the store is short of space, if each takes two in the file.
    #[must_use]
    pub fn uncrowded_bytes(&self) -> Option<u64> {
        let StoreMetrics { usage, used_bytes, capacity_bytes, .. } = lock(&self.state).metrics;
        usage.map(|_| (capacity_bytes / 2).saturating_sub(used_bytes) / 2)
    }
}
