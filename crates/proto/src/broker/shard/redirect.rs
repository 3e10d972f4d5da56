//! Redirect: asks clients to use another node. All of them if the node is isolated or about to stop, until that is
//! withdrawn; some if it has more than its share.
//!
//! Each change that concerns all has a number, and each session stores the number of the last change that it has sent. So
//! nothing is queued, and a slow client only gets the latest change.

use super::{Shard, touch};
use crate::broker::command::Redirect;
use crate::broker::session::{BALANCED, Phase};
use crate::ids::ConnectionId;
use multibeam_wire::CloseCode;
use smol_str::SmolStr;
use std::sync::Arc;

/// Slots that are looked at: at least so many, and more if many clients are to leave.
const SLOTS_MIN: u32 = 2048;
const SLOTS_EACH: u32 = 64;

#[derive(Debug, Default)]
pub(crate) struct Redirects {
    pub(crate) all: Redirect,
    /// Nodes with fewer clients than their share.
    pub(crate) balance_to: Arc<[SmolStr]>,
    /// Slot of the last client that was asked to use one of them.
    balanced_slot: u32,
}

impl Shard {
    /// Redirects all clients to other nodes, or withdraws that.
    pub(super) fn set_redirect(&mut self, redirect: Redirect) {
        if self.redirects.all == redirect {
            return;
        }
        self.redirects.all = redirect;
        // Never 0, with which sessions start, so that new clients get the redirect.
        self.status.redirect = if self.status.redirect + 1 < BALANCED { self.status.redirect + 1 } else { 1 };
        for id in self.open_sessions() {
            if redirect == Redirect::Closed {
                self.close(id, CloseCode::Excluded);
            }
            touch(&mut self.sessions, &mut self.touched, id);
        }
    }

    /// Asks so many clients to use one of the nodes at these addresses. Each time it is the turn of others.
    pub(super) fn balance(&mut self, clients: u32, to: Arc<[SmolStr]>) {
        if self.redirects.all != Redirect::None || to.is_empty() {
            return;
        }
        self.redirects.balance_to = to;
        let (mut left, slots) = (clients, self.sessions.slots());
        for _ in 0..slots.min(clients.saturating_mul(SLOTS_EACH).max(SLOTS_MIN)) {
            if left == 0 {
                break;
            }
            self.redirects.balanced_slot = (self.redirects.balanced_slot + 1) % slots;
            let Some(session) = self.sessions.at_mut(self.redirects.balanced_slot) else { continue };
            if session.phase == Phase::Open && session.ask_to_leave(self.status) {
                left -= 1;
                let id = ConnectionId { slot: self.redirects.balanced_slot, generation: session.generation };
                touch(&mut self.sessions, &mut self.touched, id);
            }
        }
    }
}
