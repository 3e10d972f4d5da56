//! Queue of the topic logs whose messages wait for a place in the ring to another shard.
//!
//! One publish can add thousands of them, if a client has as many filters that match it. So only the head of the queue is in
//! the order of arrival, and behind it clients take turns (P11).
//!
//! A topic log begins with the turns of its first subscriber. Once it has to wait for them, the follower's shard chooses the
//! subscriber with the fewest subscriptions. So a client can't slow a topic down for others by subscribing to it.

use crate::broker::topic_log::Follower;
use crate::broker::topics::Topics;
use crate::broker::turn_queue::TurnQueue;
use crate::ids::{ShardId, TopicLogId};
use crate::mutations::{self, Mutation};
use std::collections::VecDeque;

/// Length of the head, which needs no allocations: what a ring of the default size takes at once.
pub(crate) const HEAD_MAX: usize = 256;

/// A follower that has not got all messages of a topic log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lagging {
    topic_log: TopicLogId,
    shard: ShardId,
    /// Topic log of the follower.
    theirs: TopicLogId,
    /// The client for whose turn it waits, unless it went straight to the head.
    pub(crate) waits_for: Option<u32>,
}

impl Lagging {
    /// Slot of the topic log, and the place among its followers. `None` if the follower has left.
    pub(crate) fn find(&self, topics: &Topics) -> Option<(u32, usize)> {
        let slot = topics.slot(self.topic_log)?;
        let is_meant =
            |follower: &Follower| follower.shard == self.shard && follower.topic_log == self.theirs;
        Some((slot, topics.at(slot)?.followers().iter().position(is_meant)?))
    }
}

#[derive(Debug, Default)]
pub(crate) struct LaggingQueue {
    head: VecDeque<Lagging>,
    rest: TurnQueue<Lagging>,
}

impl LaggingQueue {
    /// Adds a follower of the topic log in `slot`.
    pub(crate) fn push(&mut self, topics: &Topics, slot: u32, follower: &Follower) {
        let lagging = Lagging {
            topic_log: topics.id(slot),
            shard: follower.shard,
            theirs: follower.topic_log,
            waits_for: None,
        };
        if (self.head.len() < HEAD_MAX && self.rest.is_empty()) || mutations::on(Mutation::RingNotShared) {
            self.head.push_back(lagging);
        } else {
            self.rest.push(follower.client, Lagging { waits_for: Some(follower.client), ..lagging });
            self.rest.tidy(|lagging| lagging.find(topics).is_some());
        }
    }

    pub(crate) fn pop(&mut self) -> Option<Lagging> {
        self.head.pop_front().or_else(|| self.rest.pop())
    }

    /// Undoes [`LaggingQueue::pop`].
    pub(crate) fn put_back(&mut self, lagging: Lagging) {
        self.head.push_front(lagging);
    }
}
