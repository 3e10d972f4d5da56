//! Framing of data connections: each message follows a prefix with its length and partition.
//!
//! ```text
//!  length u32 │ partition u32 │ message          both numbers are big-endian; a keep-alive is
//!  0          │ ffffff, pace  │                  a prefix alone
//! ```

use multibeam_broker::commands::command::{PEER_MESSAGE_BYTES_MAX, PEER_PREFIX_BYTES};

/// Takes the position of the partition's number in a keep-alive, with the `pace` in its last byte.
const KEEP_ALIVE_PARTITION: u32 = 0xffff_ff00;

/// A keep-alive that announces the sender's `pace`: the number of idle heartbeat intervals before it sends
/// one.
pub(super) const fn keep_alive(pace: u8) -> [u8; PEER_PREFIX_BYTES] {
    [0, 0, 0, 0, 0xff, 0xff, 0xff, pace]
}

/// The `pace`, if this number in the position of a partition marks a keep-alive.
pub(super) fn announced_pace(partition: u32) -> Option<u8> {
    partition.checked_sub(KEEP_ALIVE_PARTITION).map(|pace| pace as u8)
}

/// Memory that a connection keeps for incomplete messages. A longer one is rare, and its memory is freed.
const KEPT_BYTES_MAX: usize = 64 << 10;

/// The length in a prefix is above [`PEER_MESSAGE_BYTES_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MessageTooLong(pub(super) u32);

/// Splits the bytes of a connection into messages.
#[derive(Debug, Default)]
pub(super) struct Splitter {
    /// Start of a message whose rest has not arrived; empty between messages.
    incomplete: Vec<u8>,
}

impl Splitter {
    /// Calls `each` with the partition's number and the bytes of each whole message, prefix included. An
    /// incomplete message at the end is kept for the next call. A keep-alive counts as a message.
    pub(super) fn split(
        &mut self,
        mut bytes: &[u8],
        mut each: impl FnMut(u32, &[u8]),
    ) -> Result<(), MessageTooLong> {
        while !self.incomplete.is_empty() {
            let missing = missing_bytes(&self.incomplete)?;
            if missing == 0 {
                each(partition(&self.incomplete), &self.incomplete);
                self.incomplete.clear();
                self.incomplete.shrink_to(KEPT_BYTES_MAX);
            } else if bytes.is_empty() {
                return Ok(());
            } else {
                let (next, rest) = bytes.split_at(missing.min(bytes.len()));
                self.incomplete.extend_from_slice(next);
                bytes = rest;
            }
        }
        while !bytes.is_empty() && missing_bytes(bytes)? == 0 {
            let (message, rest) = bytes.split_at(PEER_PREFIX_BYTES + length(bytes) as usize);
            each(partition(message), message);
            bytes = rest;
        }
        self.incomplete.extend_from_slice(bytes);
        Ok(())
    }
}

/// Number of messages in `bytes`, which consist of whole messages.
pub(super) fn count(mut bytes: &[u8]) -> u64 {
    let mut count = 0;
    while bytes.len() >= PEER_PREFIX_BYTES {
        count += 1;
        bytes = bytes.get(PEER_PREFIX_BYTES + length(bytes) as usize..).unwrap_or(&[]);
    }
    debug_assert!(bytes.is_empty(), "a shard sent an incomplete message");
    count
}

/// Bytes between the end of `start` and the end of its first message, or of the prefix while that is
/// incomplete; 0 if the message is whole.
fn missing_bytes(start: &[u8]) -> Result<usize, MessageTooLong> {
    if start.len() < PEER_PREFIX_BYTES {
        return Ok(PEER_PREFIX_BYTES - start.len());
    }
    let length = length(start);
    if length as usize > PEER_MESSAGE_BYTES_MAX {
        return Err(MessageTooLong(length));
    }
    Ok((PEER_PREFIX_BYTES + length as usize).saturating_sub(start.len()))
}

fn length(message: &[u8]) -> u32 {
    number_at(message, 0)
}

fn partition(message: &[u8]) -> u32 {
    number_at(message, 4)
}

fn number_at(message: &[u8], at: usize) -> u32 {
    message[at..].first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Appends a message to `out`.
    pub(crate) fn put(partition: u32, message: &[u8], out: &mut Vec<u8>) {
        out.extend_from_slice(&(message.len() as u32).to_be_bytes());
        out.extend_from_slice(&partition.to_be_bytes());
        out.extend_from_slice(message);
    }

    #[test]
    fn messages_are_found_however_the_bytes_are_cut() {
        let mut bytes = keep_alive(0).to_vec();
        put(1, b"first", &mut bytes);
        put(2, b"", &mut bytes);
        put(0x0003_0004, &[7; 300], &mut bytes);
        let expected =
            [(KEEP_ALIVE_PARTITION, 8), (1, 13), (2, 8), (0x0003_0004, 308)].map(|it: (u32, usize)| it);
        for step in 1..=bytes.len() {
            let mut splitter = Splitter::default();
            let mut found = Vec::new();
            let mut all = Vec::new();
            for part in bytes.chunks(step) {
                let each = |partition, message: &[u8]| {
                    found.push((partition, message.len()));
                    all.extend_from_slice(message);
                };
                splitter.split(part, each).unwrap();
            }
            assert_eq!((found.as_slice(), &all), (expected.as_slice(), &bytes), "in steps of {step}");
        }
        assert_eq!(count(&bytes), 4);
    }

    #[test]
    fn message_above_the_limit_is_rejected_by_its_prefix() {
        let longest = PEER_MESSAGE_BYTES_MAX as u32;
        for (length, good) in [(longest, true), (longest + 1, false), (u32::MAX, false)] {
            let mut prefix = length.to_be_bytes().to_vec();
            prefix.extend_from_slice(&[0; 4]);
            for cut in [1, 8] {
                let (first, rest) = prefix.split_at(cut);
                let mut splitter = Splitter::default();
                let split = splitter.split(first, |_, _| {}).and_then(|()| splitter.split(rest, |_, _| {}));
                assert_eq!(split, if good { Ok(()) } else { Err(MessageTooLong(length)) });
            }
        }
    }
}
