//! [`Ledger`]: one account for each user of a shard, with the connections and the bytes that the shard holds
//! for that user.
//!
//! All users share one revocable [`Budget`], and one user may take nearly all of it:
//!
//! ```text
//!  0                              15/16          31/32           users_bytes_max
//!  ├────────── any user ────────────┼──────── smaller users ────────┤
//!                                                  └─ the largest user loses connections
//! ```
//!
//! A user with less than a 64th of the budget is spared, so that a shard full of small users does not close
//! the few connections of a back end.
//!
//! The same rule divides the part of the budget that groups may take. When the shard has no slot for another
//! connection, a smaller user gets the slot of the user with the most connections.
//!
//! Every charge but that for a group belongs to a connection, and ends with it at the latest. The internal
//! client has no account.
//!
//! Budgets count bytes, because a user chooses the size of its items and the number of its connections. There
//! are no fixed quotas by default, which would be too small for a back end or too large to protect anyone.
//! Each shard has its own ledger, because one for the node would need shared memory or a round trip for each
//! subscription.

use super::ClientsState;
use crate::collections::columns::{Column, Table};
use crate::collections::fair_queue::UserKey;
use crate::collections::slot_index::SlotIndex;
use crate::config::ShardConfig;
use multibeam_model::budget::{Budget, Ranking, Usage};
use multibeam_model::identity::{ClientAddress, User};
use multibeam_model::ids::ClientSlot;
use multibeam_model::ids::has_socket;
use multibeam_random::mix;
use multibeam_token::{Authorization, subject_id};
use multibeam_wire::{CloseCode, ErrorCode};
use std::collections::BTreeMap;
use std::num::NonZeroU32;

/// One part in this many of a budget is kept for smaller users.
pub const RESERVE_PART: usize = 16;

/// A user with less than one part in this many of a budget never has to give way.
const LARGE_PART: usize = 64;

/// The charge for a connection before it is admitted. It is small, so that unknown clients can't displace
/// admitted ones.
const PENDING_BYTES: usize = 512;

/// A user with fewer bytes never has to give way. This keeps users with one idle connection out of the
/// ranking.
const RANKED_BYTES_MIN: usize = 16 << 10;

/// The same for connections.
const RANKED_CONNECTIONS_MIN: usize = 3;

/// The end of a list of connections.
const NONE: ClientSlot = ClientSlot::MAX;

/// The limit that a user has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exceeded {
    /// The budget for all users.
    Bytes,
    /// The part of that budget for groups.
    Groups,
    /// The connections of the shard.
    Connections,
    /// A limit in the user's token.
    Token,
}

impl Exceeded {
    /// The code for a request that is refused.
    pub(crate) const fn error_code(self) -> ErrorCode {
        match self {
            Self::Bytes | Self::Connections => ErrorCode::UsersBytesMax,
            Self::Groups => ErrorCode::GroupsMax,
            Self::Token => ErrorCode::TokenLimit,
        }
    }

    /// The code for a connection that is refused or closed.
    pub(crate) const fn close_code(self) -> CloseCode {
        match self {
            Self::Bytes | Self::Groups => CloseCode::UsersBytesMax,
            Self::Connections => CloseCode::ConnectionsMax,
            Self::Token => CloseCode::TokenLimit,
        }
    }
}

/// The slot of an account. Another user may get it once nothing is charged to the account.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AccountId(u32);

/// Its size adds to the memory per connection, see `docs/internals/architecture.md`.
#[derive(Debug)]
pub struct Account {
    pub(crate) user: User,
    pub(crate) bytes: usize,
    /// Connections that are not closing. The clients of the HTTP API are in the list, but have no socket and
    /// do not count.
    pub(crate) connections: u32,
    /// The head of the list of these connections.
    newest: ClientSlot,
    /// The part of `bytes` for the groups that the user has opened on this shard.
    group_bytes: u32,
    /// The [`user_hash`], which is too costly to compute whenever the index moves an entry.
    hash: u32,
}

/// A charge that outlives the connection that has caused it.
#[derive(Debug)]
pub struct KeptCharge {
    account: AccountId,
    bytes: usize,
}

