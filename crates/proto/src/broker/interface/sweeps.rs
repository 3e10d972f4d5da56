//! Events that concern all clients: a revocation, a redirect, the stop of the node, or many tokens that expire together. Their work is
//! spread over turns, so that the other clients do not wait for it.

use super::{Broker, Halted};
use crate::broker::base::work;
use crate::ids::ConnectionId;
use crate::time::Time;
use multibeam_wire::{CloseCode, ErrorCode};

impl Broker<'_> {
    /// Continues to end the subscriptions whose tokens have expired, and to check clients after a revocation or a change of the
    /// policy. This takes at most half of the output of a turn.
    pub(crate) fn check_revocations(&mut self) {
        self.0.clients.begin_revocation_check(self.0.turn.routes().epoch);
        let work_max = self.0.turn.end_of_share();
        let mut outputs = self.0.turn.output_capacity.div_ceil(2);
        while self.0.turn.work < work_max && outputs > 0 {
            if let Some((id, subscription)) = self.0.clients.expired_token(self.0.turn) {
                self.withdraw(id, subscription, ErrorCode::TokenExpired);
                outputs -= 1;
            } else if let Some(id) = self.0.clients.poll_unchecked() {
                outputs -= usize::from(self.check_rights(id));
            } else {
                return;
            }
        }
    }

    /// Dismisses an open client if its token was revoked, and ends the subscriptions that it may not keep. Returns whether any has
    /// ended in the second way.
    pub(crate) fn check_rights(&mut self, id: ConnectionId) -> bool {
        self.0.turn.work += work::SUBSCRIPTION;
        let Err(error) = self.0.clients().check_revocation(id) else { return self.check_subscriptions(id) };
        self.dismiss(id, error.close_code());
        false
    }

    /// Called when a timer of a client expires. Dismisses the client if its token has expired, and fails if that has closed it.
    pub(crate) fn dismiss_if_expired(&mut self, id: ConnectionId, now: Time) -> Result<(), Halted> {
        let Err(error) = self.0.clients[id.slot].check_expiry(&self.0.turn.config, now) else {
            return Ok(());
        };
        self.dismiss(id, error.close_code());
        if self.0.clients[id.slot].accepts_input() { Ok(()) } else { Err(Halted) }
    }

    pub(super) fn dismiss(&mut self, id: ConnectionId, code: CloseCode) {
        self.0.turn.work += work::FRAME;
        if !self.0.subscriptions().dismiss(id, code) {
            self.close_dismissed(id, code);
        }
    }

    /// Closes a client if it is dismissed.
    #[inline]
    pub(crate) fn check_dismissal(&mut self, id: ConnectionId) -> Result<(), Halted> {
        let Some(code) = self.0.clients[id.slot].dismissal() else { return Ok(()) };
        self.close_dismissed(id, code);
        Err(Halted)
    }

    /// The token is checked once more, so that no error text has to be kept for each client that waits.
    #[cold]
    fn close_dismissed(&mut self, id: ConnectionId, code: CloseCode) {
        let expiry = self.0.clients[id.slot].check_expiry(&self.0.turn.config, self.0.turn.now);
        match self.0.clients().check_revocation(id).and(expiry) {
            Ok(()) => self.close(id, code),
            Err(error) => self.deny(id, &error),
        }
    }

    /// Continues to tell clients about a redirect or the stop, and closes dismissed clients as fast as their rate allows. This
    /// takes at most half of the output of a turn.
    pub(crate) fn notify_clients(&mut self) {
        let work_max = self.0.turn.end_of_share();
        for _ in 0..self.0.turn.output_capacity.div_ceil(2) {
            if let Some(id) = self.0.clients.poll_unannounced() {
                self.announce(id);
            } else if let Some((id, code)) = self.0.clients.poll_dismissed(self.0.turn) {
                self.close_dismissed(id, code);
            } else {
                return;
            }
            self.0.turn.work += work::FRAME;
            if self.0.turn.work >= work_max {
                return;
            }
        }
    }

    /// Tells the clients of the HTTP API about a redirect or the stop. There are few of them, and they need no system call.
    pub(crate) fn announce_to_api(&mut self) {
        self.0.clients.socketless_ids().into_iter().for_each(|id| self.announce(id));
    }

    fn announce(&mut self, id: ConnectionId) {
        match self.0.clients.close_code_for_all() {
            Some(code) => self.close(id, code),
            None => self.touch(id),
        }
    }
}
