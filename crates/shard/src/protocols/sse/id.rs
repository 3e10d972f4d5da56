//! The id of an event is the cursor of its stream, so `Last-Event-ID` resumes the stream at any node.
//!
//! With more than one topic, or those of a token, the id lists `TAG@CURSOR` for each, separated by `;`. The
//! tag is a hash of the topic. A filter has the short form of a cursor. Partitions that do not fit are left
//! out, so they resume with their oldest messages: the client may then get messages twice, but loses none
//! without a gap.

use super::Stream;
use super::response::StreamError;
use multibeam_broker::http::put;
use multibeam_broker::subscription::outgoing::{CursorView, Outgoing};
use multibeam_broker::turn::work;
use multibeam_model::class::{self, ClassSet, stable_hash};
use multibeam_model::ids::SubIndex;
use multibeam_model::limits::EVENT_ID_BYTES_MAX;
use multibeam_wire::limits::TOKEN_TOPICS_MAX;
use multibeam_wire::{PartitionId, Position, SavedCursor, ShortCursor, SubscriptionId};

/// A stream with more cursors uses the relative variant of the short form.
const ABSOLUTE_CURSORS_MAX: usize = 128;

/// Kept free for each further topic: separator, tag, and one position in either form.
const TOPIC_BYTES: usize = 1 + 13 + 41;

const _: () = assert!(ShortCursor::ENTRY_BYTES_MAX <= 41);
const _: () = assert!(TOKEN_TOPICS_MAX * TOPIC_BYTES < EVENT_ID_BYTES_MAX / 2);

/// A hash of 48 bits, which is written as 12 hexadecimal digits.
fn tag(topic: &str) -> u64 {
    stable_hash(topic.as_bytes()) >> 16
}

/// The position to which the event that is being written moves a cursor.
#[derive(Clone, Copy)]
pub(super) struct Moved {
    pub(super) sub: SubIndex,
    pub(super) to: Position,
}

/// Writes the line with the id, unless no subscription has a position yet. A cursor moves only after its
/// event is written, so `moved` gives the position that it is going to have. It is `None` for an event that
/// moves no cursor.
pub(super) fn write(stream: &mut Stream, from: &mut Outgoing<'_>, moved: Option<Moved>, out: &mut Vec<u8>) {
    stream.is_id_owed = false;
    let start = out.len();
    if write_cursors(stream, from, moved, Parents::Included, out) == Fit::Partly
        && from.turn().config.classes.version() > 0
    {
        out.truncate(start);
        write_cursors(stream, from, moved, Parents::Omitted, out);
    }
    from.turn_mut().work += work::of_subscribers(from.client().cursor_slots());
}

/// Whether an id has the positions that children would inherit (G6).
#[derive(Clone, Copy, PartialEq, Eq)]
enum Parents {
    Included,
    /// A child that is left out may be behind its parent, and would skip messages if it resumed from there.
    Omitted,
}

/// How many of the cursors of a stream have fitted into its id.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fit {
    All,
    Partly,
}

fn write_cursors(
    stream: &Stream,
    from: &Outgoing<'_>,
    moved: Option<Moved>,
    parents: Parents,
    out: &mut Vec<u8>,
) -> Fit {
    let with_position = |cursor: CursorView<'_>| {
        let moved_to = moved.filter(|moved| moved.sub == cursor.sub).map(|moved| moved.to);
        let position = moved_to.or(cursor.position)?;
        let is_inheritable = || {
            let seal = from.turn().config.classes.last_seal(cursor.log.partition);
            cursor.log.filter && seal.is_some_and(|seal| position <= seal)
        };
        // The beginning of time stands for no position, and keeps the topic in the id.
        Some(if parents == Parents::Omitted && is_inheritable() { Position::default() } else { position })
    };
    let entry = |cursor| Some((cursor, with_position(cursor)?));
    let classes = &from.turn().config.classes;
    let is_large = from.client().cursor_slots() > ABSOLUTE_CURSORS_MAX;
    let form = if is_large { ShortCursor::relative } else { ShortCursor::default };
    if is_large && classes.version() > 0 {
        let mut entries: Vec<_> = from.cursors().filter_map(entry).collect();
        entries.sort_by_cached_key(|(cursor, _)| (cursor.subscription, rank(cursor.log.partition, classes)));
        return write_entries(stream, entries.into_iter(), form, out);
    }
    // The cursors of a subscription are consecutive, unless a split has added some.
    if from.cursors().is_sorted_by_key(|cursor| cursor.subscription) {
        return write_entries(stream, from.cursors().filter_map(entry), form, out);
    }
    let cursors = (0..stream.topics.into()).flat_map(|number| from.cursors_of(SubscriptionId(number)));
    write_entries(stream, cursors.filter_map(entry), form, out)
}

