//! Moves index entries from memory to the archive, and deletes those that have long had no messages.
//!
//! A clock hand goes round the names in order, as in the clock algorithm for caches. It takes all idle index
//! entries in the range of one group at a time, and adds them to the recent block of that group. When that
//! block is full, the group is rewritten: all its index entries go into new base blocks. The parent module
//! describes the groups and their blocks.

use super::{Archive, DirectoryKey, HeadBlock, HeadBlockId, Level, Listing};
use crate::replica::compaction::AGE_SLACK_PART;
use crate::replica::reader::{BLOCK_OVERHEAD, Source};
use crate::replica::stored_log::StoredLog;
use crate::replica::summary::Head;
use multibeam_model::class::Retention;
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;
use std::time::Duration;

/// In a class without an age limit, a topic without messages keeps its index entry for this long. A cursor
/// from before a deleted index entry gets a gap.
const EMPTY_KEPT_FOR: Duration = Duration::from_hours(7 * 24);

/// An index block has up to one index entry for this many bytes of a block of messages. That makes 250 by
/// default.
const BLOCK_BYTES_PER_HEAD: usize = 16;

/// In a very large archive it has one index entry for this many blocks, so that the directory grows only with
/// the square root of the topics.
const BLOCKS_PER_HEAD: usize = 64;

/// One move takes the index entries for at most this many new blocks, which together with the size of a group
/// bounds the time for which the replica is locked.
const NEW_BLOCKS_MAX: usize = 8;

/// A group has up to this many base blocks. Larger groups get more index entries with each step, but each
/// rewrite is larger.
const GROUP_BLOCKS_MAX: usize = 10;

/// One step of the hand.
struct Move {
    /// The blocks that it replaces. That is a single recent block, or else all blocks of neighbouring groups.
    /// The recent ones come last, so that their index entries overwrite the older ones of the base blocks.
    blocks: Vec<(DirectoryKey, HeadBlockId)>,
    /// The index entries in memory that it takes. All are within the range of those blocks.
    topics: Vec<SmolStr>,
    is_compaction: bool,
    sizes: Sizes,
}

/// The limits for the blocks and groups that a move writes.
#[derive(Clone, Copy)]
struct Sizes {
    heads_per_block_max: usize,
    blocks_per_group_max: usize,
}

/// A group of blocks in the directory.
struct Group<'a> {
    first: &'a SmolStr,
    /// The first name of the next group.
    end: Option<&'a SmolStr>,
    recent: &'a Listing,
    base: Vec<(&'a SmolStr, &'a Listing)>,
}

impl Group<'_> {
    fn base_heads(&self) -> usize {
        self.base.iter().map(|(_, listing)| listing.heads).sum()
    }

    fn has_empty_head_before(&self, before_ms: u64) -> bool {
        let listings = self.base.iter().map(|(_, listing)| *listing).chain([self.recent]);
        listings.filter_map(|listing| listing.oldest_empty_ms).any(|time_ms| time_ms < before_ms)
    }
}

/// The time for which a topic without messages keeps its index entry.
fn empty_kept_for(retention: Retention) -> Duration {
    retention.age.unwrap_or(EMPTY_KEPT_FOR)
}

/// An empty index entry from before this time is worth a rewrite of its group. The slack lets each rewrite
/// delete many.
fn overdue_before_ms(retention: Retention, retention_clock_ms: u64) -> u64 {
    let age = empty_kept_for(retention);
    retention_clock_ms.saturating_sub((age + age / AGE_SLACK_PART).as_millis() as u64)
}

/// Splits items into as few parts as possible, all of about the same length.
fn equal_parts<T>(items: &[T], length_max: usize) -> impl Iterator<Item = &[T]> {
    let parts = items.len().div_ceil(length_max).max(1);
    items.chunks(items.len().div_ceil(parts).max(1))
}

