//! [`ClientIds`]: gives each MQTT client id to one connection in the cluster, for the sessions that need no
//! owned value.
//!
//! These sessions are transient: they have neither a will nor an expiry. Nothing of such a session outlives
//! its connection, so it only has to be closed when another connection uses its client id. It
//! [reserves](multibeam_broker::partition::reservations) the topic that its owned value would have:
//!
//! ```text
//!  shard of the new connection      leader of the topic                 shard of the former connection
//!  reserve ───────────────────────► no value: note the holder
//!  CONNACK ◄─────────────────────── result          eviction ─────────► close
//! ```
//!
//! The first write of an owned value evicts the holder in the same way. A shard renews its reservations when
//! their partition has a new leader, and when it may have missed an eviction (`Reminders`). Of two holders of
//! an id, the one that connected first is then closed.
//!
//! A stored session would be too expensive for these clients, even in a class in memory. It takes about 1.5
//! KB with three replicas, and a replicated write for each connect and disconnect. A reservation takes about
//! 130 bytes.

mod reminders;
mod requests;
#[cfg(test)]
mod tests;

use super::session_event::SessionEvent;
use super::store::SessionKey;
use multibeam_broker::collections::columns::Column;
use multibeam_broker::collections::fair_queue::UserKey;
use multibeam_broker::collections::slot_index::SlotIndex;
use multibeam_broker::partition::reservations::{self, Action, Displaced, Holder, RESERVATION_BYTES};
use multibeam_broker::records::{Eviction, Evictions, Owner, Payer, Received};
use multibeam_broker::services::topics::{Event, Mailbox, Message, Priority, SendId, ServiceTopics};
use multibeam_broker::turn::wake::Wake;
use multibeam_broker::turn::{Turn, work};
use multibeam_model::ConnectionId;
use multibeam_model::entry::Properties;
use multibeam_model::identity::UserId;
use multibeam_model::ids::ClientSlot;
use multibeam_model::routes::Routes;
use multibeam_random::mix;
use multibeam_wire::ErrorCode;
use reminders::Reminders;
use requests::{Request, Requests};
use std::collections::{BTreeMap, VecDeque};
use tracing::debug;

/// Memory of a transient session, with its entry in the index and its reservation at the leader.
pub(super) const TRANSIENT_BYTES: usize =
    size_of::<Option<Transient>>() + 2 * size_of::<ClientSlot>() + RESERVATION_BYTES;

/// The high bits of the id of a holder are the wall clock in milliseconds, and this many low ones are random.
const RANDOM_BITS: u32 = 20;

/// The transient session of a connection.
#[derive(Clone, Copy, Debug)]
struct Transient {
    key: SessionKey,
    /// The id of its reservation. Of two holders, the one with the higher id is the later one, and wins.
    holder_id: u64,
    /// That of its [`ConnectionId`].
    generation: u32,
    step: Step,
    /// It waits to renew its reservation at the leader.
    has_queued_reminder: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// No request has been sent, so there is nothing to release.
    Queued,
    /// The first request has no result yet.
    Reserving,
    /// The connection has got [`SessionEvent::Claimed`].
    Accepted,
}

/// What a request says to the leader.
struct Prepared {
    action: Action,
    key: SessionKey,
    holder_id: u64,
    user: UserId,
}

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct ClientIds {
    mailbox: Mailbox,
    sessions: Column<Transient>,
    /// The slots of the sessions, by the ids of their holders.
    holders: SlotIndex,
    last_holder_id: u64,
    requests: Requests,
    /// The requests that have no result yet. Any other send is an eviction.
    sent: BTreeMap<SendId, Request>,
    reminders: Reminders,
    /// The sessions that have to renew their reservations, until their users are looked up.
    new_reminders: Vec<ConnectionId>,
    evictions: Evictions,
    session_events: VecDeque<(ConnectionId, SessionEvent)>,
}

/// For the protocol.
impl ClientIds {
    pub(super) fn new(topics: &mut ServiceTopics) -> Self {
        let mailbox = topics.open_mailbox(Priority::Services);
        Self {
            mailbox,
            sessions: Column::default(),
            holders: SlotIndex::default(),
            last_holder_id: 0,
            requests: Requests::default(),
            sent: BTreeMap::new(),
            reminders: Reminders::default(),
            new_reminders: Vec::new(),
            evictions: Evictions::new("ids", mailbox),
            session_events: VecDeque::new(),
        }
    }

