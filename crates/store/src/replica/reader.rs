//! [`Reader`]: the two ways through the records of a replica, by topic and by offset.
//!
//! Each record names the one before it in its topic, so the records of a topic form a chain that begins at
//! its index entry. Following a chain reads only blocks that have such records. A scan reads all blocks in
//! order.

use super::archive::{HeadBlock, HeadBlockId, with_heads};
use super::block::{Block, Record};
use super::moved::Residents;
use super::rule::Rule;
use super::stored_log::StoredLog;
use super::summary::Head;
use multibeam_model::store::{Read, ReadKind, ReadResult};
use multibeam_wire::Offset;
use std::ops::ControlFlow;
use std::sync::Arc;
use tracing::debug;

/// The records of a topic are followed backwards for at most this many steps. Beyond that, reading all blocks
/// forwards is cheaper.
const CHAIN_STEPS_MAX: u64 = 2048;

/// After this many steps, their average length tells how many it will take in all.
const CHAIN_STEPS_SAMPLED: u64 = 64;

/// The sample ends earlier if its records have this many bytes, so that it does not cost much more than the
/// page.
const CHAIN_BYTES_SAMPLED: u64 = 64 << 10;

/// A topic is sparse if less than this part of the blocks have its records. A scan would then read mostly in
/// vain, however long the chain is.
const SPARSE_PART: u64 = 8;

/// Bytes of blocks that one read scans, for each unit of [`Read::step`]. That is 1 MiB by default.
const SCAN_BYTES_PER_STEP: usize = 256;

/// What reading a block counts for, beside its records.
pub(super) const BLOCK_OVERHEAD: usize = 256;

/// What the lookup of an archived index entry counts for.
pub(super) const LOOKUP_BYTES: usize = 512;

/// Access to one generation of a replica, which other threads change meanwhile.
pub trait Source {
    /// The block is damaged, the replica is gone, or the disk has failed.
    type Error;

    /// The block that covers a committed offset. Its checksum and its range have been checked.
    ///
    /// # Errors
    /// See [`Source::Error`].
    fn block(&mut self, offset: Offset) -> Result<Arc<Block>, Self::Error>;

    /// A block of archived index entries, whose checksum has been checked. It may return `None` if the block
    /// has been replaced.
    ///
    /// # Errors
    /// See [`Source::Error`].
    fn head_block(&mut self, id: HeadBlockId) -> Result<Option<Arc<HeadBlock>>, Self::Error>;

    /// Calls `work` with the state in memory. No change is applied meanwhile, so it must be short.
    ///
    /// # Errors
    /// See [`Source::Error`].
    fn with_log<T>(&mut self, work: impl FnOnce(&mut StoredLog) -> T) -> Result<T, Self::Error>;
}

/// Answers a read of a shard. `retention_clock_ms` is the present time, as far as the store believes its wall
/// clock.
///
/// # Errors
/// Those of the source.
pub fn read<S: Source>(source: &mut S, read: &Read, retention_clock_ms: u64) -> Result<ReadResult, S::Error> {
    let residents = &Residents::new(read.partition, &read.context.classes);
    loop {
        // The rule decides which records are still retained, by the limits that the log has committed.
        let (commit, rule, incomplete) =
            source.with_log(|log| (log.header.commit, log.rule(), log.header.incomplete.clone()))?;
        let mut reader =
            Reader { source, read, end: commit.min(read.end), rule: &rule, residents, retention_clock_ms };
        let result = match &read.kind {
            ReadKind::Page(request) => ReadResult::Page(Box::new(reader.page(request)?)),
            ReadKind::Snapshot(from) | ReadKind::Repair(from) | ReadKind::Backup(from) => {
                ReadResult::Chunk(Box::new(reader.chunk(*from)?))
            }
            ReadKind::Trim { limits, agreed_ms } => {
                ReadResult::Trim(Box::new(reader.next_trim(*limits, *agreed_ms)?))
            }
        };
        // If the limits were raised meanwhile, the read has let later messages displace some that are
        // retained. If a repair has added an incomplete range, the read may have passed it without a gap.
        let is_valid = source.with_log(|log| {
            log.header.trims.changed_at() <= rule.trims.changed_at() && log.header.incomplete == incomplete
        })?;
        if is_valid {
            return Ok(result);
        }
        debug!(
            partition = %read.partition,
            "repeating a read, because the limits of retention or the incomplete ranges have changed meanwhile"
        );
    }
}

/// One read.
pub(super) struct Reader<'a, S> {
    pub(super) source: &'a mut S,
    pub(super) read: &'a Read,
    /// The last offset that it may return.
    pub(super) end: Offset,
    pub(super) rule: &'a Rule,
    /// The topics of the partition, by the classes of the shard that has asked.
    pub(super) residents: &'a Residents,
    /// See [`read`].
    pub(super) retention_clock_ms: u64,
}

/// What a scan meets.
pub(super) enum Scanned<'a> {
    /// A record with the index entry of its topic.
    Record(Record<'a>, &'a Head),
    /// A block up to this offset that may lack messages. It comes before the records of that block.
    Incomplete(Offset),
}

/// How much of a chain the caller of [`Reader::follow`] wants.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ChainPart {
    /// All records in the range. If the first ones suggest that they are too many, the chain is abandoned
    /// early.
    Whole,
    /// Only the newest records. The visitor stops by itself, so the length of the chain does not matter.
    Newest,
}

/// Why following the records of a topic has ended.
pub(super) enum ChainEnd {
    /// The visitor has seen enough, or has seen all.
    Done,
    /// The message at this offset and those before it are not retained.
    Removed(Offset),
    /// There are too many records, or the chain is broken, so the blocks have to be scanned.
    Abandoned,
}