/// Advances the hand by one step, and returns about the number of bytes that the next flush has to write for
/// that. Ages are measured at `retention_clock_ms`, a time that follows jumps of the clock only slowly,
/// because a deletion cannot be undone. Neither a flush nor another call of this function may run meanwhile.
/// `retention` decides how long a topic without messages keeps its index entry, and `block_bytes` how many
/// index entries a block takes.
///
/// # Errors
/// Those of the source.
pub fn archive_heads<S: Source>(
    source: &mut S,
    retention: Retention,
    retention_clock_ms: u64,
    block_bytes: usize,
) -> Result<usize, S::Error> {
    let overdue_ms = overdue_before_ms(retention, retention_clock_ms);
    let Some(step) = source.with_log(|log| log.plan_move(overdue_ms, block_bytes))? else {
        // A step without work has a cost too, so that the caller's loop ends with its budget of bytes.
        return Ok(BLOCK_OVERHEAD);
    };
    // The blocks are read without the lock. Writes may change index entries meanwhile, but only a move
    // changes the archive.
    let mut archived = BTreeMap::new();
    for (_, id) in &step.blocks {
        let block = source.head_block(*id)?.expect("only a move replaces a block");
        archived.extend(block.heads().map(|(topic, head)| (SmolStr::from(topic), head)));
    }
    let deleted_to_ms = retention_clock_ms.saturating_sub(empty_kept_for(retention).as_millis() as u64);
    source.with_log(|log| BLOCK_OVERHEAD + log.apply_move(step, archived, deleted_to_ms))
}

impl Archive {
    fn sizes(&self, block_bytes: usize) -> Sizes {
        let heads_per_block_max =
            block_bytes.div_ceil(BLOCK_BYTES_PER_HEAD).max(self.blocks(Level::Base).len() / BLOCKS_PER_HEAD);
        // Tests and the simulator have tiny blocks and few topics, and still need several groups.
        let blocks_per_group_max = (heads_per_block_max / 4).clamp(2, GROUP_BLOCKS_MAX);
        Sizes { heads_per_block_max, blocks_per_group_max }
    }

    /// The group at the hand. If it has lost most of its index entries, then also the following ones with
    /// which it can be merged.
    fn groups_at_hand(&self, sizes: Sizes) -> Vec<Group<'_>> {
        let mut groups = Vec::new();
        let mut heads = 0;
        let mut recent_blocks = self.blocks_from(Level::Recent, &self.hand).peekable();
        while let Some((first, recent)) = recent_blocks.next() {
            let end = recent_blocks.peek().map(|(end, _)| *end);
            let range = (Included(first), end.map_or(Unbounded, Excluded));
            let base = self.blocks(Level::Base).range::<SmolStr, _>(range).collect();
            let group = Group { first, end, recent, base };
            heads += group.base_heads() + recent.heads;
            // A merged group is at most half full, so that the next moves do not have to split it again.
            if !groups.is_empty() && heads > sizes.blocks_per_group_max * sizes.heads_per_block_max / 2 {
                break;
            }
            groups.push(group);
        }
        groups
    }
}

impl StoredLog {
    /// Whether archived index entries are overdue for deletion at `retention_clock_ms`, so that the hand has
    /// to go round although memory is not short.
    #[must_use]
    pub fn has_obsolete_heads(&self, retention: Retention, retention_clock_ms: u64) -> bool {
        self.archive
            .oldest_empty_ms
            .is_some_and(|time_ms| time_ms < overdue_before_ms(retention, retention_clock_ms))
    }

    /// Advances the hand, and decides what to do in the range that it has passed. Returns `None` if that is
    /// nothing. A group is rewritten if its recent block has no space, if it can be merged with the next
    /// ones, or if it has an empty index entry from before `overdue_ms`.
    fn plan_move(&mut self, overdue_ms: u64, block_bytes: usize) -> Option<Move> {
        // A round begins. Adding blocks only ever lowers this time, so it is computed anew here.
        if self.archive.hand.is_empty() {
            self.archive.oldest_empty_ms =
                self.archive.listings().filter_map(|listing| listing.oldest_empty_ms).min();
        }
        let sizes = self.archive.sizes(block_bytes);
        let groups = self.archive.groups_at_hand(sizes);
        let end = groups.last().and_then(|group| group.end);

        // The topics of the latest messages stay. Those are at most half of the index entries.
        let idle_to = self.header.commit.0.saturating_sub(self.heads.len() as u64 / 2);
        let range =
            self.heads.range::<SmolStr, _>((Included(&self.archive.hand), end.map_or(Unbounded, Excluded)));
        let mut idle =
            range.filter(|(_, head)| head.is_empty() || head.last.0 <= idle_to).map(|(topic, _)| topic);
        let topics: Vec<SmolStr> =
            idle.by_ref().take(NEW_BLOCKS_MAX * sizes.heads_per_block_max).cloned().collect();
        // The hand stays in this group if it has more idle index entries. After the last group, it begins
        // again.
        let next_hand = idle.next().or(end).cloned().unwrap_or_default();

        let needs_cleanup =
            groups.len() > 1 || groups.iter().any(|group| group.has_empty_head_before(overdue_ms));
        // A recent block saves nothing once it is as large as the base blocks of its group.
        let has_space = groups.first().is_some_and(|group| {
            group.recent.heads + topics.len() <= sizes.heads_per_block_max.min(group.base_heads())
        });
        let is_compaction = needs_cleanup || !has_space;
        let base = groups.iter().filter(|_| is_compaction).flat_map(|group| &group.base);
        let base = base.map(|(first, listing)| ((SmolStr::clone(first), Level::Base), listing.id));
        let recent = groups.iter().map(|group| ((group.first.clone(), Level::Recent), group.recent.id));
        let blocks = base.chain(recent).collect();
        self.archive.hand = next_hand;
        (needs_cleanup || !topics.is_empty()).then_some(Move { blocks, topics, is_compaction, sizes })
    }

