//! [`Claim`]: one period in which a shard owns the record of a session. It has neither clocks nor topics, so that `tests` can explore all
//! its interleavings.
//!
//! ```text
//!                 ┌─ a connected owner: evict it ─┐
//!                 ▼                               │
//!  Taking ──► Reading ────────────────────────────┘
//!    │  ▲ conflict │
//!    │  └──────────┘
//!    └─ stored ─► Starting ── no will is due ─► Open ── connection ends ─► Closed ── released ─► Done
//! ```
//!
//! Three rules give the guarantees:
//!
//! 1. Each write is conditional on the version that the writer has last read or written. So a former owner can't write, and learns of its
//!    successor at its next attempt.
//! 2. A will is only published after a write has marked it as due. So an owner that has been replaced sends none.
//! 3. A new owner publishes a due will, and removes it from the record, before its connection starts. All copies of a will have the same
//!    producer, so it is stored once, and never after a message of the new connection.

#[cfg(test)]
mod tests;

use super::record::{Owner, Record, Tag, Will};
use crate::broker::base::routes::Membership;
use crate::broker::mail::command::PublishRefusal;
use crate::mutations::{self, Mutation};
use multibeam_random::mix;
use multibeam_wire::{ErrorCode, Outcome};

/// An operation that a claim requests. Only one is in progress at a time.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Operation {
    /// Stores a record, or deletes it, if the stored one has the `expected` tag.
    Write {
        expected: Option<Tag>,
        record: Option<(Tag, Record)>,
    },
    Read,
    Publish(Box<Will>),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Event {
    /// Another owner has to be told that it should give up the session, or that it has lost it.
    Evict(Owner),
    News(News),
}

