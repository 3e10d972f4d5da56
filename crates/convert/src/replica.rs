//! [`Replica`]: the state of one partition, from its summaries and the journal.

use crate::Rank;
use crate::classes::Retention;
use crate::encoding::Added;
use crate::journal::Change;
use crate::messages::{self, EntryId, Producers, is_value_with_header};
use anyhow::{Context as _, Result, ensure};
use multibeam_model::entry::Entry;
use multibeam_model::replica_message::{Retained, SnapshotChunk};
use multibeam_wire::{Generation, Offset};
use serde::Deserialize;
use smol_str::SmolStr;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

const PURGE_HEADER: &str = "$purged";

type Compactions<const F: u8> =
    (u64, u64, Added<F, u64>, [Option<u64>; 2], [u64; 4], Option<(u64, Retention<F>)>, Added<F, bool>);

/// What a flush has stored of a replica: all of its state, and the topics and values that have changed.
#[derive(Deserialize)]
pub(crate) struct Summary<const F: u8> {
    generation: Generation,
    commit: Offset,
    tail: Vec<messages::Entry>,
    tail_epoch: u64,
    is_copying: Added<F, bool>,
    time_ms: u64,
    _last_entry: Added<F, Option<EntryId>>,
    evicted_to: Offset,
    incomplete_to: Added<F, Offset>,
    _aged_to: Added<F, Offset>,
    _compactions: Compactions<F>,
    _expiring: Added<F, Vec<(u8, [u64; 3])>>,
    _bytes_by_user: [[u64; 32]; 3],
    heads: Vec<(SmolStr, Head, HeadRest<F>)>,
    _producers: Producers,
    values: Vec<(SmolStr, Offset, messages::Entry)>,
    kept_values: Option<(Offset, Vec<Offset>)>,
}

#[derive(Clone, Copy, Default, Deserialize)]
struct Head {
    /// The last message of the topic.
    last: Offset,
    /// No message up to here is retained.
    start: Offset,
}

type HeadRest<const F: u8> = ([u64; 3], [u8; 3], Added<F, u32>);

#[derive(Default)]
pub(crate) struct Replica {
    /// The number by which the file names its blocks, unless it has begun in the journal.
    pub(crate) number: Option<u64>,
    generation: Generation,
    commit: Offset,
    /// The entries after `commit`.
    tail: VecDeque<Arc<Entry>>,
    tail_epoch: u64,
    /// It was catching up, and may lack messages of `tail_epoch` and earlier ones.
    is_copying: bool,
    time_ms: u64,
    evicted_to: Offset,
    incomplete_to: Offset,
    heads: BTreeMap<SmolStr, Head>,
    values: BTreeMap<SmolStr, (Offset, Arc<Entry>)>,
    /// The committed messages after the blocks. Only `to`, `retained` and `is_incomplete` are set.
    pub(crate) unflushed: Vec<SnapshotChunk>,
}

impl Replica {
    pub(crate) fn new(number: Option<u64>, generation: Generation) -> Self {
        Self { number, generation, ..Self::default() }
    }

    pub(crate) fn rank(&self) -> Rank {
        let leader_epoch = if self.is_copying { 0 } else { self.tail_epoch };
        Rank { generation: self.generation, leader_epoch, end: self.commit }
    }

    pub(crate) fn merge<const F: u8>(&mut self, summary: Summary<F>) {
        self.generation = summary.generation;
        self.commit = summary.commit;
        self.tail = summary.tail.into_iter().map(messages::Entry::converted).collect();
        self.tail_epoch = summary.tail_epoch;
        self.is_copying = summary.is_copying.0;
        self.time_ms = summary.time_ms;
        self.evicted_to = summary.evicted_to;
        self.incomplete_to = summary.incomplete_to.0;
        self.heads.extend(summary.heads.into_iter().map(|(topic, head, _)| (topic, head)));
        self.values.extend(summary.values.into_iter().map(|(topic, at, it)| (topic, (at, it.converted()))));
        if let Some((to, kept)) = summary.kept_values {
            self.keep_values(to, &kept);
        }
    }

    /// Deletes the values up to an offset, except for those that are listed.
    fn keep_values(&mut self, to: Offset, kept: &[Offset]) {
        self.values.retain(|_, (offset, _)| *offset > to || kept.binary_search(offset).is_ok());
    }

    pub(crate) fn apply<const F: u8>(&mut self, change: Change<F>) -> Result<()> {
        match change {
            Change::Reset(generation) => *self = Self::new(None, generation),
            Change::Delete => *self = Self::default(),
            Change::Relabel(generation) => self.generation = generation,
            Change::Append(entries) => {
                self.tail.extend(entries.into_iter().map(messages::Entry::converted));
                self.is_copying = false;
            }
            Change::Open { epoch, after, entries } => {
                self.tail.truncate(after.0.saturating_sub(self.commit.0) as usize);
                self.is_copying &= self.tail_epoch == epoch && entries.is_empty();
                self.tail.extend(entries.into_iter().map(messages::Entry::converted));
                self.tail_epoch = epoch;
            }
            Change::Commit(to) => self.commit(to)?,
            Change::Snapshot(chunk) => self.add_chunk(chunk.converted())?,
        }
        Ok(())
    }

