//! [`JoinWait`]: a short pause of commits, in which a replica that has almost caught up gets the rest.
//!
//! A replica may join the in-sync set only if it has every committed message. Commits do not otherwise wait
//! for it, so under continuous load it would always lack the newest ones.

use multibeam_model::class::PartitionId;
use multibeam_model::{Replica, Time};
use multibeam_wire::Offset;
use multibeam_wire::link::NodeId;
use std::time::Duration;
use tracing::debug;

/// The length of the first wait. Catching up takes up to three round trips, so the length doubles after each
/// unsuccessful wait.
const JOIN_WAIT_MIN: Duration = Duration::from_millis(100);
const JOIN_WAIT_MAX: Duration = Duration::from_millis(800);

/// Replaces [`JOIN_WAIT_MAX`] on disk, where a replica may need two slow syncs.
const JOIN_WAIT_ON_DISK_MAX: Duration = Duration::from_millis(1600);

/// Time from the deadline of one wait to the next wait, in which publishers make progress.
const JOIN_WAIT_INTERVAL: Duration = Duration::from_secs(1);

/// A replica has almost caught up if it lacks at most this many messages.
const JOIN_DISTANCE_MAX: u64 = 1024;

/// Whether a replica that has everything up to `last` is near the leader's commit offset `applied`.
pub(crate) const fn has_almost_caught_up(last: Offset, applied: Offset) -> bool {
    applied.0.saturating_sub(last.0) <= JOIN_DISTANCE_MAX
}

/// The replica that commits wait for, and until when.
#[derive(Clone, Copy, Debug)]
struct Joining {
    replica: Replica,
    until: Time,
}

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct JoinWait {
    joining: Option<Joining>,
    next_length: Duration,
    /// No further wait begins before this time.
    next_allowed_at: Time,
    /// Whether a wait has ended and the delayed commits have not been made yet.
    are_commits_due: bool,
}

impl JoinWait {
    pub(super) const fn new(now: Time) -> Self {
        Self { joining: None, next_length: JOIN_WAIT_MIN, next_allowed_at: now, are_commits_due: false }
    }

    pub(super) const fn is_waiting(&self) -> bool {
        self.joining.is_some()
    }

    /// When [`JoinWait::end_if_expired`] has to be called.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.joining.map(|joining| joining.until)
    }

    /// Lets commits wait for a replica, unless the last wait was too recent. Each wait doubles the length of
    /// the next one, up to a limit that is higher on disk.
    pub(super) fn begin_if_allowed(
        &mut self,
        partition: PartitionId,
        replica: Replica,
        is_on_disk: bool,
        now: Time,
    ) {
        if now < self.next_allowed_at {
            return;
        }
        let length = self.next_length;
        debug!(%partition, replica = %replica.node, ?length, "pausing commits for a joining replica");
        let until = now + length;
        self.joining = Some(Joining { replica, until });
        self.next_allowed_at = until + JOIN_WAIT_INTERVAL;
        let length_max = if is_on_disk { JOIN_WAIT_ON_DISK_MAX } else { JOIN_WAIT_MAX };
        self.next_length = (length * 2).min(length_max);
    }

    /// Lets commits continue, if they wait.
    pub(super) fn end(&mut self, partition: PartitionId, reason: &'static str) {
        if let Some(joining) = self.joining.take() {
            debug!(%partition, replica = %joining.replica.node, reason, "resuming commits");
            self.are_commits_due = true;
        }
    }

    pub(super) fn end_if_expired(&mut self, partition: PartitionId, now: Time) {
        if self.deadline().is_some_and(|deadline| deadline <= now) {
            self.end(partition, "the replica has not caught up in time");
        }
    }

    pub(super) fn handle_disconnected(&mut self, partition: PartitionId, node: NodeId) {
        if self.joining.is_some_and(|joining| joining.replica.node == node) {
            self.end(partition, "the link to the replica has ended");
        }
    }

    /// Ends the wait, and begins again with the shortest length, because the next wait may be for another
    /// replica.
    pub(super) fn handle_new_record(&mut self, partition: PartitionId) {
        self.end(partition, "the record has changed");
        self.next_length = JOIN_WAIT_MIN;
    }

    /// Returns true once after each wait. The acknowledgements of the delayed commits have arrived already,
    /// so no further message may come that would make the shard look at the partition.
    pub(super) fn take_due_commits(&mut self) -> bool {
        std::mem::take(&mut self.are_commits_due)
    }
}
