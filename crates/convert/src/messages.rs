//! Messages as journals, summaries and backups have them.

use crate::encoding::Added;
use multibeam_model::entry::Properties;
use multibeam_model::replica_message::{Retained, SnapshotChunk};
use multibeam_wire::{Headers, Offset, ProducerId};
use serde::Deserialize;
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Marks a copy of a last value that a change of the classes has made in format 5.
const MOVED_HEADER: &str = "$moved";

/// What deduplication knows. It is of no use now, because producers get other ids.
pub(crate) type Producers = (Vec<(u128, u64, u64)>, bool);
pub(crate) type EntryId = (u64, u64, u128, u64);

#[derive(Deserialize)]
pub(crate) struct Entry {
    producer: ProducerId,
    number: u64,
    topic: SmolStr,
    _ingress: i64,
    time_ms: u64,
    properties: Properties,
    #[serde(with = "serde_bytes")]
    body: Vec<u8>,
}

impl Entry {
    pub(crate) fn converted(self) -> Arc<multibeam_model::entry::Entry> {
        let Self { producer, number, topic, time_ms, properties, body, .. } = self;
        let body = body.into();
        Arc::new(multibeam_model::entry::Entry {
            producer,
            number,
            topic,
            time_ms,
            properties,
            body,
            ..Default::default()
        })
    }
}

/// A range of a partition, as a replica that catches up or a backup gets it.
#[derive(Deserialize)]
pub(crate) struct Chunk<const F: u8> {
    from: Offset,
    to: Offset,
    /// Each with its offset, and that of the message before it in its topic.
    retained: Vec<(Offset, Offset, Entry)>,
    emptied: Vec<(String, Offset)>,
    _starts: Added<F, Vec<(String, [u64; 7])>>,
    evicted_to: Offset,
    is_incomplete: Added<F, bool>,
    _producers: Producers,
    values: Vec<(Offset, Entry)>,
    kept_values: Option<Vec<u64>>,
    time_ms: u64,
    _last_entry: Added<F, Option<EntryId>>,
}

impl<const F: u8> Chunk<F> {
    pub(crate) fn converted(self) -> SnapshotChunk {
        let retain =
            |(offset, prev, entry): (_, _, Entry)| Retained { offset, prev, entry: entry.converted() };
        SnapshotChunk {
            from: self.from,
            to: self.to,
            retained: self.retained.into_iter().map(retain).collect(),
            emptied: self.emptied,
            evicted_to: self.evicted_to,
            is_incomplete: self.is_incomplete.0,
            values: self.values.into_iter().map(|(offset, value)| (offset, value.converted())).collect(),
            kept_values: self.kept_values,
            time_ms: self.time_ms,
            ..SnapshotChunk::default()
        }
    }
}

pub(crate) fn is_value_with_header(entry: &multibeam_model::entry::Entry, header: &str) -> bool {
    let mut headers = Headers::from_encoded(&entry.properties.headers).iter();
    entry.properties.is_last_value && headers.any(|(name, _)| name == header)
}

/// Turns the moved values of a partition into last values without a message, because they were delivered
/// before.
#[derive(Default)]
pub(crate) struct MovedValues {
    /// The predecessor of each hidden message, which the next message of its topic inherits.
    hidden: BTreeMap<Offset, Offset>,
    /// The last values that a backup begins with are those at this offset.
    values_at: Option<Offset>,
}

impl MovedValues {
    pub(crate) fn hide(&mut self, chunk: &mut SnapshotChunk, values_at: Offset) {
        let values_at = *self.values_at.get_or_insert(values_at);
        chunk.retained.retain_mut(|Retained { offset, prev, entry }| {
            *prev = self.hidden.remove(prev).unwrap_or(*prev);
            if !is_value_with_header(entry, MOVED_HEADER) {
                return true;
            }
            self.hidden.insert(*offset, *prev);
            chunk.values.extend((*offset > values_at).then(|| (*offset, Arc::clone(entry))));
            false
        });
        for (_, value) in chunk.values.iter_mut().filter(|(_, it)| is_value_with_header(it, MOVED_HEADER)) {
            let headers = &mut Arc::make_mut(value).properties.headers;
            let all = std::mem::take(headers);
            Headers::encode(
                Headers::from_encoded(&all).iter().filter(|(name, _)| *name != MOVED_HEADER),
                headers,
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moved_value_is_kept_without_its_message_and_leaves_no_hole() {
        let message = |offset, prev, headers: &[(&str, &str)]| {
            let mut entry = multibeam_model::entry::Entry::default();
            entry.properties.is_last_value = !headers.is_empty();
            Headers::encode(headers.iter().copied(), &mut entry.properties.headers);
            Retained { offset: Offset(offset), prev: Offset(prev), entry: Arc::new(entry) }
        };
        let moved = message(2, 1, &[("unit", "kg"), (MOVED_HEADER, "true")]);
        let retained = vec![message(1, 0, &[]), moved, message(3, 2, &[])];
        let mut chunk = SnapshotChunk { retained, ..SnapshotChunk::default() };
        MovedValues::default().hide(&mut chunk, Offset(0));
        let links: Vec<_> = chunk.retained.iter().map(|message| (message.prev.0, message.offset.0)).collect();
        assert_eq!(links, [(0, 1), (1, 3)]);
        assert_eq!(chunk.values, [(Offset(2), message(2, 1, &[("unit", "kg")]).entry)]);
    }
}