    /// The tail may have acknowledged messages, because a commit is stored only with the next write.
    pub(crate) fn commit_tail(&mut self) -> Result<()> {
        self.commit(Offset(self.commit.0 + self.tail.len() as u64))
    }

    fn commit(&mut self, to: Offset) -> Result<()> {
        let mut retained = Vec::new();
        for offset in (self.commit.0 + 1..=to.0).map(Offset) {
            let entry = self.tail.pop_front().context("its journal commits a message that it lacks")?;
            if entry.properties.is_last_value {
                self.values.insert(entry.topic.clone(), (offset, Arc::clone(&entry)));
            }
            retained.push(self.add_message(Retained { offset, prev: Offset(0), entry }));
        }
        if to > self.commit {
            self.commit = to;
            self.unflushed.push(SnapshotChunk { to, retained, ..SnapshotChunk::default() });
        }
        Ok(())
    }

    fn add_chunk(&mut self, chunk: SnapshotChunk) -> Result<()> {
        let SnapshotChunk { from, to, is_incomplete, .. } = chunk;
        ensure!(from == self.commit && from <= to, "its journal has a hole");
        self.tail.drain(..self.tail.len().min((to.0 - from.0) as usize));
        if is_incomplete {
            self.incomplete_to = to;
        } else if chunk.evicted_to > from {
            self.evicted_to = self.evicted_to.max(chunk.evicted_to);
        }
        for (topic, start) in chunk.emptied.into_iter().filter(|(_, start)| *start > from) {
            let head = self.heads.entry(topic.into()).or_default();
            *head = Head { last: head.last.max(start), start: head.start.max(start) };
        }
        let retained = chunk.retained.into_iter().map(|message| self.add_message(message)).collect();
        self.unflushed.push(SnapshotChunk { to, retained, is_incomplete, ..SnapshotChunk::default() });
        self.values.extend(chunk.values.into_iter().map(|value| (value.1.topic.clone(), value)));
        if let Some(distances) = chunk.kept_values {
            let offsets = distances.into_iter().scan(Offset(0), |offset, distance| {
                offset.0 = offset.0.saturating_add(distance);
                Some(*offset)
            });
            self.keep_values(to, &offsets.collect::<Vec<_>>());
        }
        self.commit = to;
        self.is_copying = true;
        Ok(())
    }

    /// Updates the index entry of its topic, and returns the message with its true predecessor.
    fn add_message(&mut self, message: Retained) -> Retained {
        let Retained { offset, prev, entry } = &message;
        let evicted_to = self.evicted_to.min(Offset(offset.0.saturating_sub(1)));
        let head =
            self.heads.entry(entry.topic.clone()).or_insert(Head { last: evicted_to, start: evicted_to });
        let follows_loss = *prev > head.last.max(self.incomplete_to);
        let prev = head.last.max(*prev);
        if follows_loss || is_value_with_header(entry, PURGE_HEADER) {
            head.start = prev;
        }
        head.last = *offset;
        self.time_ms = self.time_ms.max(entry.time_ms);
        Retained { prev, ..message }
    }

    /// The first chunk of its backup, which has the last values.
    pub(crate) fn first_chunk(&self) -> SnapshotChunk {
        let values = self.values.values().filter(|(_, value)| !value.body.is_empty());
        let mut values: Vec<_> = values.cloned().collect();
        values.sort_unstable_by_key(|(offset, _)| *offset);
        SnapshotChunk { values, ..SnapshotChunk::default() }
    }

    /// Returns a function that makes the next chunk of its backup from a block or an unflushed chunk. It
    /// drops the messages that only waited for a compaction, and lists the topics that have lost any.
    pub(crate) fn chunker(&self) -> impl FnMut(SnapshotChunk) -> SnapshotChunk {
        let mut starts: Vec<_> = self.heads.iter().map(|(topic, head)| (head.start, topic)).collect();
        starts.retain(|(start, _)| *start > Offset(0));
        starts.sort_unstable_by(|one, other| other.cmp(one));
        let mut from = Offset(0);
        move |mut chunk| {
            chunk.from = std::mem::replace(&mut from, chunk.to);
            chunk.retained.retain(|message| {
                self.heads.get(&message.entry.topic).is_some_and(|head| message.offset > head.start)
            });
            while let Some((start, topic)) = starts.pop_if(|(start, _)| *start <= chunk.to) {
                chunk.emptied.push((topic.to_string(), start));
            }
            SnapshotChunk { evicted_to: self.evicted_to.min(chunk.to), time_ms: self.time_ms, ..chunk }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encoding::{decode, samples};

    #[test]
    fn each_field_of_a_summary_of_format_5_is_read() {
        for bytes in samples("store-summary") {
            assert_eq!(decode::<Summary<5>>(&bytes).unwrap().values.len(), 1);
        }
    }
}
