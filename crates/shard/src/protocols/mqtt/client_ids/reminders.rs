//! [`Reminders`]: goes over the transient sessions of a shard when some of them have to reserve their client
//! ids again.

use multibeam_model::class::PartitionId;
use multibeam_model::ids::ClientSlot;
use multibeam_model::routes::Routes;
use std::collections::BTreeSet;
use std::ops::Range;
use tracing::debug;

/// The partitions whose reservations are in doubt.
#[derive(Debug, Default)]
pub(super) struct Scope {
    has_all: bool,
    partitions: BTreeSet<PartitionId>,
}

#[derive(Debug, Default)]
pub(super) struct Reminders {
    /// The slots that the present pass has still to visit.
    slots: Range<ClientSlot>,
    present: Scope,
    /// A further change waits for the next pass. If it restarted the present one, the high slots might never
    /// get their turn.
    next: Scope,
}

impl Scope {
    pub(super) fn includes(&self, partition: PartitionId) -> bool {
        self.has_all || self.partitions.contains(&partition)
    }

    fn is_empty(&self) -> bool {
        !self.has_all && self.partitions.is_empty()
    }
}

impl Reminders {
    /// The routes are about to change from `before` to `after`.
    pub(super) fn handle_routes(&mut self, before: &Routes, after: &Routes) {
        // The leaders drop the reservations of a membership that has ended.
        self.next.has_all |= after.own_membership() != before.own_membership();
        let has_new_leader = |id: &PartitionId| {
            after.leader_epoch(*id).is_some_and(|epoch| before.leader_epoch(*id) != Some(epoch))
        };
        self.next.partitions.extend(after.ids().filter(has_new_leader));
    }

    /// An eviction may have been lost.
    pub(super) const fn repeat_all(&mut self) {
        self.next.has_all = true;
    }

    pub(super) fn is_due(&self) -> bool {
        !self.slots.is_empty() || !self.next.is_empty()
    }

    /// The next slot to visit. A new pass covers the slots below `end`.
    pub(super) fn next_slot(&mut self, end: ClientSlot) -> Option<(ClientSlot, &Scope)> {
        if self.slots.is_empty() && !self.next.is_empty() {
            self.present = std::mem::take(&mut self.next);
            self.slots = 0..end;
            debug!(scope = ?self.present, "reserving mqtt client ids again");
        }
        Some((self.slots.next()?, &self.present))
    }
}
