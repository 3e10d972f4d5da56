//! [`SalvagedLog`]: builds a replica anew from the summaries and the blocks that can still be read.
//!
//! A summary has the state of a replica apart from its messages, or the changes of that state, including the
//! index entries. Of the blocks of archived index entries, the recent ones take precedence over the base
//! ones.
//!
//! Without a summary or a block of archived index entries, a salvage needs all index entries of that replica
//! in memory. If D19 chooses a rebuilt replica to lead, cursors from before any offset without a message get
//! an uncertain gap, because a compaction may have removed one there.

use super::archive::{HeadBlock, HeadBlockId, Level};
use super::block::{Block, Record};
use super::stored_log::StoredLog;
use super::summary::{Head, ReplicaState, Summary};
use multibeam_model::Time;
use multibeam_model::entry::Clock;
use multibeam_model::store::{CellKey, UserAmounts};
use multibeam_model::trim::Limits;
use multibeam_wire::{Generation, Offset};
use smol_str::SmolStr;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// A replica that is being copied into a new file.
#[derive(Debug)]
pub struct SalvagedLog {
    summary: Summary,
    cell_key: CellKey,
    /// Some summaries are lost, so the index entries and the last values have to be taken from the records.
    lacks_summaries: bool,
    messages: u64,
    /// The topics of the last recent block that was counted. The base blocks that follow it may have older
    /// index entries of them.
    recent_topics: BTreeSet<SmolStr>,
}

impl SalvagedLog {
    /// Begins with a replica whose summaries were all read, and merged into `summary`. Also returns its
    /// unflushed blocks.
    #[must_use]
    pub fn complete(mut summary: Summary, mut log: StoredLog) -> (Self, Vec<Arc<Block>>) {
        // This flush writes nothing. It only hands out what the replay of the journal has changed.
        log.mark_changed();
        let blocks = log.begin_flush().map_or_else(Vec::new, |flush| {
            summary.merge(flush.summary);
            flush.blocks
        });
        summary.heads = log.heads.into_iter().map(|(topic, head)| (topic, Some(head))).collect();
        (Self::new(summary, log.cell_key), blocks)
    }

    /// Begins with those summaries of a replica that could be read, to which the readable index blocks were
    /// added. The replica is marked as rebuilt, so it is copied anew once a leader sends it messages.
    #[must_use]
    pub fn incomplete(mut summary: Summary, generation: Generation, cell_key: CellKey) -> Self {
        summary.header.generation = generation;
        summary.header.is_rebuilt = true;
        // A lost summary may have had sequence numbers, so an unknown producer may still be retrying.
        summary.has_evicted_producers = true;
        // A lost summary may have raised the limits, so everything is retained until the leader's next trim
        // states them again.
        summary.header.trims.present.limits = Limits::default();
        summary.header.early_trim = None;
        if !std::mem::take(&mut summary.directory).is_empty() {
            // A lost index block may have had the only trace of removed messages.
            summary.header.evicted_to = summary.header.evicted_to.max(summary.header.compactions.removed.0);
        }
        Self { lacks_summaries: true, ..Self::new(summary, cell_key) }
    }

    fn new(mut summary: Summary, cell_key: CellKey) -> Self {
        // These are counted again while copying, because some blocks and index entries may be lost.
        summary.header.compactions.bytes = 0;
        summary.header.bytes_by_user = UserAmounts::default();
        summary.header.topics = 0;
        Self { summary, cell_key, lacks_summaries: false, messages: 0, recent_topics: BTreeSet::new() }
    }

    /// The number of messages that were copied, including those whose commit was not stored yet.
    #[must_use]
    pub fn messages(&self) -> u64 {
        self.messages + self.summary.header.tail.iter().filter(|entry| !entry.is_only_trim()).count() as u64
    }

    /// The index blocks that have to be copied.
    #[must_use]
    pub fn head_blocks(&self) -> Vec<HeadBlockId> {
        self.summary.head_blocks()
    }

    /// Counts the index entries of one of those blocks. It has to be called for them in their order.
    pub fn count_heads(&mut self, block: &HeadBlock) {
        let is_recent = block.level == Level::Recent;
        if is_recent {
            self.recent_topics = block.heads().map(|(topic, _)| topic.into()).collect();
        }
        for (topic, head) in block.heads() {
            let has_newer =
                self.summary.heads.contains_key(topic) || (!is_recent && self.recent_topics.contains(topic));
            if !has_newer {
                count_head(&mut self.summary.header, topic, &head);
            }
        }
    }

