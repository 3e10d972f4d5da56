//! [`Sessions`]: the MQTT sessions with a record that this shard owns. `docs/internals/mqtt.md` explains the design.
//!
//! ```text
//!  $.KEY.session                    the record of a session, as a last value; KEY is a hash of subject and client id
//!  $.mqtt-NODE-SHARD.live.CLAIM     asks a shard to give up a session
//! ```
//!
//! [`Claim`] decides what happens to a record. This module gives it timers, and carries out its operations through the internal client,
//! a limited number at a time. It also adopts the sessions of nodes that have left the cluster, to publish their wills and to let them
//! expire.

mod claim;
mod record;

pub(crate) use claim::News;
pub(crate) use record::{SessionKey, Will};

use super::client_ids::ClientIds;
use super::orphans::{Orphans, Rules, Scanned};
use super::topics::{Message, Sender, ServiceTopics, Watched, Watcher, ttl_ms};
use crate::broker::base::entry::{Entry, Properties, condition};
use crate::broker::base::fair_queue::{FairQueue, UserKey};
use crate::broker::base::identity::UserId;
use crate::broker::base::routes::{Membership, Routes};
use crate::broker::base::stats::Stat;
use crate::broker::base::wake::Wake;
use crate::broker::base::{Turn, work};
use crate::broker::log::values::Values;
use crate::broker::mail::command::PublishRefusal;
use crate::class::SESSION_SUFFIX;
use crate::ids::ConnectionId;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use claim::{Claim, Event, Operation, is_lack_of_capacity};
use multibeam_wire::link::NodeId;
use multibeam_wire::{ErrorCode, ProducerId, SubscriptionId};
use record::{Owner, Record, Tag};
use smol_str::format_smolstr;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::time::Duration;

/// A client whose node has failed, or has sent it away, has this long to connect again before its will is published.
pub(crate) const WILL_GRACE: Duration = Duration::from_secs(10);

/// Memory of a session on its shard, without its will and its state. The nodes of a B-tree are at least half full.
pub(crate) const SESSION_BYTES: usize = 2 * size_of::<(SessionId, Session)>();

/// Operations in progress. This is half of the requests that the internal client may have.
const OPERATIONS_MAX: usize = 128;

/// Claims that do not own their record yet. Their connections may have gone, so nothing else limits them while a partition is offline.
const TAKING_MAX: usize = 16 * 1024;

/// While urgent operations are queued, every eighth operation comes from the background queue.
const BACKGROUND_EACH: u64 = 8;

/// The pause before an operation is repeated doubles from the first to the last of these.
const PAUSE_MIN: Duration = Duration::from_millis(4);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// A connected owner is evicted this often before its record is taken. With the pauses, that is about one second.
const EVICTIONS_MAX: u8 = 8;

/// A read is given up after this time, so that a partition that is out of reach does not occupy all operations.
const READ_MAX: Duration = Duration::from_secs(2);

/// An eviction is repeated only while fewer than this many messages are in progress, so that an unavailable partition does not
/// occupy all operations.
const REPEATED_EVICTIONS_MAX: usize = OPERATIONS_MAX / 4;

/// Evictions that are kept until they are stored. Further ones are sent only once.
const REPLACED_MAX: usize = 16 * 1024;

const EVICTION_TTL: Duration = Duration::from_secs(60);

const ORPHANS: Rules = Rules {
    prefix: "$.",
    owner_of: |value| {
        let owner = value.topic.ends_with(SESSION_SUFFIX).then(|| Record::owner_in(&value.body))??;
        Some(owner.membership)
    },
    delay: WILL_GRACE,
    // After a restart, the last writes become values only once their partition has a leader.
    unused_pause_max: Duration::from_secs(8),
};

/// The queue of the adopted sessions.
const ADOPTER: UserKey = UserKey(u32::MAX);

/// The id of a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SessionId(u64);

/// What a new connection asks for.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) key: SessionKey,
    pub(crate) is_clean: bool,
    pub(crate) expiry_s: u32,
    pub(crate) will: Option<Box<Will>>,
}