    /// Replaces the blocks of a move, and takes its topics out of memory. `heads` are those of the replaced
    /// blocks. A rewrite of a group also deletes the index entries without messages whose time is at most
    /// `deleted_to_ms`. Returns the space that the new blocks take.
    fn apply_move(&mut self, step: Move, mut heads: BTreeMap<SmolStr, Head>, deleted_to_ms: u64) -> usize {
        // An index entry in memory is at least as new as its archived copy, so that copy is dropped.
        heads.retain(|topic, _| !self.heads.contains_key(topic));
        for topic in step.topics {
            let head = self.unload_head(&topic);
            heads.insert(topic, head);
        }
        step.blocks.iter().for_each(|(key, _)| self.remove_head_block(key));
        if !step.is_compaction {
            let (key, _) = &step.blocks[0];
            return self.add_head_block(key.clone(), &Vec::from_iter(heads));
        }
        // Only here are all copies of an index entry at hand. Deleting the newest one alone would bring back
        // an older one.
        for (topic, head) in heads.extract_if(.., |_, head| head.is_empty() && head.time_ms <= deleted_to_ms)
        {
            // From now on, a subscriber whose cursor is before the last message of this topic gets a gap.
            self.handle_deleted_head(&topic, &head);
        }
        let Sizes { heads_per_block_max, blocks_per_group_max } = step.sizes;
        let heads = Vec::from_iter(heads);
        let mut bytes = 0;
        for group in equal_parts(&heads, blocks_per_group_max * heads_per_block_max) {
            // An empty recent block marks the beginning of each group in the directory.
            let (first_of_group, _) = &group[0];
            bytes += self.add_head_block((first_of_group.clone(), Level::Recent), &[]);
            for block in equal_parts(group, heads_per_block_max) {
                let (first_of_block, _) = &block[0];
                bytes += self.add_head_block((first_of_block.clone(), Level::Base), block);
            }
        }
        bytes
    }

    /// Takes a block out of the directory. The next flush removes it from the file.
    fn remove_head_block(&mut self, key: &DirectoryKey) {
        let (first, level) = key;
        let listing =
            self.archive.directory[*level as usize].remove(first).expect("only a move replaces a block");
        self.archive.file_bytes -= listing.file_bytes();
        self.archive.unflushed.remove(&listing.id);
        self.archive.replaced.push(listing.id);
        self.changes_mut().directory.insert(key.clone(), None);
    }

    /// Adds a block with a new id to the directory, for the next flush to store. Returns the space that it
    /// takes.
    fn add_head_block(&mut self, key: DirectoryKey, heads: &[(SmolStr, Head)]) -> usize {
        self.header.last_head_block.0 += 1;
        let (_, level) = key;
        let block = HeadBlock::new(level, heads);
        let listing = Listing::new(self.header.last_head_block, heads, block.encoded.len(), self.cell_key);
        let file_bytes = listing.file_bytes();
        self.archive.unflushed.insert(listing.id, Arc::new(block));
        self.archive.add_to_directory(key.clone(), listing.clone());
        self.changes_mut().directory.insert(key, Some(listing));
        file_bytes as usize
    }
}
