//! What MQTT needs in addition to the other protocols: logins, sessions that outlive their connections, and groups that begin with new
//! messages.

use super::Broker;
use crate::broker::mail::login::Login;
use crate::broker::services::sessions::{Ending, News, Request, SessionId, SessionKey};
use crate::ids::ConnectionId;
use crate::time::Time;
use multibeam_wire::{ErrorCode, SubscriptionId};

impl Broker<'_> {
    /// Lets the back end check these credentials in [`Broker::connect`], if the client then presents no token.
    pub(crate) fn offer_login(&mut self, id: ConnectionId, login: Login) {
        self.0.clients().offer_login(id, login);
    }

    /// Checks that a client may publish to a topic.
    pub(crate) fn check_will(&mut self, id: ConnectionId, topic: &str) -> Result<(), ErrorCode> {
        self.check_topic(id, topic).map(|_| ())
    }

    /// Whether a client has the right to a topic. A missing right is not reported.
    pub(crate) fn may_subscribe(
        &mut self,
        id: ConnectionId,
        subscription: SubscriptionId,
        topic: &str,
    ) -> bool {
        self.0.clients().may_subscribe(id, subscription, topic).is_ok()
    }

    /// Begins to make a client the owner of a session. It later gets [`News::Claimed`] or [`News::Refused`]. Returns `None` if the shard
    /// has too many claims in progress.
    pub(crate) fn claim_session(&mut self, id: ConnectionId, request: Request) -> Option<SessionId> {
        let user = self.0.clients[id.slot].user_id();
        let queue = self.0.clients.ledger.user_key(id.slot);
        self.0
            .state
            .client_ids
            .has_capacity()
            .then(|| self.0.state.sessions.claim(id, user, queue, request, self.0.turn))?
    }

    /// Begins to give a client id to a client whose session needs no record. It later gets [`News::Claimed`] or [`News::NeedsRecord`].
    pub(crate) fn claim_client_id(&mut self, id: ConnectionId, key: SessionKey) {
        self.0.state.client_ids.claim(id, self.0.clients.ledger.user_key(id.slot), key, self.0.turn);
    }

    /// Undoes [`Broker::claim_client_id`], if that was called for the client.
    pub(crate) fn release_client_id(&mut self, id: ConnectionId) {
        self.0.state.client_ids.release(id.slot, self.0.turn);
    }

    /// Stores the state of a session, and later reports [`News::Saved`] with `version` or a higher one. Saves that no client waits for are
    /// not `is_urgent`.
    pub(crate) fn save_session(&mut self, session: SessionId, version: u32, state: Vec<u8>, is_urgent: bool) {
        self.0.state.sessions.save(session, version, state, is_urgent);
    }

    /// The connection of a session has ended. It gets no further news.
    pub(crate) fn close_session(&mut self, session: SessionId, ending: Ending, now: Time) {
        self.0.state.sessions.close(session, ending, now);
    }

    /// The next news for a client. The client may have gone meanwhile.
    pub(crate) fn poll_news(&mut self) -> Option<(ConnectionId, News)> {
        self.0.state.sessions.poll_news().or_else(|| self.0.state.client_ids.poll_news())
    }

    /// Makes the group `name` begin at the cursors of an ordinary subscription to the same topic or filter, unless the group exists.
    /// Returns how many [`News::GroupBegun`] will follow.
    pub(crate) fn begin_group(
        &mut self,
        id: ConnectionId,
        subscription: SubscriptionId,
        name: &str,
        text: &str,
    ) -> Result<usize, ErrorCode> {
        self.0.begin_group(id, subscription, name, text)
    }
}
