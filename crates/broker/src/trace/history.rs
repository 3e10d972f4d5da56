//! Delivery history: what a shard has recently sent to which client, and how subscriptions and sessions began
//! and ended. `multibeam why` reads it.
//!
//! Sends, the trace events of messages, and other events have a ring buffer each, so that one broadcast to
//! many clients does not displace the rarer events. Consecutive messages of a subscription that are sent
//! together take one entry.

use crate::numbers::DeliveryNumber;
use crate::trace::trace_event::TraceEvent;
use crate::trace::why::Ending;
use multibeam_model::class::{LaneId, PartitionId};
use multibeam_model::identity::ClientInfo;
use multibeam_model::ids::SubIndex;
use multibeam_model::prefetch::prefetch;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::{ErrorCode, GapReason, Offset, Position};
use smol_str::SmolStr;

/// The buffer of sends is this many times as large as each of the two buffers of events.
const SENDS_PER_EVENT: usize = 4;

/// Distance between the entry that is overwritten and the one that is prefetched.
const PREFETCH_AHEAD: usize = 8;

/// Memory per entry of the setting `delivery_history_entries_per_shard`.
pub const HISTORY_ENTRY_BYTES: usize = 96;

const _: () = assert!(
    size_of::<Recorded<Send>>()
        + (size_of::<Recorded<Event>>() + size_of::<Recorded<MessageEventAt>>()) / SENDS_PER_EVENT
        <= HISTORY_ENTRY_BYTES
);

#[derive(Debug)]
pub(crate) struct History {
    pub(crate) sends: Ring<Send>,
    pub(crate) events: Ring<Event>,
    /// Trace events of messages. These entries belong to no connection.
    pub(crate) messages: Ring<MessageEventAt>,
    /// When the cluster has last lost a history, or topics have changed their partitions. This includes the
    /// start of this node, and is `None` before its first routes.
    pub(crate) broken_at: Option<Time>,
}

#[derive(Debug)]
pub(crate) struct Ring<T> {
    entries: Vec<Recorded<T>>,
    /// Index of the oldest entry, which is overwritten next once the buffer is full.
    oldest: usize,
    entries_max: usize,
    /// Time of the last entry that was overwritten.
    displaced_at: Option<Time>,
}

#[derive(Debug)]
pub(crate) struct Recorded<T> {
    pub(crate) connection: ConnectionId,
    pub(crate) at: Time,
    pub(crate) what: T,
}

/// The socket has accepted messages of the subscription at index `sub`.
#[derive(Debug)]
pub(crate) struct Send {
    pub(crate) sub: SubIndex,
    /// Delivery number and position of the last message.
    pub(crate) number: DeliveryNumber,
    pub(crate) to: Position,
    pub(crate) partition: PartitionId,
    pub(crate) extent: Extent,
}

/// What a `Send` has before its last message. The constants stand for single messages to MQTT clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent(u32);

impl Extent {
    pub const AT_MOST_ONCE: Self = Self(u32::MAX);
    /// The client's own message, which No Local has left out.
    pub const OWN: Self = Self(u32::MAX - 1);
    /// Left out, because it is larger than the client allows.
    pub const TOO_LARGE: Self = Self(u32::MAX - 2);
    const SPAN_MAX: u32 = u32::MAX - 3;

    /// `span` is the distance between the offsets of the first and the last message.
    #[inline]
    pub(crate) fn of(span: u64) -> Self {
        Self(span.min(Self::SPAN_MAX.into()) as u32)
    }

    pub(crate) fn span(self) -> u64 {
        if self.0 > Self::SPAN_MAX { 0 } else { self.0.into() }
    }
}

/// An event with its partition, and the position of the last message that it concerns.
pub(crate) type MessageEventAt = (PartitionId, Position, MessageEvent);

#[derive(Debug)]
pub(crate) enum MessageEvent {
    /// A publish was stored. `accepted` is `None` if another node forwarded it.
    Publish { topic: SmolStr, accepted: Option<Time>, received: Time, progressed: Time, is_forwarded: bool },
    /// A trace event on this replica for all messages after `before`.
    Range { before: Offset, event: TraceEvent },
}

