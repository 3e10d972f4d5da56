//! Subscriptions: make sessions members of topic logs, and follow these on their home shards.
//!
//! A subscription waits until the state of all its topic logs is known, then starts with one answer. Requests
//! to other shards wait in a queue per thread until the ring has a place, so that a SUBSCRIBE never blocks
//! its socket.

use super::frames::Handled;
use super::{Shard, session_mut};
use crate::broker::command::{Command, TopicLogName, TopicLogState};
use crate::broker::latency::Tracing;
use crate::broker::record::Event;
use crate::broker::session::{Answer, StartKind, Sub, SubState};
use crate::broker::stats::Stat;
use crate::broker::topic_log::{Member, Source, TopicLog};
use crate::broker::work;
use crate::class::PartitionId;
use crate::ids::{ConnectionId, ShardId, TopicLogId};
use crate::mutations::{self, Mutation};
use multibeam_wire::{
    ErrorCode, Offset, Outcome, Position, Seq, Start, Subscribe, SubscriptionId, SystemStart, TopicFilter,
    TopicName, limits,
};
use smol_str::SmolStr;

/// A queued request to the home shard of a topic log.
#[derive(Debug)]
pub(super) enum FollowRequest {
    Follow(TopicLogId, TopicLogName),
    Unfollow(TopicLogId, TopicLogName),
}

/// A request of another shard, or of the home shard on another node, to follow a topic log.
#[derive(Debug)]
pub(super) struct Follow {
    pub(super) from: ShardId,
    /// Topic log of the follower.
    pub(super) topic_log: TopicLogId,
    pub(super) name: TopicLogName,
    /// As in [`Command::Follow`]. Not used for other nodes.
    pub(super) client: u32,
    /// It has everything up to here.
    pub(super) after: Position,
}

/// One topic log of a subscription, and where the subscription starts.
struct SubscriptionPart {
    name: TopicLogName,
    start: StartKind,
    cursor: Position,
}

/// Whether a cursor is ahead of the messages that are here. Only an answer to a later request can show whether they
/// exist.
fn is_undecided(topic_log: &TopicLog, sub: &Sub) -> bool {
    sub.start() == Some(StartKind::After) && sub.cursor > topic_log.head() && sub.index > 0
}

/// The client whose turns a topic log uses at first.
fn first_client(topic_log: &TopicLog) -> u32 {
    topic_log.members.first().map_or(0, |member| member.slot)
}

impl Shard {
    pub(super) fn subscribe(&mut self, id: ConnectionId, subscribe: &Subscribe<'_>) -> Handled {
        let Some(session) = session_mut(&mut self.sessions, id) else { return Handled::Done };
        let request = session.requests.open(0, None);
        let taken = session.subscriptions.named(subscribe.subscription).next().is_some()
            || self.groups.has_member(id.slot, subscribe.subscription);
        let own = |(_, sub): &(u32, &Sub)| sub.id != SubscriptionId::SYSTEM;
        let count = session.subscriptions.iter().filter(own).count();
        let result = if taken || subscribe.subscription == SubscriptionId::SYSTEM {
            Err(ErrorCode::SubscriptionTaken)
        } else if let Start::Group(name) = subscribe.start {
            self.join_group((id, subscribe.subscription, request), name, subscribe.topic)
        } else {
            self.subscription_parts(subscribe, id.is_own()).and_then(|parts| {
                self.check_subscribe(id, subscribe.topic)?;
                if count + parts.len() > self.config.subscriptions_max && !id.is_own() {
                    return Err(ErrorCode::SubscriptionsMax);
                }
                self.follow_all(id, subscribe.subscription, Some(request), parts)
            })
        };
        if let Err(code) = result {
            self.record.events.push(id, self.now, Event::Refused { text: subscribe.topic.into(), code });
            self.refuse(id, request, code, Outcome::NotStored);
        }
        Handled::Done
    }

