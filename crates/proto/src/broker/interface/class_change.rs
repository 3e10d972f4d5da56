//! [`ClassChange`]: removes what a change of the classes has moved to other partitions, over several turns.
//!
//! A moved topic begins anew in a later generation, so its subscribers are *dismissed*: they lose their
//! subscriptions, are closed soon after, reconnect, resume, and get a gap for what they have missed. The new
//! classes apply at once. The shard then checks all its clients, and at last removes the topic logs that have
//! moved. Meanwhile these logs get neither messages nor subscribers.

use super::Broker;
use crate::broker::base::columns::EXTRA_SLOT;
use crate::broker::base::{ClientSlot, LogSlot, work};
use crate::class::{ClassSet, PartitionId};
use crate::ids::ConnectionId;
use multibeam_wire::{CloseCode, SubscriptionId};
use std::collections::BTreeMap;
use tracing::debug;

/// How far the removal has come. The slots below the number are not checked yet.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ClassChange {
    Clients(ClientSlot),
    Logs(LogSlot),
}

impl Broker<'_> {
    /// Called when the shard has got new classes. It closes the affected clients
    /// without a socket at once, because they use their subscriptions for decisions. Their number is limited
    /// by budgets of their own. Returns the state for [`Broker::advance_class_change`], which checks all
    /// other clients.
    pub(crate) fn begin_class_change(&mut self, before: &ClassSet) -> ClassChange {
        debug!(version_before = before.version(), "classes have changed, checking all subscriptions");
        let internal = self.services.clients.at(EXTRA_SLOT).map(|(id, _)| id);
        self.services
            .clients
            .socketless_ids()
            .into_iter()
            .chain(internal)
            .for_each(|id| self.dismiss_if_moved(id));
        ClassChange::Clients(self.services.clients.slots())
    }

    /// Continues for one share of the turn. Returns `None` when it is done.
    pub(crate) fn advance_class_change(&mut self, mut change: ClassChange) -> Option<ClassChange> {
        let work_max = self.services.turn.end_of_share();
        while self.services.turn.work < work_max {
            self.services.turn.work += work::MATCH;
            change = match change {
                ClassChange::Clients(end) => match self.services.clients.last_below(end) {
                    Some(id) => {
                        self.dismiss_if_moved(id);
                        ClassChange::Clients(id.slot)
                    }
                    None => ClassChange::Logs(self.services.logs.end()),
                },
                ClassChange::Logs(end) => {
                    // The logs come last, because they can only be removed once their subscribers are gone.
                    let Some(slot) = end.checked_sub(1) else {
                        debug!("all subscriptions and topic logs follow the new classes");
                        return None;
                    };
                    let log = self.services.logs.at(slot);
                    if log.is_some_and(|log| !log.name().is_placed(&self.services.turn.config.classes)) {
                        self.services.turn.work += work::LOG;
                        self.services.subscriptions().feeds().remove_moved(slot);
                    }
                    ClassChange::Logs(slot)
                }
            };
        }
        Some(change)
    }

    /// Dismisses a client if one of its subscriptions does not have the partitions that it would get now.
    fn dismiss_if_moved(&mut self, id: ConnectionId) {
        let classes = &self.services.turn.config.classes;
        let cursors = &self.services.clients[id.slot].cursors;
        self.services.turn.work += work::MATCH * u64::from(cursors.end());
        // The text of each filter, and the number of its cursors.
        let mut filters: BTreeMap<SubscriptionId, (&str, usize)> = BTreeMap::new();
        let mut is_placed = true;
        for (_, sub) in cursors.iter() {
            let log = &self.services.logs[sub.log];
            is_placed &= log.name().is_placed(classes);
            // The system subscription has to read the class that is now delivered on connect. Members of
            // groups are not counted, because each has only some of the partitions.
            if sub.id == SubscriptionId::SYSTEM {
                is_placed &=
                    classes.on_connect().map(|class| PartitionId { class, index: 0 }) == Some(log.partition);
            } else if log.filter && !self.services.state.is_member(id.slot, sub.id) {
                let (_, cursor_count) = filters.entry(sub.id).or_insert((&log.text, 0));
                *cursor_count += 1;
            }
        }
        // All cursors of a filter may be in the right place while it lacks one in a new partition.
        let lacks_partitions =
            |(text, count): &(&str, usize)| classes.partitions_of_filter(text).count() != *count;
        if !is_placed || filters.values().any(lacks_partitions) {
            self.dismiss(id, CloseCode::TopicsMoved);
        }
    }
}
