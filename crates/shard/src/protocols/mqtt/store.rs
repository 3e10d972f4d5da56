//! [`SessionStore`]: the stored sessions that this shard owns. `docs/internals/architecture.md` explains the
//! design.
//!
//! A session is stored in an owned value, the last value of `$.KEY.session`, where `KEY` is a hash of the
//! subject and the client id. [`Records`] decides which connection owns it. This module adds the delay of
//! wills, and tells the connections what has happened.

mod holder;
mod listed;
mod record;
#[cfg(test)]
mod tests;

pub(crate) use listed::{list_session, session_cursors};
pub use record::session_topic;
pub(super) use record::{SessionKey, Will};

use super::ownership::Save;
use super::session_event::SessionEvent;
use holder::StoredSession;
use multibeam_broker::interface::KeptCharge;
use multibeam_broker::records::{self, ClaimId, Holder, Payer, Records, Urgency};
use multibeam_broker::services::ServiceContext;
use multibeam_broker::services::topics::ServiceTopics;
use multibeam_broker::stats::Stat;
use multibeam_broker::turn::wake::Wake;
use multibeam_broker::turn::{Turn, work};
use multibeam_model::budget::Budget;
use multibeam_model::routes::Routes;
use multibeam_model::{ConnectionId, Time};
use smol_str::SmolStr;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tracing::debug;

/// A client whose node has failed, or has sent it away, has this long to connect again before its will is
/// published.
pub(super) const WILL_GRACE: Duration = Duration::from_secs(10);

/// Memory of a session on its shard, without its will and its state.
pub(super) const SESSION_BYTES: usize = Records::<StoredSession>::CLAIM_BYTES;

/// Claims that have not got their owned value yet. Their connections may have gone, so nothing else limits
/// them while a partition is offline.
const TAKING: Budget = Budget::lasting(16 * 1024);

/// A connected owner is evicted this often before its owned value is taken, which takes about one second.
const PATIENCE: u8 = 8;

/// What a new connection asks for.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) key: SessionKey,
    /// See [`multibeam_broker::commands::sessions::StoredSessionRow::name`].
    pub(super) name: SmolStr,
    pub(super) is_clean: bool,
    pub(super) expiry_s: u32,
    pub(super) will: Option<Box<Will>>,
}

/// How a connection has ended.
#[derive(Debug)]
pub(super) struct Ending {
    /// `None` if the protocol has never used the session.
    pub(super) state: Option<Vec<u8>>,
    pub(super) expiry_s: u32,
    /// The least delay of the will, or `None` if the will is discarded.
    pub(super) will_after: Option<Duration>,
}

/// See the module's documentation. A session may have ended without its connection knowing it yet.
#[derive(Debug)]
pub(super) struct SessionStore {
    records: Records<StoredSession>,
    /// The times at which the delays of wills end.
    delayed_wills: BTreeSet<(Time, ClaimId)>,
    /// The charges for the sessions whose connections have ended, and those that have to be released.
    charges: BTreeMap<ClaimId, KeptCharge>,
    ended_charges: Vec<KeptCharge>,
    session_events: VecDeque<(ConnectionId, SessionEvent)>,
}

impl SessionStore {
    pub(super) fn new(topics: &mut ServiceTopics) -> Self {
        Self {
            records: Records::new(topics),
            delayed_wills: BTreeSet::new(),
            charges: BTreeMap::new(),
            ended_charges: Vec::new(),
            session_events: VecDeque::new(),
        }
    }

    /// Begins to make a connection the owner of a session. It later gets [`SessionEvent::Claimed`] or
    /// [`SessionEvent::Refused`]. Returns `None` if its user has too many claims in progress.
    pub(super) fn claim(
        &mut self,
        connection: ConnectionId,
        payer: Payer,
        request: Request,
        turn: &mut Turn,
    ) -> Option<ClaimId> {
        if !TAKING.admits(self.records.taking(payer.user).with(1)) {
            return None;
        }
        let holder = |id: ClaimId| StoredSession::new(id.number(), connection, request);
        Some(self.records.claim(holder, payer, PATIENCE, turn))
    }

    pub(super) fn key_of(&self, id: ClaimId) -> Option<SessionKey> {
        self.records.holder(id).map(|session| session.key)
    }

    /// The will of a session, unless it is due.
    pub(super) fn will_of(&self, id: ClaimId) -> Option<&Will> {
        self.records.holder(id)?.content().will.as_deref()
    }

    /// The state that a claim has found, if it resumes a session.
    pub(super) fn resumed_state(&self, id: ClaimId) -> Option<Vec<u8>> {
        self.records.holder(id)?.resumed().map(|resumed| resumed.state)
    }

    /// Stores the state of a session, and later reports [`SessionEvent::Saved`] with its version or a higher
    /// one.
    pub(super) fn save(&mut self, Save { claim, version, urgency, needs_sync }: Save, state: Vec<u8>) {
        let change = |session: &mut StoredSession| session.set_state(state);
        if needs_sync {
            self.records.save(claim, version, urgency, change);
        } else {
            self.records.save_unsynced(claim, version, urgency, change);
        }
    }

