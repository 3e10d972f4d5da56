//! [`Lookahead`]: decides what a subscription gets next, without changing anything. This is where a gap is
//! decided.
//!
//! Whatever is not reported as sent is found again by the next look, so messages that a slow client has not
//! taken can still be evicted or conflated. In a class that conflates, a later message replaces the evicted
//! ones before it, which then do not count as lost.

use super::catch_up::HeldPage;
use super::done::is_done;
use super::ranges::Ranges;
use crate::log::topic_log::{NextStep, TopicLog};
use multibeam_model::Time;
use multibeam_model::class::{Class, Overflow, PartitionId};
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::page::losses::Done;
use multibeam_wire::{GapReason, Offset, Position};

/// The most messages that one progress skips, which bounds the work of a step.
const SKIPPED_MAX: usize = 256;

/// Where a subscription gets its messages from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reads {
    /// The log of its topic. Messages that are missing there are lost.
    Topic,
    /// A cache of the latest messages. Messages that are missing there may still be retained.
    Latest,
    /// Pages of retained messages, until it has caught up with that log.
    Pages,
}

impl Reads {
    /// How a subscription reads a log of this class, unless it reads pages.
    #[inline]
    pub(super) fn of(log: &TopicLog, class: &Class) -> Self {
        if log.has_whole_history(class) { Self::Topic } else { Self::Latest }
    }
}

/// A copy of a cursor, which runs ahead of what was sent.
#[derive(Clone, Copy)]
pub struct Lookahead<'a> {
    /// The topic log of the subscription, or the log that holds its page.
    pub log: &'a TopicLog,
    pub(super) reads: Reads,
    /// The page that it reads. With [`Reads::Pages`], `None` means that the page has not arrived yet.
    pub(super) page: Option<&'a HeldPage>,
    pub(super) ranges: Option<Ranges>,
    /// What the class says to do when messages are evicted before the client has got them.
    pub(super) overflow: Overflow,
    /// Whether the subscription has delivered since it began. A gap before that does not show that the client
    /// is slow.
    pub(super) has_delivered: bool,
    /// It is to be told how far its partition has come, because it reads a lane or has to leave the node.
    pub(super) follows_progress: bool,
    /// The messages of its lane that the group has got already. There are none, except after a split (G7).
    pub(super) done: &'a [Done],
    /// Where the cursor of the subscription is.
    pub(super) sent: Position,
    /// How far this copy has run ahead of it.
    pub(super) cursor: Position,
    /// If the cursor is from an earlier generation, the offset after which it goes on in that of the log
    /// (D21). It is `None` while the routes can't tell.
    pub(super) continues_after: Option<Offset>,
    /// The index in `log` of the first message after `cursor`.
    pub next_index: u64,
    pub(super) now: Time,
}

/// What a subscription gets next.
pub enum Next {
    /// Up to two gaps, first for missing messages and then for expired ones, and then the message at an index
    /// of the log. If `is_conflated`, that message stands for earlier ones, and no gap is reported for them.
    Deliver { gaps: [Option<Gap>; 2], message: Option<u64>, is_conflated: bool },
    /// The subscription has no further message up to this position.
    Progress(Position),
    /// Nothing until what was found so far has been sent.
    Pause,
    /// Messages were evicted before the client got them, and their class says to disconnect it.
    TooSlow,
}

/// Messages after `from` and up to `to` will not be delivered.
#[derive(Clone, Copy, Debug)]
pub struct Gap {
    pub from: Position,
    pub to: Position,
    /// The end of the range that the client is told of. It is beyond `to` if the gap stands for later holes
    /// too, see `Ranges`.
    pub through: Position,
    pub reason: GapReason,
}

impl Gap {
    pub const fn new(from: Position, to: Position, reason: GapReason) -> Self {
        Self { from, to, through: to, reason }
    }
}

/// Consecutive messages of a subscription. It has all that is needed to move the cursor without reading the
/// log, which the sends have displaced from the processor's cache by then.
#[derive(Clone, Copy, Debug)]
pub struct Batch {
    pub(crate) partition: PartitionId,
    /// Index and offset of the first message.
    pub first: u64,
    pub(crate) from: Offset,
    pub count: u32,
    /// Position of the last message.
    pub to: Position,
    /// The first message stands for earlier ones.
    pub is_conflated: bool,
    /// The log has all that is retained, so the subscription needs no page after it.
    pub(crate) has_whole_history: bool,
}

