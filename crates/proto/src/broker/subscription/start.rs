//! Start of subscriptions. A subscription joins its topic logs at once, waits until the state of all of them is known, and then starts
//! with one answer.
//!
//! Refusing a subscription can remove topic logs and other cursors. So the functions here that take a slot accept an empty one.

use super::catch_up::reads_of;
use super::lookahead::Reads;
use super::{SUBSCRIBER_BYTES, Subscriptions, shared_bytes};
use crate::broker::base::numbers::RequestNumber;
use crate::broker::base::stats::Stat;
use crate::broker::base::{LogSlot, SubIndex, Turn, work};
use crate::broker::clients::cursors::{StartKind, Sub, SubState, Waiting};
use crate::broker::clients::requests::Answer;
use crate::broker::feed::Opener;
use crate::broker::feed::scans::{SCANS_SHARE, Visited};
use crate::broker::log::pages::{Replay, ReplayKind};
use crate::broker::log::topic_log::{Source, SubscriberRef, TopicLog};
use crate::broker::log::{TopicLogName, TopicLogState};
use crate::broker::trace::history::Event;
use crate::class::{ClassSet, Lane, PartitionId};
use crate::ids::{ConnectionId, TopicLogId};
use crate::mutations::{self, Mutation};
use multibeam_wire::{
    ChannelId, Cursor, Cursors, ErrorCode, Offset, Outcome, Position, Start, Subscribe, SubscriptionId,
    SystemStart, TopicFilter, TopicName,
};
use smol_str::SmolStr;
use std::collections::BTreeMap;

/// How far the clock that has stamped a message may be ahead of the one that has numbered a later generation.
const CLOCK_MARGIN_MS: u64 = 1000;

/// A node learns of a change of the classes within this time, or notices that it is isolated.
const CLASSES_DELAY_MAX_MS: u64 = 60_000;

/// One topic log of a subscription, and where the subscription starts in it.
pub(crate) struct Part {
    name: TopicLogName,
    start: StartKind,
    cursor: Position,
    replay: Option<RequestedReplay>,
}

/// The replay that a client has asked for.
#[derive(Clone, Copy, Debug)]
pub(super) struct RequestedReplay {
    kind: multibeam_wire::Replay,
    /// Set if it ends before the head: the offset after which it begins. The subscription then waits with its cursor at the end of
    /// the replay, so that an end which the partition does not have is refused like any other cursor.
    after: Option<Offset>,
}

impl Part {
    /// A part that resumes after `cursor`, or starts as `otherwise` says if there is none.
    fn resuming(name: TopicLogName, cursor: Option<Position>, otherwise: StartKind) -> Self {
        Self {
            name,
            start: if cursor.is_some() { StartKind::After } else { otherwise },
            cursor: cursor.unwrap_or_default(),
            replay: None,
        }
    }

    fn replaying(name: TopicLogName, kind: multibeam_wire::Replay, cursor: Option<&Cursor>) -> Self {
        let part = Self::resuming(name, cursor.map(|cursor| cursor.position), StartKind::Oldest);
        match cursor.map(|cursor| cursor.replay_to) {
            None => Self { replay: Some(RequestedReplay { kind, after: None }), ..part },
            Some(Some(to)) if to > part.cursor.offset => Self {
                replay: Some(RequestedReplay { kind, after: Some(part.cursor.offset) }),
                cursor: Position { offset: to, ..part.cursor },
                ..part
            },
            Some(_) => part,
        }
    }
}

/// The partitions of a topic or filter.
pub(crate) fn partitions_of(classes: &ClassSet, text: &str) -> Result<Vec<PartitionId>, ErrorCode> {
    if !TopicFilter::has_wildcard(text) {
        TopicName::check(text).map_err(|_| ErrorCode::TopicInvalid)?;
        return Ok(vec![classes.partition_of(text)]);
    }
    TopicFilter::check(text).map_err(|_| ErrorCode::FilterInvalid)?;
    Ok(classes.partitions_of_filter(text).collect())
}

