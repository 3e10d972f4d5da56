//! [`Records`]: lets one shard in the cluster own a key at a time. `docs/internals/architecture.md` explains
//! the design.
//!
//! The state of a key is an owned value: the last value of an internal topic, in the form of a [`Record`]. A
//! shard owns it through a claim. Consumer groups own the progress of a partition in this way, and MQTT owns
//! its sessions. Each of them implements [`Holder`] for its kind of value.
//!
//! | module | what it does |
//! | --- | --- |
//! | `record` | the stored form of an owned value, and its conditional write |
//! | `holder` | what depends on the kind of owned value |
//! | `claim` | decides what happens to an owned value |
//! | `patcher` | sends small changes of a large value as patches |
//! | `evictions` | the messages to other owners |
//!
//! This module gives the claims their timers, and carries out their operations through the internal client, a
//! limited number at a time and round-robin by user. It also adopts the owned values of nodes that have left
//! the cluster.

mod claim;
mod evictions;
mod holder;
#[cfg(any(test, feature = "record-model"))]
pub mod model;
mod patcher;
mod record;

pub use claim::{Claim, ClaimEvent, is_disk_fault};
pub use evictions::{Eviction, Evictions, Received, eviction_of};
pub use holder::Holder;
pub use record::{Content, Owner, Record, Tag, Write};

use crate::collections::fair_queue::{FairQueue, UserKey};
use crate::log::patch::{self, BASE_BYTES_MIN};
use crate::log::values::{Value, Values};
use crate::services::ServiceContext;
use crate::services::lost_values::LostValues;
use crate::services::orphans::{Orphans, Scanned};
use crate::services::topics::{
    self, Mailbox, Message, Priority, SendId, SendResult, ServiceTopics, WatchStart, Watched,
};
use crate::stats::Stat;
use crate::turn::wake::Wake;
use crate::turn::{Turn, work};
use claim::{Event, Operation, is_lack_of_capacity};
use multibeam_model::Time;
use multibeam_model::budget::{Shares, Usage};
use multibeam_model::class::{ClassSet, is_internal};
use multibeam_model::entry::add_unsynced;
use multibeam_model::identity::UserId;
use multibeam_model::routes::{Membership, Routes};
use multibeam_wire::{ErrorCode, SubscriptionId};
use patcher::{Form, Patcher};
use smol_str::SmolStr;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::time::Duration;
use tracing::debug;

/// Operations in progress for one kind of owned value. This is half of the requests that the internal client
/// may have.
const OPERATIONS_MAX: usize = 128;

/// A user whose writes in progress have this many bytes begins no further operation, so that large values do
/// not fill the disk's queue. Values of the usual size stay below it with all operations.
const USER_BYTES_MAX: usize = 128 << 10;

/// A will may wait for earlier publishes of its user. It counts as at least this large, so that the wills of
/// one user take at most half of the operations.
const MESSAGE_BYTES_MIN: usize = 2 * USER_BYTES_MAX / OPERATIONS_MAX;

/// While urgent operations are queued, every eighth operation comes from the background queue.
const BACKGROUND_EACH: u64 = 8;

/// The first pause before an operation is repeated, see [`Holder::PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(4);

/// A read is given up after this time, so that a partition that is out of reach does not occupy all
/// operations.
const READ_MAX: Duration = Duration::from_secs(2);

/// It matches the topics of all owned values.
const RECORDS: &str = "$.*.>";

/// The id of a claim, which is a random number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClaimId(u64);

/// The user for whom an owned value is stored, and whose share of the operations it uses.
#[derive(Clone, Copy, Debug)]
pub struct Payer {
    pub user: UserId,
    pub queue: UserKey,
}

/// Whether a client waits for an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    Background,
    Urgent,
}

/// A claim, with what decides when its next operation begins.
#[derive(Debug)]
struct Claimed<H: Holder> {
    claim: Claim<H>,
    payer: Payer,
    patcher: Patcher,
    /// Operations that were repeated since the last one that has made progress.
    repeats: u8,
    /// It begins no operation until its [`Timer::Pause`].
    is_paused: bool,
    /// It counts in [`Records::taking`].
    is_taking: bool,
    /// Since it was last idle, it has only had [`Records::save_unsynced`].
    is_unsynced: bool,
    /// Whether it is in the queue of each [`Urgency`].
    is_queued: [bool; 2],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// The claim may repeat its operation.
    Pause,
    /// The read through this watch has taken too long.
    Read(SubscriptionId),
}

