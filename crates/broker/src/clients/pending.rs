//! Pending connections: those that are accepted, but have not been admitted. They are counted by address.
//!
//! Anybody can open one, so they have to give way when the slots of a shard run short: the address with the
//! most pending connections loses its oldest one. A connection that was refused counts until its socket is
//! closed, and is the first of its address to go. A client that is admitted takes the slot of a pending
//! connection, however young that is.

use super::ClientsState;
use super::client::Gate;
use multibeam_model::identity::ClientAddress;
use multibeam_model::ids::ClientSlot;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::CloseCode;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tracing::debug;

/// Time for a handshake while the shard has no free slot.
const GRACE: Duration = Duration::from_secs(1);

/// Time for a handshake while the shard has no free socket. It is shorter because new connections wait in the
/// kernel's queue until a pending one is closed.
const GRACE_WITHOUT_SOCKET: Duration = Duration::from_millis(250);

/// An address with more pending connections does not get this time.
const FEW: u32 = 16;

/// Pending connections that are examined to find one with a slot. It is more than a shard keeps without one.
const SEARCHED_MAX: usize = 512;

/// Stands for the time of acceptance of a connection that is closing, and sorts before all others.
const REFUSED: Time = Time(0);

#[derive(Debug, Default)]
pub(super) struct Pending {
    /// The address of each connection, and when it was accepted.
    by_slot: BTreeMap<ClientSlot, (ClientAddress, Time)>,
    by_address: BTreeSet<(ClientAddress, Time, ClientSlot)>,
    counts: BTreeMap<ClientAddress, u32>,
    /// One entry for each address. The last one loses a connection first.
    ranks: BTreeSet<Rank>,
    /// The slots of the shard, as of the last connection that has found none.
    pub(super) connections_max: usize,
}

/// The number of pending connections of an address, and the oldest of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    count: u32,
    oldest: Reverse<(Time, ClientSlot)>,
}

impl Pending {
    pub(super) fn insert(&mut self, slot: ClientSlot, address: ClientAddress, accepted_at: Time) {
        self.by_slot.insert(slot, (address, accepted_at));
        self.change(address, |pending| {
            pending.by_address.insert((address, accepted_at, slot));
            *pending.counts.entry(address).or_default() += 1;
        });
    }

    /// Returns when the connection was accepted, or `None` if it is not pending.
    pub(super) fn remove(&mut self, slot: ClientSlot) -> Option<Time> {
        let (address, accepted_at) = self.by_slot.remove(&slot)?;
        self.change(address, |pending| {
            pending.by_address.remove(&(address, accepted_at, slot));
            if let Some(count @ 2..) = pending.counts.remove(&address) {
                pending.counts.insert(address, count - 1);
            }
        });
        Some(accepted_at)
    }

    /// A connection is closing, so it needs no more time for its handshake.
    pub(super) fn end_grace(&mut self, slot: ClientSlot) {
        if let Some((address, _)) = self.by_slot.get(&slot).copied() {
            self.remove(slot);
            self.insert(slot, address, REFUSED);
        }
    }

    /// Keeps the rank of an address up to date while its connections change.
    fn change(&mut self, address: ClientAddress, change: impl FnOnce(&mut Self)) {
        if let Some(rank) = self.rank(address) {
            self.ranks.remove(&rank);
        }
        change(self);
        self.ranks.extend(self.rank(address));
    }

    fn rank(&self, address: ClientAddress) -> Option<Rank> {
        let count = *self.counts.get(&address)?;
        let (_, accepted_at, slot) = self.by_address.range((address, Time(0), 0)..).next()?;
        Some(Rank { count, oldest: Reverse((*accepted_at, *slot)) })
    }

    pub(super) fn invariants(&self, clients: &ClientsState) {
        for (slot, (address, _)) in &self.by_slot {
            let client = &clients[*slot];
            assert!(!client.was_connected, "slot {slot} is not pending");
            assert_eq!(client.address, *address, "slot {slot} is pending under another address");
        }
        assert_eq!(self.counts.values().sum::<u32>() as usize, self.by_slot.len());
        let ranks: BTreeSet<Rank> = self.counts.keys().filter_map(|address| self.rank(*address)).collect();
        assert_eq!(ranks, self.ranks);
    }
}

impl ClientsState {
    /// Whether the shard has a free slot although it has this many connections, because some of them were
    /// accepted without one.
    pub(super) fn has_free_slot(&self, connections: usize) -> bool {
        let slots = self.pending.by_slot.keys().take(SEARCHED_MAX);
        let without_slot = slots.filter(|slot| self[**slot].gate == Gate::Full).count();
        connections - without_slot < self.pending.connections_max
    }

    /// A connection that has a slot and has not sent its handshake yet, from the address with the most
    /// pending connections.
    pub(super) fn silent_with_slot(&self) -> Option<ClientSlot> {
        let Pending { by_slot, by_address, ranks, .. } = &self.pending;
        let of_rank = |rank: &Rank| {
            let Reverse((_, oldest)) = rank.oldest;
            let (address, _) = by_slot[&oldest];
            by_address.range((address, Time(0), 0)..).take(rank.count as usize).map(|(.., slot)| *slot)
        };
        let mut slots = ranks.iter().rev().flat_map(of_rank).take(SEARCHED_MAX);
        slots.find(|slot| self[*slot].gate == Gate::New)
    }

    /// Chooses a pending connection that has to be closed, with its close code. `new_address` is the address
    /// of a new connection that needs a slot, or `None` if only a socket is needed. The code is
    /// [`CloseCode::HandshakesMax`] if the chosen connection has a slot.
    ///
    /// `None` if no connection is pending, or if the first one to go still has time for its handshake. The
    /// chosen one no longer counts as pending, and the caller closes it.
    pub fn displace_pending(
        &mut self,
        new_address: Option<ClientAddress>,
        now: Time,
    ) -> Option<(ConnectionId, CloseCode)> {
        let Rank { count, oldest: Reverse((accepted_at, slot)) } = *self.pending.ranks.last()?;
        let has_slot = self[slot].gate != Gate::Full;
        let is_refused = self[slot].close_code().is_some();
        let grace = if new_address.is_some() { GRACE } else { GRACE_WITHOUT_SOCKET };
        // An address with many pending connections loses its grace only to other addresses. Its own new
        // connections would otherwise displace the older ones before any handshake is complete.
        let is_crowding_others = count > FEW && new_address != Some(self[slot].address);
        let is_due = is_refused || now >= accepted_at + grace || is_crowding_others;
        if !is_due {
            return None;
        }
        self.pending.remove(slot);
        let code = if has_slot { CloseCode::HandshakesMax } else { CloseCode::ConnectionsMax };
        debug!(
            client = ?self.id(slot),
            code = code.label(),
            pending_of_address = count,
            "displacing a pending handshake"
        );
        Some((self.id(slot), code))
    }
}