/// Orders partitions so that those with a common ancestor follow each other. They have begun with the same
/// generation and similar offsets, and their numbers are evenly spaced, so each takes few bytes.
fn rank(partition: class::PartitionId, classes: &ClassSet) -> impl Ord + use<> {
    (partition.class, classes.lineage(partition).last().map(|root| root.partition), partition.index)
}

/// Writes the line for these cursors and their positions, which are ordered by subscription.
fn write_entries<'a>(
    stream: &Stream,
    entries: impl Iterator<Item = (CursorView<'a>, Position)>,
    form: fn() -> ShortCursor,
    out: &mut Vec<u8>,
) -> Fit {
    let mut fit = Fit::All;
    let mut start = out.len();
    // The subscription whose cursors are being written.
    let mut current = None;
    let mut short = form();
    for (cursor, position) in entries {
        let later_topics = usize::from(stream.topics) - 1 - cursor.subscription.0 as usize;
        let is_full = out.len() - start + ShortCursor::ENTRY_BYTES_MAX + later_topics * TOPIC_BYTES
            > EVENT_ID_BYTES_MAX;
        let log = cursor.log;
        // The first cursor of each topic is always written, because space was kept for it.
        if current != Some(cursor.subscription) {
            if current.replace(cursor.subscription).is_none() {
                out.extend_from_slice(b"id: ");
                start = out.len();
            } else {
                out.push(b';');
            }
            if stream.is_tagged {
                put(out, format_args!("{:012x}@", tag(&log.text)));
            }
            short = form();
        } else if is_full {
            // The remaining partitions of this filter are left out.
            fit = Fit::Partly;
            if later_topics == 0 {
                break;
            }
            continue;
        }
        if log.filter {
            short.push(PartitionId(log.partition.number()), position, out);
        } else {
            put(out, format_args!("{position}"));
        }
    }
    if current.is_some() {
        out.push(b'\n');
    }
    fit
}

/// The cursor of a topic in an id, if it has one. `is_tagged` says whether the id is a list of `TAG@CURSOR`
/// or a single cursor. Fails if the id does not have that form.
pub(super) fn cursor_of(topic: &str, id: &str, is_tagged: bool) -> Result<Option<SavedCursor>, StreamError> {
    let mut text = Some(id);
    if is_tagged {
        let entries: Option<Vec<_>> = id.split(';').map(|entry| entry.split_once('@')).collect();
        let entries = entries.ok_or_else(|| {
            StreamError::malformed(
                "the last event id is invalid, or belongs to a stream with different topics; connect \
                 without it",
            )
        })?;
        let own = format!("{:012x}", tag(topic));
        text = entries.into_iter().find_map(|(tag, cursor)| (tag == own).then_some(cursor));
    }
    text.map(|text| text.parse().map_err(StreamError::malformed)).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_model::class::{Class, Pattern, catch_all};

    #[test]
    fn id_holds_all_children_of_a_class_that_has_grown_to_1024_partitions() {
        let classes = |partitions| {
            let pattern = Pattern::new("device.{id}.>").unwrap();
            vec![Class { pattern, partitions, ..catch_all() }, catch_all()]
        };
        let planned = ClassSet::complete(classes(16)).unwrap().replaced_by(classes(1024), &[]).unwrap();
        // The parents have neither their generations nor their offsets in common.
        let seal = |index: u64| Position::new((1 << 40) + index * 1_000_000, (index + 1) * 1_000_000_000);
        let parents = planned.plan().unwrap().parents().iter();
        let grown = planned.switched(parents.map(|parent| (*parent, seal(parent.index.into()))).collect());
        let mut children: Vec<_> = grown.partitions_of_filter("device.*.t").collect();
        assert_eq!(children.len(), 1024);
        children.sort_by_key(|child| rank(*child, &grown));
        for (spread, bytes_max) in [(1, 1500), (10_000, EVENT_ID_BYTES_MAX - ShortCursor::ENTRY_BYTES_MAX)] {
            let entries = children.iter().map(|child| {
                let seal = grown.parent_of(*child).unwrap().seal;
                let added = stable_hash(&child.index.to_le_bytes()) % spread;
                (PartitionId(child.number()), Position::new(seal.generation.0, seal.offset.0 + added))
            });
            let (mut short, mut id) = (ShortCursor::relative(), Vec::new());
            entries.clone().for_each(|(partition, position)| short.push(partition, position, &mut id));
            assert!(id.len() <= bytes_max, "{}", id.len());
            assert_eq!(String::from_utf8(id).unwrap().parse(), SavedCursor::of_filter(entries));
        }
    }
}