/// A connection in the account of its user.
#[derive(Clone, Copy, Debug)]
pub struct Link {
    account: AccountId,
    /// All that is charged for this connection.
    bytes: NonZeroU32,
    /// Its neighbours in the list. A connection that is closing has left the list, and the two fields then
    /// say how far it has come, which saves a flag for each connection. See [`Link::is_closing`] and
    /// [`Link::is_freed_at_once`].
    newer: ClientSlot,
    older: ClientSlot,
}

impl Link {
    /// Whether the connection in `slot`, to which this link belongs, is closing. It is then its own older
    /// neighbour.
    const fn is_closing(&self, slot: ClientSlot) -> bool {
        self.older == slot
    }

    /// Whether that connection is closing and does not linger. It is then its own newer neighbour too.
    const fn is_freed_at_once(&self, slot: ClientSlot) -> bool {
        self.newer == slot
    }
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Ledger {
    /// Key of the hash, secret because clients choose their addresses, and maybe their subjects.
    secret: u64,
    index: SlotIndex,
    accounts: Table<Account>,
    links: Column<Link>,
    bytes: usize,
    /// Connections that are not closing.
    connections: usize,
    /// The part of `bytes` for connections that are closing and do not linger, which will be free at once.
    closing_bytes: usize,
    /// The part of `bytes` for groups, without their members.
    group_bytes: usize,
    /// The part of `bytes` in [`KeptCharge`]s.
    kept_bytes: usize,
    /// The part of each account that is for large messages on their way to the user. Few accounts have an
    /// entry.
    delivery_bytes: BTreeMap<AccountId, usize>,
    /// By how much each account may exceed the limit in a token, because splits have given its filters and
    /// groups more partitions (G9).
    allowances: BTreeMap<AccountId, usize>,
    /// What is charged for the unacknowledged deliveries of each member of groups.
    members: BTreeMap<ClientSlot, usize>,
    by_bytes: Ranking<AccountId>,
    by_connections: Ranking<AccountId>,
    by_group_bytes: Ranking<AccountId>,
    /// A smaller user has got something beyond this limit, for which the largest user has yet to give up a
    /// connection.
    owed: Option<Exceeded>,
}

impl Default for Ledger {
    fn default() -> Self {
        Self::new(0)
    }
}

/// The rule for each of the limits of the ledger.
const fn budget(max: usize) -> Budget {
    Budget::revocable(max, RESERVE_PART).sparing(LARGE_PART)
}

/// A subject is hashed by its id, because revocations name subjects only by their ids.
fn user_hash(secret: u64, user: &User) -> u32 {
    match user {
        User::Subject(subject) => keyed_hash(secret, subject_id(subject)),
        User::Address(address) => keyed_hash(secret, address.bits()),
    }
}

const fn keyed_hash(secret: u64, bits: u64) -> u32 {
    mix(mix(secret ^ bits) ^ secret) as u32
}

/// The index needs all 64 bits.
const fn widen(hash: u32) -> u64 {
    mix(hash as u64)
}

fn rehash(accounts: &Table<Account>) -> impl Fn(&u32) -> u64 + '_ {
    move |slot| accounts.at(*slot).map_or(0, |account| widen(account.hash))
}

impl Ledger {
    pub(super) fn new(secret: u64) -> Self {
        Self {
            secret,
            index: SlotIndex::default(),
            accounts: Table::default(),
            links: Column::default(),
            bytes: 0,
            connections: 0,
            closing_bytes: 0,
            group_bytes: 0,
            kept_bytes: 0,
            delivery_bytes: BTreeMap::new(),
            allowances: BTreeMap::new(),
            members: BTreeMap::new(),
            by_bytes: Ranking::new(RANKED_BYTES_MIN),
            by_connections: Ranking::new(RANKED_CONNECTIONS_MIN),
            // Each user that is charged for any group is ranked.
            by_group_bytes: Ranking::new(1),
            owed: None,
        }
    }

    /// Bytes that are charged to all users.
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn users(&self) -> usize {
        self.accounts.len()
    }

    /// The account of a connection. `None` for the internal client, and before a connection has an address.
    #[inline]
    pub(crate) fn account_of(&self, slot: ClientSlot) -> Option<AccountId> {
        self.links.at(slot).map(|link| link.account)
    }

    /// The key of a connection's user in fair queues. Connections without an account share one.
    #[inline]
    pub fn user_key(&self, slot: ClientSlot) -> UserKey {
        self.account_of(slot).map_or(UserKey::NONE, |account| UserKey(account.0))
    }

