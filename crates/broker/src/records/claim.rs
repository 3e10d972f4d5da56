//! [`Claim`]: one period in which a shard owns a value. It has neither clocks nor topics, so that a model can
//! explore all its interleavings.
//!
//! ```text
//!                 ┌─ the value is in use: evict its owner ──┐
//!                 ▼                                         │
//!  Taking ──► Reading ──────────────────────────────────────┘
//!    │  ▲ conflict │
//!    │  └──────────┘
//!    └─ stored ─► Starting ── no message is due ─► Open ── close ─► Closed ── released ─► Done
//! ```
//!
//! Three rules give the guarantees:
//!
//! 1. Each write is conditional on the version that the writer has last read or written. So a former owner
//!    can't write, and learns of its successor at its next attempt.
//! 2. A message is only published after a write has marked it as due. So an owner that has been replaced
//!    sends none.
//! 3. A new owner publishes a due message, and removes it from the owned value, before its claim opens.

use super::Holder;
use super::record::{Content, Owner, Record, Tag, Write};
use crate::commands::command::PublishRefusal;
use crate::services::topics::SendResult;
use multibeam_model::routes::Membership;
use multibeam_wire::{ErrorCode, Generation, Outcome};

/// A due message is given up after so many refusals for lack of topics or of memory for values, which take
/// about an hour. Its own value takes some of that capacity, so the messages of many owned values could
/// otherwise wait for each other for ever.
const REFUSALS_MAX: u16 = 3_600;

/// An operation that a claim requests. Only one is in progress at a time.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Operation<C> {
    Write(Write<C>),
    Read,
    /// Publishes the message that is due.
    Publish,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Event {
    /// Another owner has to be asked to give up the owned value.
    Evict(Owner),
    /// Another owner has to be told that it has lost the owned value.
    Replaced(Owner),
    ClaimEvent(ClaimEvent),
}

/// What the service is told about its claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ClaimEvent {
    /// The claim was begun for the owned value of a node that has left the cluster. It is closed from the
    /// start.
    Adopted,
    /// The first write of the claim is stored.
    Taken,
    /// The claim is open, and its holder has the content of the former owner. The owned value is stored in
    /// this generation of its partition.
    Opened(Generation),
    /// The change with this version is stored.
    Saved(u32),
    /// Another claim wants the owned value of this open claim, or has taken it.
    Wanted,
    /// Another claim has won the race for the owned value, or may have taken it after a write with an unknown
    /// outcome.
    Outrun,
    /// The owned value has changed. Another claim has taken it, or it was deleted or lost.
    Lost,
    /// There is no capacity for the owned value. An open claim stays open, but its last change is not stored.
    /// A new claim goes on only if an earlier attempt may have been stored.
    Refused(ErrorCode),
    /// The message that was due is stored.
    Published,
    /// The message that was due has been given up.
    Dropped,
    /// The partition has refused the message that was due, because a later message has made it obsolete.
    Cancelled,
    /// This is the last event of a claim. The service has to remove it.
    Done,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Phase {
    /// It writes itself into the owned value as the owner.
    Taking,
    /// Its write has met another owned value, which it reads until it may take it.
    Reading,
    /// It owns the value, and publishes the message that the former owner has left as due.
    Starting,
    /// The service uses the owned value.
    Open,
    /// The service has given it up. It stores the last content, publishes what is due, and releases the owned
    /// value.
    Closed,
    /// It has no further operations.
    Done,
}

/// The operation that is in progress, or waits to be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Pending<C> {
    operation: Operation<C>,
    /// The version of the last change that it includes.
    version: u32,
    /// False while it waits to be repeated.
    is_sent: bool,
    /// An attempt has had an unknown outcome, so the operation has to be repeated until its result is known.
    is_in_doubt: bool,
    /// The attempts that were refused for lack of capacity.
    refusals: u16,
}

#[derive(Clone, Debug, Hash)]
pub struct Claim<H: Holder> {
    /// A random number.
    id: u64,
    holder: H,
    phase: Phase,
    /// How many more times it waits for an owner that uses the owned value, before it takes the owned value
    /// from that owner.
    patience: u8,
    /// The id of the claim that it has waited for.
    awaited: Option<u64>,
    /// One of its writes was stored.
    is_owner: bool,
    /// The owner whose owned value is being taken, if its node is a member of the cluster.
    former: Option<Box<Owner>>,
    /// The tag of the stored value.
    tag: Option<Tag>,
    /// The stored value may differ from what it should be.
    is_dirty: bool,
    /// The version of the last change.
    version: u32,
    pending: Option<Box<Pending<H::Content>>>,
}

