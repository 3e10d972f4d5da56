//! Entries, which carry messages through a node, and a pool that reuses their memory.

use crate::broker::base::prefetch::{prefetch, prefetch_bytes};
use crate::time::Time;
use foldhash::quality::FixedState;
use multibeam_wire::ProducerId;
use smol_str::SmolStr;
use std::hash::BuildHasher;
use std::sync::Arc;

/// A message on its way: from its publisher to the topic log, to other replicas, and to readers on other shards and nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct Entry {
    pub producer: ProducerId,
    pub number: u64,
    pub topic: SmolStr,
    /// Time to live after `ingress` in milliseconds; 0 for no limit.
    pub ttl_ms: u32,
    /// When the node of its publisher received it, by the clock of this node.
    pub ingress: Time,
    #[serde(with = "serde_bytes")]
    pub body: Vec<u8>,
}

impl Entry {
    /// Memory that the entry takes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        size_of::<Self>() + self.topic.len() + self.body.len()
    }

    /// Takes a body without copying it, and leaves an empty buffer in its place. A body that wastes much of a large buffer is copied,
    /// because only its length is counted.
    pub(crate) fn take_body(&mut self, body: &mut Vec<u8>) {
        if body.capacity() <= POOLED_BODY_MAX.max(2 * body.len()) {
            std::mem::swap(&mut self.body, body);
        } else {
            self.body.extend_from_slice(body);
        }
    }

    /// Hash of topic and body: differs for most messages that differ. Only for use on this node.
    pub(crate) fn content(&self) -> u32 {
        FixedState::with_seed(0).hash_one((&self.topic, &self.body)) as u32
    }
}

/// Reuses committed entries, so that neither a publish nor a message of another node allocates memory.
#[derive(Debug, Default)]
pub(crate) struct EntryPool {
    /// The one used last is reused first: it is in the processor's cache.
    free: Vec<Arc<Entry>>,
}

/// Entries kept for reuse: as many as the clients of a busy shard publish in a turn.
const POOLED_ENTRIES_MAX: usize = 1024;

/// Entries and requests with a larger buffer are not kept.
pub(crate) const POOLED_BODY_MAX: usize = 4096;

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
