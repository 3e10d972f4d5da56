//! [`ClassChange`]: brings the subscriptions and topic logs of a shard in line with new classes, over several
//! turns.
//!
//! The new classes apply at once. The shard then checks all its clients, see `subscription/migration.rs`, and
//! at last removes the topic logs that other shards and nodes still follow in a partition that their topics
//! have left. Meanwhile these logs get neither messages nor subscribers.

use super::Broker;
use crate::subscription::Checked;
use crate::turn::work;
use multibeam_model::class::{ClassSet, PartitionSet};
use multibeam_model::ids::LogSlot;
use tracing::debug;

/// How far the change has come.
#[derive(Clone, Copy, Debug)]
pub enum ClassChange {
    Clients,
    /// The slots below the number are not checked yet.
    Logs(LogSlot),
}

impl Broker<'_> {
    /// Called when the shard has got new classes, before it removes any partition. Returns the state for
    /// [`Broker::advance_class_change`].
    pub fn begin_class_change(&mut self, before: &ClassSet) -> ClassChange {
        // New settings, and the beginning or the end of a plan, concern no subscription.
        let after = &self.services.turn.config.classes;
        if have_same_partitions(before, after) && !self.services.subscriptions.is_migrating() {
            return ClassChange::Logs(0);
        }
        debug!(version = after.version(), "classes have changed, checking all subscriptions");
        self.services.subscriptions().begin_migration(before);
        ClassChange::Clients
    }

    /// Continues for one share of the turn, and for at most half of its output. Returns `None` when it is
    /// done.
    pub fn advance_class_change(&mut self, mut change: ClassChange) -> Option<ClassChange> {
        let work_max = self.services.turn.end_of_share();
        let mut outputs = self.services.turn.output_capacity.div_ceil(2);
        while self.services.turn.work < work_max && outputs > 0 {
            self.services.turn.work += work::MATCH;
            match change {
                ClassChange::Clients => match self.services.subscriptions().check_next() {
                    Some(Checked::Affected) => outputs -= 1,
                    Some(Checked::Unaffected) => {}
                    // The logs come last, because they can only be removed once their subscribers are gone.
                    None => change = ClassChange::Logs(self.services.logs.end()),
                },
                ClassChange::Logs(end) => {
                    let Some(slot) = end.checked_sub(1) else {
                        debug!("all subscriptions and topic logs follow the new classes");
                        self.services.subscriptions().end_migration();
                        return None;
                    };
                    self.remove_if_moved(slot);
                    change = ClassChange::Logs(slot);
                }
            }
        }
        Some(change)
    }

    /// Removes the log in a slot, if there is one whose topic or filter has left its partition.
    fn remove_if_moved(&mut self, slot: LogSlot) {
        let classes = &self.services.turn.config.classes;
        // Only the member of a group can still be a subscriber, and the log is released when it leaves.
        let has_moved = self.services.logs.at(slot).is_some_and(|log| {
            log.subscribers.is_empty() && !classes.is_pending(log.partition) && !log.name().is_placed(classes)
        });
        if has_moved {
            self.services.turn.work += work::LOG;
            self.services.subscriptions().feeds().remove_moved(slot);
        }
    }
}

/// Whether each subscription has the same partitions with both classes.
fn have_same_partitions(before: &ClassSet, after: &ClassSet) -> bool {
    // The ids alone do not tell, because those of a node's configuration are unrelated to those of its
    // cluster.
    let is_same = |(one, other): (&PartitionSet, &PartitionSet)| {
        (one.id, &one.scope, one.key) == (other.id, &other.scope, other.key)
            && one.settings.partitions == other.settings.partitions
            && one.settings.on_connect == other.settings.on_connect
    };
    let [before, after] = [before, after].map(|classes| classes.layout().sets());
    before.len() == after.len() && before.iter().zip(after).all(is_same)
}