    /// Adds the system subscription, if the client asks for it and a class is configured for it.
    pub(super) fn subscribe_system(&mut self, id: ConnectionId, system: SystemStart) {
        let Some(class) = self.config.classes.on_connect() else { return };
        let after = match system {
            SystemStart::None => return,
            SystemStart::New => None,
            SystemStart::After(position) => {
                Some(position).filter(|_| !mutations::on(Mutation::SystemNotResumed))
            }
        };
        let text = SmolStr::new(self.config.classes.class(class).pattern.as_filter());
        let name = TopicLogName { text, partition: PartitionId { class, index: 0 }, filter: true };
        let start = if after.is_some() { StartKind::After } else { StartKind::New };
        let part = SubscriptionPart { name, start, cursor: after.unwrap_or_default() };
        let fresh = TopicLogName::clone(&part.name);
        if self.follow_all(id, SubscriptionId::SYSTEM, None, vec![part]).is_err() {
            // The cursor is invalid here, so start with new messages; SUBSCRIBED contains the position. If
            // the limit of topics is reached, the session has no system subscription.
            let part = SubscriptionPart { name: fresh, start: StartKind::New, cursor: Position::default() };
            let _ = self.follow_all(id, SubscriptionId::SYSTEM, None, vec![part]);
        }
    }

    /// The partitions of a topic or filter.
    pub(super) fn partitions_of(
        &self,
        text: &str,
        with_unicast: bool,
    ) -> Result<Vec<PartitionId>, ErrorCode> {
        let classes = &self.config.classes;
        if !TopicFilter::has_wildcard(text) {
            TopicName::check(text).map_err(|_| ErrorCode::TopicInvalid)?;
            return Ok(vec![classes.partition_of(text)]);
        }
        TopicFilter::check(text).map_err(|_| ErrorCode::FilterInvalid)?;
        let partitions: Vec<PartitionId> = if with_unicast {
            classes.partitions_with_unicast(text).take(limits::PARTS_MAX + 1).collect()
        } else {
            classes.partitions_of_filter(text).take(limits::PARTS_MAX + 1).collect()
        };
        match partitions.len() {
            0 => Err(ErrorCode::FilterMatchesNothing),
            1..=limits::PARTS_MAX => Ok(partitions),
            _ => Err(ErrorCode::FilterTooWide),
        }
    }

    /// The topic logs for a SUBSCRIBE without a group.
    fn subscription_parts(
        &self,
        subscribe: &Subscribe<'_>,
        with_unicast: bool,
    ) -> Result<Vec<SubscriptionPart>, ErrorCode> {
        let partitions = self.partitions_of(subscribe.topic, with_unicast)?;
        let filter = TopicFilter::has_wildcard(subscribe.topic);
        // A long name is shared with the log of its topic.
        let known = self.topics.find_topic(subscribe.topic).and_then(|slot| self.topics.at(slot));
        let text = known.map_or_else(|| SmolStr::new(subscribe.topic), |topic_log| topic_log.text.clone());
        let begin = |partition: PartitionId| {
            let (start, cursor) = match subscribe.start {
                Start::New => (StartKind::New, Position::default()),
                Start::Last => (StartKind::Last, Position::default()),
                Start::First => (StartKind::First, Position::default()),
                Start::After(position) if !filter => (StartKind::After, position),
                Start::AfterEach(cursors) if filter => {
                    let known = cursors.iter().find(|cursor| cursor.partition == partition.number());
                    let mut cursor = known.map(|known| known.position).unwrap_or_default();
                    if mutations::on(Mutation::FilterCursorAhead) {
                        cursor.offset.0 += 1;
                    }
                    (StartKind::After, cursor)
                }
                Start::After(_) | Start::AfterEach(_) | Start::Group(_) => {
                    return Err(ErrorCode::CursorMismatch);
                }
            };
            Ok(SubscriptionPart {
                name: TopicLogName { text: text.clone(), partition, filter },
                start,
                cursor,
            })
        };
        partitions.into_iter().map(begin).collect()
    }

    /// Adds a partition to the subscription of a member of a group: after `cursor`, or from its oldest message.
    pub(super) fn follow_part(
        &mut self,
        (id, subscription, request): (ConnectionId, SubscriptionId, Seq),
        text: SmolStr,
        partition: PartitionId,
        cursor: Option<Position>,
    ) {
        let name = TopicLogName { filter: TopicFilter::has_wildcard(&text), text, partition };
        let start = if cursor.is_some() { StartKind::After } else { StartKind::First };
        let part = SubscriptionPart { name, start, cursor: cursor.unwrap_or_default() };
        if let Err(code) = self.follow_all(id, subscription, Some(request), vec![part]) {
            self.refuse(id, request, code, Outcome::NotStored);
        }
    }

