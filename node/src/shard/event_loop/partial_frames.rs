//! Partial frames of a shard: the received parts of incomplete frames, and input that a stalled session has
//! not taken yet.
//!
//! The event loop charges each one to the user of its connection.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

/// Counted for each connection besides its buffer: its entry in the table below, and its rarely needed state.
pub(super) const ENTRY_BYTES: usize = 256;

// The nodes of a B-tree are at least half full.
const _: () =
    assert!(2 * size_of::<(PartialId, Input)>() + super::connections::footprint().rare <= ENTRY_BYTES);

/// Identifies a partial frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PartialId(NonZeroU64);

/// The partial frame of one connection.
#[derive(Debug)]
struct Input {
    bytes: Vec<u8>,
    decode_state: DecodeState,
}

/// How far a partial frame has been decoded, and how many bytes it needs.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DecodeState {
    /// Bytes at the end that the transport has not decoded. Those before them are for the session.
    pub(super) held: u32,
    /// Length of the session's bytes at which it can go on; 0 if it was stalled.
    pub(super) needed: u32,
}

impl Input {
    fn reserved(&self) -> usize {
        ENTRY_BYTES + self.bytes.capacity()
    }
}

#[derive(Debug)]
pub(super) struct PartialFrames {
    next: PartialId,
    inputs: BTreeMap<PartialId, Input>,
    /// Bytes reserved by all inputs.
    reserved: usize,
}

impl PartialFrames {
    pub(super) const fn new() -> Self {
        Self { next: PartialId(NonZeroU64::MIN), inputs: BTreeMap::new(), reserved: 0 }
    }

    /// Bytes reserved by all inputs.
    pub(super) const fn reserved(&self) -> usize {
        self.reserved
    }

    pub(super) fn bytes(&self, id: PartialId) -> &[u8] {
        &self.inputs[&id].bytes
    }

    pub(super) fn decode_state(&self, id: PartialId) -> DecodeState {
        self.inputs[&id].decode_state
    }

    /// Whether enough bytes have arrived for the session to go on.
    pub(super) fn is_ready(&self, id: PartialId) -> bool {
        let input = &self.inputs[&id];
        input.bytes.len() >= (input.decode_state.held + input.decode_state.needed) as usize
    }

    /// Stores the first bytes of a frame.
    pub(super) fn insert(&mut self, bytes: &[u8], decode_state: DecodeState) -> PartialId {
        let id = self.next;
        self.next = PartialId(id.0.saturating_add(1));
        let input = Input { bytes: bytes.to_vec(), decode_state };
        self.reserved += input.reserved();
        self.inputs.insert(id, input);
        id
    }

    /// Replaces the undecoded bytes of a partial frame with `more`. `more` begins with whatever the transport
    /// has made of those bytes, and `decode_state` describes the result.
    pub(super) fn append(&mut self, id: PartialId, more: &[u8], decode_state: DecodeState) {
        let Some(input) = self.inputs.get_mut(&id) else {
            unreachable!("{id:?} is not a stored partial frame")
        };
        input.bytes.truncate(input.bytes.len() - input.decode_state.held as usize);
        input.decode_state = decode_state;
        // The length of what a transport holds is not known in advance.
        let needed = if decode_state.held > 0 { usize::MAX } else { decode_state.needed as usize };
        let before = input.reserved();
        let length = input.bytes.len() + more.len();
        if length > input.bytes.capacity() {
            // A frame that arrives byte by byte is copied only at each doubling. A client can't reserve more
            // than twice what it has sent.
            let capacity = length.max(needed.min(2 * input.bytes.capacity()));
            input.bytes.reserve_exact(capacity - input.bytes.len());
        }
        input.bytes.extend_from_slice(more);
        self.reserved += input.reserved() - before;
    }

    pub(super) fn remove(&mut self, id: PartialId) {
        let Some(input) = self.inputs.remove(&id) else {
            unreachable!("{id:?} is not a stored partial frame")
        };
        self.reserved -= input.reserved();
    }

    /// Checks that the sum agrees with the inputs; slow.
    pub(super) fn invariants(&self) {
        assert_eq!(self.reserved, self.inputs.values().map(Input::reserved).sum::<usize>());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    const fn needing(needed: u32) -> DecodeState {
        DecodeState { held: 0, needed }
    }

    #[test]
    fn frame_that_arrives_byte_by_byte_reserves_at_most_twice_its_bytes() {
        let mut partial = PartialFrames::new();
        let id = partial.insert(b"x", needing(1000));
        let mut capacities = BTreeSet::new();
        for length in 2..1000 {
            partial.append(id, b"x", needing(1000));
            let buffer = partial.reserved() - ENTRY_BYTES;
            assert!((length..=2 * length).contains(&buffer), "{buffer} for {length} bytes");
            assert!(buffer <= 1000, "{buffer} is more than the frame needs");
            capacities.insert(buffer);
        }
        assert!(capacities.len() <= 11, "copied {} times", capacities.len());
        assert_eq!(partial.bytes(id), [b'x'; 999]);
        assert!(!partial.is_ready(id));
        partial.append(id, b"x", needing(1000));
        assert!(partial.is_ready(id));
        partial.invariants();
    }
}
