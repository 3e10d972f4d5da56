//! [`Requests`]: decides which transient session reserves or releases its client id next.
//!
//! Users are served round-robin. Clients wait for their first request, so renewals and releases have queues
//! and limits of their own. A partition that is offline refuses requests at once. So it can delay those for
//! other partitions only until its failure is noticed.

use crate::protocols::mqtt::store::SessionKey;
use multibeam_broker::collections::fair_queue::{FairQueue, UserKey};
use multibeam_broker::records::Payer;
use multibeam_broker::turn::wake::Wake;
use multibeam_model::identity::UserId;
use multibeam_model::{ConnectionId, Time};
use std::collections::VecDeque;
use std::time::Duration;

/// Requests of each kind in progress, by [`Request::kind`]. Releases have to keep up with the first requests.
const RUNNING_MAX: [usize; 3] = [48, 16, 48];

/// The index of releases in the arrays that have an element for each kind.
const RELEASE: usize = 2;

/// Releases outlive their connections. With this many of them queued, new sessions have to wait.
const RELEASES_MAX: usize = 64 * 1024;

/// The pause of renewals, or of releases, after one of them has failed.
const RETRY: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug)]
pub(super) enum Request {
    /// The reservation of a new session, whose client waits for it.
    First(ConnectionId, UserId),
    /// The same reservation again, because the leader may not know it.
    Reminder(ConnectionId),
    /// For the holder with this id.
    Release(SessionKey, u64),
}

#[derive(Debug, Default)]
pub(super) struct Requests {
    /// The connections in both queues may have gone.
    first: FairQueue<(ConnectionId, UserId)>,
    reminders: FairQueue<ConnectionId>,
    releases: VecDeque<(SessionKey, u64)>,
    paused_until: [Time; 3],
    running: [usize; 3],
}

impl Request {
    /// Its index in the arrays that have an element for each kind.
    const fn kind(self) -> usize {
        match self {
            Self::First(..) => 0,
            Self::Reminder(_) => 1,
            Self::Release(..) => RELEASE,
        }
    }
}

impl Requests {
    /// `is_open` tells whether a connection still needs its request.
    pub(super) fn add_first(
        &mut self,
        payer: Payer,
        id: ConnectionId,
        is_open: impl Fn(&ConnectionId) -> bool,
    ) {
        self.first.push(payer.queue, (id, payer.user));
        self.first.tidy(|(id, _)| is_open(id));
    }

    pub(super) fn add_reminder(
        &mut self,
        user: UserKey,
        id: ConnectionId,
        is_open: impl Fn(&ConnectionId) -> bool,
    ) {
        self.reminders.push(user, id);
        self.reminders.tidy(is_open);
    }

    pub(super) fn add_release(&mut self, key: SessionKey, holder_id: u64) {
        self.releases.push_back((key, holder_id));
    }

    /// Pauses the requests of the same kind as one that has failed.
    pub(super) fn pause(&mut self, failed: Request, now: Time) {
        self.paused_until[failed.kind()] = now + RETRY;
    }

    pub(super) fn wake(&self) -> Wake {
        Wake::earliest(self.wakes())
    }

    /// When the next request of each kind may begin.
    fn wakes(&self) -> [Wake; 3] {
        let has_request = [
            !self.first.is_empty() && self.releases.len() < RELEASES_MAX,
            !self.reminders.is_empty(),
            !self.releases.is_empty(),
        ];
        std::array::from_fn(|kind| {
            let may_begin = has_request[kind] && self.running[kind] < RUNNING_MAX[kind];
            Wake::at(may_begin.then_some(self.paused_until[kind]))
        })
    }

    /// The caller has to pass the request to [`Requests::handle_done`] later.
    pub(super) fn begin_next(&mut self, now: Time) -> Option<Request> {
        let [is_first_due, is_reminder_due, is_release_due] = self.wakes().map(|wake| wake.is_due(now));
        // A client that connects again at once would otherwise displace its own former holder, which costs an
        // eviction.
        let request = if is_release_due {
            let (key, holder_id) = self.releases.pop_front()?;
            // A burst of disconnects must not keep its memory for ever.
            self.releases.shrink_to(2 * self.releases.len().max(RUNNING_MAX[RELEASE]).next_power_of_two());
            Request::Release(key, holder_id)
        } else if is_first_due {
            let (_, (id, user)) = self.first.pop_and_postpone()?;
            self.first.release_memory();
            Request::First(id, user)
        } else if is_reminder_due {
            let (_, id) = self.reminders.pop_and_postpone()?;
            self.reminders.release_memory();
            Request::Reminder(id)
        } else {
            return None;
        };
        self.running[request.kind()] += 1;
        Some(request)
    }

    pub(super) const fn handle_done(&mut self, request: Request) {
        self.running[request.kind()] -= 1;
    }
}