    /// Takes a partition from a member of a group.
    pub(super) fn leave_part(
        &mut self,
        id: ConnectionId,
        subscription: SubscriptionId,
        partition: PartitionId,
    ) {
        let Some(session) = session_mut(&mut self.sessions, id) else { return };
        let is_meant = |(_, sub): &(u32, &Sub)| {
            self.topics.at(sub.topic_log).is_some_and(|it| it.partition == partition)
        };
        let Some(place) = session.subscriptions.named(subscription).find(is_meant).map(|(place, _)| place)
        else {
            return;
        };
        session.requests.answer_again(subscription);
        self.leave(id, place, false);
        self.touch(id);
    }

    /// Makes the session a member of all these topic logs, or of none.
    fn follow_all(
        &mut self,
        id: ConnectionId,
        subscription: SubscriptionId,
        request: Option<Seq>,
        parts: Vec<SubscriptionPart>,
    ) -> Result<(), ErrorCode> {
        for part in parts {
            self.work += work::SUBSCRIPTION;
            let SubscriptionPart { name, start, cursor } = part;
            let Ok(slot) = self.open(&name) else {
                self.leave_named(id, subscription);
                return Err(ErrorCode::TopicsMax);
            };
            let mut sub = Sub::new(subscription, request, start, cursor);
            if self.groups.has_member(id.slot, subscription) {
                // Its SUBSCRIBE is answered, and its other partitions do not wait for this one.
                sub.state = SubState::OutOfReach(start);
            }
            let place = self.join(id, sub, slot);
            let answers = self.follow_if_needed(slot, name, start, cursor);
            let session = session_mut(&mut self.sessions, id);
            if let Some(sub) = session.zip(place).and_then(|(it, place)| it.subscriptions.at_mut(place)) {
                sub.index = answers;
            }
        }
        self.begin(id, subscription)
    }

    fn open(&mut self, name: &TopicLogName) -> Result<u32, crate::broker::topics::Full> {
        let home = name.partition.home(self.setup.shards);
        if home == self.setup.id {
            return self.open_for_readers(name);
        }
        match self.topics.find_name(name) {
            Some(slot) => Ok(slot),
            None => self.topics.open_follower(name, home, false, self.config.topics_max),
        }
    }

    fn join(&mut self, id: ConnectionId, sub: Sub, slot: u32) -> Option<u32> {
        let topic_log = self.topics.at_mut(slot)?;
        let session = session_mut(&mut self.sessions, id)?;
        let place = session.subscriptions.add(sub, slot, topic_log.members.len() as u32);
        topic_log.members.push(Member { slot: id.slot, sub: place });
        self.waiting.insert((slot, id.slot, place));
        self.stats.add(Stat::Subscriptions, u64::from(!id.is_own()));
        self.note_presence(slot, Member { slot: id.slot, sub: place }, true);
        Some(place)
    }

    /// Follows a topic log on its home shard, unless this is already done. Requests the state again if the cursor may be
    /// ahead of the local state, which may lag behind what the client got from another shard. Returns how many answers
    /// have to come before a subscription with that cursor knows.
    pub(super) fn follow_if_needed(
        &mut self,
        slot: u32,
        name: TopicLogName,
        start: StartKind,
        cursor: Position,
    ) -> u64 {
        let Some(topic_log) = self.topics.at(slot) else { return 0 };
        let needed = match topic_log.source {
            Source::Home => false,
            Source::Requested => topic_log.pending_replies == 0 || start == StartKind::After,
            Source::Following => start == StartKind::After && cursor > topic_log.head(),
        };
        if !needed {
            return 0;
        }
        // An answer that is on its way may be too old. The next request follows it: one for all that wait.
        let is_asked = topic_log.pending_replies > 0;
        if !is_asked {
            self.ask(slot, name);
        }
        1 + u64::from(is_asked)
    }

    /// Asks the home shard for the state of a topic log, or there the upstream.
    fn ask(&mut self, slot: u32, name: TopicLogName) {
        if self.topics.at(slot).is_some_and(|topic_log| topic_log.is_proxied) {
            return self.request_state(slot);
        }
        let id = self.topics.id(slot);
        let Some(topic_log) = self.topics.at_mut(slot) else { return };
        topic_log.pending_replies += 1;
        let (home, client) = (topic_log.home, first_client(topic_log));
        let at = usize::from(home.0);
        if name.filter {
            self.search_requests[at].push(client, (id, name));
            self.search_requests[at].tidy(|(id, _)| self.topics.slot(*id).is_some());
        } else {
            self.follow_requests[at].push_back(FollowRequest::Follow(id, name));
        }
        self.send_follow_requests(home);
    }

