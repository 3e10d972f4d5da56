//! [`HttpShares`]: divides the connections of the admin server, and the memory for API requests and
//! responses, among users.
//!
//! A connection belongs to its address until a request on it has a valid token, and then to the subject. A
//! new connection is always accepted; at the limit, the user with the most connections loses one.
//!
//! Callers with and without a token each have a revocable [`Budget`] of bytes, so anonymous callers can't
//! take anything from the others:
//!
//! ```text
//!  0                                    3/4          7/8            1
//!  ├────────────── any user ─────────────┼────── smaller users ──────┤
//!                                                     └─ the largest user loses its slow connections
//! ```
//!
//! Health checks and revocations are not charged.

use super::lock;
use super::problem::Problem;
use axum::http::StatusCode;
use multibeam_model::budget::{Budget, Usage};
use multibeam_model::identity::User;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::AbortHandle;

/// Costly requests, such as those for history, that one user has in progress. Its others wait.
const COSTLY_MAX: usize = 4;

/// The longest such wait.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(4);

/// One part in this many of a budget is kept for smaller users. It is large, because one request may take
/// much of a budget.
const RESERVE_PART: usize = 4;

#[derive(Clone, Debug)]
pub(super) struct HttpShares {
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    connections_max: usize,
    /// Each of the two budgets.
    bytes_max: usize,
    /// The sums for users with a token, and for those without, see [`group`].
    totals: [Total; 2],
    accounts: BTreeMap<User, Account>,
    connections: BTreeMap<u64, Connection>,
    /// Numbers the connections and their changes, so that smaller numbers are older.
    clock: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Total {
    connections: usize,
    bytes: usize,
}

#[derive(Debug)]
struct Account {
    connections: BTreeSet<u64>,
    bytes: usize,
    costly: Arc<Semaphore>,
}

#[derive(Debug)]
struct Connection {
    user: User,
    task: Option<AbortHandle>,
    /// The node has a whole request and works on it. Otherwise it waits for the client to send or to read.
    is_served: bool,
    since: u64,
    bytes: usize,
}

/// The slot of one connection. Its functions do nothing once the connection is closed.
#[derive(Clone, Debug)]
pub(super) struct Slot {
    shares: HttpShares,
    id: u64,
}

/// Bytes that are charged to a user until this is dropped, which may be after the connection was closed.
#[derive(Debug)]
pub(super) struct Charge {
    slot: Slot,
    user: User,
    bytes: usize,
}

const fn group(user: &User) -> usize {
    match user {
        User::Subject(_) => 0,
        User::Address(_) => 1,
    }
}

impl HttpShares {
    pub(super) fn new(connections_max: usize, bytes_max: usize) -> Self {
        let accounts = BTreeMap::new();
        let connections = BTreeMap::new();
        let totals = Default::default();
        let state = State { connections_max, bytes_max, totals, accounts, connections, clock: 0 };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// Adds a connection. Also returns whether another one was closed for it.
    pub(super) fn open(&self, user: User) -> (Slot, bool) {
        let mut state = lock(&self.state);
        let is_full = state.connections.len() >= state.connections_max;
        if let Some(id) = is_full.then(|| state.least_needed()).flatten() {
            state.close(id);
        }
        state.clock += 1;
        let id = state.clock;
        state.add(id, Connection { user, task: None, is_served: false, since: id, bytes: 0 });
        (Slot { shares: self.clone(), id }, is_full)
    }
}

impl State {
    fn account(&mut self, user: &User) -> &mut Account {
        self.accounts.entry(user.clone()).or_insert_with(|| Account {
            connections: BTreeSet::new(),
            bytes: 0,
            costly: Arc::new(Semaphore::new(COSTLY_MAX)),
        })
    }

    /// Changes the account of a user, which exists only while it has connections or bytes.
    fn change_account(&mut self, user: &User, change: impl FnOnce(&mut Account)) {
        // Each request comes here several times, so the name is copied only for a new account.
        let account = match self.accounts.get_mut(user) {
            Some(account) => account,
            None => self.account(user),
        };
        change(account);
        if account.connections.is_empty() && account.bytes == 0 {
            self.accounts.remove(user);
        }
    }

    fn add(&mut self, id: u64, connection: Connection) {
        self.totals[group(&connection.user)].connections += 1;
        self.account(&connection.user).connections.insert(id);
        self.connections.insert(id, connection);
    }

    fn remove(&mut self, id: u64) -> Option<Connection> {
        let connection = self.connections.remove(&id)?;
        self.totals[group(&connection.user)].connections -= 1;
        self.change_account(&connection.user, |account| _ = account.connections.remove(&id));
        Some(connection)
    }