/// A read of an owned value. It is a watch on the last values of its topic, which ends as soon as it is
/// current.
#[derive(Debug)]
struct Read {
    claim: ClaimId,
    deadline: Time,
    /// The value so far. It is empty if there is none.
    found: Vec<u8>,
    /// Set while it reads the patch of an owned value.
    base: Option<Vec<u8>>,
}

/// The claims of a shard on the owned values of one kind. See the module's documentation.
#[derive(Debug)]
pub struct Records<H: Holder> {
    mailbox: Mailbox,
    /// The claims are boxed, because the nodes of the tree may be half empty.
    all: BTreeMap<ClaimId, Box<Claimed<H>>>,
    /// The number of claims of each user that do not own their value yet.
    taking: Shares<UserId>,
    /// Claims that may have an operation, by [`Urgency`].
    queues: [FairQueue<ClaimId>; 2],
    /// Counts the claims that were taken from the queues, for [`BACKGROUND_EACH`].
    served: u64,
    /// Writes and messages without a result, each with the size of its body.
    sending: BTreeMap<SendId, (ClaimId, usize)>,
    /// The sum of these sizes for each user, which [`USER_BYTES_MAX`] limits.
    sending_bytes: Shares<UserKey>,
    /// The deletions of stale patches that have no result.
    deletions: BTreeSet<SendId>,
    reads: BTreeMap<SubscriptionId, Read>,
    /// The last read that has got a second [`READ_MAX`].
    extended_read: Option<SubscriptionId>,
    timers: BTreeSet<(Time, ClaimId, Timer)>,
    evictions: Evictions,
    claim_events: VecDeque<(ClaimId, ClaimEvent)>,
    /// While a pass verifies claims: the last one that it has looked at, and the owned values that it is for.
    verified_to: Option<ClaimId>,
    verifying: LostValues,
    /// The owned values for the next pass, which begins when the running one has ended.
    unverified: LostValues,
    orphans: Orphans,
}

impl ClaimId {
    pub const fn number(self) -> u64 {
        self.0
    }
}

/// For the service that uses the owned values. A claim may be done without the service knowing it yet, and
/// calls for it then have no effect.
impl<H: Holder> Records<H> {
    /// Memory of a claim, without what its holder has on the heap. The nodes of a B-tree are at least half
    /// full.
    pub const CLAIM_BYTES: usize = size_of::<Claimed<H>>() + 2 * size_of::<(ClaimId, usize)>();

    pub fn new(topics: &mut ServiceTopics) -> Self {
        let mailbox = topics.open_mailbox(Priority::Services);
        Self {
            mailbox,
            all: BTreeMap::new(),
            taking: Shares::default(),
            queues: Default::default(),
            served: 0,
            sending: BTreeMap::new(),
            sending_bytes: Shares::default(),
            deletions: BTreeSet::new(),
            reads: BTreeMap::new(),
            extended_read: None,
            timers: BTreeSet::new(),
            evictions: Evictions::new(H::NAME, mailbox),
            claim_events: VecDeque::new(),
            verified_to: None,
            verifying: LostValues::default(),
            unverified: LostValues::default(),
            orphans: Orphans::default(),
        }
    }

    /// Begins to claim an owned value. While another owner uses it, it is read again up to `patience` times,
    /// and then taken from that owner.
    ///
    /// `holder` makes the state of the claim from its id, and `payer` is the user for whom the owned value is
    /// stored. The outcome comes from [`Records::poll_event`].
    pub fn claim(
        &mut self,
        holder: impl FnOnce(ClaimId) -> H,
        payer: Payer,
        patience: u8,
        turn: &mut Turn,
    ) -> ClaimId {
        let id = ClaimId(turn.random.next_u64());
        self.add(id, Claim::new(id.number(), holder(id), patience), payer);
        id
    }

