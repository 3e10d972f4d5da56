//! SUBSCRIBE, CURSORS, SUBSCRIBED, PARTS, GAP and PROGRESS: subscriptions, and the positions in them that
//! have no message.

use super::{position, put_position, subscription_id};
use crate::codec::{Reader, Sink, Unreadable};
use crate::ids::{ChannelId, Offset, Position, SubscriptionId};
use crate::limits::{GROUP_BYTES_MAX, PARTS_MAX, RECENT_MAX, TOPIC_BYTES_MAX};
use crate::list::{Item, List};
use crate::rejection::Fault;

const START_NEW: u64 = 0;
const START_LAST: u64 = 1;
const START_AFTER: u64 = 2;
const START_FIRST: u64 = 3;
const START_AFTER_EACH: u64 = 4;
const START_GROUP: u64 = 5;
const START_REPLAY: u64 = 6;
const START_UNORDERED_GROUP: u64 = 7;
/// A flag that is added to any of these.
const START_NO_PRESENCE: u64 = 16;
const REPLAY_VALUES: u64 = 0;
const REPLAY_SINCE: u64 = 1;
const REPLAY_RECENT: u64 = 2;
const PART_GAP: u64 = 1;
const PART_WAITS: u64 = 2;

const NOT_IN_ORDER: Fault = Fault::Rule("must be sorted by partition, each partition once");

/// Where a subscription starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start<'a> {
    /// With the next message stored.
    New,
    /// With the last stored message, if there is one. A filter starts with the last message of each topic.
    Last,
    /// With the oldest retained message.
    First,
    /// Topics only: with the first message after this position.
    After(Position),
    /// Filters only: in each partition with the first message after its cursor. A partition without a cursor
    /// starts with the oldest retained message, preceded by a GAP if older ones were evicted.
    AfterEach(Cursors<'a>),
    /// As a member of the consumer group of this name: in the lanes that the group assigns, after its
    /// progress.
    Group(&'a str),
    /// As [`Start::Group`], for a group that also spreads the messages of one topic over its members, and
    /// keeps no order.
    UnorderedGroup(&'a str),
    /// With some of the stored messages, and then with all later ones. In a partition that has a cursor, the
    /// subscription resumes after it, and the replay applies up to [`Cursor::replay_to`]. A topic has at most
    /// one cursor, whose partition is ignored.
    Replay(Replay, Cursors<'a>),
}

/// The stored messages that a subscription begins with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replay {
    /// The last value of each topic.
    Values,
    /// The messages from this time on, in milliseconds since 1970.
    Since(u64),
    /// This many of the newest messages of each partition, 1 to [`RECENT_MAX`].
    Recent(u32),
}

impl Replay {
    fn put<S: Sink>(self, sink: &mut S) {
        match self {
            Self::Values => sink.varint(REPLAY_VALUES),
            Self::Since(time_ms) => {
                sink.varint(REPLAY_SINCE);
                sink.varint(time_ms);
            }
            Self::Recent(count) => {
                assert!((1..=RECENT_MAX).contains(&count), "a replay of {count} messages");
                sink.varint(REPLAY_RECENT);
                sink.varint(count.into());
            }
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, Unreadable> {
        match reader.choice("replay", |number| (number <= REPLAY_RECENT).then_some(number))? {
            REPLAY_VALUES => Ok(Self::Values),
            REPLAY_SINCE => reader.varint("time").map(Self::Since),
            _ => match reader.length("count", RECENT_MAX as usize)? {
                0 => Err(reader.reject_value("count", 0, Fault::Rule("must be at least 1"))),
                count => Ok(Self::Recent(count as u32)),
            },
        }
    }
}

/// Position of a client in one partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Cursor {
    /// Number of the partition, as in SUBSCRIBED.
    pub partition: u32,
    /// Last position that the client has handled.
    pub position: Position,
    /// For [`Start::Replay`]: the last offset of the replay in this partition, which is below `u64::MAX`.
    /// `None` if the replay is over.
    pub replay_to: Option<Offset>,
}

impl Item<'_> for Cursor {
    fn put<S: Sink>(&self, sink: &mut S) {
        sink.varint(self.partition.into());
        put_position(sink, self.position);
        sink.varint(self.replay_to.map_or(0, |to| to.0.saturating_add(1)));
    }

    fn read(reader: &mut Reader<'_>, _: &'static str) -> Result<Self, Unreadable> {
        Ok(Self {
            partition: reader.varint_u32("partition")?,
            position: position(reader, "position")?,
            replay_to: reader.varint("replay_to")?.checked_sub(1).map(Offset),
        })
    }
}

/// Cursor of a filter: one position per partition, ordered by partition number, at most [`PARTS_MAX`] in one
/// frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cursors<'a> {
    list: List<'a, Cursor>,
}

impl<'a> Cursors<'a> {
    #[must_use]
    pub const fn new(cursors: &'a [Cursor]) -> Self {
        Self { list: List::Listed(cursors) }
    }

    pub fn iter(&self) -> impl Iterator<Item = Cursor> + Clone + 'a {
        self.list.iter()
    }

    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        assert!(self.are_in_order(), "cursors out of order: {self:?}");
        self.list.put(sink, PARTS_MAX);
    }

    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        let at = reader.offset();
        let cursors = Self { list: List::read(reader, "cursors", PARTS_MAX)? };
        if cursors.are_in_order() { Ok(cursors) } else { Err(reader.reject("cursors", at, NOT_IN_ORDER)) }
    }

    fn are_in_order(&self) -> bool {
        self.iter().map(|cursor| cursor.partition).is_sorted_by(|a, b| a < b)
    }
}

