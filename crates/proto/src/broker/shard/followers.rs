//! Other nodes that follow topic logs of this home shard, because they have no replica of the partition.
//!
//! Each has a queue of topic logs with messages for it, ordered by the offset of the next one. So it gets the messages of
//! a partition in order, and each one once, however many of its topic logs have it.

use super::Shard;
use super::peers::Peer;
use super::subscribe::Follow;
use crate::broker::command::TopicLogName;
use crate::broker::peer_message::{FollowChange, PeerMessage};
use crate::broker::topic_log::{NextSent, TopicLog};
use crate::broker::work;
use crate::class::PartitionId;
use crate::ids::{ShardId, TopicLogId};
use crate::mutations::{self, Mutation};
use multibeam_wire::Offset;
use multibeam_wire::link::NodeId;
use smol_str::SmolStr;
use std::collections::BTreeSet;
use std::ops::Bound;

/// The topic logs that have messages for a node.
#[derive(Debug, Default)]
pub(super) struct Deliveries {
    /// With the offset of the next message; 0 if messages were lost.
    waiting: BTreeSet<(PartitionId, Offset, TopicLogId)>,
    /// The partition that had its turn last.
    last: PartitionId,
}

impl Deliveries {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// The topic log with the next message of the partition whose turn it is.
    fn pop(&mut self) -> Option<(PartitionId, Offset, TopicLogId)> {
        let end = (self.last, Offset(u64::MAX), TopicLogId { slot: u32::MAX, generation: u32::MAX });
        let behind = self.waiting.range((Bound::Excluded(end), Bound::Unbounded)).next();
        let next = behind.or_else(|| self.waiting.first()).copied()?;
        self.waiting.remove(&next);
        self.last = next.0;
        Some(next)
    }

    /// Another topic log whose next message is the same.
    fn pop_same(&mut self, partition: PartitionId, offset: Offset) -> Option<TopicLogId> {
        let first = (partition, offset, TopicLogId::default());
        let next = self.waiting.range(first..).next().copied()?;
        ((next.0, next.1) == (partition, offset)).then(|| {
            self.waiting.remove(&next);
            next.2
        })
    }
}

impl Shard {
    /// Whether a follower is another node: those have numbers behind the threads of this node.
    pub(super) fn is_peer(&self, follower: ShardId) -> bool {
        usize::from(follower.0) >= self.threads()
    }

    /// The number of a new link as a follower.
    pub(super) fn vacant_follower(&self) -> ShardId {
        let is_taken = |number: &ShardId| {
            self.peers.iter().any(|peer| peer.follower == *number)
                || self.ended_peers.iter().any(|(ended, _)| ended == number)
        };
        let numbers = (self.threads() as u16..).map(ShardId);
        numbers.into_iter().find(|number| !is_taken(number)).expect("there are fewer nodes than numbers")
    }

    /// A topic log has messages for a node that follows it.
    pub(super) fn queue_for_peer(&mut self, slot: u32, to: ShardId) {
        let id = self.topics.id(slot);
        let Some(topic_log) = self.topics.at(slot) else { return };
        let Some(follower) = topic_log.followers().iter().find(|follower| follower.shard == to) else {
            return;
        };
        let offset = match topic_log.next_sent(follower) {
            Some(NextSent::Message(index)) => topic_log.offset(index).unwrap_or_default(),
            Some(NextSent::Lost(_)) | None => Offset(0),
        };
        if let Some(peer) = self.peers.iter_mut().find(|peer| peer.follower == to) {
            peer.deliveries.waiting.insert((topic_log.partition, offset, id));
        }
    }

    /// The next message for the topic logs that a node follows.
    pub(super) fn next_delivery(&mut self, at: usize) -> Option<(PartitionId, PeerMessage)> {
        while let Some((partition, offset, id)) = self.peers[at].deliveries.pop() {
            let Some((topic_log, next)) = self.take_next(at, id, offset) else { continue };
            let index = match next {
                NextSent::Lost(to) => return Some((partition, PeerMessage::Lost { topic_log, to })),
                NextSent::Message(index) => index,
            };
            let Some(log) = self.topics.slot(id).and_then(|slot| self.topics.at(slot)) else { continue };
            let Some((stored, delivery)) = self.topics.message(log, index) else { continue };
            let (position, mut to) = (delivery.position, vec![(topic_log, delivery.prev)]);
            let entry = self.entries.fill(|entry| {
                (entry.ttl_ms, entry.ingress) = (stored.ttl_ms(), stored.ingress);
                entry.topic = delivery.topic.map_or_else(|| log.text.clone(), SmolStr::new);
                entry.body.extend_from_slice(delivery.body);
            });
            self.work += work::FOLLOWER;
            while let Some(other) = self.peers[at].deliveries.pop_same(partition, offset) {
                if let Some((topic_log, NextSent::Message(index))) = self.take_next(at, other, offset)
                    && let Some(log) = self.topics.slot(other).and_then(|slot| self.topics.at(slot))
                    && let Some(prev) = log.prev(index)
                {
                    to.push((topic_log, prev));
                }
            }
            return Some((partition, PeerMessage::Delivered { position, to, entry }));
        }
        None
    }