/// What the protocol of a connection is told.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum News {
    Claimed {
        /// The same number for all connections of the session.
        first_claim: u64,
        /// A higher number for each later connection of the session.
        resumes: u64,
        /// The state of an earlier connection, and whether it is exact. `None` for a new session.
        resumed: Option<(Vec<u8>, bool)>,
    },
    /// The client id of a transient session may have a record from an earlier connection, which has to be claimed.
    NeedsRecord,
    /// The state with this version is stored.
    Saved(u32),
    /// Another connection wants or has the session.
    TakenOver,
    /// The record has changed. Another connection has it, or the cluster has closed the session or has lost it.
    Lost,
    /// There is no capacity for the record.
    Refused(ErrorCode),
    /// One partition of a group has its first progress, see [`crate::broker::interface::Broker::begin_group`].
    GroupBegun(Result<(), ErrorCode>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Phase {
    Taking,
    Reading,
    Starting,
    Open,
    Closed { is_will_delayed: bool },
    Done,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Pending {
    operation: Operation,
    version: u32,
    is_sent: bool,
    /// An attempt has had an unknown outcome, so the operation has to be repeated until its result is known.
    is_in_doubt: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Claim {
    /// A random number.
    id: u64,
    phase: Phase,
    /// The connection wants a new session.
    is_clean: bool,
    /// How many more times a connected owner is evicted before the record is taken from it.
    evictions_left: u8,
    /// The id of the claim that it has evicted.
    evicted: Option<u64>,
    /// One of its writes was stored.
    is_owner: bool,
    /// The owner whose record is being taken, if its node is a member of the cluster.
    former: Option<Box<Owner>>,
    /// Set if the session existed: whether its state was exact.
    resumed: Option<bool>,
    /// The tag of the stored record, and what the record should be.
    tag: Option<Tag>,
    record: Record,
    is_dirty: bool,
    /// The version of `record.state`, and the stored state while that is older.
    version: u32,
    stored_state: Option<Vec<u8>>,
    pending: Option<Box<Pending>>,
}

impl Claim {
    /// The claim of a new connection. It first assumes that there is no record.
    pub(super) fn new(
        id: u64,
        is_clean: bool,
        expiry_s: u32,
        will: Option<Box<Will>>,
        evictions_left: u8,
    ) -> Self {
        let record = Record { is_connected: true, first_claim: id, expiry_s, will, ..Record::default() };
        Self {
            id,
            phase: Phase::Taking,
            is_clean,
            evictions_left,
            evicted: None,
            is_owner: false,
            former: None,
            resumed: None,
            tag: None,
            record,
            is_dirty: true,
            version: 0,
            stored_state: None,
            pending: None,
        }
    }

    /// The claim that closes the session of a node that has left the cluster.
    pub(super) fn adopt(id: u64, tag: Tag, record: Record, is_will_delayed: bool) -> Self {
        let phase = Phase::Closed { is_will_delayed };
        let record = Record { is_connected: false, ..record };
        Self { phase, tag: Some(tag), record, ..Self::new(id, false, 0, None, 0) }
    }

    pub(super) fn is_done(&self) -> bool {
        self.phase == Phase::Done
    }

    pub(super) const fn is_owner(&self) -> bool {
        self.is_owner
    }

    /// Whether it waits for another owner or repeats an operation, so that the next one should come after a pause.
    pub(super) fn is_repeating(&self) -> bool {
        self.phase == Phase::Reading || self.pending.as_ref().is_some_and(|pending| !pending.is_sent)
    }

    pub(super) const fn record(&self) -> &Record {
        &self.record
    }

    /// The next operation, unless one is in progress or nothing has to be done. The claim runs on `shard` of a member.
    pub(super) fn poll(&mut self, membership: Membership, shard: u16) -> Option<Operation> {
        if self.pending.is_none() {
            let operation = self.next_operation(Owner { membership, shard, claim: self.id })?;
            let pending = Pending { operation, version: self.version, is_sent: false, is_in_doubt: false };
            self.pending = Some(Box::new(pending));
        }
        let pending = self.pending.as_mut().filter(|pending| !pending.is_sent)?;
        pending.is_sent = true;
        Some(pending.operation.clone())
    }

    fn next_operation(&mut self, own: Owner) -> Option<Operation> {
        let record = &mut self.record;
        match self.phase {
            Phase::Done => return None,
            Phase::Reading => return Some(Operation::Read),
            Phase::Closed { is_will_delayed: false } if record.due.is_none() && record.will.is_some() => {
                record.due = record.will.take();
                self.is_dirty = true;
            }
            Phase::Taking | Phase::Starting | Phase::Open | Phase::Closed { .. } => {}
        }
        if !std::mem::take(&mut self.is_dirty) {
            return record.due.clone().map(Operation::Publish);
        }
        record.owner = (record.is_connected || record.will.is_some() || record.due.is_some()).then_some(own);
        // With the highest bit, the value can't be taken for the progress of a group.
        let tag = Tag::new(mix(self.id ^ self.tag.map_or(0, Tag::get)) | 1 << 63);
        let record =
            tag.filter(|_| record.owner.is_some() || record.expiry_s > 0).map(|tag| (tag, record.clone()));
        Some(Operation::Write { expected: self.tag, record })
    }

    /// Handles the result of [`Operation::Read`]. It may be outdated. `has_ended` tells whether a node has left the cluster.
    pub(super) fn handle_read(
        &mut self,
        found: Option<(Tag, Record)>,
        has_ended: impl Fn(Membership) -> bool,
        events: &mut Vec<Event>,
    ) {
        self.pending = None;
        if self.is_done() {
            return;
        }
        let (tag, found) = found.map_or_else(Default::default, |(tag, record)| (Some(tag), record));
        let former = found.owner.filter(|owner| !has_ended(owner.membership));
        let connected = former.filter(|_| found.is_connected);
        // Another connection has won the race for the session. If each loser evicted the winner in turn, none might be left.
        if connected.zip(self.evicted).is_some_and(|(owner, evicted)| owner.claim != evicted) {
            self.phase = Phase::Done;
            return events.push(Event::News(News::TakenOver));
        }
        if let Some(former) = connected.filter(|_| self.evictions_left > 0) {
            self.evictions_left -= 1;
            self.evicted = Some(former.claim);
            return events.push(Event::Evict(former));
        }
        // The will is cancelled if the client returns within its delay, or after its node has failed or disconnected it.
        let is_due = |will: &Will| {
            if will.delay_s > 0 { self.is_clean } else { found.is_connected && former.is_some() }
        };
        self.record.due = found.due.or(found.will.filter(|will| is_due(will)));
        // A record without a state comes from a client that may have missed its CONNACK, and so may not know that an older one is lost.
        self.resumed =
            (!self.is_clean && found.expiry_s > 0 && !found.state.is_empty()).then_some(found.is_exact);
        if self.resumed.is_some() {
            self.record.first_claim = found.first_claim;
            self.record.resumes = found.resumes + 1;
            self.record.state = found.state;
        } else {
            self.record.first_claim = self.id;
            self.record.resumes = 0;
            self.record.state = Vec::new();
        }
        self.tag = tag;
        self.former = former.map(Box::new);
        self.phase = Phase::Taking;
        self.is_dirty = true;
    }

    /// No result has come for [`Operation::Read`].
    pub(super) fn handle_read_timeout(&mut self) {
        self.pending = None;
    }

    /// Handles the result of a write or of a will.
    pub(super) fn handle_result(&mut self, result: Result<(), PublishRefusal>, events: &mut Vec<Event>) {
        let mut pending = self.pending.take().expect("an operation is in progress");
        let Err(PublishRefusal { code, outcome }) = result else {
            return self.handle_stored(*pending, events);
        };
        pending.is_in_doubt |= outcome == Outcome::Unknown;
        let is_closed = matches!(self.phase, Phase::Closed { .. });
        let is_full = is_lack_of_capacity(code) && !pending.is_in_doubt;
        // A will waits for space on the disk, unless it holds up a new connection.
        let may_wait = is_closed && code == ErrorCode::DiskFull;
        if matches!(pending.operation, Operation::Publish(_)) && is_full && !may_wait {
            self.handle_stored(*pending, events);
        } else if code == ErrorCode::ValueChanged && self.phase == Phase::Taking && !pending.is_in_doubt {
            // With a doubt, the claim may have been stored and replaced already, and its successor may have published its will.
            self.phase = Phase::Reading;
        } else if code == ErrorCode::ValueChanged {
            events.push(Event::News(if self.is_owner { News::Lost } else { News::TakenOver }));
            self.phase = Phase::Done;
        } else if is_closed && !self.is_owner && !pending.is_in_doubt {
            self.phase = Phase::Done;
        } else if is_full && !is_closed {
            self.phase = if self.is_owner { self.phase } else { Phase::Done };
            events.push(Event::News(News::Refused(code)));
        } else if let Some(state) = self.stored_state.take_if(|_| is_full) {
            // The stored state takes no more space than it has now. The client resumes from it as after a crash.
            self.record.state = state;
            self.record.is_exact = false;
            self.is_dirty = true;
        } else {
            pending.is_sent = false;
            self.pending = Some(pending);
        }
    }

    fn handle_stored(&mut self, pending: Pending, events: &mut Vec<Event>) {
        let Operation::Write { record, .. } = pending.operation else {
            self.record.due = None;
            self.is_dirty = true;
            return;
        };
        events.extend(self.former.take().map(|former| Event::Evict(*former)));
        let Some((tag, record)) = record.filter(|(_, record)| record.owner.is_some()) else {
            self.phase = Phase::Done;
            return;
        };
        let is_started = record.due.is_none() || mutations::on(Mutation::DueWillNotAwaited);
        self.tag = Some(tag);
        self.is_owner = true;
        self.stored_state = (record.state != self.record.state).then_some(record.state);
        match self.phase {
            Phase::Taking | Phase::Starting if is_started => {
                self.phase = Phase::Open;
                let resumed = self.resumed.map(|is_exact| (self.record.state.clone(), is_exact));
                let Record { first_claim, resumes, .. } = record;
                events.push(Event::News(News::Claimed { first_claim, resumes, resumed }));
            }
            Phase::Taking => self.phase = Phase::Starting,
            Phase::Open => events.push(Event::News(News::Saved(pending.version))),
            Phase::Reading | Phase::Starting | Phase::Closed { .. } | Phase::Done => {}
        }
    }

    pub(super) fn save(&mut self, version: u32, state: Vec<u8>) {
        let before = std::mem::replace(&mut self.record.state, state);
        self.stored_state.get_or_insert(before);
        self.version = version;
        self.is_dirty = true;
    }

    /// Writes the record again, which shows whether this claim still owns it, and stores the present membership of its node.
    pub(super) const fn verify(&mut self) {
        self.is_dirty |= self.is_owner;
    }

    /// Another claim wants the session, or has taken it.
    pub(super) fn handle_eviction(&mut self, events: &mut Vec<Event>) {
        if self.phase == Phase::Open { events.push(Event::News(News::TakenOver)) } else { self.verify() }
    }

    /// The connection has ended. `state` is `None` if the protocol has never used the session.
    pub(super) fn close(
        &mut self,
        state: Option<Vec<u8>>,
        expiry_s: u32,
        has_will: bool,
        is_will_delayed: bool,
    ) {
        let may_be_stored =
            self.pending.as_ref().is_some_and(|pending| pending.is_sent || pending.is_in_doubt);
        if matches!(self.phase, Phase::Reading | Phase::Done) || !(self.is_owner || may_be_stored) {
            self.phase = Phase::Done;
            return;
        }
        self.record.is_exact = state.is_some() || self.resumed != Some(false);
        if let Some(state) = state {
            self.save(self.version, state);
        }
        self.record.will.take_if(|_| !has_will);
        self.record.is_connected = false;
        self.record.expiry_s = expiry_s;
        self.phase = Phase::Closed { is_will_delayed };
        self.is_dirty = true;
    }

    /// The client has not returned in time.
    pub(super) const fn end_will_delay(&mut self) {
        if let Phase::Closed { is_will_delayed } = &mut self.phase {
            *is_will_delayed = false;
        }
    }
}

/// Whether a publish would be refused again if it were repeated soon.
pub(super) const fn is_lack_of_capacity(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::ValuesFull | ErrorCode::DiskFull | ErrorCode::DiskTopicsMax | ErrorCode::BodyTooLong
    )
}