/// How a connection has ended.
#[derive(Debug)]
pub(crate) struct Ending {
    /// `None` if the protocol has never used the session.
    pub(crate) state: Option<Vec<u8>>,
    pub(crate) expiry_s: u32,
    /// The least delay of the will, or `None` if the will is discarded.
    pub(crate) will_after: Option<Duration>,
}

#[derive(Debug)]
struct Session {
    claim: Claim,
    key: SessionKey,

    user: UserId,
    queue: UserKey,
    /// `None` once the connection has ended.
    connection: Option<ConnectionId>,
    closed_at: Time,
    /// Its time in [`Sessions::timers`] for [`Timer::Will`].
    will_at: Time,
    /// Operations that were repeated since the last one that has made progress.
    repeats: u8,
    is_paused: bool,
    /// Whether it is in the background queue, and in the urgent one.
    is_queued: [bool; 2],
    is_publishing_will: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Pause,
    Read,
    Will,
    Eviction,
}

/// A request to another shard to give up a session.
#[derive(Clone, Copy, Debug)]
struct Eviction {
    /// The claim that wants the session, and its user.
    by: SessionId,
    user: UserId,
    owner: Owner,
}

#[derive(Debug)]
struct Read {
    watch: SubscriptionId,
    deadline: Time,
    found: Option<(Tag, Record)>,
}

/// The watch on the evictions for this shard.
#[derive(Debug)]
struct Inbox {
    node: NodeId,
    watch: SubscriptionId,
    is_current: bool,
    /// An eviction may have been lost, so all claims are verified when the watch is current again.
    has_gap: bool,
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    all: BTreeMap<SessionId, Session>,
    /// The claims that do not own their record yet.
    taking: BTreeSet<SessionId>,
    /// Sessions that may have an operation, in the background and for a client that waits.
    queues: [FairQueue<SessionId>; 2],
    served: u64,
    /// Writes, wills and evictions without a result. Groups send messages too, which must not hold up the sessions.
    sending: usize,
    timers: BTreeSet<(Time, SessionId, Timer)>,
    reads: BTreeMap<SessionId, Read>,
    finished_reads: Vec<SessionId>,
    evictions: VecDeque<Eviction>,
    /// The evictions that tell former owners of their replacement, until they are stored. They may outlive their claims.
    replaced: BTreeMap<SessionId, Eviction>,
    news: VecDeque<(ConnectionId, News)>,
    inbox: Option<Inbox>,
    /// While all claims are verified: the last one that was queued for that.
    verified_to: Option<SessionId>,
    orphans: Orphans,
}

/// For the protocol. A session may have ended without its connection knowing it yet.
impl Sessions {
    pub(crate) fn claim(
        &mut self,
        connection: ConnectionId,
        user: UserId,
        queue: UserKey,
        Request { key, is_clean, expiry_s, will }: Request,
        turn: &mut Turn,
    ) -> Option<SessionId> {
        let id = SessionId(turn.random.next_u64());
        if self.taking.len() >= TAKING_MAX {
            return None;
        }
        self.add(
            id,
            Claim::new(id.0, is_clean, expiry_s, will, EVICTIONS_MAX),
            key,
            user,
            queue,
            Some(connection),
        );
        Some(id)
    }

    pub(crate) fn save(&mut self, id: SessionId, version: u32, state: Vec<u8>, is_urgent: bool) {
        if let Some(session) = self.all.get_mut(&id) {
            session.claim.save(version, state);
        }
        self.enqueue(id, is_urgent);
    }

    pub(crate) fn close(&mut self, id: SessionId, Ending { state, expiry_s, will_after }: Ending, now: Time) {
        let Some(session) = self.all.get_mut(&id) else { return };
        let own_delay = session.claim.record().will.as_ref().map(|will| will.delay_s.min(expiry_s));
        let delay =
            own_delay.zip(will_after).map(|(own_s, least)| least.max(Duration::from_secs(own_s.into())));
        let delay = delay.filter(|delay| !delay.is_zero());
        session.claim.close(state, expiry_s, will_after.is_some(), delay.is_some());
        session.connection = None;
        session.closed_at = now;
        if let Some(delay) = delay {
            self.delay_will(id, now + delay);
        }
        self.enqueue(id, false);
    }

