//! History: reads one page of stored messages through a temporary subscription.
//!
//! Each partition delivers its messages oldest first, and the partitions arrive in any order. The page keeps the oldest or the
//! newest messages by time, and drops the others as they arrive, so it never holds more than its limit.

use crate::cursor::{Cursor, Start};
use crate::error::HistoryError;
use crate::event::{Event, Message, Part};
use crate::ids::PartitionId;
use crate::subscription::{Subscriber, Subscription};
use multibeam_wire::limits::RECENT_MAX;
use multibeam_wire::{Offset, Position, TopicFilter};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::task::{Context, Poll};
use std::time::{SystemTime, UNIX_EPOCH};

/// Size of the bodies at which a page takes no further message. Bounds its memory; 1,000 messages could have 62 MiB.
const PAGE_BYTES_MAX: usize = 1 << 20;

/// Which page [`Client::history`](crate::Client::history) reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HistoryRange {
    /// Backwards: the newest messages.
    Newest,
    /// Backwards: the newest messages up to and including the positions of the cursor.
    Before(Cursor),
    /// Forwards: the oldest messages that the cluster still has.
    Oldest,
    /// Forwards: the oldest messages whose [time](Message::time) is at or after this one.
    Since(SystemTime),
    /// Forwards: the oldest messages after the cursor.
    After(Cursor),
}

/// A page of stored messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryPage {
    /// [`Event::Message`] and [`Event::Gap`], oldest first in both directions: by time, then partition, then position.
    pub events: Vec<Event>,
    /// Where the next page begins: use [`HistoryRange::Before`] if this one was read backwards, and else [`HistoryRange::After`].
    /// A subscription can begin after it too.
    pub cursor: Option<Cursor>,
    /// Whether there are further messages in this direction. After 1,000 messages read backwards it is always true.
    pub more: bool,
}

pub(crate) async fn read(
    subscriber: &Subscriber,
    topic: &str,
    range: HistoryRange,
    limit: usize,
) -> Result<HistoryPage, HistoryError> {
    let count = u32::try_from(limit).ok().filter(|count| (1..=RECENT_MAX).contains(count));
    // One more message than the limit tells whether there is an older page.
    let count = RECENT_MAX.min(count.ok_or(HistoryError::Limit)? + 1);
    let subscription = subscriber.open(topic, |session| match &range {
        HistoryRange::Newest => session.subscribe_recent(topic, count, None),
        HistoryRange::Before(bound) => session.subscribe_recent(topic, count, Some(bound)),
        HistoryRange::Oldest => session.subscribe(topic, Start::First),
        HistoryRange::Since(time) => session.subscribe(topic, Start::Since(*time)),
        HistoryRange::After(cursor) => session.subscribe(topic, Start::After(cursor.clone())),
    })?;
    let mut subscription = subscription.with_progress();
    let parts = match subscription.next().await {
        Some(Event::Subscribed { parts }) => parts,
        other => return Err(error_of(other)),
    };
    let mut page = Page::new(&range, limit, !TopicFilter::has_wildcard(topic), &parts);
    while !page.reading.is_empty() {
        let event = std::future::poll_fn(|context| poll_event(&subscription, &page, context)).await?;
        page.handle_event(event)?;
    }
    Ok(page.finish())
}

/// The next event, or an error if the page waits for a partition that the filter has lost in a change of classes.
fn poll_event(
    subscription: &Subscription,
    page: &Page,
    context: &Context<'_>,
) -> Poll<Result<Event, HistoryError>> {
    let lacks_partition = |cursor: Cursor| page.reading.iter().any(|it| cursor.position_in(*it).is_none());
    match subscription.poll_event(context) {
        Poll::Ready(event) => Poll::Ready(event.ok_or(HistoryError::Closed)),
        Poll::Pending if subscription.cursor().is_some_and(lacks_partition) => {
            Poll::Ready(Err(HistoryError::Unreachable))
        }
        Poll::Pending => Poll::Pending,
    }
}

/// The error for an event that ends the reading.
fn error_of(event: Option<Event>) -> HistoryError {
    match event {
        Some(Event::Ended(refusal)) => HistoryError::Refused(refusal),
        Some(_) => HistoryError::Unreachable,
        None => HistoryError::Closed,
    }
}

/// A page that is being read.
struct Page {
    is_backwards: bool,
    /// Older messages are left out. They can come if the node was lagging when the subscription began.
    since: SystemTime,
    has_one_partition: bool,
    limit: usize,
    partitions: BTreeMap<PartitionId, Partition>,
    /// Partitions that have not reached their end.
    reading: BTreeSet<PartitionId>,
    /// The messages in `partitions`, in the order of the page, with the sizes of their bodies.
    messages: BTreeMap<(SystemTime, PartitionId, Position), usize>,
    bytes: usize,
    has_dropped: bool,
}

/// The share of one partition in a page.
struct Partition {
    /// The last position that belongs to the page.
    end: Position,
    /// Messages and gaps with their times. A gap has the time of the event before it.
    events: VecDeque<(SystemTime, Event)>,
}