impl Lookahead<'_> {
    /// What comes next, or `None` at the end of the log. Moves past the gaps, but not past the message. It
    /// also returns `None` while the subscription needs a page or newer routes. The caller moves past the
    /// message with [`Lookahead::take`].
    #[inline(always)]
    #[expect(clippy::should_implement_trait, reason = "it does not move past a message")]
    pub fn next(&mut self) -> Option<Next> {
        let Some(step) = self.step() else {
            // There is neither a message nor a gap, but the cursor may still move past offsets of other
            // topics or lanes.
            self.cursor = self.progress()?;
            return Some(Next::Progress(self.cursor));
        };
        let NextStep { gap: None, expired: None, message: Some(index) } = step else {
            return Some(self.pass_gaps(step));
        };
        if self.may_skip() && self.skips(index) {
            return Some(self.skip_done());
        }
        self.next_index = index;
        Some(Next::Deliver { gaps: [None, None], message: Some(index), is_conflated: false })
    }

    /// The part of [`Lookahead::next`] for a step that has missing or expired messages.
    #[inline(never)]
    fn pass_gaps(&mut self, NextStep { gap, expired, message }: NextStep) -> Next {
        // Retained messages may lie between those of such a page, and a gap must not cover them.
        if expired.is_some() && self.page.is_some_and(|page| page.omits_messages) {
            return self.next_expired_alone();
        }
        let mut range_end = None;
        if let (Some((to, GapReason::Uncertain)), Some(ranges), Some(page)) =
            (gap, &mut self.ranges, self.page)
        {
            if ranges.covers(to.offset) {
                self.cursor = to;
                return Next::Progress(to);
            }
            *ranges = ranges.after_gap(to.offset, page);
            range_end = Some(Position { offset: ranges.told_to, ..to });
        }
        let is_overflow = matches!(gap, Some((_, GapReason::Overflow)));
        if is_overflow && self.overflow == Overflow::Disconnect {
            if self.cursor > self.sent {
                // The messages before the gap come first, so that the client resumes after them.
                return Next::Pause;
            }
            // A subscription that begins with a gap gets it. It would otherwise be disconnected again after
            // each resume.
            if self.has_delivered {
                return Next::TooSlow;
            }
        }
        let is_conflated = is_overflow && self.is_replaced() && expired.is_none() && message.is_some();
        // A message that stands for earlier ones has to be delivered.
        let is_skipped = self.may_skip() && !is_conflated && message.is_some_and(|index| self.skips(index));
        // If gaps come before a skipped message, they are returned alone, and the next call skips it.
        let message = message.filter(|_| !is_skipped);
        let missing = gap.filter(|_| !is_conflated).map(|(to, reason)| Gap {
            from: self.cursor,
            to,
            through: range_end.unwrap_or(to),
            reason,
        });
        // The expired messages follow the missing ones, so their gap begins where the first one ends.
        let expired_after = missing.map_or(self.cursor, |missing| missing.to);
        let too_old = expired.map(|to| Gap::new(expired_after, to, GapReason::Expired));
        let end_of_gaps = expired.or(gap.map(|(to, _)| to));
        self.cursor = end_of_gaps.unwrap_or(self.cursor);
        self.next_index = message.unwrap_or_else(|| self.log.index_after(self.cursor));
        let gaps = if mutations::on(Mutation::GapOmitted) { [None, None] } else { [missing, too_old] };
        Next::Deliver { gaps, message, is_conflated }
    }

    /// Whether some of the next messages may be skipped, so that they have to be taken one at a time.
    #[inline]
    pub const fn may_skip(&self) -> bool {
        !self.done.is_empty()
    }

    fn skips(&self, index: u64) -> bool {
        is_done(self.done, self.log, index)
    }

    /// Moves past the next messages that the group has got already.
    #[cold]
    fn skip_done(&mut self) -> Next {
        for _ in 0..SKIPPED_MAX {
            match self.step() {
                Some(NextStep { gap: None, expired: None, message: Some(index) }) if self.skips(index) => {
                    self.next_index = index;
                    self.take_one();
                }
                Some(_) | None => break,
            }
        }
        Next::Progress(self.cursor)
    }

    /// Goes on to the next message, which has expired, and then reports a gap for it alone. A wider gap could
    /// cover retained messages.
    #[cold]
    fn next_expired_alone(&mut self) -> Next {
        let offset =
            self.log.offset(self.log.index_after(self.cursor)).expect("the log has an expired message");
        let from = self.log.position(Offset(offset.0 - 1));
        let to = self.log.position(offset);
        // The progress brings the cursor to just before the message, and the next call returns the gap.
        if self.cursor < from {
            self.cursor = from;
            return Next::Progress(from);
        }
        self.cursor = to;
        Next::Deliver {
            gaps: [None, Some(Gap::new(from, to, GapReason::Expired))],
            message: None,
            is_conflated: false,
        }
    }

    /// Whether the messages come from a replay of last values.
    pub(crate) fn is_replaying_values(&self) -> bool {
        self.page.is_some_and(|page| page.omits_messages)
    }

    /// Moves past the message that [`Lookahead::next`] has returned, as one that stands for no others.
    #[inline]
    pub(crate) fn take_one(&mut self) -> Batch {
        let is_conflated = false;
        self.take(1, is_conflated)
    }

    /// Moves past `count` messages without a gap between them, beginning with the one that
    /// [`Lookahead::next`] has returned.
    #[inline(always)]
    pub fn take(&mut self, count: u32, is_conflated: bool) -> Batch {
        let log = self.log;
        let first = self.next_index;
        let offset = |index| log.offset(index).expect("the messages are in the log");
        self.next_index += u64::from(count);
        self.cursor = log.position(offset(self.next_index - 1));
        let from = if count == 1 { self.cursor.offset } else { offset(first) };
        let has_whole_history = self.reads == Reads::Topic;
        Batch {
            partition: log.partition,
            first,
            from,
            count,
            to: self.cursor,
            is_conflated,
            has_whole_history,
        }
    }

    /// Whether [`Lookahead::next`] would return `None`.
    #[inline]
    pub fn is_at_end(&self) -> bool {
        self.step().is_none() && self.progress().is_none()
    }

    /// The next gaps and message in the log, as far as this way of reading can vouch for them. `None` at the
    /// end of the log, and also while the subscription needs a page or newer routes.
    #[inline(always)]
    pub(super) fn step(&self) -> Option<NextStep> {
        let step = self.log.next_step(self.cursor, self.next_index, self.now);
        match self.reads {
            Reads::Topic => match step?.gap {
                // The new generation may begin with messages that the client already has from the earlier
                // one. The gap then has to end after those, or they would be delivered twice (D21).
                Some((to, GapReason::Generation))
                    if self.continues_after.is_none_or(|after| to.offset < after) =>
                {
                    self.gap_of_generation()
                }
                Some(_) | None => step,
            },
            Reads::Latest => match step?.gap {
                None => step,
                Some((_, GapReason::Generation)) => self.gap_of_generation(),
                // Only a page can say whether these messages are lost.
                Some(_) => None,
            },
            Reads::Pages => self.page.and_then(|page| step.or_else(|| self.gap_at_end(page))),
        }
    }

    /// The gap for the messages that the generation of the cursor may have had after those that the log has
    /// kept.
    #[cold]
    fn gap_of_generation(&self) -> Option<NextStep> {
        Some(gap_only(self.log.position(self.continues_after?), GapReason::Generation))
    }

    /// The gap between the last message of a page and its end.
    fn gap_at_end(&self, page: &HeldPage) -> Option<NextStep> {
        let to = self.log.lane.last_offset(self.cursor.offset, page.losses.to.min(page.to));
        // The offsets of the losses tell the most specific reason that holds for the whole gap.
        let reason = if to <= page.losses.uncertain_to {
            GapReason::Uncertain
        } else if page.losses.overflow_to <= self.cursor.offset {
            GapReason::Expired
        } else if self.is_replaced() {
            GapReason::Conflated
        } else {
            GapReason::Overflow
        };
        (self.cursor.offset < to).then(|| gap_only(self.log.position(to), reason))
    }

    /// Whether the messages that are missing after the cursor count as conflated, provided that later ones
    /// exist.
    fn is_replaced(&self) -> bool {
        self.overflow == Overflow::Conflate
            && self.page.is_none_or(|page| page.losses.unreplaced_to <= self.cursor.offset)
    }

    /// Where the cursor can move when it has all messages: to the end of its page, or to the progress of its
    /// log.
    #[inline]
    fn progress(&self) -> Option<Position> {
        let to = match self.reads {
            Reads::Topic | Reads::Latest => {
                // The progress lies after the last message of the log, so a cursor before that message would
                // skip it.
                (self.follows_progress && self.cursor >= self.log.last()).then(|| self.log.passed())
            }
            Reads::Pages => self.page.map(|page| self.log.position(page.to)),
        };
        to.filter(|to| self.cursor < *to)
    }
}

const fn gap_only(to: Position, reason: GapReason) -> NextStep {
    NextStep { gap: Some((to, reason)), expired: None, message: None }
}
