//! [`Outgoing`]: what one client has to get, and the means to report what it was sent.
//!
//! A protocol takes its answers from here, and passes a sink to [`Outgoing::deliver`] for its messages. Only
//! the native protocol looks ahead and moves the cursors itself, because it does so only after its socket has
//! accepted the frames.
//!
//! A delivery is charged to the client's window, with its credit in bytes, until the client acknowledges it.

use super::Subscriptions;
use super::catch_up::{CatchUps, HeldPage, is_before_log, reads_of};
use super::done::DoneByCursor;
use super::early_logs::is_early;
use super::lookahead::{Batch, Lookahead, Reads};
use super::merge::{Awaited, Bound};
use super::missed::{self, Loss, Missed};
use super::order_waits::OrderWaits;
use crate::clients::cursors::{Reported, StartKind, Sub, SubState};
use crate::clients::requests::Answer;
use crate::clients::window::Runs;
use crate::clients::{Advice, Client, ClientOutput, ClientView, CloseDetail, Redirects};
use crate::console::topic_for_log;
use crate::feed::FeedsState;
use crate::log::Logs;
use crate::log::topic_log::{SubscriberRef, TopicLog, Waking};
use crate::numbers::DeliveryNumber;
use crate::partition::PartitionsState;
use crate::stats::Stat;
use crate::trace::Trace;
use crate::trace::history::{Event, Extent, Send};
use crate::trace::latency::Tracing;
use crate::turn::Turn;
use multibeam_model::class::{PartitionId, is_internal};
use multibeam_model::ids::{LogSlot, SubIndex};
use multibeam_model::page::Replay;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::{GapReason, GoAwayReason, Offset, Position, SubscriptionId};
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;
use tracing::debug;

/// A delivery to a member of a group, whose acknowledgement will move the progress of its lane.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SentToMember {
    pub(crate) sub: SubIndex,
    pub(crate) number: DeliveryNumber,
    pub(crate) to: Position,
    pub(crate) kind: SentKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SentKind {
    /// A message or a gap that the client acknowledges.
    AwaitsAck,
    /// A message with QoS 0, which counts as acknowledged once it is sent.
    AtMostOnce,
    /// Neither a message nor a gap. It only passes over the messages of other lanes.
    Progress,
}

/// The credit of a delivery that takes no bytes of the client's window. It still has a number, and has to be
/// acknowledged.
pub(super) const NO_CREDIT: u32 = 0;

/// A member with this many unacknowledged deliveries is not told of the progress of its lanes. A PROGRESS
/// uses no credit, so there would be no limit to them while the member works on one message.
const LANE_PROGRESS_IN_FLIGHT_MAX: u64 = 2048;

/// The output of one client.
pub struct Outgoing<'a> {
    id: ConnectionId,
    client: &'a mut Client,
    close_detail: Option<&'a CloseDetail>,
    redirects: &'a Redirects,
    logs: &'a Logs,
    turn: &'a mut Turn,
    now: Time,
    runs: &'a mut Runs,
    trace: &'a mut Trace,
    sent_to_member: &'a mut Vec<SentToMember>,
    missed: &'a mut Missed,
    catch_ups: &'a CatchUps,
    done: &'a DoneByCursor,
    exhausted: &'a mut VecDeque<SubscriberRef>,
    awaited_pages: &'a mut Vec<SubscriberRef>,
    order_waits: &'a mut OrderWaits,
    feeds: &'a FeedsState,
    partitions: &'a PartitionsState,
    /// Whether subscribers of this shard have messages, and are not woken yet.
    has_unwoken: bool,
    /// A broadcast waits for further messages.
    has_held: bool,
}

/// The cursor of a subscription in one partition.
#[derive(Clone, Copy)]
pub struct CursorView<'a> {
    pub sub: SubIndex,
    pub subscription: SubscriptionId,
    /// The log of its topic or filter in that partition.
    pub log: &'a TopicLog,
    /// The last position that was sent. While it waits, the position at which it is to resume, if it has one.
    pub position: Option<Position>,
    /// It waits for its partition.
    pub is_waiting: bool,
    /// It waits, and its client is not to be told of it yet.
    pub is_hidden: bool,
}

