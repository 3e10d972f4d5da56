//! Finds the content of a snapshot chunk through the index of blocks, so that the leader does not visit all topics for each chunk.

use super::Logs;
use super::blocks::Block;
use super::copy_times::CopiedRange;
use super::losses::Losses;
use crate::broker::base::LogSlot;
use crate::class::PartitionId;
use multibeam_wire::Offset;

/// What the topics of a partition have in a range of offsets.
#[derive(Debug, Default)]
pub(crate) struct ChunkContent {
    /// The end of the range.
    pub(crate) to: Offset,
    /// The offset, the log and the index of each message, in no particular order.
    pub(crate) messages: Vec<(Offset, LogSlot, u64)>,
    /// The logs that have lost messages, each with the offset of its first message, or with its head if it has none.
    pub(crate) starts: Vec<(Offset, LogSlot)>,
    /// The number of entries that were read in the index.
    pub(crate) examined: usize,
}

impl Logs {
    /// Searches the offsets after `from` and up to `to`, or a first part of them with about `count_max` entries and messages.
    pub(crate) fn find_chunk(
        &self,
        partition: PartitionId,
        from: Offset,
        to: Offset,
        count_max: usize,
    ) -> ChunkContent {
        let mut found = ChunkContent { to, ..ChunkContent::default() };
        let Some(logs) = self.partitions.get(&partition) else { return found };
        let mut entries = logs.topics.blocks.from(Block::of(Offset(from.0 + 1))).peekable();
        let mut topics = Vec::new();
        while let Some((block, _)) = entries.peek().copied() {
            let after = block.after().max(from);
            if found.examined + found.messages.len() >= count_max {
                found.to = to.min(after);
                break;
            }
            found.examined += self.take_block(partition, block, &mut entries, &mut topics);
            let is_in_block = |offset: &Offset| after < *offset && *offset <= block.end();
            for slot in &topics {
                let log = &self[*slot];
                let indexes = log.index_after(log.position(after))..;
                let message = |index| Some((log.offset(index).filter(is_in_block)?, *slot, index));
                found.messages.extend(indexes.map_while(message));
                let listed_at = log.first().map_or(log.head().offset, |first| first.offset);
                // The partition's `evicted_to` stands for a topic of which nothing is known.
                let is_known = log.len() > 0 || log.head() > log.lost();
                if is_in_block(&listed_at) && is_known && log.first_prev().offset > Offset(0) {
                    found.starts.push((listed_at, *slot));
                }
            }
        }
        found
    }

    /// For each topic of a partition that retains a message up to `to`, the offset of the last such message. The result is sorted. Of
    /// more than `count_max` topics, it prefers those with owed messages.
    pub(crate) fn last_offsets_up_to(
        &self,
        partition: PartitionId,
        to: Offset,
        count_max: usize,
    ) -> Vec<Offset> {
        let mut offsets = Vec::new();
        let mut unowed = Vec::new();
        for log in self.of_partition(partition, false, 0).map(|slot| &self[slot]) {
            if !log.filter && log.first().is_some_and(|first| first.offset <= to) {
                let list = if log.is_owed() { &mut offsets } else { &mut unowed };
                list.extend(log.offset(log.index_after(log.position(to)) - 1));
            }
        }
        offsets.append(&mut unowed);
        offsets.truncate(count_max);
        offsets.sort_unstable();
        offsets
    }

    /// Records that a chunk with the messages after `from` and up to `to` is about to be applied.
    pub(crate) fn begin_copy(&mut self, partition: PartitionId, from: Offset, to: Offset, bytes: usize) {
        let range = CopiedRange { from, to, bytes, copied_at: self.ages.stamp() };
        self.partitions.entry(partition).or_default().copy_times.push(range, self.budgets.messages);
    }

    /// Records that the replica has caught up with its leader, after [`Logs::begin_copy`].
    pub(crate) fn finish_copy(&mut self, partition: PartitionId) {
        self.last_copy_finished_at = self.ages.stamp();
        self.partitions.entry(partition).or_default().copy_times.finish(self.last_copy_finished_at);
    }

    /// Lets the log of a topic begin where it does on the leader. `listed_at` must not be before any message of the partition.
    /// Returns whether the log has changed.
    ///
    /// A log with messages changes only if this replica has missed later ones that the leader has evicted. The leader has then evicted
    /// these messages too. Keeping them would leave a hole in the log, and a hole gives all filters of the partition an uncertain gap.
    pub(crate) fn adopt_start(&mut self, slot: LogSlot, listed_at: Offset, losses: &Losses) -> bool {
        let head = self[slot].head().offset;
        let is_adopted =
            if self[slot].len() == 0 { head <= losses.to } else { head < losses.known_to.min(losses.to) };
        if is_adopted {
            self.index_block(slot, Block::of(listed_at));
            self.clear(slot, |log| log.adopt(losses));
        }
        self.charge_if_idle(slot);
        is_adopted
    }
}