impl<H: Holder> Claim<H> {
    /// A new claim. It first assumes that there is no owned value.
    pub(crate) const fn new(id: u64, holder: H, patience: u8) -> Self {
        Self {
            id,
            holder,
            phase: Phase::Taking,
            patience,
            awaited: None,
            is_owner: false,
            former: None,
            tag: None,
            is_dirty: true,
            version: 0,
            pending: None,
        }
    }

    /// The claim that closes the owned value with this tag for a node that has left the cluster.
    pub(crate) fn adopt(id: u64, holder: H, tag: Tag) -> Self {
        // It never reads the owned value, and so never waits for its owner.
        let patience = 0;
        let mut claim = Self::new(id, holder, patience);
        claim.phase = Phase::Closed;
        claim.tag = Some(tag);
        claim
    }

    pub(crate) const fn holder(&self) -> &H {
        &self.holder
    }

    pub const fn holder_mut(&mut self) -> &mut H {
        &mut self.holder
    }

    pub(crate) fn into_holder(self) -> H {
        self.holder
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.phase == Phase::Closed
    }

    pub(crate) fn is_done(&self) -> bool {
        self.phase == Phase::Done
    }

    /// Whether it is open, and has stored all its changes.
    pub(crate) fn is_idle(&self) -> bool {
        self.phase == Phase::Open && !self.is_dirty && self.pending.is_none()
    }

    pub(crate) const fn is_owner(&self) -> bool {
        self.is_owner
    }

    /// Whether it waits for another owner or repeats an operation, so that the next one should come after a
    /// pause.
    pub(crate) fn is_repeating(&self) -> bool {
        self.phase == Phase::Reading || self.pending.as_ref().is_some_and(|pending| !pending.is_sent)
    }

    /// The next operation, unless one is in progress or nothing has to be done. The claim runs on `shard` of
    /// a member.
    ///
    /// The operation counts as in progress from then on, until its result is passed to the claim. A refused
    /// one is returned again.
    pub(crate) fn poll(&mut self, membership: Membership, shard: u16) -> Option<Operation<H::Content>> {
        // A successor may have given up the message, so a refused one is not repeated before the owned value
        // is verified.
        let is_refused = |pending: &mut Box<Pending<_>>| {
            pending.operation == Operation::Publish && !pending.is_sent && !pending.is_in_doubt
        };
        self.pending.take_if(|pending| self.is_dirty && is_refused(pending));
        if self.pending.is_none() {
            let operation = self.next_operation(Owner { membership, shard, claim: self.id })?;
            let pending =
                Pending { operation, version: self.version, is_sent: false, is_in_doubt: false, refusals: 0 };
            self.pending = Some(Box::new(pending));
        }
        let pending = self.pending.as_mut().filter(|pending| !pending.is_sent)?;
        pending.is_sent = true;
        Some(pending.operation.clone())
    }

    /// Chooses a new operation: a read while another owner is in the way, a write if the stored value may be
    /// outdated, or else the publish of a due message. `own` is this claim as the owner of a value.
    fn next_operation(&mut self, own: Owner) -> Option<Operation<H::Content>> {
        match self.phase {
            Phase::Done => return None,
            Phase::Reading => return Some(Operation::Read),
            Phase::Closed => self.is_dirty |= self.holder.mark_due_message(),
            Phase::Taking | Phase::Starting | Phase::Open => {}
        }
        let content = self.holder.content();
        // A due message is only published once the stored value is up to date, and so lists it.
        if !std::mem::take(&mut self.is_dirty) {
            return content.has_due_message().then_some(Operation::Publish);
        }
        let is_in_use = !self.is_closed();
        // A closed claim releases the owned value unless something is left to do, and deletes it unless the
        // content is to be kept.
        let owner = (is_in_use || content.needs_owner()).then_some(own);
        let record = (owner.is_some() || content.is_kept()).then(|| Record {
            tag: Tag::after(self.tag, self.id),
            owner,
            is_in_use,
            content: content.clone(),
        });
        Some(Operation::Write(Write { expected: self.tag, record }))
    }

