//! Partial frames of a shard: the received parts of incomplete frames, and input that a stalled session has not taken
//! yet.
//!
//! They share a budget, of which each client address has a share. When the budget is exceeded, the connection with the
//! oldest input is closed, first among the addresses that are above their share. So a client that begins many frames
//! and completes none evicts its own connections, and other clients can still send frames in several pieces.

use multibeam_proto::ClientAddress;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

/// When the budget is exceeded, an address may keep a quarter of it. That is enough for many clients behind one NAT,
/// and too little for a few addresses to use up the budget.
const SHARES: usize = 4;

/// Counted for each connection besides its buffer: its entries in the tables below, and its rarely needed state.
pub(super) const ENTRY_BYTES: usize = 256;

// The nodes of a B-tree are at least half full.
const _: () = assert!(
    2 * (size_of::<(PartialId, Input)>()
        + size_of::<(ClientAddress, PartialId)>()
        + size_of::<(ClientAddress, usize)>())
        + super::connections::footprint().rare
        <= ENTRY_BYTES
);

/// Identifies a partial frame. A newer one has a higher number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PartialId(NonZeroU64);

/// The partial frame of one connection.
#[derive(Debug)]
struct Input {
    slot: u32,
    address: ClientAddress,
    bytes: Vec<u8>,
    progress: Progress,
}

/// How far a partial frame has been decoded, and how many bytes it needs.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    /// Bytes at the end that the transport has not decoded. Those before them are for the session.
    pub(super) held: u32,
    /// Length of the session's bytes at which it can make progress; 0 if it was stalled.
    pub(super) needed: u32,
}

impl Input {
    fn reserved(&self) -> usize {
        ENTRY_BYTES + self.bytes.capacity()
    }
}

#[derive(Debug)]
pub(super) struct PartialFrames {
    bytes_max: usize,
    next: PartialId,
    /// Oldest first.
    inputs: BTreeMap<PartialId, Input>,
    by_address: BTreeSet<(ClientAddress, PartialId)>,
    /// Bytes reserved by all inputs.
    reserved: usize,
    /// Bytes reserved by address.
    shares: BTreeMap<ClientAddress, usize>,
    /// Addresses above their share. They are few, since their sum is at most the budget and one input.
    above: Vec<ClientAddress>,
}