/// Whether a subscription resumes past the messages that a copy has, so that only a later reply can show whether they exist.
fn is_undecided(log: &TopicLog, sub: &Sub) -> bool {
    sub.resumes_at() > Some(log.head()) && sub.waiting().is_some_and(|waiting| waiting.replies_needed > 0)
}

/// Whether messages from this time on may be gone, because they were stored before the partition of a log began its generation.
///
/// A generation is the time at which it began. The messages before it are lost if it has replaced another one, or if its class has
/// taken topics from another class.
fn may_be_in_lost_generation(time_ms: u64, log: &TopicLog, turn: &Turn) -> bool {
    let routes = turn.routes();
    let has_predecessor = turn.has_predecessor(log.partition);
    let margin_ms = if routes.members.len() > 1 { CLOCK_MARGIN_MS } else { 0 };
    has_predecessor && time_ms < log.generation().0 + margin_ms && !mutations::on(Mutation::OpeningGapOmitted)
}

/// Whether a cursor in a partition that this node does not know comes from a node that has later classes.
///
/// A generation is the epoch in which it began. The limit in time keeps the cursor of another cluster from being refused for ever.
fn is_from_later_classes(cursor: &Cursor, turn: &Turn) -> bool {
    let began_ms = cursor.position.generation.0;
    let routes = turn.routes();
    let is_only_member = routes.members == [routes.own];
    !is_only_member
        && began_ms > routes.epoch
        && began_ms.abs_diff(turn.wall_ms(turn.now)) < CLASSES_DELAY_MAX_MS
}

