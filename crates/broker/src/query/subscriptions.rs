//! The open connections of one client with their subscriptions, for the user search of the console.

use super::{INTERNAL_PREFIX, OpenQuery, Queries};
use crate::commands::query::{SUBSCRIPTIONS_LISTED_MAX, SubscriptionsRow};
use crate::turn::work;
use std::collections::BTreeSet;

/// A connection has one cursor for each partition of each subscription. Only this many are read.
const CURSORS_MAX: usize = 1024;

impl Queries<'_> {
    /// Lists the subscriptions of one more of the connections that were found. Returns whether all are
    /// listed.
    pub(super) fn list_subscriptions(&mut self, query: &mut OpenQuery) -> bool {
        if let Some(client) = query.found.pop().and_then(|id| self.shard.clients.get(id)) {
            let cursors = client.cursors.end() as usize;
            let logs = &self.shard.logs;
            let names = client.cursors.iter().take(CURSORS_MAX).map(|(_, sub)| &logs[sub.log].text);
            let names: BTreeSet<_> = names.filter(|name| !name.starts_with(INTERNAL_PREFIX)).collect();
            self.shard.turn.work += work::MATCH * cursors.min(CURSORS_MAX) as u64;
            query.subscriptions.push(SubscriptionsRow {
                node: self.shard.turn.routes().own.node,
                client: client.info(),
                is_truncated: cursors > CURSORS_MAX || names.len() > SUBSCRIPTIONS_LISTED_MAX,
                subscriptions: names.into_iter().take(SUBSCRIPTIONS_LISTED_MAX).cloned().collect(),
            });
        }
        query.found.is_empty()
    }
}