    /// An answer has come for the subscriptions that came before the request.
    fn count_answer(&mut self, slot: u32) {
        for member in self.waiting_members(slot) {
            let session = self.sessions.at_mut(member.slot);
            let Some(sub) = session.and_then(|it| it.subscriptions.at_mut(member.sub)) else { continue };
            sub.index = sub.index.saturating_sub(1);
        }
    }

    /// Asks again if a subscription still waits that came after the last request.
    pub(super) fn ask_again(&mut self, slot: u32) {
        let waiting = self.waiting_members(slot);
        let Some(topic_log) = self.topics.at(slot) else { return };
        // One that can't be followed is requested when its partition can be reached.
        if topic_log.pending_replies > 0 || topic_log.source != Source::Following {
            return;
        }
        let is_needed = waiting.into_iter().any(|member| {
            let sub = self.sessions.at(member.slot).and_then(|it| it.subscriptions.at(member.sub));
            sub.is_some_and(|sub| is_undecided(topic_log, sub))
        });
        if is_needed {
            self.ask(slot, topic_log.name());
        }
    }

    /// Subscriptions that wait for the state of a topic log.
    fn waiting_members(&mut self, slot: u32) -> Vec<Member> {
        let waiting = self.waiting.range((slot, 0, 0)..=(slot, u32::MAX, u32::MAX));
        let members: Vec<Member> = waiting.map(|(_, slot, sub)| Member { slot: *slot, sub: *sub }).collect();
        self.work += work::of_members(members.len());
        members
    }

    /// Sends queued requests to `to` while the ring has places. Those for filters come last: their answers wait
    /// for a search, so they may only take an eighth of the reply slots.
    pub(super) fn send_follow_requests(&mut self, to: ShardId) {
        let at = usize::from(to.0);
        while let Some(request) = self.follow_requests[at].pop_front() {
            if let Some(request) = self.send_follow_request(to, request) {
                return self.follow_requests[at].push_front(request);
            }
        }
        while self.searches[at] < self.searches_max()
            && let Some((topic_log, name)) = self.search_requests[at].first().cloned()
        {
            let request = FollowRequest::Follow(topic_log, name);
            if self.send_follow_request(to, request).is_some() {
                return;
            }
            self.search_requests[at].pop();
        }
    }

    pub(super) fn searches_max(&self) -> usize {
        (self.config.ring_replies / 8).max(1)
    }

    /// Whether requests wait for a place in the ring to `to`.
    pub(super) fn has_follow_requests(&self, to: ShardId) -> bool {
        let at = usize::from(to.0);
        let may_search = self.searches[at] < self.searches_max();
        !self.follow_requests[at].is_empty() || (may_search && !self.search_requests[at].is_empty())
    }

    /// Sends a request, or returns it if the ring has no place.
    fn send_follow_request(&mut self, to: ShardId, request: FollowRequest) -> Option<FollowRequest> {
        let command = match &request {
            // The topic log may have been removed.
            FollowRequest::Follow(topic_log, _) if self.topics.slot(*topic_log).is_none() => return None,
            FollowRequest::Follow(topic_log, name) if self.quotas.take_request(to) => {
                self.searches[usize::from(to.0)] += usize::from(name.filter);
                let client = self.topics.at(topic_log.slot).map_or(0, first_client);
                Command::Follow { topic_log: *topic_log, name: name.clone(), client }
            }
            FollowRequest::Unfollow(topic_log, name) if self.quotas.take_first(to) => {
                Command::Unfollow { topic_log: *topic_log, name: name.clone() }
            }
            FollowRequest::Follow(..) | FollowRequest::Unfollow(..) => return Some(request),
        };
        self.outbox.push_back((to, command));
        None
    }

    /// Continues the search for the history of new filters, by one step a turn. Starts the subscriptions, and answers the
    /// followers, whose filters are complete.
    pub(super) fn search(&mut self) {
        let mut finished = Vec::new();
        self.work += self.topics.search(self.config.search_step, &mut finished);
        // A filter may have been removed before the search was over; then its followers open it again.
        if finished.is_empty() && self.topics.is_searching() {
            return;
        }
        self.topics.keep_within_budget();
        for slot in finished {
            self.start_members(slot, Ok(()));
            if let Some(name) = self.topics.at(slot).map(TopicLog::name) {
                self.move_readers(&name);
            }
        }
        for follow in std::mem::take(&mut self.awaiting_search) {
            self.follow(follow);
        }
    }

