//! Start of subscriptions. A subscription joins its topic logs at once, waits until the state of all of them
//! is known, and then starts with one answer.
//!
//! The state of a topic log consists of its generation and the range of its messages. A log in this node's
//! replica knows it at once. A copy, which follows a log on another shard or node, has to ask for it.
//!
//! Refusing a subscription can remove topic logs and other cursors. So the functions here that take a slot
//! accept an empty one.
//!
//! A replay is read in pages, see `catch_up`.
//!
//! A subscription does not wait for unreachable partitions, but lists them as missing and starts there later.
//! Waiting would hold up the later acknowledgements of its connection, and a refusal would let one partition
//! block a filter that covers hundreds.

use super::catch_up::{is_before_log, reads_of};
use super::early_logs::is_early;
use super::lookahead::Reads;
use super::parts::{Beginning, Continuation, Part};
use super::{CURSOR_BYTES_MAX, SUBSCRIBER_BYTES, Subscriptions, is_exempt, shared_bytes};
use crate::clients::cursors::{Reported, StartKind, Sub, SubState, Waiting};
use crate::clients::requests::Answer;
use crate::console::topic_for_log;
use crate::feed::Opener;
use crate::feed::ends::{CheckTicket, Verdict};
use crate::feed::scans::{SCANS_SHARE, Visited};
use crate::log::TopicLogState;
use crate::log::topic_log::{Source, SubscriberRef, TopicLog};
use crate::numbers::RequestNumber;
use crate::stats::Stat;
use crate::trace::history::Event;
use crate::turn::{Turn, work};
use multibeam_model::class::{ClassSet, PartitionId};
use multibeam_model::ids::{LogSlot, SubIndex};
use multibeam_model::log_name::TopicLogName;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::page::{Replay, ReplayKind};
use multibeam_model::{ConnectionId, TopicLogId};
use multibeam_wire::{
    ChannelId, CloseCode, ErrorCode, Offset, Outcome, Position, SubscriptionId, SystemStart,
};
use std::collections::BTreeSet;
use tracing::debug;

/// How far the clock that has stamped a message may be ahead of the one that has numbered a later generation.
const CLOCK_MARGIN_MS: u64 = 1000;

/// Decides where one cursor starts, once the state of its topic log is known.
struct Placement<'a> {
    log: &'a TopicLog,
    start: StartKind,
    /// The position after which the client resumes, or else the beginning of the log's generation.
    after: Position,
    /// The replay that the client has asked for.
    requested: Option<multibeam_wire::Replay>,
    /// The end of that replay, if the client has named one.
    requested_end: Option<Offset>,
    /// For a lane that its group has not read before: where the partition ended when the first such lane
    /// started.
    group_start: Option<Position>,
    /// Set if the cursor had started before a split.
    continuation: Option<Continuation>,
}

impl Placement<'_> {
    /// Whether the log itself knows where the subscription starts, which saves reading a page.
    fn is_start_in_log(&self, turn: &Turn) -> bool {
        let log = self.log;
        let has_everything = !log.filter && log.first_prev().offset == Offset(0);
        match self.start {
            // Only a page can tell whether this start needs a gap for earlier messages.
            StartKind::First => has_everything,
            // The log has the whole history of its topic, so a page could not add anything.
            _ if reads_of(log, turn) == Reads::Topic => true,
            // A filter starts with the last message of each of its topics, which its log does not know.
            StartKind::Last => {
                !log.filter && log.before_last() < log.head() && log.first_prev() <= log.before_last()
            }
            StartKind::Oldest | StartKind::New | StartKind::After | StartKind::Inherited => has_everything,
        }
    }

    /// The replay with which the subscription begins, if it has to read stored messages by pages.
    fn replay(&self, turn: &Turn) -> Option<Replay> {
        let head = self.log.head();
        let replay = match (self.requested, self.start) {
            // The end that the client has named applies even beyond the end offset. A replica that lags must
            // not end the replay early, or it would take the messages up to that end for new ones.
            (Some(replay), _) => Replay::requested(replay, self.requested_end.unwrap_or(head.offset)),
            // The gap for a lost generation comes before the replay, and may not have been sent yet.
            (None, _) if self.continuation.is_some() && self.after == Position::default() => {
                return self.continuation?.replay;
            }
            (None, _) if self.continuation.is_some() => self.continuation?.replay?,
            (None, _) if self.is_start_in_log(turn) => return None,
            (None, StartKind::Last) => Replay::new(ReplayKind::Last, head.offset),
            (None, StartKind::First) => Replay::from_beginning(head.offset),
            (None, StartKind::Oldest) => {
                let to = self.group_start.unwrap_or(head);
                // The group has started in an earlier generation, whose offsets mean nothing in this one.
                if to.generation != head.generation {
                    return None;
                }
                Replay::new(ReplayKind::All(None), to.offset)
            }
            (None, StartKind::New | StartKind::After | StartKind::Inherited) => return None,
        };
        // There is nothing to replay if the cursor is from another generation, or is at the end already.
        (self.after.generation == head.generation && self.after.offset < replay.to).then_some(replay)
    }

    /// Whether the subscription should have begun in an earlier generation, so that it first has to get a gap
    /// for that.
    fn has_lost_generation(&self, turn: &Turn) -> bool {
        match self.requested {
            Some(multibeam_wire::Replay::Since(time_ms)) if self.start == StartKind::Oldest => {
                may_be_in_lost_generation(time_ms, self.log, turn)
            }
            None if self.continuation.is_some() => self.after == Position::default(),
            Some(_) | None => self.group_start.is_some_and(|start| start.generation < self.log.generation()),
        }
    }

    /// The position after which the subscription starts, unless it has lost a generation.
    fn cursor(&self, replay: Option<Replay>) -> Position {
        match self.start {
            // The pages or a gap lead from there to the first message.
            _ if replay.is_some() || self.group_start.is_some() => self.after,
            StartKind::New => self.log.head(),
            StartKind::Last => self.log.before_last(),
            StartKind::First | StartKind::Oldest => self.log.first_prev(),
            StartKind::After if mutations::on(Mutation::DuplicateOnResume) => {
                Position { offset: Offset(self.after.offset.0.saturating_sub(1)), ..self.after }
            }
            StartKind::After | StartKind::Inherited => self.after,
        }
    }
}

