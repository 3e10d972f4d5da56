//! Accepts new connections within a budget, and marks those beyond the limit of connections, which get
//! REJECT. Connections that are not admitted yet give way to new ones.

use super::Loop;
use super::connections::Flags;
use crate::shard::close::CloseReason;
use crate::shard::kernel::{Errno, Kernel};
use multibeam_broker::stats::Stat;
use multibeam_model::Time;
use multibeam_model::identity::ClientAddress;
use multibeam_wire::CloseCode;
use std::net::IpAddr;
use std::time::Duration;
use tracing::debug;

/// A limit counts as left when it was not reached for this long, so that a node at its limit does not log
/// each connection that comes and goes.
const LIMIT_QUIET: Duration = Duration::from_secs(10);

/// When no socket is left, a turn closes up to `accept_budget / DISPLACED_PART` pending connections.
const DISPLACED_PART: usize = 4;

/// Decides when to log that a limit was reached or left: once per change.
#[derive(Debug, Default)]
pub(super) struct LimitLog {
    reached_at: Option<Time>,
}

impl LimitLog {
    /// The limit was reached; returns whether to log it.
    fn record_reached(&mut self, now: Time) -> bool {
        self.reached_at.replace(now).is_none()
    }

    /// The limit was not reached this time; returns whether to log that it was left.
    fn record_not_reached(&mut self, now: Time) -> bool {
        self.reached_at.take_if(|at| now.since(*at) >= LIMIT_QUIET).is_some()
    }
}

impl<K: Kernel> Loop<K> {
    /// Accepts pending connections within the budget of a turn. Whenever it stops before the listener is
    /// empty, `acceptable` stays set, because no further edge would report those connections.
    pub(super) fn accept(&mut self, now: Time) {
        if self.stop_at.is_some() || !self.acceptable || self.accept_at.is_some_and(|at| now < at) {
            return;
        }
        self.accept_at = None;
        for _ in 0..self.limits.accept_budget {
            // Even the sockets for refusals are used up. Without displacing some, silent connections could
            // keep all others out.
            if self.connections.open() >= self.limits.connections_max + self.limits.refusals_max {
                for _ in 0..self.limits.accept_budget.div_ceil(DISPLACED_PART) {
                    // Only a socket is needed, because the next connection is not accepted yet.
                    let new_address = None;
                    self.displace_pending(new_address, now);
                }
                if self.connections.open() < self.limits.connections_max + self.limits.refusals_max {
                    continue;
                }
                // Tried again when a connection begins to close, or after the pause.
                self.accept_at = Some(now + self.limits.accept_retry);
                return;
            }
            match self.kernel.accept() {
                Ok((sock, address)) => self.open(sock, address, now),
                Err(Errno::Again) => {
                    self.acceptable = false;
                    // Linux reserves a descriptor before it checks for connections, so there is one.
                    if self.descriptor_limit.record_not_reached(now) {
                        tracing::info!(shard = self.shard.id().0, "file descriptors available again");
                    }
                    return;
                }
                Err(Errno::Interrupted) => self.shard.stats().add(Stat::Interrupted, 1),
                // That connection has ended while it was waiting, and others may follow it.
                Err(Errno::Aborted | Errno::Reset | Errno::Pipe) => {}
                // Connections may be pending without a further edge: tried again after a close or the pause.
                Err(Errno::OutOfDescriptors) => {
                    self.shard.stats().add(Stat::OutOfDescriptors, 1);
                    // `connections_max` leaves enough descriptors in the process, so the system has none.
                    if self.descriptor_limit.record_reached(now) {
                        tracing::warn!(
                            shard = self.shard.id().0,
                            "out of file descriptors, so new connections have to wait; raise the system's \
                             limit (sysctl fs.file-max)"
                        );
                    }
                    self.accept_at = Some(now + self.limits.accept_retry);
                    return;
                }
                Err(error @ (Errno::OutOfBuffers | Errno::Other(_))) => {
                    debug!(shard = self.shard.id().0, ?error, "pausing after a failed accept");
                    self.accept_at = Some(now + self.limits.accept_retry);
                    return;
                }
            }
        }
        self.shard.stats().add(Stat::AcceptsLimited, 1);
    }

