//! Applies the chunks of a snapshot at a replica that catches up.
//!
//! The hard part is what a chunk does not contain. The leader may have evicted messages, or whole topics,
//! that this replica has missed. Their subscribers must get a gap, and those of all other topics should not.

use super::Partitions;
use super::snapshot::log_chunk;
use super::state::AppliedSnapshot;
use crate::log::topic_log::TopicLog;
use crate::turn::work;
use multibeam_model::class::PartitionId;
use multibeam_model::ids::LogSlot;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::replica_message::{Retained, SnapshotChunk};
use multibeam_wire::{Offset, Position};
use std::collections::{BTreeMap, BTreeSet};
use tracing::debug;

/// What one chunk says of the messages that the leader no longer has.
struct ChunkLosses<'a> {
    chunk: &'a SnapshotChunk,
    /// Start of the first of the consecutive chunks up to this one.
    began: Offset,
    /// Whether the leader is known to have evicted further topics since the chunk before.
    has_new_evictions: bool,
    /// See [`last_missing`].
    last_missing: Offset,
    /// The topics that have messages in the chunk.
    retained: BTreeSet<&'a str>,
    /// See [`SnapshotChunk::emptied`].
    emptied: BTreeMap<&'a str, Offset>,
}

impl<'a> ChunkLosses<'a> {
    fn new(chunk: &'a SnapshotChunk, began: Offset, has_new_evictions: bool) -> Self {
        Self {
            chunk,
            began,
            has_new_evictions,
            last_missing: last_missing(chunk),
            retained: chunk.retained.iter().map(|retained| &*retained.entry.topic).collect(),
            emptied: chunk.emptied.iter().map(|(topic, head)| (&**topic, *head)).collect(),
        }
    }

    /// Whether the leader has evicted whole topics with messages in this chunk. It does not know their names.
    fn has_evicted_topics(&self) -> bool {
        self.chunk.evicted_to > self.chunk.from
    }

    /// The offset up to which a log may lack messages; 0 if the chunk reports none.
    fn lost_to(&self, log: &TopicLog) -> Offset {
        if log.filter {
            // Any missing message may have matched the filter.
            self.last_missing
        } else if let Some(head) = self.emptied.get(&*log.text) {
            *head
        } else if self.may_be_evicted(log) {
            self.chunk.evicted_to
        } else {
            Offset(0)
        }
    }

    /// Whether the topic of a log may be one of those that the leader has evicted as a whole.
    fn may_be_evicted(&self, log: &TopicLog) -> bool {
        if !self.has_evicted_topics() || self.retained.contains(&*log.text) {
            return false;
        }
        // The leader still has a topic that an earlier chunk has brought, unless it has evicted more since.
        let has_only_losses = log.len() == 0 && log.head() <= log.lost();
        let is_from_earlier_chunk = log.head().offset > self.began && !has_only_losses;
        if is_from_earlier_chunk && !self.has_new_evictions {
            return false;
        }
        // The leader lists the topics that it has kept by the offsets of their last messages.
        let is_listed = log.len() > 0 && self.chunk.continued.binary_search(&log.head().offset).is_ok();
        !is_listed
    }
}

