//! History: reads one page of stored messages through a temporary subscription.

use crate::cursor::{Cursor, Start};
use crate::error::HistoryError;
use crate::event::{Event, GapReason, Message, Part, start_of};
use crate::subscription::{Subscriber, Subscription};
use multibeam_wire::TopicFilter;
use multibeam_wire::limits::RECENT_MAX;
use multibeam_wire::page::{self, Direction, Gap, Item, Limits, Source};
use std::task::{Context, Poll};
use std::time::{SystemTime, UNIX_EPOCH};

/// Size of the bodies at which a page takes no further message. Bounds its memory; 1,000 messages could have
/// 62 MiB.
const PAGE_BYTES_MAX: usize = 1 << 20;

/// A page is read again if its partitions split meanwhile. That hardly happens twice in a row.
const ATTEMPTS_MAX: usize = 3;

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
    /// [`Event::Message`] and [`Event::Gap`], oldest first in both directions: by time, then partition, then
    /// position.
    pub events: Vec<Event>,
    /// Where the next page begins: use [`HistoryRange::Before`] if this one was read backwards, and else
    /// [`HistoryRange::After`]. A subscription can begin after it too.
    pub cursor: Option<Cursor>,
    /// Whether there are further messages in this direction. After 1,000 messages read backwards it is always
    /// true.
    pub more: bool,
    /// The cluster knows nothing about the messages before this time. See [`Part::history_since`].
    pub history_since: SystemTime,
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
    for _ in 0..ATTEMPTS_MAX {
        if let Some(page) = try_read(subscriber, topic, &range, limit, count).await? {
            return Ok(page);
        }
    }
    Err(HistoryError::Unreachable)
}

/// Reads a page through one subscription, which replays `count` messages if it reads backwards. Returns
/// `None` if a change of the classes has given the filter other partitions meanwhile.
async fn try_read(
    subscriber: &Subscriber,
    topic: &str,
    range: &HistoryRange,
    limit: usize,
    count: u32,
) -> Result<Option<HistoryPage>, HistoryError> {
    let subscription = subscriber.open(topic, |session| match range {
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
    let mut page = Page::new(range, limit, !TopicFilter::has_wildcard(topic), &parts);
    while page.items.reading().next().is_some() {
        let event = std::future::poll_fn(|context| poll_event(&subscription, &page, context)).await?;
        if matches!(event, Event::Subscribed { .. }) {
            return Ok(None);
        }
        page.handle_event(event, &subscription)?;
    }
    Ok(Some(page.finish()))
}

pub(crate) async fn current_cursor(subscriber: &Subscriber, topic: &str) -> Result<Cursor, HistoryError> {
    let mut subscription = subscriber.open(topic, |session| session.subscribe(topic, Start::New))?;
    match subscription.next().await {
        Some(Event::Subscribed { parts }) => {
            let positions = parts.iter().map(|part| (part.partition, part.from));
            Cursor::of_positions(!TopicFilter::has_wildcard(topic), positions)
                .ok_or(HistoryError::Unreachable)
        }
        other => Err(error_of(other)),
    }
}

/// The next event, or an error if the page waits for a partition that the filter has lost in a change of
/// classes.
fn poll_event(
    subscription: &Subscription,
    page: &Page,
    context: &Context<'_>,
) -> Poll<Result<Event, HistoryError>> {
    let lacks_partition = |cursor: Cursor| page.items.reading().any(|it| cursor.position_in(it).is_none());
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
    has_one_partition: bool,
    items: page::Page<SystemTime, Message, GapReason>,
}

impl From<multibeam_wire::GapReason> for GapReason {
    fn from(reason: multibeam_wire::GapReason) -> Self {
        Self::Reported(reason)
    }
}

impl page::Reason for GapReason {
    fn severity(self) -> u8 {
        match self {
            Self::Reported(reason) => reason.severity(),
            Self::Silent => u8::MAX,
        }
    }
}

impl Page {
    fn new(range: &HistoryRange, limit: usize, has_one_partition: bool, parts: &[Part]) -> Self {
        let source = |part: &Part| {
            let source = Source::new(part.partition, part.from, part.head);
            let HistoryRange::Before(bound) = range else { return source };
            source.before(
                bound.position_in(part.partition),
                bound.parts().map(|(_, position)| position),
                part.gap,
            )
        };
        let sources: Vec<Source> = parts.iter().map(source).collect();
        let direction = match range {
            HistoryRange::Newest | HistoryRange::Before(_) => Direction::Backwards,
            HistoryRange::Oldest | HistoryRange::Since(_) | HistoryRange::After(_) => Direction::Forwards,
        };
        let since = if let HistoryRange::Since(time) = range { *time } else { UNIX_EPOCH };
        let limits = Limits { since, messages_max: limit, bytes_max: PAGE_BYTES_MAX };
        Self { has_one_partition, items: page::Page::new(direction, limits, &sources) }
    }

    fn handle_event(&mut self, event: Event, subscription: &Subscription) -> Result<(), HistoryError> {
        // A topic may move to another partition, and its positions continue there.
        let only = self.items.reading().next().filter(|_| self.has_one_partition);
        match event {
            Event::Message(message) => {
                let partition = only.unwrap_or(message.partition);
                let bytes = message.body.len();
                self.items.add_message(partition, message.position, message.time, || (message, bytes));
            }
            Event::Gap { partition, from, to, reason } => {
                let reached = subscription.cursor().and_then(|cursor| cursor.position_in(partition));
                self.items.add_gap(
                    only.unwrap_or(partition),
                    Gap { from, to, reason },
                    reached.unwrap_or(to),
                );
            }
            Event::Progress { partition, to } => self.items.add_progress(only.unwrap_or(partition), to),
            Event::Subscribed { .. } | Event::Unreachable { .. } | Event::Ended(_) => {
                return Err(error_of(Some(event)));
            }
        }
        Ok(())
    }

    fn finish(self) -> HistoryPage {
        let page = self.items.finish();
        let page = if self.has_one_partition { page } else { page.with_ranges() };
        let events = page.items.into_iter().map(|(partition, item)| match item {
            Item::Message(message) => Event::Message(message),
            Item::Gap(Gap { from, to, reason }) => Event::Gap { partition, from, to, reason },
        });
        let cursor = Cursor::of_positions(self.has_one_partition, page.next.into_iter());
        HistoryPage {
            events: events.collect(),
            cursor,
            more: page.has_more,
            history_since: start_of(page.generation),
        }
    }
}