    /// Gives an accepted socket a slot and a session. At the limit of connections, it displaces one that is
    /// not admitted yet, or else is marked as over the limit, so that it gets REJECT.
    fn open(&mut self, sock: K::Sock, address: Option<IpAddr>, now: Time) {
        self.shard.stats().add(Stat::Accepted, 1);
        let token = self.connections.vacancy();
        if let Err(error) = self.kernel.register(&sock, token) {
            debug!(shard = self.shard.id().0, ?address, ?error, "closing a socket that can't be registered");
            self.shard.stats().add(Stat::RegisterFailed, 1);
            self.closed[CloseReason::RegisterFailed.index()] += 1;
            self.kernel.close(sock);
            return;
        }
        let full = self.connections.open() >= self.limits.connections_max;
        let socket = self.kernel.socket_id(&sock);
        let trusted = &self.limits.trusted_proxies;
        let is_proxied =
            address.is_some_and(|address| trusted.iter().any(|network| network.contains(address)));
        let is_handshaking = self.has_costly_handshakes();
        self.connections.occupy(token, sock);
        if let Some(connection) = self.connections.at_mut(token.slot()) {
            connection.flags.insert(Flags::OPENING);
            // The listener reports a connection only with its first bytes, so it is read and answered in this
            // turn.
            connection.flags.insert(Flags::READABLE);
            connection.flags.insert(Flags::WRITABLE);
            if is_handshaking {
                connection.flags.insert(Flags::HANDSHAKING);
            }
            if is_proxied {
                connection.flags.insert(Flags::PROXY_HEADER);
            }
        }
        let id = self.connections.id(token.slot());
        let client = address.map_or(ClientAddress::UNKNOWN, ClientAddress::from);
        // The clients of a proxy get their own addresses later, so they may displace its silent connections.
        let new_address = if is_proxied { ClientAddress::UNKNOWN } else { client };
        // Connections that are being refused go first, and have no slot to give.
        let mut displaced = std::iter::from_fn(|| self.displace_pending(Some(new_address), now));
        // `HandshakesMax` is the code with which a displaced connection frees a slot.
        let is_surplus = full && !displaced.any(|code| code == CloseCode::HandshakesMax);
        debug!(shard = self.shard.id().0, client = ?id, ?address, is_surplus, "accepted a connection");
        self.shard.opened(id, now);
        self.shard.set_address(id, client);
        if let Some(socket) = socket {
            self.shard.set_socket(id, socket);
        }
        if is_surplus {
            self.shard.mark_surplus(id, self.limits.connections_max);
        }
        self.log_connection_limit(full, now);
        self.refresh(token.slot(), now);
    }

    /// Begins to close a connection that is not admitted, and returns its close code, or `None` if none has
    /// to give way. `new_address` is that of a new connection that needs a slot, or `None` if only a socket
    /// is needed. The code is [`CloseCode::HandshakesMax`] if a slot is freed.
    fn displace_pending(&mut self, new_address: Option<ClientAddress>, now: Time) -> Option<CloseCode> {
        let (id, code) = self.shard.displace_pending(new_address, now)?;
        debug!(
            shard = self.shard.id().0,
            client = ?id,
            ?code,
            "displacing a connection that is not admitted"
        );
        if let Some(connection) = self.connections.at_mut(id.slot) {
            connection.flags.insert(Flags::DISPLACED);
            // Closing a socket with unread input would reset it, and its client might miss the close frame.
            connection.flags.insert(Flags::READABLE);
        }
        if self.shard.closing(id).is_none() {
            self.refuse(id.slot, code, now);
        }
        self.refresh(id.slot, now);
        Some(code)
    }

    /// Logs when the limit of connections is reached or left. `full` says whether a new connection has just
    /// met it.
    fn log_connection_limit(&mut self, full: bool, now: Time) {
        let shard = self.shard.id().0;
        let connections_max = self.limits.connections_max;
        if full && self.connection_limit.record_reached(now) {
            tracing::warn!(
                shard,
                connections_max,
                "connection limit reached, rejecting connections; raise limits.connections_per_shard_max \
                 and the limit of open files, or add nodes"
            );
        } else if !full && self.connection_limit.record_not_reached(now) {
            tracing::info!(shard, connections_max, "below the connection limit again");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_is_logged_once_when_reached_and_once_when_left() {
        let mut log = LimitLog::default();
        assert!(!log.record_not_reached(Time(0)));
        assert!(log.record_reached(Time(0)));
        assert!(!log.record_not_reached(Time(9_000_000)));
        assert!(!log.record_reached(Time(9_000_000)));
        assert!(!log.record_not_reached(Time(18_999_999)));
        assert!(log.record_not_reached(Time(19_000_000)));
        assert!(!log.record_not_reached(Time(19_000_000)));
        assert!(log.record_reached(Time(19_000_000)));
    }
}