    /// The claims that do not own their value yet. The service has to limit them, because they pile up while
    /// a partition is offline.
    pub fn taking(&self, user: UserId) -> Usage {
        self.taking.usage(user)
    }

    pub fn holder(&self, id: ClaimId) -> Option<&H> {
        self.all.get(&id).map(|claimed| claimed.claim.holder())
    }

    /// Changes the content of an open claim. [`ClaimEvent::Saved`] later reports `version` or a higher one.
    pub fn save(&mut self, id: ClaimId, version: u32, urgency: Urgency, change: impl FnOnce(&mut H)) {
        self.update(id, urgency, |claim, _| claim.save(version, change));
    }

    /// As [`Records::save`], for a change that only passes messages which nobody acknowledges. Unless the
    /// write has other changes too, a standalone node defers its sync (S1).
    pub fn save_unsynced(
        &mut self,
        id: ClaimId,
        version: u32,
        urgency: Urgency,
        change: impl FnOnce(&mut H),
    ) {
        let is_alone =
            self.all.get(&id).is_some_and(|claimed| claimed.is_unsynced || claimed.claim.is_idle());
        self.save(id, version, urgency, change);
        if let Some(claimed) = self.all.get_mut(&id) {
            claimed.is_unsynced = is_alone;
        }
    }

    /// Changes a holder without storing anything for that.
    pub fn change_holder(&mut self, id: ClaimId, change: impl FnOnce(&mut H)) {
        self.update(id, Urgency::Background, |claim, _| change(claim.holder_mut()));
    }

    /// Writes an owned value again, so that its claim gets [`ClaimEvent::Lost`] if it does not own it any
    /// more.
    pub fn verify(&mut self, id: ClaimId) {
        self.update(id, Urgency::Urgent, |claim, _| claim.verify());
    }

    /// Releases an owned value after a last change of its content.
    pub fn close(&mut self, id: ClaimId, urgency: Urgency, change: impl FnOnce(&mut H)) {
        self.update(id, urgency, |claim, _| claim.close(change));
    }

    /// The next event of a claim that has not been removed.
    pub fn poll_event(&mut self) -> Option<(ClaimId, ClaimEvent)> {
        std::iter::from_fn(|| self.claim_events.pop_front()).find(|(id, _)| self.all.contains_key(id))
    }

    /// Removes a claim after its [`ClaimEvent::Done`].
    pub fn remove(&mut self, id: ClaimId) -> H {
        let Claimed { claim, payer, is_taking, .. } = *self.all.remove(&id).expect("the claim exists");
        assert!(claim.is_done(), "a claim is removed before it is done");
        self.taking.adjust(payer.user, is_taking.into(), 0);
        claim.into_holder()
    }

    pub fn wake(&self, turn: &Turn) -> Wake {
        let has_operation = self.may_begin(turn) && self.ready_queues().contains(&true);
        let may_verify =
            (self.verified_to.is_some() || !self.unverified.is_empty()) && self.has_idle_capacity();
        // The watch on the evictions has to exist exactly while there are claims.
        let is_inbox_outdated = self.evictions.has_inbox() == self.all.is_empty();
        let is_due = !self.claim_events.is_empty() || has_operation || may_verify || is_inbox_outdated;
        let scan = self.orphans.next_tick().filter(|_| self.may_adopt());
        let timer = self.timers.first().map(|(at, ..)| *at);
        Wake::earliest([Wake::now_if(is_due), self.evictions.wake(), Wake::at(timer), Wake::at(scan)])
    }

    /// The routes are about to change from `before` to `after`.
    pub fn handle_routes(&mut self, before: &Routes, after: &Routes, now: Time) {
        if H::ORPHANS.is_some() {
            self.orphans.handle_routes(before, after, now);
        }
        if !self.all.is_empty() {
            self.unverified.add(before, after, RECORDS);
        }
    }

    /// Handles the results that have come in, within one share of the turn.
    pub fn receive(&mut self, topics: &mut ServiceTopics, turn: &mut Turn) {
        let work_max = turn.end_of_share();
        while let Some(event) = topics.poll(self.mailbox) {
            match event {
                topics::Event::Sent { send, result } => self.handle_sent(send, result, topics, turn.now),
                topics::Event::Watched { watch, watched } => {
                    self.handle_watched(watch, watched, topics, turn)
                }
            }
            if turn.work >= work_max {
                break;
            }
        }
    }

