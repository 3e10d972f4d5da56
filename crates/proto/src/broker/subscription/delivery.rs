//! Delivery: decides what a subscription gets next, and moves its cursor once that was sent.
//!
//! This is where a gap is decided. A protocol first looks ahead with a [`Lookahead`], which changes nothing, and encodes what it
//! finds. It then reports to [`Outgoing`] what its socket has accepted. The rest is found again by the next look, so messages that a
//! slow client has not taken can still be evicted or conflated.

use super::Subscriptions;
use super::catch_up::{CatchUps, HeldPage, is_before};
use crate::broker::base::stats::Stat;
use crate::broker::base::{SubIndex, Turn};
use crate::broker::clients::cursors::{Reads, SubState};
use crate::broker::clients::window::Runs;
use crate::broker::clients::{Client, ClientOutput, CloseDetail, Redirects};
use crate::broker::log::Logs;
use crate::broker::log::topic_log::{NextStep, SubscriberRef, TopicLog};
use crate::broker::trace::Trace;
use crate::broker::trace::history::{Event, Send};
use crate::broker::trace::latency::Tracing;
use crate::class::{Overflow, PartitionId};
use crate::ids::ConnectionId;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::{GapReason, Offset, Position};
use std::collections::VecDeque;

/// The output of one client.
pub(crate) struct Outgoing<'a> {
    pub(crate) id: ConnectionId,
    pub(crate) client: &'a mut Client,
    pub(crate) close_detail: Option<&'a CloseDetail>,
    pub(crate) redirects: &'a Redirects,
    pub(crate) logs: &'a Logs,
    pub(crate) turn: &'a mut Turn,
    pub(crate) now: Time,
    runs: &'a mut Runs,
    trace: &'a mut Trace,
    sent_to_member: &'a mut Vec<Send>,
    catch_ups: &'a CatchUps,
    exhausted: &'a mut VecDeque<SubscriberRef>,
}

/// A copy of a cursor, which runs ahead of what was sent.
pub(crate) struct Lookahead<'a> {
    /// The topic log of the subscription, or the log that holds its page.
    pub(crate) log: &'a TopicLog,
    reads: Reads,
    page: Option<&'a HeldPage>,
    overflow: Overflow,
    has_delivered: bool,
    /// Where the subscription is.
    sent: Position,
    cursor: Position,
    next_index: u64,
    now: Time,
}

/// What a subscription gets next.
pub(crate) enum Next {
    /// Up to two gaps, first for missing messages and then for expired ones, and then the message at an index of the log. If
    /// `is_conflated`, that message stands for earlier ones, and no gap is reported for them.
    Deliver { gaps: [Option<Gap>; 2], message: Option<u64>, is_conflated: bool },
    /// A filter has no further message up to this position.
    Progress(Position),
    /// Nothing until what was found so far has been sent.
    Pause,
    /// Messages were evicted before the client got them, and their class says to disconnect it.
    TooSlow,
}

/// Messages after `from` and up to `to` will not be delivered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Gap {
    pub(crate) from: Position,
    pub(crate) to: Position,
    pub(crate) reason: GapReason,
}

/// Consecutive messages of a subscription. It has all that is needed to move the cursor without reading the log, which the sends have
/// displaced from the processor's cache by then.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Batch {
    pub(crate) partition: PartitionId,
    /// Index and offset of the first message.
    pub(crate) first: u64,
    pub(crate) from: Offset,
    pub(crate) count: u32,
    /// Position of the last message.
    pub(crate) to: Position,
    /// The first message stands for earlier ones.
    pub(crate) is_conflated: bool,
}

/// Where a subscription has started in one partition.
pub(crate) struct Started {
    pub(crate) from: Position,
    /// The last message at present, or the end of a replay of values.
    pub(crate) head: Position,
    /// Number of retained messages up to there. For a filter or a replay by pages it is not known in advance, and 0.
    pub(crate) count: u64,
    /// Whether a gap comes first.
    pub(crate) has_gap: bool,
}

impl<'a> Subscriptions<'a> {
    #[inline]
    pub(crate) fn outgoing(self, id: ConnectionId, now: Time) -> Outgoing<'a> {
        let ClientOutput { client, runs, redirects, close_detail } = self.clients.for_output(id.slot);
        let Self { state, turn, trace, logs, .. } = self;
        Outgoing {
            id,
            client,
            close_detail,
            redirects,
            logs,
            turn,
            now,
            runs,
            trace,
            sent_to_member: &mut state.sent_to_member,
            catch_ups: &state.catch_ups,
            exhausted: &mut state.exhausted,
        }
    }
}

