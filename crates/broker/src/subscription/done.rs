//! [`DoneByCursor`]: the messages that a member of a group skips, because a former lane had them (G7).
//!
//! After a change of the classes, a lane can have messages of several former lanes. It starts at the lowest
//! progress among those, so it comes across messages that the others had passed already.

use super::Subscriptions;
use crate::log::topic_log::{SubscriberRef, TopicLog};
use multibeam_model::ConnectionId;
use multibeam_model::class::LaneId;
use multibeam_model::page::losses::Done;
use multibeam_wire::{Position, SubscriptionId};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// What each cursor skips, with the highest position first. The group pays for the memory.
#[derive(Debug, Default)]
pub(super) struct DoneByCursor {
    all: BTreeMap<SubscriberRef, Vec<Done>>,
}

impl DoneByCursor {
    /// The entries that are still ahead of a cursor at this position.
    pub(super) fn after(&self, subscriber: SubscriberRef, cursor: Position) -> &[Done] {
        let done = self.all.get(&subscriber).map_or(&[][..], Vec::as_slice);
        &done[..done.partition_point(|done| done.to > cursor)]
    }

    pub(super) fn remove(&mut self, subscriber: SubscriberRef) {
        self.all.remove(&subscriber);
    }
}

/// Whether any of the entries covers the message at an index of a log.
#[cold]
pub(super) fn is_done(done: &[Done], log: &TopicLog, index: u64) -> bool {
    let Some((offset, (_, delivery))) = log.offset(index).zip(log.message(index)) else { return false };
    // Only the log of a filter stores the topic with each message.
    let topic = delivery.topic.unwrap_or(&log.text);
    done.iter().any(|Done { lane, to }| {
        to.generation == log.generation()
            && offset <= to.offset
            && lane.has_topic(topic)
            && lane.has_offset(offset)
    })
}

impl Subscriptions<'_> {
    /// Lets a lane that was just added to the subscription of a member skip these messages.
    pub(crate) fn skip_done(
        &mut self,
        id: ConnectionId,
        subscription: SubscriptionId,
        lane: LaneId,
        mut done: Vec<Done>,
    ) {
        let mut cursors = self.clients[id.slot].cursors.with_id(subscription);
        // The lane may have been refused.
        if let Some((sub, _)) = cursors.find(|(_, sub)| self.logs[sub.log].lane_id() == lane) {
            done.sort_unstable_by_key(|done| Reverse(done.to));
            self.state.done.all.insert(SubscriberRef { client: id.slot, sub }, done);
        }
    }
}