    pub(crate) fn poll_news(&mut self) -> Option<(ConnectionId, News)> {
        self.news.pop_front()
    }
}

impl Sessions {
    pub(super) fn wake(&self, turn: &Turn) -> Wake {
        let is_due = !(self.finished_reads.is_empty() && self.evictions.is_empty() && self.news.is_empty())
            || (self.may_begin(turn) && self.queues.iter().any(|queue| !queue.is_empty()))
            || (self.verified_to.is_some() && self.has_idle_capacity());
        let scan = self.orphans.next_tick().filter(|_| self.may_adopt());
        let timer = self.timers.first().map(|timer| timer.0);
        Wake::earliest([Wake::now_if(is_due), Wake::at(timer), Wake::at(scan)])
    }

    /// The routes are about to change from `before` to `after`.
    pub(super) fn handle_routes(&mut self, before: &Routes, after: &Routes, now: Time) {
        self.orphans.handle_routes(before, after, now);
        if !self.all.is_empty() && after.invalidates_values(before) {
            self.verified_to = Some(SessionId(0));
        }
    }

    /// Handles what the watch on the record of a session has received.
    pub(super) fn handle_read(&mut self, id: SessionId, watched: Watched<'_>) {
        match watched {
            Watched::Message(body) => {
                if let Some(read) = self.reads.get_mut(&id) {
                    read.found = Record::decode(body);
                }
            }
            Watched::Current => self.finished_reads.push(id),
            Watched::Skipped | Watched::Lost => {}
        }
    }

    /// Handles what the watch on the evictions has received.
    pub(super) fn handle_eviction(&mut self, watched: Watched<'_>) {
        let Some(inbox) = &mut self.inbox else { return };
        match watched {
            Watched::Message(body) => {
                let id = SessionId(body.try_into().map_or(0, u64::from_be_bytes));
                return self.update(id, true, Claim::handle_eviction);
            }
            Watched::Current => inbox.is_current = true,
            // Before that, only evictions for earlier claims are skipped.
            Watched::Skipped => inbox.has_gap |= inbox.is_current,
            Watched::Lost => inbox.has_gap = true,
        }
        if inbox.is_current && std::mem::take(&mut inbox.has_gap) {
            self.verified_to.get_or_insert(SessionId(0));
        }
    }

    /// Takes the steps that are due, within one share of the turn.
    pub(super) fn advance(
        &mut self,
        values: &Values,
        topics: &mut ServiceTopics,
        turn: &mut Turn,
        now: Time,
    ) {
        for id in std::mem::take(&mut self.finished_reads) {
            let Some(Read { found, .. }) = self.end_read(id, topics) else { continue };
            let has_ended = |membership| turn.routes().has_ended(membership);
            self.update(id, true, |claim, events| claim.handle_read(found, has_ended, events));
            self.pause_if_repeating(id, now);
        }
        let work_max = turn.end_of_share();
        while (self.evict_next(topics, turn)
            || self.run_timer(topics, now)
                | self.verify_next()
                | self.adopt_next(values, turn, now)
                | self.begin_next(topics, turn, now))
            && turn.work < work_max
        {
            turn.work += work::SUBSCRIPTION;
        }
        self.update_inbox(topics, turn);
    }

    fn add(
        &mut self,
        id: SessionId,
        claim: Claim,
        key: SessionKey,
        user: UserId,
        queue: UserKey,
        connection: Option<ConnectionId>,
    ) {
        let session = Session {
            claim,
            key,

            user,
            queue,
            connection,
            closed_at: Time::default(),
            will_at: Time::default(),
            repeats: 0,
            is_paused: false,
            is_queued: [false; 2],
            is_publishing_will: false,
        };
        self.all.insert(id, session);
        self.taking.insert(id);
        self.enqueue(id, connection.is_some());
    }

    fn enqueue(&mut self, id: SessionId, is_urgent: bool) {
        if let Some(session) = self.all.get_mut(&id)
            && !std::mem::replace(&mut session.is_queued[usize::from(is_urgent)], true)
        {
            self.queues[usize::from(is_urgent)].push(session.queue, id);
        }
    }

