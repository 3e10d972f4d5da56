//! [`Page`]: a part of the retained messages of a topic or filter in one partition, and the request for it.
//!
//! A request contains all that is needed to answer it, so any replica can, from its memory or from its disk.

pub mod losses;
pub mod matching;

use crate::entry::Entry;
use crate::log_name::TopicLogName;
use crate::page::losses::{Baseline, DONE_MAX, Done, Losses};
use multibeam_wire::{Offset, Position};
use serde::{Deserialize, Serialize};
use std::num::NonZeroU32;
use std::sync::Arc;

/// Bytes of messages in a page, for each unit of the step. A message of another lane counts as one unit.
pub const PAGE_BYTES_PER_STEP: usize = 16;

/// Asks for the messages of a filter after a position.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PageRequest {
    pub name: TopicLogName,
    pub after: Position,
    pub replay: Option<Replay>,
    /// The messages that do not count as lost. There are none, except for a lane after a split (G7).
    pub done: Vec<Done>,
    /// The page may end after this many messages. That only saves work, so other nodes are not told.
    #[serde(skip)]
    pub enough: Option<NonZeroU32>,
}

impl PageRequest {
    pub const fn new(name: TopicLogName, after: Position, replay: Option<Replay>) -> Self {
        Self { name, after, replay, done: Vec::new(), enough: None }
    }

    pub fn messages_max(&self) -> usize {
        self.enough.map_or(usize::MAX, |count| count.get() as usize)
    }

    /// Whether the requester needs none of the messages of a topic up to an offset.
    pub fn has_done(&self, topic: &str, to: Offset) -> bool {
        self.valid_done().any(|done| to <= done.to.offset && done.lane.of_topic(topic) == Some(done.lane))
    }

    /// The request may come from another node, which must not decide how much work it takes.
    pub fn valid_done(&self) -> impl Iterator<Item = Done> {
        self.done.iter().copied().take(DONE_MAX).filter(|done| done.to.generation == self.after.generation)
    }
}

/// The part of a subscription that comes before its start: what the topics retained at that time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Replay {
    /// The last offset of the replay.
    pub to: Offset,
    pub kind: ReplayKind,
    /// Set until the subscription has got its opening gap, which tells that earlier messages are gone, or is
    /// known to need none.
    pub wants_opening_gap: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ReplayKind {
    /// The last message of each topic. Nothing counts as lost.
    Last,
    /// All messages. Only those that are evicted after the first page count as lost, so later requests have
    /// the baseline of that page.
    All(Option<Baseline>),
    /// The last value of each topic.
    Values,
    /// The start of the subscription is still being sought, at or before the end of the replay.
    Seek(Seek),
    /// The search is over, and the subscription skips all messages up to the end of the replay.
    Skip,
    /// The last values up to the end of the partition, wherever that is by the time of each page. Unlike
    /// [`ReplayKind::Values`], it misses no topic whose value is replaced meanwhile. The last page has no
    /// replay.
    AllValues,
}

/// What a search looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Seek {
    /// The last message before this time, in milliseconds since 1970.
    Since(u64),
    /// `count` more messages that have not expired. The oldest one that was found so far comes after `start`.
    Recent { count: u32, start: Offset },
}

impl Replay {
    pub const fn new(kind: ReplayKind, to: Offset) -> Self {
        Self { to, kind, wants_opening_gap: false }
    }

    /// All messages up to an offset, after a gap if earlier ones are known to be gone.
    pub const fn from_beginning(to: Offset) -> Self {
        Self { to, kind: ReplayKind::All(None), wants_opening_gap: true }
    }

    /// The replay that a client has asked for, up to an offset.
    pub const fn requested(replay: multibeam_wire::Replay, to: Offset) -> Self {
        let kind = match replay {
            multibeam_wire::Replay::Values => ReplayKind::Values,
            multibeam_wire::Replay::Since(time_ms) => ReplayKind::Seek(Seek::Since(time_ms)),
            multibeam_wire::Replay::Recent(count) => ReplayKind::Seek(Seek::Recent { count, start: to }),
        };
        Self::new(kind, to)
    }

    /// How a replay goes on once the search for recent messages is over. The oldest one comes after `start`,
    /// and `missing` more were asked for. In that case the subscription begins with the oldest retained
    /// message, and has to learn whether earlier ones are gone.
    pub const fn after_recent(missing: u32, start: Offset) -> Self {
        if missing > 0 { Self::from_beginning(start) } else { Self::new(ReplayKind::Skip, start) }
    }

    /// Whether it reads last values, which are always in memory.
    pub const fn is_of_values(self) -> bool {
        matches!(self.kind, ReplayKind::Values | ReplayKind::AllValues)
    }

    /// Whether it passes over retained messages without a gap.
    pub const fn omits_messages(self) -> bool {
        !matches!(self.kind, ReplayKind::All(_))
    }
}

/// The answer to a [`PageRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Page<E = Arc<Entry>> {
    /// The page has all retained messages up to here. It is the requested offset if the request has to be
    /// repeated.
    pub to: Offset,
    pub messages: Vec<(Offset, E)>,
    pub losses: Losses,
    /// The replay for the next request.
    pub replay: Option<Replay>,
}

impl<E> Page<E> {
    /// The same page with its messages in another form.
    pub fn with_entries<F>(self, mut entry: impl FnMut(E) -> F) -> Page<F> {
        let messages = self.messages.into_iter().map(|(offset, message)| (offset, entry(message))).collect();
        Page { to: self.to, messages, losses: self.losses, replay: self.replay }
    }

    /// Lets the page end with the opening gap if its replay wants one, and if `gone` has messages that are
    /// known to have existed. The gap takes the first offsets without a message. It is left for a later page
    /// if this one has no such offsets.
    pub fn end_with_opening_gap(&mut self, after: Offset, gone: Losses) {
        let Some(replay) = self.replay.as_mut().filter(|replay| replay.wants_opening_gap) else { return };
        if gone.known_to == Offset(0) {
            return;
        }
        // A gap needs at least one offset of its own, so the messages that directly follow the cursor come
        // before it.
        let expected_offsets = (after.0 + 1..).map(Offset);
        let before_gap = self
            .messages
            .iter()
            .zip(expected_offsets)
            .take_while(|((offset, _), expected)| offset == expected)
            .count();
        let gap_after = Offset(after.0 + before_gap as u64);
        let end = self.messages.get(before_gap).map_or(self.to, |(offset, _)| Offset(offset.0 - 1));
        if end > gap_after {
            // The page ends with the gap, because its losses would otherwise apply to the later offsets too.
            // The next page has the messages that are cut off here.
            replay.wants_opening_gap = false;
            self.messages.truncate(before_gap);
            self.to = end;
            self.losses = self.losses.including(gone.into_opening_gap(end));
        }
    }
}
