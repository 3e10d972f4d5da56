//! [`Ownership`]: what a connection knows about the owned value of its session, and when it saves its state
//! there.

use super::client_ids::TRANSIENT_BYTES;
use super::connection::Producer;
use super::store::{Ending, SESSION_BYTES};
use foldhash::fast::FixedState;
use multibeam_broker::log::patch;
use multibeam_broker::records::{ClaimId, Urgency};
use multibeam_model::Time;
use multibeam_wire::mqtt::Packet;
use std::hash::BuildHasher;
use std::time::Duration;

/// For this long after a CONNACK, the node may still be reading pings that the client has sent while it
/// waited for that.
const BACKLOG_MAX: Duration = Duration::from_millis(500);

/// Cursors that have moved are saved after this time. If the node fails, the messages since the last save are
/// delivered again.
pub const SESSION_SAVE_DELAY: Duration = Duration::from_secs(5);

/// The version to wait for if no save is needed. Real saves are numbered from 1.
pub(super) const NO_SAVE: u32 = 0;

/// Each save has a version, by which a packet names the save it needs. Unless a packet requires it, a save is
/// delayed by [`SESSION_SAVE_DELAY`].
#[derive(Debug, Default)]
pub(super) struct Ownership {
    /// `None` for a session without an owned value, in which nothing waits for a save.
    owned: Option<Box<Owned>>,
}

/// A save of the session that has to begin now.
#[derive(Clone, Copy)]
pub(super) struct Save {
    pub(super) claim: ClaimId,
    pub(super) version: u32,
    /// Whether a packet waits for it.
    pub(super) urgency: Urgency,
    /// It is false if the cursors have only passed messages that nobody acknowledges.
    pub(super) needs_sync: bool,
}

#[derive(Debug)]
struct Owned {
    /// `None` once the connection has ended.
    claim: Option<ClaimId>,
    /// The id of the claim that created the session.
    first_claim: u64,
    /// How many times the session was resumed.
    resumes: u64,
    /// For how many seconds the session outlives the connection.
    expiry_s: u32,
    /// The memory of the will and of the name in the owned value.
    heap_bytes: usize,
    /// The [`topic_hash`] of the will, which saves most publishes from looking the will up.
    will_topic: Option<u16>,
    /// Whether the will, if there is one, is published when the connection ends.
    keeps_will: bool,
    /// The session had an expiry when the client connected. Without this, nothing is saved.
    is_persistent: bool,
    /// The state of the connection may differ from that in the owned value.
    is_used: bool,
    /// Pings before this time may have been sent before the CONNACK.
    confirms_from: Time,
    /// The save with which a new session becomes present.
    present_from: u32,
    /// A packet waits for a save that has not begun.
    is_required: bool,
    /// See [`Save::needs_sync`].
    needs_sync: bool,
    /// The required save is counted against the rate of the user, and begins at `due_at`.
    is_scheduled: bool,
    /// The version of the last save that has begun.
    begun: u32,
    /// The version of the last save that is stored.
    saved: u32,
    /// When the next save begins.
    due_at: Option<Time>,
    /// The save that deliveries wait for, because too many packet ids were used since the last one.
    for_ids: Option<u32>,
}

fn topic_hash(topic: &str) -> u16 {
    FixedState::with_seed(0).hash_one(topic) as u16
}

impl Ownership {
    pub(super) fn new(claim: ClaimId, expiry_s: u32, heap_bytes: usize, will_topic: Option<&str>) -> Self {
        let owned = Owned {
            claim: Some(claim),
            first_claim: 0,
            resumes: 0,
            expiry_s,
            heap_bytes,
            will_topic: will_topic.map(topic_hash),
            keeps_will: true,
            is_persistent: expiry_s > 0,
            is_used: false,
            confirms_from: Time(0),
            present_from: NO_SAVE,
            is_required: false,
            needs_sync: false,
            is_scheduled: false,
            begun: NO_SAVE,
            saved: NO_SAVE,
            due_at: None,
            for_ids: None,
        };
        Self { owned: Some(Box::new(owned)) }
    }

