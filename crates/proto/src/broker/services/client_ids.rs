//! [`ClientIds`]: gives each MQTT client id to one connection in the cluster, for the sessions that need no record.
//!
//! A session is *transient* if it has neither a will nor an expiry. Nothing of it outlives its connection, so it only has to be closed
//! when another connection uses its client id. Its shard keeps the id in memory, and watches the *announcements* of all shards:
//!
//! ```text
//!  transient session:      announce ──► see the own announcement ──► check that there is no record ──► CONNACK
//!  session with a record:  write the record ──► announce
//! ```
//!
//! All announcements go through one partition, so all shards see them in the same order. A shard holds an id from its own announcement
//! until the next one. A session with a record takes its two steps in the opposite order, so at least one of two connections that race
//! notices the other.
//!
//! A shard that has missed announcements sends a *reminder* for each id that it holds, and checks again that there is no record. Of two
//! holders of an id, the one that connected first is closed.

use super::sessions::{News, SessionKey};
use super::topics::{Message, Sender, ServiceTopics, Watched, Watcher};
use crate::broker::base::columns::Column;
use crate::broker::base::entry::{Properties, condition};
use crate::broker::base::slot_index::SlotIndex;
use crate::broker::base::{ClientSlot, Turn, work};
use crate::ids::ConnectionId;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_random::mix;
use multibeam_wire::{ErrorCode, SubscriptionId};
use serde::{Deserialize, Serialize};
use smol_str::{SmolStr, format_smolstr};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// The topics of the announcements. They have the same key, and so the same partition.
const PREFIX: &str = "$.mqtt.live.";

/// These topics retain only their last message, so a shard uses this many in turn. A watch that moves to another replica then finds the
/// messages that it has missed.
const TOPICS_PER_SHARD: u8 = 16;

/// Announcements in one message, which take about 26 bytes each. A shard has one such message in flight.
const BATCH_MAX: usize = 512;

/// Checks for a record that are in progress.
const CHECKS_MAX: usize = 64;

/// The pause before a message or a check that has failed is repeated.
const RETRY: Duration = Duration::from_millis(100);

/// The low bits of a [`Stamp`] are random.
const RANDOM_BITS: u32 = 20;

/// Identifies an announcement. Its high bits are the wall clock in milliseconds. Only reminders compare the clocks of two nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Stamp(u64);

#[derive(Debug, Serialize, Deserialize)]
struct Announcement {
    key: SessionKey,
    stamp: Stamp,
    is_reminder: bool,
}

/// Why a shard sends an announcement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// The client in this slot has connected with a transient session.
    Transient(ClientSlot),
    /// A session has written its record.
    Recorded,
    Reminder,
}

/// The transient session of a connection.
#[derive(Clone, Copy, Debug)]
struct Transient {
    key: SessionKey,
    stamp: Stamp,
    generation: u32,
    step: Step,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Announcing,
    /// It holds the id from this step on.
    Checking,
    Accepted,
}

/// The announcements of this shard that are not done.
#[derive(Debug, Default)]
struct Outgoing {
    queued: BTreeMap<Stamp, (SessionKey, Cause)>,
    /// Those of the message in flight, and those of transient sessions that the watch has not delivered yet.
    sent: BTreeMap<Stamp, (SessionKey, Cause)>,
    is_sending: bool,
    paused_until: Time,
    last_stamp: Stamp,
    last_topic: u8,
}

