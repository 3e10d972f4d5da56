//! Shared subscriptions. Each is a member of an unordered consumer group, and the group ends with the last
//! session that has subscribed.
//!
//! A session has a hold on each of its groups, which is an owned value beside the progress of the group.
//! SUBSCRIBE takes these steps:
//!
//! ```text
//!  fix the start of a plain subscription ─► read the holds ─┬─ there are none: restart the group there ─┐
//!                                                           └─ otherwise ───────────────────────────────┤
//!                                   join ◄─ create the lanes that are missing ◄─ store the own hold ◄───┘
//! ```
//!
//! A member that finds no holds has fixed its start before any present member has got its SUBACK. So a
//! restart never skips a message that a member has to get. `holds` keeps the holds, and `restarts` reads them
//! and restarts the groups.
//!
//! The progress of a group without holds is deleted, see `crates/broker/src/groups/ended.rs`. That can happen
//! until the own hold is stored, which is why lanes may be missing then.

mod holds;
mod restarts;

pub(super) use holds::{HOLD_BYTES, Holds};
pub(super) use restarts::Restarts;

use super::Mqtt;
use super::connection::SetupStep;
use super::session::{Session, Subscription, is_parent, source_ids};
use super::store::SessionKey;
use multibeam_broker::groups::{GROUPS_PER_CLIENT_MAX, MemberKind, Restart, hold_topic};
use multibeam_broker::interface::Halted;
use multibeam_broker::turn::work;
use multibeam_model::ConnectionId;
use multibeam_wire::{ErrorCode, SubscriptionId};
use restarts::Pass;
use smol_str::SmolStr;
use tracing::debug;

/// The expiry in seconds with which a hold is deleted when it is released.
pub(super) const AT_ONCE: u32 = 0;

// A connection counts its holds in one byte, and a filter that ends with `/#` has two of them.
const _: () = assert!(2 * GROUPS_PER_CLIENT_MAX <= u8::MAX as usize);

pub(super) const fn member_kind(source: SubscriptionId) -> MemberKind {
    if is_parent(source) { MemberKind::SharedParent } else { MemberKind::Shared }
}

/// The topics and the ids of the holds of stored subscriptions.
pub(super) fn holds_of(key: SessionKey, subscriptions: &[Subscription]) -> Vec<(SmolStr, u128)> {
    let of_subscription = |subscription: &Subscription| {
        let Some(group) = subscription.group() else { return Vec::new() };
        let hold = key.hold_id(&subscription.filter);
        let topic_of =
            |(source, text): (SubscriptionId, String)| hold_topic(&group, &text, member_kind(source), hold);
        subscription.sources().into_iter().filter_map(topic_of).map(|topic| (topic, hold)).collect()
    };
    subscriptions.iter().flat_map(of_subscription).collect()
}

