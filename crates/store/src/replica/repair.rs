//! Repairs: replaces a damaged block by the messages of another replica.
//!
//! Retention needs the [`Totals`] of each record. Those are not the same on all replicas, because each counts
//! only the messages that it has stored. So they are derived from the neighbours that the records have here.
//! If a neighbour is damaged too, a compaction derives them after all repairs. The predecessor of a record
//! may differ between replicas as well, and is corrected at the same time.
//!
//! The totals of a record count the messages and bytes of its topic up to it. The index entry of a topic has
//! its present totals.
//!
//! If the totals cannot be derived within the limit of blocks, or need a message that some replica has lost,
//! the repaired messages stay beyond the limits of their topic until a compaction removes a later one. While
//! the search for a predecessor is unfinished, reads of that topic scan the blocks, and they do so for good
//! if it ends at a lost block. A repaired block also counts as incomplete if the other replica has deleted
//! the index entry of a topic with later messages, so its readers may get a gap although they miss nothing.

use super::archive::{load_heads, read_head};
use super::block::{Block, Record, Run, Totals};
use super::compaction::Rewrite;
use super::reader::Source;
use super::summary::Head;
use multibeam_model::replica_message::{Retained, SnapshotChunk};
use multibeam_wire::Offset;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The blocks that may be read in each direction for one repaired block. Flushes wait meanwhile.
pub(super) const BLOCKS_READ_MAX: usize = 4096;

/// Builds the replacement for the damaged block that begins where the chunk does. The chunk may end before
/// the block, which then stays as the damaged block of the remaining offsets. No index entries may be
/// archived meanwhile. This also raises the log start offsets of the topics whose messages the chunk reports
/// as removed, as of the time `wall_ms`. The caller has to store the result with the next flush.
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
        // The records of an incomplete block may skip a predecessor, so their readers would not notice it.
        if chunk.is_incomplete {
            log.header.incomplete.add(chunk.from, chunk.to);
        }
        // The new block is stored with a flush, which needs a summary of this replica.
        log.mark_changed();
    })?;

    let mut records = Vec::new();
    for Retained { offset, prev, entry } in &chunk.retained {
        // A topic without an index entry retains nothing here. Its record would tell a copy that retention
        // has removed the message, even if this replica has in fact never had it.
        if read_head(source, &entry.topic)?.is_some() {
            records.push(Record::of(entry, *offset, *prev));
        }
    }
    let obstacles = Neighbours::new(source).derive_totals(&mut records)?;
    // A repair can't wait for a damaged neighbour, because blocks are repaired one at a time.
    if obstacles.iter().any(Obstacle::is_temporary) {
        source.with_log(|log| log.request_compaction_of(chunk.from, chunk.to))?;
    }

    let mut block = Block::at(chunk.from);
    records.iter().for_each(|record| block.push(record));
    block.to = chunk.to;
    // The other replica can't say for all topics what they had in this range.
    let source_lacks_topics = chunk.evicted_to > chunk.from;
    // A repair brings no index entries back. If this replica never had the messages, it drops those of topics
    // that it does not know, so their readers still need a gap.
    let may_lack_heads = source.with_log(|log| log.header.incomplete.overlaps(chunk.from, chunk.to))?;
    block.is_incomplete = source_lacks_topics || may_lack_heads;
    Ok(Rewrite { removed: Vec::new(), blocks: vec![Arc::new(block)] })
}

/// Returns a copy of a block with the totals that are still unknown, as far as they can be derived now.
///
/// # Errors
/// Those of the source. If a neighbour is damaged, the caller should try again once that is repaired.
pub(super) fn with_missing_totals<S: Source>(source: &mut S, block: &Block) -> Result<Block, S::Error> {
    let mut records = Vec::from_iter(block.records());
    for obstacle in Neighbours::new(source).derive_totals(&mut records)? {
        if let Obstacle::Unreadable(error) = obstacle {
            return Err(error);
        }
    }
    let mut copy = Block::at(block.from);
    records.iter().for_each(|record| copy.push(record));
    copy.to = block.to;
    copy.is_incomplete = block.is_incomplete;
    Ok(copy)
}

/// Why the totals of some repaired records can't be derived.
enum Obstacle<E> {
    /// A block with other records of their topic is damaged, or the source has failed.
    Unreadable(E),
    /// The record before them is waiting for its own totals.
    PredecessorLacksTotals,
    /// The search for the record before them has used its budget, and a later compaction continues it.
    PredecessorNotFound,
    /// The chain of their topic is broken, or its later records are in too many blocks.
    Permanent,
}

impl<E> Obstacle<E> {
    const fn is_temporary(&self) -> bool {
        match self {
            Self::Unreadable(_) | Self::PredecessorLacksTotals | Self::PredecessorNotFound => true,
            Self::Permanent => false,
        }
    }
}

/// The repaired records of one topic that lack totals. There is at least one.
struct RepairedTopic<'a, 'b> {
    head: Head,
    records: Vec<&'a mut Record<'b>>,
}

/// Reads the records around a repaired block.
struct Neighbours<'a, S> {
    source: &'a mut S,
    /// The block that was read last.
    block: Arc<Block>,
    reads_left: usize,
}

impl<'a, S: Source> Neighbours<'a, S> {
    fn new(source: &'a mut S) -> Self {
        Self { source, block: Arc::default(), reads_left: BLOCKS_READ_MAX }
    }