    /// Handles the answer of a home shard.
    pub(super) fn followed(&mut self, id: TopicLogId, result: Result<TopicLogState, ErrorCode>) {
        let Some(slot) = self.topics.slot(id) else {
            return self.stats.add(Stat::StaleCommands, 1);
        };
        let Some(topic_log) = self.topics.at_mut(slot) else { return };
        topic_log.pending_replies -= 1;
        self.count_answer(slot);
        let Some(topic_log) = self.topics.at(slot) else { return };
        if result == Err(ErrorCode::Offline) && !topic_log.is_proxied {
            self.unreachable.insert((topic_log.partition, id));
            self.start_members(slot, Ok(()));
            return self.ask_again(slot);
        }
        if let (Err(code), true) = (result, topic_log.is_proxied) {
            self.refuse_followers(slot, code);
        }
        let Some(topic_log) = self.topics.at(slot) else { return };
        if let Ok(state) = result {
            let was_unknown = topic_log.source == Source::Requested;
            if !was_unknown && topic_log.generation() < state.generation {
                self.topics.restart(slot, state.generation);
                self.notify_lost(slot);
            }
            if let Some(topic_log) = self.topics.at_mut(slot) {
                topic_log.followed(state);
                let name = topic_log.name();
                if was_unknown && topic_log.is_proxied {
                    self.move_readers(&name);
                }
            }
            if let Some(newest) = state.newest {
                self.refuse_ahead(slot, newest);
            }
        }
        self.start_members(slot, result.map(|_| ()));
        self.ask_again(slot);
    }

    /// Refuses waiting subscriptions whose cursor is behind the newest message of the partition.
    fn refuse_ahead(&mut self, slot: u32, newest: Position) {
        for member in self.waiting_members(slot) {
            let Some(session) = self.sessions.at(member.slot) else { continue };
            let id = ConnectionId { slot: member.slot, generation: session.generation };
            let is_ahead =
                |sub: &&Sub| sub.index == 0 && sub.start() == Some(StartKind::After) && sub.cursor > newest;
            let Some(sub) = session.subscriptions.at(member.sub).filter(is_ahead) else { continue };
            let (name, request) = (sub.id, sub.request());
            self.leave_named(id, name);
            self.report_ended(id, request, ErrorCode::CursorAhead);
        }
    }

    /// Reports that a subscription could not begin. The system subscription, which has no request, then starts with
    /// new messages.
    fn report_ended(&mut self, id: ConnectionId, request: Option<Seq>, code: ErrorCode) {
        match request {
            Some(request) => self.refuse(id, request, code, Outcome::NotStored),
            None if code == ErrorCode::CursorAhead => self.subscribe_system(id, SystemStart::New),
            None => {}
        }
    }

    /// Whether a subscription continues behind the newest message of a partition of this home shard.
    fn is_ahead(&mut self, sub: &Sub) -> bool {
        let home = self.topics.at(sub.topic_log).filter(|topic_log| topic_log.source == Source::Home);
        let Some(partition) = home.map(|topic_log| topic_log.partition) else { return false };
        sub.start() == Some(StartKind::After)
            && self.newest(partition).is_some_and(|newest| sub.cursor > newest)
    }

    /// Refuses the subscriptions that are ahead of everything that was ever delivered, and starts the others.
    pub(super) fn decide_ahead(&mut self) {
        for (id, subscription) in std::mem::take(&mut self.ahead) {
            let Some(session) = session_mut(&mut self.sessions, id) else { continue };
            let request = session.subscriptions.named(subscription).find_map(|(_, sub)| sub.request());
            if let Err(code) = self.begin(id, subscription) {
                self.report_ended(id, request, code);
            }
        }
    }

    /// No message of the partition behind this position was ever delivered. Only a leader with a lease knows that.
    pub(super) fn newest(&mut self, partition: PartitionId) -> Option<Position> {
        let has_lease = self.status.has_lease;
        let known = self.topics.partition(partition)?;
        let knows = has_lease && known.replication.is_ready();
        // The turn may have ended before it could commit all of that.
        knows.then(|| Position { generation: known.generation(), offset: known.replication.end() })
    }