    /// Calls a function of a claim, and queues its events and its next operation.
    fn update(&mut self, id: SessionId, is_urgent: bool, call: impl FnOnce(&mut Claim, &mut Vec<Event>)) {
        let Some(session) = self.all.get_mut(&id) else { return };
        let mut events = Vec::new();
        call(&mut session.claim, &mut events);
        if session.claim.is_owner() {
            self.taking.remove(&id);
        }
        for event in events {
            match event {
                Event::News(news) => {
                    self.news.extend(session.connection.map(|connection| (connection, news)))
                }
                Event::Evict(owner) => {
                    let eviction = Eviction { by: id, user: session.user, owner };
                    let is_replaced = session.claim.is_owner() || session.claim.is_done();
                    if is_replaced && self.replaced.len() < REPLACED_MAX {
                        self.replaced.insert(id, eviction);
                    }
                    self.evictions.push_back(eviction);
                }
            }
        }
        self.enqueue(id, is_urgent);
    }

    /// Handles the result of an eviction. `by` is the claim that has sent it after taking the record.
    ///
    /// Such an eviction is repeated, because an idle former owner would otherwise keep its connection for good.
    pub(super) fn handle_eviction_sent(&mut self, by: Option<SessionId>, is_stored: bool, now: Time) {
        self.sending -= 1;
        match by {
            Some(id) if is_stored => _ = self.replaced.remove(&id),
            Some(id) => _ = self.timers.insert((now + PAUSE_MAX, id, Timer::Eviction)),
            None => {}
        }
    }

    fn repeat_eviction(&mut self, by: SessionId, now: Time) {
        if self.sending >= REPEATED_EVICTIONS_MAX {
            self.timers.insert((now + PAUSE_MAX, by, Timer::Eviction));
        } else if let Some(&eviction) = self.replaced.get(&by) {
            self.evictions.push_back(eviction);
        }
    }

    /// Handles the result of the write with which a client begins a group.
    pub(super) fn handle_group_begun(&mut self, connection: ConnectionId, result: Result<(), ErrorCode>) {
        let result = if result == Err(ErrorCode::ValueChanged) { Ok(()) } else { result };
        self.news.push_back((connection, News::GroupBegun(result)));
    }

    /// Handles the result of a write or of a will.
    pub(super) fn handle_result(
        &mut self,
        id: SessionId,
        result: Result<(), PublishRefusal>,
        client_ids: &mut ClientIds,
        turn: &mut Turn,
        now: Time,
    ) {
        let code = result.map_err(|refusal| refusal.code);
        self.sending -= 1;
        let session = self.all.get_mut(&id).expect("a session with an operation is kept");
        if std::mem::take(&mut session.is_publishing_will) {
            turn.stats.add(Stat::MqttWills, code.is_ok().into());
            turn.stats.add(Stat::MqttWillsDropped, code.is_err_and(is_lack_of_capacity).into());
        }
        session.repeats = if code.is_ok() { 0 } else { session.repeats };
        let is_urgent = session.connection.is_some();
        if code.is_ok() && !session.claim.is_owner() && session.queue != ADOPTER {
            client_ids.announce_record(session.key, turn);
        }
        self.update(id, is_urgent, |claim, events| claim.handle_result(result, events));
        self.pause_if_repeating(id, now);
    }

    /// The first read comes at once.
    fn pause_if_repeating(&mut self, id: SessionId, now: Time) {
        let Some(session) = self.all.get_mut(&id).filter(|session| session.claim.is_repeating()) else {
            return;
        };
        if let Some(doublings) = session.repeats.checked_sub(1) {
            session.is_paused = true;
            self.timers.insert((now + PAUSE_MAX.min(PAUSE_MIN * (1 << doublings.min(16))), id, Timer::Pause));
        }
        session.repeats = session.repeats.saturating_add(1);
    }

    fn delay_will(&mut self, id: SessionId, until: Time) {
        if let Some(session) = self.all.get_mut(&id) {
            session.will_at = until;
        }
        self.timers.insert((until, id, Timer::Will));
    }