    /// Takes the steps that are due, within one share of the turn.
    pub fn advance(&mut self, context: &mut ServiceContext<'_>) {
        let work_max = context.turn.end_of_share();
        while self.step(context) && context.turn.work < work_max {
            context.turn.work += work::SUBSCRIPTION;
        }
        self.evictions.update_inbox(!self.all.is_empty(), context.topics, context.turn);
    }

    pub fn invariants(&self) {
        let taking = self.all.values().filter(|claimed| claimed.is_taking);
        self.taking.invariants(taking.map(|claimed| (claimed.payer.user, 1)));
        assert!(
            self.sending.values().all(|(id, _)| self.all.contains_key(id)),
            "a claim has gone during its write"
        );
        let has_timer = |(watch, read): (&SubscriptionId, &Read)| {
            self.timers.contains(&(read.deadline, read.claim, Timer::Read(*watch)))
        };
        assert!(self.reads.iter().all(has_timer), "a read has no deadline");
        for (urgency, queue) in self.queues.iter().enumerate() {
            let marked = self.all.values().filter(|claimed| claimed.is_queued[urgency]).count();
            let queued = queue.iter().filter(|id| self.all.contains_key(id)).count();
            assert_eq!(marked, queued, "a claim has lost its place in the queue");
        }
    }
}

impl<H: Holder> Records<H> {
    /// Sends an eviction, or else takes one step of each other kind of work. Returns false if nothing was
    /// due.
    fn step(&mut self, context: &mut ServiceContext<'_>) -> bool {
        if self.evictions.send_next(context.topics, context.turn) {
            return true;
        }
        let has_run_timer = self.run_timer(context.topics, context.turn.now);
        let has_verified = self.verify_next(&context.turn.config.classes);
        let has_scanned = self.adopt_next(context);
        let has_begun = self.begin_next(context.topics, context.turn);
        has_run_timer || has_verified || has_scanned || has_begun
    }

    /// Registers a new or adopted claim, counts it among those that do not own their value yet, and queues
    /// its first operation.
    fn add(&mut self, id: ClaimId, claim: Claim<H>, payer: Payer) {
        debug!(
            kind = H::NAME,
            claim = ?id,
            topic = %claim.holder().topic(),
            is_adopted = claim.is_closed(),
            "claiming a record"
        );
        self.all.insert(
            id,
            Box::new(Claimed {
                claim,
                payer,
                patcher: Patcher::default(),
                repeats: 0,
                is_paused: false,
                is_taking: true,
                is_unsynced: false,
                is_queued: [false; 2],
            }),
        );
        self.taking.adjust(payer.user, 0, 1);
        self.enqueue(id, self.urgency_of(id));
    }

    /// A client waits for the operations of a claim until that is closed.
    fn urgency_of(&self, id: ClaimId) -> Urgency {
        let is_closed = self.all.get(&id).is_none_or(|claimed| claimed.claim.is_closed());
        if is_closed { Urgency::Background } else { Urgency::Urgent }
    }

    /// Queues a claim for [`Records::begin_next`], unless it is in that queue already or has been removed.
    fn enqueue(&mut self, id: ClaimId, urgency: Urgency) {
        if let Some(claimed) = self.all.get_mut(&id)
            && !std::mem::replace(&mut claimed.is_queued[urgency as usize], true)
        {
            self.queues[urgency as usize].push(claimed.payer.queue, id);
        }
    }