impl<S: Source> Reader<'_, S> {
    /// Visits the retained records of a topic that come after an offset, newest first. It begins with its
    /// record at `from`. `head` is that of the topic, and `part` says whether a long chain should be
    /// abandoned early. The result says why it has ended.
    pub(super) fn follow(
        &mut self,
        topic: &str,
        head: &Head,
        after: Offset,
        from: Offset,
        part: ChainPart,
        mut visit: impl FnMut(&Record<'_>) -> ControlFlow<()>,
    ) -> Result<ChainEnd, S::Error> {
        let mut offset = from;
        let mut block = Arc::new(Block::default());
        let mut steps = 0;
        let mut sampled_bytes = 0;
        let mut offsets_of_blocks = 0;
        // A topic that retains few messages has a long chain only after a burst, and the density of a burst
        // says nothing about the rest.
        let mut needs_sample = part == ChainPart::Whole
            && u64::from(self.rule.trims.present.limits.retention.messages) >= CHAIN_STEPS_MAX;
        while offset > after {
            if offset <= head.start || self.rule.is_empty(head) {
                return Ok(ChainEnd::Removed(offset));
            }
            if steps == CHAIN_STEPS_MAX {
                return Ok(ChainEnd::Abandoned);
            }
            let has_sample = steps == CHAIN_STEPS_SAMPLED || sampled_bytes > CHAIN_BYTES_SAMPLED;
            if needs_sample && has_sample {
                needs_sample = false;
                // If the rest of the range is as dense as the sample, the limit would be reached anyway,
                // after many more reads.
                let sampled_offsets = from.0 - offset.0;
                let all_offsets = from.0 - after.max(head.start).0;
                let expected_steps = all_offsets.saturating_mul(steps) / sampled_offsets;
                if expected_steps > CHAIN_STEPS_MAX && offsets_of_blocks * SPARSE_PART >= sampled_offsets {
                    return Ok(ChainEnd::Abandoned);
                }
            }
            steps += 1;
            if offset <= block.from || offset > block.to {
                block = self.source.block(offset)?;
                offsets_of_blocks += block.to.0 - block.from.0;
            }
            match block.record(offset).filter(|record| record.topic == topic) {
                // The record was lost to damage, or a compaction has just removed it, or a repair has not yet
                // found the true predecessor. Earlier ones may still be retained, and only a scan finds them.
                None => return Ok(ChainEnd::Abandoned),
                Some(record) if self.rule.retains(head, &record) => {
                    if visit(&record).is_break() {
                        break;
                    }
                    sampled_bytes += record.bytes();
                    offset = record.prev;
                }
                // The record only waits for a compaction.
                Some(_) => return Ok(ChainEnd::Removed(offset)),
            }
        }
        Ok(ChainEnd::Done)
    }

    /// Visits the records of the selected topics after one offset and up to another, oldest first. The
    /// visitor can end the scan before the item that it is given. Returns the offset up to which it has seen
    /// everything. That is before `to` if the scan has used its budget of bytes, or has met an incomplete
    /// block. Records that are no longer retained are visited too.
    pub(super) fn scan(
        &mut self,
        after: Offset,
        to: Offset,
        is_selected: impl Fn(&str) -> bool,
        mut visit: impl FnMut(Scanned<'_>) -> ControlFlow<()>,
    ) -> Result<Offset, S::Error> {
        let mut reached = after;
        let mut bytes = 0;
        while reached < to && bytes < self.scan_bytes_max() {
            let block = self.source.block(Offset(reached.0 + 1))?;
            bytes += BLOCK_OVERHEAD + block.bytes();
            if block.is_incomplete && visit(Scanned::Incomplete(block.to.min(to))).is_break() {
                break;
            }
            for (record, head) in self.select(&block, reached, to, &mut bytes, &is_selected)? {
                if visit(Scanned::Record(record, &head)).is_break() {
                    return Ok(Offset(record.offset.0 - 1));
                }
            }
            reached = block.to.min(to);
            // A result states its losses as "up to an offset", so it ends with the block that has them.
            if block.is_incomplete {
                break;
            }
        }
        Ok(reached)
    }

    pub(super) const fn scan_bytes_max(&self) -> usize {
        SCAN_BYTES_PER_STEP * self.read.step as usize
    }

    /// The records of the selected topics in a block, after one offset and up to another, each with the index
    /// entry of its topic. It leaves out the topics that have moved to a child, and adds the cost of its
    /// lookups to `read_bytes`.
    pub(super) fn select<'b>(
        &mut self,
        block: &'b Block,
        after: Offset,
        to: Offset,
        read_bytes: &mut usize,
        is_selected: impl Fn(&str) -> bool,
    ) -> Result<Vec<(Record<'b>, Head)>, S::Error> {
        let is_wanted = |record: &Record<'_>| {
            let is_in_range = after < record.offset && record.offset <= to;
            is_in_range && is_selected(record.topic) && !self.residents.has_moved(record.topic)
        };
        let records: Vec<_> = block.records().filter(is_wanted).collect();
        if records.is_empty() {
            return Ok(Vec::new());
        }
        with_heads(self.source, records.iter().map(|record| record.topic), |log, fetched| {
            *read_bytes += LOOKUP_BYTES * fetched.len();
            let with_head = |record: &Record<'b>| {
                // Only the index entry of a topic that retains nothing is deleted.
                let deleted = Head { last: record.offset, start: record.offset, ..Head::default() };
                (*record, log.head(record.topic, fetched).unwrap_or(deleted))
            };
            records.iter().map(with_head).collect()
        })
    }
}