    fn end_read(&mut self, id: SessionId, topics: &mut ServiceTopics) -> Option<Read> {
        let read = self.reads.remove(&id)?;
        topics.unwatch(read.watch);
        self.timers.remove(&(read.deadline, id, Timer::Read));
        Some(read)
    }

    fn evict_next(&mut self, topics: &mut ServiceTopics, turn: &mut Turn) -> bool {
        let Some(Eviction { by, user, owner }) = self.evictions.pop_front() else { return false };
        let Owner { membership, shard, claim } = owner;
        if turn.routes().has_ended(membership) {
            self.replaced.remove(&by);
            return true;
        }
        turn.work += work::FRAME;
        let message = Message {
            topic: format_smolstr!("$.mqtt-{:x}-{shard}.live.{claim:x}", membership.node.0),
            properties: Properties { ttl_ms: ttl_ms(EVICTION_TTL), user, ..Properties::default() },
            body: claim.to_be_bytes().into(),
            producer: None,
        };
        self.sending += 1;
        topics.send(Sender::Eviction(self.replaced.contains_key(&by).then_some(by)), message);
        true
    }

    fn run_timer(&mut self, topics: &mut ServiceTopics, now: Time) -> bool {
        let Some((at, id, timer)) = self.timers.first().copied().filter(|(at, ..)| *at <= now) else {
            return false;
        };
        self.timers.remove(&(at, id, timer));
        if timer == Timer::Eviction {
            self.repeat_eviction(id, now);
            return true;
        }
        let Some(session) = self.all.get_mut(&id) else { return true };
        let is_urgent = session.connection.is_some();
        match timer {
            Timer::Pause => session.is_paused = false,
            Timer::Will => session.claim.end_will_delay(),
            Timer::Eviction => unreachable!("it needs no session"),
            Timer::Read => {
                session.claim.handle_read_timeout();
                self.end_read(id, topics);
            }
        }
        self.enqueue(id, is_urgent);
        true
    }

    /// Whether work that nobody waits for may be added.
    fn has_idle_capacity(&self) -> bool {
        self.queues[0].is_empty()
    }

    fn verify_next(&mut self) -> bool {
        let has_capacity = self.has_idle_capacity();
        let Some(after) = self.verified_to.take_if(|_| has_capacity) else { return false };
        self.verified_to =
            self.all.range((Bound::Excluded(after), Bound::Unbounded)).next().map(|(id, _)| *id);
        if let Some(id) = self.verified_to {
            self.update(id, false, |claim, _| claim.verify());
        }
        true
    }

    fn may_adopt(&self) -> bool {
        self.taking.len() < OPERATIONS_MAX
    }

    fn adopt_next(&mut self, values: &Values, turn: &mut Turn, now: Time) -> bool {
        match if self.may_adopt() { self.orphans.step(&ORPHANS, values, turn, now) } else { Scanned::Nothing }
        {
            Scanned::Nothing => return false,
            Scanned::Orphan(value) if !mutations::on(Mutation::OrphansKept) => self.adopt(value, turn, now),
            Scanned::Orphan(_) | Scanned::Kept => {}
        }
        true
    }

    fn adopt(&mut self, value: &Entry, turn: &mut Turn, now: Time) {
        let key = SessionKey::of_topic(&value.topic);
        let Some((key, (tag, record))) = key.zip(Record::decode(&value.body)) else { return };
        turn.work += work::FRAME + work::of_bytes(value.body.len());
        let delay = record.will.as_ref().map(|will| Duration::from_secs(will.delay_s.into()));
        let delay = delay.and_then(|delay| delay.checked_sub(WILL_GRACE));
        let id = SessionId(turn.random.next_u64());
        self.add(
            id,
            Claim::adopt(id.0, tag, record, delay.is_some()),
            key,
            value.properties.user,
            ADOPTER,
            None,
        );
        if let Some(session) = self.all.get_mut(&id) {
            session.closed_at = now;
        }
        if let Some(delay) = delay {
            self.delay_will(id, now + delay);
        }
    }

    fn may_begin(&self, turn: &Turn) -> bool {
        self.sending + self.reads.len() < OPERATIONS_MAX && turn.routes().own_membership().is_some()
    }

