//! Charges what waits in the buffers of a socket, and its unsent `Tail`, to the user of the connection.
//!
//! Most output is gone within milliseconds, so sending only counts bytes. The buffers are measured whenever
//! the timer of the connection expires: at its heartbeats, soon after it has moved many bytes, and each
//! second while something is charged.
//!
//! After a normal close, the kernel would keep the unsent data of a socket. A closing socket that still holds
//! much is therefore reset, at its deadline or earlier if other users need the memory. Until then it counts
//! in full, so the largest user may lose another connection for it.

use super::Loop;
use crate::shard::kernel::Kernel;
use multibeam_model::Time;
use std::time::Duration;

/// A connection is measured soon after it has moved this many bytes. A socket that holds as many is not left
/// to the system when its connection ends, because nobody could be charged for it.
const MANY_BYTES: usize = 16 * 1024;

/// Fewer bytes are not charged. A heartbeat in flight takes about half as many.
const CHARGED_BYTES_MIN: usize = 2048;

/// Time for output to leave before it is charged.
const FIRST_DELAY: Duration = Duration::from_millis(250);

const INTERVAL: Duration = Duration::from_secs(1);

/// What the loop knows about the buffers of one socket.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Buffered {
    charged_kib: u16,
    /// Bytes sent and read since the last measurement; saturates.
    moved: u16,
}

impl Buffered {
    /// Counts bytes that were sent or read. Returns when to measure, if they have just become many.
    #[inline]
    pub(super) fn add(&mut self, bytes: usize, now: Time) -> Option<Time> {
        let before = usize::from(self.moved);
        self.moved = u16::try_from(before + bytes).unwrap_or(u16::MAX);
        (before < MANY_BYTES && before + bytes >= MANY_BYTES).then(|| now + FIRST_DELAY)
    }

    fn charged(self) -> usize {
        usize::from(self.charged_kib) * 1024
    }
}

impl<K: Kernel> Loop<K> {
    /// Brings the charge for the buffers of a connection up to date. That may close its session.
    pub(super) fn measure_buffers(&mut self, slot: u32, now: Time) {
        let Some(sock) = self.connections.sock(slot) else { return };
        let bytes = self.kernel.buffered_bytes(sock)
            + self.connections.tail(slot).charged_bytes()
            + self.shard.held_bytes(slot);
        let is_charged = bytes >= CHARGED_BYTES_MIN;
        let charged_kib =
            if is_charged { u16::try_from(bytes.div_ceil(1024)).unwrap_or(u16::MAX) } else { 0 };
        let id = self.connections.id(slot);
        let after = Buffered { charged_kib, moved: 0 };
        let Some(connection) = self.connections.at_mut(slot) else { return };
        let before = std::mem::replace(&mut connection.buffered, after);
        self.shard.charge_buffers(id, before.charged(), after.charged());
        if is_charged {
            self.timers.set(slot, now + INTERVAL);
        }
    }

    /// Whether the buffers of a connection were large enough for a charge when they were last measured.
    pub(super) fn has_charged_buffers(&self, slot: u32) -> bool {
        self.connections.at(slot).is_some_and(|connection| connection.buffered.charged() > 0)
    }

    /// Whether the socket of a connection holds so much that it has to be reset if it is closed now.
    pub(super) fn holds_many_bytes(&self, slot: u32) -> bool {
        let Some((connection, sock)) = self.connections.at(slot).zip(self.connections.sock(slot)) else {
            return false;
        };
        connection.buffered.charged() + usize::from(connection.buffered.moved) >= MANY_BYTES
            && self.kernel.buffered_bytes(sock) >= MANY_BYTES
    }
}