    /// Handles the result of [`Operation::Read`]. It may be outdated. `has_ended` tells whether a node has
    /// left the cluster.
    ///
    /// `found` is `None` if there is no owned value. While another owner uses the owned value and patience is
    /// left, the claim asks for its eviction and reads again. It ends if a third claim has taken the owned
    /// value meanwhile. Otherwise its holder inherits the content, and it goes on to write itself into the
    /// owned value.
    pub(crate) fn handle_read(
        &mut self,
        found: Option<Record<H::Content>>,
        has_ended: impl Fn(Membership) -> bool,
        events: &mut Vec<Event>,
    ) {
        self.pending = None;
        // The claim was closed during the read.
        if self.is_done() {
            return;
        }
        // An owner whose node has left the cluster will not release the owned value, and one that has closed
        // its claim has no newer content. So the claim waits for neither.
        let former =
            found.as_ref().and_then(|found| found.owner).filter(|owner| !has_ended(owner.membership));
        let is_in_use = found.as_ref().is_some_and(|found| found.is_in_use);
        let active = former.filter(|_| is_in_use);
        if let Some(active) = active {
            // If each loser of a race evicted the winner in turn, none of them might be left.
            if self.awaited.is_some_and(|awaited| awaited != active.claim) {
                self.phase = Phase::Done;
                return events.push(Event::ClaimEvent(ClaimEvent::Outrun));
            }
            if self.patience > 0 {
                self.patience -= 1;
                self.awaited = Some(active.claim);
                return events.push(Event::Evict(active));
            }
        }
        // If the read was outdated, the write that expects this tag fails, and the claim reads again.
        self.tag = found.as_ref().map(|found| found.tag);
        self.holder.inherit(found.map(|found| found.content).unwrap_or_default(), active.is_some());
        self.former = former.map(Box::new);
        self.phase = Phase::Taking;
        self.is_dirty = true;
    }

    /// No result has come for [`Operation::Read`].
    pub(crate) fn handle_read_timeout(&mut self) {
        self.pending = None;
    }

    /// Handles the result of [`Operation::Write`] or [`Operation::Publish`].
    pub(crate) fn handle_result(&mut self, result: SendResult, events: &mut Vec<Event>) {
        let pending = self.pending.take().expect("an operation is in progress");
        match (result, pending.operation) {
            (Ok(generation), Operation::Write(write)) => {
                self.handle_stored(write.record, pending.version, generation, events)
            }
            (Ok(_), Operation::Publish) => self.end_message(ClaimEvent::Published, events),
            (Ok(_), Operation::Read) => unreachable!("a read is not a publish"),
            (Err(refusal), operation) => {
                self.handle_refusal(Pending { operation, ..*pending }, refusal, events)
            }
        }
    }

    /// Gives up the message that is due in place of [`Operation::Publish`].
    pub(crate) fn drop_message(&mut self, events: &mut Vec<Event>) {
        self.pending = None;
        self.end_message(ClaimEvent::Dropped, events);
    }

    /// Removes the due message from the content, which the next write stores.
    fn end_message(&mut self, claim_event: ClaimEvent, events: &mut Vec<Event>) {
        self.holder.remove_due_message();
        self.is_dirty = true;
        events.push(Event::ClaimEvent(claim_event));
    }

    /// Decides whether a refused operation is repeated, is given up, or ends the claim. An operation that is
    /// in doubt is repeated until the partition has either stored it or reported another version.
    fn handle_refusal(
        &mut self,
        mut pending: Pending<H::Content>,
        refusal: PublishRefusal,
        events: &mut Vec<Event>,
    ) {
        let code = refusal.code;
        pending.is_in_doubt |= refusal.outcome == Outcome::Unknown;
        let is_closed = self.is_closed();
        // An owner waits for a stalled disk, because it has something to lose. A new client is told at once.
        let is_stalled = code == ErrorCode::DiskStalled && !self.is_owner;
        let is_full = (is_lack_of_capacity(code) || is_stalled) && !pending.is_in_doubt;
        // A message waits until there is capacity for it, unless it holds up a new claim.
        pending.refusals = pending.refusals.saturating_add(is_full.into());
        let is_worth_waiting = code == ErrorCode::DiskFull
            || (code != ErrorCode::BodyTooLong && pending.refusals < REFUSALS_MAX);
        let may_wait = is_closed && is_worth_waiting;
        let is_publish = pending.operation == Operation::Publish;
        // `ValueChanged` means that a condition has failed. For a message, a later one has superseded it. For
        // a write, the owned value is not the version that was expected.
        if is_publish && code == ErrorCode::ValueChanged {
            self.end_message(ClaimEvent::Cancelled, events);
        } else if is_publish && is_full && !may_wait {
            self.drop_message(events);
        } else if code == ErrorCode::ValueChanged && self.phase == Phase::Taking && !pending.is_in_doubt {
            // There is an owned value, or a newer one than was read. With a doubt, the claim must not go on:
            // it may have been stored and replaced already, and its successor may have published its message.
            self.phase = Phase::Reading;
        } else if code == ErrorCode::ValueChanged {
            events.push(Event::ClaimEvent(if self.is_owner { ClaimEvent::Lost } else { ClaimEvent::Outrun }));
            self.phase = Phase::Done;
        } else if is_closed && !self.is_owner && !pending.is_in_doubt {
            // The service has given up, and nothing of this claim is stored, so there is nothing to release.
            self.phase = Phase::Done;
        } else if is_full && !is_closed {
            // An owner keeps its owned value with the former content, and a new claim has nothing to keep.
            if !self.is_owner {
                self.phase = Phase::Done;
            }
            events.push(Event::ClaimEvent(ClaimEvent::Refused(code)));
        } else if is_full && self.holder.shrink() {
            // The release must not wait for capacity, so it is tried again with less content.
            self.is_dirty = true;
        } else {
            if pending.is_in_doubt
                && let Operation::Write(write) = &mut pending.operation
            {
                // If the first attempt was stored, another claim may have taken and deleted the owned value
                // since, and a repetition must not create it again.
                write.forbid_creation();
            }
            // The claim has to learn the outcome of its write, but its client need not wait for that.
            if is_disk_fault(code) && !self.is_owner && !is_closed {
                events.push(Event::ClaimEvent(ClaimEvent::Refused(code)));
            }
            pending.is_sent = false;
            self.pending = Some(Box::new(pending));
        }
    }