/// SUBSCRIBE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subscribe<'a> {
    /// Chosen by the client; must not be in use in this session.
    pub subscription: SubscriptionId,
    /// Topic name or filter. Not validated.
    pub topic: &'a str,
    pub start: Start<'a>,
    /// Whether a subscription to a single topic makes its user present there.
    pub presence: bool,
}

impl<'a> Subscribe<'a> {
    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        sink.varint(u64::from(self.subscription.0));
        sink.str(self.topic, TOPIC_BYTES_MAX);
        let flags = if self.presence { 0 } else { START_NO_PRESENCE };
        match self.start {
            Start::New => sink.varint(START_NEW | flags),
            Start::Last => sink.varint(START_LAST | flags),
            Start::First => sink.varint(START_FIRST | flags),
            Start::After(position) => {
                sink.varint(START_AFTER | flags);
                put_position(sink, position);
            }
            Start::AfterEach(cursors) => {
                sink.varint(START_AFTER_EACH | flags);
                cursors.put(sink);
            }
            Start::Group(name) => {
                sink.varint(START_GROUP | flags);
                sink.str(name, GROUP_BYTES_MAX);
            }
            Start::UnorderedGroup(name) => {
                sink.varint(START_UNORDERED_GROUP | flags);
                sink.str(name, GROUP_BYTES_MAX);
            }
            Start::Replay(replay, cursors) => {
                sink.varint(START_REPLAY | flags);
                replay.put(sink);
                cursors.put(sink);
            }
        }
    }

    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        let subscription = subscription_id(reader)?;
        let topic = reader.str("topic", TOPIC_BYTES_MAX)?;
        let is_known = |number: &u64| number & !START_NO_PRESENCE <= START_UNORDERED_GROUP;
        let number = reader.choice("start", |number| Some(number).filter(is_known))?;
        let start = match number & !START_NO_PRESENCE {
            START_NEW => Start::New,
            START_LAST => Start::Last,
            START_FIRST => Start::First,
            START_AFTER => Start::After(position(reader, "position")?),
            START_AFTER_EACH => Start::AfterEach(Cursors::decode(reader)?),
            START_GROUP => Start::Group(reader.str("group", GROUP_BYTES_MAX)?),
            START_UNORDERED_GROUP => Start::UnorderedGroup(reader.str("group", GROUP_BYTES_MAX)?),
            _ => Start::Replay(Replay::decode(reader)?, Cursors::decode(reader)?),
        };
        Ok(Self { subscription, topic, start, presence: number & START_NO_PRESENCE == 0 })
    }
}

/// SUBSCRIBED.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subscribed<'a> {
    /// As in SUBSCRIBE; [`SubscriptionId::SYSTEM`] for the system subscription.
    pub subscription: SubscriptionId,
    /// One part for a topic, one per partition for a filter; for a member of a group, the lanes that it has
    /// now.
    pub parts: Parts<'a>,
}

impl<'a> Subscribed<'a> {
    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        sink.varint(u64::from(self.subscription.0));
        self.parts.put(sink);
    }

    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        Ok(Self { subscription: subscription_id(reader)?, parts: Parts::decode(reader)? })
    }
}

/// Start of a subscription in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    /// Names this part in deliveries and gaps from now on.
    pub channel: ChannelId,
    /// Number of the partition, used in cursors: class in the upper 16 bits, index in the lower 10. For a
    /// member of a group, the bits between them are the lane.
    pub partition: u32,
    /// Deliveries start after this position.
    pub from: Position,
    /// Last message when the frame was sent: up to here messages are replayed, later ones are live.
    pub head: Position,
    /// Number of messages to replay. Some may be evicted before they are sent; a GAP reports them. It is 0
    /// for a filter, which finds its messages only as it reads them.
    pub count: u64,
    /// Whether a GAP follows, because messages after the requested cursor are gone. A filter may get one
    /// without this flag.
    pub gap: bool,
    /// The node cannot reach the partition. Its deliveries begin after another SUBSCRIBED with their
    /// positions; those here are 0.
    pub waits: bool,
}