#[derive(Debug)]
struct Watch {
    id: SubscriptionId,
    has_gap: bool,
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub(crate) struct ClientIds {
    sessions: Column<Transient>,
    /// The slots of the sessions that hold their id, by key.
    holders: SlotIndex,
    /// Key of the hash for `holders`, secret because clients choose their ids.
    secret: u64,
    outgoing: Outgoing,
    /// It exists while there are sessions.
    watch: Option<Watch>,
    /// The checks that have to begin, each with its earliest time. Their connections may have gone.
    checks: BTreeSet<(Time, ConnectionId)>,
    checking: usize,
    /// After a gap: the next slot that needs a reminder.
    reminded_to: Option<ClientSlot>,
    news: VecDeque<(ConnectionId, News)>,
}

impl Outgoing {
    fn add(&mut self, key: SessionKey, cause: Cause, turn: &mut Turn) -> Stamp {
        let stamp = turn.wall_ms(turn.now) << RANDOM_BITS | turn.random.below(1 << RANDOM_BITS);
        self.last_stamp = Stamp(stamp.max(self.last_stamp.0 + 1));
        self.queued.insert(self.last_stamp, (key, cause));
        self.last_stamp
    }

    fn remove(&mut self, stamp: Stamp) {
        self.queued.remove(&stamp);
        self.sent.remove(&stamp);
    }

    /// The slot of the transient session that waits for this announcement.
    fn awaiting(&self, Announcement { key, stamp, .. }: &Announcement) -> Option<ClientSlot> {
        match self.sent.get(stamp).or_else(|| self.queued.get(stamp))? {
            (own, Cause::Transient(slot)) => (own == key).then_some(*slot),
            (_, Cause::Recorded | Cause::Reminder) => None,
        }
    }

    fn next_send(&self) -> Option<Time> {
        (!self.is_sending && !self.queued.is_empty()).then_some(self.paused_until)
    }

    fn send(&mut self, topics: &mut ServiceTopics, turn: &mut Turn) {
        let mut batch = Vec::new();
        while batch.len() < BATCH_MAX
            && let Some((stamp, (key, cause))) = self.queued.pop_first()
        {
            batch.push(Announcement { key, stamp, is_reminder: cause == Cause::Reminder });
            self.sent.insert(stamp, (key, cause));
        }
        turn.work += work::FRAME + work::MATCH * batch.len() as u64;
        (self.is_sending, self.last_topic) = (true, (self.last_topic + 1) % TOPICS_PER_SHARD);
        let (node, shard) = (turn.routes().own.node.0, turn.setup.id.0);
        let topic = format_smolstr!("{PREFIX}{node:x}-{shard}-{}", self.last_topic);
        let body = postcard::to_allocvec(&batch).unwrap_or_default();
        topics.send(Sender::Announcements, Message { topic, body, ..Message::default() });
    }

    fn handle_result(&mut self, is_stored: bool, now: Time) {
        self.is_sending = false;
        if is_stored {
            self.sent.retain(|_, (_, cause)| matches!(cause, Cause::Transient(_)));
        } else {
            self.repeat();
            self.paused_until = now + RETRY;
        }
    }

    fn repeat(&mut self) {
        self.queued.extend(std::mem::take(&mut self.sent));
    }
}

/// For the protocol, and for the sessions that have a record.
impl ClientIds {
    /// Begins a transient session. Its connection later gets [`News::Claimed`] or [`News::RecordFound`], and may get [`News::TakenOver`]
    /// at any time.
    pub(crate) fn claim(&mut self, id: ConnectionId, key: SessionKey, turn: &mut Turn) {
        self.secret = mix(turn.setup.seed);
        let stamp = self.outgoing.add(key, Cause::Transient(id.slot), turn);
        self.sessions
            .put(id.slot, Transient { key, stamp, generation: id.generation, step: Step::Announcing });
    }

    /// Ends the transient session of a client, if it has one.
    pub(crate) fn release(&mut self, slot: ClientSlot) {
        let Some(session) = self.sessions.at(slot).copied() else { return };
        self.holders.remove(session.key.hash(self.secret), slot, rehash(self.secret, &self.sessions));
        self.outgoing.remove(session.stamp);
        self.sessions.take(slot);
    }

    /// Closes any transient session with the key of a record that was just written.
    pub(super) fn announce_record(&mut self, key: SessionKey, turn: &mut Turn) -> Stamp {
        self.outgoing.add(key, Cause::Recorded, turn)
    }

