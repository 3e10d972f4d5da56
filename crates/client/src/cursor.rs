//! Cursors: the position of a subscription, in a form that can be stored.
//!
//! ```text
//!  1:42                    topic: after offset 42 of generation 1
//!  0/3=1:42,0/4=1:7        filter: the same for each partition, as class/number=generation:offset
//! ```

use crate::ids::PartitionId;
use multibeam_wire::limits::PARTITIONS_MAX;
use multibeam_wire::{self as wire, Offset, Position};
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::SystemTime;

/// Where a subscription begins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Start {
    /// With the first message stored from now on.
    #[default]
    New,
    /// With the newest stored message, if there is one. A filter begins with the newest message of each topic that it matches.
    Last,
    /// With the oldest message that the cluster still has.
    First,
    /// With the [last value](crate::Publish::last_value) of each topic, and then with all messages stored from now on.
    ///
    /// The replay continues over reconnects, but a [`Cursor`] does not record it. A subscription that begins after a cursor from the
    /// middle of the replay gets the retained messages after it, and a gap for the others.
    Values,
    /// With the first message whose [time](crate::Message::time) is at or after this one, rounded down to milliseconds. A gap comes first
    /// if such messages may have been evicted.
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
/// The text form (`Display` and `FromStr`) has no white space, and at most 54 bytes for each partition. It contains everything
/// needed to resume, so an application can store it with its own data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cursor(Positions);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Positions {
    Topic(Position),
    /// 1 to [`PARTITIONS_MAX`] entries.
    Filter(BTreeMap<PartitionId, Position>),
}

/// Why a text or a list of positions is not a valid cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CursorError {
    /// The text is neither of the form `1:42` nor `0/3=1:42,0/4=1:7`.
    #[error("invalid cursor; expected the form 1:42 for a topic, or 0/3=1:42,0/4=1:7 for a filter")]
    Malformed,
    /// The cursor of a filter has no partition.
    #[error("the cursor of a filter needs at least one partition")]
    Empty,
    /// The cursor of a filter has more partitions than a filter can cover.
    #[error("the cursor of a filter has at most {PARTITIONS_MAX} partitions")]
    TooManyPartitions,
    /// A partition is listed more than once.
    #[error("duplicate partition {0} in the cursor")]
    DuplicatePartition(PartitionId),
}

impl Cursor {
    /// Creates the cursor of a topic.
    #[must_use]
    pub const fn of_topic(position: Position) -> Self {
        Self(Positions::Topic(position))
    }

    /// Creates the cursor of a filter.
    ///
    /// # Errors
    /// [`CursorError::Empty`], [`CursorError::TooManyPartitions`] or [`CursorError::DuplicatePartition`].
    pub fn of_filter(parts: impl IntoIterator<Item = (PartitionId, Position)>) -> Result<Self, CursorError> {
        let mut positions = BTreeMap::new();
        for (partition, position) in parts {
            if positions.insert(partition, position).is_some() {
                return Err(CursorError::DuplicatePartition(partition));
            }
            if positions.len() > PARTITIONS_MAX {
                return Err(CursorError::TooManyPartitions);
            }
        }
        if positions.is_empty() { Err(CursorError::Empty) } else { Ok(Self(Positions::Filter(positions))) }
    }

    /// The position of a topic; `None` for the cursor of a filter.
    #[must_use]
    pub const fn position(&self) -> Option<Position> {
        match &self.0 {
            Positions::Topic(position) => Some(*position),
            Positions::Filter(_) => None,
        }
    }

    /// The positions of a filter by partition; empty for the cursor of a topic.
    pub fn parts(&self) -> impl Iterator<Item = (PartitionId, Position)> + '_ {
        let positions = match &self.0 {
            Positions::Topic(_) => None,
            Positions::Filter(positions) => Some(positions),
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
        match &self.0 {
            Positions::Topic(position) => Some(*position),
            Positions::Filter(positions) => positions.get(&partition).copied(),
        }
    }

    /// Moves forward in one partition.
    pub(crate) fn advance(&mut self, partition: PartitionId, to: Position) {
        let position = match &mut self.0 {
            Positions::Topic(position) => position,
            Positions::Filter(positions) => positions.entry(partition).or_insert(to),
        };
        assert!(*position <= to, "cursor moved backwards from {position} to {to}");
        *position = to;
    }

    /// Removes the partitions of a filter for which `keep` returns false. If none would remain, it removes nothing and
    /// returns false.
    pub(crate) fn retain(&mut self, keep: impl Fn(PartitionId) -> bool) -> bool {
        let Positions::Filter(positions) = &mut self.0 else { return true };
        let has_kept = positions.keys().any(|&partition| keep(partition));
        if has_kept {
            positions.retain(|&partition, _| keep(partition));
        }
        has_kept
    }

    /// Whether no position is after that of `other` in the same partition.
    pub(crate) fn is_within(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (Positions::Topic(own), Positions::Topic(other)) => own <= other,
            (Positions::Filter(own), Positions::Filter(other)) => own
                .iter()
                .all(|(partition, position)| other.get(partition).is_none_or(|other| position <= other)),
            (Positions::Topic(_), Positions::Filter(_)) | (Positions::Filter(_), Positions::Topic(_)) => {
                false
            }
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
        match &self.0 {
            Positions::Topic(position) => position.fmt(f),
            Positions::Filter(positions) => {
                positions.iter().enumerate().try_for_each(|(at, (partition, position))| {
                    let comma = if at > 0 { "," } else { "" };
                    write!(f, "{comma}{partition}={position}")
                })
            }
        }
    }
}

impl FromStr for Cursor {
    type Err = CursorError;

    fn from_str(text: &str) -> Result<Self, CursorError> {
        if !text.contains('=') {
            return position(text).map(Self::of_topic).ok_or(CursorError::Malformed);
        }
        let part = |part: &str| {
            let (partition_text, position_text) = part.split_once('=')?;
            Some((partition(partition_text)?, position(position_text)?))
        };
        let parts: Option<Vec<_>> = text.split(',').map(part).collect();
        Self::of_filter(parts.ok_or(CursorError::Malformed)?)
    }
}

fn position(text: &str) -> Option<Position> {
    let (generation, offset) = text.split_once(':')?;
    Some(Position { generation: wire::Generation(number(generation)?), offset: Offset(number(offset)?) })
}

fn partition(text: &str) -> Option<PartitionId> {
    let (class, index) = text.split_once('/')?;
    let (class, index) = (u16::try_from(number(class)?).ok()?, u16::try_from(number(index)?).ok()?);
    Some(PartitionId(u32::from(class) << 16 | u32::from(index)))
}

/// Accepts digits only, without a sign.
fn number(text: &str) -> Option<u64> {
    if text.bytes().all(|byte| byte.is_ascii_digit()) { text.parse().ok() } else { None }
}
