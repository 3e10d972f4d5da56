//! [`Checks`]: decides which transient session asks next whether its client id has a record.
//!
//! Users are served round-robin. Clients wait for their first check, so repeated checks have a queue and a limit of their own. An unavailable partition
//! then holds up neither new connections nor the checks in other partitions.

use crate::broker::base::fair_queue::{FairQueue, UserKey};
use crate::broker::base::wake::Wake;
use crate::ids::ConnectionId;
use crate::time::Time;
use std::time::Duration;

/// First and repeated checks in progress. Together they are a quarter of the requests that the internal client may have.
const RUNNING_MAX: [usize; 2] = [48, 16];

/// The pause of the repeated checks after one of them has failed.
const RETRY: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug)]
pub(super) struct Check {
    pub(super) connection: ConnectionId,
    pub(super) is_repeated: bool,
}

#[derive(Debug, Default)]
pub(super) struct Checks {
    /// The connections in both queues may have gone.
    first: FairQueue<ConnectionId>,
    repeated: FairQueue<ConnectionId>,
    paused_until: Time,
    running: [usize; 2],
}

impl Checks {
    pub(super) fn add_first(&mut self, user: UserKey, id: ConnectionId) {
        self.first.push(user, id);
    }

    /// `exists` tells whether a connection still needs its check.
    pub(super) fn add_repeated(
        &mut self,
        user: UserKey,
        id: ConnectionId,
        exists: impl Fn(&ConnectionId) -> bool,
    ) {
        self.repeated.push(user, id);
        self.repeated.tidy(exists);
    }

    /// A repeated check has failed.
    pub(super) fn pause(&mut self, now: Time) {
        self.paused_until = now + RETRY;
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
        let is_repeated = !self.may_begin_first();
        let queue = if is_repeated { &mut self.repeated } else { &mut self.first };
        let (_, connection) = queue.pop_and_postpone()?;
        queue.release_memory();
        let check = Check { connection, is_repeated };
        self.running[usize::from(check.is_repeated)] += 1;
        Some(check)
    }

    pub(super) const fn handle_done(&mut self, check: Check) {
        self.running[check.is_repeated as usize] -= 1;
    }
}