    /// Calls a function of a claim, and queues its events and its next operation.
    fn update(&mut self, id: ClaimId, urgency: Urgency, call: impl FnOnce(&mut Claim<H>, &mut Vec<Event>)) {
        // The service, an eviction or a read may name a claim that is done and removed.
        let Some(claimed) = self.all.get_mut(&id) else { return };
        let mut events = Vec::new();
        call(&mut claimed.claim, &mut events);
        claimed.is_unsynced = false;
        let user = claimed.payer.user;
        if claimed.claim.is_owner() && std::mem::take(&mut claimed.is_taking) {
            self.taking.adjust(user, 1, 0);
        }
        for event in events {
            // Saves are frequent, and change nothing about the ownership.
            if !matches!(event, Event::ClaimEvent(ClaimEvent::Saved(_))) {
                debug!(
                    kind = H::NAME,
                    claim = ?id,
                    topic = %claimed.claim.holder().topic(),
                    ?event,
                    "claim has an event"
                );
            }
            match event {
                Event::ClaimEvent(claim_event) => self.claim_events.push_back((id, claim_event)),
                // The owners of this kind of owned value learn by other means when to release it.
                Event::Evict(_) if !H::EVICTS_WHILE_WAITING => {}
                Event::Evict(owner) => self.evictions.push(Eviction { owner, user, is_replaced: false }),
                Event::Replaced(owner) => self.evictions.push(Eviction { owner, user, is_replaced: true }),
            }
        }
        self.enqueue(id, urgency);
    }

    /// Passes the result of a write or of a due message to its claim, which pauses if it has to try again.
    fn handle_sent(&mut self, send: SendId, mut result: SendResult, topics: &mut ServiceTopics, now: Time) {
        // The search for orphans finds a stale patch whose deletion has failed.
        if self.deletions.remove(&send) {
            return;
        }
        // The evictions share the mailbox.
        let Some((id, bytes)) = self.sending.remove(&send) else {
            return self.evictions.handle_sent(send, result.is_ok(), now);
        };
        let claimed = self.all.get_mut(&id).expect("a claim with an operation is kept");
        self.sending_bytes.adjust(claimed.payer.queue, bytes, 0);
        let is_write = claimed.claim.is_writing();
        match &mut result {
            Ok(_) => {
                claimed.repeats = 0;
                if is_write && claimed.patcher.handle_stored() {
                    let topic = claimed.claim.holder().topic();
                    self.delete_patch(&topic, topics);
                }
            }
            Err(refusal) => {
                // A patch is a further value, so the whole value may fit where the patch does not.
                if claimed.patcher.handle_refused() && is_lack_of_capacity(refusal.code) {
                    refusal.code = ErrorCode::Offline;
                }
                debug!(
                    kind = H::NAME,
                    claim = ?id,
                    topic = %claimed.claim.holder().topic(),
                    ?refusal,
                    repeats = claimed.repeats,
                    "operation of a claim is refused"
                );
            }
        }
        self.update(id, self.urgency_of(id), |claim, events| claim.handle_result(result, events));
        self.pause_if_repeating(id, now);
    }

    /// Handles what the read of an owned value or the watch on the evictions has received. A read is complete
    /// when its watch is current, and its claim then gets the owned value, if one was found.
    fn handle_watched(
        &mut self,
        watch: SubscriptionId,
        watched: Watched,
        topics: &mut ServiceTopics,
        turn: &mut Turn,
    ) {
        // The only other watch of this mailbox is that on the evictions.
        let Some(read) = self.reads.get_mut(&watch) else {
            match self.evictions.handle_watched(&watched) {
                Some(Received::Evicted(id)) => self.update(id, Urgency::Urgent, Claim::handle_eviction),
                // A write of each owned value shows what the missing evictions would have told.
                Some(Received::Gap) => self.unverified.add_all(),
                None => {}
            }
            return;
        };
        match watched {
            Watched::Message(body) => {
                turn.work += work::of_bytes(body.len());
                read.found = body;
            }
            Watched::Current => {
                let read = self.end_read(watch, topics);
                self.handle_read(read, topics, turn);
            }
            // The watch goes on by itself. If it misses the owned value, the conditional write fails, and the
            // claim reads again.
            Watched::Skipped | Watched::Lost | Watched::Interrupted => {}
        }
    }

    /// Passes an owned value to its claim, or first reads its patch if it can have one.
    fn handle_read(&mut self, read: Read, topics: &mut ServiceTopics, turn: &Turn) {
        let Read { claim: id, found, base, .. } = read;
        let Some(claimed) = self.all.get_mut(&id) else { return };
        let body = if let Some(base) = base {
            if !found.is_empty() {
                claimed.patcher.note_patch();
            }
            patch::apply(&base, &found).unwrap_or(base)
        } else if found.len() >= BASE_BYTES_MIN
            && record::active_owner(&found).is_some()
            && let Some(topic) = patch::patch_topic(&claimed.claim.holder().topic())
        {
            return self.begin_read(id, topic, Some(found), topics, turn.now);
        } else {
            found
        };
        let found = Record::decode(&body);
        let has_ended = |membership| turn.routes().has_ended(membership);
        self.update(id, Urgency::Urgent, |claim, events| claim.handle_read(found, has_ended, events));
        self.pause_if_repeating(id, turn.now);
    }

