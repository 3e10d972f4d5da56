//! Ids and counters on the wire, one newtype each.

use std::fmt;

/// Generation of a partition: grows when the partition lost its history. Starts at 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Generation(pub u64);

/// Index of a message in the log of its partition. Starts at 1; 0 means "before the first".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Offset(pub u64);

/// Position in a partition, ordered by generation, then offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Position {
    pub generation: Generation,
    pub offset: Offset,
}

impl Position {
    /// The position before that of a message, whose offset is at least 1.
    #[must_use]
    pub const fn previous(self) -> Self {
        Self { offset: Offset(self.offset.0 - 1), ..self }
    }

    /// The next position in the same generation.
    #[must_use]
    pub const fn next(self) -> Self {
        Self { offset: Offset(self.offset.0.saturating_add(1)), ..self }
    }

    #[must_use]
    pub const fn new(generation: u64, offset: u64) -> Self {
        Self { generation: Generation(generation), offset: Offset(offset) }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.generation.0, self.offset.0)
    }
}

/// Identity of a publisher for deduplication. The client draws it at random once and keeps it over
/// reconnects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct ProducerId(pub u128);

/// Id of a subscription, chosen by the client; unique within the session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubscriptionId(pub u32);

impl SubscriptionId {
    /// The system subscription, which a client gets without a SUBSCRIBE if its HELLO asks for it. Reserved.
    pub const SYSTEM: Self = Self(u32::MAX);
}

/// Id that a node assigns to one partition of a subscription, announced in SUBSCRIBED. Deliveries and gaps
/// carry it instead of the [`SubscriptionId`], so that a delivery can have the same bytes for all
/// subscribers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChannelId(pub u32);

/// Optional features, one bit each. HELLO offers, WELCOME confirms a subset. Unknown bits are ignored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Features(pub u64);

impl Features {
    pub const NONE: Self = Self(0);
    /// The node sends RECEIPTS.
    pub const RECEIPTS: Self = Self(1);
    /// Both sides may send compact headers after WELCOME.
    pub const COMPACT: Self = Self(2);
    /// WELCOME names other nodes.
    pub const NODES: Self = Self(4);
    /// HELLO contains a token. In WELCOME: the node has verified it.
    pub const TOKEN: Self = Self(8);
    /// Only in HELLO: the client follows a REJECT, at its retry-after time or to an address that it named.
    pub const RETURNING: Self = Self(16);
    /// A GAP may stand for later holes, and a page of history may continue in a later generation.
    pub const RANGES: Self = Self(32);

    /// All known features, with their names in documents and logs.
    pub const ALL: &[(Self, &str)] = &[
        (Self::RECEIPTS, "receipts"),
        (Self::COMPACT, "compact"),
        (Self::NODES, "nodes"),
        (Self::TOKEN, "token"),
        (Self::RETURNING, "returning"),
        (Self::RANGES, "ranges"),
    ];

    /// Whether all features of `other` are set.
    #[must_use]
    pub const fn has(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    /// Intersection.
    #[must_use]
    pub const fn both(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// Union.
    #[must_use]
    pub const fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

/// Sequence number of a frame within a session, in serial number arithmetic (RFC 1982, 32 bits).
///
/// The first sequenced frame has number 1. Compare with [`Seq::distance`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Seq(pub u32);

impl Seq {
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.wrapping_add(1))
    }

    #[must_use]
    pub const fn plus(self, n: u32) -> Self {
        Self(self.0.wrapping_add(n))
    }

    /// `later - self`; negative if `self` is ahead.
    #[must_use]
    pub const fn distance(self, later: Self) -> i32 {
        later.0.wrapping_sub(self.0).cast_signed()
    }
}

/// Unit of the header's window field: a power of two from 16 B to 32 KiB.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WindowUnit(u8);

impl WindowUnit {
    /// 16 bytes.
    pub const SMALLEST: Self = Self(4);
    /// 1 KiB, for windows up to 64 MiB.
    pub const DEFAULT: Self = Self(10);

    /// The unit of `2^log2` bytes, or `None` outside 4..=15.
    #[must_use]
    pub const fn from_log2(log2: u8) -> Option<Self> {
        if log2 >= 4 && log2 <= 15 { Some(Self(log2)) } else { None }
    }

    /// The unit whose logarithm is in a HELLO or WELCOME.
    #[must_use]
    pub const fn from_number(log2: u64) -> Option<Self> {
        if log2 <= 15 { Self::from_log2(log2 as u8) } else { None }
    }

    /// Base-two logarithm of the unit.
    #[must_use]
    pub const fn log2(self) -> u8 {
        self.0
    }

    /// Converts a window field to bytes.
    #[must_use]
    pub const fn bytes(self, window: u16) -> u32 {
        (window as u32) << self.0
    }

    /// Converts bytes to a window field, rounded down.
    #[must_use]
    pub const fn window(self, bytes: u32) -> u16 {
        let units = bytes >> self.0;
        if units > u16::MAX as u32 { u16::MAX } else { units as u16 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_numbers_wrap_around() {
        assert_eq!(Seq(u32::MAX).next(), Seq(0));
        assert_eq!(Seq(u32::MAX).distance(Seq(1)), 2);
        assert_eq!(Seq(1).distance(Seq(u32::MAX)), -2);
    }

    #[test]
    fn window_is_rounded_down() {
        for log2 in 4..=15 {
            let unit = WindowUnit::from_log2(log2).unwrap();
            for bytes in [0, 1, 15, 16, 1000, 65_535, 1 << 20, u32::MAX] {
                assert!(unit.bytes(unit.window(bytes)) <= bytes);
            }
        }
        assert_eq!(WindowUnit::from_log2(3), None);
        assert_eq!(WindowUnit::from_log2(16), None);
    }
}