    /// A write has stored this owned value, or has deleted the owned value if that is `None`.
    ///
    /// `version` is that of the last change in the write, and `generation` is that of the partition which has
    /// stored it. A former owner is told that it is replaced. The claim opens unless a message is still due,
    /// and is done if the owned value has no owner any more.
    fn handle_stored(
        &mut self,
        record: Option<Record<H::Content>>,
        version: u32,
        generation: Generation,
        events: &mut Vec<Event>,
    ) {
        if let Some(former) = self.former.take() {
            events.push(Event::Replaced(*former));
        }
        if !self.is_owner {
            events.push(Event::ClaimEvent(ClaimEvent::Taken));
        }
        let Some(record) = record.filter(|record| record.owner.is_some()) else {
            // The write has released or deleted the owned value.
            self.phase = Phase::Done;
            return;
        };
        let may_open = !record.content.has_due_message();
        self.tag = Some(record.tag);
        self.is_owner = true;
        self.holder.handle_stored(record.content);
        match self.phase {
            Phase::Taking | Phase::Starting if may_open => {
                self.phase = Phase::Open;
                events.push(Event::ClaimEvent(ClaimEvent::Opened(generation)));
            }
            Phase::Taking => self.phase = Phase::Starting,
            Phase::Open => events.push(Event::ClaimEvent(ClaimEvent::Saved(version))),
            Phase::Reading | Phase::Starting | Phase::Closed | Phase::Done => {}
        }
    }

    /// Changes the content. [`ClaimEvent::Saved`] later reports `version` or a higher one.
    pub fn save(&mut self, version: u32, change: impl FnOnce(&mut H)) {
        change(&mut self.holder);
        self.version = version;
        self.is_dirty = true;
    }

    /// Writes the owned value again, which shows whether this claim still owns it, and stores the present
    /// membership of its node. A first write that is still in progress may name an earlier membership, so it
    /// is followed by another one too.
    pub(crate) fn verify(&mut self) {
        self.is_dirty |= self.is_owner || self.is_writing();
    }

    /// Whether the operation that is in progress, or waits to be repeated, is a write.
    pub(super) fn is_writing(&self) -> bool {
        self.pending.as_ref().is_some_and(|pending| matches!(pending.operation, Operation::Write(_)))
    }

    /// Another claim wants the owned value, or has taken it.
    pub(crate) fn handle_eviction(&mut self, events: &mut Vec<Event>) {
        if self.phase == Phase::Open {
            events.push(Event::ClaimEvent(ClaimEvent::Wanted));
        } else {
            // The service does not use the owned value, and so has nothing to give up. A write shows whether
            // the owned value is taken.
            self.verify();
        }
    }

    /// Begins to release the owned value. `change` makes the last change of the content, unless the claim
    /// can't have stored anything.
    pub(crate) fn close(&mut self, change: impl FnOnce(&mut H)) {
        let may_be_stored =
            self.pending.as_ref().is_some_and(|pending| pending.is_sent || pending.is_in_doubt);
        // A claim that has never been in the owned value has nothing to release.
        if matches!(self.phase, Phase::Reading | Phase::Done) || !(self.is_owner || may_be_stored) {
            self.phase = Phase::Done;
            return;
        }
        change(&mut self.holder);
        self.phase = Phase::Closed;
        self.is_dirty = true;
    }
}

/// Whether a publish would be refused again if it were repeated soon.
pub(super) const fn is_lack_of_capacity(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::ValuesFull | ErrorCode::DiskFull | ErrorCode::BodyTooLong)
}

/// Whether the disk takes no writes until an operator has acted, or until it answers again.
pub const fn is_disk_fault(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::DiskFull | ErrorCode::DiskStalled)
}