/// A redirect for a client that can't choose its node, and so can only be disconnected.
#[derive(Clone, Copy, Debug)]
pub struct Departure {
    pub reason: GoAwayReason,
    /// The client should not connect again any earlier.
    pub retry_after_ms: u32,
    /// When a native client would leave.
    pub at: Time,
}

/// Where a subscription has started in one partition.
pub struct Started {
    pub from: Position,
    /// The last message at present, or the end of a replay of values or of one that a child continues.
    pub head: Position,
    /// Number of retained messages up to there. For a filter or a replay by pages it is not known in advance,
    /// and 0.
    pub count: u64,
    /// Whether a gap comes first, or an older page of history has lost its end.
    pub has_gap: bool,
}

impl<'a> Subscriptions<'a> {
    #[inline]
    pub(crate) fn outgoing(self, id: ConnectionId, now: Time) -> Outgoing<'a> {
        let ClientOutput { client, runs, redirects, close_detail } = self.clients.for_output(id.slot);
        let Self { state, turn, trace, logs, feeds, partitions, .. } = self;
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
            missed: &mut state.missed,
            catch_ups: &state.catch_ups,
            done: &state.done,
            exhausted: &mut state.exhausted,
            awaited_pages: &mut state.awaited_pages,
            order_waits: &mut state.order_waits,
            feeds,
            partitions,
            has_unwoken: state.unwoken.is_some() || state.broadcasts.has_backlog(),
            has_held: state.broadcasts.has_held(),
        }
    }
}

/// The turn, the connection and its answers.
impl<'a> Outgoing<'a> {
    pub const fn id(&self) -> ConnectionId {
        self.id
    }

    pub const fn now(&self) -> Time {
        self.now
    }

    pub const fn turn(&self) -> &Turn {
        self.turn
    }

    pub const fn turn_mut(&mut self) -> &mut Turn {
        self.turn
    }

    #[inline]
    pub fn client(&self) -> ClientView<'_> {
        ClientView::new(self.client, self.redirects, &self.turn.config)
    }

    /// What a client that is closing is told besides its close code.
    pub const fn close_detail(&self) -> Option<&'a CloseDetail> {
        self.close_detail
    }

    /// The first answer was sent.
    pub fn answer_sent(&mut self) {
        self.client.requests.answer_sent();
    }

    /// Returns the first answer, which counts as sent from then on.
    pub fn take_answer(&mut self) -> Option<Answer> {
        let answer = self.client().first_answer()?;
        self.answer_sent();
        Some(answer)
    }

    /// The first `count` receipts were sent.
    pub fn receipts_sent(&mut self, count: usize) {
        self.client.requests.receipts_sent(count);
    }

    /// What the client has to be told if [`ClientView::is_redirect_owed`].
    pub fn redirect_advice(&self) -> Advice<'_> {
        self.redirects.advice(self.id, self.client, self.turn, self.now)
    }

    pub const fn redirect_sent(&mut self) {
        self.redirects.mark_seen(self.client);
    }

    /// Returns the redirect that is due for the client, which counts as sent from then on.
    pub fn take_departure(&mut self) -> Option<Departure> {
        if !self.client().is_redirect_owed() {
            return None;
        }
        let Advice { reason, deadline, retry_after_ms, .. } = self.redirect_advice();
        self.redirect_sent();
        // After the deadline the node no longer serves the client, so it can't stay any longer.
        let at = self.now + Duration::from_millis(retry_after_ms.into()).min(deadline);
        Some(Departure { reason, retry_after_ms, at })
    }

    /// Notes whether the next delivery exceeds the client's window.
    pub const fn set_blocked(&mut self, is_blocked: bool) {
        self.client.is_blocked = is_blocked;
    }
}