    /// Deletes the patch of the owned value in a topic. The leader refuses that unless the patch is stale.
    fn delete_patch(&mut self, record_topic: &str, topics: &mut ServiceTopics) {
        let topic = patch::patch_topic(record_topic).expect("the record can have a patch");
        let deletion = Write::<H::Content> { expected: None, record: None };
        self.deletions.insert(topics.send(self.mailbox, deletion.message(topic, UserId::default(), None)));
    }

    /// Lets a claim that has to read or write again wait, for twice as long each time. The first repetition
    /// comes at once.
    fn pause_if_repeating(&mut self, id: ClaimId, now: Time) {
        let Some(claimed) = self.all.get_mut(&id).filter(|claimed| claimed.claim.is_repeating()) else {
            return;
        };
        if let Some(doublings) = claimed.repeats.checked_sub(1) {
            claimed.is_paused = true;
            let pause = H::PAUSE_MAX.min(PAUSE_MIN * (1 << doublings.min(16)));
            self.timers.insert((now + pause, id, Timer::Pause));
        }
        claimed.repeats = claimed.repeats.saturating_add(1);
    }

    fn begin_read(
        &mut self,
        id: ClaimId,
        topic: SmolStr,
        base: Option<Vec<u8>>,
        topics: &mut ServiceTopics,
        now: Time,
    ) {
        let watch = topics.watch(self.mailbox, topic, WatchStart::Values);
        let deadline = now + READ_MAX;
        self.reads.insert(watch, Read { claim: id, deadline, found: Vec::new(), base });
        self.timers.insert((deadline, id, Timer::Read(watch)));
    }

    fn end_read(&mut self, watch: SubscriptionId, topics: &mut ServiceTopics) -> Read {
        let read = self.reads.remove(&watch).expect("the read is in progress");
        topics.unwatch(watch);
        self.timers.remove(&(read.deadline, read.claim, Timer::Read(watch)));
        read
    }

    /// Gives a read that has timed out a second period, unless another one is in its second period. Returns
    /// whether it has done so.
    ///
    /// Reads are served in order. If they queue for longer than [`READ_MAX`], each would otherwise be given
    /// up just before its answer and be repeated at the end of the queue, so that none would ever complete.
    fn extend_read(&mut self, watch: SubscriptionId, now: Time) -> bool {
        if self.extended_read.is_some_and(|extended| self.reads.contains_key(&extended)) {
            return false;
        }
        let read = self.reads.get_mut(&watch).expect("a read with a timer is in progress");
        read.deadline = now + READ_MAX;
        self.timers.insert((read.deadline, read.claim, Timer::Read(watch)));
        self.extended_read = Some(watch);
        true
    }

    /// Handles the next timer. Returns false if none is due.
    ///
    /// A claim is queued again when its pause is over, or when its read is given up, so that it reads anew.
    fn run_timer(&mut self, topics: &mut ServiceTopics, now: Time) -> bool {
        let Some((at, id, timer)) = self.timers.first().copied().filter(|(at, ..)| *at <= now) else {
            return false;
        };
        self.timers.remove(&(at, id, timer));
        if let Timer::Read(watch) = timer {
            if self.extend_read(watch, now) {
                return true;
            }
            debug!(kind = H::NAME, claim = ?id, "giving up the read of a record after its deadline");
            self.end_read(watch, topics);
        }
        if let Some(claimed) = self.all.get_mut(&id) {
            match timer {
                Timer::Pause => claimed.is_paused = false,
                Timer::Read(_) => claimed.claim.handle_read_timeout(),
            }
        }
        self.enqueue(id, self.urgency_of(id));
        true
    }

    /// Whether work that no client waits for may be added.
    fn has_idle_capacity(&self) -> bool {
        self.queues[Urgency::Background as usize].is_empty()
    }