impl Lookahead<'_> {
    /// What comes next, or `None` at the end of the log. Moves past the gaps, but not past the message.
    #[inline]
    pub(crate) fn next(&mut self) -> Option<Next> {
        let Some(NextStep { gap, expired, message }) = self.step() else {
            self.cursor = self.end_of_page()?;
            return Some(Next::Progress(self.cursor));
        };
        if expired.is_some() && self.page.is_some_and(|page| page.omits_messages) {
            return Some(self.next_expired_alone());
        }
        let is_overflow = matches!(gap, Some((_, GapReason::Overflow)));
        if is_overflow && self.overflow == Overflow::Disconnect {
            if self.cursor > self.sent {
                // The messages before the gap come first, so that the client resumes after them.
                return Some(Next::Pause);
            } else if self.has_delivered {
                return Some(Next::TooSlow);
            }
        }
        let is_conflated = is_overflow && self.is_replaced() && expired.is_none() && message.is_some();
        let is_hidden = |reason| {
            is_conflated || (reason == GapReason::Generation && mutations::on(Mutation::GenerationWithoutGap))
        };
        let missing = gap.filter(|(_, reason)| !is_hidden(*reason)).map(|(to, reason)| Gap {
            from: self.cursor,
            to,
            reason,
        });
        let from = missing.map_or(self.cursor, |missing| missing.to);
        let too_old = expired.filter(|_| !mutations::on(Mutation::ExpiredWithoutGap)).map(|to| Gap {
            from,
            to,
            reason: GapReason::Expired,
        });
        self.cursor = expired.or(gap.map(|(to, _)| to)).unwrap_or(self.cursor);
        self.next_index = message.unwrap_or_else(|| self.log.index_after(self.cursor));
        let gaps = if mutations::on(Mutation::GapOmitted) { [None, None] } else { [missing, too_old] };
        Some(Next::Deliver { gaps, message, is_conflated })
    }

    /// Goes on to the next message, which has expired, and then reports a gap for it alone. A wider gap could cover retained messages.
    #[cold]
    fn next_expired_alone(&mut self) -> Next {
        let offset =
            self.log.offset(self.log.index_after(self.cursor)).expect("the log has an expired message");
        let (from, to) = (self.log.position(Offset(offset.0 - 1)), self.log.position(offset));
        if self.cursor < from {
            self.cursor = from;
            return Next::Progress(from);
        }
        self.cursor = to;
        Next::Deliver {
            gaps: [None, Some(Gap { from, to, reason: GapReason::Expired })],
            message: None,
            is_conflated: false,
        }
    }

    /// Whether the messages come from a replay of last values.
    pub(crate) fn is_replaying_values(&self) -> bool {
        self.page.is_some_and(|page| page.omits_messages)
    }

    /// The body of the message that [`Lookahead::next`] has returned. The native protocol sends the stored frames of the log instead.
    pub(crate) fn body(&self) -> &[u8] {
        self.log.message(self.next_index).expect("the message is in the log").1.body
    }

    /// Moves past `count` messages without a gap between them, beginning with the one that [`Lookahead::next`] has returned.
    #[inline]
    pub(crate) fn take(&mut self, count: u32, is_conflated: bool) -> Batch {
        let (log, first) = (self.log, self.next_index);
        let offset = |index| log.offset(index).expect("the messages are in the log");
        self.next_index += u64::from(count);
        self.cursor = log.position(offset(self.next_index - 1));
        Batch { partition: log.partition, first, from: offset(first), count, to: self.cursor, is_conflated }
    }

    #[inline]
    pub(crate) fn is_at_end(&self) -> bool {
        self.step().is_none() && self.end_of_page().is_none()
    }

    #[inline]
    fn step(&self) -> Option<NextStep> {
        let step = self.log.next_step(self.cursor, self.next_index, self.now);
        match self.reads {
            Reads::Topic => step,
            Reads::Latest if mutations::on(Mutation::FilterNotPaged) => step,
            Reads::Latest => match step?.gap {
                None => step,
                Some((_, GapReason::Generation)) => {
                    Some(gap_only(self.log.position(Offset(0)), GapReason::Generation))
                }
                // Only a page can say whether these messages are lost.
                Some(_) => None,
            },
            Reads::Pages => self.page.and_then(|page| step.or_else(|| self.gap_at_end(page))),
        }
    }

    /// The gap between the last message of a page and its end.
    fn gap_at_end(&self, page: &HeldPage) -> Option<NextStep> {
        let to = page.losses.to.min(page.to);
        let reason = match to <= page.losses.uncertain_to {
            true => GapReason::Uncertain,
            false if self.is_replaced() => GapReason::Conflated,
            false => GapReason::Overflow,
        };
        (self.cursor.offset < to).then(|| gap_only(self.log.position(to), reason))
    }

    /// Whether the messages that are missing after the cursor count as conflated, provided that later ones exist.
    fn is_replaced(&self) -> bool {
        self.overflow == Overflow::Conflate
            && self.page.is_none_or(|page| page.losses.unreplaced_to <= self.cursor.offset)
    }

    /// The end of the page, unless the cursor has reached it.
    fn end_of_page(&self) -> Option<Position> {
        self.page.map(|page| self.log.position(page.to)).filter(|end| self.cursor < *end)
    }
}