    /// A key that does not depend on whether the user has an account.
    pub(crate) fn hashed_key(&self, user: &User) -> UserKey {
        UserKey(user_hash(self.secret, user))
    }

    /// The bytes of the user with this key, or `None` if it has no account.
    pub(crate) fn bytes_of(&self, user: UserKey) -> Option<usize> {
        (user != UserKey::NONE).then(|| self.at(user.0)).flatten().map(|account| account.bytes)
    }

    pub(crate) fn account(&self, id: AccountId) -> &Account {
        self.accounts.at(id.0).expect("the account exists")
    }

    /// All accounts have a slot below this.
    pub(crate) fn slots(&self) -> u32 {
        self.accounts.end()
    }

    pub(crate) fn at(&self, slot: u32) -> Option<&Account> {
        self.accounts.at(slot)
    }

    pub(crate) fn find(&self, user: &User) -> Option<&Account> {
        self.at(self
            .index
            .find(widen(user_hash(self.secret, user)), |slot| self.account(AccountId(*slot)).user == *user)?)
    }

    fn account_mut(&mut self, id: AccountId) -> &mut Account {
        self.accounts.at_mut(id.0).expect("the account exists")
    }

    /// Gives a connection to a user, with all that is charged for it. A connection that is closing stays
    /// where it is.
    pub(super) fn assign(&mut self, slot: ClientSlot, user: User) {
        let link = self.links.at(slot);
        if link.is_some_and(|link| link.is_closing(slot) || self.account(link.account).user == user) {
            return;
        }
        let bytes = link.map_or(PENDING_BYTES, |link| link.bytes.get() as usize);
        self.remove(slot);
        let account = self.open_account(user);
        let older = std::mem::replace(&mut self.account_mut(account).newest, slot);
        if older != NONE {
            self.links[older].newer = slot;
        }
        self.links.put(slot, Link { account, bytes: link_bytes(bytes), newer: NONE, older });
        self.count_connection(account, has_socket(slot).into());
        self.book(account, 0, bytes);
    }

    /// Finds or creates the account of a user. The caller has to charge something to a new one, because only
    /// a release removes it.
    fn open_account(&mut self, user: User) -> AccountId {
        let hash = user_hash(self.secret, &user);
        let existing = self.index.find(widen(hash), |slot| self.account(AccountId(*slot)).user == user);
        AccountId(existing.unwrap_or_else(|| {
            let (slot, _) = self.accounts.insert(Account {
                user,
                bytes: 0,
                connections: 0,
                newest: NONE,
                group_bytes: 0,
                hash,
            });
            self.index.insert(widen(hash), slot, rehash(&self.accounts));
            slot
        }))
    }

    /// A connection is closing. It no longer counts as one of its user, but its bytes do until it is removed.
    pub(super) fn begin_close(&mut self, slot: ClientSlot) {
        let Some(link) = self.links.at_mut(slot).filter(|link| !link.is_closing(slot)) else { return };
        let Link { account, bytes, newer, older } = *link;
        link.newer = slot;
        link.older = slot;
        match newer {
            NONE => self.account_mut(account).newest = older,
            newer => self.links[newer].older = older,
        }
        if older != NONE {
            self.links[older].newer = newer;
        }
        self.closing_bytes += bytes.get() as usize;
        self.count_connection(account, -i32::from(has_socket(slot)));
    }

    /// A closing connection stays open until its client has read its output, so its bytes will not be free at
    /// once.
    pub(crate) fn begin_linger(&mut self, slot: ClientSlot) {
        if let Some(link) = self.links.at_mut(slot).filter(|link| link.is_freed_at_once(slot)) {
            link.newer = NONE;
            self.closing_bytes -= link.bytes.get() as usize;
        }
    }

    /// Removes a connection, and releases all that is still charged for it.
    pub(super) fn remove(&mut self, slot: ClientSlot) {
        self.begin_close(slot);
        // A connection has no account before it has an address.
        let Some(link) = self.links.take(slot) else { return };
        let bytes = link.bytes.get() as usize;
        if link.is_freed_at_once(slot) {
            self.closing_bytes -= bytes;
        }
        self.book(link.account, bytes, 0);
    }

