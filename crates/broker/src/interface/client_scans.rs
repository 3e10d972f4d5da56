//! Events that concern all clients: a revocation, a redirect, the stop of the node, or many tokens that
//! expire together. Their work is spread over turns, so that the other clients do not wait for it.
//!
//! When such an event affects a client, its subscriptions end at once. It is closed later, no faster than
//! admission can take it back, see `Dismissals`.

use super::{Broker, Halted};
use crate::subscription::Dismissal;
use crate::turn::work;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::{CloseCode, ErrorCode};

impl Broker<'_> {
    /// Continues to end the subscriptions whose tokens have expired, and to check clients after a revocation
    /// or a change of the policy. This takes at most half of the output of a turn.
    pub fn check_revocations(&mut self) {
        // This only begins a check if one is due and none is in progress.
        self.services.clients.begin_revocation_check(self.services.turn.routes().epoch);
        let work_max = self.services.turn.end_of_share();
        // Each client that is told of an ended subscription needs a send.
        let mut outputs = self.services.turn.output_capacity.div_ceil(2);
        while self.services.turn.work < work_max && outputs > 0 {
            if let Some((id, subscription)) = self.services.clients.expired_token(self.services.turn) {
                self.withdraw(id, subscription, ErrorCode::TokenExpired);
                outputs -= 1;
            } else if let Some(id) = self.services.clients.poll_unchecked() {
                let has_output = self.check_rights(id);
                outputs -= usize::from(has_output);
            } else {
                return;
            }
        }
    }

    /// Dismisses an open client if its token was revoked, and ends the subscriptions that it may not keep.
    /// Returns whether any has ended in the second way.
    pub fn check_rights(&mut self, id: ConnectionId) -> bool {
        self.services.turn.work += work::SUBSCRIPTION;
        let Err(error) = self.services.clients().check_revocation(id) else {
            return self.check_subscriptions(id);
        };
        self.dismiss(id, error.close_code());
        false
    }

    /// Called when a timer of a client expires. Dismisses the client if its token has expired, and fails if
    /// that has closed it.
    pub fn dismiss_if_expired(&mut self, id: ConnectionId, now: Time) -> Result<(), Halted> {
        let Err(error) = self.services.clients[id.slot].check_expiry(&self.services.turn.config, now) else {
            return Ok(());
        };
        self.dismiss(id, error.close_code());
        if self.services.clients[id.slot].accepts_input() { Ok(()) } else { Err(Halted) }
    }

    /// Dismisses a client, or closes it at once if it can't wait in the queue.
    pub(super) fn dismiss(&mut self, id: ConnectionId, code: CloseCode) {
        self.services.turn.work += work::FRAME;
        if self.services.subscriptions().dismiss(id, code) == Dismissal::MustCloseNow {
            self.close_dismissed(id, code);
        }
    }

    /// Closes a client if it is dismissed.
    #[inline]
    pub fn check_dismissal(&mut self, id: ConnectionId) -> Result<(), Halted> {
        let Some(code) = self.services.clients[id.slot].dismissal() else { return Ok(()) };
        self.close_dismissed(id, code);
        Err(Halted)
    }

    /// Closes a client that was dismissed. If its token is the reason, the client is told what is wrong with
    /// it. The token is checked once more for that, so that no error text has to be kept for each client that
    /// waits.
    #[cold]
    pub(super) fn close_dismissed(&mut self, id: ConnectionId, code: CloseCode) {
        let expiry =
            self.services.clients[id.slot].check_expiry(&self.services.turn.config, self.services.turn.now);
        match self.services.clients().check_revocation(id).and(expiry) {
            Ok(()) => self.close(id, code),
            Err(error) => self.deny(id, &error),
        }
    }

    /// Continues to tell clients about a redirect or the stop, and closes dismissed clients as fast as their
    /// rate allows. This takes at most half of the output of a turn.
    pub fn notify_clients(&mut self) {
        let work_max = self.services.turn.end_of_share();
        for _ in 0..self.services.turn.output_capacity.div_ceil(2) {
            if let Some(id) = self.services.clients.poll_unannounced() {
                self.announce(id);
            } else if let Some((id, code)) = self.services.clients.poll_dismissed(self.services.turn) {
                self.close_dismissed(id, code);
            } else {
                return;
            }
            self.services.turn.work += work::FRAME;
            if self.services.turn.work >= work_max {
                return;
            }
        }
    }

    /// Tells the clients of the HTTP API about a redirect or the stop. There are few of them, and they need
    /// no system call.
    pub fn announce_to_api(&mut self) {
        self.services.clients.socketless_ids().into_iter().for_each(|id| self.announce(id));
    }

    /// Closes a client if all have to be closed. Otherwise it is touched, so that its protocol finds the
    /// redirect that it has to send.
    fn announce(&mut self, id: ConnectionId) {
        match self.services.clients.close_code_for_all() {
            Some(code) => self.close(id, code),
            None => self.touch(id),
        }
    }
}
