//! Queue of pending handshakes: new connections whose input may need a TLS handshake or the check of a token.
//!
//! A handshake costs a thousand times as much as a frame, and needs no credentials to start. So addresses are
//! served round-robin, and each turn of the loop reads at most one pending handshake before it reads from
//! connected clients.

use super::Loop;
use super::connections::Flags;
use crate::shard::kernel::Kernel;
use multibeam_model::Time;
use multibeam_wire::CloseCode;

impl<K: Kernel> Loop<K> {
    /// Whether new connections go through this queue.
    pub(super) fn has_costly_handshakes(&self) -> bool {
        self.transports.tls.is_some() || !self.shard.config().access.policy.keys.is_empty()
    }

    pub(super) fn queue_handshake(&mut self, slot: u32) {
        // Until its handshake is done, the user of a connection is its address.
        self.handshakes.push(self.shard.user_key(slot), slot);
    }

    /// Reads at most `count` pending handshakes while the turn is not full.
    pub(super) fn read_handshakes(&mut self, count: usize, now: Time) {
        for _ in 0..count {
            if self.shard.is_turn_full() {
                break;
            }
            let Some(slot) = self.handshakes.pop() else { break };
            self.read_queued(slot, now);
        }
    }

    /// If more than `handshakes_max` handshakes are pending, refuses some from the addresses that have the
    /// most.
    pub(super) fn limit_handshakes(&mut self, now: Time) {
        while self.handshakes.len() > self.limits.handshakes_max
            && let Some(slot) = self.handshakes.shed()
        {
            // The entry may be from a connection that has been closed, and the slot may have a new one.
            let Some(connection) = self.connections.at_mut(slot) else { continue };
            if connection.flags.contains(Flags::HANDSHAKING) && connection.flags.take(Flags::READ_QUEUED) {
                connection.flags.remove(Flags::HANDSHAKING);
                self.refuse(slot, CloseCode::HandshakesMax, now);
                // The refusal has to be sent, and the input is now discarded through the ordinary queue.
                self.enqueue(slot, self.shard.needs(self.connections.id(slot)));
            }
        }
    }
}
