//! [`StoredSession`]: what a claim on the owned value of a session does with it.
//!
//! A will is a due message of the owned value. All its copies have the same producer, so it is stored once,
//! and never after a message of the next connection.

use super::record::{SessionKey, SessionRecord, Will};
use super::{Ending, Request, WILL_GRACE};
use crate::protocols::mqtt::session_event::Resumed;
use multibeam_broker::records::{Holder, Owner, Record};
use multibeam_broker::services::orphans::Rules;
use multibeam_broker::services::topics::Message;
use multibeam_broker::stats::Stat;
use multibeam_broker::turn::Turn;
use multibeam_model::class::SESSION_SUFFIX;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::ProducerId;
use smol_str::SmolStr;
use std::time::Duration;

#[derive(Clone, Debug, Hash)]
pub(super) struct StoredSession {
    pub(super) key: SessionKey,
    /// The id of its claim, or `None` if it was adopted.
    claim: Option<u64>,
    /// `None` once the connection has ended.
    pub(super) connection: Option<ConnectionId>,
    /// The connection wants a new session.
    is_clean: bool,
    /// Set if the session existed: whether its state was exact.
    resumed: Option<bool>,
    /// What the owned value should contain.
    record: SessionRecord,
    /// The stored state while that is older than the one in `record`.
    stored_state: Option<Vec<u8>>,
    /// The state of the session that this one replaces, until the connection is told of it.
    pub(super) discarded: Box<[u8]>,
    /// The expiry of the session is counted from this time.
    closed_at: Time,
    /// Until when the client may return without its will being published.
    pub(super) will_at: Option<Time>,
}

impl StoredSession {
    pub(super) fn new(claim: u64, connection: ConnectionId, request: Request) -> Self {
        let Request { key, name, is_clean, expiry_s, will } = request;
        Self {
            key,
            claim: Some(claim),
            connection: Some(connection),
            is_clean,
            resumed: None,
            record: SessionRecord { name, first_claim: claim, expiry_s, will, ..SessionRecord::default() },
            stored_state: None,
            discarded: Box::default(),
            closed_at: Time::default(),
            will_at: None,
        }
    }

    /// The state of an earlier connection. `None` for a new session.
    pub(super) fn resumed(&self) -> Option<Resumed> {
        self.resumed.map(|is_exact| Resumed { state: self.record.state.clone(), is_exact })
    }

    pub(super) fn set_state(&mut self, state: Vec<u8>) {
        let before = std::mem::replace(&mut self.record.state, state);
        // The first state that is replaced is the stored one, which `shrink` may have to go back to.
        self.stored_state.get_or_insert(before);
    }

    /// The connection has ended.
    ///
    /// This sets the final content of the owned value. The will is discarded, or is delayed by its own delay
    /// or by `will_after`, whichever is longer.
    pub(super) fn close(&mut self, ending: Ending, now: Time) {
        let Ending { state, expiry_s, will_after } = ending;
        // Without a final state the owned value keeps the one that was resumed, which is no more exact than
        // it was then.
        self.record.is_exact = state.is_some() || self.resumed != Some(false);
        if let Some(state) = state {
            self.set_state(state);
        }
        self.record.expiry_s = expiry_s;
        self.closed_at = now;
        match (&mut self.record.will, will_after) {
            (Some(will), Some(least)) => {
                will.is_client_expected = !least.is_zero();
                let delay = least.max(Duration::from_secs(will.delay_s.min(expiry_s).into()));
                self.will_at = (!delay.is_zero()).then(|| now + delay);
            }
            (Some(_) | None, _) => self.record.will = None,
        }
    }
}

impl Holder for StoredSession {
    type Content = SessionRecord;

    const NAME: &'static str = "mqtt";

    const EVICTS_WHILE_WAITING: bool = true;

    const PAUSE_MAX: Duration = Duration::from_secs(1);

    const WRITES: Option<Stat> = Some(Stat::MqttSessionWrites);

    const ORPHANS: Option<Rules> = Some(Rules {
        prefix: "$.",
        owner_of: |value| {
            if !value.topic().ends_with(SESSION_SUFFIX) {
                return None;
            }
            Owner::of_record(value.body()).map(|owner| owner.membership)
        },
        delay: WILL_GRACE,
        // After a restart, the last writes become values only once their partition has a leader.
        unused_pause_max: Duration::from_secs(8),
    });

