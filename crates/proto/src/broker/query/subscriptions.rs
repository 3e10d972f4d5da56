//! The open connections of one client with their subscriptions, for the user search of the console.

use super::Queries;
use crate::broker::base::work;
use crate::broker::mail::query::{SUBSCRIPTIONS_LISTED_MAX, SubscriptionsRow};
use crate::ids::ConnectionId;
use std::collections::BTreeSet;

/// A connection has one cursor for each partition of each subscription. Only this many are read.
const CURSORS_MAX: usize = 1024;

impl Queries<'_> {
    pub(super) fn list_subscriptions(&mut self, connections: &[ConnectionId]) -> Vec<SubscriptionsRow> {
        let (node, mut rows) = (self.shard.turn.routes().own.node, Vec::new());
        for client in connections.iter().filter_map(|id| self.shard.clients.get(*id)) {
            let (cursors, logs) = (client.cursors.end() as usize, &self.shard.logs);
            let names: BTreeSet<_> =
                client.cursors.iter().take(CURSORS_MAX).map(|(_, sub)| &logs[sub.log].text).collect();
            self.shard.turn.work += work::MATCH * cursors.min(CURSORS_MAX) as u64;
            rows.push(SubscriptionsRow {
                node,
                client: client.info(),
                is_truncated: cursors > CURSORS_MAX || names.len() > SUBSCRIPTIONS_LISTED_MAX,
                subscriptions: names.into_iter().take(SUBSCRIPTIONS_LISTED_MAX).cloned().collect(),
            });
        }
        rows
    }
}
