//! Repairs: replaces a damaged block by the messages of another replica.
//!
//! Retention needs the [`Totals`] of each record. Those are not the same on all replicas, because each counts
//! only the messages that it has stored. So they are derived from the neighbours that the records have here.
//! If a neighbour is damaged too, a sweep derives them after all repairs.
//!
//! The totals of a record count the messages and bytes of its topic up to it. The *head* of a topic names its
//! last record, and has its present totals. A *run* is a message without QoS 0, together with those with QoS
//! 0 that follow it.

use super::archive::{load_heads, read_head};
use super::block::{Block, Record, Run, Totals};
use super::reader::Source;
use super::summary::Head;
use super::sweep::Rewrite;
use crate::broker::mail::replica_message::{Retained, SnapshotChunk};
use multibeam_wire::Offset;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The blocks that may be read for the totals of one repaired block. Flushes wait meanwhile.
const BLOCKS_READ_MAX: usize = 4096;

/// Builds the replacement for the damaged block that begins where the chunk does. The chunk may end before
/// the block, which then stays as the damaged block of the remaining offsets. No heads may be archived
/// meanwhile. This also raises the log start offsets of the topics whose messages the chunk reports as
/// removed, as of the time `wall_ms`. The caller has to store the result with the next flush.
///
/// # Errors
/// Those of the source, except that it does without other blocks that it can't read.
pub fn repair<S: Source>(source: &mut S, chunk: &SnapshotChunk, wall_ms: u64) -> Result<Rewrite, S::Error> {
    // The other replica no longer has some messages of the block. Their topics begin after them here too, so
    // that readers report a gap.
    load_heads(source, chunk.emptied.iter().map(|(topic, _)| topic.as_str()))?;
    source.with_log(|log| {
        for (topic, to) in &chunk.emptied {
            log.remove_up_to(topic, *to, wall_ms);
        }
        // The new block is stored with a flush, which needs a summary of this replica.
        log.mark_changed();
    })?;

    let retained = chunk.retained.iter();
    let mut records =
        Vec::from_iter(retained.map(|Retained { offset, prev, entry }| Record::of(entry, *offset, *prev)));
    // Blocks are repaired one at a time, so this can't wait for a neighbour that is damaged too.
    let has_all_totals = Neighbours::new(source).derive_totals(&mut records)?;
    if !has_all_totals {
        source.with_log(|log| log.request_sweep_of(chunk.from, chunk.to))?;
    }

    let mut block = Block::at(chunk.from);
    records.iter().for_each(|record| block.push(record));
    block.to = chunk.to;
    // The other replica can't say for all topics what they had in this range.
    block.is_incomplete = chunk.evicted_to > chunk.from;
    Ok(Rewrite { removed: Vec::new(), blocks: vec![Arc::new(block)] })
}

/// Returns a copy of a block with the totals that its repair has left unknown, as far as they can be derived
/// now.
///
/// # Errors
/// Those of the source. If a neighbour is damaged, the caller should try again once that is repaired.
pub(super) fn with_missing_totals<S: Source>(source: &mut S, block: &Block) -> Result<Block, S::Error> {
    let mut records = Vec::from_iter(block.records());
    let mut neighbours = Neighbours::new(source);
    neighbours.derive_totals(&mut records)?;
    if let Some(error) = neighbours.error {
        return Err(error);
    }
    let mut copy = Block::at(block.from);
    records.iter().for_each(|record| copy.push(record));
    copy.to = block.to;
    copy.is_incomplete = block.is_incomplete;
    Ok(copy)
}

/// Reads the records around a repaired block.
struct Neighbours<'a, S: Source> {
    source: &'a mut S,
    /// The block that was read last.
    block: Arc<Block>,
    reads_left: usize,
    /// The first error of a block that could not be read.
    error: Option<S::Error>,
}

impl<'a, S: Source> Neighbours<'a, S> {
    fn new(source: &'a mut S) -> Self {
        Self { source, block: Arc::default(), reads_left: BLOCKS_READ_MAX, error: None }
    }

    /// Adds the totals to those records of one block that lack them, as far as they can be found out. The
    /// others keep [`Totals::UNKNOWN`], so no limit by count or size removes them too early. Returns whether
    /// all records that may be retained have totals now.
    fn derive_totals(&mut self, records: &mut [Record<'_>]) -> Result<bool, S::Error> {
        let mut topics: BTreeMap<&str, Vec<&mut Record<'_>>> = BTreeMap::new();
        for record in records.iter_mut().filter(|record| record.lacks_totals()) {
            topics.entry(record.topic).or_default().push(record);
        }
        let mut has_all_totals = true;
        for (topic, mut records) in topics {
            let Some(head) = read_head(self.source, topic)? else { continue };
            let Some((mut totals, mut run)) = self.state_before(&head, &mut records) else {
                has_all_totals &= records.iter().all(|record| record.offset <= head.start);
                continue;
            };
            for record in records {
                *record = record.after(totals, run);
                totals = record.totals;
                run = record.run_so_far();
            }
        }
        Ok(has_all_totals)
    }

    /// The totals and the run that a topic had before its repaired records, if those can be found out.
    fn state_before(&mut self, head: &Head, records: &mut [&mut Record<'_>]) -> Option<(Totals, Run)> {
        // With a hole among them, some would seem to have more successors than they have, and be removed too
        // early.
        if !records.windows(2).all(|pair| pair[0].offset == pair[1].prev) {
            return None;
        }
        let first = records.first_mut()?;
        if first.prev > head.start
            && let Some(before) = self.read(first.prev).filter(|before| !before.lacks_totals())
        {
            if before.topic == first.topic {
                return Some((before.totals, before.run_so_far()));
            }
            // The other replica had deleted the head of the topic, and begun it anew at an offset that
            // belongs to any topic.
            first.prev = head.start;
        }
        // Without a predecessor, only the head leads to these records.
        // So the totals are computed backwards: from the head to the last repaired record, and then before
        // the first one.
        let last = records.last()?.offset;
        let mut offset = head.last;
        let mut totals = head.totals;
        while offset > last.max(head.start) {
            let record = self.read(offset)?;
            offset = record.prev;
            // A later record may have been repaired without totals too.
            if !record.lacks_totals() {
                totals = record.totals;
            }
            totals = totals.without(&record);
        }
        let totals = records.iter().fold(totals, |totals, record| totals.without(record));
        (offset == last).then(|| (totals, Run::default()))
    }

    /// The record at an offset, if it can be read. If the disk has failed, the flush of the repair reports
    /// that.
    fn read(&mut self, offset: Offset) -> Option<Record<'_>> {
        if offset <= self.block.from || offset > self.block.to {
            self.reads_left = self.reads_left.checked_sub(1)?;
            match self.source.block(offset) {
                Ok(block) => self.block = block,
                Err(error) => {
                    self.error.get_or_insert(error);
                    return None;
                }
            }
        }
        self.block.records().find(|record| record.offset == offset)
    }
}