    /// Reads a field, which is false, 0 or `None` for a session without an owned value.
    fn read<T: Default>(&self, field: impl FnOnce(&Owned) -> T) -> T {
        self.owned.as_deref().map(field).unwrap_or_default()
    }

    /// Does nothing for a session without an owned value.
    fn change<T: Default>(&mut self, change: impl FnOnce(&mut Owned) -> T) -> T {
        self.owned.as_deref_mut().map(change).unwrap_or_default()
    }

    pub(super) fn is_persistent(&self) -> bool {
        self.read(|owned| owned.is_persistent)
    }

    pub(super) fn expiry_s(&self) -> u32 {
        self.read(|owned| owned.expiry_s)
    }

    pub(super) fn claim(&self) -> Option<ClaimId> {
        self.read(|owned| owned.claim)
    }

    /// False if the connection certainly has no will for this topic.
    pub(super) fn may_have_will_for(&self, topic: &str) -> bool {
        self.read(|owned| owned.will_topic).is_some_and(|hash| hash == topic_hash(topic))
    }

    pub(super) fn first_claim(&self) -> u64 {
        self.read(|owned| owned.first_claim)
    }

    /// The memory of the ownership, here and in the shard's tables of sessions.
    pub(super) fn bytes(&self) -> usize {
        self.owned.as_ref().map_or(TRANSIENT_BYTES, |owned| {
            size_of::<Owned>() + SESSION_BYTES + owned.heap_bytes + patch::base_bytes(owned.heap_bytes)
        })
    }

    pub(super) fn handle_claimed(&mut self, first_claim: u64, resumes: u64) {
        self.change(|owned| {
            owned.first_claim = first_claim;
            owned.resumes = resumes;
        });
    }

    /// The producer of the publishes, if the session has an owned value.
    pub(super) fn producer(&self) -> Option<Producer> {
        let owned = self.owned.as_deref()?;
        Some(Producer::of_session(owned.first_claim, owned.resumes))
    }

    /// The save that answers wait for, so that a client that has got one finds its session present after a
    /// failure.
    pub(super) fn present_from(&self) -> u32 {
        self.read(|owned| owned.present_from)
    }

    /// Takes what the client has said in its DISCONNECT.
    pub(super) fn handle_disconnect(&mut self, expiry_s: u32, keeps_will: bool) {
        self.change(|owned| {
            owned.expiry_s = expiry_s;
            owned.keeps_will = keeps_will;
        });
    }

    /// From now on, the state is saved when the connection ends.
    pub(super) fn note_use(&mut self) {
        self.change(|owned| owned.is_used = true);
    }

    /// The CONNACK of a new session is about to be sent.
    pub(super) fn handle_acknowledged(&mut self, now: Time) {
        self.change(|owned| owned.confirms_from = now + BACKLOG_MAX);
    }

    /// The client has sent a packet after its CONNACK. Only then does a new session get a state, and so count
    /// as present. A client that has missed its CONNACK would otherwise never learn that an earlier session
    /// is lost.
    pub(super) fn handle_packet(&mut self, packet: &Packet<'_>, now: Time) {
        let is_ping = matches!(packet, Packet::PingReq);
        // A client also pings while it waits for its CONNACK, so an early ping proves nothing.
        let is_first_use = self.read(|owned| !owned.is_used && (!is_ping || now >= owned.confirms_from));
        if !is_first_use {
            return;
        }
        self.note_use();
        // These end with a save of their own, which their answer and all later ones wait for.
        let saves_itself = matches!(packet, Packet::Subscribe { .. } | Packet::Unsubscribe { .. });
        if saves_itself {
            self.note_change(now);
        } else {
            let version = self.require_save();
            self.change(|owned| owned.present_from = version);
        }
    }

    /// The state has changed in a way that nothing waits for. A save that is due already is not postponed.
    pub(super) fn note_change(&mut self, now: Time) {
        self.change(|owned| owned.needs_sync = true);
        self.note_progress(now);
    }

