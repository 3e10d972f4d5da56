//! Finds the index entries of topics by name, whether they are in memory or archived.
//!
//! The file is never read while the replica is locked. So a caller asks which index entries are missing,
//! reads their blocks without the lock, and asks again, because index entries may have moved meanwhile. It
//! does its work under the same lock under which nothing was missing.

use super::{HeadBlock, HeadBlockId};
use crate::replica::reader::Source;
use crate::replica::stored_log::StoredLog;
use crate::replica::summary::Head;
use multibeam_model::store::Change;
use smol_str::SmolStr;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The names that have to be looked up in each index block.
pub type MissingHeads = BTreeMap<HeadBlockId, BTreeSet<SmolStr>>;

/// The results of lookups. Each holds for as long as its block is not replaced.
#[derive(Debug, Default)]
pub struct FetchedHeads {
    /// The names that were looked up in each block. `None` means that the block does not have the name.
    by_block: BTreeMap<HeadBlockId, BTreeMap<SmolStr, Option<Head>>>,
}

/// What can be said about the index entry of a topic without reading the file.
enum HeadLookup {
    Found(Head),
    /// The topic has no index entry, neither in memory nor in the archive.
    Absent,
    /// This block may have the index entry, and has to be fetched first.
    NeedsBlock(HeadBlockId),
}

impl FetchedHeads {
    /// Looks up the missing index entries, and keeps the results. `read` returns an index block, or `None` if
    /// it has been replaced, like [`Source::head_block`]. The replica must not be locked meanwhile.
    ///
    /// # Errors
    /// Those of `read`.
    pub fn fetch<E>(
        &mut self,
        missing: MissingHeads,
        mut read: impl FnMut(HeadBlockId) -> Result<Option<Arc<HeadBlock>>, E>,
    ) -> Result<(), E> {
        for (id, topics) in missing {
            // A move has replaced the block. The caller's next lookup asks for its successor.
            let Some(block) = read(id)? else { continue };
            // The block and the names are both sorted, so one pass finds all of them.
            let mut heads = block.heads().peekable();
            for topic in topics {
                while heads.next_if(|(name, _)| *name < topic.as_str()).is_some() {}
                let head = heads.next_if(|(name, _)| *name == topic.as_str()).map(|(_, head)| head);
                self.by_block.entry(id).or_default().insert(topic, head);
            }
        }
        Ok(())
    }

    /// The number of lookups, by which callers estimate their work.
    pub(in crate::replica) fn len(&self) -> usize {
        self.by_block.values().map(BTreeMap::len).sum()
    }
}

impl StoredLog {
    /// Brings the index entries that a change needs into memory, and adds those that are not fetched yet to
    /// `missing`.
    pub fn load_heads_for(&mut self, change: &Change, fetched: &FetchedHeads, missing: &mut MissingHeads) {
        if self.archive.is_empty() {
            return;
        }
        let topics: Vec<SmolStr> = match change {
            // A later change of the same batch may commit these entries.
            Change::Append(entries) | Change::Open { entries, .. } => {
                entries.iter().map(|entry| entry.topic.clone()).collect()
            }
            // A restart leaves entries in the tail whose index entries no append has loaded, and a move may
            // have archived an index entry since its append.
            Change::Commit(_) => self.header.tail.iter().map(|entry| entry.topic.clone()).collect(),
            Change::Snapshot(chunk) => {
                let retained = chunk.retained.iter().map(|retained| retained.entry.topic.clone());
                retained.chain(chunk.emptied.iter().map(|(topic, _)| topic.into())).collect()
            }
            // None of these adds a message to a topic.
            Change::Relabel(_)
            | Change::Trim(_)
            | Change::Reset(_)
            | Change::Delete
            | Change::DropMoved { .. }
            | Change::Reserve(_) => return,
        };
        for topic in topics {
            match self.find_head(&topic, fetched) {
                HeadLookup::Found(head) => self.load_head(&topic, head),
                HeadLookup::Absent => {}
                HeadLookup::NeedsBlock(id) => {
                    missing.entry(id).or_default().insert(topic);
                }
            }
        }
    }

    /// The index entry of one of the topics that were given to [`with_heads`].
    pub(in crate::replica) fn head(&self, topic: &str, fetched: &FetchedHeads) -> Option<Head> {
        match self.find_head(topic, fetched) {
            HeadLookup::Found(head) => Some(head),
            HeadLookup::Absent => None,
            // Taking an archived index entry for a missing one would lose its messages.
            HeadLookup::NeedsBlock(id) => unreachable!("the head was not fetched from {id:?}"),
        }
    }

    /// Looks for the index entry of a topic in memory, and then in the blocks that may have it. The first one
    /// that is found is the newest.
    fn find_head(&self, topic: &str, fetched: &FetchedHeads) -> HeadLookup {
        if let Some(head) = self.heads.get(topic) {
            return HeadLookup::Found(head.clone());
        }
        for id in self.archive.blocks_of(topic, self.cell_key) {
            match fetched.by_block.get(&id).and_then(|heads| heads.get(topic)) {
                None => return HeadLookup::NeedsBlock(id),
                Some(Some(head)) => return HeadLookup::Found(head.clone()),
                // The Bloom filter has passed a name that the block does not have.
                Some(None) => {}
            }
        }
        HeadLookup::Absent
    }
}

/// Calls `work` with the replica locked, at a moment at which [`StoredLog::head`] knows the index entries of
/// these topics. Archived index entries are read from the file first, and do not move into memory. `work` is
/// called exactly once, unless the source fails.
pub(in crate::replica) fn with_heads<'a, S: Source, T>(
    source: &mut S,
    topics: impl Iterator<Item = &'a str> + Clone,
    mut work: impl FnMut(&mut StoredLog, &FetchedHeads) -> T,
) -> Result<T, S::Error> {
    let mut fetched = FetchedHeads::default();
    loop {
        let mut missing = MissingHeads::new();
        let result = source.with_log(|log| {
            if !log.archive.is_empty() {
                for topic in topics.clone() {
                    if let HeadLookup::NeedsBlock(id) = log.find_head(topic, &fetched) {
                        missing.entry(id).or_default().insert(topic.into());
                    }
                }
            }
            missing.is_empty().then(|| work(log, &fetched))
        })?;
        match result {
            Some(result) => return Ok(result),
            None => fetched.fetch(missing, |id| source.head_block(id))?,
        }
    }
}

/// The index entry of one topic, if it has one. An archived index entry is not brought into memory.
pub(in crate::replica) fn read_head<S: Source>(
    source: &mut S,
    topic: &str,
) -> Result<Option<Head>, S::Error> {
    with_heads(source, std::iter::once(topic), |log, fetched| log.head(topic, fetched))
}

/// Brings the index entries of these topics into memory, where they stay until the next call of
/// [`super::archive_heads`].
pub(in crate::replica) fn load_heads<'a, S: Source>(
    source: &mut S,
    topics: impl Iterator<Item = &'a str> + Clone,
) -> Result<(), S::Error> {
    with_heads(source, topics.clone(), |log, fetched| {
        for topic in topics.clone() {
            if let Some(head) = log.head(topic, fetched) {
                log.load_head(topic, head);
            }
        }
    })
}
