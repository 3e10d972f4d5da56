//! [`HandOver`]: tells a leader that has proposed a successor how long it can be sure that no later leader
//! has committed.
//!
//! The proposal may be applied at any moment, and the leader may learn that late. But the next leader can
//! only commit once this one has accepted it, has been fenced, or has been silent for [`REPLICA_STALL_MAX`].
//! That time begins after the next leader has acknowledged its last entry as a follower. So every entry that
//! all replicas acknowledge works like the renewal of a lease (decision 34).

use crate::leader::REPLICA_STALL_MAX;
use multibeam_model::Time;
use multibeam_wire::Offset;
use std::collections::VecDeque;
use std::time::Duration;

/// Time after such an entry was appended in which the leader may commit.
const COMMITS_WITHIN: Duration = Duration::from_millis(1200);

// The time must end before the successor can drop this leader, although the rates of clocks differ by up to
// 10 %.
const _: () = assert!(COMMITS_WITHIN.as_millis() * 12 / 10 <= REPLICA_STALL_MAX.as_millis());

/// When the leader appended the entry at an offset.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Appended {
    pub(crate) offset: Offset,
    pub(crate) at: Time,
}

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct HandOver {
    may_commit_until: Time,
    /// When entries were appended, from the last one before the proposal on, until all replicas have
    /// acknowledged them.
    unacked: VecDeque<Appended>,
}

impl HandOver {
    /// The leader may commit nothing until [`HandOver::handle_acked`] has covered an entry.
    pub(crate) fn new(last_appended: Option<Appended>) -> Self {
        Self { may_commit_until: Time(0), unacked: last_appended.into_iter().collect() }
    }

    pub(crate) fn handle_appended(&mut self, appended: Appended) {
        self.unacked.push_back(appended);
    }

    /// Extends the time for commits, because all required replicas have everything up to `acked`.
    pub(crate) fn handle_acked(&mut self, acked: Offset) {
        while let Some(appended) = self.unacked.pop_front_if(|appended| appended.offset <= acked) {
            // The time counts from the append, when the successor was certainly still a follower. Its
            // acknowledgement may have been on the way for any time.
            self.may_commit_until = self.may_commit_until.max(appended.at + COMMITS_WITHIN);
        }
    }

    pub(crate) fn may_commit(&self, now: Time) -> bool {
        now < self.may_commit_until
    }
}
