//! Change of the topic classes.
//!
//! A topic that gets another partition begins anew there, in a later generation. Its subscribers have to reconnect: they
//! resume, and get a GAP in place of the messages that they have missed. Publishes on their way to the former partition
//! are refused.

use super::Shard;
use super::publish::refused;
use crate::broker::command::TopicLogName;
use crate::class::{ClassSet, PartitionId};
use crate::ids::{ConnectionId, TopicLogId};
use crate::time::Time;
use multibeam_wire::{CloseCode, ErrorCode};
use std::sync::Arc;

impl Shard {
    /// Whether the partition belongs to the topic or filter. If not, it may do so by the classes of another thread, which
    /// are newer or older.
    pub(super) fn is_placed(&self, name: &TopicLogName) -> bool {
        let classes = &self.config.classes;
        if name.filter {
            classes.partitions_with_unicast(&name.text).any(|partition| partition == name.partition)
        } else {
            classes.partition_of(&name.text) == name.partition
        }
    }

    /// Whether groups and probes can be used.
    pub(super) fn has_own_topics(&self) -> bool {
        self.config.classes.has_own_class()
    }

    pub(super) fn set_classes(&mut self, classes: &Arc<ClassSet>, now: Time) {
        if self.config.classes == *classes {
            return;
        }
        let before = std::mem::replace(&mut self.config.classes, Arc::clone(classes));
        self.topics.set_classes(Arc::clone(classes));
        let moved: Vec<_> = self.topics.moved(&before).into_iter().map(|slot| self.topics.id(slot)).collect();
        for id in &moved {
            self.close_members(*id);
        }
        for id in moved {
            // Without members it may have been removed already.
            let Some(slot) = self.topics.slot(id) else { continue };
            self.remove_peers(slot);
            if self.topics.at(slot).is_some_and(|topic_log| topic_log.is_proxied) {
                self.remove_proxied(slot);
            } else if self.topics.at(slot).is_some_and(|topic_log| topic_log.filter) {
                self.topics.remove(slot);
            } else {
                // Subscribers of filters, which stay in the partition, miss the messages.
                self.topics.forget(slot);
            }
        }
        for partition in self.topics.partition_ids() {
            self.refuse_moved(partition, now);
        }
        self.topics.remove_partitions();
        self.groups.reassign_all(now);
    }

    fn close_members(&mut self, id: TopicLogId) {
        while let Some(slot) = self.topics.slot(id)
            && let Some(member) = self.topics.at(slot).and_then(|topic_log| topic_log.members.first())
            && let Some(session) = self.sessions.at(member.slot)
        {
            let connection = ConnectionId { slot: member.slot, generation: session.generation };
            self.close(connection, CloseCode::TopicsMoved);
        }
    }

    /// Refuses the publishes of a partition whose topics have left it.
    fn refuse_moved(&mut self, partition: PartitionId, now: Time) {
        let classes = Arc::clone(&self.config.classes);
        let known = self.topics.partition_mut(partition, now);
        for publish in known.remove_publishes(|topic| classes.partition_of(topic) != partition) {
            let outcome = publish.outcome();
            self.publish_ended(publish.entry);
            self.publish_settled(partition, publish.origin, Err(refused(ErrorCode::Offline, outcome)));
        }
    }
}
