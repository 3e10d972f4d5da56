//! [`ClassChange`]: removes what a change of the classes has moved to other partitions, over several turns.
//!
//! A moved topic begins anew in a later generation, so its subscribers are dismissed: they reconnect, resume, and get a gap for what
//! they have missed. The new classes apply at once. The shard then checks all its clients, and at last removes the topic logs that have
//! moved. Meanwhile these logs get neither messages nor subscribers.

use super::Broker;
use crate::broker::base::columns::EXTRA_SLOT;
use crate::broker::base::{ClientSlot, LogSlot, work};
use crate::class::{ClassSet, PartitionId};
use crate::ids::ConnectionId;
use multibeam_wire::{CloseCode, SubscriptionId};
use std::collections::BTreeMap;

/// How far the removal has come. The slots below the number are not checked yet.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ClassChange {
    Clients(ClientSlot),
    Logs(LogSlot),
}

impl Broker<'_> {
    /// Called when the shard has got new classes. It closes the affected members of groups and clients without a socket at once, because
    /// they use their subscriptions for decisions. Their number is limited by budgets of their own.
    pub(crate) fn begin_class_change(&mut self, before: &ClassSet) -> ClassChange {
        let after = &self.0.turn.config.classes;
        let members = self
            .0
            .state
            .members()
            .filter(|(_, text, order)| before.lanes_of(text, *order) != after.lanes_of(text, *order));
        for slot in members.map(|(slot, ..)| slot).collect::<Vec<_>>() {
            self.close(self.0.clients.id(slot), CloseCode::TopicsMoved);
        }
        let internal = self.0.clients.at(EXTRA_SLOT).map(|(id, _)| id);
        self.0.clients.socketless_ids().into_iter().chain(internal).for_each(|id| self.check_placement(id));
        ClassChange::Clients(self.0.clients.slots())
    }

    /// Continues for one share of the turn. Returns `None` when it is done.
    pub(crate) fn advance_class_change(&mut self, mut change: ClassChange) -> Option<ClassChange> {
        let work_max = self.0.turn.end_of_share();
        while self.0.turn.work < work_max {
            self.0.turn.work += work::MATCH;
            change = match change {
                ClassChange::Clients(end) => match self.0.clients.last_below(end) {
                    Some(id) => {
                        self.check_placement(id);
                        ClassChange::Clients(id.slot)
                    }
                    None => ClassChange::Logs(self.0.logs.end()),
                },
                ClassChange::Logs(end) => {
                    let slot = end.checked_sub(1)?;
                    if self
                        .0
                        .logs
                        .at(slot)
                        .is_some_and(|log| !log.name().is_placed(&self.0.turn.config.classes))
                    {
                        self.0.turn.work += work::LOG;
                        self.0.subscriptions().feeds().remove_moved(slot);
                    }
                    ClassChange::Logs(slot)
                }
            };
        }
        Some(change)
    }

    /// Dismisses a client if one of its subscriptions does not have the partitions that it would get now.
    fn check_placement(&mut self, id: ConnectionId) {
        let classes = &self.0.turn.config.classes;
        let cursors = &self.0.clients[id.slot].cursors;
        self.0.turn.work += work::MATCH * u64::from(cursors.end());
        let mut filters: BTreeMap<SubscriptionId, (&str, usize)> = BTreeMap::new();
        let mut is_placed = true;
        for (_, sub) in cursors.iter() {
            let log = &self.0.logs[sub.log];
            is_placed &= log.name().is_placed(classes);
            if sub.id == SubscriptionId::SYSTEM {
                is_placed &=
                    classes.on_connect().map(|class| PartitionId { class, index: 0 }) == Some(log.partition);
            } else if log.filter && !self.0.state.is_member(id.slot, sub.id) {
                filters.entry(sub.id).or_insert((&log.text, 0)).1 += 1;
            }
        }
        if !is_placed
            || filters.values().any(|(text, count)| classes.partitions_of_filter(text).count() != *count)
        {
            self.dismiss(id, CloseCode::TopicsMoved);
        }
    }
}