impl PartialFrames {
    pub(super) const fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            next: PartialId(NonZeroU64::MIN),
            inputs: BTreeMap::new(),
            by_address: BTreeSet::new(),
            reserved: 0,
            shares: BTreeMap::new(),
            above: Vec::new(),
        }
    }

    /// Bytes reserved by all inputs.
    pub(super) const fn reserved(&self) -> usize {
        self.reserved
    }

    pub(super) fn bytes(&self, id: PartialId) -> &[u8] {
        &self.inputs[&id].bytes
    }

    pub(super) fn progress(&self, id: PartialId) -> Progress {
        self.inputs[&id].progress
    }

    /// Whether the session can make progress.
    pub(super) fn is_ready(&self, id: PartialId) -> bool {
        let input = &self.inputs[&id];
        input.bytes.len() >= (input.progress.held + input.progress.needed) as usize
    }

    /// Stores the first bytes of a frame. Afterwards the budget may be exceeded; see [`PartialFrames::excess`].
    pub(super) fn insert(
        &mut self,
        slot: u32,
        address: ClientAddress,
        bytes: &[u8],
        progress: Progress,
    ) -> PartialId {
        let id = self.next;
        self.next = PartialId(id.0.saturating_add(1));
        let input = Input { slot, address, bytes: bytes.to_vec(), progress };
        self.charge(address, 0, input.reserved());
        self.by_address.insert((address, id));
        self.inputs.insert(id, input);
        id
    }

    /// Replaces the undecoded bytes of a partial frame with `more`. Afterwards the budget may be exceeded; see
    /// [`PartialFrames::excess`].
    pub(super) fn append(&mut self, id: PartialId, more: &[u8], progress: Progress) {
        let Some(input) = self.inputs.get_mut(&id) else {
            unreachable!("{id:?} is not a stored partial frame")
        };
        input.bytes.truncate(input.bytes.len() - input.progress.held as usize);
        input.progress = progress;
        // The length of what a transport holds is not known in advance.
        let needed = if progress.held > 0 { usize::MAX } else { progress.needed as usize };
        let (before, address) = (input.reserved(), input.address);
        let length = input.bytes.len() + more.len();
        if length > input.bytes.capacity() {
            // A frame that arrives byte by byte is copied only at each doubling. A client can't reserve more than
            // twice what it has sent.
            let capacity = length.max(needed.min(2 * input.bytes.capacity()));
            input.bytes.reserve_exact(capacity - input.bytes.len());
        }
        input.bytes.extend_from_slice(more);
        let after = input.reserved();
        self.charge(address, before, after);
    }

    pub(super) fn remove(&mut self, id: PartialId) {
        let Some(input) = self.inputs.remove(&id) else {
            unreachable!("{id:?} is not a stored partial frame")
        };
        self.by_address.remove(&(input.address, id));
        self.charge(input.address, input.reserved(), 0);
    }

    /// The slot of the connection that has to be closed because the budget is exceeded.
    pub(super) fn excess(&self) -> Option<u32> {
        if self.reserved <= self.bytes_max {
            return None;
        }
        let above = self.above.iter().max_by_key(|address| self.shares[address]);
        let oldest = match above {
            Some(address) => {
                self.by_address.range((*address, PartialId(NonZeroU64::MIN))..).next().map(|(_, id)| id)
            }
            None => self.inputs.keys().next(),
        };
        oldest.map(|id| self.inputs[id].slot)
    }

    /// Checks that the sums and the order by address agree with the inputs; slow.
    pub(super) fn invariants(&self) {
        let mut shares = BTreeMap::new();
        for (id, input) in &self.inputs {
            assert!(
                self.by_address.contains(&(input.address, *id)),
                "{id:?} is missing in the order by address"
            );
            *shares.entry(input.address).or_default() += input.reserved();
        }
        assert_eq!((self.by_address.len(), &self.shares), (self.inputs.len(), &shares));
        assert_eq!(self.reserved, shares.values().sum::<usize>());
        for (address, share) in shares {
            assert_eq!(
                self.above.contains(&address),
                share > self.bytes_max / SHARES,
                "{address:?}: {share}"
            );
        }
    }

    /// Changes what an address has reserved.
    fn charge(&mut self, address: ClientAddress, before: usize, after: usize) {
        self.reserved = self.reserved + after - before;
        let share = self.shares.entry(address).or_default();
        *share = *share + after - before;
        let is_above = *share > self.bytes_max / SHARES;
        if *share == 0 {
            self.shares.remove(&address);
        }
        match self.above.iter().position(|above| *above == address) {
            None if is_above => self.above.push(address),
            Some(at) if !is_above => _ = self.above.swap_remove(at),
            Some(_) | None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_random::Random;
    use std::net::{IpAddr, Ipv4Addr};

    const fn needing(needed: u32) -> Progress {
        Progress { held: 0, needed }
    }

    fn address(number: u8) -> ClientAddress {
        IpAddr::from(Ipv4Addr::new(10, 0, 0, number)).into()
    }

    /// Removes inputs until the budget is met; returns their slots.
    fn displaced(partial: &mut PartialFrames, ids: &mut BTreeMap<u32, PartialId>) -> Vec<u32> {
        let mut slots = Vec::new();
        while let Some(slot) = partial.excess() {
            partial.remove(ids.remove(&slot).expect("not displaced yet"));
            slots.push(slot);
        }
        partial.invariants();
        slots
    }

    #[test]
    fn oldest_input_of_an_address_above_its_share_is_displaced_first() {
        let each = ENTRY_BYTES + 744;
        let mut partial = PartialFrames::new(8 * each);
        let mut ids = BTreeMap::new();
        // Two clients with one input each, and one with six, which is above its share of two.
        for (slot, from) in [(0, 1), (1, 2), (2, 3), (3, 3), (4, 3), (5, 3), (6, 3), (7, 3)] {
            ids.insert(slot, partial.insert(slot, address(from), &[0; 744], needing(1000)));
        }
        assert!(displaced(&mut partial, &mut ids).is_empty());
        for (slot, from) in [(8, 4), (9, 4), (10, 5), (11, 5)] {
            ids.insert(slot, partial.insert(slot, address(from), &[0; 744], needing(1000)));
        }
        assert_eq!(displaced(&mut partial, &mut ids), [2, 3, 4, 5]);
        // Now no address is above its share.
        for (slot, from) in [(12, 6), (13, 7)] {
            ids.insert(slot, partial.insert(slot, address(from), &[0; 744], needing(1000)));
        }
        assert_eq!(displaced(&mut partial, &mut ids), [0, 1]);
    }

    #[test]
    fn frame_that_arrives_byte_by_byte_reserves_at_most_twice_its_bytes() {
        let mut partial = PartialFrames::new(1 << 20);
        let id = partial.insert(0, address(1), b"x", needing(1000));
        let mut capacities = BTreeSet::new();
        for length in 2..1000 {
            partial.append(id, b"x", needing(1000));
            let buffer = partial.reserved() - ENTRY_BYTES;
            assert!((length..=2 * length).contains(&buffer) && buffer <= 1000, "{buffer} for {length} bytes");
            capacities.insert(buffer);
        }
        assert!(capacities.len() <= 11, "copied {} times", capacities.len());
        assert!(partial.bytes(id) == [b'x'; 999] && !partial.is_ready(id));
        partial.append(id, b"x", needing(1000));
        assert!(partial.is_ready(id));
    }

    #[test]
    fn sums_agree_with_the_inputs_after_random_operations() {
        let mut random = Random::new(1);
        let mut partial = PartialFrames::new(10_000);
        let mut ids = BTreeMap::new();
        let mut displaced_inputs = 0;
        for slot in 0..3000 {
            let bytes = vec![7; 1 + random.below(700) as usize];
            match random.below(4) {
                0 => {
                    if let Some((_, id)) = ids.pop_first() {
                        partial.remove(id);
                    }
                }
                1 if !ids.is_empty() => {
                    partial.append(*ids.values().last().expect("one"), &bytes, needing(900))
                }
                _ => {
                    _ = ids.insert(
                        slot,
                        partial.insert(slot, address(random.below(6) as u8), &bytes, needing(900)),
                    )
                }
            }
            displaced_inputs += displaced(&mut partial, &mut ids).len();
            assert!(partial.reserved() <= 10_000);
        }
        ids.into_values().for_each(|id| partial.remove(id));
        partial.invariants();
        assert!(partial.reserved() == 0 && displaced_inputs > 100, "{displaced_inputs} displaced");
    }
}