    /// Takes what a topic log has next for a node, and queues the log again if there is more. `None`: its next message
    /// is another one than that at `offset`.
    fn take_next(&mut self, at: usize, id: TopicLogId, offset: Offset) -> Option<(TopicLogId, NextSent)> {
        let to = self.peers[at].follower;
        let slot = self.topics.slot(id)?;
        let topic_log = self.topics.at_mut(slot)?;
        let place = topic_log.followers().iter().position(|follower| follower.shard == to)?;
        let follower = topic_log.followers()[place];
        let next = self.topics.next_sent(slot, place);
        let topic_log = self.topics.at_mut(slot)?;
        let Some(next) = next else {
            topic_log.caught_up(place);
            return None;
        };
        let is_expected = match next {
            NextSent::Lost(_) => offset == Offset(0),
            NextSent::Message(index) => {
                topic_log.offset(index) == Some(offset) || mutations::on(Mutation::OtherMessageShared)
            }
        };
        let has_more = if is_expected { topic_log.sent(place, next) } else { true };
        if has_more && !mutations::on(Mutation::CaughtUpTooEarly) {
            self.queue_for_peer(slot, to);
        }
        is_expected.then_some((follower.topic_log, next))
    }

    /// Handles what another node wants to follow.
    pub(super) fn followed_by_peer(
        &mut self,
        node: NodeId,
        partition: PartitionId,
        changes: Vec<FollowChange>,
    ) {
        let Some(peer) = self.peers.iter_mut().find(|peer| peer.replica.node == node) else { return };
        peer.has_followed = true;
        let from = peer.follower;
        for FollowChange { topic_log, text, filter, after } in changes {
            let name = TopicLogName { text: text.into(), partition, filter };
            match after {
                Some(after) => self.to_follow.push(Follow { from, topic_log, name, client: 0, after }),
                None => self.unfollow(from, topic_log, &name),
            }
        }
    }

    /// Removes a node from all topic logs of a partition that it followed.
    pub(super) fn unfollow_all(&mut self, partition: PartitionId, node: NodeId) {
        let Some(peer) = self.peers.iter().find(|peer| peer.replica.node == node) else { return };
        let from = peer.follower;
        let known = self.topics.partition(partition);
        let slots: Vec<u32> = known.map_or_else(Vec::new, |known| known.topic_logs.iter().copied().collect());
        self.to_follow.retain(|follow| follow.from != from || follow.name.partition != partition);
        self.awaiting_search.retain(|follow| follow.from != from || follow.name.partition != partition);
        for slot in slots {
            self.remove_peer(slot, from);
        }
        self.send_to_peer(node, partition, PeerMessage::Unfollowed);
    }

    /// Removes all nodes that follow a topic log, and tells them.
    pub(super) fn remove_peers(&mut self, slot: u32) {
        let threads = self.threads();
        while let Some(topic_log) = self.topics.at_mut(slot)
            && let Some(at) =
                topic_log.followers().iter().position(|known| usize::from(known.shard.0) >= threads)
        {
            let follower = topic_log.followers_mut().swap_remove(at);
            let (partition, ended) =
                (topic_log.partition, PeerMessage::Ended { topic_log: follower.topic_log });
            self.answer_peer(follower.shard, partition, ended);
        }
    }

    fn remove_peer(&mut self, slot: u32, from: ShardId) {
        let Some(topic_log) = self.topics.at_mut(slot) else { return };
        let Some(at) = topic_log.followers().iter().position(|follower| follower.shard == from) else {
            return;
        };
        topic_log.followers_mut().swap_remove(at);
        if self.topics.at(slot).is_some_and(TopicLog::idle) {
            self.readers_left(slot);
        }
    }

    /// A link has ended: the node is removed from the topic logs that it followed.
    pub(super) fn peer_left(&mut self, peer: &Peer) {
        self.to_follow.retain(|follow| follow.from != peer.follower);
        self.awaiting_search.retain(|follow| follow.from != peer.follower);
        if peer.has_followed {
            self.ended_peers.push((peer.follower, 0));
        }
    }

    /// Continues to remove nodes whose links have ended, as far as the turn allows.
    pub(super) fn remove_ended_peers(&mut self) {
        while let Some((follower, next)) = self.ended_peers.first().copied()
            && !self.is_work_done()
        {
            // The table may have shrunk since.
            let end = self.topics.end().max(next);
            let until = end.min(next.saturating_add(self.config.search_step));
            (next..until).for_each(|slot| self.remove_peer(slot, follower));
            self.work += u64::from(until - next);
            if until == end {
                self.ended_peers.remove(0);
            } else {
                self.ended_peers[0].1 = until;
            }
        }
    }

    /// Answers a request of a node that follows topic logs.
    pub(super) fn answer_peer(&mut self, follower: ShardId, partition: PartitionId, answer: PeerMessage) {
        if let Some(peer) = self.peers.iter_mut().find(|peer| peer.follower == follower) {
            peer.results.push_back((partition, answer));
        }
    }

    pub(super) fn send_to_peer(&mut self, node: NodeId, partition: PartitionId, message: PeerMessage) {
        if let Some(peer) = self.peers.iter_mut().find(|peer| peer.replica.node == node) {
            peer.results.push_back((partition, message));
        }
    }
}