    fn count_connection(&mut self, id: AccountId, change: i32) {
        let account = self.account_mut(id);
        let before = account.connections;
        let after = account.connections.saturating_add_signed(change);
        account.connections = after;
        self.connections = self.connections + after as usize - before as usize;
        self.by_connections.update(id, before as usize, after as usize);
    }

    /// Changes the bytes of an account, and removes it if it has none left.
    fn book(&mut self, id: AccountId, released: usize, charged: usize) {
        let account = self.account_mut(id);
        let before = account.bytes;
        let after = account.bytes + charged - released;
        account.bytes = after;
        self.bytes = self.bytes + charged - released;
        self.by_bytes.update(id, before, after);
        if after == 0 {
            let hash = widen(self.account(id).hash);
            self.index.remove(hash, id.0, rehash(&self.accounts));
            self.accounts.remove(id.0);
            // A cursor does not return its allowance if the classes have forgotten its switch meanwhile.
            self.allowances.remove(&id);
        }
    }

    /// Charges bytes that are in use already, or releases bytes. If that exceeds the budget, the largest user
    /// loses connections.
    pub(crate) fn adjust(&mut self, slot: ClientSlot, released: usize, charged: usize) {
        // The internal client has no account, and is charged nothing.
        let Some(link) = self.links.at_mut(slot).filter(|_| released != charged) else { return };
        link.bytes = link_bytes(link.bytes.get() as usize + charged - released);
        let account = link.account;
        if link.is_freed_at_once(slot) {
            self.closing_bytes = self.closing_bytes + charged - released;
        }
        self.book(account, released, charged);
    }

    /// Charges bytes that are in use already, so that no limit can refuse them.
    pub(crate) fn force_charge(&mut self, slot: ClientSlot, bytes: usize) {
        self.adjust(slot, 0, bytes);
    }

    pub(crate) fn release(&mut self, slot: ClientSlot, bytes: usize) {
        self.adjust(slot, bytes, 0);
    }

    /// Charges and releases bytes for the body of a large message that is being sent to a connection. No
    /// limit can refuse that. Its publisher has chosen the size, so it counts against the budget of the
    /// shard, but not against the limit in the reader's token.
    pub(super) fn adjust_delivery(&mut self, slot: ClientSlot, released: usize, charged: usize) {
        let Some(account) = self.account_of(slot) else { return };
        let bytes = self.delivery_bytes.remove(&account).unwrap_or(0) + charged - released;
        if bytes > 0 {
            self.delivery_bytes.insert(account, bytes);
        }
        self.adjust(slot, released, charged);
    }

    /// Changes by how much an account may exceed the limit in a token. The budget of the shard still applies.
    pub(crate) fn adjust_allowance(&mut self, id: AccountId, returned: usize, granted: usize) {
        let bytes = (self.allowances.remove(&id).unwrap_or(0) + granted).saturating_sub(returned);
        if bytes > 0 {
            self.allowances.insert(id, bytes);
        }
    }

    /// As [`Ledger::adjust_allowance`], for the user of a connection.
    pub(crate) fn allow(&mut self, slot: ClientSlot, returned: usize, granted: usize) {
        if let Some(account) = self.account_of(slot) {
            self.adjust_allowance(account, returned, granted);
        }
    }

    /// Charges the user of a closing connection for bytes that are in use already, and stay so after the
    /// connection has gone.
    ///
    /// The charge lasts until the result is passed to [`Ledger::release_kept`]. `None` if the connection has
    /// no account, so that nothing is charged.
    pub(crate) fn keep(&mut self, slot: ClientSlot, bytes: usize) -> Option<KeptCharge> {
        let account = self.account_of(slot)?;
        self.kept_bytes += bytes;
        self.book(account, 0, bytes);
        Some(KeptCharge { account, bytes })
    }

    pub(crate) fn release_kept(&mut self, KeptCharge { account, bytes }: KeptCharge) {
        self.kept_bytes -= bytes;
        self.book(account, bytes, 0);
    }

    /// Raises the charge for what groups remember of their deliveries to a member.
    pub(crate) fn raise_member(&mut self, slot: ClientSlot, bytes: usize) {
        let charged = self.members.entry(slot).or_default();
        let more = bytes.saturating_sub(*charged);
        *charged += more;
        self.force_charge(slot, more);
    }