    /// Starts the waiting subscriptions of a topic log whose state is known now, or refuses them.
    pub(super) fn start_members(&mut self, slot: u32, result: Result<(), ErrorCode>) {
        for member in self.waiting_members(slot) {
            let Some(session) = self.sessions.at(member.slot) else { continue };
            let connection = ConnectionId { slot: member.slot, generation: session.generation };
            let Some(sub) = session.subscriptions.at(member.sub) else { continue };
            let (name, request) = (sub.id, sub.request());
            if !sub.is_waiting() {
                continue;
            }
            if result.is_err() {
                self.leave_named(connection, name);
            }
            let ended = result.and_then(|()| self.begin(connection, name));
            if let Err(code) = ended {
                self.report_ended(connection, request, code);
            }
        }
    }

    /// Starts a subscription if the state of all its topic logs is known. What cannot be reached is not awaited: it
    /// starts later.
    fn begin(&mut self, id: ConnectionId, subscription: SubscriptionId) -> Result<(), ErrorCode> {
        let Some(session) = session_mut(&mut self.sessions, id) else { return Ok(()) };
        let waiting: Vec<(u32, Sub)> = session
            .subscriptions
            .named(subscription)
            .filter(|(_, sub)| sub.is_waiting())
            .map(|(at, sub)| (at, *sub))
            .collect();
        let known = |sub: &Sub| {
            self.topics.at(sub.topic_log).is_some_and(|topic_log| match topic_log.source {
                Source::Home => !topic_log.is_searched && topic_log.generation().0 > 0,
                Source::Requested => false,
                Source::Following => !is_undecided(topic_log, sub),
            })
        };
        let (ready, rest): (Vec<_>, Vec<_>) = waiting.into_iter().partition(|(_, sub)| known(sub));
        let unanswered = ready.iter().chain(&rest).find(|(_, sub)| matches!(sub.state, SubState::Waiting(_)));
        let request = unanswered.map(|(_, sub)| sub.request());
        let is_complete = match request {
            Some(Some(_)) => rest.iter().all(|(_, sub)| self.is_out_of_reach(sub.topic_log)),
            // The system subscription, or a part that could not be reached.
            Some(None) | None => !ready.is_empty(),
        };
        if !is_complete || (ready.is_empty() && rest.is_empty()) {
            return Ok(());
        }
        if ready.iter().any(|(_, sub)| self.is_ahead(sub)) {
            if !self.is_committing {
                self.ahead.push((id, subscription));
                return Ok(());
            }
            self.leave_named(id, subscription);
            return Err(ErrorCode::CursorAhead);
        }
        for (place, sub) in ready {
            let Some(topic_log) = self.topics.at(sub.topic_log) else { continue };
            let Some(start) = sub.start() else { continue };
            let cursor = match start {
                StartKind::New => topic_log.head(),
                StartKind::Last => topic_log.before_last(),
                StartKind::First => topic_log.first_prev(),
                StartKind::After => {
                    self.stats.add(Stat::Resumed, 1);
                    if mutations::on(Mutation::DuplicateOnResume) {
                        Position { offset: Offset(sub.cursor.offset.0.saturating_sub(1)), ..sub.cursor }
                    } else if mutations::on(Mutation::CursorRewound) {
                        sub.cursor.min(topic_log.head())
                    } else {
                        sub.cursor
                    }
                }
            };
            let index = topic_log.index_after(cursor);
            let Some(session) = session_mut(&mut self.sessions, id) else { return Ok(()) };
            session.subscriptions.begin(place, cursor, index);
            self.waiting.remove(&(sub.topic_log, id.slot, place));
            session.subscriptions.push_pending(place);
            self.record.events.push(id, self.now, Event::Began { place, from: cursor });
        }
        let Some(session) = session_mut(&mut self.sessions, id) else { return Ok(()) };
        for (place, _) in rest {
            if let Some(sub) = session.subscriptions.at_mut(place)
                && let Some(start) = sub.start()
            {
                sub.state = SubState::OutOfReach(start);
            }
        }
        match request.flatten() {
            Some(request) => {
                session.requests.answer(Answer::Subscribed { request: Some(request), subscription });
            }
            None => session.requests.answer_again(subscription),
        }
        self.touch(id);
        Ok(())
    }