    /// The session with a record has ended. If its announcement is still queued, that would only close a later connection.
    pub(super) fn withdraw(&mut self, stamp: Stamp) {
        self.outgoing.remove(stamp);
    }

    pub(crate) fn poll_news(&mut self) -> Option<(ConnectionId, News)> {
        self.news.pop_front()
    }
}

impl ClientIds {
    pub(super) fn next_tick(&self, topics: &ServiceTopics) -> Option<Time> {
        let is_due = !self.news.is_empty()
            || self.has_sessions() != self.watch.is_some()
            || (self.reminded_to.is_some() && self.may_remind())
            || self.watch.as_ref().is_some_and(|watch| watch.has_gap && topics.is_current(watch.id));
        let check = self.checks.first().map(|(at, _)| *at).filter(|_| self.checking < CHECKS_MAX);
        let send = self.outgoing.next_send().filter(|_| self.may_send(topics));
        Time::earliest(is_due.then(Time::default), Time::earliest(check, send))
    }

    /// Handles what the watch on the announcements has received.
    pub(super) fn handle_watched(&mut self, watched: Watched<'_>, turn: &mut Turn) {
        match watched {
            Watched::Message(body) => {
                let batch: Vec<Announcement> = postcard::from_bytes(body).unwrap_or_default();
                turn.work += work::MATCH * batch.len() as u64;
                batch.iter().for_each(|announcement| self.handle_announcement(announcement, turn.now));
            }
            Watched::Current => {}
            Watched::Skipped | Watched::Lost => self.watch.iter_mut().for_each(|watch| watch.has_gap = true),
        }
    }

    fn handle_announcement(&mut self, announcement: &Announcement, now: Time) {
        let hash = announcement.key.hash(self.secret);
        if let Some(slot) = self.holders.find(hash, |slot| self.sessions[*slot].key == announcement.key) {
            let Transient { key, stamp, .. } = self.sessions[slot];
            if announcement.is_reminder && announcement.stamp < stamp {
                self.outgoing.queued.insert(stamp, (key, Cause::Reminder));
            } else if announcement.stamp != stamp && !mutations::on(Mutation::AnnouncementIgnored) {
                self.end(slot, News::TakenOver);
            }
        }
        if let Some(slot) = self.outgoing.awaiting(announcement) {
            self.outgoing.remove(announcement.stamp);
            self.holders.insert(hash, slot, rehash(self.secret, &self.sessions));
            self.sessions[slot].step = Step::Checking;
            self.checks.insert((now, self.connection(slot)));
        }
    }

    /// Handles the result of a message with announcements.
    pub(super) fn handle_sent(&mut self, result: Result<(), ErrorCode>, now: Time) {
        self.outgoing.handle_result(result.is_ok(), now);
    }

    /// Handles the result of the check for a record.
    pub(super) fn handle_checked(&mut self, id: ConnectionId, result: Result<(), ErrorCode>, now: Time) {
        self.checking -= 1;
        let Some(Transient { step, .. }) = self.session(id) else { return };
        match (result, step == Step::Accepted) {
            (Ok(()), true) => {}
            (Ok(()), false) => {
                self.sessions[id.slot].step = Step::Accepted;
                self.news.push_back((id, News::Claimed { first_claim: 0, resumed: None }));
            }
            (Err(ErrorCode::ValueChanged), true) => self.end(id.slot, News::TakenOver),
            (Err(ErrorCode::ValueChanged), false) => self.end(id.slot, News::RecordFound),
            (Err(_), _) => _ = self.checks.insert((now + RETRY, id)),
        }
    }

    /// Takes the steps that are due, within one share of the turn.
    pub(super) fn advance(&mut self, topics: &mut ServiceTopics, turn: &mut Turn, now: Time) {
        self.update_watch(topics);
        let work_max = turn.end_of_share();
        while self.check_next(topics, turn, now) | self.remind_next(now) && turn.work < work_max {
            turn.work += work::MATCH;
        }
        if self.may_send(topics) && self.outgoing.next_send().is_some_and(|at| at <= now) {
            self.outgoing.send(topics, turn);
        }
    }