impl Page {
    fn new(range: &HistoryRange, limit: usize, has_one_partition: bool, parts: &[Part]) -> Self {
        let end = |part: &Part| match range {
            // A partition that the cursor does not have was added later, so it has no older messages.
            HistoryRange::Before(bound) => match bound.position_in(part.partition) {
                // The head of a lagging node may be before the bound. The node sends the rest when it has caught up.
                Some(bound) if bound.generation == part.head.generation => bound,
                bound => bound.unwrap_or(part.from).min(part.head),
            },
            HistoryRange::Newest | HistoryRange::Oldest | HistoryRange::Since(_) | HistoryRange::After(_) => {
                part.head.max(part.from)
            }
        };
        let partition = |part: &Part| (part.partition, Partition { end: end(part), events: VecDeque::new() });
        Self {
            is_backwards: matches!(range, HistoryRange::Newest | HistoryRange::Before(_)),
            since: if let HistoryRange::Since(time) = range { *time } else { UNIX_EPOCH },
            has_one_partition,
            limit,
            partitions: parts.iter().map(partition).collect(),
            reading: parts.iter().filter(|part| part.from < end(part)).map(|part| part.partition).collect(),
            messages: BTreeMap::new(),
            bytes: 0,
            has_dropped: false,
        }
    }

    fn handle_event(&mut self, mut event: Event) -> Result<(), HistoryError> {
        let (id, reached) = match &event {
            Event::Message(Message { partition, position: to, .. })
            | Event::Gap { partition, to, .. }
            | Event::Progress { partition, to } => (*partition, *to),
            Event::Subscribed { .. } | Event::Unreachable { .. } | Event::Ended(_) => {
                return Err(error_of(Some(event)));
            }
        };
        // A topic may move to another partition, and its positions continue there.
        let id = self.reading.first().copied().filter(|_| self.has_one_partition).unwrap_or(id);
        let Some(partition) = self.partitions.get_mut(&id).filter(|_| self.reading.contains(&id)) else {
            return Ok(());
        };
        if reached >= partition.end {
            self.reading.remove(&id);
        }
        if let Event::Gap { to, .. } = &mut event {
            *to = reached.min(partition.end);
            let time = partition.events.back().map_or(UNIX_EPOCH, |(time, _)| *time);
            partition.events.push_back((time, event));
        } else if let Event::Message(message) = &event
            && reached <= partition.end
            && message.time >= self.since
        {
            self.messages.insert((message.time, id, reached), message.body.len());
            self.bytes += message.body.len();
            partition.events.push_back((message.time, event));
            self.drop_excess();
        }
        Ok(())
    }

    /// Drops the messages at the far end of the page that exceed its limits, and the gaps beyond them.
    fn drop_excess(&mut self) {
        loop {
            let count = self.messages.len();
            let farthest =
                if self.is_backwards { self.messages.first_entry() } else { self.messages.last_entry() };
            let farthest = farthest.filter(|it| count > self.limit || self.bytes - it.get() > PAGE_BYTES_MAX);
            let Some(((_, id, position), bytes)) = farthest.map(|it| it.remove_entry()) else { return };
            let Some(partition) = self.partitions.get_mut(&id) else {
                unreachable!("a message without a partition")
            };
            self.bytes -= bytes;
            self.has_dropped = true;
            let is_gap = |(_, event): (SystemTime, Event)| matches!(event, Event::Gap { .. });
            if self.is_backwards {
                while partition.events.pop_front().is_some_and(is_gap) {}
            } else {
                while partition.events.pop_back().is_some_and(is_gap) {}
                partition.end = just_before(position);
                self.reading.remove(&id);
            }
        }
    }

    fn finish(mut self) -> HistoryPage {
        // A node replays at most `RECENT_MAX` messages of a partition, so it can't show that there is one more.
        let more = self.has_dropped || self.is_backwards && self.messages.len() == RECENT_MAX as usize;
        let mut positions: BTreeMap<_, _> = self.partitions.iter().map(|(&id, it)| (id, it.end)).collect();
        if self.is_backwards {
            positions
                .extend(self.messages.keys().rev().map(|&(_, id, position)| (id, just_before(position))));
        }
        if self.is_backwards && more {
            // The gaps before the oldest message of a partition belong to the next page.
            for Partition { events, .. } in self.partitions.values_mut() {
                events.drain(..events.iter().take_while(|(_, it)| matches!(it, Event::Gap { .. })).count());
            }
        }
        let mut events: Vec<_> = self.partitions.into_values().flat_map(|it| it.events).collect();
        events.sort_by_key(|(time, _)| *time);
        let cursor = Cursor::of_positions(self.has_one_partition, positions.into_iter());
        HistoryPage { events: events.into_iter().map(|(_, event)| event).collect(), cursor, more }
    }
}

/// The position before that of a message, whose offset is at least 1.
const fn just_before(position: Position) -> Position {
    Position { offset: Offset(position.offset.0 - 1), ..position }
}