    /// Queues the next claim for a write that shows whether it still owns its value. Returns false if there
    /// is nothing to do now.
    fn verify_next(&mut self, classes: &ClassSet) -> bool {
        // A pass that is running is not restarted, because the claims with high ids might then never get
        // their turn.
        if self.verified_to.is_none() && !self.unverified.is_empty() {
            self.verifying = std::mem::take(&mut self.unverified);
            debug!(kind = H::NAME, records = ?self.verifying, "verifying claims whose records may be lost");
            self.verified_to = Some(ClaimId(0));
        }
        // Only one claim is queued at a time, so that the pass does not delay other background writes.
        let has_capacity = self.has_idle_capacity();
        let Some(after) = self.verified_to.take_if(|_| has_capacity) else { return false };
        self.verified_to =
            self.all.range((Bound::Excluded(after), Bound::Unbounded)).next().map(|(id, _)| *id);
        if let Some(id) = self.verified_to
            && self.verifying.includes(&self.all[&id].claim.holder().topic(), classes)
        {
            self.update(id, Urgency::Background, |claim, _| claim.verify());
        }
        true
    }

    /// Adoptions wait while many claims do, because a node that has left may have had any number of owned
    /// values.
    fn may_adopt(&self) -> bool {
        self.taking.total() + self.deletions.len() < OPERATIONS_MAX
    }

    /// Examines the next stored value, and adopts it if it is an orphan, or deletes it if it is a stale
    /// patch. Returns false if no scan is in progress.
    fn adopt_next(&mut self, context: &mut ServiceContext<'_>) -> bool {
        let Some(rules) = H::ORPHANS.filter(|_| self.may_adopt()) else { return false };
        let now = context.turn.now;
        match self.orphans.step(&rules, context.values, context.turn, now) {
            Scanned::Nothing => return false,
            Scanned::Orphan(value) => self.adopt(value, context.values, context.turn),
            Scanned::Kept(value) => {
                if let Some(topic) = patch::record_topic(value.topic()) {
                    let partition = context.turn.config.classes.partition_of(&topic);
                    let routes = context.turn.routes();
                    let base = context.values.get(partition, &topic).map_or(&[][..], Value::body);
                    if routes.leader(partition) == Some(routes.own.node)
                        && !patch::applies(value.body(), base)
                    {
                        self.delete_patch(&topic, context.topics);
                    }
                }
            }
        }
        true
    }

    /// Begins a claim that closes the owned value of a node that has left the cluster. If an earlier scan has
    /// adopted it too, only one of the two conditional writes succeeds.
    fn adopt(&mut self, value: &Value, values: &Values, turn: &mut Turn) {
        turn.work += work::FRAME + work::of_bytes(value.body().len());
        let patched = values.patched(value);
        let Some(Record { tag, content, .. }) = Record::decode(patched.as_deref().unwrap_or(value.body()))
        else {
            debug!(kind = H::NAME, topic = value.topic(), "ignoring an orphan that is not a valid record");
            return;
        };
        let Some(holder) = H::adopt(value.topic(), content, turn.now) else {
            debug!(kind = H::NAME, topic = value.topic(), "ignoring an orphan with an invalid topic");
            return;
        };
        let id = ClaimId(turn.random.next_u64());
        let payer = Payer { user: value.user(), queue: UserKey::NONE };
        self.add(id, Claim::adopt(id.number(), holder, tag), payer);
        if patched.is_some() {
            self.all.entry(id).and_modify(|claimed| claimed.patcher.note_patch());
        }
        self.claim_events.push_back((id, ClaimEvent::Adopted));
    }

    /// A node that is no member can't name itself as the owner of a value.
    fn may_begin(&self, turn: &Turn) -> bool {
        let operations =
            self.sending.len() + self.deletions.len() + self.reads.len() + self.evictions.sending();
        operations < OPERATIONS_MAX && turn.routes().own_membership().is_some()
    }

    /// For each [`Urgency`], whether a claim is queued whose user may begin an operation.
    fn ready_queues(&self) -> [bool; 2] {
        self.queues
            .each_ref()
            .map(|queue| queue.has_user(|user| self.sending_bytes.of(user) < USER_BYTES_MAX))
    }

