//! Copies: messages for a replica that catches up or has a damaged block.
//!
//! Backups read the same chunks.

use super::block::Record;
use super::matches::{self, SortKey, SortedTopics};
use super::reader::{Reader, Scanned, Source};
use super::summary::Head;
use multibeam_model::replica_message::{EMPTIED_MAX, Retained, SnapshotChunk};
use multibeam_model::store::ReadKind;
use multibeam_wire::Offset;
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::ops::ControlFlow::{Break, Continue};
use tracing::debug;

/// Bytes of messages in a chunk, for each unit of the step. That is 256 KiB by default, since the receiver
/// syncs each chunk.
const CHUNK_BYTES_PER_STEP: usize = 64;

/// Topics whose log start offsets a repair lists. With the longest names they fit into one message between
/// nodes. If there are more, the repaired block counts as incomplete.
const REPAIR_TOPICS_MAX: usize = 12 << 10;

impl<S: Source> Reader<'_, S> {
    /// The retained messages after an offset. For each topic that has others there, the chunk says up to
    /// where they are removed. The chunk may end before the requested end, because its size and the work of a
    /// read are limited.
    pub(super) fn chunk(&mut self, from: Offset) -> Result<SnapshotChunk, S::Error> {
        // A backup judges what is retained as of its own end, and other reads as of now.
        let backup_end = matches!(self.read.kind, ReadKind::Backup(_)).then_some(self.end);
        let rule = backup_end.map_or_else(|| self.rule.clone(), |end| self.rule.up_to(end));
        let is_copied = |head: &Head, record: &Record<'_>| {
            // Messages that a backup will not have must not displace any. The restored store applies the
            // limits of the topic anew.
            if backup_end.is_some_and(|end| head.last > end) {
                return rule.retains(&Head { totals: record.totals, ..head.clone() }, record);
            }
            rule.retains(head, record)
        };
        let is_repair = matches!(self.read.kind, ReadKind::Repair(_));
        let incomplete_to = self.source.with_log(|log| log.header.incomplete.end())?;
        let clock = self.read.context.clock;
        let bytes_max = CHUNK_BYTES_PER_STEP * self.read.step as usize;
        let trims = Some(Box::new(self.rule.trims.clone()));
        let mut chunk = SnapshotChunk { from, trims, ..SnapshotChunk::default() };
        let mut bytes = 0;
        let mut removed: BTreeMap<SmolStr, Offset> = BTreeMap::new();
        chunk.to = self.scan(
            from,
            self.end,
            |_| true,
            |scanned| {
                match scanned {
                    // The loss gets a chunk of its own, so that the copy reports no gap for earlier messages.
                    Scanned::Incomplete(_) if bytes > 0 => return Break(()),
                    Scanned::Incomplete(to) => {
                        chunk.evicted_to = to;
                        chunk.is_incomplete = true;
                    }
                    Scanned::Record(..) if bytes >= bytes_max || removed.len() >= EMPTIED_MAX => {
                        return Break(());
                    }
                    Scanned::Record(record, head) if is_copied(head, &record) => {
                        let prev = if is_repair {
                            predecessor_for_repair(&record, incomplete_to.min(from))
                        } else {
                            predecessor_for_copy(&record, head)
                        };
                        let entry = record.to_entry(clock);
                        bytes += entry.bytes();
                        chunk.retained.push(Retained { offset: record.offset, prev, entry });
                    }
                    // The record only waits for a compaction, so the receiver is told that it is removed.
                    Scanned::Record(record, _) => {
                        removed.insert(record.topic.into(), record.offset);
                    }
                }
                Continue(())
            },
        )?;
        self.add_removals(&mut chunk, removed)?;
        Ok(chunk)
    }

    /// Adds to a chunk up to where its topics have lost messages, so that the receiver can report the same
    /// gaps. `removed` has what the scan has seen. What compactions have already removed is known only from
    /// the index entries. If that is too many topics, the chunk ends earlier, or is marked as uncertain in a
    /// repair.
    fn add_removals(
        &mut self,
        chunk: &mut SnapshotChunk,
        mut removed: BTreeMap<SmolStr, Offset>,
    ) -> Result<(), S::Error> {
        let is_repair = matches!(self.read.kind, ReadKind::Repair(_));
        let listed_max = if is_repair { REPAIR_TOPICS_MAX } else { EMPTIED_MAX };
        // A log start offset after the end of the chunk covers messages within it too.
        let end = Offset(u64::MAX);
        let all_topics = None;
        let SortedTopics { topics: mut compacted, complete_to: listed_to } = matches::sorted(
            self.source,
            self.residents,
            all_topics,
            SortKey::LogStart,
            (chunk.from, end),
            listed_max,
        )?;
        // This comes after the index entries were read, so that it covers those that were deleted meanwhile.
        let (evicted_to, inherited_to) =
            self.source.with_log(|log| (log.header.evicted_to, log.header.inherited_to))?;
        if listed_to < end && is_repair {
            debug!(
                partition = %self.read.partition,
                from = chunk.from.0,
                to = chunk.to.0,
                "marking a repair as incomplete, because too many topics have lost messages"
            );
            chunk.evicted_to = chunk.to;
            compacted = Vec::new();
        } else if listed_to < end {
            // The other topics follow in later chunks.
            chunk.to = chunk.to.min(listed_to);
            compacted.retain(|(start, _)| *start <= chunk.to);
        }
        for (start, topic) in compacted {
            removed.entry(topic).and_modify(|to| *to = start.max(*to)).or_insert(start);
        }
        // A topic may have lost messages to retention while the scan ran.
        let is_retained = |message: &Retained| {
            let removed_to = removed.get(&message.entry.topic);
            message.offset <= chunk.to && removed_to.is_none_or(|to| message.offset > *to)
        };
        chunk.retained.retain(is_retained);
        chunk.emptied = removed.into_iter().map(|(topic, to)| (topic.into(), to.min(chunk.to))).collect();
        chunk.evicted_to = chunk.evicted_to.max(evicted_to).min(chunk.to);
        chunk.inherited_to = inherited_to.min(chunk.to);
        // Only the shard knows whether a snapshot is for the children of this replica or for another node.
        if !matches!(self.read.kind, ReadKind::Snapshot(_)) {
            chunk.merge_inherited();
        }
        Ok(())
    }
}

/// The predecessor to state for a replica that catches up, or for a backup. It must not be too high, because
/// a receiver that lacks the predecessor discards all earlier messages of the topic.
///
/// A repaired record, or a copy of one, may name an offset of another topic for as long as it lacks its
/// [totals](super::block::Totals). With the log start offset instead, the receiver takes the last message
/// that it has of the topic, or its own last loss.
fn predecessor_for_copy(record: &Record<'_>, head: &Head) -> Offset {
    if record.lacks_totals() { record.prev.min(head.start) } else { record.prev }
}

/// The predecessor to state for a repair. It must not be too low, because the receiver searches backwards
/// from there, and its readers would skip any message in between.
///
/// Up to `missed_to`, this replica may lack messages that the receiver has, so its records may skip them.
fn predecessor_for_repair(record: &Record<'_>, missed_to: Offset) -> Offset {
    record.prev.max(missed_to)
}
