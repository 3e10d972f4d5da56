//! Upstream: the node whose topic logs a proxy follows, and the requests to it.

use multibeam_model::log_name::TopicLogName;
use multibeam_model::routes::PartitionInfo;
use multibeam_model::{Replica, TopicLogId};
use multibeam_wire::link::NodeId;
use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;

/// Maximum number of unanswered follow requests per partition.
pub(super) const FOLLOWS_MAX: usize = 256;

/// A request to start or stop following a topic log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Interest {
    Follow(TopicLogId),
    Unfollow(TopicLogId, TopicLogName),
}

#[derive(Debug, Default)]
pub(super) struct Upstream {
    /// The node that is followed.
    node: Option<NodeId>,
    /// Previously followed nodes that may still send messages. Such a node is not chosen again until those
    /// have arrived.
    former: Vec<NodeId>,
    /// Topic logs that still have to be requested. The set is bounded by the number of logs on this shard.
    to_follow: BTreeSet<TopicLogId>,
    /// The topic log that was requested last.
    last_requested: TopicLogId,
    /// Topic logs that were requested.
    followed: BTreeSet<TopicLogId>,
    /// Requested topic logs that have been removed since.
    to_unfollow: VecDeque<(TopicLogId, TopicLogName)>,
    /// Requests without an answer.
    unanswered: usize,
}

impl Upstream {
    pub(super) fn node(&self) -> Option<NodeId> {
        self.node
    }

    /// Keeps the current node while it has an in-sync replica and a link, and any log is followed there.
    /// Otherwise chooses anew. There may be no node.
    ///
    /// `rank` is the number of this node among those without a replica. The first of them prefers the leader,
    /// which has each message first, and each further one the next replica. A replica has a limit for the
    /// logs that other nodes follow, which would be reached early if all followed the same one.
    pub(super) fn choose(&mut self, record: &PartitionInfo, rank: usize, is_linked: impl Fn(NodeId) -> bool) {
        // A replica that is not in sync may lack messages, so it is never followed.
        let is_leader = |replica: &&Replica| Some(replica.node) == record.leader;
        let leader = record.in_sync.iter().filter(is_leader);
        let others =
            record.in_sync.iter().filter(|replica| !is_leader(replica) && !record.absent.contains(replica));
        let replicas = leader.chain(others);
        let first = rank.checked_rem(replicas.clone().count()).unwrap_or(0);
        let rotated = replicas.clone().skip(first).chain(replicas.take(first));
        let mut candidates = rotated.map(|replica| replica.node).filter(|node| is_linked(*node));
        // A change means that all logs are requested anew, so a new leader alone is no reason for one.
        let is_in_use = !self.followed.is_empty() || self.is_waiting();
        if is_in_use && candidates.clone().any(|node| Some(node) == self.node) {
            return;
        }
        // What a former node has sent for earlier requests could not be told from its answers to new ones.
        let node = candidates.find(|node| !self.former.contains(node));
        if node == self.node {
            return;
        }
        let before = std::mem::replace(&mut self.node, node);
        // Nothing more arrives from a node without a link.
        self.former.extend(before.filter(|node| is_linked(*node)));
    }

    /// Records that a previously followed node will send no more messages.
    pub(super) fn note_ended(&mut self, node: NodeId) {
        self.former.retain(|former| *former != node);
    }

    /// Discards all requests, so that each topic log has to be requested again.
    pub(super) fn restart(&mut self) {
        self.to_follow.clear();
        self.followed.clear();
        self.to_unfollow.clear();
        self.unanswered = 0;
    }

    /// Queues a request for a topic log. Returns false if one is already waiting to be sent. Without an
    /// upstream node nothing is queued, because all logs are requested from the next one.
    pub(super) fn follow(&mut self, id: TopicLogId) -> bool {
        self.node.is_none() || self.to_follow.insert(id)
    }

    /// Whether the present upstream node has got a request for a topic log, or is about to.
    pub(super) fn is_requested(&self, id: TopicLogId) -> bool {
        self.to_follow.contains(&id) || self.followed.contains(&id)
    }