    /// The connection of a session has ended. It gets no further events. `charge` is called if the session
    /// goes on.
    ///
    /// The owned value is released with the final state in `ending`, and the will is published after its
    /// delay. `charge` makes the user pay for the session until then, see
    /// [`SessionStore::poll_ended_charge`].
    pub(super) fn close(
        &mut self,
        id: ClaimId,
        ending: Ending,
        charge: impl FnOnce() -> Option<KeptCharge>,
        now: Time,
    ) {
        // A claim that was lost or refused may be removed already, and nothing would ever release a charge
        // for it.
        if self.records.holder(id).is_some()
            && let Some(charge) = charge()
        {
            self.charges.insert(id, charge);
        }
        self.records.change_holder(id, |session| session.connection = None);
        self.records.close(id, Urgency::Background, |session| session.close(ending, now));
        self.delay_will(id);
    }

    /// The next charge of a session that is done. It has to be polled after [`SessionStore::advance`].
    pub(super) fn poll_ended_charge(&mut self) -> Option<KeptCharge> {
        self.ended_charges.pop()
    }

    /// The next event for a connection, which may have gone meanwhile.
    pub(super) fn poll_event(&mut self) -> Option<(ConnectionId, SessionEvent)> {
        self.session_events.pop_front()
    }

    pub(super) fn wake(&self, turn: &Turn) -> Wake {
        let will = Wake::at(self.delayed_wills.first().map(|(at, _)| *at));
        Wake::earliest([Wake::now_if(!self.session_events.is_empty()), will, self.records.wake(turn)])
    }

    /// The routes are about to change from `before` to `after`.
    pub(super) fn handle_routes(&mut self, before: &Routes, after: &Routes, now: Time) {
        self.records.handle_routes(before, after, now);
    }

    /// Takes the steps that are due.
    pub(super) fn advance(&mut self, context: &mut ServiceContext<'_>) {
        self.records.receive(context.topics, context.turn);
        self.end_will_delays(context.turn);
        self.records.advance(context);
        while let Some((id, session_event)) = self.records.poll_event() {
            self.handle_event(id, session_event, context.turn);
        }
    }

    pub(super) fn invariants(&self) {
        self.records.invariants();
    }

    /// Starts the timer for the will of a closed session, if that has a delay.
    fn delay_will(&mut self, id: ClaimId) {
        if let Some(at) = self.records.holder(id).and_then(|session| session.will_at) {
            debug!(claim = ?id, until = ?at, "delaying an mqtt will");
            self.delayed_wills.insert((at, id));
        }
    }

    fn end_will_delays(&mut self, turn: &mut Turn) {
        let work_max = turn.end_of_share();
        while let Some(&(at, id)) = self.delayed_wills.first().filter(|(at, _)| *at <= turn.now) {
            self.delayed_wills.remove(&(at, id));
            // The change queues the claim, which then marks the will as due.
            self.records.change_holder(id, |session| session.will_at = None);
            turn.work += work::SUBSCRIPTION;
            if turn.work >= work_max {
                break;
            }
        }
    }

    /// Passes the state of the session that a clean connect has replaced to its connection, which deletes the
    /// holds of that state.
    fn report_discarded(&mut self, id: ClaimId) {
        if self.records.holder(id).is_none_or(|session| session.discarded.is_empty()) {
            return;
        }
        self.records.change_holder(id, |session| {
            let state = std::mem::take(&mut session.discarded).into();
            self.session_events
                .extend(session.connection.map(|connection| (connection, SessionEvent::Discarded(state))));
        });
    }

    /// Translates an event of a claim for its connection, if that has not ended.
    fn handle_event(&mut self, id: ClaimId, claim_event: records::ClaimEvent, turn: &mut Turn) {
        if matches!(claim_event, records::ClaimEvent::Opened(_)) {
            self.report_discarded(id);
        }
        let session = self.records.holder(id).expect("a claim with an event exists");
        let session_event = match claim_event {
            records::ClaimEvent::Opened(_) => SessionEvent::Claimed {
                first_claim: session.content().first_claim,
                resumes: session.content().resumes,
                resumed: session.resumed(),
            },
            records::ClaimEvent::Saved(version) => SessionEvent::Saved(version),
            // Another connection asks for the open session, or has won the race for its owned value.
            records::ClaimEvent::Wanted | records::ClaimEvent::Outrun => SessionEvent::TakenOver,
            records::ClaimEvent::Lost => SessionEvent::Lost,
            records::ClaimEvent::Refused(code) => SessionEvent::Refused(code),
            // This shard closes the session for a node that has left the cluster, so it also times the will.
            records::ClaimEvent::Adopted => return self.delay_will(id),
            // The connection waits for `Opened` and not for the first write, and a cancelled will needs
            // nothing.
            records::ClaimEvent::Taken | records::ClaimEvent::Cancelled => return,
            // The only messages that the claim of a session publishes or drops are wills.
            records::ClaimEvent::Published => return turn.stats.add(Stat::MqttWills, 1),
            records::ClaimEvent::Dropped => return turn.stats.add(Stat::MqttWillsDropped, 1),
            records::ClaimEvent::Done => {
                self.ended_charges.extend(self.charges.remove(&id));
                if let Some(at) = self.records.remove(id).will_at {
                    self.delayed_wills.remove(&(at, id));
                }
                return;
            }
        };
        if let Some(connection) = session.connection {
            self.session_events.push_back((connection, session_event));
        }
    }
}
