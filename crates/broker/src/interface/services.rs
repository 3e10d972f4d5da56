//! What a protocol needs to build a service of its own on internal topics, as MQTT does for its sessions.

use super::Broker;
use crate::clients::ledger::KeptCharge;
use crate::groups::{MemberKind, Restart};
use crate::partition::reservations::Displaced;
use crate::records::Payer;
use crate::services::ServiceContext;
use multibeam_model::identity::UserId;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::{ErrorCode, SubscriptionId};

impl Broker<'_> {
    /// The means to publish and watch through the internal client, and to own values.
    pub fn service_context(&mut self) -> ServiceContext<'_> {
        self.services.context()
    }

    /// The next holder that has lost its reservation, such as that of an MQTT client id, in a partition that
    /// this shard leads.
    pub fn poll_displaced(&mut self) -> Option<Displaced> {
        self.services.partitions.poll_displaced()
    }

    /// The user of a client, for its stored session. That outlasts any address, so all clients without a
    /// token count as one user.
    pub fn payer(&self, id: ConnectionId) -> Payer {
        let payer = self.services.payer(id);
        if self.services.clients[id.slot].subject().is_some() {
            payer
        } else {
            Payer { user: UserId::ANONYMOUS, ..payer }
        }
    }

    /// Charges the user of a closing connection for state that outlives it. Returns `None` if the connection
    /// has no user.
    pub fn keep_charge(&mut self, id: ConnectionId, bytes: usize) -> Option<KeptCharge> {
        self.services.clients.ledger.keep(id.slot, bytes)
    }

    pub fn release_charge(&mut self, charge: KeptCharge) {
        self.services.clients.ledger.release_kept(charge);
    }

    /// Counts a new stored session, with its will, against the rate of the client's user.
    pub fn admit_session(&mut self, id: ConnectionId) -> Result<(), ErrorCode> {
        self.services.clients().admit_session(id)
    }

    /// Counts a save of a session against the rate of the client's user, and returns when it may begin.
    pub fn schedule_save(&mut self, id: ConnectionId, now: Time) -> Time {
        self.services.clients().schedule_save(id, now)
    }

    /// Prepares to make the unordered group `name` begin at the cursors of an ordinary subscription to the
    /// same topic or filter.
    pub fn restart_of_group(
        &mut self,
        id: ConnectionId,
        subscription: SubscriptionId,
        name: &str,
        text: &str,
        kind: MemberKind,
    ) -> Result<Restart, ErrorCode> {
        self.services.restart_of_group(id, subscription, name, text, kind)
    }
}