    /// A client has left its last group.
    pub(crate) fn release_member(&mut self, slot: ClientSlot) {
        let bytes = self.members.remove(&slot).unwrap_or(0);
        self.release(slot, bytes);
    }

    /// Whether an account may take further bytes.
    fn check(
        &self,
        id: AccountId,
        bytes: usize,
        token: Option<&Authorization>,
        config: &ShardConfig,
    ) -> Result<(), Exceeded> {
        let usage = self.usage(id).with(bytes);
        // The limit in a token does not cover large messages that others have published.
        let part = |parts: &BTreeMap<AccountId, usize>| parts.get(&id).copied().unwrap_or(0);
        let caused = || (usage.own - part(&self.delivery_bytes)).saturating_sub(part(&self.allowances));
        if token.and_then(|token| token.limits.bytes).is_some_and(|max| caused() as u64 > max.get()) {
            return Err(Exceeded::Token);
        }
        if budget(config.users_bytes_max).admits(usage) { Ok(()) } else { Err(Exceeded::Bytes) }
    }

    fn usage(&self, id: AccountId) -> Usage {
        let largest = self.by_bytes.largest().map_or(0, |largest| self.account(largest).bytes);
        Usage { own: self.account(id).bytes, total: self.bytes, largest }
    }

    /// Whether half of the reserve is taken, including what closing connections still hold.
    pub const fn is_short(&self, config: &ShardConfig) -> bool {
        budget(config.users_bytes_max).is_short(self.bytes)
    }

    /// Whether more than the whole budget is taken. That can happen because buffers are charged only after
    /// they have grown.
    pub const fn is_exceeded(&self, config: &ShardConfig) -> bool {
        self.bytes > config.users_bytes_max
    }

    /// Whether half of the reserve is still taken once the closing connections that do not linger are gone.
    const fn stays_short(&self, config: &ShardConfig) -> bool {
        budget(config.users_bytes_max).is_short(self.bytes - self.closing_bytes)
    }

    /// Whether some user has so many connections that a smaller user could get the slot of one.
    pub(super) fn can_free_slot(&self) -> bool {
        self.can_free_slot_for(1)
    }

    /// Whether a user with `own` connections may have a slot of the user with the most. That user must have
    /// more than twice as many, and a large part of all connections.
    fn can_free_slot_for(&self, own: u32) -> bool {
        let largest = self.by_connections.largest().map_or(0, |largest| self.account(largest).connections);
        let usage = Usage { own: own as usize, total: self.connections, largest: largest as usize };
        budget(self.connections).favours(usage)
    }

    /// Whether the user of a connection has more connections than this token allows.
    pub(crate) fn exceeds_connections(&self, slot: ClientSlot, token: Option<&Authorization>) -> bool {
        let own = self.account_of(slot).map_or(0, |id| self.account(id).connections);
        token.and_then(|token| token.limits.connections).is_some_and(|max| own > max.get())
    }

    /// Gives a connection to the user that its handshake has shown, and charges for it. `is_surplus` means
    /// that the shard has no slot for it.
    ///
    /// It fails if the user would exceed a limit in its token, if it needs a slot and no user is so much
    /// larger that it has to give up one, or if the budget has no space. The connection stays with the
    /// account of that user then, until the caller has closed it. A connection that gets the slot of a silent
    /// one is not surplus.
    pub(super) fn admit(
        &mut self,
        slot: ClientSlot,
        address: ClientAddress,
        token: Option<&Authorization>,
        is_surplus: bool,
        config: &ShardConfig,
    ) -> Result<(), Exceeded> {
        self.assign(slot, token.map_or(User::Address(address), |token| User::Subject(token.subject.clone())));
        let id = self.links[slot].account;
        let own = self.account(id).connections;
        if self.exceeds_connections(slot, token) {
            return Err(Exceeded::Token);
        }
        if is_surplus && !self.can_free_slot_for(own) {
            return Err(Exceeded::Connections);
        }
        let bytes =
            config.connection_bytes.saturating_sub(PENDING_BYTES) + token.map_or(0, Authorization::bytes);
        self.check(id, bytes, token, config)?;
        self.force_charge(slot, bytes);
        // The caller closes a connection of the largest user next, see `poll_displaced`.
        self.owed = is_surplus.then_some(Exceeded::Connections);
        Ok(())
    }

