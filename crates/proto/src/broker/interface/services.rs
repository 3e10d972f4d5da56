//! What a protocol needs to build a service of its own on internal topics, as MQTT does for its sessions.

use super::Broker;
use crate::broker::services::ServiceContext;
use crate::broker::services::records::Payer;
use crate::broker::services::topics::Message;
use crate::ids::ConnectionId;
use multibeam_wire::{ErrorCode, SubscriptionId};

impl Broker<'_> {
    /// The means to publish and watch through the internal client, and to own records.
    pub(crate) fn service_context(&mut self) -> ServiceContext<'_> {
        self.0.context()
    }

    /// The user of a client, for the records that are stored for it.
    pub(crate) fn payer(&self, id: ConnectionId) -> Payer {
        self.0.payer(id)
    }

    /// The messages that make the group `name` begin at the cursors of an ordinary subscription to the same topic or filter. Each is
    /// refused with [`ErrorCode::ValueChanged`] if the group has a progress in its partition already.
    pub(crate) fn first_progress(
        &mut self,
        id: ConnectionId,
        subscription: SubscriptionId,
        name: &str,
        text: &str,
    ) -> Result<Vec<Message>, ErrorCode> {
        self.0.first_progress(id, subscription, name, text)
    }
}