    /// Derives the totals of those records of one block that lack them. Returns an obstacle for each topic
    /// for which that fails. Its records keep [`Totals::UNKNOWN`], so no limit removes them too early.
    fn derive_totals(&mut self, records: &mut [Record<'_>]) -> Result<Vec<Obstacle<S::Error>>, S::Error> {
        let mut topics: BTreeMap<&str, Vec<&mut Record<'_>>> = BTreeMap::new();
        for record in records.iter_mut().filter(|record| record.lacks_totals()) {
            topics.entry(record.topic).or_default().push(record);
        }
        let mut repaired = Vec::new();
        for (topic, records) in topics {
            if let Some(head) = read_head(self.source, topic)? {
                repaired.push(RepairedTopic { head, records });
            }
        }
        self.correct_predecessors(&mut repaired);

        let mut obstacles = Vec::new();
        for RepairedTopic { head, records } in repaired {
            match self.state_before(&head, &records) {
                Ok((mut totals, mut run)) => {
                    for record in records {
                        *record = record.after(totals, run);
                        totals = record.totals;
                        run = record.run_so_far();
                    }
                }
                Err(obstacle) => obstacles.push(obstacle),
            }
        }
        Ok(obstacles)
    }

    /// Links the first repaired record of each topic to the message that precedes it on this replica.
    ///
    /// A replica that may lack earlier messages of a topic states an offset that may belong to another topic.
    /// The true predecessor is never later, so one search goes backwards from there for all topics. If the
    /// search can't finish, the record names the offset that it has reached.
    fn correct_predecessors(&mut self, repaired: &mut [RepairedTopic<'_, '_>]) {
        let mut pending = Vec::from_iter(repaired);
        pending.retain(|topic| topic.records[0].prev > topic.head.start);
        // Each topic needs one read even if its predecessor is right.
        for _ in 0..pending.len() + BLOCKS_READ_MAX {
            let Some(latest) = pending.iter().map(|topic| topic.records[0].prev).max() else { return };
            let Ok(block) = self.source.block(latest) else {
                // The error is reported when their totals are derived.
                pending.retain(|topic| topic.records[0].prev < latest);
                continue;
            };
            let offsets = BTreeSet::from_iter(block.records().map(|record| (record.topic, record.offset)));
            pending.retain_mut(|RepairedTopic { head, records }| {
                let first = &mut records[0];
                if first.prev <= block.from {
                    return true;
                }
                // The predecessor may have been lost here, and its readers have to meet this block.
                if block.is_incomplete {
                    return false;
                }
                let found = offsets.range((first.topic, block.from)..=(first.topic, first.prev)).next_back();
                first.prev = found.map_or(block.from, |(_, offset)| *offset).max(head.start);
                found.is_none() && first.prev > head.start
            });
        }
    }

    /// The totals and the `Run` that a topic had before its repaired records, of which there is at least one.
    fn state_before(
        &mut self,
        head: &Head,
        records: &[&mut Record<'_>],
    ) -> Result<(Totals, Run), Obstacle<S::Error>> {
        // With a hole among them, some would seem to have more successors than they have, and be removed too
        // early.
        if !records.windows(2).all(|pair| pair[0].offset == pair[1].prev) {
            return Err(Obstacle::Permanent);
        }
        let first = &records[0];
        // The `Run` of a record with QoS 0 can only be derived from its predecessor. Without that, the record
        // would be displaced, and removing it would also remove the first message of the `Run`.
        let needs_run = first.properties.is_at_most_once();
        if first.prev > head.start {
            match self.read(first.prev)?.filter(|before| before.topic == first.topic) {
                Some(before) if !before.lacks_totals() => return Ok((before.totals, before.run_so_far())),
                Some(_) if needs_run => return Err(Obstacle::PredecessorLacksTotals),
                Some(_) => {}
                None => {
                    // `read` has just loaded the block that should have the predecessor. If that block is
                    // incomplete, the record may name another topic for good. Its missing totals tell copies
                    // not to rely on that.
                    let is_lost = self.block.is_incomplete;
                    return Err(if is_lost { Obstacle::Permanent } else { Obstacle::PredecessorNotFound });
                }
            }
        }
        // Without the totals of a predecessor, they are computed backwards: from the index entry to the last
        // repaired record, and then before the first one.
        let last = records[records.len() - 1].offset;
        let mut offset = head.last;
        let mut totals = head.totals;
        while offset > last.max(head.start) {
            if !self.has_read(offset) {
                self.reads_left = self.reads_left.checked_sub(1).ok_or(Obstacle::Permanent)?;
            }
            let record = self.read(offset)?.filter(|record| record.topic == first.topic);
            let record = record.ok_or(Obstacle::Permanent)?;
            offset = record.prev;
            // A later record may lack totals too, if it was repaired before these.
            if !record.lacks_totals() {
                totals = record.totals;
            }
            totals = totals.without(&record);
        }
        if offset != last {
            return Err(Obstacle::Permanent);
        }
        Ok((records.iter().fold(totals, |totals, record| totals.without(record)), Run::default()))
    }

    /// Whether the block that was read last covers an offset.
    fn has_read(&self, offset: Offset) -> bool {
        self.block.from < offset && offset <= self.block.to
    }

    /// The record at an offset, or `None` if it was removed or lost.
    fn read(&mut self, offset: Offset) -> Result<Option<Record<'_>>, Obstacle<S::Error>> {
        if !self.has_read(offset) {
            self.block = self.source.block(offset).map_err(Obstacle::Unreadable)?;
        }
        Ok(self.block.record(offset))
    }
}
