//! Reassembles messages that arrive in parts, within limits.

use multibeam_consensus::RPC_BYTES_MAX;
use multibeam_wire::link::Part;
use std::collections::BTreeMap;

/// Bytes of all incomplete messages of a connection: two of the largest.
pub(super) const BYTES_MAX: usize = 2 * RPC_BYTES_MAX;

/// Incomplete messages of a connection.
pub(super) const MESSAGES_MAX: usize = 64;

/// The peer exceeded a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LimitExceeded;

#[derive(Debug, Default)]
pub(super) struct Parts {
    incomplete: BTreeMap<u64, Vec<u8>>,
    bytes: usize,
}

impl Parts {
    /// Adds a part. Returns the message if it is complete. `number` identifies the message, because the parts
    /// of several may alternate.
    pub(super) fn add(&mut self, number: u64, part: &Part<'_>) -> Result<Option<Vec<u8>>, LimitExceeded> {
        let is_first_part = !self.incomplete.contains_key(&number);
        if is_first_part && !part.more {
            return Ok(Some(part.bytes.to_vec()));
        }
        self.bytes += part.bytes.len();
        if self.bytes > BYTES_MAX || (is_first_part && self.incomplete.len() >= MESSAGES_MAX) {
            return Err(LimitExceeded);
        }
        let message = self.incomplete.entry(number).or_default();
        message.extend_from_slice(part.bytes);
        if part.more {
            return Ok(None);
        }
        let whole = self.incomplete.remove(&number).unwrap_or_default();
        self.bytes -= whole.len();
        Ok(Some(whole))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interleaved_parts_are_reassembled_within_limits() {
        let mut parts = Parts::default();
        let part = |more, bytes| Part { more, bytes };
        assert_eq!(parts.add(1, &part(true, b"ab")), Ok(None));
        assert_eq!(parts.add(2, &part(false, b"whole")), Ok(Some(b"whole".to_vec())));
        assert_eq!(parts.add(3, &part(true, b"x")), Ok(None));
        assert_eq!(parts.add(1, &part(false, b"c")), Ok(Some(b"abc".to_vec())));
        assert_eq!((parts.bytes, parts.incomplete.len()), (1, 1));
        let long = vec![0; 65_024];
        let ends = (0..=BYTES_MAX / long.len()).find_map(|_| parts.add(9, &part(true, &long)).err());
        assert_eq!(ends, Some(LimitExceeded));
        let mut parts = Parts::default();
        let ends = (0..100).find(|number| parts.add(*number, &part(true, b"")).is_err());
        assert_eq!(ends, Some(MESSAGES_MAX as u64));
        assert_eq!(parts.add(0, &part(false, b"end")), Ok(Some(b"end".to_vec())), "it was within the limit");
    }
}
