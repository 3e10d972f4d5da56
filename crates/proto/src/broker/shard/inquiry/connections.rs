//! The connections of a shard, for the join with the kernel's table of sockets.

use super::super::Shard;
use super::Inquiry;
use crate::broker::client::{ClientInfo, ClientName};
use crate::broker::session::Session;
use crate::broker::work;
use crate::ids::ConnectionId;
use multibeam_wire::TopicFilter;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use std::num::NonZeroU32;

/// The kernel's number of a socket, which is unique among the last four billion.
pub type SocketId = NonZeroU32;

/// Conditions that a connection has to meet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ConnectionFilter {
    /// In ascending order.
    pub sockets: Option<Vec<SocketId>>,
    pub client: Option<ClientName>,
    /// A topic that it subscribes to, by name or filter.
    pub topic: Option<SmolStr>,
    /// Connections to describe.
    pub listed: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ConnectionList {
    /// All that meet the conditions.
    pub sockets: Vec<SocketId>,
    pub listed: Vec<ConnectionRow>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ConnectionRow {
    pub socket: SocketId,
    /// As in WELCOME.
    pub session: u64,
    /// `None` before the handshake.
    pub client: Option<ClientInfo>,
    pub subscriptions: u32,
    pub unacknowledged_bytes: u32,
    /// Messages wait because unacknowledged ones fill its window.
    pub is_blocked: bool,
}

impl Shard {
    /// Tells which socket a connection has.
    pub fn set_socket(&mut self, id: ConnectionId, socket: SocketId) {
        self.sockets.put(id.slot, socket);
    }

    /// Continues the search. Returns whether it is complete.
    pub(super) fn find_connections(&mut self, filter: &ConnectionFilter, inquiry: &mut Inquiry) -> bool {
        let work_max = self.work + self.config.connection_work_max;
        let list = &mut inquiry.connections;
        while self.work < work_max
            && let Some(slot) = inquiry.unchecked.checked_sub(1)
        {
            (inquiry.unchecked, self.work) = (slot, self.work + 1);
            let is_wanted =
                |socket: &SocketId| filter.sockets.as_ref().is_none_or(|it| it.binary_search(socket).is_ok());
            let Some(socket) = self.sockets.at(slot).copied().filter(is_wanted) else { continue };
            let Some(session) = self.sessions.at(slot) else { continue };
            if filter.client.is_some() || filter.topic.is_some() {
                let places = filter.topic.as_ref().map_or(0, |_| session.subscriptions.places());
                self.work += work::MATCH * (1 + places as u64);
                if !self.meets(session, filter) {
                    continue;
                }
            }
            list.sockets.push(socket);
            if list.listed.len() < filter.listed {
                self.work += work::MATCH + work::of_members(session.subscriptions.places());
                list.listed.push(ConnectionRow {
                    socket,
                    session: u64::from(self.setup.id.0) << 32 | u64::from(session.generation),
                    client: session.welcomed.then(|| session.client()),
                    subscriptions: session.subscriptions.iter().count() as u32,
                    unacknowledged_bytes: session.credit.bytes(),
                    is_blocked: session.blocked,
                });
            }
        }
        inquiry.unchecked == 0
    }

    fn meets(&self, session: &Session, filter: &ConnectionFilter) -> bool {
        let mut logs = session.subscriptions.iter().filter_map(|(_, sub)| self.topics.at(sub.topic_log));
        filter.client.as_ref().is_none_or(|client| client.matches(&session.client()))
            && filter
                .topic
                .as_ref()
                .is_none_or(|topic| logs.any(|log| TopicFilter::matches(&log.text, topic)))
    }
}