    /// Stops following a proxied log that was removed.
    pub(super) fn unfollow(&mut self, id: TopicLogId, name: TopicLogName) {
        self.to_follow.remove(&id);
        // The upstream node is only told if it has got a request, so changes that cancel out take no memory.
        if self.followed.remove(&id) {
            self.to_unfollow.push_back((id, name));
        }
    }

    pub(super) fn count_answer(&mut self) {
        // Another node may answer more often than it was asked.
        self.unanswered = self.unanswered.saturating_sub(1);
    }

    /// Takes the next request to send. Unfollows come first, so that the upstream node never has two readers
    /// of one log from this node.
    pub(super) fn pop(&mut self) -> Option<Interest> {
        if let Some((id, name)) = self.to_unfollow.pop_front() {
            return Some(Interest::Unfollow(id, name));
        }
        if self.unanswered >= FOLLOWS_MAX {
            return None;
        }
        // Logs are requested round-robin, so that new ones in low slots cannot keep those in high slots
        // waiting.
        let after = (Bound::Excluded(self.last_requested), Bound::Unbounded);
        let id = self.to_follow.range(after).next().or_else(|| self.to_follow.first()).copied()?;
        self.to_follow.remove(&id);
        self.followed.insert(id);
        self.last_requested = id;
        self.unanswered += 1;
        Some(Interest::Follow(id))
    }

    /// Whether answers or requests are outstanding, or there is no node to follow.
    pub(super) fn is_waiting(&self) -> bool {
        self.node.is_none()
            || self.unanswered > 0
            || !self.to_follow.is_empty()
            || !self.to_unfollow.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_model::class::PartitionId;
    use multibeam_wire::link::Incarnation;

    fn id(slot: u32) -> TopicLogId {
        TopicLogId { slot, generation: 1 }
    }

    fn upstream() -> Upstream {
        let replica = |node| Replica { node: NodeId(node), incarnation: Incarnation(1) };
        let mut upstream = Upstream::default();
        upstream.choose(&PartitionInfo::of_two([replica(1), replica(2)]), 0, |node| node == NodeId(1));
        upstream
    }

    #[test]
    fn nodes_without_a_replica_spread_over_those_in_sync() {
        let replica = |node| Replica { node: NodeId(node), incarnation: Incarnation(1) };
        let in_sync = [1, 2, 3].map(replica).into();
        let record = PartitionInfo { in_sync, leader: Some(NodeId(2)), ..PartitionInfo::default() };
        let chosen = |rank, unlinked| {
            let mut upstream = Upstream::default();
            upstream.choose(&record, rank, |node| node != NodeId(unlinked));
            upstream.node().map(|node| node.0)
        };
        assert_eq!([0, 1, 2, 3].map(|rank| chosen(rank, 0)), [2, 1, 3, 2].map(Some));
        assert_eq!(chosen(2, 3), Some(2));
    }

    /// This happens when clients subscribe and unsubscribe while the link is stalled.
    #[test]
    fn changes_that_cancel_out_are_not_kept() {
        let mut upstream = upstream();
        let name = TopicLogName::of_topic("a".into(), PartitionId::default());
        assert!(upstream.follow(id(0)));
        assert!(!upstream.follow(id(0)), "the first request is not sent yet");
        assert_eq!(upstream.pop(), Some(Interest::Follow(id(0))));
        for slot in 1..1000 {
            upstream.follow(id(slot));
            upstream.unfollow(id(slot), name.clone());
        }
        upstream.unfollow(id(0), name.clone());
        upstream.follow(id(7));
        let changes: Vec<Interest> = std::iter::from_fn(|| upstream.pop()).collect();
        assert_eq!(changes, [Interest::Unfollow(id(0), name), Interest::Follow(id(7))]);
    }

    #[test]
    fn topic_logs_are_requested_round_robin() {
        let mut upstream = upstream();
        assert_eq!([3, 5, 9].map(|slot| upstream.follow(id(slot))), [true; 3]);
        assert_eq!(upstream.pop(), Some(Interest::Follow(id(3))));
        upstream.follow(id(1));
        let next = [(); 3].map(|()| upstream.pop());
        assert_eq!(next, [5, 9, 1].map(|slot| Some(Interest::Follow(id(slot)))));
    }
}