const fn gap_only(to: Position, reason: GapReason) -> NextStep {
    NextStep { gap: Some((to, reason)), expired: None, message: None }
}

impl<'a> Outgoing<'a> {
    /// The log that a subscription reads at present: its topic log, or the one that holds its page.
    #[inline]
    pub(crate) fn log(&self, index: SubIndex) -> &'a TopicLog {
        let sub = &self.client.cursors[index];
        let page = sub.reads_pages().then(|| self.catch_ups.get(self.subscriber(index)).page());
        page.flatten().map_or_else(|| &self.logs[sub.log], |page| &page.log)
    }

    const fn subscriber(&self, sub: SubIndex) -> SubscriberRef {
        SubscriberRef { client: self.id.slot, sub }
    }

    /// Looks ahead from the cursor of a subscription. `None` while that waits for its partition.
    #[inline]
    pub(crate) fn lookahead(&self, index: SubIndex) -> Option<Lookahead<'a>> {
        let sub = &self.client.cursors[index];
        let SubState::Active { mut next_index, mut has_delivered, reads, .. } = sub.state else {
            return None;
        };
        let (log, mut page, cursor) = (self.log(index), None, sub.cursor);
        if reads == Reads::Pages {
            let catch_up = self.catch_ups.get(self.subscriber(index));
            (page, next_index) = (catch_up.page(), log.index_after(cursor));
            has_delivered &= cursor.offset >= catch_up.began_at;
        }
        let overflow = self.turn.config.classes.class(log.partition.class).overflow;
        Some(Lookahead {
            log,
            reads,
            page,
            overflow,
            has_delivered,
            sent: cursor,
            cursor,
            next_index,
            now: self.now,
        })
    }

    /// `None` while the subscription waits for its partition.
    pub(crate) fn started(&self, index: SubIndex) -> Option<Started> {
        let ahead = self.lookahead(index)?;
        let (from, has_gap) = (ahead.cursor, ahead.step().is_some_and(|step| step.gap.is_some()));
        let log = &self.logs[self.client.cursors[index].log];
        let is_known = !log.filter
            && ahead.reads != Reads::Pages
            && (ahead.reads == Reads::Topic || from >= log.first_prev());
        let count = if !is_known { 0 } else { log.next_index() - log.index_after(from) };
        // A client tells values from later messages by the head, so that must not include what was stored since the start.
        let head = match self.client.cursors[index].state {
            SubState::Active { wants_values: true, reads, .. } => {
                let replay =
                    (reads == Reads::Pages).then(|| self.catch_ups.get(self.subscriber(index)).replay);
                replay.flatten().map_or(from, |replay| Position { offset: replay.to, ..from })
            }
            SubState::Active { .. } | SubState::Waiting(_) => log.head(),
        };
        Some(Started { from, head: head.max(from), count, has_gap })
    }

    /// The last offset of the replay that a subscription has not finished yet.
    pub(crate) fn replay_end(&self, index: SubIndex) -> Option<Offset> {
        let sub = &self.client.cursors[index];
        let replay = sub.reads_pages().then(|| self.catch_ups.get(self.subscriber(index)).replay)??;
        Some(replay.to).filter(|to| sub.cursor.offset < *to)
    }

    /// Counts an event, unless this is the internal client.
    #[inline]
    pub(crate) fn count(&mut self, stat: Stat, count: u64) {
        if !self.id.is_internal() {
            self.turn.stats.add(stat, count);
        }
    }

    /// Counts messages as in flight that use the same credit each. Returns false and does nothing for a member of a group, whose
    /// messages have to be passed to [`Outgoing::charge_one`].
    #[inline]
    pub(crate) fn charge_all(&mut self, count: u32, credit: u32) -> bool {
        if !self.client.is_in_group {
            self.client.window.add(self.runs, count, credit, self.now);
        }
        !self.client.is_in_group
    }

    /// Counts one delivery as in flight, which moves a subscription to the position `to`.
    pub(crate) fn charge_one(&mut self, sub: SubIndex, to: Position, credit: u32) {
        self.client.window.add(self.runs, 1, credit, self.now);
        if self.client.is_in_group {
            self.sent_to_member.push(Send {
                sub,
                number: self.client.window.sent(),
                to,
                partition: PartitionId::default(),
                span: 0,
            });
        }
    }

    /// Moves a cursor past messages that were sent and charged.
    #[inline]
    pub(crate) fn messages_sent(&mut self, sub: SubIndex, batch: &Batch) {
        let Batch { partition, first, from, count, to, is_conflated } = *batch;
        if is_conflated {
            let log = self.log(sub);
            self.record_gap(
                sub,
                log.position(log.prev(first).expect("the message is in the log")),
                GapReason::Conflated,
            );
        }
        self.count(Stat::Delivered, count.into());
        self.move_cursor(sub, to, first + u64::from(count));
        let (number, span) =
            (self.client.window.sent(), u32::try_from(to.offset.0 - from.0).unwrap_or(u32::MAX));
        self.trace.record_send(self.id, self.now, Send { sub, number, to, partition, span });
        if self.client.tracing == Tracing::Send
            && self.trace.latencies().handle_sent(self.id, sub, to, number, self.now)
        {
            self.client.tracing = Tracing::Ack;
        }
    }

    /// Moves a cursor past a gap that was sent. A gap counts as a delivery without credit.
    pub(crate) fn gap_sent(&mut self, sub: SubIndex, to: Position, reason: GapReason) {
        self.record_gap(sub, to, reason);
        self.count(Stat::Gaps, 1);
        self.charge_one(sub, to, 0);
        self.move_cursor(sub, to, self.log(sub).index_after(to));
        if let SubState::Active { has_delivered, reads: Reads::Latest, .. } =
            &mut self.client.cursors[sub].state
        {
            // The subscription begins anew in another generation. What that has evicted so far does not show that the client is slow.
            *has_delivered &= reason != GapReason::Generation;
        }
    }

    /// Moves a cursor to the position of a [`Next::Progress`] that was sent. It counts as a delivery without credit.
    pub(crate) fn progress_sent(&mut self, sub: SubIndex, to: Position) {
        self.charge_one(sub, to, 0);
        self.client.cursors[sub].cursor = to;
    }

    fn record_gap(&mut self, sub: SubIndex, to: Position, reason: GapReason) {
        if self.client.tracing == Tracing::Send && self.trace.latencies().cancel(self.id, Some(sub)) {
            self.client.tracing = Tracing::None;
        }
        self.trace.record_event(
            self.id,
            self.now,
            Event::Gap { sub, from: self.client.cursors[sub].cursor, to, reason },
        );
    }

    #[inline]
    fn move_cursor(&mut self, index: SubIndex, to: Position, next: u64) {
        let sub = &mut self.client.cursors[index];
        assert!(sub.cursor < to, "{:?} moved from {} back to {to}", sub.id, sub.cursor);
        let SubState::Active { next_index, has_delivered, .. } = &mut sub.state else {
            unreachable!("a waiting subscription has delivered")
        };
        (sub.cursor, *next_index, *has_delivered) = (to, next, true);
    }

    /// A subscription was served. If it has more, it goes to the end of the queue, so that busy topics do not starve others.
    #[inline]
    pub(crate) fn requeue(&mut self, sub: SubIndex, has_more: bool) {
        self.client.cursors.remove_pending(sub);
        if has_more {
            self.client.cursors.push_pending(sub);
        } else if self.may_need_page(sub) {
            self.exhausted.push_back(self.subscriber(sub));
        }
    }

    #[inline]
    fn may_need_page(&self, index: SubIndex) -> bool {
        let sub = &self.client.cursors[index];
        match sub.state {
            SubState::Waiting(_) | SubState::Active { reads: Reads::Topic, .. } => false,
            SubState::Active { reads: Reads::Latest, next_index, .. } => {
                is_before(&self.logs[sub.log], sub.cursor, next_index, self.now)
            }
            SubState::Active { reads: Reads::Pages, .. } => true,
        }
    }
}
