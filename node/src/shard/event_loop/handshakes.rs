//! Queue of new connections whose input may need a TLS handshake or the signature of a token.
//!
//! These cost a thousand times as much as a frame, and anybody can cause them. So addresses take turns, and each turn of
//! the loop reads from connected clients before it reads from more than one newcomer.

use super::Loop;
use super::connections::Flags;
use crate::shard::kernel::Kernel;
use multibeam_proto::Time;
use multibeam_proto::mutations::{self, Mutation};
use multibeam_wire::CloseCode;

impl<K: Kernel> Loop<K> {
    /// Whether new connections go through this queue.
    pub(super) fn has_costly_handshakes(&self) -> bool {
        self.transports.tls.is_some() || !self.shard.config().access.policy.keys.is_empty()
    }

    pub(super) fn queue_handshake(&mut self, slot: u32) {
        let is_shared = !mutations::on(Mutation::HandshakesNotShared);
        self.handshakes.push(is_shared.then(|| self.client_address(slot)), slot);
    }

    /// Reads from at most `count` newcomers while the turn is not full.
    pub(super) fn read_handshakes(&mut self, count: usize, now: Time) {
        for _ in 0..count {
            if self.shard.is_turn_full() {
                break;
            }
            let Some(slot) = self.handshakes.pop() else { break };
            self.read_queued(slot, now);
        }
    }

    /// Refuses the connections of the addresses with the most, if more wait than `handshakes_max`.
    pub(super) fn limit_handshakes(&mut self, now: Time) {
        while self.handshakes.len() > self.limits.handshakes_max
            && let Some(slot) = self.handshakes.pop_last()
        {
            let Some(connection) = self.connections.at_mut(slot) else { continue };
            if connection.flags.has(Flags::HANDSHAKING) && connection.flags.take(Flags::READ_QUEUED) {
                connection.flags.clear(Flags::HANDSHAKING);
                self.refuse(slot, CloseCode::HandshakesMax, now);
                self.enqueue(slot, self.shard.needs(self.connections.id(slot)));
            }
        }
    }
}