/// The cursors.
impl<'a> Outgoing<'a> {
    pub(crate) fn cursor(&self, sub: SubIndex) -> CursorView<'a> {
        self.view_of(sub, &self.client.cursors[sub])
    }

    pub fn cursors(&self) -> impl Iterator<Item = CursorView<'a>> {
        self.client.cursors.iter().map(|(index, sub)| self.view_of(index, sub))
    }

    /// The cursors of one subscription.
    pub fn cursors_of(&self, subscription: SubscriptionId) -> impl Iterator<Item = CursorView<'a>> {
        self.client.cursors.with_id(subscription).map(|(index, sub)| self.view_of(index, sub))
    }

    fn view_of(&self, index: SubIndex, sub: &Sub) -> CursorView<'a> {
        CursorView {
            sub: index,
            subscription: sub.id,
            log: &self.logs[sub.log],
            position: if sub.is_waiting() { sub.resumes_at() } else { Some(sub.cursor) },
            is_waiting: sub.is_waiting(),
            is_hidden: sub.waiting().is_some_and(|waiting| waiting.is_hidden),
        }
    }

    /// The slot of the topic log that a subscription reads. `None` while it reads a page instead.
    #[inline]
    pub fn log_slot(&self, index: SubIndex) -> Option<LogSlot> {
        let sub = &self.client.cursors[index];
        (!sub.reads_pages()).then_some(sub.log)
    }

    /// The log that a subscription reads at present: its topic log, or the one that holds its page.
    #[inline(always)]
    pub fn log(&self, index: SubIndex) -> &'a TopicLog {
        let sub = &self.client.cursors[index];
        self.page(index).map_or_else(|| &self.logs[sub.log], |page| &page.log)
    }

    const fn subscriber(&self, sub: SubIndex) -> SubscriberRef {
        SubscriberRef { client: self.id.slot, sub }
    }

    /// Looks ahead from the cursor of a subscription. `None` while that waits for its partition. The result
    /// is a copy of the cursor that finds the next gaps and messages, in the topic log or in a page, and
    /// changes nothing.
    #[inline(always)]
    pub fn lookahead(&self, index: SubIndex) -> Option<Lookahead<'a>> {
        let sub = &self.client.cursors[index];
        let SubState::Active { mut next_index, mut has_delivered, reads_pages, .. } = sub.state else {
            return None;
        };
        let log = self.log(index);
        let cursor = sub.cursor;
        let mut page = None;
        let mut ranges = None;
        if reads_pages {
            let catch_up = self.catch_ups.get(self.subscriber(index));
            page = catch_up.page();
            ranges = catch_up.ranges.get();
            // The stored index refers to the topic log, and not to the log of the page.
            next_index = log.index_after(cursor);
            // Messages that were gone before the subscription began do not show that the client is too slow.
            has_delivered &= cursor.offset >= catch_up.began_at;
        }
        let class = self.turn.config.classes.class(log.partition.class);
        Some(Lookahead {
            log,
            reads: if reads_pages { Reads::Pages } else { Reads::of(log, class) },
            page,
            ranges,
            overflow: class.overflow,
            has_delivered,
            follows_progress: (!log.lane.is_whole()
                || self.client.is_leaving
                || self.redirects.is_draining())
                && self.unacknowledged() < LANE_PROGRESS_IN_FLIGHT_MAX,
            done: if self.client.is_in_group { self.done.after(self.subscriber(index), cursor) } else { &[] },
            sent: cursor,
            cursor,
            continues_after: if cursor.generation < log.generation() {
                self.continued_offset(log, cursor)
            } else {
                Some(Offset(0))
            },
            next_index,
            now: self.now,
        })
    }

    /// The offset in a log after which a cursor from an earlier generation goes on. `None` while the routes
    /// can't tell.
    #[cold]
    fn continued_offset(&self, log: &TopicLog, cursor: Position) -> Option<Offset> {
        if self.awaits_routes(log, cursor) {
            return None;
        }
        let continued = self.turn.routes().continued(log.partition, cursor);
        // If the generation of the log has nothing in common with that of the cursor, all its messages are
        // new to the client.
        Some(if continued.generation == log.generation() { continued.offset } else { Offset(0) })
    }

    /// Whether a cursor from an earlier generation has to wait for routes that say what the new generation
    /// has kept. A cursor at offset 0 has got no message that could be repeated, so it need not wait.
    fn awaits_routes(&self, log: &TopicLog, cursor: Position) -> bool {
        cursor.generation < log.generation() && cursor.offset > Offset(0) && is_early(log, self.turn)
    }

    fn unacknowledged(&self) -> u64 {
        self.client.window.acked().distance(self.client.window.sent()).unsigned_abs().into()
    }

    /// Where a cursor has started, for the answer to its request. `None` while it waits for its partition.
    pub fn started(&self, index: SubIndex) -> Option<Started> {
        let ahead = self.lookahead(index)?;
        let from = ahead.cursor;
        let mut has_gap = ahead.step().is_some_and(|step| step.gap.is_some());
        let log = &self.logs[self.client.cursors[index].log];
        // The messages can only be counted if this log has all that the subscription is going to read.
        let is_countable = !log.filter
            && ahead.reads != Reads::Pages
            && (ahead.reads == Reads::Topic || from >= log.first_prev());
        let first = from.max(log.position(ahead.continues_after.unwrap_or_default()));
        let count = if is_countable { log.next_index() - log.index_after(first) } else { 0 };
        // A client tells a replay from later messages by the end offset, so that must not include what was
        // stored since the start.
        let head = match self.client.cursors[index].state {
            SubState::Active { reports, reads_pages, .. } if reports != Reported::Head => {
                has_gap |= reports == Reported::ShortenedReplayEnd;
                let catch_up = reads_pages.then(|| self.catch_ups.get(self.subscriber(index)));
                catch_up.and_then(|catch_up| catch_up.replay_end).map_or(from, |end| log.position(end))
            }
            SubState::Active { .. } | SubState::Waiting(_) => log.head(),
        };
        Some(Started { from, head: head.max(from), count, has_gap })
    }

    /// The partitions that a subscription no longer has, and whose positions its client still needs, because
    /// a child that is out of reach inherits them (G6).
    pub fn former_ancestors(&self, subscription: SubscriptionId) -> BTreeSet<PartitionId> {
        let cursors = || self.client.cursors.with_id(subscription).map(|(_, sub)| sub);
        let partition_of = |sub: &Sub| self.logs[sub.log].partition;
        let inherits =
            |sub: &&Sub| sub.waiting().is_some_and(|waiting| waiting.start == StartKind::Inherited);
        let lineage = |sub: &Sub| self.turn.config.classes.lineage(partition_of(sub));
        let mut ancestors: BTreeSet<PartitionId> =
            cursors().filter(inherits).flat_map(lineage).map(|ancestor| ancestor.partition).collect();
        if !ancestors.is_empty() {
            cursors().for_each(|sub| _ = ancestors.remove(&partition_of(sub)));
        }
        ancestors
    }

    /// The last offset of the replay that a subscription has not finished yet.
    pub fn replay_end(&self, index: SubIndex) -> Option<Offset> {
        let sub = &self.client.cursors[index];
        Some(self.replay(index)?.to).filter(|to| sub.cursor.offset < *to)
    }

    /// The replay that a subscription is reading.
    fn replay(&self, index: SubIndex) -> Option<Replay> {
        if self.client.cursors[index].reads_pages() {
            self.catch_ups.get(self.subscriber(index)).replay
        } else {
            None
        }
    }

    /// The page that a subscription is reading. `None` while it reads its topic log, or waits for a page.
    #[inline]
    fn page(&self, index: SubIndex) -> Option<&'a HeldPage> {
        if self.client.cursors[index].reads_pages() {
            self.catch_ups.get(self.subscriber(index)).page()
        } else {
            None
        }
    }

    /// Counts an event, unless this is the internal client.
    #[inline]
    pub fn count(&mut self, stat: Stat, count: u64) {
        if !self.id.is_internal() {
            self.turn.stats.add(stat, count);
        }
    }

    /// Counts messages as in flight that use the same credit each. Returns false and does nothing for a
    /// member of a group, whose messages have to be passed to [`Outgoing::charge_one`].
    #[inline]
    pub fn try_charge_all(&mut self, count: u32, credit: u32) -> bool {
        // A group has to know the position of each delivery, to move its progress when that is acknowledged.
        if self.client.is_in_group {
            return false;
        }
        self.client.window.add(self.runs, count, credit, self.now);
        true
    }

    /// Counts one delivery as in flight, which moves a subscription to the position `to`.
    pub fn charge_one(&mut self, sub: SubIndex, to: Position, credit: u32) {
        self.charge(sub, to, credit, SentKind::AwaitsAck);
    }

    /// Counts one delivery as in flight. For a member of a group, it also records the position that its
    /// acknowledgement will cover.
    pub(super) fn charge(&mut self, sub: SubIndex, to: Position, credit: u32, kind: SentKind) {
        self.client.window.add(self.runs, 1, credit, self.now);
        if self.client.is_in_group {
            self.sent_to_member.push(SentToMember { sub, number: self.client.window.sent(), to, kind });
        }
    }

    /// Moves a cursor past messages that were sent and charged.
    #[inline(always)]
    pub fn messages_sent(&mut self, sub: SubIndex, batch: &Batch) {
        self.messages_sent_as(sub, batch, None);
    }

    #[inline(always)]
    pub(super) fn messages_sent_as(&mut self, sub: SubIndex, batch: &Batch, exception: Option<Extent>) {
        let Batch { partition, first, from, count, to, is_conflated, .. } = *batch;
        if is_conflated {
            // The client gets no gap for the replaced messages, but the delivery history has to explain where
            // they went.
            let log = self.log(sub);
            let replaced_to = log.position(log.prev(first).expect("the message is in the log"));
            self.record_gap(sub, replaced_to, GapReason::Conflated);
        }
        self.count(Stat::Delivered, count.into());
        self.move_cursor(sub, to, first + u64::from(count));
        let number = self.client.window.sent();
        let extent = exception.unwrap_or_else(|| Extent::of(to.offset.0 - from.0));
        self.trace.record_send(self.id, self.now, Send { sub, number, to, partition, extent });
        // If these messages include the one whose latency is measured, the sample now waits for its
        // acknowledgement.
        if self.client.tracing == Tracing::Send
            && self.trace.latencies().handle_sent(self.id, sub, to, number, self.now)
        {
            self.client.tracing = Tracing::Ack;
        }
    }

    /// Moves a cursor past a gap that was sent. A gap counts as a delivery without credit.
    pub fn gap_sent(&mut self, sub: SubIndex, to: Position, reason: GapReason) {
        self.record_loss(sub, reason.label(), self.messages_in_gap(sub, to, reason));
        self.pass_gap(sub, to, reason);
    }

    /// As [`Self::gap_sent`], without telling the operator of lost messages.
    pub(super) fn pass_gap(&mut self, sub: SubIndex, to: Position, reason: GapReason) {
        // The gap is recorded first, because that needs the cursor at which it begins.
        self.record_gap(sub, to, reason);
        self.count(Stat::Gaps, 1);
        self.count(Stat::UncertainGaps, (reason == GapReason::Uncertain).into());
        if let Some(page) = self.page(sub).filter(|_| reason == GapReason::Uncertain) {
            let ranges = &self.catch_ups.get(self.subscriber(sub)).ranges;
            ranges.set(ranges.get().map(|ranges| ranges.after_gap(to.offset, page)));
        }
        self.charge_one(sub, to, NO_CREDIT);
        self.move_cursor(sub, to, self.log(sub).index_after(to));
        let reads_cache = reads_of(self.log(sub), self.turn) == Reads::Latest;
        if reads_cache
            && let SubState::Active { has_delivered, reads_pages: false, .. } =
                &mut self.client.cursors[sub].state
        {
            // The subscription begins anew in another generation. What that has evicted so far does not show
            // that the client is slow.
            *has_delivered &= reason != GapReason::Generation;
        }
    }

    /// Moves a cursor to the position of a `Next::Progress` that was sent. It counts as a delivery without
    /// credit.
    pub fn progress_sent(&mut self, sub: SubIndex, to: Position) {
        let catch_up = self.page(sub).map(|_| self.catch_ups.get(self.subscriber(sub)));
        // The delivery history must not count a message as sent that an earlier gap stands for.
        if catch_up.and_then(|catch_up| catch_up.ranges.get()).is_some_and(|ranges| ranges.covers(to.offset))
        {
            let from = self.client.cursors[sub].cursor;
            self.trace.record_event(
                self.id,
                self.now,
                Event::Gap { sub, from, to, reason: GapReason::Uncertain },
            );
        }
        self.charge(sub, to, NO_CREDIT, SentKind::Progress);
        // Unlike `move_cursor`, this leaves `has_delivered` as it is, because the client has got neither a
        // message nor a gap.
        let next = self.log(sub).index_after(to);
        let sub = &mut self.client.cursors[sub];
        sub.cursor = to;
        if let SubState::Active { next_index, .. } = &mut sub.state {
            *next_index = next;
        }
    }

    /// The number of messages that a subscription loses with the gap that begins at its cursor.
    fn messages_in_gap(&self, index: SubIndex, to: Position, reason: GapReason) -> u64 {
        let sub = &self.client.cursors[index];
        let log = self.log(index);
        let page = self.page(index);
        // A subscriber that was reading the log when its messages were evicted knows their number.
        if let SubState::Active { next_index, reads_pages: false, .. } = sub.state
            && reason == GapReason::Overflow
            && next_index < log.evicted()
        {
            return (log.evicted() - next_index).min(to.offset.0 - sub.cursor.offset.0);
        }
        // A subscription from a time begins without a position, and has missed nothing. A group has had one,
        // and has lost it.
        if sub.cursor == Position::default() && !self.client.is_in_group {
            return 0;
        }
        // Otherwise the number can only be estimated.
        let messages_max = page.map_or(log.evicted().max(1), |page| page.losses.messages_max);
        missed::count(log, sub.cursor, to, reason, messages_max)
    }

    /// Tells the operator that a subscription will not get some messages. Pages of history, the internal
    /// client and the console do not count.
    pub fn record_loss(&mut self, sub: SubIndex, reason: &'static str, messages: u64) {
        if messages > 0 && self.id.has_socket() && !is_internal(&self.log(sub).text) {
            self.turn.stats.add(Stat::MessagesLost, messages);
            let topic = self.log(sub).text.clone();
            let client = self.client.info();
            self.missed.push(Loss { connection: self.id, client, mqtt_id: None, topic, reason, messages });
        }
    }

    /// Writes a gap that begins at the cursor to the debug log and to the delivery history. The gaps of all
    /// protocols pass through here.
    fn record_gap(&mut self, sub: SubIndex, to: Position, reason: GapReason) {
        let cursor = &self.client.cursors[sub];
        let from = cursor.cursor;
        let log = &self.logs[cursor.log];
        debug!(
            client = ?self.id,
            subscription = cursor.id.0,
            topic = topic_for_log(&log.text),
            partition = %log.partition,
            %from,
            %to,
            reason = reason.label(),
            reads_pages = cursor.reads_pages(),
            "gap sent"
        );
        // The gap may cover the message whose latency is measured, and the sample would then never be
        // completed.
        if self.client.tracing == Tracing::Send && self.trace.latencies().cancel(self.id, Some(sub)) {
            self.client.tracing = Tracing::None;
        }
        self.trace.record_event(self.id, self.now, Event::Gap { sub, from, to, reason });
    }

    /// Says in the debug log which cursor is the reason for closing a client as too slow.
    #[cold]
    pub fn log_too_slow(&self, sub: SubIndex) {
        let cursor = &self.client.cursors[sub];
        let log = self.log(sub);
        debug!(
            client = ?self.id,
            subscription = cursor.id.0,
            topic = topic_for_log(&log.text),
            partition = %log.partition,
            position = %cursor.cursor,
            evicted_to = %log.first_prev(),
            "subscriber is too slow for a class that disconnects"
        );
    }

    /// Moves a cursor forward past a message or a gap. `next` is the index of the first message after `to`.
    #[inline]
    fn move_cursor(&mut self, index: SubIndex, to: Position, next: u64) {
        let sub = &mut self.client.cursors[index];
        assert!(sub.cursor < to, "{:?} moved from {} back to {to}", sub.id, sub.cursor);
        let SubState::Active { next_index, has_delivered, .. } = &mut sub.state else {
            unreachable!("a waiting subscription has delivered")
        };
        sub.cursor = to;
        *next_index = next;
        *has_delivered = true;
    }

    /// Moves a cursor that has more to send to the end of the queue, so that busy topics do not starve
    /// others.
    #[inline]
    pub fn requeue(&mut self, sub: SubIndex) {
        self.client.cursors.remove_pending(sub);
        self.client.cursors.push_pending(sub);
    }

    /// Takes a cursor that has sent all that it can read out of the queue. The next message of its log makes
    /// it pending again.
    #[inline]
    pub fn mark_exhausted(&mut self, sub: SubIndex) {
        self.client.cursors.remove_pending(sub);
        // If it needs a page instead, nothing would wake it, so the catch-up has to look at it after the
        // commits of the turn.
        if self.may_need_page(sub) {
            self.exhausted.push_back(self.subscriber(sub));
        }
    }

    /// As [`Outgoing::mark_exhausted`], for a cursor that has just sent this batch. It skips the check for a
    /// page if the log has the whole history.
    #[inline]
    pub fn mark_exhausted_after(&mut self, sub: SubIndex, batch: &Batch) {
        if batch.has_whole_history {
            self.client.cursors.remove_pending(sub);
        } else {
            self.mark_exhausted(sub);
        }
    }

    /// Whether a cursor reads pages already, or has fallen before a log that only caches the latest messages.
    #[inline]
    fn may_need_page(&self, index: SubIndex) -> bool {
        let sub = &self.client.cursors[index];
        match sub.state {
            SubState::Waiting(_) => false,
            SubState::Active { reads_pages: false, next_index, .. } => {
                let log = &self.logs[sub.log];
                reads_of(log, self.turn) == Reads::Latest
                    && is_before_log(log, sub.cursor, next_index, self.now)
            }
            SubState::Active { reads_pages: true, .. } => true,
        }
    }
}