impl Subscriptions<'_> {
    /// The topic logs of a subscription without a group. `earlier` has the cursors that have come before those of the request.
    ///
    /// # Errors
    /// [`ErrorCode::Offline`] if the client has seen later classes than this node. It would otherwise lose its positions in the new
    /// partitions, and get their messages again.
    pub(crate) fn parts(
        &self,
        subscribe: &Subscribe<'_>,
        earlier: &[Cursor],
    ) -> Result<Vec<Part>, ErrorCode> {
        let partitions = partitions_of(&self.turn.config.classes, subscribe.topic)?;
        let last_cursors = if let Start::AfterEach(cursors) | Start::Replay(_, cursors) = subscribe.start {
            Some(cursors)
        } else {
            None
        };
        let cursors = earlier.iter().copied().chain(last_cursors.iter().flat_map(Cursors::iter));
        let cursors: BTreeMap<u32, Cursor> = cursors.map(|cursor| (cursor.partition, cursor)).collect();
        let filter = TopicFilter::has_wildcard(subscribe.topic);
        let is_unknown = |cursor: &Cursor| !partitions.contains(&PartitionId::from_number(cursor.partition));
        if filter && cursors.values().any(|it| is_from_later_classes(it, self.turn) && is_unknown(it)) {
            return Err(ErrorCode::Offline);
        }
        // A long name is shared with the log of its topic.
        let known = self.logs.find_topic(subscribe.topic);
        let text = known.map_or_else(|| SmolStr::new(subscribe.topic), |slot| self.logs[slot].text.clone());
        let part = |partition: PartitionId| {
            let name = TopicLogName { text: text.clone(), partition, filter, lane: Lane::WHOLE };
            let known = if filter { cursors.get(&partition.number()) } else { cursors.values().next() };
            let (start, cursor) = match subscribe.start {
                Start::Replay(replay, _) if filter || cursors.len() <= 1 => {
                    return Ok(Part::replaying(name, replay, known));
                }
                Start::New => (StartKind::New, Position::default()),
                Start::Last => (StartKind::Last, Position::default()),
                Start::First => (StartKind::First, Position::default()),
                Start::After(position) if !filter => (StartKind::After, position),
                Start::AfterEach(_) if filter => {
                    let mut cursor = known.map(|cursor| cursor.position).unwrap_or_default();
                    cursor.offset.0 += u64::from(mutations::on(Mutation::FilterCursorAhead));
                    (StartKind::After, cursor)
                }
                Start::After(_)
                | Start::AfterEach(_)
                | Start::Group(_)
                | Start::UnorderedGroup(_)
                | Start::Replay(..) => {
                    return Err(ErrorCode::CursorMismatch);
                }
            };
            Ok(Part { name, start, cursor, replay: None })
        };
        partitions.into_iter().map(part).collect()
    }

    /// Adds a subscription to all these topic logs, or to none. `request` is `None` for the system subscription.
    pub(crate) fn add(
        &mut self,
        id: ConnectionId,
        subscription: SubscriptionId,
        request: Option<RequestNumber>,
        parts: Vec<Part>,
    ) -> Result<(), ErrorCode> {
        let mut from = 0;
        for part in parts {
            from = self.join(id, from, subscription, &part, request, false)?;
        }
        self.start(id, subscription)
    }

    /// Adds the system subscription, if the client asks for it and a class is configured for it.
    pub(crate) fn add_system(&mut self, id: ConnectionId, start: SystemStart) {
        let Some(class) = self.turn.config.classes.on_connect() else { return };
        let cursor = match start {
            SystemStart::None => return,
            SystemStart::New => None,
            SystemStart::After(position) => Some(position),
        };
        let text = SmolStr::new(self.turn.config.classes.class(class).pattern.as_filter());
        let name = TopicLogName::of_filter(text, PartitionId { class, index: 0 });
        // If the cursor is invalid here, it starts with new messages, and its answer has the position.
        for cursor in [cursor, None] {
            if self
                .add(
                    id,
                    SubscriptionId::SYSTEM,
                    None,
                    vec![Part::resuming(name.clone(), cursor, StartKind::New)],
                )
                .is_ok()
            {
                break;
            }
        }
    }

    /// Adds a lane to the subscription of a member of a group, after `cursor` or from the oldest message on. The request of
    /// that subscription is answered already, and its other lanes do not wait for this one.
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
        let part = Part::resuming(name, cursor, StartKind::Oldest);
        if let Err(code) = self
            .join(id, 0, subscription, &part, Some(request), true)
            .and_then(|_| self.start(id, subscription))
        {
            self.report_refusal(id, Some(request), code);
        }
    }

    /// Adds a waiting cursor to a topic log, and returns its index, which is at least `from`. If its user has reached a limit, ends the
    /// whole subscription.
    fn join(
        &mut self,
        id: ConnectionId,
        from: SubIndex,
        subscription: SubscriptionId,
        part: &Part,
        request: Option<RequestNumber>,
        is_answered: bool,
    ) -> Result<SubIndex, ErrorCode> {
        self.turn.work += work::SUBSCRIPTION;
        let shared = shared_bytes(&part.name.text, part.name.filter, part.name.partition, self.turn);
        if subscription == SubscriptionId::SYSTEM {
            // It comes with the connection, and there is no request that could be refused.
            self.clients.ledger.adjust(id.slot, 0, SUBSCRIBER_BYTES + shared);
        } else if let Err(limit) = self.clients.charge(id.slot, SUBSCRIBER_BYTES + shared, &self.turn.config)
        {
            self.end(id, subscription);
            return Err(limit.error_code());
        }
        let user = self.clients.ledger.user_key(id.slot);
        let bytes = u32::try_from(self.clients.ledger.bytes_of(user).unwrap_or(0)).unwrap_or(u32::MAX);
        let slot = self.feeds().open(&part.name, Opener { user, bytes });
        let client = &mut self.clients[id.slot];
        let log = &mut self.logs[slot];
        self.turn.work += if log.subscribers.is_empty() { work::LOG } else { 0 };
        let unneeded = client.cursors.memory() + if log.subscribers.is_empty() { 0 } else { shared };
        let waiting =
            Waiting { start: part.start, request, is_answered, is_hidden: is_answered, replies_needed: 0 };
        let sub = Sub::new(subscription, slot, log.subscribers.len() as u32, part.cursor, waiting);
        let subscriber = SubscriberRef { client: id.slot, sub: client.cursors.add(from, sub) };
        log.subscribers.push(subscriber);
        self.state.waiting.insert((slot, subscriber), part.replay);
        self.turn.stats.add(Stat::Subscriptions, u64::from(!id.is_internal()));
        let (released, charged) =
            self.observer.handle_presence(self.turn, log, id, client, subscription, true);
        let memory = client.cursors.memory();
        self.clients.ledger.adjust(id.slot, unneeded + released, memory + charged);
        let replies_needed = self.feeds().follow(slot, sub.resumes_at());
        self.clients[id.slot].cursors[subscriber.sub].state =
            SubState::Waiting(Waiting { replies_needed, ..waiting });
        Ok(subscriber.sub)
    }

    /// Starts a subscription if the state of all its topic logs is known. Partitions that can't be reached start later.
    fn start(&mut self, id: ConnectionId, subscription: SubscriptionId) -> Result<(), ErrorCode> {
        let waiting =
            || self.clients[id.slot].cursors.with_id(subscription).filter(|(_, sub)| sub.is_waiting());
        let is_out_of_reach = |sub: &Sub| self.feeds.is_out_of_reach(sub.log, self.logs, self.turn);
        let is_unanswered = |sub: &Sub| {
            sub.waiting().is_some_and(|waiting| waiting.request.is_some() && !waiting.is_answered)
        };
        // This runs for each reply, and the last partition tends to get the last one.
        if waiting().rev().any(|(_, sub)| is_unanswered(sub) && !self.is_ready(sub) && !is_out_of_reach(sub))
        {
            return Ok(());
        }
        let (ready, rest): (Vec<_>, Vec<_>) =
            waiting().map(|(index, sub)| (index, *sub)).partition(|(_, sub)| self.is_ready(sub));
        let request = waiting().find(|(_, sub)| is_unanswered(sub)).and_then(|(_, sub)| sub.request());
        let is_news = |sub: &Sub| {
            sub.waiting()
                .is_some_and(|waiting| (waiting.is_hidden || request.is_some()) && is_out_of_reach(sub))
        };
        let unreachable: Vec<SubIndex> =
            rest.iter().filter(|(_, sub)| is_news(sub)).map(|(index, _)| *index).collect();
        if ready.is_empty() && unreachable.is_empty() {
            return Ok(());
        }
        if let Some((_, ahead)) = ready.iter().find(|(_, sub)| self.is_ahead(sub)) {
            if !self.state.is_end_final {
                self.state.ahead.push((id, subscription));
                return Ok(());
            }
            self.count_cursor_ahead(ahead.log);
            self.end(id, subscription);
            return Err(ErrorCode::CursorAhead);
        }
        let ready: Vec<SubIndex> = ready.into_iter().map(|(index, _)| index).collect();
        for (index, channel) in ready.iter().zip(self.clients[id.slot].cursors.free_channels(&ready)) {
            self.place_cursor(id, *index, channel);
        }
        let client = &mut self.clients[id.slot];
        for index in unreachable {
            let waiting = client.cursors[index].waiting_mut().expect("the partition has not started");
            waiting.is_answered = true;
            waiting.is_hidden = false;
        }
        match request {
            Some(_) => client.requests.answer(Answer::Subscribed { request, subscription }),
            None => client.requests.answer_again(subscription),
        }
        self.clients.touch(id.slot);
        Ok(())
    }

    fn is_ready(&self, sub: &Sub) -> bool {
        let log = &self.logs[sub.log];
        log.has_state()
            && !self.logs.is_outdated(sub.log)
            && !self.partitions.awaits_restored_tail(log)
            && (log.source == Source::Replica || !is_undecided(log, sub))
    }

    /// Whether a subscription resumes past the end of a partition that this shard leads.
    fn is_ahead(&self, sub: &Sub) -> bool {
        let log = &self.logs[sub.log];
        log.source == Source::Replica
            && self
                .partitions
                .newest(log.partition, self.turn)
                .is_some_and(|newest| sub.resumes_at() > Some(newest))
    }

    fn place_cursor(&mut self, id: ConnectionId, index: SubIndex, channel: ChannelId) {
        let cursors = &mut self.clients[id.slot].cursors;
        let mut sub = cursors[index];
        let log = &self.logs[cursors[index].log];
        let start = sub.waiting().expect("the subscription has not started").start;
        let subscriber = SubscriberRef { client: id.slot, sub: index };
        let requested = self.state.waiting.remove(&(sub.log, subscriber)).flatten();
        let to = requested.and_then(|replay| Some(std::mem::replace(&mut sub.cursor.offset, replay.after?)));
        let requested = requested.map(|replay| replay.kind);
        let start = if start == StartKind::First && id.is_internal() { StartKind::Oldest } else { start };
        let head = log.head();
        let after = sub.resumes_at().unwrap_or(log.position(Offset(0)));
        // The lanes of a new group start one after the other. What is evicted in between has to be a gap in the later ones.
        let beginning = (start == StartKind::Oldest && !log.lane.is_whole())
            .then(|| self.observer.handle_new_lane(id.slot, sub.id, log.partition, head));
        let reads = reads_of(log, self.turn);
        // The log of a topic may know where the subscription starts, which saves a read.
        let has_everything = !log.filter && log.first_prev().offset == Offset(0);
        let has_start = match start {
            StartKind::First => has_everything,
            _ if reads == Reads::Topic => true,
            StartKind::Last => {
                !log.filter && log.before_last() < head && log.first_prev() <= log.before_last()
            }
            StartKind::Oldest | StartKind::New | StartKind::After => has_everything,
        };
        let replay = match (requested, start) {
            // A replica that lags must not end the replay early, or it would take the messages up to its end for new ones.
            (Some(replay), _) => Some(Replay::requested(replay, to.unwrap_or(head.offset))),
            _ if has_start || mutations::on(Mutation::FilterNotPaged) => None,
            // The log does not know what its topics retain.
            (None, StartKind::Last) => Some(Replay::new(ReplayKind::Last, head.offset)),
            (None, StartKind::First) => Some(Replay::from_beginning(head.offset)),
            (None, StartKind::Oldest) => {
                let to = beginning.unwrap_or(head);
                (to.generation == head.generation).then(|| Replay::new(ReplayKind::All(None), to.offset))
            }
            (None, StartKind::New | StartKind::After) => None,
        };
        let replay = replay.filter(|replay| after.generation == head.generation && after.offset < replay.to);
        let has_lost_generation = match requested {
            Some(multibeam_wire::Replay::Since(time_ms)) if start == StartKind::Oldest => {
                may_be_in_lost_generation(time_ms, log, self.turn)
            }
            Some(_) | None => beginning.is_some_and(|beginning| beginning.generation < head.generation),
        };
        let cursor = match start {
            _ if has_lost_generation => Position::default(),
            _ if replay.is_some() || beginning.is_some() => after,
            StartKind::New => log.head(),
            StartKind::Last => log.before_last(),
            StartKind::First | StartKind::Oldest => log.first_prev(),
            StartKind::After if mutations::on(Mutation::DuplicateOnResume) => {
                Position { offset: Offset(sub.cursor.offset.0.saturating_sub(1)), ..sub.cursor }
            }
            StartKind::After if mutations::on(Mutation::CursorRewound) => sub.cursor.min(log.head()),
            StartKind::After => sub.cursor,
        };
        self.turn.stats.add(Stat::Resumed, sub.resumes_at().is_some().into());
        cursors.start(
            index,
            channel,
            cursor,
            log.index_after(cursor),
            matches!(requested, Some(multibeam_wire::Replay::Values)),
        );
        cursors.push_pending(index);
        // The delivery history must not count the messages that a replay omits as sent.
        let from =
            replay.filter(|replay| replay.omits_messages()).map_or(cursor, |replay| log.position(replay.to));
        self.note_if_early(sub.log);
        if replay.is_some() {
            self.begin_catch_up(subscriber, replay);
            if has_lost_generation {
                self.hold_start_of_generation(subscriber);
            }
        }
        self.trace.record_event(id, self.turn.now, Event::Began { sub: index, from });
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
        self.report_refusal(id, Some(request), code);
    }

    /// Tells a client that a subscription could not start. The system subscription starts with new messages instead.
    fn report_refusal(&mut self, id: ConnectionId, request: Option<RequestNumber>, code: ErrorCode) {
        match request {
            Some(request) => {
                self.clients.answer(id.slot, Answer::Refused { request, code, outcome: Outcome::NotStored })
            }
            None if code == ErrorCode::CursorAhead => self.add_system(id, SystemStart::New),
            None => {}
        }
    }

    /// The subscriptions that wait for the state of a topic log.
    fn iter_waiting(&self, slot: LogSlot) -> impl Iterator<Item = SubscriberRef> {
        let waiting = self.state.waiting.range((slot, SubscriberRef::default())..);
        waiting.map_while(move |((of, subscriber), _)| (*of == slot).then_some(*subscriber))
    }

    /// As [`Self::iter_waiting`], for a caller that changes them.
    fn waiting(&mut self, slot: LogSlot) -> Vec<SubscriberRef> {
        let subscribers: Vec<_> = self.iter_waiting(slot).collect();
        self.turn.work += work::of_subscribers(subscribers.len());
        subscribers
    }

    /// Starts the waiting subscriptions of a topic log whose state is known now, or refuses them. Many are started over several turns.
    pub(super) fn start_waiting(&mut self, slot: LogSlot, result: Result<(), ErrorCode>) {
        if result.is_ok() && self.iter_waiting(slot).nth(self.turn.config.small_fan_out_max).is_some() {
            self.state.starting.insert(slot, SubscriberRef::default());
            return;
        }
        self.waiting(slot).into_iter().for_each(|subscriber| self.try_start(subscriber, result));
    }

    /// Continues with the topic logs for which many subscriptions wait, as far as the output and one share of the turn allow.
    fn advance_starts(&mut self) {
        let work_max = self.turn.end_of_share();
        for _ in 0..self.turn.output_capacity {
            let Some((slot, from)) = self.state.starting.pop_first() else { return };
            let mut waiting = self
                .state
                .waiting
                .range((slot, from)..)
                .map_while(|(key, _)| (key.0 == slot).then_some(key.1));
            let first = waiting.next();
            let next = waiting.next();
            self.state.starting.extend(next.map(|next| (slot, next)));
            if let Some(subscriber) = first {
                self.try_start(subscriber, Ok(()));
            }
            self.turn.work += work::SUBSCRIPTION;
            if self.turn.work >= work_max {
                return;
            }
        }
    }

    /// Starts a subscription if it still waits and all its logs are ready, or refuses it.
    fn try_start(&mut self, subscriber: SubscriberRef, result: Result<(), ErrorCode>) {
        let Some(sub) = self.clients.sub(subscriber).filter(|sub| sub.is_waiting()).copied() else { return };
        let id = self.clients.id(subscriber.client);
        if result.is_err() {
            self.end(id, sub.id);
        }
        if let Err(code) = result.and_then(|()| self.start(id, sub.id)) {
            self.report_refusal(id, sub.request(), code);
        }
    }

    /// Handles the reply of a home shard or upstream node to a request for the state of a topic log.
    pub(crate) fn handle_followed(&mut self, id: TopicLogId, result: Result<TopicLogState, ErrorCode>) {
        let Some(slot) = self.feeds().find_copy(id) else { return };
        self.logs[slot].pending_replies = self.logs[slot].pending_replies.saturating_sub(1);
        for subscriber in self.waiting(slot) {
            let waiting = self.clients[subscriber.client].cursors[subscriber.sub].waiting_mut();
            if let Some(waiting) = waiting {
                waiting.replies_needed = waiting.replies_needed.saturating_sub(1);
            }
        }
        let result = match (result, self.logs[slot].is_proxied()) {
            (Ok(state), _) => {
                self.apply_state(slot, state);
                Ok(())
            }
            (Err(ErrorCode::Offline), false) => {
                self.feeds().note_unreachable(slot);
                Ok(())
            }
            (Err(code), false) => Err(code),
            (Err(code), true) => {
                self.feeds().refuse_readers(slot, code);
                Err(code)
            }
        };
        self.start_waiting(slot, result);
        self.request_state_again(slot);
    }

    fn apply_state(&mut self, slot: LogSlot, state: TopicLogState) {
        let was_unknown = !self.logs[slot].has_state();
        if !was_unknown && self.logs[slot].generation() < state.generation {
            self.logs.restart(slot, state.generation);
            self.notify_change(slot);
        }
        self.logs[slot].apply_state(state);
        let log = &self.logs[slot];
        if was_unknown && log.last() < log.head() {
            self.feeds.lower_watermark(log.partition, log.last().next());
        }
        if was_unknown && self.logs[slot].is_proxied() {
            self.move_subscribers(&self.logs[slot].name());
        }
        if let Some(newest) = state.newest {
            self.refuse_ahead(slot, newest);
        }
    }

    /// Refuses the waiting subscriptions that resume past the end of the partition.
    fn refuse_ahead(&mut self, slot: LogSlot, newest: Position) {
        for subscriber in self.waiting(slot) {
            let is_ahead = |sub: &&Sub| {
                sub.resumes_at() > Some(newest)
                    && sub.waiting().is_some_and(|waiting| waiting.replies_needed == 0)
            };
            if let Some(sub) = self.clients.sub(subscriber).filter(is_ahead).copied() {
                let id = self.clients.id(subscriber.client);
                self.count_cursor_ahead(slot);
                self.end(id, sub.id);
                self.report_refusal(id, sub.request(), ErrorCode::CursorAhead);
            }
        }
    }

    /// On disk, such a cursor may mean that the volumes were restored from snapshots, and that positions are used again.
    fn count_cursor_ahead(&mut self, slot: LogSlot) {
        let is_on_disk = self.turn.is_on_disk(self.logs[slot].partition.class);
        self.turn.stats.add(Stat::CursorsAhead, is_on_disk.into());
    }

    /// Requests the state again if a subscription still waits that has come after the last request.
    fn request_state_again(&mut self, slot: LogSlot) {
        let waiting = self.waiting(slot);
        // A log that can't be followed is requested again when its partition can be reached.
        if let Some(log) = self
            .logs
            .at(slot)
            .filter(|log| log.pending_replies == 0 && log.source != Source::Replica && log.has_state())
            && waiting
                .iter()
                .any(|subscriber| is_undecided(log, &self.clients[subscriber.client].cursors[subscriber.sub]))
        {
            self.feeds().request_state(slot);
        }
    }

    /// Decides what had to wait for the commits of the turn: subscriptions that seem to be ahead, the requests of readers,
    /// broadcasts, and pages.
    pub(crate) fn after_commits(&mut self) {
        self.state.is_end_final = true;
        for (id, subscription) in std::mem::take(&mut self.state.ahead) {
            let Some(client) = self.clients.get(id) else { continue };
            let request = client.cursors.with_id(subscription).find_map(|(_, sub)| sub.request());
            if let Err(code) = self.start(id, subscription) {
                self.report_refusal(id, request, code);
            }
        }
        self.advance_starts();
        self.wake_last();
        self.announce_progress();
        self.advance_broadcasts();
        self.feeds().answer_requests();
        self.state.is_end_final = false;
        self.feeds().send_reachable();
        self.feeds().release_shared();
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
        self.feeds().send_watermarks();
        self.advance_order_waits();
    }

    /// Moves subscribers and readers between the log of a replica and the proxied one, once the state of the new log is known.
    /// Subscribers that do not fit into one share of the turn are moved later.
    fn move_subscribers(&mut self, name: &TopicLogName) {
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
            let log = &mut self.logs[to];
            let sub = &mut self.clients[subscriber.client].cursors[subscriber.sub];
            sub.log = to;
            sub.subscriber = log.subscribers.len() as u32;
            log.subscribers.push(subscriber);
            if mutations::on(Mutation::ReadersMovedToStart) {
                sub.cursor = log.first_prev();
            }
            match &mut sub.state {
                SubState::Active { next_index, .. } => *next_index = log.index_after(sub.cursor),
                SubState::Waiting(waiting) => {
                    waiting.replies_needed = 1 + u8::from(log.pending_replies > 0);
                    let replay = self.state.waiting.remove(&(from, subscriber)).flatten();
                    self.state.waiting.insert((to, subscriber), replay);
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
