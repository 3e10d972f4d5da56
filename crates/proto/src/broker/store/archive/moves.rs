//! Moves heads from memory to the archive, and deletes those that have long had no messages.
//!
//! A *hand* goes round the names in order, as in the clock algorithm. It takes all idle heads in the range of one block at a time, so that
//! a block is rewritten once for many heads.

use super::{HeadBlock, HeadBlockId, Listing, oldest_empty_ms};
use crate::broker::store::reader::{BLOCK_OVERHEAD, Source};
use crate::broker::store::stored_log::StoredLog;
use crate::broker::store::summary::Head;
use crate::broker::store::sweep::AGE_SLACK_PART;
use crate::class::Retention;
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;
use std::time::Duration;

/// In a class without an age limit, a topic without messages keeps its head for this long. A cursor from before a deleted head gets a gap.
const EMPTY_KEPT_FOR: Duration = Duration::from_hours(7 * 24);

/// A head block has up to one head for this many bytes of a block of messages. That makes 250 by default.
const BLOCK_BYTES_PER_HEAD: usize = 16;

/// In a very large archive it has one head for this many blocks, so that the directory grows only with the square root of the topics.
const BLOCKS_PER_HEAD: usize = 64;

/// One move takes the heads for at most this many new blocks, which bounds the time for which the replica is locked.
const NEW_BLOCKS_MAX: usize = 8;

/// One step of the hand.
struct Move {
    /// The neighbouring blocks that it replaces, each with its first name.
    blocks: Vec<(SmolStr, HeadBlockId)>,
    /// The heads in memory that it takes. All are within the range of those blocks.
    topics: Vec<SmolStr>,
    heads_per_block_max: usize,
}

/// Advances the hand by one step, and returns about the number of bytes that the next flush has to write for that. Ages are measured at
/// `horizon_ms`. Neither a flush nor another call of this function may run meanwhile.
///
/// # Errors
/// Those of the source.
pub fn archive_heads<S: Source>(
    source: &mut S,
    retention: Retention,
    horizon_ms: u64,
    block_bytes: usize,
) -> Result<usize, S::Error> {
    let deleted_to_ms = horizon_ms.saturating_sub(retention.age.unwrap_or(EMPTY_KEPT_FOR).as_millis() as u64);
    let Some(step) = source.with_log(|log| log.plan_move(deleted_to_ms, block_bytes))? else {
        return Ok(BLOCK_OVERHEAD);
    };
    let mut archived = BTreeMap::new();
    for (_, id) in &step.blocks {
        let block = source.head_block(*id)?.expect("only a move replaces a block");
        archived.extend(block.heads().map(|(topic, head)| (SmolStr::from(topic), head)));
    }
    source.with_log(|log| BLOCK_OVERHEAD + log.apply_move(step, archived, deleted_to_ms))
}

impl StoredLog {
    /// Whether archived heads are overdue for deletion at `horizon_ms`, so that the hand has to go round although memory is not short.
    #[must_use]
    pub fn has_obsolete_heads(&self, retention: Retention, horizon_ms: u64) -> bool {
        let age = retention.age.unwrap_or(EMPTY_KEPT_FOR);
        let overdue_ms = (age + age / AGE_SLACK_PART).as_millis() as u64;
        self.archive.oldest_empty_ms.is_some_and(|time_ms| time_ms + overdue_ms < horizon_ms)
    }

    /// Advances the hand. Returns `None` if there is nothing to do in the range that it has passed.
    fn plan_move(&mut self, deleted_to_ms: u64, block_bytes: usize) -> Option<Move> {
        if self.archive.hand.is_empty() {
            self.archive.oldest_empty_ms = oldest_empty_ms(&self.archive.directory);
        }
        let archive = &self.archive;
        let heads_per_block_max =
            block_bytes.div_ceil(BLOCK_BYTES_PER_HEAD).max(archive.directory.len() / BLOCKS_PER_HEAD);
        let mut blocks = Vec::new();
        let mut end = None;
        let mut count = 0;
        let mut has_obsolete = false;
        for (first, listing) in archive.blocks_from(&archive.hand) {
            count += listing.heads;
            // Blocks that have lost most of their heads are merged.
            if !blocks.is_empty() && count > heads_per_block_max / 2 {
                end = Some(first);
                break;
            }
            has_obsolete |= listing.oldest_empty_ms.is_some_and(|time_ms| time_ms <= deleted_to_ms);
            blocks.push((first.clone(), listing.id));
        }
        // The topics of the latest messages stay. Those are at most half of the heads.
        let idle_to = self.header.commit.0.saturating_sub(self.heads.len() as u64 / 2);
        let range =
            self.heads.range::<SmolStr, _>((Included(&archive.hand), end.map_or(Unbounded, Excluded)));
        let mut idle =
            range.filter(|(_, head)| head.is_empty() || head.last.0 <= idle_to).map(|(topic, _)| topic);
        let topics: Vec<SmolStr> =
            idle.by_ref().take(NEW_BLOCKS_MAX * heads_per_block_max).cloned().collect();
        self.archive.hand = idle.next().or(end).cloned().unwrap_or_default();
        (has_obsolete || blocks.len() > 1 || !topics.is_empty()).then_some(Move {
            blocks,
            topics,
            heads_per_block_max,
        })
    }

    /// `heads` are those of the replaced blocks. Returns the space that the new blocks take.
    fn apply_move(&mut self, step: Move, mut heads: BTreeMap<SmolStr, Head>, deleted_to_ms: u64) -> usize {
        heads.retain(|topic, _| !self.heads.contains_key(topic));
        for topic in step.topics {
            let head = self.unload_head(&topic);
            heads.insert(topic, head);
        }
        // Only here are both copies of a head at hand. Deleting the one in memory alone would bring back the archived one.
        for (topic, head) in heads.extract_if(.., |_, head| head.is_empty() && head.time_ms <= deleted_to_ms)
        {
            self.handle_deleted_head(&topic, &head);
        }
        for (first, id) in step.blocks {
            let listing = self.archive.directory.remove(&first).expect("only a move replaces a block");
            self.archive.file_bytes -= listing.file_bytes();
            self.archive.unflushed.remove(&id);
            self.archive.replaced.push(id);
            self.changes().directory.insert(first, None);
        }
        if heads.is_empty() {
            return 0;
        }
        let heads = Vec::from_iter(heads);
        let blocks = heads.len().div_ceil(step.heads_per_block_max);
        heads.chunks(heads.len().div_ceil(blocks)).map(|heads| self.add_head_block(heads)).sum()
    }

    fn add_head_block(&mut self, heads: &[(SmolStr, Head)]) -> usize {
        self.header.last_head_block.0 += 1;
        let block = HeadBlock::new(heads);
        let listing = Listing::new(self.header.last_head_block, heads, block.0.len(), self.cell_key);
        let file_bytes = listing.file_bytes();
        let (first, _) = &heads[0];
        self.archive.file_bytes += file_bytes;
        self.archive.oldest_empty_ms =
            self.archive.oldest_empty_ms.into_iter().chain(listing.oldest_empty_ms).min();
        self.archive.unflushed.insert(listing.id, Arc::new(block));
        self.archive.directory.insert(first.clone(), listing.clone());
        self.changes().directory.insert(first.clone(), Some(listing));
        file_bytes as usize
    }
}