    pub(super) fn key_of(&self, slot: ClientSlot) -> Option<SessionKey> {
        self.sessions.at(slot).map(|session| session.key)
    }

    /// Begins a transient session. Its connection later gets [`SessionEvent::Claimed`] or
    /// [`SessionEvent::NeedsRecord`], and may get [`SessionEvent::TakenOver`] at any time.
    ///
    /// `key` stands for the user and the client id. `payer` is the user in whose turn the request is sent.
    pub(super) fn claim(&mut self, id: ConnectionId, payer: Payer, key: SessionKey, turn: &mut Turn) {
        // If the clock of the former holder is ahead, this session is refused. It then wins by writing an
        // owned value.
        let by_clock = turn.wall_ms(turn.now) << RANDOM_BITS | turn.random.below(1 << RANDOM_BITS);
        // The ids of a shard have to be unique, because an eviction names nothing else.
        let holder_id = by_clock.max(self.last_holder_id + 1);
        self.last_holder_id = holder_id;
        let session = Transient {
            key,
            holder_id,
            generation: id.generation,
            step: Step::Queued,
            has_queued_reminder: false,
        };
        self.sessions.put(id.slot, session);
        self.holders.insert(mix(holder_id), id.slot, |slot| mix(self.sessions[*slot].holder_id));
        self.requests.add_first(payer, id, |id| is_open(&self.sessions, *id));
    }

    /// Ends the transient session of a client, if it has one.
    pub(super) fn release(&mut self, slot: ClientSlot) {
        if let Some(session) = self.remove(slot).filter(|session| session.step != Step::Queued) {
            debug!(slot, topic = %session.key.topic(), "releasing an mqtt client id");
            self.requests.add_release(session.key, session.holder_id);
        }
    }

    /// Whether [`ClientIds::evict`] may be called.
    pub(super) fn may_evict(&self) -> bool {
        self.evictions.has_capacity()
    }

    /// Tells a holder on any shard of the cluster that it has lost its reservation.
    pub(super) fn evict(&mut self, Displaced { holder, by }: Displaced) {
        debug!(?holder, "evicting the former holder of an mqtt client id");
        let owner = Owner { membership: holder.membership, shard: holder.shard, claim: holder.id };
        self.evictions.push(Eviction { owner, user: by, is_replaced: true });
    }

    /// The routes are about to change from `before` to `after`.
    pub(super) fn handle_routes(&mut self, before: &Routes, after: &Routes) {
        if self.has_sessions() {
            self.reminders.handle_routes(before, after);
        }
    }

    pub(super) fn poll_event(&mut self) -> Option<(ConnectionId, SessionEvent)> {
        self.session_events.pop_front()
    }

    pub(super) fn wake(&self, turn: &Turn) -> Wake {
        let is_due = !self.session_events.is_empty()
            || !self.new_reminders.is_empty()
            // The watch on the evictions has to begin or end.
            || self.has_sessions() != self.evictions.has_inbox()
            || self.reminders.is_due();
        let requests = if self.may_send(turn) { self.requests.wake() } else { Wake::Idle };
        Wake::earliest([Wake::now_if(is_due), requests, self.evictions.wake()])
    }

    /// Takes the steps that are due, within one share of the turn.
    ///
    /// `user_of` returns the user of a client, so that reservations are renewed round-robin by user.
    pub(super) fn advance(
        &mut self,
        topics: &mut ServiceTopics,
        turn: &mut Turn,
        user_of: impl Fn(ClientSlot) -> UserKey,
    ) {
        self.receive(topics, turn);
        self.evictions.update_inbox(self.has_sessions(), topics, turn);
        for id in std::mem::take(&mut self.new_reminders) {
            if is_open(&self.sessions, id) {
                self.requests.add_reminder(user_of(id.slot), id, |id| is_open(&self.sessions, *id));
            }
        }
        let work_max = turn.end_of_share();
        // All three take a step in each round, so that none of them has to wait until another has no work.
        while self.evictions.send_next(topics, turn) | self.send_next(topics, turn) | self.remind_next(turn)
            && turn.work < work_max
        {
            turn.work += work::MATCH;
        }
    }

