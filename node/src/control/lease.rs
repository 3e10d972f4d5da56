//! [`Lease`]: passes the agent's lease on to the shards, and remembers when it was lost.
//!
//! The shards and the HTTP threads read the [`LeaseCell`]. It holds two times: until when this node may
//! commit messages, and until when it may accept tokens.

use crate::control::base::{Base, millis};
use crate::platform::Platform;
use crate::shard::lease::LeaseCell;
use multibeam_model::Time;
use multibeam_wire::link::Epoch;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

/// The only writer of the lease cell.
pub(super) struct Lease<P: Platform> {
    base: Rc<Base<P>>,
    cell: LeaseCell,
    /// When the lease last held; the start of the node before the first lease.
    ended: Cell<Time>,
    times_lost: Cell<u64>,
}

impl<P: Platform> Lease<P> {
    pub(super) fn new(base: &Rc<Base<P>>, cell: LeaseCell) -> Self {
        Self { base: Rc::clone(base), cell, ended: Cell::new(base.now()), times_lost: Cell::default() }
    }

    /// Writes the agent's lease into the cell, and extends the time for which the node accepts tokens. It
    /// requests no lease; heartbeats do that. It also tells the runtime thread how long it may leave its
    /// sockets unread. It has to be called after each input to the agent.
    pub(super) fn publish(&self) {
        let now = self.base.now();
        let until = {
            let mut agent = self.base.agent.borrow_mut();
            // A grant counts only once all shards have the metadata that it names. With older metadata, a
            // shard could lead a partition that has moved.
            agent.set_served(Epoch(self.base.control.served_epoch()));
            // An idle node without a vote saves wake-ups this way, for as long as its lease allows.
            self.base.platform.defer_input(agent.defer_input(now));
            agent.lease_until(now)
        };
        if let Some(until) = until {
            self.extend_acceptance_of_tokens(until);
        }
        let before = self.cell.until();
        self.cell.set(until.unwrap_or_default());
        self.record_change(before, until, now);
    }

    /// A lease proves that the shards have the metadata of a majority of the voters, and so all revocations.
    /// Without one, the node may miss a revocation, so it must stop accepting tokens (P13). It does so only
    /// when it counts as isolated, so that clients do not notice a short interruption of the lease.
    fn extend_acceptance_of_tokens(&self, lease_until: Time) {
        self.cell.set_metadata_current_until(lease_until + self.base.settings.times.isolated_after);
    }

    /// Logs and counts the beginning or the end of a lease, and wakes the tasks that wait for one. `before`
    /// is the previous value of the cell, which is 0 if there was no lease. `until` is its new value, or
    /// `None` without a lease.
    fn record_change(&self, before: Time, until: Option<Time>, now: Time) {
        match until {
            Some(_) if before <= now => {
                let missing_ms = millis(now.since(before.max(self.ended.get())));
                tracing::info!(node = %self.base.id(), missing_ms, "lease acquired");
                self.base.progress.notify_waiters();
            }
            // The lease may have ended before this call.
            None if before > Time::default() => {
                self.ended.set(before.min(now));
                self.times_lost.update(|times| times + 1);
                tracing::info!(node = %self.base.id(), "lease lost");
            }
            Some(_) | None => {}
        }
    }

    /// Waits up to `patience` for a lease. Returns whether the node has one.
    pub(super) async fn wait(&self, patience: Duration) -> bool {
        let give_up = self.base.platform.now() + patience;
        loop {
            let now = self.base.platform.now();
            if self.cell.until() > now {
                return true;
            }
            if now >= give_up {
                return false;
            }
            self.base.platform.timeout(give_up.since(now), self.base.progress.notified()).await;
        }
    }

    /// When the lease ends, by this node's clock; 0 without a lease.
    pub(super) fn until(&self) -> Time {
        self.cell.until()
    }

    /// The end of the present lease, or else of the last one. Before the first lease, it is the start of the
    /// node.
    pub(super) fn last_end(&self) -> Time {
        self.cell.until().max(self.ended.get())
    }

    /// Whether this process has had a lease at some time, and so has known the current metadata.
    pub(super) fn has_ever_held(&self) -> bool {
        self.cell.metadata_current_until() > Time::default()
    }

    pub(super) fn times_lost(&self) -> u64 {
        self.times_lost.get()
    }

    /// The cell that all shards read.
    pub(super) fn cell(&self) -> LeaseCell {
        self.cell.clone()
    }
}