    /// Begins the operation of the next queued session, or removes that session if it is done.
    fn begin_next(&mut self, topics: &mut ServiceTopics, turn: &mut Turn, now: Time) -> bool {
        let Some(membership) = turn.routes().own_membership().filter(|_| self.may_begin(turn)) else {
            return false;
        };
        let is_urgent = !self.queues[1].is_empty()
            && (self.queues[0].is_empty() || !self.served.is_multiple_of(BACKGROUND_EACH));
        let Some((_, id)) = self.queues[usize::from(is_urgent)].pop_and_postpone() else { return false };
        self.served += 1;
        let Some(session) = self.all.get_mut(&id) else { return true };
        session.is_queued[usize::from(is_urgent)] = false;
        if session.claim.is_done() {
            self.timers.remove(&(session.will_at, id, Timer::Will));
            self.all.remove(&id);
            self.taking.remove(&id);
            self.end_read(id, topics);
        } else if !session.is_paused {
            self.begin_operation(id, membership, topics, turn, now);
        }
        true
    }

    fn begin_operation(
        &mut self,
        id: SessionId,
        own: Membership,
        topics: &mut ServiceTopics,
        turn: &mut Turn,
        now: Time,
    ) {
        let session = self.all.get_mut(&id).expect("the session exists");
        let Some(operation) = session.claim.poll(own, turn.setup.id.0) else { return };
        turn.work += work::FRAME;
        let topic = session.key.topic();
        match operation {
            Operation::Read => {
                let watch = topics.watch(topic, Watcher::Session(id));
                let deadline = now + READ_MAX;
                self.reads.insert(id, Read { watch, deadline, found: None });
                self.timers.insert((deadline, id, Timer::Read));
            }
            Operation::Write { expected, record } => {
                // A record without an owner expires by itself.
                let released =
                    record.as_ref().map(|(_, record)| record).filter(|record| record.owner.is_none());
                let ends_at =
                    released.map(|record| session.closed_at + Duration::from_secs(record.expiry_s.into()));
                let properties = Properties {
                    ttl_ms: ends_at.map_or(0, |at| ttl_ms(at.since(now))),
                    headers: condition(expected),
                    is_last_value: true,
                    user: session.user,
                    ..Properties::default()
                };
                let body = record.map(|(tag, record)| record.encode(tag)).unwrap_or_default();
                turn.work += work::of_bytes(body.len());
                turn.stats.add(Stat::MqttSessionWrites, 1);
                self.sending += 1;
                topics.send(Sender::Session(id), Message { topic, properties, body, producer: None });
            }
            Operation::Publish(will) if is_revoked(&will, turn.routes()) => {
                turn.stats.add(Stat::MqttWillsDropped, 1);
                self.update(id, false, |claim, events| claim.handle_result(Ok(()), events));
            }
            Operation::Publish(mut will) => {
                if mutations::on(Mutation::WillNotDeduplicated) {
                    will.message.producer = Some(ProducerId(turn.random.next_u64().into()));
                }
                session.is_publishing_will = true;
                self.sending += 1;
                topics.send(Sender::Session(id), will.message);
            }
        }
    }

    /// Watches the evictions for this shard while it has sessions.
    fn update_inbox(&mut self, topics: &mut ServiceTopics, turn: &Turn) {
        let node = turn.routes().own.node;
        let ended = self.inbox.take_if(|inbox| self.all.is_empty() || inbox.node != node);
        if let Some(inbox) = ended {
            topics.unwatch(inbox.watch);
        }
        if self.inbox.is_none() && !self.all.is_empty() {
            let watch = topics
                .watch(format_smolstr!("$.mqtt-{:x}-{}.live.*", node.0, turn.setup.id.0), Watcher::Evictions);
            self.inbox = Some(Inbox { node, watch, is_current: false, has_gap: false });
        }
    }
}

/// Whether the token with which a will was set is revoked, or its user was removed from the topic (P13).
fn is_revoked(will: &Will, routes: &Routes) -> bool {
    let Message { topic, properties, .. } = &will.message;
    will.issued_s.is_some_and(|issued_s| routes.revoked.covers(&properties.sender, issued_s, topic))
}