impl Mqtt<'_> {
    /// The key of the session of a connection, from which the ids of its holds are derived. A client of MQTT
    /// 3 without a client id gets a random key.
    fn session_key(&self, id: ConnectionId) -> SessionKey {
        let connection = &self.state[id.slot];
        let stored = connection.ownership.claim().and_then(|claim| self.state.store.key_of(claim));
        stored
            .or_else(|| self.state.client_ids.key_of(id.slot))
            .unwrap_or_else(|| SessionKey::of_nonce(connection.producer.nonce))
    }

    /// The indexes of the shared subscriptions that `is_wanted` accepts, each with its group.
    fn members(&self, id: ConnectionId, is_wanted: fn(&Subscription) -> bool) -> Vec<(usize, String)> {
        let subscriptions = self.state[id.slot].session.subscriptions.iter().enumerate();
        let wanted = subscriptions.filter(|(_, subscription)| is_wanted(subscription));
        wanted.filter_map(|(index, subscription)| Some((index, subscription.group()?))).collect()
    }

    /// Restarts the groups of the new shared subscriptions, unless they are held. These have started as
    /// ordinary subscriptions.
    ///
    /// A group restarts by moving its progress to where those subscriptions have started. This only begins
    /// the restarts, and the setup waits for their results. A subscription whose restart is refused is
    /// treated as lost, which may close the connection.
    pub(super) fn restart_groups(&mut self, id: ConnectionId) -> Result<(), Halted> {
        self.connection(id).setup().step = SetupStep::RestartingGroups;
        // A refusal removes its subscription, which moves the later ones.
        for (index, group) in self.members(id, |subscription| subscription.is_starting).into_iter().rev() {
            let sources = self.sources(id, index);
            let subscription = &self.state[id.slot].session.subscriptions[index];
            let number = subscription.number;
            let own_hold = self.session_key(id).hold_id(&subscription.filter);
            for (source, text) in sources {
                if let Err(code) = self.restart_group(id, source, &group, &text, own_hold) {
                    // The refusal names the first native subscription, because a refused parent level alone
                    // would not end the subscription.
                    let [first_source, _] = source_ids(number);
                    self.handle_lost_subscription(id, first_source, code);
                    break;
                }
            }
            // The ordinary subscription was only needed to fix the start. The member subscribes again when it
            // joins.
            self.unsubscribe(id, number);
        }
        if self.client(id).accepts_input() { Ok(()) } else { Err(Halted) }
    }

    /// Begins the restart of the group `group` for the native subscription `source` to the topic or filter
    /// `text`. A stored hold with the id `own_hold` is left from an earlier subscription of this session, and
    /// does not keep the group from being restarted.
    fn restart_group(
        &mut self,
        id: ConnectionId,
        source: SubscriptionId,
        group: &str,
        text: &str,
        own_hold: u128,
    ) -> Result<(), ErrorCode> {
        let restart = self.broker.restart_of_group(id, source, group, text, member_kind(source))?;
        self.begin_pass(id, restart.clone(), Pass::Restart { own_hold })?;
        self.connection(id).setup().restarts.push(restart);
        Ok(())
    }

    /// Creates the lanes that the groups of the new shared subscriptions have lost since their restart.
    pub(super) fn complete_groups(&mut self, id: ConnectionId) -> Result<(), Halted> {
        self.connection(id).setup().step = SetupStep::CompletingGroups;
        for restart in std::mem::take(&mut self.connection(id).setup().restarts) {
            if let Err(code) = self.begin_pass(id, restart, Pass::Complete) {
                return Err(self.fail_request(id, "a shared subscription", code));
            }
        }
        Ok(())
    }

    /// Begins a pass over the lanes of a group, and lets the setup wait for its result. It fails if the user
    /// has too many in progress.
    fn begin_pass(&mut self, id: ConnectionId, restart: Restart, pass: Pass) -> Result<(), ErrorCode> {
        let user = self.client(id).user_id();
        let context = self.broker.service_context();
        self.state.restarts.begin(id, user, restart, pass, context.topics, context.turn)?;
        self.connection(id).setup().expected_events += 1;
        Ok(())
    }

    /// Stores the holds of the shared subscriptions that `is_wanted` accepts.
    ///
    /// This only begins the writes, and the setup waits for one result for each. It closes the connection if
    /// its user has too many such writes in progress.
    pub(super) fn hold_groups(
        &mut self,
        id: ConnectionId,
        is_wanted: fn(&Subscription) -> bool,
    ) -> Result<(), Halted> {
        self.connection(id).setup().step = SetupStep::HoldingGroups;
        for (index, group) in self.members(id, is_wanted) {
            let connection = &self.state[id.slot];
            let hold = holds::Hold {
                id: self.session_key(id).hold_id(&connection.session.subscriptions[index].filter),
                expiry_s: connection.ownership.expiry_s(),
            };
            for (source, text) in self.sources(id, index) {
                // An invalid group has no holds. Its member is refused when it joins.
                let Some(topic) = hold_topic(&group, &text, member_kind(source), hold.id) else { continue };
                let payer = self.broker.payer(id);
                if !self.state.holds.has_capacity(payer) {
                    return Err(self.fail_request(id, "a shared subscription", ErrorCode::Deadline));
                }
                self.broker.turn().work += work::FRAME;
                self.state.holds.take(id, source, payer, topic, hold, self.broker.turn());
                let connection = self.connection(id);
                connection.holds += 1;
                connection.setup().expected_events += 1;
            }
        }
        Ok(())
    }

    /// Makes the new shared subscriptions members of their groups.
    pub(super) fn join_groups(&mut self, id: ConnectionId) {
        self.connection(id).setup().step = SetupStep::JoiningGroups;
        for (index, _) in self.members(id, |subscription| subscription.is_starting) {
            // For a shared subscription, this subscribes as a member of its group.
            self.resume(id, index);
        }
    }

    /// Gives up the holds of one subscription. They last for `expiry_s` more seconds.
    pub(super) fn release_groups(&mut self, id: ConnectionId, number: u32, expiry_s: u32) {
        for source in source_ids(number) {
            if self.connection(id).holds > 0 && self.state.holds.release(id.slot, source, expiry_s) {
                self.connection(id).holds -= 1;
            }
        }
    }

    /// The connection has ended. Its holds last as long as its session.
    ///
    /// It also cancels the restarts that a SUBSCRIBE has begun. It may be called more than once.
    pub(super) fn leave_groups(&mut self, id: ConnectionId) {
        let connection = &self.state.connections[id.slot];
        let step = connection.setup.as_ref().map(|setup| setup.step);
        if matches!(step, Some(SetupStep::RestartingGroups | SetupStep::CompletingGroups)) {
            self.state.restarts.cancel(id, self.broker.service_context().topics);
        }
        let expiry_s = connection.ownership.expiry_s();
        let has_holds = connection.holds > 0;
        if !connection.is_acknowledged && expiry_s > 0 {
            self.renew_holds(id, expiry_s);
        }
        if !has_holds {
            return;
        }
        for (index, _) in self.members(id, |_| true) {
            let Subscription { number, is_starting, .. } = self.state[id.slot].session.subscriptions[index];
            // A subscription that has not started is not in the stored session, so no later connection would
            // delete its hold.
            self.release_groups(id, number, if is_starting { AT_ONCE } else { expiry_s });
        }
    }

    /// The connection has ended before its CONNECT was complete. The expiry of a resumed session begins again
    /// all the same.
    ///
    /// So the holds of its stored subscriptions are written again with `expiry_s`, or they would expire
    /// before the session.
    fn renew_holds(&mut self, id: ConnectionId, expiry_s: u32) {
        let claim = self.state[id.slot].ownership.claim();
        // A session that was not resumed has no holds from earlier connections.
        let Some(state) = claim.and_then(|claim| self.state.store.resumed_state(claim)) else { return };
        self.broker.turn().work += work::of_parsed(state.len());
        let payer = self.broker.payer(id);
        for (topic, hold) in holds_of(self.session_key(id), &Session::decode(&state).subscriptions) {
            self.state.holds.renew(payer, topic, holds::Hold { id: hold, expiry_s }, self.broker.turn());
        }
    }

    /// A clean connect has replaced the stored session with this state.
    pub(super) fn handle_discarded(&mut self, id: ConnectionId, state: &[u8]) {
        debug!(client = ?id, "a clean connect has discarded the stored mqtt session");
        self.broker.turn().work += work::of_parsed(state.len());
        self.delete_holds(id, &Session::decode(state).subscriptions);
    }

    /// Deletes the holds that an earlier connection has left for these subscriptions.
    pub(super) fn delete_holds(&mut self, id: ConnectionId, subscriptions: &[Subscription]) {
        let user = self.client(id).user_id();
        for (topic, _) in holds_of(self.session_key(id), subscriptions) {
            self.state.restarts.delete_hold(user, topic, self.broker.service_context().topics);
        }
    }

    /// Lets the restarts and the holds take their steps, and passes their results to the connections.
    pub(super) fn advance_shared(&mut self) {
        let mut context = self.broker.service_context();
        self.state.restarts.advance(context.topics, context.turn);
        self.state.holds.advance(&mut context);
        while let Some((id, result)) =
            self.state.restarts.poll_result().or_else(|| self.state.holds.poll_result())
        {
            if !self.touch_if_open(id) {
                continue;
            }
            match result {
                // A setup does not end before it has all its results, so an open connection still has it.
                Ok(()) => self.connection(id).setup().expected_events -= 1,
                Err(code) => _ = self.fail_request(id, "a shared subscription", code),
            }
        }
    }
}