    pub(super) fn invariants(&self) {
        assert_eq!(self.holders.len(), self.sessions.iter().count(), "a session can't be evicted");
    }
}

impl ClientIds {
    /// Handles the results and the evictions that have come in, within one share of the turn.
    fn receive(&mut self, topics: &mut ServiceTopics, turn: &mut Turn) {
        let work_max = turn.end_of_share();
        while let Some(event) = topics.poll(self.mailbox) {
            turn.work += work::MATCH;
            match event {
                Event::Sent { send, result } => match self.sent.remove(&send) {
                    Some(request) => {
                        self.handle_result(request, result.map(drop).map_err(|refusal| refusal.code), turn)
                    }
                    None => self.evictions.handle_sent(send, result.is_ok(), turn.now),
                },
                Event::Watched { watched, .. } => match self.evictions.handle_watched(&watched) {
                    Some(Received::Evicted(claim)) => self.handle_eviction(claim.number()),
                    Some(Received::Gap) => self.reminders.repeat_all(),
                    None => {}
                },
            }
            if turn.work >= work_max {
                break;
            }
        }
    }

    /// Another connection has got the client id of the holder with this id, so its session ends.
    fn handle_eviction(&mut self, holder_id: u64) {
        let slot = self.holders.find(mix(holder_id), |slot| self.sessions[*slot].holder_id == holder_id);
        match slot {
            Some(slot) => self.end(slot, SessionEvent::TakenOver),
            None => debug!(holder_id, "ignoring an eviction for an mqtt client id that is released"),
        }
    }

    /// Handles the leader's answer to a request. A first request ends with [`SessionEvent::Claimed`] or
    /// [`SessionEvent::NeedsRecord`]. A renewal or a release that has failed is repeated after a pause.
    fn handle_result(&mut self, request: Request, result: Result<(), ErrorCode>, turn: &Turn) {
        self.requests.handle_done(request);
        // `ValueChanged` is an answer: the id has an owned value, or a later holder. Any other error leaves
        // that open.
        let has_failed = result.is_err_and(|code| code != ErrorCode::ValueChanged);
        let id = match request {
            Request::First(id, _) | Request::Reminder(id) => id,
            Request::Release(key, holder_id) => {
                // The leader would otherwise keep the reservation in its memory.
                if has_failed {
                    debug!(holder_id, ?result, "repeating the release of an mqtt client id");
                    self.requests.add_release(key, holder_id);
                    self.requests.pause(request, turn.now);
                }
                return;
            }
        };
        // The connection has ended meanwhile, and has queued its release then.
        if !is_open(&self.sessions, id) {
            return;
        }
        let is_accepted = self.sessions[id.slot].step == Step::Accepted;
        match result {
            // A renewal has succeeded.
            Ok(()) if is_accepted => {}
            Ok(()) => {
                self.sessions[id.slot].step = Step::Accepted;
                self.session_events
                    .push_back((id, SessionEvent::Claimed { first_claim: 0, resumes: 0, resumed: None }));
            }
            // If the request has no answer, the claim of the owned value finds out, with its own retries.
            Err(_) if !is_accepted => self.end(id.slot, SessionEvent::NeedsRecord),
            Err(code) if has_failed => {
                debug!(client = ?id, ?code, "repeating the reminder for an mqtt client id");
                self.queue_reminder(id.slot);
                self.requests.pause(request, turn.now);
            }
            // The renewal has found an owned value or a later holder.
            Err(_) => self.end(id.slot, SessionEvent::TakenOver),
        }
    }

    /// A shard must not hold an id before it can be evicted.
    ///
    /// So it has to watch its evictions first, and its node has to be a member, because a holder names its
    /// membership. Without sessions only releases are left, which need no watch.
    fn may_send(&self, turn: &Turn) -> bool {
        (self.evictions.is_receiving() || !self.has_sessions()) && turn.routes().own_membership().is_some()
    }