    /// Releases what [`ClientsState::charge_group`] has charged.
    pub(crate) fn release_group(&mut self, id: AccountId, bytes: usize) {
        self.book_group(id, bytes, 0);
    }

    /// Changes the charge for a group, without checking any limit.
    pub(crate) fn book_group(&mut self, id: AccountId, released: usize, charged: usize) {
        let account = self.account_mut(id);
        let before = account.group_bytes as usize;
        account.group_bytes = (before + charged - released) as u32;
        self.group_bytes = self.group_bytes + charged - released;
        self.by_group_bytes.update(id, before, before + charged - released);
        self.book(id, released, charged);
    }

    /// The connections of the user with this key that are not closing, newest first.
    pub(crate) fn connections_of(&self, user: UserKey) -> impl Iterator<Item = ClientSlot> {
        self.bytes_of(user).into_iter().flat_map(move |_| self.connections(AccountId(user.0)))
    }

    /// The connections of the subject with this [id](subject_id) that are not closing, newest first.
    pub(super) fn connections_of_subject(&self, id: u64) -> impl Iterator<Item = ClientSlot> {
        let hash = keyed_hash(self.secret, id);
        let matches = |slot: &u32| {
            let account = self.account(AccountId(*slot));
            account.hash == hash
                && matches!(&account.user, User::Subject(subject) if subject_id(subject) == id)
        };
        self.index.find(widen(hash), matches).into_iter().flat_map(|slot| self.connections(AccountId(slot)))
    }

    /// The connections of an account that are not closing, newest first.
    fn connections(&self, id: AccountId) -> impl Iterator<Item = ClientSlot> {
        let linked = |slot: ClientSlot| (slot != NONE).then_some(slot);
        std::iter::successors(linked(self.account(id).newest), move |slot| linked(self.links[*slot].older))
    }

    pub(super) fn invariants(&self) {
        let accounts = || self.accounts.iter().map(|(slot, _, account)| (AccountId(slot), account));
        let bytes_of = |(_, link): (ClientSlot, &Link)| link.bytes.get() as usize;
        assert_eq!(self.index.len(), self.accounts.len(), "an account is not in the index");
        assert_eq!(self.bytes, accounts().map(|(_, account)| account.bytes).sum::<usize>());
        assert_eq!(
            self.bytes,
            self.links.iter().map(bytes_of).sum::<usize>() + self.group_bytes + self.kept_bytes
        );
        let closing = self.links.iter().filter(|(slot, link)| link.is_freed_at_once(*slot));
        assert_eq!(self.closing_bytes, closing.map(bytes_of).sum::<usize>());
        for (id, account) in accounts() {
            assert_eq!(
                self.connections(id).filter(|slot| has_socket(*slot)).count(),
                account.connections as usize,
                "{account:?}"
            );
        }
        self.by_bytes.invariants(accounts().map(|(id, account)| (id, account.bytes)));
        self.by_connections.invariants(accounts().map(|(id, account)| (id, account.connections as usize)));
        self.by_group_bytes.invariants(accounts().map(|(id, account)| (id, account.group_bytes as usize)));
    }
}

fn link_bytes(bytes: usize) -> NonZeroU32 {
    u32::try_from(bytes)
        .ok()
        .and_then(NonZeroU32::new)
        .expect("a connection has some bytes, and less than 4 GiB")
}

impl ClientsState {
    /// Charges bytes to the user of a client, unless that exceeds a limit.
    pub(crate) fn charge(
        &mut self,
        slot: ClientSlot,
        bytes: usize,
        config: &ShardConfig,
    ) -> Result<(), Exceeded> {
        let Some(id) = self.ledger.account_of(slot) else { return Ok(()) };
        self.ledger.check(id, bytes, self.rows[slot].authorization(), config)?;
        self.ledger.force_charge(slot, bytes);
        Ok(())
    }

