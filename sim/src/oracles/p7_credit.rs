//! P7, bounded: messages in flight to a client never exceed the window that it granted, except for a single
//! frame when nothing else is in flight.
//!
//! Credit is checked at the client's end of each connection. The node acts on one of the client's latest
//! grants, which arrive in order: each message must be allowed by some grant that is not older than the one
//! that allowed the message before.

use crate::frames::{Frame, kind};
use std::collections::VecDeque;

pub(crate) const ORACLE: &str = "P7";

/// A message counts with its payload and the fixed header.
const HEADER_BYTES: u64 = 16;

/// Acknowledgement and window of one frame of a client.
#[derive(Clone, Copy, Debug)]
struct Grant {
    acked: u32,
    window_bytes: u64,
}

/// Messages in flight to one client, and the grants that may be in force.
#[derive(Debug, Default)]
pub struct Ledger {
    unit_log2: u32,
    grants: VecDeque<Grant>,
    /// Messages that at least one of these grants leaves unacknowledged: number and bytes.
    messages: VecDeque<(u32, u64)>,
}

impl Ledger {
    /// The client sent a frame. Its grant applies from its last byte on.
    pub fn client_sent(&mut self, frame: &Frame) {
        if frame.kind == kind::HELLO
            && let Some([_, unit_log2]) = frame.numbers()
        {
            self.unit_log2 = unit_log2.min(15) as u32;
        }
        let window_bytes = u64::from(frame.window) << self.unit_log2;
        self.grants.push_back(Grant { acked: frame.ack, window_bytes });
    }

    /// The client received a frame.
    ///
    /// # Errors
    /// No grant allows it.
    pub fn client_received(&mut self, frame: &Frame) -> Result<(), String> {
        if frame.kind != kind::DATA {
            return Ok(());
        }
        let bytes = HEADER_BYTES + frame.payload.len() as u64;
        let allows = |grants: &Grant| {
            let is_unacknowledged = |seq: u32| grants.acked.wrapping_sub(seq).cast_signed() < 0;
            let flight = self.messages.iter().filter(|(seq, _)| is_unacknowledged(*seq));
            let before: u64 = flight.map(|(_, bytes)| bytes).sum();
            if before == 0 { grants.window_bytes > 0 } else { before + bytes <= grants.window_bytes }
        };
        let Some(first) = self.grants.iter().position(allows) else {
            let newest = self.grants.back();
            let seq = frame.seq;
            return Err(format!(
                "frame {seq} with {bytes} bytes exceeds every grant; the newest is {newest:?}"
            ));
        };
        self.grants.drain(..first);
        self.messages.push_back((frame.seq, bytes));
        if let Some(oldest) = self.grants.front() {
            let acked = oldest.acked;
            while self.messages.front().is_some_and(|(seq, _)| acked.wrapping_sub(*seq).cast_signed() >= 0) {
                self.messages.pop_front();
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A ledger with a window unit of one byte.
    #[derive(Default)]
    struct Rig(Ledger);

    impl Rig {
        fn say(&mut self, ack: u32, window: u16) {
            self.0.client_sent(&Frame { kind: 2, ack, window, ..Frame::default() });
        }

        fn may(&mut self, seq: u32, bytes: usize) -> bool {
            // Each message counts at least the 16 bytes of a header.
            let payload = vec![0; bytes.saturating_sub(16)];
            self.0.client_received(&Frame { kind: kind::DATA, seq, payload, ..Frame::default() }).is_ok()
        }
    }

    #[test]
    fn message_without_grant_fails() {
        let mut rig = Rig::default();
        assert!(!rig.may(1, 1));
        rig.say(0, 0);
        assert!(!rig.may(1, 1));
    }

    #[test]
    fn single_message_may_exceed_window() {
        let mut rig = Rig::default();
        rig.say(0, 1);
        assert!(rig.may(1, 500));
        assert!(!rig.may(2, 1));
        rig.say(2, 32);
        assert!(rig.may(3, 16));
        assert!(rig.may(4, 16));
        assert!(!rig.may(5, 16));
    }

    #[test]
    fn superseded_grant_does_not_apply_again() {
        let mut rig = Rig::default();
        rig.say(0, 100);
        rig.say(0, 0);
        rig.say(0, 40);
        assert!(rig.may(1, 80), "the first statement may still be the newest one that the node has");
        assert!(rig.may(2, 20));
        rig.say(2, 40);
        assert!(rig.may(3, 40));
        assert!(!rig.may(4, 16));
        rig.say(3, 20);
        assert!(rig.may(4, 20));
        assert!(!rig.may(5, 20), "only the statement before the last would allow it");
    }

    #[test]
    fn window_unit_comes_from_hello() {
        let mut rig = Rig::default();
        let hello = Frame { kind: kind::HELLO, window: 2, payload: vec![0, 4], ..Frame::default() };
        rig.0.client_sent(&hello);
        assert!(rig.may(1, 16));
        assert!(rig.may(2, 16));
        assert!(!rig.may(3, 16));
    }
}