    fn connections_of<'a>(&'a self, account: &'a Account) -> impl Iterator<Item = (u64, &'a Connection)> {
        account.connections.iter().map(|id| (*id, &self.connections[id]))
    }

    fn close(&mut self, id: u64) {
        if let Some(task) = self.remove(id).and_then(|connection| connection.task) {
            task.abort();
        }
    }

    /// The connection that gives way to a new one: of the user with the most, the one that has waited longest
    /// for its client. Users without a token come first while they have more than a quarter. That quarter
    /// protects new connections until their first request.
    fn least_needed(&self) -> Option<u64> {
        let are_many_anonymous = self.totals[1].connections > self.connections_max / 4;
        let (_, account) = self.accounts.iter().max_by_key(|(user, account)| {
            let oldest = account.connections.first().copied();
            let is_first = are_many_anonymous && group(user) == 1;
            (oldest.is_some(), is_first, account.connections.len(), Reverse(oldest))
        })?;
        let least = self.connections_of(account).min_by_key(|(_, it)| (it.is_served, it.since));
        least.map(|(id, _)| id)
    }

    /// Whether a user may take further bytes. If a smaller user takes them from the end of the budget, this
    /// closes connections of the largest user that wait for their client, until they cover as many bytes.
    fn make_room(&mut self, user: &User, bytes: usize) -> bool {
        let budget = Budget::revocable(self.bytes_max, RESERVE_PART);
        let own = self.accounts.get(user).map_or(0, |account| account.bytes);
        let usage = Usage { own, total: self.totals[group(user)].bytes, largest: 0 }.with(bytes);
        // The largest user is searched only if the answer depends on it.
        if budget.admits(usage) {
            return true;
        }
        let of_group = self.accounts.iter().filter(|(other, _)| group(other) == group(user));
        let Some((_, largest)) = of_group.max_by_key(|(_, account)| account.bytes) else { return false };
        let usage = Usage { largest: largest.bytes, ..usage };
        let mut owed = if budget.favours(usage) && budget.is_short(usage.total) { bytes } else { 0 };
        let slow = self.connections_of(largest).filter(|(_, it)| !it.is_served && it.bytes > 0);
        let closed = slow.map_while(|(id, it)| {
            let is_needed = owed > 0;
            owed = owed.saturating_sub(it.bytes);
            is_needed.then_some(id)
        });
        for id in closed.collect::<Vec<_>>() {
            self.close(id);
        }
        budget.admits(usage)
    }

    /// Replaces `released` bytes by `charged` ones for a user, and for the connection `id` if that is still
    /// open.
    fn book(&mut self, id: u64, user: &User, released: usize, charged: usize) {
        let change = |bytes: &mut usize| *bytes = *bytes + charged - released;
        change(&mut self.totals[group(user)].bytes);
        self.change_account(user, |account| change(&mut account.bytes));
        if let Some(connection) = self.connections.get_mut(&id) {
            change(&mut connection.bytes);
        }
    }
}

impl Slot {
    /// A number that no other connection has.
    pub(super) const fn id(&self) -> u64 {
        self.id
    }

    /// Sets the task that is aborted when the connection has to give way. That may have happened while it
    /// moved to another thread.
    pub(super) fn set_task(&self, task: AbortHandle) {
        match lock(&self.shares.state).connections.get_mut(&self.id) {
            Some(connection) => connection.task = Some(task),
            None => task.abort(),
        }
    }

    /// Gives the connection to the user of its latest request.
    pub(super) fn assign(&self, user: &User) {
        let mut state = lock(&self.shares.state);
        if state.connections.get(&self.id).is_some_and(|connection| connection.user != *user)
            && let Some(connection) = state.remove(self.id)
        {
            state.add(self.id, Connection { user: user.clone(), ..connection });
        }
    }

    /// Sets whether the node works on a whole request, or waits for the client.
    pub(super) fn set_served(&self, is_served: bool) {
        let mut state = lock(&self.shares.state);
        state.clock += 1;
        let since = state.clock;
        if let Some(connection) = state.connections.get_mut(&self.id) {
            connection.is_served = is_served;
            connection.since = since;
        }
    }

    /// The connection has ended.
    pub(super) fn free(&self) {
        lock(&self.shares.state).remove(self.id);
    }

    /// Charges bytes to a user until the result is dropped. That may close connections of a larger user.
    ///
    /// # Errors
    /// The user has its share.
    pub(super) fn charge(&self, user: &User, bytes: usize) -> Result<Charge, Problem> {
        let mut charge = Charge { slot: self.clone(), user: user.clone(), bytes: 0 };
        charge.add(bytes).map(|()| charge)
    }
}

impl Charge {
    /// # Errors
    /// The user has its share.
    pub(super) fn add(&mut self, bytes: usize) -> Result<(), Problem> {
        self.resize(self.bytes + bytes)
    }

