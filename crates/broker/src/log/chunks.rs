//! Finds the content of a snapshot chunk through the index of blocks, so that the leader does not visit all
//! topics for each chunk.

use super::Logs;
use super::blocks::Block;
use super::copy_times::CopiedRange;
use crate::console::topic_for_log;
use multibeam_model::class::PartitionId;
use multibeam_model::ids::LogSlot;
use multibeam_model::page::losses::Losses;
use multibeam_wire::Offset;
use tracing::debug;

/// What the topics of a partition have in a range of offsets.
#[derive(Debug, Default)]
pub(crate) struct ChunkContent {
    /// The end of the range.
    pub(crate) to: Offset,
    /// The offset, the log and the index of each message, in no particular order.
    pub(crate) messages: Vec<(Offset, LogSlot, u64)>,
    /// The logs that have lost messages, each with the offset of its first message, or with its end offset if
    /// it has none.
    pub(crate) starts: Vec<(Offset, LogSlot)>,
    /// The number of entries that were read in the index.
    pub(crate) examined: usize,
}

impl Logs {
    /// Searches the offsets after `from` and up to `to`, or a first part of them with about `count_max`
    /// entries and messages. It finds the messages of the partition there, and the topics whose logs begin
    /// there after a loss. [`ChunkContent::to`] says how far the search has come.
    pub(crate) fn find_chunk(
        &self,
        partition: PartitionId,
        from: Offset,
        to: Offset,
        count_max: usize,
    ) -> ChunkContent {
        let mut content = ChunkContent { to, ..ChunkContent::default() };
        // A partition has no entry until its first log is opened.
        let Some(logs) = self.partitions.get(&partition) else { return content };
        let mut entries = logs.topics.blocks.from(Block::of(Offset(from.0 + 1))).peekable();
        let mut topics = Vec::new();
        while let Some((block, _)) = entries.peek().copied() {
            let after = block.after().max(from);
            // The search only stops between blocks, because the topics of one block are in no order of
            // offsets.
            if content.examined + content.messages.len() >= count_max {
                content.to = to.min(after);
                break;
            }
            content.examined += self.take_block(partition, block, &mut entries, &mut topics);
            let is_in_block = |offset: &Offset| after < *offset && *offset <= block.end();
            for slot in &topics {
                let log = &self[*slot];
                let indexes = log.index_after(log.position(after))..;
                let message = |index| Some((log.offset(index).filter(is_in_block)?, *slot, index));
                content.messages.extend(indexes.map_while(message));

                // A topic may be listed for many blocks. Its start is reported only in the one with its first
                // message.
                let listed_at = log.first().map_or(log.head().offset, |first| first.offset);
                // An empty log whose end offset is uncertain is left out, because the partition's
                // `evicted_to` says as much.
                let has_history = log.len() > 0 || log.head() > log.lost();
                if is_in_block(&listed_at) && has_history && log.first_prev().offset > Offset(0) {
                    content.starts.push((listed_at, *slot));
                }
            }
        }
        content
    }

    /// For each topic of a partition that retains a message up to `to`, the offset of the last such message.
    /// The result is sorted. Of more than `count_max` topics, it prefers those with messages that a stored
    /// session or a group has not acknowledged. If whole topics were evicted, a snapshot uses it to tell the
    /// replica which of its topics are intact.
    pub(crate) fn last_offsets_up_to(
        &self,
        partition: PartitionId,
        to: Offset,
        count_max: usize,
    ) -> Vec<Offset> {
        let mut offsets = Vec::new();
        let mut unowed = Vec::new();
        for log in self.stored_logs(partition).map(|slot| &self[slot]) {
            if !log.filter && !self.has_moved(log) && log.first().is_some_and(|first| first.offset <= to) {
                let list = if log.is_owed() { &mut offsets } else { &mut unowed };
                let last_index = log.index_after(log.position(to)) - 1;
                list.extend(log.offset(last_index));
            }
        }
        offsets.append(&mut unowed);
        offsets.truncate(count_max);
        offsets.sort_unstable();
        offsets
    }

    /// Records that a chunk with the messages after `from` and up to `to` is about to be applied. Its
    /// messages count as young from now on, however old they are. `bytes` is their size.
    pub fn begin_copy(&mut self, partition: PartitionId, from: Offset, to: Offset, bytes: usize) {
        let range = CopiedRange { from, to, bytes, copied_at: self.ages.next_stamp() };
        self.partitions.entry(partition).or_default().copy_times.push(range, self.budgets.messages);
    }

    /// Records that the replica has caught up with its leader, after [`Logs::begin_copy`].
    pub fn finish_copy(&mut self, partition: PartitionId) {
        self.last_copy_finished_at = self.ages.next_stamp();
        self.partitions.entry(partition).or_default().copy_times.finish(self.last_copy_finished_at);
    }

    /// Lets the log of a topic begin where it does on the leader. `listed_at` must not be before any message
    /// of the partition. Returns whether the log has changed. `losses` says what the leader's log has lost
    /// before its start, and `listed_at` is the offset of its first message, or its end offset if it has
    /// none.
    ///
    /// A log with messages changes only if this replica has missed later ones that the leader has evicted.
    /// The leader has then evicted these messages too. Keeping them would leave a hole in the log, and a hole
    /// gives all filters of the partition an uncertain gap.
    pub(crate) fn adopt_start(&mut self, slot: LogSlot, listed_at: Offset, losses: &Losses) -> bool {
        let head = self[slot].head().offset;
        let is_adopted = if self[slot].len() == 0 {
            head <= losses.to
        } else {
            // Only messages that are known to have existed are a reason to discard the ones that this replica
            // has.
            head < losses.known_to.min(losses.to)
        };
        if is_adopted {
            let log = &self[slot];
            debug!(
                partition = %log.partition,
                topic = topic_for_log(&log.text),
                head = head.0,
                start = losses.to.0,
                discarded = log.len(),
                "adopting the leader's start of a topic log"
            );
            // This replica may lead later, and then has to find the start for its own chunks.
            self.index_block(slot, Block::of(listed_at));
            self.clear(slot, |log| log.adopt(losses));
        }
        // The caller may have opened the log only for this call, and nothing else would charge it to a
        // budget.
        self.charge_if_idle(slot);
        is_adopted
    }
}
