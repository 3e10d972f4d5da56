//! The connections of a shard, which the runtime thread joins with the kernel's table of sockets.

use super::{OpenQuery, Queries};
use crate::clients::Client;
use crate::commands::query::{ConnectionFilter, ConnectionRow, SocketId};
use crate::turn::work;
use multibeam_wire::TopicFilter;

impl Queries<'_> {
    /// Continues the search for the connections that match `filter`, for one share of the turn, and adds them
    /// to `query.connections`. Returns whether it is complete.
    pub(super) fn find_connections(&mut self, filter: &ConnectionFilter, query: &mut OpenQuery) -> bool {
        let work_max = self.shard.turn.end_of_share();
        let list = &mut query.connections;
        while self.shard.turn.work < work_max
            && let Some(slot) = query.unchecked.checked_sub(1)
        {
            query.unchecked = slot;
            self.shard.turn.work += 1;
            let is_wanted = |socket: &SocketId| {
                filter.sockets.as_ref().is_none_or(|sockets| sockets.binary_search(socket).is_ok())
            };
            let Some(socket) = self.state.sockets.at(slot).copied().filter(is_wanted) else { continue };
            let client = &self.shard.clients[slot];
            if filter.client.is_some() || filter.topic.is_some() {
                let cursors = if filter.topic.is_some() { u64::from(client.cursors.end()) } else { 0 };
                self.shard.turn.work += work::MATCH * (1 + cursors);
                if !self.meets(client, filter) {
                    continue;
                }
            }
            // Every socket that matches is returned, but only the first ones get a row.
            list.sockets.push(socket);
            if list.listed.len() < filter.listed {
                self.shard.turn.work += work::MATCH + work::of_subscribers(client.cursors.end() as usize);
                list.listed.push(ConnectionRow {
                    socket,
                    session: self.shard.turn.session_number(self.shard.clients.id(slot)),
                    client: client.was_connected().then(|| client.info()),
                    subscriptions: client.cursors.iter().count() as u32,
                    unacknowledged_bytes: client.window.bytes(),
                    is_blocked: client.is_blocked,
                });
            }
        }
        query.unchecked == 0
    }

    /// Whether a client has the name and the subscription that the filter asks for.
    fn meets(&self, client: &Client, filter: &ConnectionFilter) -> bool {
        let subscribes = |topic: &str| {
            client.cursors.iter().any(|(_, sub)| TopicFilter::selects(&self.shard.logs[sub.log].text, topic))
        };
        filter.client.as_ref().is_none_or(|name| name.matches(&client.info()))
            && filter.topic.as_deref().is_none_or(subscribes)
    }
}