impl Item<'_> for Part {
    fn put<S: Sink>(&self, sink: &mut S) {
        sink.varint(self.channel.0.into());
        sink.varint(self.partition.into());
        let gap = if self.gap { PART_GAP } else { 0 };
        sink.varint(gap | if self.waits { PART_WAITS } else { 0 });
        put_position(sink, self.from);
        put_position(sink, self.head);
        sink.varint(self.count);
    }

    fn read(reader: &mut Reader<'_>, _: &'static str) -> Result<Self, Unreadable> {
        let channel = ChannelId(reader.varint_u32("channel")?);
        let partition = reader.varint_u32("partition")?;
        let flags = reader.flags(PART_GAP | PART_WAITS)?;
        let gap = flags & PART_GAP != 0;
        let waits = flags & PART_WAITS != 0;
        let from = position(reader, "from")?;
        let head = position(reader, "head")?;
        Ok(Self { channel, partition, from, head, count: reader.varint("count")?, gap, waits })
    }
}

/// Parts of a SUBSCRIBED, ordered by partition number, at most [`PARTS_MAX`] in one frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Parts<'a> {
    list: List<'a, Part>,
}

impl<'a> Parts<'a> {
    #[must_use]
    pub const fn new(parts: &'a [Part]) -> Self {
        Self { list: List::Listed(parts) }
    }

    pub fn iter(&self) -> impl Iterator<Item = Part> + Clone + 'a {
        self.list.iter()
    }

    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        assert!(self.are_in_order(), "parts out of order: {self:?}");
        self.list.put(sink, PARTS_MAX);
    }

    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        let at = reader.offset();
        let parts = Self { list: List::read(reader, "parts", PARTS_MAX)? };
        if parts.are_in_order() { Ok(parts) } else { Err(reader.reject("parts", at, NOT_IN_ORDER)) }
    }

    fn are_in_order(&self) -> bool {
        self.iter().map(|part| part.partition).is_sorted_by(|a, b| a < b)
    }
}

/// Why messages are missing from a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum GapReason {
    /// The messages were evicted before the subscriber got them.
    Overflow,
    /// The partition lost its history and started a new generation.
    Generation,
    /// The topic was evicted with its history, so it is unknown whether there were messages.
    Uncertain,
    /// A later message replaced the missing ones.
    Conflated,
    /// The time to live of the messages expired.
    Expired,
}

impl GapReason {
    /// All reasons, in the order of their numbers.
    pub const ALL: &[Self] =
        &[Self::Overflow, Self::Generation, Self::Uncertain, Self::Conflated, Self::Expired];

    /// Number on the wire.
    #[must_use]
    pub const fn number(self) -> u64 {
        match self {
            Self::Overflow => 1,
            Self::Generation => 2,
            Self::Uncertain => 3,
            Self::Conflated => 4,
            Self::Expired => 5,
        }
    }

    /// Name in documents, logs, metrics and JSON.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Overflow => "overflow",
            Self::Generation => "generation",
            Self::Uncertain => "uncertain",
            Self::Conflated => "conflated",
            Self::Expired => "expired",
        }
    }

    fn from_number(number: u64) -> Option<Self> {
        Self::ALL.iter().copied().find(|reason| reason.number() == number)
    }
}

/// GAP: messages after `from`, up to and including `to`, will not be delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    pub channel: ChannelId,
    pub from: Position,
    pub to: Position,
    pub reason: GapReason,
    /// The messages that are not delivered up to this offset, which is beyond `to`, may be lost too. It needs
    /// the reason *uncertain*, and the feature *ranges*.
    pub through: Option<Offset>,
}

impl Gap {
    /// Takes the place of the reason in a gap with `through`.
    const UNCERTAIN_RANGE: u64 = 6;

    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        assert!(self.from < self.to, "empty gap {}..{}", self.from, self.to);
        sink.varint(u64::from(self.channel.0));
        put_position(sink, self.from);
        put_position(sink, self.to);
        let Some(through) = self.through else { return sink.varint(self.reason.number()) };
        assert!(self.reason == GapReason::Uncertain && through > self.to.offset, "invalid range");
        sink.varint(Self::UNCERTAIN_RANGE);
        sink.varint(through.0);
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, Unreadable> {
        let channel = ChannelId(reader.varint_u32("channel")?);
        let from = position(reader, "from")?;
        let at = reader.offset();
        let to = position(reader, "to")?;
        if from >= to {
            return Err(reader.reject("to", at, Fault::Rule("must be greater than from")));
        }
        let (reason, is_range) = reader.choice("reason", |number| match number {
            Self::UNCERTAIN_RANGE => Some((GapReason::Uncertain, true)),
            _ => Some((GapReason::from_number(number)?, false)),
        })?;
        let at = reader.offset();
        let through = is_range.then(|| reader.varint("through").map(Offset)).transpose()?;
        if through.is_some_and(|through| through <= to.offset) {
            return Err(reader.reject("through", at, Fault::Rule("must be greater than the offset of to")));
        }
        Ok(Self { channel, from, to, reason, through })
    }
}

/// PROGRESS: a subscription has no further message up to and including `to`, and nothing is lost there. It
/// moves the cursor of a subscription that catches up past the messages of other topics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    pub channel: ChannelId,
    pub to: Position,
}

impl Progress {
    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        sink.varint(u64::from(self.channel.0));
        put_position(sink, self.to);
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, Unreadable> {
        Ok(Self { channel: ChannelId(reader.varint_u32("channel")?), to: position(reader, "to")? })
    }
}