#[derive(Debug)]
pub enum Event {
    /// The subscription at index `sub` has started after the position `from`. With `has_replay`, it also gets
    /// some of the earlier messages.
    Began { sub: SubIndex, from: Position, has_replay: bool },
    /// The subscription was told that the messages after `from` and up to `to` are missing.
    Gap { sub: SubIndex, from: Position, to: Position, reason: GapReason },
    /// `last_sent` is the last delivery to the client. `is_by_close` means that the subscription ended with
    /// its connection.
    Left {
        sub: SubIndex,
        text: SmolStr,
        lane: LaneId,
        to: Position,
        last_sent: DeliveryNumber,
        is_by_close: bool,
    },
    /// A subscription to a topic or filter was refused.
    Refused { text: SmolStr, code: ErrorCode },
    /// The connection has ended.
    Closed {
        client: ClientInfo,
        ending: Ending,
        sent: DeliveryNumber,
        acked: DeliveryNumber,
        acknowledges: Acknowledges,
    },
}

/// Which messages the protocol of a client acknowledges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acknowledges {
    All,
    ByQos,
    None,
}

impl History {
    pub(crate) fn new(entries: usize) -> Self {
        let fewer = entries.div_ceil(SENDS_PER_EVENT);
        Self {
            sends: Ring::new(entries),
            events: Ring::new(fewer),
            messages: Ring::new(fewer),
            broken_at: None,
        }
    }

    /// Whether the history is disabled. Then messages are not traced either.
    pub(crate) const fn is_off(&self) -> bool {
        self.sends.entries_max == 0
    }

    /// The history is complete from this time on.
    pub(crate) fn complete_since(&self) -> Time {
        self.sends
            .displaced_at
            .max(self.events.displaced_at)
            .max(self.messages.displaced_at)
            .unwrap_or_default()
    }
}

impl<T> Ring<T> {
    fn new(entries_max: usize) -> Self {
        Self { entries: Vec::with_capacity(entries_max), oldest: 0, entries_max, displaced_at: None }
    }

    #[inline(always)]
    pub(crate) fn push(&mut self, connection: ConnectionId, at: Time, what: T) {
        // The history is for the clients that an operator can ask about.
        if connection.is_internal() {
            return;
        }
        if self.entries.len() < self.entries_max {
            return self.entries.push(Recorded { connection, at, what });
        }
        // A ring without capacity, which is a disabled history, loses each entry at once.
        let Some(oldest) = self.entries.get_mut(self.oldest) else {
            self.displaced_at = Some(at);
            return;
        };
        self.displaced_at = Some(oldest.at);
        *oldest = Recorded { connection, at, what };
        self.oldest = if self.oldest + 1 == self.entries_max { 0 } else { self.oldest + 1 };
        // The oldest entries are overwritten next, and have long left the caches.
        if let Some(entry) = self.entries.get(self.oldest + PREFETCH_AHEAD) {
            prefetch(entry);
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Oldest first.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = &Recorded<T>> {
        let (newer, older) = self.entries.split_at(self.oldest);
        older.iter().chain(newer)
    }

    /// How many milliseconds back the history is complete.
    pub(crate) fn reach_ms(&self, now: Time) -> u64 {
        self.displaced_at.map_or(u64::MAX, |at| now.ms_since(at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ring_keeps_the_newest_entries_in_order() {
        for entries_max in 0..4 {
            let mut ring = Ring::new(entries_max);
            for pushed in 1..10_u64 {
                ring.push(ConnectionId::default(), Time(pushed), pushed);
                let displaced = pushed.saturating_sub(entries_max as u64);
                let kept: Vec<u64> = ring.iter().map(|entry| entry.what).collect();
                assert_eq!(kept, Vec::from_iter(displaced + 1..=pushed));
                assert_eq!(ring.displaced_at, (displaced > 0).then_some(Time(displaced)));
            }
        }
    }
}
