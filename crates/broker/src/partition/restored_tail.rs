//! [`RestoredTail`]: delays the start of subscriptions while a replica that has just started does not know
//! its commit offset (D20).
//!
//! The store writes the commit offset later than the messages. After a crash, the tail may therefore contain
//! messages that were acknowledged. A subscription that started before their commit would lack them in its
//! history, or take them for new messages.

use multibeam_model::Time;
use multibeam_replication::Replication;
use multibeam_wire::Offset;
use std::time::Duration;

/// After this time subscriptions start anyway, so that the committed messages stay readable while the
/// partition has no leader.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// The uncommitted entries that the store had when the node started.
#[derive(Clone, Copy, Debug)]
pub(super) struct RestoredTail {
    /// The offset of the last of them.
    end: Offset,
    /// `None` until the partition state lists this process as in sync.
    deadline: Option<Time>,
}

impl RestoredTail {
    /// Returns `None` if all entries of the restored replica are committed.
    pub(super) fn of(replication: &Replication) -> Option<Self> {
        (replication.end() > replication.applied()).then(|| Self { end: replication.end(), deadline: None })
    }

    /// Sets the deadline, unless an earlier call has done so.
    pub(super) fn begin_wait(&mut self, now: Time) {
        self.deadline.get_or_insert(now + WAIT_MAX);
    }

    pub(super) const fn deadline(self) -> Option<Time> {
        self.deadline
    }

    /// Whether all its entries are committed or discarded, or the deadline has passed.
    pub(super) fn is_wait_over(self, replication: &Replication, now: Time) -> bool {
        // A new leader may have replaced the tail by a shorter one, whose end then counts.
        replication.polled() >= self.end.min(replication.end())
            || self.deadline.is_some_and(|deadline| deadline <= now)
    }
}