    /// Sends the next request. Returns false if none may begin.
    ///
    /// A request that is no longer needed is dropped instead, and the result is true then too.
    fn send_next(&mut self, topics: &mut ServiceTopics, turn: &mut Turn) -> bool {
        let Some(membership) = turn.routes().own_membership().filter(|_| self.may_send(turn)) else {
            return false;
        };
        let Some(request) = self.requests.begin_next(turn.now) else { return false };
        let message = self.prepare(request).and_then(|Prepared { action, key, holder_id, user }| {
            let topic = key.topic();
            let leader_epoch = turn.routes().leader_epoch(turn.config.classes.partition_of(&topic));
            let leader_epoch = match leader_epoch {
                Some(epoch) => epoch,
                // A client waits for this request, so it is sent in any case.
                None if matches!(request, Request::First(..)) => 0,
                // A partition without a leader has no reservations, and they are renewed at its next leader.
                None => return None,
            };
            let holder = Holder { id: holder_id, membership, shard: turn.setup.id.0 };
            let headers = reservations::Request { action, holder, leader_epoch }.headers();
            let properties = Properties { headers, is_last_value: true, user, ..Properties::default() };
            Some(Message { topic, properties, ..Message::default() })
        });
        turn.work += work::FRAME;
        match message {
            Some(message) => _ = self.sent.insert(topics.send(self.mailbox, message), request),
            None => self.requests.handle_done(request),
        }
        true
    }

    /// Notes that a request begins, and returns what it is for. `None` if its connection has gone.
    fn prepare(&mut self, request: Request) -> Option<Prepared> {
        let (id, user) = match request {
            Request::First(id, user) => (id, user),
            Request::Reminder(id) => (id, UserId::default()),
            Request::Release(key, holder_id) => {
                return Some(Prepared { action: Action::Release, key, holder_id, user: UserId::default() });
            }
        };
        let session = is_open(&self.sessions, id).then(|| &mut self.sessions[id.slot])?;
        if session.step == Step::Queued {
            session.step = Step::Reserving;
        } else {
            session.has_queued_reminder = false;
        }
        Some(Prepared { action: Action::Reserve, key: session.key, holder_id: session.holder_id, user })
    }

    /// Looks at the next session that may have to renew its reservation. Returns false if there is none.
    fn remind_next(&mut self, turn: &mut Turn) -> bool {
        let Some((slot, scope)) = self.reminders.next_slot(self.sessions.slots()) else { return false };
        // A session that is still queued will send its first request anyway.
        if let Some(session) = self.sessions.at(slot).filter(|session| session.step != Step::Queued) {
            turn.work += work::SUBSCRIPTION;
            if scope.includes(turn.config.classes.partition_of(&session.key.topic())) {
                self.queue_reminder(slot);
            }
        }
        true
    }

    /// Lets a session renew its reservation at the leader.
    fn queue_reminder(&mut self, slot: ClientSlot) {
        if !std::mem::replace(&mut self.sessions[slot].has_queued_reminder, true) {
            self.new_reminders.push(self.connection(slot));
        }
    }

    fn has_sessions(&self) -> bool {
        self.sessions.slots() > 0
    }

    fn connection(&self, slot: ClientSlot) -> ConnectionId {
        ConnectionId { slot, generation: self.sessions[slot].generation }
    }

    /// Ends a session with this event. Even an evicted session is released, because a renewal may have
    /// reserved its id again.
    fn end(&mut self, slot: ClientSlot, session_event: SessionEvent) {
        debug!(client = ?self.connection(slot), ?session_event, "transient mqtt session has lost its client id");
        self.session_events.push_back((self.connection(slot), session_event));
        self.release(slot);
    }

    fn remove(&mut self, slot: ClientSlot) -> Option<Transient> {
        let session = *self.sessions.at(slot)?;
        self.holders.remove(mix(session.holder_id), slot, |slot| mix(self.sessions[*slot].holder_id));
        self.sessions.take(slot);
        Some(session)
    }
}

/// Whether the connection still has its transient session. Its slot may belong to a later connection by now.
fn is_open(sessions: &Column<Transient>, id: ConnectionId) -> bool {
    sessions.at(id.slot).is_some_and(|session| session.generation == id.generation)
}
