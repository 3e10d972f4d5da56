//! [`Checks`]: decides which transient session asks next whether its client id has a record.
//!
//! Clients wait for their first check, so those are served by user. Repeated checks have a budget of their own, and take turns, so that an
//! unavailable partition holds up neither new connections nor the checks in other partitions.

use crate::broker::base::fair_queue::{FairQueue, UserKey};
use crate::broker::base::wake::Wake;
use crate::ids::ConnectionId;
use crate::time::Time;
use std::collections::BTreeSet;
use std::ops::Bound;
use std::time::Duration;

/// First and repeated checks in progress. Together they are a quarter of the requests that the internal client may have.
const RUNNING_MAX: [usize; 2] = [48, 16];

/// The pause of the repeated checks after one of them has failed.
const RETRY: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug)]
pub(super) struct Check {
    pub(super) connection: ConnectionId,
    is_repeated: bool,
}

#[derive(Debug, Default)]
pub(super) struct Checks {
    /// These connections may have gone.
    first: FairQueue<ConnectionId>,
    repeated: BTreeSet<ConnectionId>,
    last_repeated: Option<ConnectionId>,
    paused_until: Time,
    running: [usize; 2],
}

impl Checks {
    pub(super) fn add_first(&mut self, user: UserKey, id: ConnectionId) {
        self.first.push(user, id);
    }

    pub(super) fn add_repeated(&mut self, id: ConnectionId) {
        self.repeated.insert(id);
    }

    pub(super) fn retry(&mut self, id: ConnectionId, now: Time) {
        self.add_repeated(id);
        self.paused_until = now + RETRY;
    }

    pub(super) fn remove(&mut self, id: ConnectionId) {
        self.repeated.remove(&id);
    }

    pub(super) fn wake(&self) -> Wake {
        let may_repeat = !self.repeated.is_empty() && self.running[1] < RUNNING_MAX[1];
        if self.may_begin_first() { Wake::Now } else { Wake::at(may_repeat.then_some(self.paused_until)) }
    }

    fn may_begin_first(&self) -> bool {
        !self.first.is_empty() && self.running[0] < RUNNING_MAX[0]
    }

    /// The caller has to pass the check to [`Checks::handle_done`] later.
    pub(super) fn begin_next(&mut self, now: Time) -> Option<Check> {
        if !self.wake().is_due(now) {
            return None;
        }
        let check = if self.may_begin_first() {
            Check { connection: self.first.pop_and_postpone()?.1, is_repeated: false }
        } else {
            let after = (self.last_repeated.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
            self.last_repeated = self.repeated.range(after).next().or_else(|| self.repeated.first()).copied();
            Check { connection: self.repeated.take(&self.last_repeated?)?, is_repeated: true }
        };
        self.running[usize::from(check.is_repeated)] += 1;
        Some(check)
    }

    pub(super) const fn handle_done(&mut self, check: Check) {
        self.running[check.is_repeated as usize] -= 1;
    }
}
