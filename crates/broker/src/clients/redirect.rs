//! Redirects ask clients to use another node: all of them while the node is isolated or about to stop, and
//! some of them if it has more than its share.
//!
//! Each change that concerns all clients has a number, and each client remembers the last number that it was
//! told. So nothing is queued, and a slow client only gets the latest change. After such a change, or when
//! the node stops, a scan goes over all clients. It visits only as many in each turn as the event loop can
//! send to.
//!
//! An isolated node keeps its connections open. It cannot tell whether the whole cluster has lost its
//! majority, in which case closing them would only cause a reconnect storm.

use super::admission::returning_interval_ns;
use super::{Client, ClientsState, Phase};
use crate::commands::command::Redirect;
use crate::stats::Stat;
use crate::turn::Turn;
use multibeam_model::ids::ClientSlot;
use multibeam_model::{ConnectionId, Time};
use multibeam_random::mix;
use multibeam_wire::limits::ADDRESSES_MAX;
use multibeam_wire::{CloseCode, GoAwayReason};
use smallvec::SmallVec;
use smol_str::SmolStr;
use std::sync::Arc;
use std::time::Duration;
use tracing::debug;

/// Slots that are searched for clients to move: at least this many, and this many for each client.
const SLOTS_MIN: u32 = 2048;
const SLOTS_EACH: u32 = 64;

/// Replaces the number of a change for a client that was chosen to move for the sake of balance.
const BALANCED: u8 = u8::MAX;

/// No client leaves a working node earlier, so that its quiet cursors are moved to the present first. That
/// may take a round trip to another node.
const LEAVE_DELAY_MIN_MS: u32 = 200;

/// Clients that move for the sake of balance do so within this time, after which others are asked.
const BALANCE_SPREAD: Duration = Duration::from_secs(1);
/// A client that waits for an answer leaves an isolated node within this time. The node has had no lease for
/// 2 s by then, and a publish fails after 4 s.
const WAITING_SPREAD_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct Redirects {
    all: Redirect,
    /// Number of the latest change of `all`, or 0 if there was none. It wraps around, so a client that
    /// accepts no output during 254 changes misses the next one.
    number: u8,

    /// The announcement has not visited the slots below this.
    unannounced: ClientSlot,
    /// Nodes with fewer clients than their share.
    balance_to: Arc<[SmolStr]>,
    /// The last slot that was considered for a move to them.
    balanced_slot: ClientSlot,
}

/// What a client is told about a redirect.
pub struct Advice<'a> {
    pub reason: GoAwayReason,
    /// The node serves the client for at most this long.
    pub deadline: Duration,
    /// The client should not connect elsewhere any earlier. These times are evenly distributed among the
    /// clients.
    pub retry_after_ms: u32,
    pub addresses: SmallVec<&'a str, ADDRESSES_MAX>,
}

impl Redirects {
    /// Whether a client has to be told about a redirect, or that one was withdrawn.
    #[inline]
    pub(crate) fn is_owed(&self, client: &Client) -> bool {
        client.phase == Phase::Open && client.redirect_seen != self.number
    }

    /// The client was told what [`Redirects::advice`] has returned.
    pub(crate) const fn mark_seen(&self, client: &mut Client) {
        client.redirect_seen = self.number;
    }

    /// Whether the node has been without a lease for so long that its clients should leave.
    pub(crate) const fn is_isolated(&self) -> bool {
        matches!(self.all, Redirect::Isolated | Redirect::Closed)
    }

    /// Whether the node is about to stop, and still serves its clients.
    #[inline]
    pub(crate) const fn is_draining(&self) -> bool {
        matches!(self.all, Redirect::Drain { .. })
    }

    pub(super) const fn has_backlog(&self) -> bool {
        self.unannounced > 0
    }

    pub(super) const fn all(&self) -> Redirect {
        self.all
    }

