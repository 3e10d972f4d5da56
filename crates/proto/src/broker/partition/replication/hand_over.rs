//! [`HandOver`]: tells a leader that has proposed a successor how long it can be sure that no later leader has committed.
//!
//! The proposal may be applied at any moment, and the leader may learn that late. But the next leader can only commit once this one
//! has accepted it, has been fenced, or has been silent for [`REPLICA_STALL_MAX`]. That time begins after the next leader has
//! acknowledged its last entry as a follower. So every entry that all replicas acknowledge works like the renewal of a lease (decision 34).

use super::leader::REPLICA_STALL_MAX;
use crate::time::Time;
use multibeam_wire::Offset;
use std::collections::VecDeque;
use std::time::Duration;

/// Time after such an entry was appended in which the leader may commit.
const COMMITS_WITHIN: Duration = Duration::from_millis(1200);

// The rates of two clocks differ by up to 10 %.
const _: () = assert!(COMMITS_WITHIN.as_millis() * 12 / 10 <= REPLICA_STALL_MAX.as_millis());

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct HandOver {
    until: Time,
    /// When entries were appended, from the last one before the proposal on, until all replicas have acknowledged them.
    appended: VecDeque<(Offset, Time)>,
}

impl HandOver {
    pub(super) fn new(last_appended: Option<(Offset, Time)>) -> Self {
        Self { until: Time(0), appended: last_appended.into_iter().collect() }
    }

    pub(super) fn handle_appended(&mut self, offset: Offset, now: Time) {
        self.appended.push_back((offset, now));
    }

    /// Whether the leader may commit now, given that all required replicas have acknowledged everything up to `acked`.
    pub(super) fn may_commit(&mut self, acked: Offset, now: Time) -> bool {
        while let Some((_, at)) = self.appended.pop_front_if(|(offset, _)| *offset <= acked) {
            self.until = self.until.max(at + COMMITS_WITHIN);
        }
        now < self.until
    }
}