    /// Returns the part of the next block after an offset, without the records that were purged or removed.
    /// The records that stay are counted for their users. If summaries are lost, the records also restore the
    /// index entries, the last values and the times of the replica.
    pub fn copy(&mut self, block: &Block, after: Offset) -> Block {
        if self.lacks_summaries {
            // At an offset without a record, a compaction may have removed a message. Only a lost summary
            // would say of which topic.
            let evicted_to = &mut self.summary.header.evicted_to;
            *evicted_to = last_offset_without_record(block).unwrap_or_default().max(*evicted_to);
            if block.is_incomplete {
                self.skip(block.from, block.to);
            }
        }
        let mut copy = Block::at(after);
        for record in block.records().filter(|record| record.offset > after) {
            if self.lacks_summaries {
                self.restore_times(&record);
                self.restore_head(&record);
            }
            let is_kept = match self.summary.heads.get(record.topic).and_then(Option::as_ref) {
                Some(head) => record.offset > head.start,
                // If its index entry may be archived, a later compaction decides.
                None => !self.summary.directory.is_empty(),
            };
            if is_kept {
                let user = self.cell_key.cells(record.properties.user());
                self.summary.header.bytes_by_user.add(user, record.share_bytes());
                self.messages += 1;
                copy.push(&record);
            }
        }
        copy.to = block.to;
        copy.is_incomplete = block.is_incomplete;
        self.summary.header.compactions.bytes += copy.bytes() as u64;
        copy
    }

    /// The next blocks, which cover the offsets `from + 1..=to`, can't be read or lack messages.
    pub fn skip(&mut self, from: Offset, to: Offset) {
        // No index entry may lead to the messages in them, so readers would not notice that they are missing.
        if self.lacks_summaries {
            let header = &mut self.summary.header;
            header.evicted_to = header.evicted_to.max(to);
            header.incomplete.add(from, to);
        }
    }

    /// Brings the times of the oldest and the last message up to date with a record. A start at a time skips
    /// all messages if the last one seems older, and the oldest one decides when a compaction is due.
    fn restore_times(&mut self, record: &Record<'_>) {
        let header = &mut self.summary.header;
        // A summary that could be read already includes this record.
        if record.offset <= header.commit {
            return;
        }
        header.time_ms = record.time_ms;
        let oldest_ms = header.compactions.oldest_ms.get_or_insert(record.time_ms);
        *oldest_ms = record.time_ms.min(*oldest_ms);
    }

    /// Brings the index entry and the last value of a topic up to date with one of its records.
    fn restore_head(&mut self, record: &Record<'_>) {
        let creator = self.cell_key.cells(record.properties.user());
        let stored_head = self.summary.heads.get(record.topic).cloned().flatten();
        let mut head = stored_head.unwrap_or(Head { creator, ..Head::default() });
        // A summary that could be read already includes this record.
        if record.offset <= head.last {
            return;
        }
        if record.properties.is_purge() {
            head.start = head.start.max(record.prev);
        }
        if !record.lacks_totals() {
            head.totals = record.totals;
            head.run = record.run_so_far();
        }
        head.last = record.offset;
        head.time_ms = record.time_ms;
        self.summary.heads.insert(record.topic.into(), Some(head));
        let entry = record.to_entry(Clock { now: Time(0), wall_ms: record.time_ms });
        if entry.properties.is_last_value {
            self.summary.values.insert(record.topic.into(), (record.offset, entry));
        }
    }

    /// The offset up to which the replica needs blocks, if they were found up to `found_to`.
    #[must_use]
    pub fn end(&self, found_to: Offset) -> Offset {
        self.summary.header.commit.max(found_to)
    }

    /// The checkpoint of the replica, whose blocks end at `end`. It is the one summary with all its state,
    /// which the new file begins with.
    #[must_use]
    pub fn into_checkpoint(mut self, end: Offset) -> Summary {
        let header = &mut self.summary.header;
        // The blocks are newer than the last readable summary, so its tail does not follow them.
        if end > header.commit {
            header.commit = end;
            header.tail.clear();
            header.last_entry = None;
        }
        for (topic, head) in &self.summary.heads {
            head.iter().for_each(|head| count_head(header, topic, head));
        }
        // A salvage has no clock and no limits, so this only removes the markers of deleted entries.
        let wall_ms = 0;
        let numbers_max = usize::MAX;
        self.summary.trim(wall_ms, numbers_max, Duration::ZERO);
        self.summary
    }
}

fn last_offset_without_record(block: &Block) -> Option<Offset> {
    let present = BTreeSet::from_iter(block.records().map(|record| record.offset));
    (block.from.0 + 1..=block.to.0).rev().map(Offset).find(|offset| !present.contains(offset))
}

fn count_head(header: &mut ReplicaState, topic: &str, head: &Head) {
    header.topics += 1;
    header.bytes_by_user.add(head.creator, Head::share_bytes(topic));
}
