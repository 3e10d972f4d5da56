//! [`SavedCursor`]: the position of a subscription as text, which SDKs store and the HTTP API passes on.
//!
//! ```text
//!  1:42                    topic: after offset 42 of generation 1
//!  0/3=1:42,0/4=1:7        filter: the same for each partition, as class/number=generation:offset
//!  ~1CGCO                  the same in the short form, see `ShortCursor`
//! ```

use crate::ids::{Generation, Offset, Position};
use crate::limits::{LANE_SHIFT, PARTITIONS_MAX};
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

/// The digits of the short form. Each has five bits of a number, lowest first, and one bit that says whether
/// more follow.
const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

/// Identifies a partition of the cluster: topic class in the upper 16 bits, partition number within the class
/// in the lower 16.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PartitionId(pub u32);

impl PartitionId {
    /// Splits the number of a part of a consumer group into its partition and its lane.
    #[must_use]
    pub const fn split_lane(self) -> (Self, u8) {
        let lane = (self.0 & 0xFFFF) >> LANE_SHIFT;
        (Self(self.0 ^ lane << LANE_SHIFT), lane as u8)
    }
}

impl fmt::Display for PartitionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.0 >> 16, self.0 & 0xFFFF)
    }
}

/// Position of a subscription. `Display` and `FromStr` convert it to and from text without white space.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum SavedCursor {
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

impl SavedCursor {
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
        if positions.is_empty() { Err(CursorError::Empty) } else { Ok(Self::Filter(positions)) }
    }
}

impl fmt::Display for SavedCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Topic(position) => position.fmt(f),
            Self::Filter(positions) => {
                positions.iter().enumerate().try_for_each(|(at, (partition, position))| {
                    let comma = if at > 0 { "," } else { "" };
                    write!(f, "{comma}{partition}={position}")
                })
            }
        }
    }
}

impl FromStr for SavedCursor {
    type Err = CursorError;

    fn from_str(text: &str) -> Result<Self, CursorError> {
        if let Some(digits) = text.strip_prefix('~') {
            return Self::of_filter(ShortCursor::read(digits).ok_or(CursorError::Malformed)?);
        }
        if !text.contains('=') {
            return position(text).map(Self::Topic).ok_or(CursorError::Malformed);
        }
        let part = |part: &str| {
            let (partition_text, position_text) = part.split_once('=')?;
            Some((partition(partition_text)?, position(position_text)?))
        };
        let parts: Option<Vec<_>> = text.split(',').take(PARTITIONS_MAX + 1).map(part).collect();
        Self::of_filter(parts.ok_or(CursorError::Malformed)?)
    }
}

/// Writes the cursor of a filter in its short form, one partition after the other. Most partitions take 1 to
/// 6 bytes.
///
/// After `~`, each partition has a number: twice its offset, plus one if two more numbers follow. These say
/// how far its partition is from the one after the previous entry, and its generation from that of the
/// previous entry. Both are zigzag-encoded.
///
/// The [relative](ShortCursor::relative) variant begins with `~~`. It has the zigzag-encoded difference from
/// the previous offset in place of an offset. It also expects the next partition at the same distance as that
/// between the previous two.
#[derive(Debug, Default)]
pub struct ShortCursor {
    /// What the next entry has, unless it says otherwise.
    partition: u32,
    generation: u64,
    /// The previous entry, which only the relative variant uses.
    previous: (u32, Offset),
    is_relative: bool,
    has_begun: bool,
}

impl ShortCursor {
    /// The longest text that [`ShortCursor::push`] appends.
    pub const ENTRY_BYTES_MAX: usize = 2 + 13 + 7 + 13;

    /// The variant for many partitions. It is shorter if consecutive entries have similar offsets.
    #[must_use]
    pub fn relative() -> Self {
        Self { is_relative: true, ..Self::default() }
    }

    /// Appends the position in one more partition.
    pub fn push(&mut self, partition: PartitionId, position: Position, out: &mut Vec<u8>) {
        if !std::mem::replace(&mut self.has_begun, true) {
            out.extend_from_slice(if self.is_relative { b"~~" } else { b"~" });
        }
        let steps = [
            i64::from(partition.0) - i64::from(self.partition),
            position.generation.0.wrapping_sub(self.generation).cast_signed(),
        ];
        let has_steps = steps != [0, 0];
        let mut offset = position.offset.0;
        if self.is_relative {
            offset = zigzag(offset.wrapping_sub(self.previous.1.0).cast_signed());
        }
        put_digits(u128::from(offset) << 1 | u128::from(has_steps), out);
        for step in steps.into_iter().filter(|_| has_steps) {
            put_digits(zigzag(step).into(), out);
        }
        self.pass(partition, position);
    }