    /// As [`Ownership::note_change`], for a cursor that has passed no message with an acknowledgement.
    pub(super) fn note_progress(&mut self, now: Time) {
        self.change(|owned| {
            if owned.is_persistent && owned.due_at.is_none() {
                owned.due_at = Some(now + SESSION_SAVE_DELAY);
            }
        });
    }

    /// When the next save has to begin, if it is delayed.
    pub(super) fn save_due_at(&self) -> Option<Time> {
        self.read(|owned| owned.due_at)
    }

    /// The version up to which all saves are done.
    pub(super) fn saved(&self) -> u32 {
        self.read(|owned| owned.saved)
    }

    /// Asks for a save of the present state at once, and returns its version. That is [`NO_SAVE`] unless the
    /// session is persistent.
    pub(super) fn require_save(&mut self) -> u32 {
        self.change(|owned| owned.is_required = owned.is_persistent);
        self.required()
    }

    /// Returns the save that the answer to a request has to wait for, if that request has changed nothing. It
    /// asks for a new save only if this connection has had none, because a new session is not present until
    /// then, and a resumed one may have lost subscriptions.
    pub(super) fn require_first_save(&mut self) -> u32 {
        match self.required() {
            NO_SAVE => self.require_save(),
            version => version,
        }
    }

    /// The version that has all changes for which a save was required.
    pub(super) fn required(&self) -> u32 {
        self.read(|owned| owned.begun + u32::from(owned.is_required))
    }

    /// Asks for the save that allows further packet ids.
    pub(super) fn require_save_for_ids(&mut self) {
        // Deliveries ask again each time that they are refused, and one save is enough.
        if self.read(|owned| owned.for_ids).is_none() {
            let version = self.require_save();
            self.change(|owned| owned.for_ids = Some(version));
        }
    }

    /// The save that has to begin now, which counts as begun from then on. `schedule` tells when a required
    /// save may begin. It is called once for each, because it uses up the rate of the user.
    pub(super) fn poll_save(&mut self, now: Time, schedule: impl FnOnce() -> Time) -> Option<Save> {
        let owned = self.owned.as_deref_mut()?;
        let claim = owned.claim?;
        if owned.is_required && !owned.is_scheduled {
            owned.is_scheduled = true;
            owned.due_at = Some(schedule());
        }
        owned.due_at.take_if(|at| *at <= now)?;
        owned.begun += 1;
        owned.is_scheduled = false;
        owned.is_used = true;
        let urgency =
            if std::mem::take(&mut owned.is_required) { Urgency::Urgent } else { Urgency::Background };
        let needs_sync = std::mem::take(&mut owned.needs_sync) || urgency == Urgency::Urgent;
        Some(Save { claim, version: owned.begun, urgency, needs_sync })
    }

    /// The saves up to `version` are stored. Returns whether they include the one that deliveries wait for
    /// because they have run out of packet ids.
    pub(super) fn handle_saved(&mut self, version: u32) -> bool {
        self.change(|owned| {
            owned.saved = version;
            owned.for_ids.take_if(|awaited| *awaited <= version).is_some()
        })
    }

    /// Ends all saves. The first time, it returns how the session goes on without the connection. A will is
    /// delayed by at least `will_after`.
    ///
    /// `state` encodes the session, and is only called if the owned value needs it. The result is `None` for
    /// a session without an owned value, and for each later call.
    pub(super) fn end(
        &mut self,
        state: impl FnOnce() -> Vec<u8>,
        will_after: Duration,
    ) -> Option<(ClaimId, Ending)> {
        let owned = self.owned.as_deref_mut()?;
        owned.due_at = None;
        let claim = owned.claim.take()?;
        let expiry_s = owned.expiry_s;
        // The final write includes a required save that has not begun. An unused session keeps the state that
        // its owned value has.
        let has_changed = owned.is_used || owned.is_required;
        let state = has_changed.then(|| if expiry_s > 0 { state() } else { Vec::new() });
        Some((claim, Ending { state, expiry_s, will_after: owned.keeps_will.then_some(will_after) }))
    }
}