    fn has_sessions(&self) -> bool {
        self.sessions.slots() > 0
    }

    fn session(&self, id: ConnectionId) -> Option<Transient> {
        self.sessions.at(id.slot).filter(|session| session.generation == id.generation).copied()
    }

    fn connection(&self, slot: ClientSlot) -> ConnectionId {
        ConnectionId { slot, generation: self.sessions[slot].generation }
    }

    fn end(&mut self, slot: ClientSlot, news: News) {
        self.news.push_back((self.connection(slot), news));
        self.release(slot);
    }

    fn update_watch(&mut self, topics: &mut ServiceTopics) {
        match (self.has_sessions(), &mut self.watch) {
            (true, None) => {
                let id = topics.watch(SmolStr::from_iter([PREFIX, "*"]), Watcher::Announcements);
                self.watch = Some(Watch { id, has_gap: false });
            }
            (true, Some(watch)) if watch.has_gap && topics.is_current(watch.id) => {
                watch.has_gap = false;
                self.outgoing.repeat();
                self.reminded_to = (!mutations::on(Mutation::RemindersOmitted)).then_some(0);
            }
            (false, Some(watch)) => {
                topics.unwatch(watch.id);
                (self.watch, self.reminded_to) = (None, None);
            }
            (true, Some(_)) | (false, None) => {}
        }
    }

    /// A watch that has not started yet would miss the announcements of this shard.
    fn may_send(&self, topics: &ServiceTopics) -> bool {
        self.watch.as_ref().is_none_or(|watch| topics.is_current(watch.id))
    }

    /// Begins the next check. It deletes the record on the condition that there is none, which the leader answers without a write.
    fn check_next(&mut self, topics: &mut ServiceTopics, turn: &mut Turn, now: Time) -> bool {
        let Some((at, id)) =
            self.checks.first().copied().filter(|(at, _)| *at <= now && self.checking < CHECKS_MAX)
        else {
            return false;
        };
        self.checks.remove(&(at, id));
        if let Some(session) = self.session(id) {
            let properties =
                Properties { headers: condition(None), is_last_value: true, ..Properties::default() };
            turn.work += work::FRAME;
            self.checking += 1;
            topics.send(
                Sender::Check(id),
                Message { topic: session.key.topic(), properties, ..Message::default() },
            );
        }
        true
    }

    /// Reminders leave most of the capacity to new connections.
    fn may_remind(&self) -> bool {
        self.outgoing.queued.len() < CHECKS_MAX && self.checks.len() < CHECKS_MAX
    }

    fn remind_next(&mut self, now: Time) -> bool {
        let Some(slot) = self.reminded_to.filter(|_| self.may_remind()) else { return false };
        self.reminded_to = Some(slot + 1).filter(|next| *next < self.sessions.slots());
        if let Some(session) = self.sessions.at(slot).filter(|session| session.step != Step::Announcing) {
            self.outgoing.queued.insert(session.stamp, (session.key, Cause::Reminder));
            self.checks.insert((now, self.connection(slot)));
        }
        true
    }

    pub(super) fn invariants(&self) {
        let announcing = self.sessions.iter().filter(|(_, session)| session.step == Step::Announcing);
        let is_announced =
            |stamp| self.outgoing.queued.contains_key(stamp) || self.outgoing.sent.contains_key(stamp);
        assert!(
            announcing.clone().all(|(_, session)| is_announced(&session.stamp)),
            "a session is never announced"
        );
        assert_eq!(announcing.count() + self.holders.len(), self.sessions.iter().count());
    }
}

/// Returns a function that hashes the key of the session in a slot.
fn rehash(secret: u64, sessions: &Column<Transient>) -> impl Fn(&ClientSlot) -> u64 + '_ {
    move |slot| sessions[*slot].key.hash(secret)
}

#[cfg(test)]
mod tests;