/// The log that the system subscription reads, if a class is delivered on connect.
pub(super) fn system_log(classes: &ClassSet) -> Option<TopicLogName> {
    let class = classes.on_connect()?;
    let text = classes.class(class).pattern.as_filter().into();
    Some(TopicLogName::of_filter(text, PartitionId { class, index: 0 }))
}

/// Whether a subscription resumes past the messages that a copy has, so that only a later reply can show
/// whether they exist.
fn is_undecided(log: &TopicLog, sub: &Sub) -> bool {
    sub.resumes_at() > Some(log.head()) && sub.waiting().is_some_and(|waiting| waiting.replies_needed > 0)
}

/// Whether messages from this time on may be gone, because they were stored before the partition of a log
/// began its generation.
///
/// A generation is the time at which it began. The messages before it are lost if it has replaced another
/// one, or if its set began empty in a change of the classes.
fn may_be_in_lost_generation(time_ms: u64, log: &TopicLog, turn: &Turn) -> bool {
    let routes = turn.routes();
    let has_predecessor = turn.has_predecessor(log.partition);
    // A single node has only one clock, so it needs no margin.
    let margin_ms = if routes.members.len() > 1 { CLOCK_MARGIN_MS } else { 0 };
    has_predecessor && time_ms < log.generation().0 + margin_ms
}