    pub(super) fn unsubscribe(&mut self, id: ConnectionId, subscription: SubscriptionId) -> Handled {
        let Some(session) = session_mut(&mut self.sessions, id) else { return Handled::Done };
        let request = session.requests.open(0, None);
        let first = session.subscriptions.named(subscription).next().map(|(_, sub)| *sub);
        match first {
            None if !self.groups.has_member(id.slot, subscription) => {
                self.refuse(id, request, ErrorCode::SubscriptionUnknown, Outcome::NotStored);
            }
            None | Some(_) => {
                self.leave_named(id, subscription);
                let Some(session) = session_mut(&mut self.sessions, id) else { return Handled::Done };
                // An UNSUBSCRIBE also completes an unanswered SUBSCRIBE.
                if let Some(request) = first.and_then(|sub| sub.request()) {
                    session.requests.finish(request);
                }
                session.requests.finish(request);
                self.touch(id);
            }
        }
        Handled::Done
    }

    /// Ends a subscription: removes the session from all its topic logs.
    fn leave_named(&mut self, id: ConnectionId, subscription: SubscriptionId) {
        self.leave_groups(id, Some(subscription));
        if let Some(session) = session_mut(&mut self.sessions, id) {
            session.requests.withdraw(Some(subscription));
        }
        while let Some(session) = session_mut(&mut self.sessions, id)
            && let Some(place) = session.subscriptions.first_named(subscription)
        {
            self.leave(id, place, false);
        }
    }

    /// Removes the session from one topic log.
    fn leave(&mut self, id: ConnectionId, place: u32, is_by_close: bool) {
        if let Some(sub) = self.session(id).and_then(|session| session.subscriptions.at(place)) {
            self.note_presence(sub.topic_log, Member { slot: id.slot, sub: place }, false);
        }
        let Some(session) = session_mut(&mut self.sessions, id) else { return };
        let Some(sub) = session.subscriptions.remove(place) else { return };
        let seq = session.credit.sent();
        if session.tracing == Tracing::Send && self.latencies.cancel(id, Some(place)) {
            session.tracing = Tracing::None;
        }
        self.work += work::SUBSCRIPTION;
        self.waiting.remove(&(sub.topic_log, id.slot, place));
        self.stats.sub(Stat::Subscriptions, u64::from(!id.is_own()));
        let Some(topic_log) = self.topics.at_mut(sub.topic_log) else { return };
        if !sub.is_waiting() {
            let (text, partition, to) = (topic_log.text.clone(), topic_log.partition, sub.cursor);
            self.record.events.push(
                id,
                self.now,
                Event::Left { place, text, partition, to, seq, is_by_close },
            );
        }
        let left = topic_log.members.swap_remove(sub.member as usize);
        assert_eq!((left.slot, left.sub), (id.slot, place), "inconsistent members of {}", topic_log.text);
        if let Some(moved) = topic_log.members.get(sub.member as usize).copied()
            && let Some(session) = self.sessions.at_mut(moved.slot)
            && let Some(other) = session.subscriptions.at_mut(moved.sub)
        {
            other.member = sub.member;
        }
        if topic_log.members.is_empty() {
            topic_log.members = smallvec::SmallVec::new();
            self.readers_left(sub.topic_log);
        }
    }

    /// Handles a topic log without members: removes it, or lets it be evicted.
    pub(super) fn readers_left(&mut self, slot: u32) {
        if self.is_awaited(slot) {
            return;
        }
        let id = self.topics.id(slot);
        let Some(topic_log) = self.topics.at(slot) else { return };
        if topic_log.source == Source::Home {
            if topic_log.idle() {
                self.topics.left(slot);
            }
            return;
        }
        if topic_log.is_proxied {
            if topic_log.idle() {
                self.remove_proxied(slot);
            }
            return;
        }
        let (home, name) = (topic_log.home, topic_log.name());
        self.unreachable.remove(&(name.partition, id));
        self.topics.remove(slot);
        self.follow_requests[usize::from(home.0)].push_back(FollowRequest::Unfollow(id, name));
        self.send_follow_requests(home);
    }

    pub(super) fn leave_all(&mut self, id: ConnectionId) {
        self.leave_groups(id, None);
        if let Some(session) = session_mut(&mut self.sessions, id) {
            session.requests.withdraw(None);
            session.subscriptions.unlink_all();
        }
        while let Some(session) = session_mut(&mut self.sessions, id)
            && let Some((place, sub)) = session.subscriptions.any()
        {
            if let Some(request) = sub.request() {
                session.requests.finish(request);
            }
            self.leave(id, place, true);
        }
    }
}
