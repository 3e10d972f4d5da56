//! Reuses committed entries, so that neither a publish nor a message of another node allocates memory for them.

use crate::broker::prefetch::{prefetch, prefetch_bytes};
use crate::broker::replication::Entry;
use std::sync::Arc;

#[derive(Debug, Default)]
pub(crate) struct EntryPool {
    /// The one used last is reused first: it is in the processor's cache.
    free: Vec<Arc<Entry>>,
}

/// Entries kept for reuse: as many as the clients of a busy shard publish in a turn.
const POOLED_ENTRIES_MAX: usize = 1024;

/// Entries with more memory are not kept.
const POOLED_BODY_MAX: usize = 4096;

impl EntryPool {
    /// An entry that `fill` completes. Its body is empty.
    pub(crate) fn fill(&mut self, fill: impl FnOnce(&mut Entry)) -> Arc<Entry> {
        let mut entry = self.free.pop().unwrap_or_default();
        if let [.., second, first] = &self.free[..] {
            prefetch_bytes(first.body.as_ptr(), first.body.len());
            prefetch(&**second);
        }
        debug_assert_eq!(Arc::strong_count(&entry), 1);
        if let Some(free) = Arc::get_mut(&mut entry) {
            free.body.clear();
            fill(free);
        }
        entry
    }

    /// Takes an entry back if nothing else refers to it.
    pub(crate) fn release(&mut self, entry: Arc<Entry>) {
        if self.free.len() < POOLED_ENTRIES_MAX
            && entry.body.capacity() <= POOLED_BODY_MAX
            && Arc::strong_count(&entry) == 1
        {
            self.free.push(entry);
        }
    }

    pub(crate) fn release_memory(&mut self) {
        self.free = Vec::new();
    }
}
