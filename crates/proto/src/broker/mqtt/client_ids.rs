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

mod checks;
mod outgoing;
#[cfg(test)]
mod tests;

use super::news::News;
use super::store::SessionKey;
use crate::broker::base::columns::Column;
use crate::broker::base::entry::{Properties, condition};
use crate::broker::base::fair_queue::UserKey;
use crate::broker::base::slot_index::SlotIndex;
use crate::broker::base::wake::Wake;
use crate::broker::base::{ClientSlot, Turn, work};
use crate::broker::services::topics::{
    Event, Mailbox, Message, Priority, SendId, ServiceTopics, WatchStart, Watched,
};
use crate::ids::ConnectionId;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use checks::{Check, Checks};
use multibeam_random::mix;
use multibeam_wire::{ErrorCode, SubscriptionId};
use outgoing::{Announcement, AnnouncementId, Kind, Outgoing, TOPIC_PREFIX};
use smol_str::SmolStr;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

/// Memory of a transient session, with its entry in the index.
pub(super) const TRANSIENT_BYTES: usize = size_of::<Option<Transient>>() + 2 * size_of::<ClientSlot>();

/// The transient session of a connection.
#[derive(Clone, Copy, Debug)]
struct Transient {
    key: SessionKey,
    announcement: AnnouncementId,
    generation: u32,
    step: Step,
    /// It is in the queue for repeated checks.
    is_queued: bool,
}

/// A session holds its id in all steps but the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Announcing,
    Checking,
    Accepted,
}

#[derive(Debug)]
struct Watch {
    id: SubscriptionId,
    has_gap: bool,
    /// After a gap: the slots that still need a reminder. A further gap adds a second pass, so that the high slots get their turn too.
    to_remind: Range<ClientSlot>,
    owes_pass: bool,
}

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct ClientIds {
    mailbox: Mailbox,
    sessions: Column<Transient>,
    /// The slots of the sessions that hold their id, by key.
    holders: SlotIndex,
    outgoing: Outgoing,
    checks: Checks,
    /// The checks that have no result yet. Any other send is a message with announcements.
    checking: BTreeMap<SendId, Check>,
    /// The sessions that have to repeat their check, until their users are looked up.
    doubted: Vec<ConnectionId>,
    /// The shard watches the announcements while it has transient sessions.
    watch: Option<Watch>,
    news: VecDeque<(ConnectionId, News)>,
}

impl Watch {
    fn owes_reminders(&self) -> bool {
        self.owes_pass || !self.to_remind.is_empty()
    }
}

/// For the protocol, and for the sessions that have a record.
impl ClientIds {
    pub(super) fn new(topics: &mut ServiceTopics) -> Self {
        Self {
            mailbox: topics.open_mailbox(Priority::Services),
            sessions: Column::default(),
            holders: SlotIndex::default(),
            outgoing: Outgoing::default(),
            checks: Checks::default(),
            checking: BTreeMap::new(),
            doubted: Vec::new(),
            watch: None,
            news: VecDeque::new(),
        }
    }

    pub(super) fn key_of(&self, slot: ClientSlot) -> Option<SessionKey> {
        self.sessions.at(slot).map(|session| session.key)
    }

    /// Begins a transient session. Its connection later gets [`News::Claimed`] or [`News::NeedsRecord`], and may get [`News::TakenOver`]
    /// at any time.
    pub(super) fn claim(&mut self, id: ConnectionId, user: UserKey, key: SessionKey, turn: &mut Turn) {
        let announcement = self.outgoing.announce(key, Some((id.slot, user)), turn);
        self.sessions.put(
            id.slot,
            Transient {
                key,
                announcement,
                generation: id.generation,
                step: Step::Announcing,
                is_queued: false,
            },
        );
    }

    /// Ends the transient session of a client, if it has one.
    pub(super) fn release(&mut self, slot: ClientSlot, turn: &Turn) {
        let Some(session) = self.sessions.at(slot).copied() else { return };
        self.holders.remove(hash(session.key, turn), slot, |slot| hash(self.sessions[*slot].key, turn));
        self.outgoing.remove(session.announcement);
        self.sessions.take(slot);
    }

    /// Queues the announcement of a record that was just written. A transient session with that key then finds the record.
    pub(super) fn announce_record(&mut self, key: SessionKey, turn: &mut Turn) {
        self.outgoing.announce(key, None, turn);
    }