    /// Publishes a write or a due message for a claim, and counts it against [`USER_BYTES_MAX`] until its
    /// result.
    fn send(&mut self, id: ClaimId, message: Message, topics: &mut ServiceTopics) {
        // A message to any other topic is a will.
        let bytes_min = if is_internal(&message.topic) { 0 } else { MESSAGE_BYTES_MIN };
        let bytes = message.body.len().max(bytes_min);
        self.sending_bytes.adjust(self.all[&id].payer.queue, 0, bytes);
        self.sending.insert(topics.send(self.mailbox, message), (id, bytes));
    }

    /// Begins the operation of the next queued claim, or reports that it is done. Returns false if none may
    /// begin.
    fn begin_next(&mut self, topics: &mut ServiceTopics, turn: &mut Turn) -> bool {
        let Some(membership) = turn.routes().own_membership().filter(|_| self.may_begin(turn)) else {
            return false;
        };
        let [has_background, has_urgent] = self.ready_queues();
        let is_urgent = has_urgent && (!has_background || !self.served.is_multiple_of(BACKGROUND_EACH));
        let urgency = if is_urgent { Urgency::Urgent } else { Urgency::Background };
        let may_go = |user| self.sending_bytes.of(user) < USER_BYTES_MAX;
        let Some((_, id)) = self.queues[urgency as usize].pop_from(may_go) else { return false };
        self.served += 1;
        // The entries of a claim stay in the queues when it is removed.
        let Some(claimed) = self.all.get_mut(&id) else { return true };
        claimed.is_queued[urgency as usize] = false;
        if claimed.claim.is_done() {
            self.claim_events.push_back((id, ClaimEvent::Done));
            if claimed.patcher.take_patch() {
                let topic = claimed.claim.holder().topic();
                self.delete_patch(&topic, topics);
            }
        } else if !claimed.is_paused {
            self.begin_operation(id, urgency, membership, topics, turn);
        }
        true
    }

    /// Asks a claim for its next operation, and hands that to the internal client. `own` is the membership of
    /// this node, by which a write names its owner. A due message that may no longer be published is dropped.
    fn begin_operation(
        &mut self,
        id: ClaimId,
        urgency: Urgency,
        own: Membership,
        topics: &mut ServiceTopics,
        turn: &mut Turn,
    ) {
        let Claimed { claim, payer, patcher, is_unsynced, .. } =
            &mut **self.all.get_mut(&id).expect("the claim exists");
        // The claim has an operation in progress, whose result queues it again, or has nothing to do.
        let Some(operation) = claim.poll(own, turn.setup.id.0) else { return };
        turn.work += work::FRAME;
        let holder = claim.holder();
        match operation {
            Operation::Read => {
                let topic = holder.topic();
                self.begin_read(id, topic, None, topics, turn.now);
            }
            Operation::Write(write) => {
                let ttl = write.record.as_ref().and_then(|record| holder.ttl(record, turn));
                let mut message = write.message(holder.topic(), payer.user, ttl);
                // A cluster syncs everything, and need not carry the header.
                if *is_unsynced && turn.routes().members.len() == 1 {
                    add_unsynced(&mut message.properties.headers);
                }
                turn.work += work::of_bytes(message.body.len());
                let form = match urgency {
                    _ if claim.is_closed() || !turn.routes().allows_patches => Form::Final,
                    // These writes are seconds apart, and bring the base up to date for a backlog scan.
                    Urgency::Background => Form::Whole,
                    Urgency::Urgent => Form::Smallest,
                };
                let whole_bytes = message.body.len();
                patcher.prepare(&mut message, form, turn.now);
                if message.body.len() < whole_bytes {
                    turn.work += work::of_parsed(whole_bytes);
                    turn.stats.add(Stat::MqttSessionPatches, 1);
                }
                if let Some(stat) = H::WRITES {
                    turn.stats.add(stat, 1);
                }
                self.send(id, message, topics);
            }
            Operation::Publish => match holder.due_message(turn) {
                Some(message) => self.send(id, message, topics),
                None => self.update(id, self.urgency_of(id), Claim::drop_message),
            },
        }
    }
}
