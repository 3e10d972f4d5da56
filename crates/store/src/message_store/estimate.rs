//! What the store contributes to the preview of a change of the classes: the amounts that would move, and the
//! space for their copies.

use super::state::RESERVE_PART;
use super::{MessageStore, lock};
use multibeam_proto::class::{Estimate, EstimateRequest};
use multibeam_proto::store::HeadScan;

impl MessageStore {
    /// Continues a scan by one short step, which does not wait for the disk. Returns the result after the
    /// last one. It is empty if the store has no replica of the partition.
    pub fn estimate(&self, scan: &mut HeadScan, request: &EstimateRequest) -> Option<Estimate> {
        match lock(&self.state).replicas.get(&scan.partition()) {
            Some(replica) => scan.step(&replica.log, request),
            None => Some(Estimate::default()),
        }
    }

    /// The bytes that can be stored before the reserve is reached. `None` if the volume has no known limit.
    #[must_use]
    pub fn free_bytes(&self) -> Option<u64> {
        let state = lock(&self.state);
        let usage = state.metrics.usage?;
        let reserve = state.reserve_bytes.min(usage.volume_bytes / RESERVE_PART);
        // The file uses the pages again that sweeps have freed, and needs a quarter more than its content.
        let used_bytes: u64 = state.logs().map(|(_, log)| log.bytes() + log.archive_bytes()).sum();
        let reusable_bytes = usage.file_bytes.saturating_sub(used_bytes + used_bytes / 4);
        Some((usage.free_bytes.saturating_sub(reserve) + reusable_bytes) / 5 * 4)
    }
}