    /// Whether further sessions with a record may begin. Their announcements outlive their connections, so they need a limit.
    pub(super) fn has_capacity(&self) -> bool {
        self.outgoing.has_capacity()
    }

    pub(super) fn poll_news(&mut self) -> Option<(ConnectionId, News)> {
        self.news.pop_front()
    }
}

impl ClientIds {
    pub(super) fn wake(&self, topics: &ServiceTopics) -> Wake {
        let is_due = !self.news.is_empty()
            || !self.doubted.is_empty()
            || self.has_sessions() != self.watch.is_some()
            || self.watch.as_ref().is_some_and(|watch| {
                (watch.has_gap && topics.is_current(watch.id))
                    || (watch.owes_reminders() && self.outgoing.may_remind())
            });
        let send = self.outgoing.next_send().filter(|_| self.may_send(topics));
        Wake::earliest([Wake::now_if(is_due), self.checks.wake(), Wake::at(send)])
    }

    /// Handles what the watch on the announcements has received.
    fn handle_watched(&mut self, watched: &Watched, turn: &mut Turn) {
        match watched {
            Watched::Message(body) => {
                let batch: Vec<Announcement> = postcard::from_bytes(body).unwrap_or_default();
                turn.work += work::MATCH * batch.len() as u64;
                batch.into_iter().for_each(|announcement| self.handle_announcement(announcement, turn));
            }
            Watched::Current => {}
            Watched::Skipped | Watched::Lost | Watched::Interrupted => {
                if let Some(watch) = &mut self.watch {
                    watch.has_gap = true;
                }
            }
        }
    }

    fn handle_announcement(&mut self, announcement: Announcement, turn: &Turn) {
        let key = announcement.key;
        let holder = self.holders.find(hash(key, turn), |slot| self.sessions[*slot].key == key);
        let has_stayed = holder.is_some_and(|slot| self.contest(slot, announcement, turn));
        match self.outgoing.take_awaited(announcement) {
            None => {}
            Some((slot, _)) if has_stayed && !mutations::on(Mutation::AnnouncementIgnored) => {
                self.end(slot, News::TakenOver, turn)
            }
            Some((slot, user)) => {
                self.holders.insert(hash(key, turn), slot, |slot| hash(self.sessions[*slot].key, turn));
                self.sessions[slot].step = Step::Checking;
                self.checks.add_first(user, self.connection(slot));
            }
        }
    }

    /// Applies an announcement to the session that holds its id. Returns whether that session stays.
    fn contest(&mut self, slot: ClientSlot, other: Announcement, turn: &Turn) -> bool {
        let own = self.sessions[slot];
        if other.kind == Kind::Record {
            // The announcement may be late, so only the record itself can tell.
            self.doubt(slot);
        } else if other.is_older_than(own.announcement) {
            self.outgoing.remind(own.announcement, own.key);
        } else if other.id != own.announcement && !mutations::on(Mutation::AnnouncementIgnored) {
            self.end(slot, News::TakenOver, turn);
        }
        self.sessions.at(slot).is_some()
    }

    fn handle_sent(&mut self, send: SendId, result: Result<(), ErrorCode>, turn: &Turn) {
        match self.checking.remove(&send) {
            Some(check) => self.handle_checked(check, result, turn),
            None => self.outgoing.handle_result(result.is_ok(), turn.now),
        }
    }

    /// Handles the result of the check for a record.
    fn handle_checked(&mut self, check: Check, result: Result<(), ErrorCode>, turn: &Turn) {
        self.checks.handle_done(check);
        let id = check.connection;
        let Some(Transient { step, .. }) = self.session(id) else { return };
        match (result, step == Step::Accepted) {
            (Ok(()), true) => {}
            (Ok(()), false) => {
                self.sessions[id.slot].step = Step::Accepted;
                self.news.push_back((id, News::Claimed { first_claim: 0, resumes: 0, resumed: None }));
            }
            // If the check has no answer, the claim of the record finds out, with its own retries.
            (Err(_), false) => self.end(id.slot, News::NeedsRecord, turn),
            (Err(ErrorCode::ValueChanged), true) => self.end(id.slot, News::TakenOver, turn),
            (Err(_), true) => {
                self.doubt(id.slot);
                self.checks.pause(turn.now);
            }
        }
    }