impl Subscriptions<'_> {
    /// Adds a subscription to all these topic logs, or to none. `request` is `None` for the system
    /// subscription. The subscription is answered now or once the state of its logs is known. After an error,
    /// such as a limit of its user or a cursor past the end, the caller has to send the refusal.
    pub(crate) fn add(
        &mut self,
        id: ConnectionId,
        subscription: SubscriptionId,
        request: Option<RequestNumber>,
        parts: Vec<Part>,
    ) -> Result<(), ErrorCode> {
        // Each search for a free entry begins where the last one has ended, or a wide filter would take
        // quadratic time.
        let mut search_from = 0;
        for part in parts {
            let waiting = Waiting {
                start: part.start,
                request,
                is_answered: false,
                is_hidden: false,
                replies_needed: 0,
            };
            search_from = self.join(id, search_from, subscription, part, waiting)?;
        }
        self.start(id, subscription)
    }

    /// Adds the system subscription, if the client asks for it and a class is configured for it.
    pub(crate) fn add_system(&mut self, id: ConnectionId, start: SystemStart) {
        let Some(name) = system_log(&self.turn.config.classes) else { return };
        let cursor = match start {
            SystemStart::None => return,
            SystemStart::New => None,
            SystemStart::After(position) => Some(position),
        };
        let no_request = None;
        let part = Part::resuming(name, cursor, StartKind::New);
        if let Err(code) = self.add(id, SubscriptionId::SYSTEM, no_request, vec![part]) {
            self.report_refusal(id, SubscriptionId::SYSTEM, no_request, code);
        }
    }

    /// Adds a lane to the subscription of a member of a group, after `cursor` or from the oldest message on.
    /// The request of that subscription is answered already, and its other lanes do not wait for this one.
    pub(crate) fn add_lane(
        &mut self,
        id: ConnectionId,
        subscription: SubscriptionId,
        request: RequestNumber,
        name: TopicLogName,
        cursor: Option<Position>,
    ) {
        // Starting it looks at all cursors of the client.
        self.turn.work += u64::from(self.clients[id.slot].cursors.end());
        // Lanes come and go, so they would say nothing about who is there.
        let part = Part { has_presence: false, ..Part::resuming(name, cursor, StartKind::Oldest) };
        // The member does not learn of the lane before it has started.
        let waiting = Waiting {
            start: part.start,
            request: Some(request),
            is_answered: true,
            is_hidden: true,
            replies_needed: 0,
        };
        let search_from = 0;
        let joined = self.join(id, search_from, subscription, part, waiting);
        if let Err(code) = joined.and_then(|_| self.start(id, subscription)) {
            self.report_refusal(id, subscription, Some(request), code);
        }
    }

    /// Adds a waiting cursor to a topic log, and returns its index, which is at least `search_from`. If its
    /// user has reached a limit, ends the whole subscription.
    fn join(
        &mut self,
        id: ConnectionId,
        search_from: SubIndex,
        subscription: SubscriptionId,
        part: Part,
        waiting: Waiting,
    ) -> Result<SubIndex, ErrorCode> {
        let bytes = self.charge_for(&part);
        let charged = if subscription == SubscriptionId::SYSTEM {
            // It comes with the connection, and there is no request that could be refused.
            self.clients.ledger.force_charge(id.slot, bytes);
            Ok(())
        } else if is_exempt(part.name.filter, part.name.partition, self.turn) {
            self.clients.charge_allowed(id.slot, bytes, &self.turn.config)
        } else {
            self.clients.charge(id.slot, bytes, &self.turn.config)
        };
        if let Err(limit) = charged {
            self.end(id, subscription);
            return Err(limit.error_code());
        }
        Ok(self.attach(id, search_from, subscription, part, waiting))
    }

    /// What has to be charged before [`Subscriptions::attach`].
    pub(super) fn charge_for(&self, part: &Part) -> usize {
        SUBSCRIBER_BYTES + shared_bytes(&part.name.text, part.name.filter, part.name.partition, self.turn)
    }

    /// As [`Subscriptions::join`], for a caller that has charged the user.
    pub(super) fn attach(
        &mut self,
        id: ConnectionId,
        search_from: SubIndex,
        subscription: SubscriptionId,
        part: Part,
        waiting: Waiting,
    ) -> SubIndex {
        self.turn.work += work::SUBSCRIPTION;
        let shared = shared_bytes(&part.name.text, part.name.filter, part.name.partition, self.turn);
        let user = self.clients.ledger.user_key(id.slot);
        let bytes = u32::try_from(self.clients.ledger.bytes_of(user).unwrap_or(0)).unwrap_or(u32::MAX);
        let slot = self.feeds().open(&part.name, Opener { user, bytes });
        let client = &mut self.clients[id.slot];
        let log = &mut self.logs[slot];
        self.turn.work += if log.subscribers.is_empty() { work::LOG } else { 0 };
        // The charge for the log was taken before it was known whether the log has a subscriber who
        // pays for it already.
        let refund = if log.subscribers.is_empty() { 0 } else { shared };
        let cursors_bytes_before = client.cursors.memory();
        let sub = Sub::new(subscription, slot, log.subscribers.len() as u32, part.cursor, waiting);
        let subscriber = SubscriberRef { client: id.slot, sub: client.cursors.add(search_from, sub) };
        log.subscribers.push(subscriber);
        // A cursor that had started before a split is known to be valid.
        let unverified = sub.resumes_at().filter(|_| part.beginning.continuation.is_none());
        self.state
            .waiting
            .insert((slot, subscriber), Beginning { ticket: self.feeds.check_ticket(), ..part.beginning });
        self.turn.stats.add(Stat::Subscriptions, u64::from(!id.is_internal()));
        let unlisted_bytes =
            if part.has_presence { 0 } else { self.state.unlisted.add(subscriber, slot, log) };
        let is_subscribed = !self.state.unlisted.contains(subscriber);
        let (released, charged) =
            self.observer.handle_presence(self.turn, log, id, client, subscription, is_subscribed);
        let cursors_bytes = client.cursors.memory();
        self.clients.ledger.adjust(
            id.slot,
            cursors_bytes_before + refund + released,
            cursors_bytes + charged + unlisted_bytes,
        );
        if is_exempt(part.name.filter, part.name.partition, self.turn) {
            self.clients.ledger.allow(id.slot, 0, CURSOR_BYTES_MAX + shared - refund);
        }
        // For a copy, this requests the state of the log that it follows if that is needed, and says how many
        // replies the cursor has to wait for.
        let replies_needed = self.feeds().follow(slot, unverified);
        self.clients[id.slot].cursors[subscriber.sub].state =
            SubState::Waiting(Waiting { replies_needed, ..waiting });
        self.check_cursor(subscriber);
        subscriber.sub
    }

    /// Starts a subscription and answers it, if the state of all its topic logs is known. Otherwise it is
    /// called again when a log gets its state. Partitions that can't be reached do not hold up the answer,
    /// and start later.
    ///
    /// # Errors
    /// [`ErrorCode::CursorAhead`] if it resumes past the end of a partition. The subscription has ended then.
    pub(super) fn start(&mut self, id: ConnectionId, subscription: SubscriptionId) -> Result<(), ErrorCode> {
        let waiting =
            || self.clients[id.slot].cursors.with_id(subscription).filter(|(_, sub)| sub.is_waiting());
        let is_out_of_reach = |sub: &Sub| {
            self.feeds.is_out_of_reach(sub.log, self.logs, self.turn)
                || self.verdict(sub) == Verdict::Unreachable
        };
        let is_unanswered = |sub: &Sub| sub.waiting().is_some_and(Waiting::is_answer_owed);
        // The first answer, and the one after a split, wait for all partitions that can be reached. The
        // search goes backwards, because this runs for each reply, and the last partition tends to get the
        // last one.
        let holds_up_answer = |sub: &Sub| is_unanswered(sub) && !self.is_ready(sub) && !is_out_of_reach(sub);
        if waiting().rev().any(|(_, sub)| holds_up_answer(sub)) {
            return Ok(());
        }
        let (mut ready, mut unready): (Vec<_>, Vec<_>) =
            waiting().map(|(index, sub)| (index, *sub)).partition(|(_, sub)| self.is_ready(sub));
        let held = self.held_ancestors(id, subscription, &unready);
        let is_held = |sub: &Sub| held.contains(&self.logs[sub.log].partition);
        unready.extend(ready.extract_if(.., |(_, sub)| is_held(sub)));
        let request = waiting().find(|(_, sub)| is_unanswered(sub)).and_then(|(_, sub)| sub.request());
        // The client is told only once that a partition is out of reach.
        let is_newly_unreachable = |sub: &Sub| {
            sub.waiting().is_some_and(|waiting| waiting.is_hidden || request.is_some())
                && (is_out_of_reach(sub) || is_held(sub))
        };
        let unreachable: Vec<SubIndex> =
            unready.iter().filter(|(_, sub)| is_newly_unreachable(sub)).map(|(index, _)| *index).collect();
        if ready.is_empty() && unreachable.is_empty() {
            return Ok(());
        }
        if let Some((_, ahead)) = ready.iter().find(|(_, sub)| self.verdict(sub) == Verdict::Ahead) {
            self.record_cursor_ahead(id, ahead);
            self.end(id, subscription);
            return Err(ErrorCode::CursorAhead);
        }
        let ready: Vec<SubIndex> = ready.into_iter().map(|(index, _)| index).collect();
        // A channel is the number by which frames refer to a cursor. Each gets that of its log if it is free,
        // so that stored frames can be sent unchanged.
        for (index, channel) in ready.iter().zip(self.clients[id.slot].cursors.free_channels(&ready)) {
            self.place_cursor(id, *index, channel);
        }
        let client = &mut self.clients[id.slot];
        for index in unreachable {
            debug!(
                client = ?id,
                subscription = subscription.0,
                partition = %self.logs[client.cursors[index].log].partition,
                "subscription waits for a partition that is out of reach"
            );
            let waiting = client.cursors[index].waiting_mut().expect("the partition has not started");
            waiting.is_answered = true;
            waiting.is_hidden = false;
        }
        match request {
            Some(_) => client.requests.answer(Answer::Subscribed { request, subscription }),
            // The request was answered before, or there is none. A further answer lists the partitions as
            // they are now.
            None => client.requests.answer_again(subscription),
        }
        self.clients.touch(id.slot);
        Ok(())
    }

    /// The partitions that must not start before these waiting cursors do: the ancestors of those for which
    /// the client has no position of its own (G6). If its cursor in an ancestor moved on, it would resume too
    /// late in the child.
    fn held_ancestors(
        &self,
        id: ConnectionId,
        subscription: SubscriptionId,
        unready: &[(SubIndex, Sub)],
    ) -> BTreeSet<PartitionId> {
        let classes = &self.turn.config.classes;
        // A group has a position of its own for each lane.
        if unready.is_empty() || classes.version() == 0 || self.observer.is_member(id.slot, subscription) {
            return BTreeSet::new();
        }
        let children = unready.iter().filter(|(_, sub)| !sub.has_own_position());
        let ancestors = children.flat_map(|(_, sub)| classes.lineage(self.logs[sub.log].partition));
        ancestors.map(|ancestor| ancestor.partition).collect()
    }

    /// Whether a waiting cursor can be placed or refused.
    fn is_ready(&self, sub: &Sub) -> bool {
        self.has_current_state(sub) && matches!(self.verdict(sub), Verdict::Valid | Verdict::Ahead)
    }

    /// A cursor must not start from a state that is known to be too old: that of a log before its reset for a
    /// new generation, of a replica that may lack acknowledged messages, of a copy that has not reached the
    /// cursor, or of a log of the former classes.
    fn has_current_state(&self, sub: &Sub) -> bool {
        let log = &self.logs[sub.log];
        log.has_state()
            && !self.logs.is_outdated(sub.log)
            && !self.has_moved(sub.log)
            && !self.partitions.awaits_restored_tail(log)
            && (log.source == Source::Replica || !is_undecided(log, sub))
    }

    /// The position of a waiting cursor, if its topic log does not show that the partition has reached it.
    fn unconfirmed(&self, sub: &Sub) -> Option<(Position, CheckTicket)> {
        let log = &self.logs[sub.log];
        let cursor = sub.resumes_at().filter(|cursor| *cursor > log.head())?;
        let beginning = &self.state.waiting[&(sub.log, log.subscribers[sub.subscriber as usize])];
        // A cursor that had started before a split is known to be valid.
        beginning.continuation.is_none().then_some((cursor, beginning.ticket))
    }

    fn verdict(&self, sub: &Sub) -> Verdict {
        self.unconfirmed(sub).map_or(Verdict::Valid, |(cursor, ticket)| {
            self.feeds.verdict(self.logs[sub.log].partition, cursor, ticket)
        })
    }

    /// Has the position of a waiting cursor checked, unless the state that it waits for may confirm it.
    fn check_cursor(&mut self, subscriber: SubscriberRef) {
        let sub = self.clients[subscriber.client].cursors[subscriber.sub];
        let log = &self.logs[sub.log];
        let awaits_state = !log.has_state() || (log.source != Source::Replica && is_undecided(log, &sub));
        if !awaits_state && let Some((cursor, ticket)) = self.unconfirmed(&sub) {
            self.feeds().check_cursor(sub.log, cursor, ticket);
        }
    }

    /// Turns a waiting cursor into an active one at its start position, and makes it pending. `channel` is
    /// the number by which frames refer to it. A cursor with a replay begins to read pages.
    fn place_cursor(&mut self, id: ConnectionId, index: SubIndex, channel: ChannelId) {
        let subscriber = SubscriberRef { client: id.slot, sub: index };
        let cursors = &mut self.clients[id.slot].cursors;
        let mut sub = cursors[index];
        self.turn.work += self.logs.evict_sealed(sub.log) as u64;
        let log = &self.logs[sub.log];
        let Beginning { requested, reports_replay_end, is_older_page, continuation, enough, .. } =
            self.state.waiting.remove(&(sub.log, subscriber)).expect("a waiting cursor is listed");
        let continuation = continuation.as_deref().copied();
        let mut reports = if reports_replay_end { Reported::ReplayEnd } else { Reported::Head };
        // Routes that are older than the log's generation do not say which messages survived the restore.
        // The client then gets a gap instead of the page.
        if is_older_page && sub.cursor.generation < log.generation() && !is_early(log, self.turn) {
            let kept = self.turn.routes().continued(log.partition, sub.cursor);
            let kept = if kept.generation == log.generation() { kept } else { log.position(Offset(0)) };
            if kept.offset < sub.cursor.offset {
                reports = Reported::ShortenedReplayEnd;
            }
            sub.cursor = kept;
        }
        // A replay with an end of its own has waited with its cursor at that end, and now goes back to where
        // it begins.
        let mut requested_end = None;
        if let Some(after) = requested.and_then(|replay| replay.after) {
            requested_end = Some(sub.cursor.offset);
            sub.cursor.offset = after;
        }
        let mut start = sub.waiting().expect("the subscription has not started").start;
        // A service would take a gap at the start for a loss, although it only wants what is retained.
        if start == StartKind::First && id.is_internal() {
            start = StartKind::Oldest;
        }
        // The lanes of a new group start one after the other. What is evicted in between has to be a gap in
        // the later ones.
        let is_new_lane = start == StartKind::Oldest && !log.lane.is_whole();
        let group_start =
            is_new_lane.then(|| self.observer.handle_new_lane(id.slot, sub.id, log.partition, log.head()));
        let placement = Placement {
            log,
            start,
            after: sub.resumes_at().unwrap_or(log.position(Offset(0))),
            requested: requested.map(|replay| replay.kind),
            requested_end,
            group_start,
            continuation,
        };
        let replay = placement.replay(self.turn);
        let has_lost_generation = placement.has_lost_generation(self.turn);
        // The default position is before every generation, so the first delivery from there is the gap for a
        // generation.
        let cursor = if has_lost_generation { Position::default() } else { placement.cursor(replay) };
        debug!(
            client = ?id,
            subscription = sub.id.0,
            topic = topic_for_log(&log.text),
            partition = %log.partition,
            ?start,
            resumes_at = sub.resumes_at().map(tracing::field::display),
            position = %cursor,
            head = %log.head(),
            source = ?log.source,
            "subscription started"
        );

        self.turn.stats.add(Stat::Resumed, u64::from(sub.resumes_at().is_some() && continuation.is_none()));
        let next_index = log.index_after(cursor);
        // The former log had nothing for the client up to `complete_to`. This log may begin later, and would
        // report a gap for those offsets.
        let passes_to = continuation
            .map(|continuation| continuation.complete_to)
            .filter(|to| cursor < *to && is_before_log(log, cursor, next_index, self.turn.now));
        cursors.start(index, channel, cursor, next_index, reports);
        cursors.push_pending(index);
        // The delivery history must not count the messages that a replay omits as sent.
        let selective = replay.filter(|replay| replay.omits_messages());
        let from = selective.map_or(cursor, |replay| log.position(replay.to));
        // If the log has a later generation than the routes of this shard, the cursor may have to wait for
        // the next routes, which then wake it.
        self.note_if_early(sub.log);
        if replay.is_some() {
            self.begin_catch_up(subscriber, replay);
            if has_lost_generation {
                // This gives it an empty page, which yields the gap for the generation before the replay
                // begins.
                self.hold_empty_page(subscriber, Offset(0), Offset(0));
            }
        } else if let Some(to) = passes_to {
            self.begin_catch_up(subscriber, None);
            self.hold_empty_page(subscriber, cursor.offset, to.offset);
        }
        if enough.is_some() {
            // A cursor before its log would only begin to read pages with its first delivery.
            let log = &self.logs[sub.log];
            let needs_page = reads_of(log, self.turn) == Reads::Latest
                && is_before_log(log, cursor, next_index, self.turn.now);
            if needs_page && replay.is_none() && passes_to.is_none() {
                self.begin_catch_up(subscriber, None);
            }
            self.state.catch_ups.set_enough(subscriber, enough);
        }
        self.trace.record_event(
            id,
            self.turn.now,
            Event::Began { sub: index, from, has_replay: selective.is_some() },
        );
    }

    /// Ends the subscription of a member of a group with an error.
    pub(crate) fn refuse(
        &mut self,
        id: ConnectionId,
        subscription: SubscriptionId,
        request: RequestNumber,
        code: ErrorCode,
    ) {
        self.end(id, subscription);
        self.report_refusal(id, subscription, Some(request), code);
    }

    /// Tells a client that a subscription could not start. The system subscription starts with new messages
    /// instead.
    pub(super) fn report_refusal(
        &mut self,
        id: ConnectionId,
        subscription: SubscriptionId,
        request: Option<RequestNumber>,
        code: ErrorCode,
    ) {
        match request {
            Some(request) => {
                self.clients.answer(id.slot, Answer::Refused { request, code, outcome: Outcome::NotStored })
            }
            // It has been migrated, and its request is long done. The client learns the reason when it
            // resumes.
            None if subscription != SubscriptionId::SYSTEM => {
                debug!(client = ?id, code = code.label(), "closing a client whose migration has failed");
                self.close(id, CloseCode::TopicsMoved);
            }
            None if code == ErrorCode::CursorAhead => self.add_system(id, SystemStart::New),
            None => debug!(client = ?id, code = code.label(), "giving up the system subscription"),
        }
    }

    /// The subscriptions that wait for the state of a topic log.
    fn iter_waiting(&self, slot: LogSlot) -> impl Iterator<Item = SubscriberRef> {
        let waiting = self.state.waiting.range((slot, SubscriberRef::default())..);
        waiting.map_while(move |((log, subscriber), _)| (*log == slot).then_some(*subscriber))
    }

    /// As [`Self::iter_waiting`], for a caller that changes them. It counts the work.
    fn collect_waiting(&mut self, slot: LogSlot) -> Vec<SubscriberRef> {
        let subscribers: Vec<_> = self.iter_waiting(slot).collect();
        self.turn.work += work::of_subscribers(subscribers.len());
        subscribers
    }

    /// Starts the waiting subscriptions of a topic log whose state is known now, or refuses them. Many are
    /// started over several turns.
    pub(super) fn start_waiting(&mut self, slot: LogSlot, result: Result<(), ErrorCode>) {
        // Starting many subscriptions at once would make one turn very long.
        if result.is_ok() && self.iter_waiting(slot).nth(self.turn.config.small_fan_out_max).is_some() {
            self.state.starting.request(slot);
            return;
        }
        self.collect_waiting(slot).into_iter().for_each(|subscriber| self.try_start(subscriber, result));
    }

    /// Continues with the topic logs for which many subscriptions wait, as far as the output and one share of
    /// the turn allow.
    fn advance_starts(&mut self) {
        let work_max = self.turn.end_of_share();
        for _ in 0..self.turn.output_capacity {
            if self.state.starting.is_empty() {
                return;
            }
            if let Some(subscriber) = self.state.starting.step(&self.state.waiting) {
                // Starting it looks at all cursors of the client.
                self.turn.work += u64::from(self.clients[subscriber.client].cursors.end() / 4);
                self.try_start(subscriber, Ok(()));
            }
            self.turn.work += work::SUBSCRIPTION;
            if self.turn.work >= work_max {
                return;
            }
        }
    }

    /// Starts a subscription if it still waits and all its logs are ready, or refuses it. An error in
    /// `result` is the code with which the request for the state of one of its logs was refused.
    fn try_start(&mut self, subscriber: SubscriberRef, result: Result<(), ErrorCode>) {
        // The caller works through a list, and an earlier entry may have started or ended this subscription.
        let Some(sub) = self.clients.sub(subscriber).filter(|sub| sub.is_waiting()).copied() else { return };
        // Its migration starts it in another log, for which a refusal of this one does not count.
        if self.has_moved(sub.log) {
            return;
        }
        let id = self.clients.id(subscriber.client);
        if result.is_err() {
            self.end(id, sub.id);
        } else {
            self.check_cursor(subscriber);
        }
        if let Err(code) = result.and_then(|()| self.start(id, sub.id)) {
            self.report_refusal(id, sub.id, sub.request(), code);
        }
    }

    /// Handles the reply of a home shard or upstream node to a request for the state of a topic log. `id` is
    /// the copy. It applies the state and starts the subscriptions that have waited for it, or refuses them.
    pub fn handle_followed(&mut self, id: TopicLogId, result: Result<TopicLogState, ErrorCode>) {
        // The last subscriber may have left while the request was on its way.
        let Some(slot) = self.feeds().find_copy(id) else { return };
        if let Err(code) = result {
            let log = &self.logs[slot];
            debug!(
                topic = topic_for_log(&log.text),
                partition = %log.partition,
                code = code.label(),
                "request for the state of a topic log was refused"
            );
        }
        // A refusal counts as a reply too. Another node may answer more often than it was asked, so the
        // counters saturate.
        self.logs[slot].pending_replies = self.logs[slot].pending_replies.saturating_sub(1);
        for subscriber in self.collect_waiting(slot) {
            let waiting = self.clients[subscriber.client].cursors[subscriber.sub].waiting_mut();
            if let Some(waiting) = waiting {
                waiting.replies_needed = waiting.replies_needed.saturating_sub(1);
            }
        }
        // A proxied log follows another node, and the copies on the other shards of this node follow it in
        // turn.
        let is_proxied = self.logs[slot].is_proxied();
        let result = match result {
            Ok(state) => {
                self.apply_state(slot, state);
                Ok(())
            }
            // The refusal is passed on to the shards that wait for this log, which may remove it.
            Err(code) if is_proxied => {
                self.feeds().refuse_readers(slot, code);
                Err(code)
            }
            // The home shard can't reach the partition now. Subscriptions are answered without it, and it
            // starts later.
            Err(ErrorCode::Offline) => {
                self.feeds().note_unreachable(slot);
                Ok(())
            }
            Err(code) => Err(code),
        };
        self.start_waiting(slot, result);
        self.request_state_again(slot);
    }

    /// Applies the state of the log that a copy follows.
    fn apply_state(&mut self, slot: LogSlot, state: TopicLogState) {
        let partition = self.logs[slot].partition;
        let was_unknown = !self.logs[slot].has_state();
        if !was_unknown && self.logs[slot].generation() < state.generation {
            debug!(
                topic = topic_for_log(&self.logs[slot].text),
                partition = %self.logs[slot].partition,
                generation = state.generation.0,
                "copy of a topic log begins a new generation"
            );
            self.logs.restart(slot, state.generation);
            self.notify_change(slot);
        }
        self.logs[slot].apply_state(state);
        let log = &self.logs[slot];
        // The new copy has still to receive these messages, so the watermark must not promise that they have
        // all arrived.
        if was_unknown && log.last() < log.head() {
            self.feeds.lower_watermark(log.partition, log.last().next());
        }
        // If this node has given up its replica, the subscribers of its log have waited for the proxied one
        // to be ready.
        if was_unknown && self.logs[slot].is_proxied() {
            self.move_subscribers(&self.logs[slot].name());
        }
        // This saves the check of most cursors that are past the end offset of their topic.
        if let Some(newest) = state.newest {
            self.feeds.note_end(partition, newest);
        }
    }

    /// Logs and counts a subscription that is refused because it resumes past the end of its partition.
    fn record_cursor_ahead(&mut self, id: ConnectionId, sub: &Sub) {
        let log = &self.logs[sub.log];
        debug!(
            client = ?id,
            subscription = sub.id.0,
            partition = %log.partition,
            position = %sub.cursor,
            head = %log.head(),
            "cursor is past the end of the partition"
        );
        // On disk, such a cursor may mean that the volumes were restored from snapshots, and that positions
        // are used again.
        let is_on_disk = self.turn.is_on_disk(log.partition.class);
        self.turn.stats.add(Stat::CursorsAhead, is_on_disk.into());
    }

    /// Requests the state again if a subscription still waits that has come after the last request.
    fn request_state_again(&mut self, slot: LogSlot) {
        let waiting = self.collect_waiting(slot);
        // Refusing its last subscription has removed the log.
        let Some(log) = self.logs.at(slot) else { return };
        // A log without state can't be followed, and is requested again when its partition can be reached.
        if log.pending_replies > 0 || log.source == Source::Replica || !log.has_state() {
            return;
        }
        let needs_reply = |subscriber: &SubscriberRef| {
            is_undecided(log, &self.clients[subscriber.client].cursors[subscriber.sub])
        };
        if waiting.iter().any(needs_reply) {
            self.feeds().request_state(slot);
        }
    }

    /// Decides what had to wait for the commits of the turn: the checks of cursors, the
    /// requests of readers, broadcasts, and pages.
    pub fn after_commits(&mut self) {
        self.feeds().advance_end_checks();
        while let Some(slot) = self.feeds.poll_checked_log() {
            self.state.starting.request(slot);
        }
        // These start the subscriptions of crowded logs, wake the subscribers of the last message, announce
        // how far quiet logs have come, wake the subscribers of large logs, and answer the requests to
        // follow.
        self.advance_starts();
        self.wake_last();
        self.announce_progress();
        self.advance_broadcasts();
        self.feeds().answer_requests();
        // Other shards learn which partitions can be reached again, and the entries that they have handled
        // are freed.
        self.feeds().send_reachable();
        self.feeds().release_shared();
        // Scans over all logs of a partition get a part of each turn, so that they finish on a busy shard
        // too.
        let work_min = self.turn.work + self.turn.config.turn_work_max.div_ceil(SCANS_SHARE);
        while let Some(visited) = self.feeds().poll_scan(work_min) {
            match visited {
                Visited::Switched(name) => self.move_subscribers(&name),
                Visited::WaitEnded(slot) => self.start_waiting(slot, Ok(())),
                Visited::Reset => self.announce_resets(),
            }
        }
        self.announce_resets();
        self.advance_catch_ups();
        // The watermarks follow the messages that were sent above, because they promise that no earlier one
        // is still to come.
        self.feeds().send_watermarks();
        self.advance_order_waits();
    }

    /// Moves subscribers and readers between the log of a replica and the one that follows another node, once
    /// the state of the new log is known. Subscribers that do not fit into one share of the turn are moved
    /// later. Called when this node has got or lost its replica.
    fn move_subscribers(&mut self, name: &TopicLogName) {
        // There is nothing to move unless both logs exist, and the new one is ready.
        let Some((from, to)) = self.feeds().move_readers(name) else { return };
        let shared = shared_bytes(&name.text, name.filter, name.partition, self.turn);
        let work_max = self.turn.end_of_share();
        while self.turn.work < work_max
            && let Some(subscriber) = self.logs[from].subscribers.pop()
        {
            self.turn.work += work::MATCH;
            // The first subscriber of each log pays for it.
            let paid_for = |slot: LogSlot| if self.logs[slot].subscribers.is_empty() { shared } else { 0 };
            self.clients.ledger.adjust(subscriber.client, paid_for(from), paid_for(to));
            let id = self.clients.id(subscriber.client);
            let log = &mut self.logs[to];
            let sub = &mut self.clients[subscriber.client].cursors[subscriber.sub];
            self.state.unlisted.handle_move(subscriber, from, to);
            sub.log = to;
            sub.subscriber = log.subscribers.len() as u32;
            log.subscribers.push(subscriber);
            debug!(
                client = ?id,
                subscription = sub.id.0,
                topic = topic_for_log(&log.text),
                partition = %log.partition,
                position = %sub.cursor,
                source = ?log.source,
                "subscription moves to another log of its topic"
            );
            match &mut sub.state {
                // The position stays valid in the new log, but the index belongs to the old one.
                SubState::Active { next_index, .. } => *next_index = log.index_after(sub.cursor),
                SubState::Waiting(waiting) => {
                    // A reply that is already on its way may be older than the cursor, so one more is needed
                    // after it.
                    waiting.replies_needed = 1 + u8::from(log.pending_replies > 0);
                    let beginning = self.state.waiting.remove(&(from, subscriber)).unwrap_or_default();
                    self.state.waiting.insert((to, subscriber), beginning);
                }
            }
        }
        if self.logs[from].subscribers.is_empty() {
            self.logs[from].subscribers = smallvec::SmallVec::new();
            self.feeds().release(from);
        } else {
            self.feeds.repeat_switch(name.partition, from);
        }
        self.start_waiting(to, Ok(()));
        self.request_state_again(to);
        self.notify_change(to);
    }
}