    /// What a client has to be told, if [`Redirects::is_owed`] holds: to leave an isolated or draining node,
    /// to move for the sake of balance, or that an earlier redirect is withdrawn. The caller calls
    /// [`Redirects::mark_seen`] once that is sent.
    pub(crate) fn advice<'a>(
        &'a self,
        id: ConnectionId,
        client: &Client,
        turn: &'a Turn,
        now: Time,
    ) -> Advice<'a> {
        let (reason, deadline, spread, addresses) = match self.all {
            Redirect::Isolated | Redirect::Closed => (
                GoAwayReason::Isolated,
                turn.config.goaway_spread,
                isolated_spread(client, turn),
                turn.routes().others(),
            ),
            Redirect::Drain { until, within } => {
                (GoAwayReason::Drain, until.since(now), within, turn.routes().others())
            }
            Redirect::None if client.redirect_seen == BALANCED => {
                let addresses = self.balance_to.iter().map(SmolStr::as_str).take(ADDRESSES_MAX).collect();
                (GoAwayReason::Balance, Duration::ZERO, BALANCE_SPREAD, addresses)
            }
            Redirect::None => (GoAwayReason::Withdrawn, Duration::ZERO, Duration::ZERO, SmallVec::new()),
        };
        // A hash instead of a random draw gives a client the same time whenever the advice is staged again.
        // The product scales it to the spread.
        let key = u64::from(id.slot) << 32 ^ u64::from(id.generation) ^ turn.setup.seed;
        let retry_after_ms =
            u32::try_from((u128::from(mix(key)) * spread.as_millis()) >> 64).unwrap_or(u32::MAX);
        let least_ms = if matches!(reason, GoAwayReason::Drain | GoAwayReason::Balance) {
            LEAVE_DELAY_MIN_MS
        } else {
            0
        };
        Advice { reason, deadline, retry_after_ms: retry_after_ms.max(least_ms), addresses }
    }
}

/// The period within which a client should leave an isolated node.
///
/// The node serves no client meanwhile, so the period is only as long as another node needs to admit them
/// all.
fn isolated_spread(client: &Client, turn: &Turn) -> Duration {
    let admission = Duration::from_nanos(returning_interval_ns(turn) * turn.stats.load(Stat::Connections));
    let spread = admission.min(turn.config.goaway_spread);
    if client.requests.is_empty() { spread } else { spread.min(WAITING_SPREAD_MAX) }
}

impl ClientsState {
    /// See [`Redirects::is_draining`].
    pub(crate) const fn is_draining(&self) -> bool {
        self.redirects.is_draining()
    }

    /// Redirects all clients to other nodes, or withdraws that.
    pub(crate) fn set_redirect(&mut self, redirect: Redirect) {
        let redirects = &mut self.redirects;
        if std::mem::replace(&mut redirects.all, redirect) == redirect {
            return;
        }

        debug!(?redirect, "redirect for all clients has changed");
        // Clients begin with 0. The number is never 0 again, so that new clients are told too.
        redirects.number = if redirects.number + 1 < BALANCED { redirects.number + 1 } else { 1 };
        self.begin_announcement();
    }

    pub(super) fn begin_announcement(&mut self) {
        self.redirects.unannounced = self.slots();
    }

    /// The next client that the announcement has to visit.
    pub(crate) fn poll_unannounced(&mut self) -> Option<ConnectionId> {
        let next = self.last_below(self.redirects.unannounced);
        self.redirects.unannounced = next.map_or(0, |id| id.slot);
        next
    }

    /// The code with which all clients have to be closed, if the node stops or is excluded from its cluster.
    pub(crate) fn close_code_for_all(&self) -> Option<CloseCode> {
        let excluded = (self.redirects.all == Redirect::Closed).then_some(CloseCode::Excluded);
        self.is_stopping.then_some(CloseCode::Shutdown).or(excluded)
    }

    /// Asks this many clients to use one of the nodes at these addresses, or without addresses any node that
    /// their load balancer chooses. Clients are chosen round-robin, and returned.
    pub(crate) fn balance(&mut self, clients: u32, to: Arc<[SmolStr]>) -> Vec<ConnectionId> {
        let mut chosen = Vec::new();
        // All clients are being asked to leave anyway.
        if self.redirects.all != Redirect::None {
            return chosen;
        }
        self.redirects.balance_to = to;
        let slots = self.slots();
        // The search is bounded, because most slots may be empty and this runs within one turn.
        for _ in 0..slots.min(clients.saturating_mul(SLOTS_EACH).max(SLOTS_MIN)) {
            if chosen.len() == clients as usize {
                break;
            }
            let slot = (self.redirects.balanced_slot + 1) % slots;
            self.redirects.balanced_slot = slot;
            if let Some(client) = self.rows.at_mut(slot)
                && client.phase == Phase::Open
                && !self.redirects.is_owed(client)
            {
                let id = ConnectionId { slot, generation: client.generation };
                debug!(client = ?id, "asking a client to move for balance");
                // This differs from every number of a change, so a redirect is now due for the client.
                client.redirect_seen = BALANCED;
                client.is_leaving = true;
                chosen.push(id);
                self.touch(slot);
            }
        }
        chosen
    }
}
