//! Divides a snapshot chunk of a parent into the pieces of its children.
//!
//! Every child gets every chunk, even if its piece is empty. It needs the range of offsets, the losses, and
//! the list of the values that still exist. Without that list, a value that was deleted during the copy would
//! return.

use crate::commands::pieces::Piece;
use multibeam_model::class::{ClassId, Destination, PartitionId};
use multibeam_model::replica_message::{SnapshotChunk, StoredNumber};
use multibeam_wire::Offset;
use std::mem::take;

/// The result of [`divide`].
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Divided {
    /// One for each child, in the order of the children.
    pub(super) pieces: Vec<Piece>,
    /// The sequence numbers that every child needs, sorted by offset.
    pub(super) common_numbers: Vec<StoredNumber>,
}

/// The chunk has a message or a value of a topic that moves to this set, which begins empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NotEmpty(pub(super) ClassId);

/// Takes all that belongs to a topic out of a chunk, and its sequence numbers. `children` is sorted. What is
/// not for one of them is dropped.
pub(super) fn divide(
    chunk: &mut SnapshotChunk,
    children: &[PartitionId],
    destination: impl Fn(&str) -> Destination,
) -> Result<Divided, NotEmpty> {
    let child_of = |topic: &str| match destination(topic) {
        Destination::Child(child) => Ok(children.binary_search(&child).ok()),
        Destination::Stays | Destination::Discarded => Ok(None),
        Destination::MustBeEmpty(set) => Err(NotEmpty(set)),
    };
    let mut pieces = vec![Piece::default(); children.len()];
    // The offsets whose topics are known, each with the index of its child if it has one.
    let mut known: Vec<(Offset, Option<usize>)> = Vec::new();
    for message in take(&mut chunk.retained) {
        let child = child_of(&message.entry.topic)?;
        known.push((message.offset, child));
        if let Some(child) = child {
            if chunk.owed.binary_search(&message.offset).is_ok() {
                pieces[child].owed.push(message.offset);
            }
            pieces[child].retained.push(message);
        }
    }
    for (offset, value) in take(&mut chunk.values) {
        let child = child_of(&value.topic)?;
        known.push((offset, child));
        if let Some(child) = child {
            pieces[child].values.push((offset, value));
        }
    }
    // A topic that has only lost messages has nothing stored, so it may move to a set that begins empty.
    for start in take(&mut chunk.starts) {
        if let Ok(Some(child)) = child_of(&start.topic) {
            pieces[child].starts.push(start);
        }
    }
    for (topic, to) in take(&mut chunk.emptied) {
        if let Ok(Some(child)) = child_of(&topic) {
            pieces[child].emptied.push((topic, to));
        }
    }

    known.sort_unstable();
    let mut common_numbers = Vec::new();
    for stored in take(&mut chunk.numbers) {
        match known.binary_search_by_key(&stored.offset, |(offset, _)| *offset) {
            // The numbers before this one are forgotten, and their topics with them. A child that lacked this
            // boundary would take their retries for new messages (G8).
            Ok(_) if stored.follows_dropped => common_numbers.push(stored),
            Ok(at) => {
                if let (_, Some(child)) = known[at] {
                    pieces[child].numbers.push(stored);
                }
            }
            Err(_) => common_numbers.push(stored),
        }
    }
    Ok(Divided { pieces, common_numbers })
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_model::entry::Entry;
    use multibeam_model::replica_message::Retained;
    use std::sync::Arc;

    const CHILDREN: [PartitionId; 2] =
        [PartitionId { class: ClassId(5), index: 0 }, PartitionId { class: ClassId(5), index: 1 }];

    fn destination(topic: &str) -> Destination {
        match topic {
            "first" => Destination::Child(CHILDREN[0]),
            "second" => Destination::Child(CHILDREN[1]),
            "foreign" => Destination::Child(PartitionId { class: ClassId(5), index: 2 }),
            "merged" => Destination::MustBeEmpty(ClassId(6)),
            _ => Destination::Stays,
        }
    }

    fn entry(topic: &str) -> Arc<Entry> {
        Arc::new(Entry { topic: topic.into(), ..Entry::default() })
    }

    fn chunk_of(messages: &[(u64, &str)]) -> SnapshotChunk {
        let retained = |(offset, topic): &(u64, &str)| Retained {
            offset: Offset(*offset),
            prev: Offset(0),
            entry: entry(topic),
        };
        SnapshotChunk { retained: messages.iter().map(retained).collect(), ..SnapshotChunk::default() }
    }

    fn offsets(numbers: &[StoredNumber]) -> Vec<u64> {
        numbers.iter().map(|stored| stored.offset.0).collect()
    }

    #[test]
    fn sequence_number_goes_with_its_message_or_else_to_every_child() {
        let mut chunk = chunk_of(&[(1, "first"), (2, "first"), (3, "stays"), (5, "second"), (7, "foreign")]);
        chunk.values.push((Offset(6), entry("second")));
        let number = |offset| StoredNumber {
            offset: Offset(offset),
            follows_dropped: offset == 1,
            ..StoredNumber::default()
        };
        chunk.numbers = (1..=7).map(number).collect();

        let divided = divide(&mut chunk, &CHILDREN, destination).unwrap();
        assert_eq!(offsets(&divided.pieces[0].numbers), [2]);
        assert_eq!(offsets(&divided.pieces[1].numbers), [5, 6]);
        assert_eq!(offsets(&divided.common_numbers), [1, 4]);
        assert_eq!(divided.pieces.iter().map(|piece| piece.retained.len()).collect::<Vec<_>>(), [2, 1]);
    }

    #[test]
    fn topic_that_must_be_empty_may_have_losses_but_no_message_or_value() {
        let result = |mut chunk| divide(&mut chunk, &CHILDREN, destination).map(|_| ());
        let emptied = vec![("merged".to_owned(), Offset(1))];
        assert_eq!(result(SnapshotChunk { emptied, ..SnapshotChunk::default() }), Ok(()));
        assert_eq!(result(chunk_of(&[(1, "merged")])), Err(NotEmpty(ClassId(6))));
        let values = vec![(Offset(1), entry("merged"))];
        assert_eq!(result(SnapshotChunk { values, ..SnapshotChunk::default() }), Err(NotEmpty(ClassId(6))));
    }
}
