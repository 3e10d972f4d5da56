//! Settings of the message store.

use crate::replica::CompactionLimits;
use std::time::Duration;

/// Writes wait while the journal has this many times the bytes at which it is flushed.
pub(crate) const BACKLOG_JOURNALS_MAX: usize = 2;

/// A compaction step may read this many times as much as its flush writes. A complete compaction reads two
/// bytes for each one that it frees, so compactions gain on any load.
pub(crate) const COMPACTED_PER_FLUSHED: usize = 4;

/// Sizes and times of the message store. The simulator uses very small ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreSettings {
    /// Free bytes on the volume below which publishes are refused. On a small volume it is a tenth of its
    /// size.
    pub reserve_bytes: u64,
    /// Memory for the index entries of topics, with their names. Further index entries move to the file.
    pub topics_bytes_max: usize,
    /// Memory for pages of the file of messages, beside the kernel's cache.
    pub cache_bytes: usize,
    /// The journal is flushed at the latest when its batches have this many bytes. Writes wait at twice as
    /// much, which is also the size of its file.
    pub journal_bytes: usize,
    /// Interval at which deferred changes are synced, a smaller journal is flushed, and compactions are
    /// considered.
    pub flush_interval: Duration,
    /// The summaries of a replica are merged once the later ones are larger than the first, and than this
    /// many bytes.
    pub summary_bytes_min: usize,
    /// Sequence numbers that checkpoints keep for a class, divided equally among its partitions.
    pub numbers_max: usize,
    /// They keep idempotency keys for at least this long, however many there are.
    pub idempotency_window: Duration,
    pub compactions: CompactionLimits,
    /// Whether messages that nobody waits to have acknowledged are answered before their sync. That is only
    /// safe without other replicas (S1).
    pub defers_syncs: bool,
}

impl StoreSettings {
    /// Memory for the blocks that pages have read.
    pub(crate) const fn cached_block_bytes(&self) -> usize {
        self.cache_bytes / 4
    }

    /// The most memory that the store takes, apart from the index entries of its topics. Unflushed messages
    /// are held as blocks, a flush copies them into pages, and a compaction step keeps up to half of what it
    /// may read.
    #[must_use]
    pub const fn memory_bytes(&self) -> usize {
        self.cache_bytes
            + self.cached_block_bytes()
            + (2 + COMPACTED_PER_FLUSHED / 2) * BACKLOG_JOURNALS_MAX * self.journal_bytes
    }

    /// Lowers the sizes so that [`StoreSettings::memory_bytes`] is at most `bytes_max`.
    pub fn fit_into(&mut self, bytes_max: usize) {
        let default = Self::default();
        // All sizes shrink by the same factor, and none grows. Dividing first keeps the product small.
        let scaled = |bytes: usize| bytes.min(bytes / 1024 * (bytes_max / (default.memory_bytes() / 1024)));
        self.cache_bytes = scaled(default.cache_bytes);
        self.journal_bytes = scaled(default.journal_bytes);
        self.compactions.step_bytes = scaled(default.compactions.step_bytes);
    }
}

impl Default for StoreSettings {
    fn default() -> Self {
        Self {
            reserve_bytes: 1 << 30,
            topics_bytes_max: 1 << 30,
            // The pages of a flush have to fit into half of it. redb writes the others twice, because it
            // loads them again for their checksums.
            cache_bytes: 16 << 20,
            journal_bytes: 16 << 20,
            flush_interval: Duration::from_secs(10),
            summary_bytes_min: 256 << 10,
            numbers_max: 1 << 21,
            idempotency_window: Duration::from_mins(2),
            defers_syncs: false,
            compactions: CompactionLimits {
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
