//! Settings of the message store.

use multibeam_proto::store::SweepLimits;
use std::time::Duration;

/// Sizes and times of the message store. The simulator uses very small ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreSettings {
    /// Free bytes on the volume below which publishes are refused. On a small volume it is a tenth of its size.
    pub reserve_bytes: u64,
    /// Topics on disk. The head of each takes about 100 bytes of memory.
    pub topics_max: usize,
    /// Memory for pages of the file of messages, beside the kernel's cache.
    pub cache_bytes: usize,
    /// The journal is flushed when it has this many bytes. A start has to replay up to four times as much.
    pub journal_bytes: usize,
    /// Interval at which a smaller journal is flushed, and sweeps are considered.
    pub flush_interval: Duration,
    /// The summaries of a replica are merged once the later ones are larger than the first, and than this many bytes.
    pub summary_bytes_min: usize,
    /// Sequence numbers that checkpoints keep for a class, divided equally among its partitions.
    pub numbers_max: usize,
    pub sweeps: SweepLimits,
}

impl Default for StoreSettings {
    fn default() -> Self {
        Self {
            reserve_bytes: 1 << 30,
            topics_max: 4_000_000,
            cache_bytes: 32 << 20,
            journal_bytes: 16 << 20,
            flush_interval: Duration::from_secs(10),
            summary_bytes_min: 256 << 10,
            numbers_max: 1 << 21,
            sweeps: SweepLimits {
                // With its key and its checksum, a block fits into a page of 4 KiB.
                block_bytes: 4000,
                step_bytes: 16 << 20,
                displaced_bytes_min: 256 << 10,
                check_interval: Duration::from_hours(7 * 24),
                purge_interval: Duration::from_hours(24),
            },
        }
    }
}