    /// Derives from an entry what is expected of the next one.
    const fn pass(&mut self, partition: PartitionId, position: Position) {
        let distance = if self.is_relative { partition.0.wrapping_sub(self.previous.0) } else { 1 };
        self.partition = partition.0.wrapping_add(distance);
        self.generation = position.generation.0;
        self.previous = (partition.0, position.offset);
    }

    fn read(text: &str) -> Option<Vec<(PartitionId, Position)>> {
        let (mut next, mut digits) = match text.strip_prefix('~') {
            Some(rest) => (Self::relative(), rest.as_bytes()),
            None => (Self::default(), text.as_bytes()),
        };
        let mut parts = Vec::new();
        while !digits.is_empty() && parts.len() <= PARTITIONS_MAX {
            let first = take_digits(&mut digits)?;
            if first & 1 == 1 {
                let mut step = || u64::try_from(take_digits(&mut digits)?).ok().map(from_zigzag);
                next.partition = i64::from(next.partition).checked_add(step()?)?.try_into().ok()?;
                next.generation = next.generation.wrapping_add_signed(step()?);
            }
            let mut offset = u64::try_from(first >> 1).ok()?;
            if next.is_relative {
                offset = next.previous.1.0.wrapping_add_signed(from_zigzag(offset));
            }
            let (partition, position) = (PartitionId(next.partition), Position::new(next.generation, offset));
            parts.push((partition, position));
            next.pass(partition, position);
        }
        Some(parts)
    }
}

const fn zigzag(number: i64) -> u64 {
    (number << 1 ^ number >> 63).cast_unsigned()
}

const fn from_zigzag(number: u64) -> i64 {
    (number >> 1).cast_signed() ^ -(number & 1).cast_signed()
}

fn put_digits(mut number: u128, out: &mut Vec<u8>) {
    while number >= 32 {
        out.push(DIGITS[32 + (number % 32) as usize]);
        number /= 32;
    }
    out.push(DIGITS[number as usize]);
}

/// Reads a number of up to 65 bits.
fn take_digits(digits: &mut &[u8]) -> Option<u128> {
    let mut number = 0;
    for shift in (0..65).step_by(5) {
        let digit = digits.split_off_first()?;
        let value = DIGITS.iter().position(|candidate| candidate == digit)? as u128;
        number |= (value % 32) << shift;
        if value < 32 {
            return Some(number);
        }
    }
    None
}

fn position(text: &str) -> Option<Position> {
    let (generation, offset) = text.split_once(':')?;
    Some(Position { generation: Generation(number(generation)?), offset: Offset(number(offset)?) })
}

fn partition(text: &str) -> Option<PartitionId> {
    let (class, index) = text.split_once('/')?;
    let class = u16::try_from(number(class)?).ok()?;
    let index = u16::try_from(number(index)?).ok()?;
    Some(PartitionId(u32::from(class) << 16 | u32::from(index)))
}

/// Accepts digits only, without a sign.
fn number(text: &str) -> Option<u64> {
    if text.bytes().all(|byte| byte.is_ascii_digit()) { text.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn short(mut cursor: ShortCursor, parts: &BTreeMap<PartitionId, Position>) -> String {
        let mut text = Vec::new();
        for (partition, position) in parts {
            let before = text.len();
            cursor.push(*partition, *position, &mut text);
            assert!(text.len() - before <= ShortCursor::ENTRY_BYTES_MAX);
        }
        String::from_utf8(text).unwrap()
    }

    #[test]
    fn both_forms_of_the_example_are_the_same_cursor() {
        assert_eq!("~1CGCO".parse::<SavedCursor>().unwrap().to_string(), "0/3=1:42,0/4=1:7");
    }

    proptest! {
        #[test]
        fn short_form_is_read_as_it_was_written(
            parts in proptest::collection::btree_map(
                prop_oneof![0u32..8, any::<u32>(), Just(u32::MAX)].prop_map(PartitionId),
                (prop_oneof![0u64..2, any::<u64>()], any::<u64>())
                    .prop_map(|(generation, offset)| Position::new(generation, offset)),
                1..8,
            ),
        ) {
            for cursor in [ShortCursor::default(), ShortCursor::relative()] {
                prop_assert_eq!(short(cursor, &parts).parse(), Ok(SavedCursor::Filter(parts.clone())));
            }
        }

        #[test]
        fn any_short_text_is_read_without_a_panic(text in "~~?[A-Za-z0-9_-]{0,60}") {
            let _ = text.parse::<SavedCursor>();
        }
    }
}
