//! The last values of a parent and its children, before and after the switch.
//!
//! The values of a pending child are [on loan](crate::log::loan), and only its copy knows of them.
//! After the switch, the parent removes the values that have moved over several turns, and hides them until
//! then. Neither step counts as a change of a value, so groups and presence notice nothing.

use super::{GROUPS_PART, Kind, REMOVED_MAX, Value, ValueChange, Values};
use crate::log::budgets::StoredBytes;
use multibeam_model::class::{ClassSet, GROUP_KEY_PREFIX, PartitionId, Residence};
use multibeam_wire::Offset;
use std::sync::Arc;
use tracing::debug;

/// The progress of groups may take this many times its budget while they change their lanes.
const SUCCESSION_FACTOR: usize = 4;

/// The partition and the version in the last segment of the topic of a lane's progress, which is
/// `PARTITION[vVERSION][-LANE]`.
fn lane_in(segment: &str) -> Option<(PartitionId, u32)> {
    let name = segment.split('-').next()?;
    let (partition, version) = name.split_once('v').unwrap_or((name, "0"));
    Some((PartitionId::from_number(partition.parse().ok()?), version.parse().ok()?))
}

impl Values {
    /// Whether a value may exceed its budget and the quota of its user, because it is the progress of a group
    /// that still has owned values of former lanes (G7). Those are only deleted once all new lanes have an
    /// owned value, so with a full budget the group would otherwise wait for ever.
    #[cold]
    pub(crate) fn admits_as_successor(
        &self,
        partition: PartitionId,
        topic: &str,
        limits: StoredBytes,
    ) -> bool {
        let prefix = &topic[..topic.rfind('.').map_or(0, |dot| dot + 1)];
        let is_former = |value: &Value| {
            let lane = lane_in(&value.topic()[prefix.len()..]);
            lane.is_some_and(|(partition, version)| self.classes.has_lost_topics_since(partition, version))
        };
        let kind = Kind::GroupProgress;
        let user_bytes = 0;
        self.classes.version() > 0
            && prefix.starts_with(GROUP_KEY_PREFIX)
            && prefix.ends_with(".cursor.")
            && self.bytes[kind as usize].total() < kind.bytes_max(limits).saturating_mul(SUCCESSION_FACTOR)
            && self.has_slot(partition, user_bytes)
            && self.in_partition(partition, prefix).any(is_former)
    }

    /// Applies any change of the classes.
    pub(in crate::log) fn set_classes(&mut self, classes: &Arc<ClassSet>) {
        let before = std::mem::replace(&mut self.classes, Arc::clone(classes));
        for partition in Vec::from_iter(self.partitions.keys().copied()) {
            if !classes.has_replicas(partition) {
                self.clear(partition);
            } else if classes.has_lost_topics_since(partition, before.version()) {
                self.checked_to.insert(partition, Offset(0));
            }
        }
    }

    /// Whether this is the value that readers of its topic get, and not one in a pending or former partition.
    pub(in crate::log) fn is_present(&self, partition: PartitionId, value: &Value) -> bool {
        !self.classes.is_pending(partition) && !self.has_departed(partition, value)
    }

    /// Whether this is the value of a topic that its partition no longer has.
    pub(super) fn has_departed(&self, partition: PartitionId, value: &Value) -> bool {
        self.checked_to.contains_key(&partition) && !self.classes.belongs_to(value.topic(), partition)
    }

    /// Checks a bounded number of the values of a parent, and removes those whose topics it no longer has.
    pub(super) fn remove_departed(&mut self) {
        let Some((partition, after)) = self.checked_to.pop_first() else { return };
        let checked: Vec<Value> = self.after(partition, after).take(REMOVED_MAX).cloned().collect();
        match checked.last() {
            Some(last) => _ = self.checked_to.insert(partition, last.offset()),
            None => debug!(%partition, "removed the last values that have moved to other partitions"),
        }
        for value in checked {
            match self.classes.residence(value.topic(), partition) {
                Residence::Here => {}
                Residence::Moved => self.remove(partition, &value),
                Residence::Discarded => {
                    self.remove(partition, &value);
                    self.note_change(partition, value.topic(), ValueChange::Expired);
                }
            }
        }
    }

    /// Charges a bounded number of the values that are on loan to their users, unless their partition is
    /// still pending. Returns zero once there are none left.
    pub(in crate::log) fn repay_some(&mut self) -> usize {
        let mut partitions = self.partitions.iter_mut();
        let is_due = |id: PartitionId, loaned_to| loaned_to > Offset(0) && !self.classes.is_pending(id);
        let Some((_, values)) = partitions.find(|(id, values)| is_due(**id, values.loaned_to)) else {
            return 0;
        };
        let newest_first = values.by_offset.range(..=values.loaned_to).rev().map(|listed| &listed.value);
        let repaid: Vec<Value> = newest_first.take(REMOVED_MAX).cloned().collect();
        values.loaned_to =
            repaid.last().map_or(Offset(0), |oldest| Offset(oldest.offset().0.saturating_sub(1)));
        for value in &repaid {
            self.release_loan(value);
            self.charge(value);
        }
        // A partition whose loaned values had all been replaced is a step too.
        repaid.len().max(1)
    }

    /// The memory of the values that are on loan.
    pub(in crate::log) fn loan_bytes(&self) -> usize {
        self.loan_bytes.iter().sum()
    }

    /// The memory by which the values of all kinds exceed these limits.
    pub(in crate::log) fn bytes_beyond(&self, limits: StoredBytes) -> usize {
        let excess = |kind: Kind| self.bytes[kind as usize].total().saturating_sub(kind.bytes_max(limits));
        excess(Kind::OfClient) + excess(Kind::Session) + excess(Kind::GroupProgress)
    }

    /// As [`Values::budgets_used`], including the values that are on loan.
    pub(in crate::log) fn budgets_needed(&self) -> [usize; 3] {
        let [values, sessions, groups] = self.budgets_used();
        let [loaned_values, loaned_sessions, loaned_groups] = self.loan_bytes;
        [values + loaned_values, sessions + loaned_sessions, groups + GROUPS_PART * loaned_groups]
    }
}