/// For [`super::merge`].
impl Outgoing<'_> {
    pub(super) fn clear_pending(&mut self) {
        self.client.cursors.clear_pending();
    }

    /// Whether a subscription has a message at hand that may have overtaken one for another topic log. The
    /// watermark of a partition is the position before which all logs of this shard have received their
    /// messages.
    pub(super) fn is_beyond_watermark(&self, sub: SubIndex) -> bool {
        let log = self.log(sub);
        self.feeds.watermark(log.partition, self.partitions) < log.last()
    }

    /// The cursors that are not pending, but may still get a message before those of the pending ones. It
    /// usually does not have to look at the log of any cursor, which matters for a client with thousands of
    /// them.
    pub(super) fn unsettled_cursors(&self, is_beyond_watermark: bool) -> impl Iterator<Item = SubIndex> {
        // In each of these cases, a cursor that looks idle may have an earlier message: one that is still on
        // its way, one for which it was not woken yet, or one in a page that it has not asked for yet.
        let includes_all = is_beyond_watermark || self.has_unwoken || !self.exhausted.is_empty();
        let is_held = move |sub: &Sub| self.has_held && self.logs[sub.log].waking != Waking::Done;
        let is_unsettled =
            move |sub: &Sub| includes_all || sub.is_waiting() || sub.reads_pages() || is_held(sub);
        let cursors = self.client.cursors.iter();
        cursors.filter(move |(_, sub)| !sub.is_pending() && is_unsettled(sub)).map(|(index, _)| index)
    }

    /// The bound that a cursor sets while it has no message at hand.
    pub(super) fn bound(&self, index: SubIndex) -> Bound {
        let sub = &self.client.cursors[index];
        let log = &self.logs[sub.log];
        // A cursor that has not been placed may have any message. One that needs a page has none up to its
        // position. Any other has none before the watermark of the partition, nor up to the progress of its
        // log.
        let (position, awaits) = if sub.is_waiting() || self.awaits_routes(log, sub.cursor) {
            (Position::default(), Awaited::Start)
        } else if self.may_need_page(index) {
            (sub.cursor.next(), Awaited::Page)
        } else {
            let watermark = self.feeds.watermark(log.partition, self.partitions);
            (watermark.max(sub.cursor.max(log.passed()).next()), Awaited::Watermark)
        };
        Bound { position, awaits, sub: index }
    }

    /// Makes the next page of a subscription urgent.
    pub(super) fn await_page(&mut self, sub: SubIndex) {
        self.awaited_pages.push(self.subscriber(sub));
    }

    /// Wakes a subscription when no message of its partition before `position` can be on its way to the
    /// client any more.
    pub(super) fn await_watermark(&mut self, sub: SubIndex, position: Position) {
        self.order_waits.begin(self.subscriber(sub), self.log(sub).partition, position, self.now);
    }
}