    /// Handles the results and the announcements that have come in, within one share of the turn.
    fn receive(&mut self, topics: &mut ServiceTopics, turn: &mut Turn) {
        let work_max = turn.end_of_share();
        while let Some(event) = topics.poll(self.mailbox) {
            match event {
                Event::Sent { send, result } => {
                    self.handle_sent(send, result.map(drop).map_err(|refusal| refusal.code), turn)
                }
                Event::Watched { watched, .. } => self.handle_watched(&watched, turn),
            }
            if turn.work >= work_max {
                break;
            }
        }
    }

    /// Takes the steps that are due, within one share of the turn.
    pub(super) fn advance(
        &mut self,
        topics: &mut ServiceTopics,
        turn: &mut Turn,
        user_of: impl Fn(ClientSlot) -> UserKey,
    ) {
        let now = turn.now;
        self.receive(topics, turn);
        self.update_watch(topics, now);
        for id in std::mem::take(&mut self.doubted) {
            let exists = |id: &ConnectionId| {
                self.sessions.at(id.slot).is_some_and(|it| it.generation == id.generation)
            };
            self.checks.add_repeated(user_of(id.slot), id, exists);
        }
        let work_max = turn.end_of_share();
        while self.check_next(topics, turn, now) | self.remind_next() && turn.work < work_max {
            turn.work += work::MATCH;
        }
        if self.may_send(topics) && self.outgoing.next_send().is_some_and(|at| at <= now) {
            topics.send(self.mailbox, self.outgoing.next_message(turn));
        }
    }

    /// Lets a session check again that there is no record.
    fn doubt(&mut self, slot: ClientSlot) {
        if !std::mem::replace(&mut self.sessions[slot].is_queued, true) {
            self.doubted.push(self.connection(slot));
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

    fn end(&mut self, slot: ClientSlot, news: News, turn: &Turn) {
        self.news.push_back((self.connection(slot), news));
        self.release(slot, turn);
    }

    fn update_watch(&mut self, topics: &mut ServiceTopics, now: Time) {
        match (self.has_sessions(), &mut self.watch) {
            (true, None) => {
                let id = topics.watch(self.mailbox, SmolStr::from_iter([TOPIC_PREFIX, "*"]), WatchStart::New);
                self.watch = Some(Watch { id, has_gap: false, to_remind: 0..0, owes_pass: false });
            }
            (true, Some(watch)) if watch.has_gap && topics.is_current(watch.id) => {
                watch.has_gap = false;
                watch.owes_pass = !mutations::on(Mutation::RemindersOmitted);
                self.outgoing.repeat(now);
            }
            (false, Some(watch)) => {
                topics.unwatch(watch.id);
                self.watch = None;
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
        let Some(check) = self.checks.begin_next(now) else { return false };
        let Some(session) = self.session(check.connection) else {
            self.checks.handle_done(check);
            return true;
        };
        self.sessions[check.connection.slot].is_queued &= !check.is_repeated;
        let properties =
            Properties { headers: condition(None), is_last_value: true, ..Properties::default() };
        turn.work += work::FRAME;
        let message = Message { topic: session.key.topic(), properties, ..Message::default() };
        self.checking.insert(topics.send(self.mailbox, message), check);
        true
    }

    fn remind_next(&mut self) -> bool {
        let Some(watch) =
            self.watch.as_mut().filter(|watch| watch.owes_reminders() && self.outgoing.may_remind())
        else {
            return false;
        };
        let Some(slot) = watch.to_remind.next() else {
            watch.to_remind = 0..self.sessions.slots();
            watch.owes_pass = false;
            return true;
        };
        if let Some(session) = self.sessions.at(slot).filter(|session| session.step != Step::Announcing) {
            self.outgoing.remind(session.announcement, session.key);
            self.doubt(slot);
        }
        true
    }

    pub(super) fn invariants(&self) {
        let announcing = self.sessions.iter().filter(|(_, session)| session.step == Step::Announcing);
        assert!(
            announcing.clone().all(|(_, session)| self.outgoing.has(session.announcement)),
            "a session is never announced"
        );
        assert_eq!(announcing.count() + self.holders.len(), self.sessions.iter().count());
    }
}

/// The hash depends on a secret, because clients choose their ids.
const fn hash(key: SessionKey, turn: &Turn) -> u64 {
    key.hash(mix(turn.setup.seed))
}
