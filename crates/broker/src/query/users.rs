//! The users of a shard that take the most, for `multibeam top`.

use super::{OpenQuery, Queries};
use crate::clients::ledger::Account;
use crate::commands::query::UserRow;
use crate::turn::work;
use multibeam_model::Time;

fn row_of(account: &Account) -> UserRow {
    UserRow {
        user: account.user.clone(),
        bytes: account.bytes as u64,
        connections: account.connections.into(),
        work_us: 0,
    }
}

impl Queries<'_> {
    /// Continues the search for the largest users, for one share of the turn. Returns whether it is complete.
    /// `query.users` then has the top `listed` users by memory, by connections and by work, which can be
    /// three times as many rows.
    pub(super) fn find_users(&mut self, listed: usize, query: &mut OpenQuery, now: Time) -> bool {
        let work_max = self.shard.turn.end_of_share();
        let clients = &*self.shard.clients;
        let rows = &mut query.users;
        while self.shard.turn.work < work_max
            && let Some(slot) = query.unchecked.checked_sub(1)
        {
            query.unchecked = slot;
            self.shard.turn.work += work::MATCH;
            rows.extend(clients.ledger.at(slot).map(row_of));
            // Dropping the small rows in batches bounds the memory without a sort for each row.
            if rows.len() > 8 * listed {
                UserRow::keep_largest(rows, listed);
            }
        }
        if query.unchecked > 0 {
            return false;
        }
        // The busiest users are tracked apart from the accounts, and get a row even if they take little
        // memory.
        for (user, work) in clients.busiest.iter(now) {
            // A busy user may have no connection at the moment.
            let idle = || UserRow { user: user.clone(), bytes: 0, connections: 0, work_us: 0 };
            rows.retain(|row| row.user != *user);
            rows.push(UserRow {
                work_us: work.as_micros() as u64,
                ..clients.ledger.find(user).map_or_else(idle, row_of)
            });
        }
        UserRow::keep_largest(rows, listed);
        true
    }
}