    /// As [`ClientsState::charge`], for bytes that will get an [allowance](Ledger::adjust_allowance).
    pub(crate) fn charge_allowed(
        &mut self,
        slot: ClientSlot,
        bytes: usize,
        config: &ShardConfig,
    ) -> Result<(), Exceeded> {
        let Some(id) = self.ledger.account_of(slot) else { return Ok(()) };
        // A user that has reached the limit of its token can't begin a further subscription this way.
        self.ledger.check(id, 0, self.rows[slot].authorization(), config)?;
        self.ledger.check(id, bytes, None, config)?;
        self.ledger.force_charge(slot, bytes);
        Ok(())
    }

    /// Whether a connection may keep buffers that were just charged to it. It may not if its user has
    /// exceeded the limit of its token, or is among the largest while the budget is short. The connection
    /// that grows is a better one to close than the newest.
    pub(crate) fn check_buffers(&self, slot: ClientSlot, config: &ShardConfig) -> Result<(), Exceeded> {
        let ledger = &self.ledger;
        let token = self.rows[slot].authorization();
        let Some(id) = ledger.account_of(slot) else { return Ok(()) };
        // A user is a smaller one if the largest has more than twice its bytes.
        let is_spared = || {
            let usage = ledger.usage(id);
            usage.own < RANKED_BYTES_MIN || !ledger.stays_short(config) || usage.is_smaller()
        };
        // The buffers are charged already. Only the limit of the token is taken from this check, because
        // `is_spared` decides about the budget.
        let further_bytes = 0;
        if ledger.check(id, further_bytes, token, config) == Err(Exceeded::Token) {
            return Err(Exceeded::Token);
        }
        if is_spared() { Ok(()) } else { Err(Exceeded::Bytes) }
    }

    /// Charges for a group that a client opens on this shard. The group may outlive the client, so the charge
    /// stays with the returned account. That also gets an [allowance](Ledger::adjust_allowance) for a part of
    /// the bytes.
    pub(crate) fn charge_group(
        &mut self,
        slot: ClientSlot,
        bytes: usize,
        allowance: usize,
        config: &ShardConfig,
    ) -> Result<AccountId, Exceeded> {
        let ledger = &mut self.ledger;
        let id = ledger.account_of(slot).expect("a member of a group has an account");
        ledger.check(id, bytes - allowance, self.rows[slot].authorization(), config)?;
        ledger.check(id, bytes, None, config)?;
        let group_bytes_of = |id| ledger.account(id).group_bytes as usize;
        let largest = ledger.by_group_bytes.largest().map_or(0, group_bytes_of);
        let usage = Usage { own: group_bytes_of(id), total: ledger.group_bytes, largest }.with(bytes);
        let budget = budget(config.groups_bytes_max);
        if !budget.admits(usage) {
            return Err(Exceeded::Groups);
        }
        ledger.book_group(id, 0, bytes);
        ledger.adjust_allowance(id, 0, allowance);
        // If the budget for groups is short now, the user with the most loses a member, see `poll_displaced`.
        ledger.owed = budget.is_short(usage.total).then_some(Exceeded::Groups);
        Ok(id)
    }

    /// The next connection that has to be closed, because its user is the largest and others need what it
    /// holds.
    ///
    /// The result includes the limit that is short. `None` if no limit is, or if the largest user is spared
    /// or has no connection whose close would help. The caller has to close the connection before it polls
    /// again.
    pub(crate) fn poll_displaced(&mut self, config: &ShardConfig) -> Option<(ClientSlot, Exceeded)> {
        let is_short = self.ledger.stays_short(config);
        let limit = self.ledger.owed.take().or(is_short.then_some(Exceeded::Bytes))?;
        let ranking = match limit {
            Exceeded::Bytes | Exceeded::Token => &self.ledger.by_bytes,
            Exceeded::Groups => &self.ledger.by_group_bytes,
            Exceeded::Connections => &self.ledger.by_connections,
        };
        let largest = ranking.largest()?;
        // Even the largest user is spared while it has only a small part of the budget.
        if limit == Exceeded::Bytes
            && !budget(config.users_bytes_max).is_large(self.ledger.account(largest).bytes)
        {
            return None;
        }
        // The newest connection is chosen whose close frees what is short: a slot needs one with a socket,
        // and a group needs one of its members.
        let slot = self
            .ledger
            .connections(largest)
            .filter(|slot| limit != Exceeded::Connections || has_socket(*slot))
            .find(|slot| limit != Exceeded::Groups || self.rows[*slot].is_in_group)?;
        Some((slot, limit))
    }
}
