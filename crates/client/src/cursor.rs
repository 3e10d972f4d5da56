//! Cursors: the position of a subscription, in a form that can be stored.
//!
//! ```text
//!  1:42                    topic: after offset 42 of generation 1
//!  0/3=1:42,0/4=1:7        filter: the same for each partition, as class/number=generation:offset
//! ```

use crate::ids::PartitionId;
use multibeam_wire::{CursorError, Position, SavedCursor};
use std::fmt;
use std::str::FromStr;
use std::time::SystemTime;

/// Where a subscription begins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Start {
    /// With the first message stored from now on.
    #[default]
    New,
    /// With the newest stored message, if there is one. A filter begins with the newest message of each topic
    /// that it matches.
    Last,
    /// With the oldest message that the cluster still has.
    First,
    /// With the [last value](crate::Publish::last_value) of each topic, and then with all messages stored
    /// from now on.
    ///
    /// The replay continues over reconnects, but a [`Cursor`] does not record it. A subscription that begins
    /// after a cursor from the middle of the replay gets the retained messages after it, and a gap for the
    /// others.
    Values,
    /// With the first message whose [time](crate::Message::time) is at or after this one, rounded down to
    /// milliseconds. A gap comes first if such messages may have been evicted.
    Since(SystemTime),
    /// After a cursor of the same topic or filter.
    After(Cursor),
}

impl From<Cursor> for Start {
    fn from(cursor: Cursor) -> Self {
        Self::After(cursor)
    }
}

impl From<Position> for Start {
    fn from(position: Position) -> Self {
        Self::After(Cursor::of_topic(position))
    }
}

/// Position of a subscription: one position for a topic, one for each partition of a filter.
///
/// The text form (`Display` and `FromStr`) has no white space, and at most 54 bytes for each partition. It
/// contains everything needed to resume, so an application can store it with its own data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cursor {
    saved: SavedCursor,
}

impl Cursor {
    /// Creates the cursor of a topic.
    #[must_use]
    pub const fn of_topic(position: Position) -> Self {
        Self { saved: SavedCursor::Topic(position) }
    }

    /// Creates the cursor of a filter.
    ///
    /// # Errors
    /// [`CursorError::Empty`], [`CursorError::TooManyPartitions`] or [`CursorError::DuplicatePartition`].
    pub fn of_filter(parts: impl IntoIterator<Item = (PartitionId, Position)>) -> Result<Self, CursorError> {
        SavedCursor::of_filter(parts).map(|saved| Self { saved })
    }

    /// The position of a topic; `None` for the cursor of a filter.
    #[must_use]
    pub const fn position(&self) -> Option<Position> {
        match &self.saved {
            SavedCursor::Topic(position) => Some(*position),
            SavedCursor::Filter(_) => None,
        }
    }

    /// The positions of a filter by partition; empty for the cursor of a topic.
    pub fn parts(&self) -> impl Iterator<Item = (PartitionId, Position)> + '_ {
        let positions = match &self.saved {
            SavedCursor::Topic(_) => None,
            SavedCursor::Filter(positions) => Some(positions),
        };
        positions.into_iter().flatten().map(|(&partition, &position)| (partition, position))
    }

    /// All positions; that of a topic is listed with partition 0.
    pub(crate) fn positions(&self) -> impl Iterator<Item = (PartitionId, Position)> + '_ {
        self.position().map(|position| (PartitionId::default(), position)).into_iter().chain(self.parts())
    }

    /// The cursor of a topic or filter at these positions; `None` if there are none.
    pub(crate) fn of_positions(
        has_one_partition: bool,
        mut positions: impl Iterator<Item = (PartitionId, Position)>,
    ) -> Option<Self> {
        if has_one_partition {
            positions.next().map(|(_, position)| Self::of_topic(position))
        } else {
            Self::of_filter(positions).ok()
        }
    }

    /// The position in `partition`. A topic has only one partition, so its position is returned for any.
    pub(crate) fn position_in(&self, partition: PartitionId) -> Option<Position> {
        match &self.saved {
            SavedCursor::Topic(position) => Some(*position),
            SavedCursor::Filter(positions) => positions.get(&partition).copied(),
        }
    }

    /// Moves forward in one partition.
    pub(crate) fn advance(&mut self, partition: PartitionId, to: Position) {
        let position = match &mut self.saved {
            SavedCursor::Topic(position) => position,
            SavedCursor::Filter(positions) => positions.entry(partition).or_insert(to),
        };
        assert!(*position <= to, "cursor moved backwards from {position} to {to}");
        *position = to;
    }

    /// Removes the partitions of a filter for which `keep` returns false. If none would remain, it removes
    /// nothing and returns false.
    pub(crate) fn retain(&mut self, keep: impl Fn(PartitionId) -> bool) -> bool {
        let SavedCursor::Filter(positions) = &mut self.saved else { return true };
        let has_kept = positions.keys().any(|&partition| keep(partition));
        if has_kept {
            positions.retain(|&partition, _| keep(partition));
        }
        has_kept
    }

    /// Whether no position is after that of `other` in the same partition.
    pub(crate) fn is_within(&self, other: &Self) -> bool {
        match (&self.saved, &other.saved) {
            (SavedCursor::Topic(own), SavedCursor::Topic(other)) => own <= other,
            (SavedCursor::Filter(own), SavedCursor::Filter(other)) => own
                .iter()
                .all(|(partition, position)| other.get(partition).is_none_or(|other| position <= other)),
            (SavedCursor::Topic(_), SavedCursor::Filter(_))
            | (SavedCursor::Filter(_), SavedCursor::Topic(_)) => false,
        }
    }
}

impl From<Position> for Cursor {
    fn from(position: Position) -> Self {
        Self::of_topic(position)
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.saved.fmt(f)
    }
}

impl FromStr for Cursor {
    type Err = CursorError;

    fn from_str(text: &str) -> Result<Self, CursorError> {
        text.parse().map(|saved| Self { saved })
    }
}
