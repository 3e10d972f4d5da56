//! Index of a partition by offset: for each block of offsets, the topics that have a message or their end
//! offset in it.
//!
//! Snapshots, and filters that match very many topics, read the partition through this index, block by block.
//! Evictions do not update it. Instead, once it has doubled in length, outdated entries are removed in place,
//! a few with each append:
//!
//! ```text
//!  │ checked, kept │ free │ not checked yet │
//!                  ▲kept  ▲next
//! ```

use multibeam_model::ids::LogSlot;
use multibeam_wire::Offset;

/// Offsets in a block. A busy topic has one entry for this many messages.
const BLOCK_OFFSETS: u64 = 64;

/// Outdated entries are removed after this many appends. In a batch, the cache misses for their topic logs
/// overlap.
const BATCH: usize = 16;

/// Entries that are checked for each one that is appended. It has to exceed 1, or the check would never reach
/// the end.
const CHECKS_PER_APPEND: usize = 8;

/// A range of [`BLOCK_OFFSETS`] offsets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Block {
    number: u64,
}

impl Block {
    pub(super) const fn of(offset: Offset) -> Self {
        Self { number: offset.0 / BLOCK_OFFSETS }
    }

    /// The offset that its messages come after.
    pub(super) const fn after(self) -> Offset {
        Offset((self.number * BLOCK_OFFSETS).saturating_sub(1))
    }

    /// Its last offset.
    pub(super) const fn end(self) -> Offset {
        Offset((self.number + 1) * BLOCK_OFFSETS - 1)
    }
}

/// Says that a log has a message, or its end offset, in a block. It is packed, so expressions copy its fields
/// with braces instead of borrowing them.
#[derive(Clone, Copy, Debug)]
#[repr(Rust, packed(4))]
struct Entry {
    block: Block,
    log: LogSlot,
}

/// Size of an entry.
pub const ENTRY_BYTES: usize = size_of::<Entry>();

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct BlockIndex {
    /// Sorted by block, apart from the free range.
    entries: Vec<Entry>,
    /// The start of the free range, which is `0..0` unless entries are being removed.
    kept: usize,
    /// The end of the free range, and the next entry to check.
    next: usize,
    /// The length at which the next removal begins.
    check_at: usize,
}

impl BlockIndex {
    /// Records that a topic has a message in the latest block. `is_needed` says whether a log still has to be
    /// listed for a block.
    pub(super) fn push(&mut self, block: Block, log: LogSlot, is_needed: impl Fn(Block, LogSlot) -> bool) {
        let entries = &mut self.entries;
        debug_assert!(entries.last().is_none_or(|last| { last.block } <= block));
        entries.push(Entry { block, log });
        if entries.len() >= self.check_at && entries.len().is_multiple_of(BATCH) {
            self.remove_some_outdated(is_needed);
        }
    }

    /// Checks the next batch of entries, and moves those that are needed to the start of the free range.
    fn remove_some_outdated(&mut self, is_needed: impl Fn(Block, LogSlot) -> bool) {
        let entries = &mut self.entries;
        let end = entries.len().min(self.next + BATCH * CHECKS_PER_APPEND);
        for at in self.next..end {
            let entry = entries[at];
            // Each entry is copied. An outdated one is then overwritten by the next, because `kept` does not
            // advance.
            entries[self.kept] = entry;
            self.kept += usize::from(is_needed(entry.block, entry.log));
        }
        self.next = end;
        if end == entries.len() {
            // The check is complete. Waiting until the index has doubled keeps the cost of an append constant
            // on average.
            entries.truncate(self.kept);
            self.check_at = 2 * self.kept;
            self.kept = 0;
            self.next = 0;
            if entries.capacity() > 4 * self.check_at.max(BATCH * CHECKS_PER_APPEND) {
                entries.shrink_to(2 * self.check_at);
            }
        }
    }

    /// All entries from a block on, in the order of their blocks. Some are outdated, and a log may be listed
    /// twice for a block.
    pub(super) fn from(&self, first: Block) -> impl Iterator<Item = (Block, LogSlot)> {
        [&self.entries[..self.kept], &self.entries[self.next..]]
            .into_iter()
            .flat_map(move |entries| &entries[entries.partition_point(|entry| { entry.block } < first)..])
            .map(|entry| (entry.block, entry.log))
    }

    /// As [`BlockIndex::from`], for the entries up to a block, beginning with the last one.
    pub(super) fn back_from(&self, last: Block) -> impl Iterator<Item = (Block, LogSlot)> {
        [&self.entries[..self.kept], &self.entries[self.next..]]
            .into_iter()
            .flat_map(move |entries| &entries[..entries.partition_point(|entry| { entry.block } <= last)])
            .rev()
            .map(|entry| (entry.block, entry.log))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_all_needed_entries_and_few_others() {
        let mut index = BlockIndex::default();
        for last in 0..20_000u64 {
            // Every tenth entry is needed for good, and the others for a short time.
            let is_needed = |block: Block, _| block.number.is_multiple_of(10) || block.number + 100 > last;
            index.push(Block { number: last }, 0, is_needed);
            if last.is_multiple_of(37) {
                let first = last / 3;
                let found = index.from(Block { number: first }).map(|(block, _)| block);
                let expected =
                    (first..=last).map(|number| Block { number }).filter(|block| is_needed(*block, 0));
                assert!(found.filter(|block| is_needed(*block, 0)).eq(expected), "after {last}");
                assert!(
                    index.entries.len() as u64 <= 3 * (last / 10 + 100),
                    "{} entries",
                    index.entries.len()
                );
            }
        }
    }
}