    /// Sets the charge to `bytes`. Growing it may close connections of a larger user.
    ///
    /// # Errors
    /// The charge would grow, and the user has its share.
    pub(super) fn resize(&mut self, bytes: usize) -> Result<(), Problem> {
        self.resize_within(bytes, |_| usize::MAX)
    }

    /// `charged_max` derives the largest charge from the size of the budget.
    fn resize_within(
        &mut self,
        bytes: usize,
        charged_max: impl FnOnce(usize) -> usize,
    ) -> Result<(), Problem> {
        let mut state = lock(&self.slot.shares.state);
        let bytes = bytes.min(charged_max(state.bytes_max));
        if bytes > self.bytes && !state.make_room(&self.user, bytes - self.bytes) {
            let error = format!(
                "this user's unfinished HTTP requests take too much of the {} MiB that all users share; send \
                 fewer requests at a time, and read each response",
                state.bytes_max >> 20
            );
            return Err(Problem::new(StatusCode::TOO_MANY_REQUESTS, error));
        }
        state.book(self.slot.id, &self.user, self.bytes, bytes);
        self.bytes = bytes;
        Ok(())
    }

    /// As [`Charge::resize`], for a response. A stored message may be longer than this node's own limit
    /// allows, and must still be readable. Such a response is charged over half of the budget, so that there
    /// is only one at a time.
    pub(super) fn resize_for_response(&mut self, bytes: usize) -> Result<(), Problem> {
        self.resize_within(bytes, |budget| budget / 8 * 5)
    }

    /// Waits until the user has fewer costly requests in progress. This one counts until the permit is
    /// dropped.
    ///
    /// # Errors
    /// That took too long.
    pub(super) async fn begin_costly(&self) -> Result<OwnedSemaphorePermit, Problem> {
        let costly = Arc::clone(&lock(&self.slot.shares.state).account(&self.user).costly);
        let permit = tokio::time::timeout(WAIT_MAX, costly.acquire_owned()).await;
        permit.ok().and_then(Result::ok).ok_or_else(|| {
            let error = format!(
                "too many concurrent requests for history, presence or large batches (the limit is \
                 {COSTLY_MAX} per user); send fewer requests at a time"
            );
            Problem::new(StatusCode::TOO_MANY_REQUESTS, error)
        })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        lock(&self.slot.shares.state).book(self.slot.id, &self.user, self.bytes, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::IpAddr;

    fn address(host: u8) -> User {
        User::Address(IpAddr::from([10, 0, 0, host]).into())
    }

    /// A connection on which this user has sent a request.
    fn connect(shares: &HttpShares, user: &User) -> Slot {
        let (slot, _) = shares.open(address(0));
        slot.assign(user);
        slot
    }

    fn is_open(slot: &Slot) -> bool {
        lock(&slot.shares.state).connections.contains_key(&slot.id)
    }

    #[test]
    fn anonymous_callers_never_displace_connections_with_a_token() {
        let shares = HttpShares::new(16, 0);
        let backend: Vec<Slot> = (0..8).map(|_| connect(&shares, &User::Subject("backend".into()))).collect();
        (1..200).for_each(|host| connect(&shares, &address(host)).set_served(true));
        assert!(backend.iter().all(is_open));
    }

    #[test]
    fn new_connection_outlasts_a_flood_of_one_user() {
        for flooder in [User::Subject("evil".into()), address(66)] {
            let shares = HttpShares::new(16, 0);
            let flood = || (0..100).for_each(|_| connect(&shares, &flooder).set_served(true));
            flood();
            let (health_check, is_full) = shares.open(address(1));
            flood();
            assert!(is_full);
            assert!(is_open(&health_check));
            assert_eq!(lock(&shares.state).connections.len(), 16);
        }
    }

    #[test]
    fn largest_user_is_refused_first_and_loses_its_slow_connections() {
        let shares = HttpShares::new(1000, 1600);
        let evil = User::Subject("evil".into());
        let take = |user: &User, bytes| connect(&shares, user).charge(user, bytes).ok();
        let anonymous: Vec<Charge> = (1..200).filter_map(|host| take(&address(host), 100)).collect();
        let mut held: Vec<Charge> = (0..20).filter_map(|_| take(&evil, 100)).collect();
        assert_eq!((anonymous.len(), held.len()), (12, 12));
        let others: Vec<Charge> = (0..10)
            .map(|user| {
                let charge = take(&User::Subject(user.to_string().into()), 100).unwrap();
                // A connection that is closed drops its request.
                held.retain(|charge| is_open(&charge.slot));
                charge
            })
            .collect();
        assert_eq!(held.len(), 4);
        drop((anonymous, held, others));
        assert!(lock(&shares.state).totals.iter().all(|total| total.bytes == 0));
    }
}
