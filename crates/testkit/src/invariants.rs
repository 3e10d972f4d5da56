//! Detects lost wake-ups: a loop that sleeps with pending work must have a wake-up source for it. Also checks
//! that it holds the sockets that it should.
//!
//! Checked each time a loop returns `Sleep`, by comparing its state with that of the model. Clients seldom
//! notice a lost wake-up, because a later edge repairs most of them.

use crate::ModelKernel;
use multibeam_model::Time;
use multibeam_node::shard::event_loop::{Asleep, Loop};
use std::fmt;

/// An event that a sleeping loop will never get, or a wrong number of sockets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Violation {
    /// There is input that the loop would read, but no edge will come.
    LostReadEdge(Asleep),
    /// There is output that does not wait for a retry, but no edge will come.
    LostWriteEdge(Asleep),
    /// Publishes wait for a lease, but no timer will check it.
    LostLease,
    /// No event will resume a stalled connection.
    LostResume(Asleep),
    /// Work waits for capacity in the ring of this thread, but no doorbell will report free capacity.
    LostCapacity(usize),
    /// There are commands in the mailbox, but the doorbell was not rung.
    LostDoorbell,
    /// A connection waits to be accepted, but neither edge nor timer will come.
    LostAccept,
    /// A connection has a deadline, but the loop sleeps without one.
    LostTimer,
    /// The loop and the kernel have different numbers of sockets, or one was dropped without being closed.
    Leak { connections: usize, handles: usize, dropped: usize },
    /// The loop has more sockets than it may use, so other parts of the node may find no descriptor.
    ReserveTaken { handles: usize, sockets_max: usize },
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// Checks a loop that has just returned `Sleep(until)`.
///
/// # Errors
/// The first violation.
pub fn check_sleep(
    sleeper: &mut Loop<ModelKernel>,
    own: usize,
    until: Option<Time>,
) -> Result<(), Violation> {
    let state = sleeper.sleeper();
    let kernel = sleeper.kernel_ref();
    let sockets = kernel.io.sockets().borrow();
    let mailboxes = kernel.mailbox.mailboxes().borrow();
    if mailboxes.has_unannounced_commands(own) {
        return Err(Violation::LostDoorbell);
    }
    if sockets.has_unannounced_connection()
        && !state.stopping
        && (state.accept_at.is_none() || until.is_none())
    {
        return Err(Violation::LostAccept);
    }
    if let Some(at) = state.wants_capacity_at.iter().find(|at| !mailboxes.will_wake_for_capacity(own, **at)) {
        return Err(Violation::LostCapacity(*at));
    }
    if state.awaits_lease && (state.lease_at.is_none() || until.is_none() || until > state.lease_at) {
        return Err(Violation::LostLease);
    }
    let connections = state.connections;
    let handles = sockets.held();
    let dropped = sockets.leaks();
    if connections != handles || dropped > 0 {
        return Err(Violation::Leak { connections, handles, dropped });
    }
    if handles > sockets.sockets_max() {
        return Err(Violation::ReserveTaken { handles, sockets_max: sockets.sockets_max() });
    }
    let mut views = Vec::with_capacity(handles);
    views.extend(sockets.views());
    views.sort_unstable_by_key(|view| view.token);
    for asleep in sleeper.asleep() {
        let Ok(view) = views.binary_search_by_key(&asleep.token, |view| view.token).map(|at| &views[at])
        else {
            return Err(Violation::Leak { connections, handles, dropped });
        };
        if asleep.has_unread || (asleep.awaits_read_edge && view.readable && !view.read_edge) {
            return Err(Violation::LostReadEdge(asleep));
        }
        if asleep.has_output && !view.write_edge && asleep.send_retry.is_none() {
            return Err(Violation::LostWriteEdge(asleep));
        }
        // A lease or another node ends the requests that wait for it.
        let is_awaited = state.awaits_lease || state.awaits_peers || mailboxes.will_wake(own);
        let is_queued = until.is_some() && until <= state.admission_at;
        if asleep.stalled && !asleep.has_output && !is_awaited && !is_queued {
            return Err(Violation::LostResume(asleep));
        }
        if asleep.has_deadline && until.is_none() {
            return Err(Violation::LostTimer);
        }
    }
    Ok(())
}