    fn topic(&self) -> SmolStr {
        self.key.topic()
    }

    fn content(&self) -> &SessionRecord {
        &self.record
    }

    /// A value without an owner expires by itself.
    fn ttl(&self, record: &Record<SessionRecord>, turn: &Turn) -> Option<Duration> {
        let ends_at = self.closed_at + Duration::from_secs(record.content.expiry_s.into());
        record.owner.is_none().then(|| ends_at.since(turn.now))
    }

    /// Resumes the session in the owned value that this claim has `found`, or discards it, and decides
    /// whether its will has to be published. `is_in_use` means that its connection has not ended. It may be
    /// called again with a newer owned value.
    fn inherit(&mut self, found: SessionRecord, is_in_use: bool) {
        // The will is cancelled if the client returns within its delay, or after its node has failed or
        // disconnected it. A clean connect ends the former session, and with it the delay. A will without a
        // delay is due if this claim breaks a connection that is still in use.
        let is_due = |will: &Will| if will.delay_s > 0 { self.is_clean } else { is_in_use };
        self.record.due = found.due.or(found.will.filter(|will| is_due(will)));
        // An owned value without a state comes from a client that may have missed its CONNACK, and so may not
        // know that an older one is lost.
        let is_resumed = !self.is_clean && found.expiry_s > 0 && !found.state.is_empty();
        self.resumed = is_resumed.then_some(found.is_exact);
        if is_resumed {
            self.record.first_claim = found.first_claim;
            self.record.resumes = found.resumes + 1;
            self.record.state = found.state;
            self.discarded = Box::default();
        } else {
            self.record.first_claim = self.claim.expect("an adopted session never reads its record");
            self.record.resumes = 0;
            self.record.state = Vec::new();
            self.discarded = found.state.into();
        }
    }

    /// The session with which this shard closes an owned value whose node has left the cluster. `None` if the
    /// topic has no valid key.
    fn adopt(topic: &str, mut record: SessionRecord, now: Time) -> Option<Self> {
        // The node has failed, and not the client, which may be connected elsewhere under another id by now.
        if let Some(will) = &mut record.will {
            will.is_client_expected = true;
        }
        // The orphan was spared for the time of grace already.
        let delay = record.will.as_ref().map(|will| Duration::from_secs(will.delay_s.into()));
        let will_at = delay.and_then(|delay| delay.checked_sub(WILL_GRACE)).map(|rest| now + rest);
        Some(Self {
            key: SessionKey::of_topic(topic)?,
            claim: None,
            connection: None,
            is_clean: false,
            resumed: None,
            record,
            stored_state: None,
            discarded: Box::default(),
            closed_at: now,
            will_at,
        })
    }

    fn handle_stored(&mut self, stored: SessionRecord) {
        self.stored_state = (stored.state != self.record.state).then_some(stored.state);
    }

    /// There is no capacity for the final state, so it goes back to the stored one, which takes no more space
    /// than it has now. The client resumes from that as after a crash. Returns false if the state is the
    /// stored one already.
    fn shrink(&mut self) -> bool {
        let Some(state) = self.stored_state.take() else { return false };
        self.record.state = state;
        self.record.is_exact = false;
        true
    }

    /// Makes the will of a closed session due once its delay is over. Returns whether it has done so, so that
    /// the owned value has to be written before the will is published.
    fn mark_due_message(&mut self) -> bool {
        // The owned value lists one due message at a time, and a will that is inherited from a former
        // connection comes first.
        let is_due = self.will_at.is_none() && self.record.due.is_none() && self.record.will.is_some();
        if is_due {
            self.record.due = self.record.will.take();
        }
        is_due
    }

    /// The will that is due. `None` if it has to be dropped.
    fn due_message(&self, turn: &mut Turn) -> Option<Message> {
        // The client may have lost its right since it has set the will.
        let will = self.record.due.as_ref().filter(|will| will.is_allowed(turn))?;
        let mut message = will.to_message();
        if mutations::on(Mutation::WillNotDeduplicated) {
            message.producer = Some(ProducerId(turn.random.next_u64().into()));
        }
        Some(message)
    }

    fn remove_due_message(&mut self) {
        self.record.due = None;
    }
}