impl Partitions<'_> {
    /// Begins to apply a chunk, and remembers its sequence numbers. Returns the logs that have missed
    /// messages which the leader has evicted, each with the offset up to which they may be missing. The
    /// caller discards the messages of those logs, adds the retained messages of the chunk, and then calls
    /// [`Partitions::end_chunk`].
    pub(crate) fn begin_chunk(&mut self, id: PartitionId, chunk: &SnapshotChunk) -> Vec<(LogSlot, Offset)> {
        log_chunk(id, chunk, "applying a snapshot chunk");
        let partition = self.state.partition_mut(id);
        let history = partition.history(id);
        let before = partition.applied_snapshot;
        let began = if before.to == chunk.from { before.began } else { chunk.from };
        // The leader still has what earlier chunks contained, unless it has evicted more topics since. That
        // only shows if the last value of `evicted_to` was not cut off at the end of its chunk.
        let can_compare = before.evicted_to < before.to || began == chunk.from;
        let has_new_evictions = can_compare && before.evicted_to < chunk.evicted_to;
        // If it does not show, the topics keep their messages, and the next message of each reports a gap
        // instead.
        let uncertain_to =
            if can_compare { before.uncertain_to } else { before.uncertain_to.max(chunk.evicted_to) };
        partition.applied_snapshot =
            AppliedSnapshot { began, to: chunk.to, evicted_to: chunk.evicted_to, uncertain_to };
        if !self.turn.is_on_disk(id.class) {
            // Copied messages may be old. The logs note when they have arrived, and count them as young from
            // then on.
            partition.is_copying = true;
            self.logs.begin_copy(id, chunk.from, chunk.to, chunk.entry_bytes());
        }

        let losses = ChunkLosses::new(chunk, began, has_new_evictions);
        // Logs that still have the state of an earlier generation are not visited below, so their loss is
        // recorded for all of them together.
        self.logs.note_outdated_filters_lost(id, losses.last_missing);
        let mut incomplete_logs = Vec::new();
        for slot in self.logs_affected_by(id, &losses) {
            self.turn.work += 1;
            let log = &self.logs[slot];
            let lost_to = losses.lost_to(log);
            if lost_to > log.head().offset {
                incomplete_logs.push((slot, lost_to));
            }
        }
        if !incomplete_logs.is_empty() {
            debug!(
                partition = %id,
                logs = incomplete_logs.len(),
                "logs have missed messages that the leader has evicted"
            );
        }
        self.turn.work += chunk.numbers.len() as u64;
        match self.state.partition(id).inherited.clone() {
            Some(common) => self.state.dedup.handle_piece(history, chunk, &common, self.turn.now),
            None => self.state.dedup.handle_chunk(history, chunk, self.turn.now),
        }
        incomplete_logs
    }

    /// The logs that may lack messages after a chunk. Only unnamed evictions make it necessary to visit all
    /// of them.
    fn logs_affected_by(&self, id: PartitionId, losses: &ChunkLosses<'_>) -> Vec<LogSlot> {
        if losses.has_evicted_topics() {
            return self.logs.stored_logs(id).collect();
        }
        let topics = losses.emptied.keys().filter_map(|topic| self.logs.find_topic_in(id, topic));
        topics.chain(self.logs.filters_of_partition(id)).collect()
    }

    /// Applies the pins and the values of a chunk, and records up to where the topics that have no log here
    /// may have had messages.
    pub(crate) fn end_chunk(&mut self, id: PartitionId, chunk: &SnapshotChunk) {
        let partition = self.state.partition_mut(id);
        let generation = partition.generation();
        // The index of times lets a subscription that starts at a time tell which messages are older.
        partition.times.push(chunk.time_ms, chunk.to);
        if let Some(trims) = &chunk.trims {
            // Entries with only a trim are not in the chunk. Readers have to know that the last offsets were
            // such entries, and not messages that they lack.
            partition.last_trim_run = trims.last_run.up_to(chunk.to);
        }
        // The retention pins keep the messages that a session or a group has not acknowledged from being
        // evicted first, before this node has found out for itself which those are.
        for Retained { offset, entry, .. } in &chunk.retained {
            if chunk.owed.binary_search(offset).is_ok()
                && let Some(slot) = self.logs.find_topic_in(id, &entry.topic)
            {
                self.logs.mark_copied(slot, *offset);
            }
        }
        self.apply_values(id, chunk);

        // An emptied topic with a log has got its loss in `begin_chunk`. For the others, the partition has to
        // remember it, so that a log which is opened later reports the gap. A log that is only a cache of
        // the disk is not what remembers the losses of its topic, and so counts as none.
        let classes = &self.turn.config.classes;
        let lacks_log = |topic: &str| match self.logs.find_topic_in(id, topic) {
            Some(slot) => self.logs[slot].is_cache(classes.class(id.class)),
            // The sender may not know yet that the topic has moved, and that its losses have gone with it.
            None => classes.belongs_to(topic, id),
        };
        let heads = chunk.emptied.iter().filter(|(topic, _)| lacks_log(topic)).map(|(_, head)| *head);
        let evicted_to = heads.fold(chunk.evicted_to, Offset::max);
        // The first call is for logs that still have the state of an earlier generation, and the second one
        // for topics without a log.
        self.logs.note_outdated_topics_lost(id, evicted_to);
        self.logs.note_evicted(id, Position { generation, offset: evicted_to });
        if let Some(common) = self.state.partition_mut(id).inherited.take() {
            self.inherit(id, &common);
        }
    }

    /// Deletes the last values that the leader has deleted, and sets those of the chunk.
    fn apply_values(&mut self, id: PartitionId, chunk: &SnapshotChunk) {
        // A deletion leaves nothing that the leader could send, so it lists the values that it still has.
        if let Some(kept) = &chunk.kept_values {
            self.turn.work += kept.len() as u64;
            self.logs.values.keep_only(id, kept, chunk.to);
        }
        if mutations::on(Mutation::ValuesNotInSnapshot) {
            return;
        }
        for (offset, value) in &chunk.values {
            self.turn.work += work::FRAME + work::of_bytes(value.body.len());
            // The leader may not know yet that a change of the classes has moved the topic.
            if self.turn.config.classes.belongs_to(&value.topic, id) {
                self.logs.values.apply(id, *offset, value);
            }
        }
    }
}

/// The last offset in a chunk whose message was evicted; 0 if the chunk has all its messages.
///
/// After a split, it may also be that of a message in another partition. That causes no gap: the log of a
/// filter only begins anew there, and its subscribers learn of their losses from pages.
fn last_missing(chunk: &SnapshotChunk) -> Offset {
    // This walks back from the end of the chunk for as long as the messages have consecutive offsets.
    let mut last = chunk.to;
    for retained in chunk.retained.iter().rev() {
        if retained.offset < last {
            break;
        }
        last.0 -= 1;
    }
    if last > chunk.from { last } else { Offset(0) }
}
