//! Other nodes: messages between the home shards of their partitions.
//!
//! What has to be sent stays in the partitions until there is a buffer for it, so nothing queues up for a slow node.

use super::Shard;
use super::followers::Deliveries;
use super::publish::refused;
use crate::broker::command::{Command, PeerMessages, Stored};
use crate::broker::partition::{Origin, Progress};
use crate::broker::peer_message::{ForwardResult, ForwardedPublish, PeerMessage, split_first};
use crate::broker::stations::Station;
use crate::broker::stats::Stat;
use crate::broker::work;
use crate::class::PartitionId;
use crate::ids::{Replica, ShardId};
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::link::NodeId;
use multibeam_wire::{ErrorCode, Outcome};
use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

/// Buffers on their way to one node: one is written while the next one is filled.
const UNANSWERED_MAX: usize = 2;

/// A buffer gets no further message beyond this length.
const BUFFER_BYTES: usize = 256 << 10;

/// One part in so many of a turn's work is for messages of topics that other nodes follow, even if clients have used up
/// the turn.
const DELIVERIES_SHARE: u64 = 8;

/// Buffers kept for reuse.
const SPARES_MAX: usize = 8;

/// A node that this one has a link to.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) replica: Replica,
    link: u64,
    /// Buffers that the link thread has not returned.
    unanswered: usize,
    pub(super) bytes_sent: u64,
    /// Partitions that may have messages for it.
    partitions: BTreeSet<PartitionId>,
    /// The partition that had its turn last.
    last: PartitionId,
    /// Results of its requests.
    pub(super) results: VecDeque<(PartitionId, PeerMessage)>,
    /// Its number as a follower of topic logs.
    pub(super) follower: ShardId,
    /// It has followed some on this link.
    pub(super) has_followed: bool,
    pub(super) deliveries: Deliveries,
}

/// A buffer with messages of another node.
#[derive(Debug)]
pub(super) struct PeerInput {
    from: ShardId,
    messages: Box<PeerMessages>,
    /// Bytes that were handled.
    handled: usize,
}

impl Peer {
    fn has_messages(&self) -> bool {
        !(self.partitions.is_empty() && self.results.is_empty() && self.deliveries.is_empty())
    }
}

impl Shard {
    /// Handles a new link, or the end of one.
    pub(super) fn peer_link(&mut self, replica: Replica, link: Option<u64>, now: Time) {
        if let Some(at) = self.peers.iter().position(|peer| peer.replica.node == replica.node) {
            let ended = self.peers.remove(at);
            self.peer_left(&ended);
        }
        let ids = self.topics.partition_ids();
        match link {
            Some(link) => {
                self.topics.connected(replica);
                let (partitions, last) = (ids.iter().copied().collect(), PartitionId::default());
                let (results, follower) = (VecDeque::new(), self.vacant_follower());
                let (has_followed, deliveries) = (false, Deliveries::default());
                let unanswered = 0;
                self.peers.push(Peer {
                    replica,
                    link,
                    unanswered,
                    bytes_sent: 0,
                    partitions,
                    last,
                    results,
                    follower,
                    has_followed,
                    deliveries,
                });
            }
            None => self.topics.disconnected(replica.node),
        }
        for partition in ids {
            let known = self.topics.partition_mut(partition, now);
            if known.leader == Some(replica.node) {
                known.publish_again();
            }
            self.upstream_linked(partition, replica.node);
            self.queue_commit(partition);
        }
        self.handle_peer_input(now);
    }

    /// Handles messages of another node, and returns their buffer.
    pub(super) fn receive_from_peer(&mut self, from: ShardId, messages: Box<PeerMessages>, now: Time) {
        self.peer_input.push(PeerInput { from, messages, handled: 0 });
        self.handle_peer_input(now);
    }

    /// Handles the messages of other nodes, as far as this turn and the known topic classes allow.
    pub(super) fn handle_peer_input(&mut self, now: Time) {
        self.is_input_cut = false;
        for mut input in std::mem::take(&mut self.peer_input) {
            if self.is_handled(&mut input, now) {
                self.outbox.push_back((input.from, Command::HandledFromPeer(input.messages)));
            } else {
                self.peer_input.push(input);
            }
        }
    }

    /// Handles messages of one buffer. Returns false if some have to wait; the order of a link stays.
    fn is_handled(&mut self, input: &mut PeerInput, now: Time) -> bool {
        let link = (input.messages.peer, input.messages.link);
        let is_present = |peer: &Peer| (peer.replica, peer.link) == link;
        if !self.peers.iter().any(is_present) && !mutations::on(Mutation::EarlierLinkRead) {
            // They came on an earlier link.
            return true;
        }
        if self.peer_input.iter().any(|other| (other.messages.peer, other.messages.link) == link) {
            return false;
        }
        while let Some((number, message, rest)) = split_first(&input.messages.bytes[input.handled..]) {
            let partition = PartitionId::from_number(number);
            let is_known =
                self.topics.routes().classes.is_some() && !self.config.classes.is_later(partition.class);
            if !is_known && !mutations::on(Mutation::LaterClassIgnored) {
                return false;
            }
            if self.config.classes.contains(partition) {
                // The message builds on what the ones before it have committed.
                if self.is_work_done() || !self.commit_partition(partition, false, now) {
                    self.is_input_cut = true;
                    return false;
                }
                if let Some(message) = PeerMessage::decode(message, now, &mut self.entries) {
                    self.peer_message(&input.messages, partition, message, now);
                }
            }
            self.work += work::FRAME + work::of_bytes(message.len());
            input.handled = input.messages.bytes.len() - rest.len();
        }
        true
    }

    fn peer_message(&mut self, from: &PeerMessages, partition: PartitionId, message: PeerMessage, now: Time) {
        if let PeerMessage::Publish(ForwardedPublish { number, entry, .. }) = &message
            && self.target(&entry.topic).partition != partition
        {
            let refused = ForwardResult::Refused { code: ErrorCode::Offline as u16, is_definite: true };
            return self.return_result(partition, from.peer.node, from.link, *number, refused);
        }
        let removed_in = self.topics.routes().removed.get(&from.peer).copied();
        let known = self.topics.partition_mut(partition, now);
        match message {
            // The client may have given up on that node, and stored the message in the generation before (decision 24).
            PeerMessage::Publish(ForwardedPublish { number, retry_of: None, .. })
                if removed_in.is_some_and(|epoch| epoch <= known.generation().0)
                    && !mutations::on(Mutation::RemovedNodeBelieved) =>
            {
                let refused = ForwardResult::Refused { code: ErrorCode::Offline as u16, is_definite: true };
                self.return_result(partition, from.peer.node, from.link, number, refused);
            }
            PeerMessage::Replica(message) => {
                let (leader_epoch, end) = (known.replication.leader_epoch(), known.replication.end());
                known.replication.handle(from.peer, message, now);
                if known.replication.leader_epoch() != leader_epoch {
                    known.leader_changed();
                }
                self.stamp_replica(partition, Station::Replicated, end, now);
            }
            PeerMessage::Publish(ForwardedPublish { number, retry_of, entry }) => {
                if known.replication.leader_epoch().is_some() {
                    let origin = Origin::Peer { node: from.peer.node, link: from.link, number };
                    self.publish_entry(partition, entry, retry_of, origin, (now, now));
                } else {
                    self.return_result(
                        partition,
                        from.peer.node,
                        from.link,
                        number,
                        ForwardResult::NotLeader,
                    );
                }
            }
            PeerMessage::Published { number, result } => {
                if result == ForwardResult::NotLeader {
                    // An earlier leader may say so late.
                    if known.leader == Some(from.peer.node) {
                        known.wait_for_leader(now);
                    }
                } else if let Some(publish) = known.remove_forwarded(number, from.peer.node) {
                    let result = match result {
                        ForwardResult::Stored(position, replicas) => {
                            self.stamp_stored(partition, position, &publish, now);
                            Ok(Stored { partition, position, replicas })
                        }
                        ForwardResult::Refused { code, is_definite } => {
                            let is_first =
                                publish.retry_of.is_none() || mutations::on(Mutation::EarlierErrorBelieved);
                            let is_definite = is_definite && is_first;
                            let outcome = if is_definite { Outcome::NotStored } else { Outcome::Unknown };
                            let code = ErrorCode::from_number(code.into()).unwrap_or(ErrorCode::Offline);
                            Err(refused(code, outcome))
                        }
                        ForwardResult::NotLeader => return,
                    };
                    self.publish_ended(publish.entry);
                    self.publish_settled(partition, publish.origin, result);
                }
            }
            PeerMessage::Follow(changes) => self.followed_by_peer(from.peer.node, partition, changes),
            PeerMessage::UnfollowAll => self.unfollow_all(partition, from.peer.node),
            PeerMessage::Unfollowed => {
                known.upstream.has_ended(from.peer.node);
                self.renew_upstream(partition);
            }
            PeerMessage::Followed { .. }
            | PeerMessage::Delivered { .. }
            | PeerMessage::Ended { .. }
            | PeerMessage::Lost { .. } => {
                let is_upstream = known.upstream.node() == Some(from.peer.node);
                if is_upstream || mutations::on(Mutation::FormerUpstreamRead) {
                    self.upstream_message(partition, message);
                }
            }
        }
        self.queue_commit(partition);
    }

    /// Returns the result of a publish to the node that has forwarded it.
    pub(super) fn return_result(
        &mut self,
        partition: PartitionId,
        node: NodeId,
        link: u64,
        number: u64,
        result: ForwardResult,
    ) {
        if let Some(peer) = self.peers.iter_mut().find(|peer| (peer.replica.node, peer.link) == (node, link))
        {
            peer.results.push_back((partition, PeerMessage::Published { number, result }));
        }
    }

    /// The link thread has written a buffer.
    pub(super) fn sent_to_peer(&mut self, mut messages: Box<PeerMessages>) {
        let is_present = |peer: &&mut Peer| (peer.replica, peer.link) == (messages.peer, messages.link);
        if let Some(peer) = self.peers.iter_mut().find(is_present) {
            peer.unanswered -= 1;
        }
        messages.bytes.clear();
        if self.spare_messages.len() < SPARES_MAX && messages.bytes.capacity() <= 2 * BUFFER_BYTES {
            self.spare_messages.push(messages);
        }
    }

    /// Something changed in a partition, so there may be messages to send.
    pub(super) fn notify_peers(&mut self, partition: PartitionId) {
        let Some(known) = self.topics.partition(partition) else { return };
        for peer in &mut self.peers {
            let node = peer.replica.node;
            let has_interest = known.leader == Some(node) || known.upstream.node() == Some(node);
            if has_interest || known.replication.concerns(node) {
                peer.partitions.insert(partition);
            }
        }
    }

    /// Sends what there is to send, while there are buffers for it.
    pub(super) fn send_to_peers(&mut self, now: Time) {
        self.continue_urgent_parts();
        let (link_thread, turn) = (self.setup.link_thread(), self.config.turn_work_max);
        let work_max = turn.max(self.work + turn / DELIVERIES_SHARE + 1);
        for at in 0..self.peers.len() {
            while self.peers[at].has_messages()
                && self.peers[at].unanswered < UNANSWERED_MAX
                && self.quotas.take_request(link_thread)
            {
                let mut messages = self.spare_messages.pop().unwrap_or_default();
                (messages.peer, messages.link) = (self.peers[at].replica, self.peers[at].link);
                self.fill_buffer(at, &mut messages.bytes, work_max, now);
                if messages.bytes.is_empty() {
                    self.quotas.release_request(link_thread);
                    self.spare_messages.push(messages);
                    break;
                }
                self.peers[at].unanswered += 1;
                self.peers[at].bytes_sent += messages.bytes.len() as u64;
                self.outbox.push_back((link_thread, Command::SendToPeer(messages)));
            }
            self.stats.add(Stat::LinkBusy, u64::from(self.peers[at].has_messages()));
        }
        let is_cut = |peer: &Peer| peer.unanswered < UNANSWERED_MAX && !peer.deliveries.is_empty();
        self.deliveries_cut = self.work >= work_max && self.peers.iter().any(is_cut);
        if self.deliveries_cut {
            // Another node comes first in the next turn.
            self.peers.rotate_left(1);
        }
    }

    /// Adds messages of followed topics until the turn's work reaches `work_max`.
    fn fill_buffer(&mut self, at: usize, bytes: &mut Vec<u8>, work_max: u64, now: Time) {
        // Half of a buffer is for topic logs that the node follows, if they have messages for it.
        let others_max = if self.peers[at].deliveries.is_empty() { BUFFER_BYTES } else { BUFFER_BYTES / 2 };
        self.add_messages(at, others_max, bytes, now);
        // Answers come before the messages of the topic logs that they are about.
        while bytes.len() < BUFFER_BYTES
            && (self.work < work_max || mutations::on(Mutation::WorkUnlimited))
            && self.peers[at].results.is_empty()
            && let Some((partition, message)) = self.next_delivery(at)
        {
            message.encode(partition, now, bytes);
            if let PeerMessage::Delivered { entry, .. } = message {
                self.entries.release(entry);
            }
        }
    }

    fn add_messages(&mut self, at: usize, bytes_max: usize, bytes: &mut Vec<u8>, now: Time) {
        while bytes.len() < bytes_max {
            let peer = &mut self.peers[at];
            if let Some((partition, result)) = peer.results.pop_front() {
                result.encode(partition, now, bytes);
                continue;
            }
            let behind = (Bound::Excluded(peer.last), Bound::Unbounded);
            let next = peer.partitions.range(behind).next().or_else(|| peer.partitions.first());
            let Some(partition) = next.copied() else { return };
            peer.last = partition;
            let node = peer.replica.node;
            while bytes.len() < bytes_max {
                let Some(message) = self.next_message(partition, node, now) else {
                    self.peers[at].partitions.remove(&partition);
                    break;
                };
                message.encode(partition, now, bytes);
            }
        }
    }

    /// The next message of a partition to a node.
    fn next_message(&mut self, partition: PartitionId, to: NodeId, now: Time) -> Option<PeerMessage> {
        let mut state = match self.topics.partition(partition)?.replication.state_needed(to) {
            Some(after) => Some(self.next_state(partition, after, now)?),
            None => None,
        };
        let known = self.topics.partition(partition)?;
        let read = |_| state.take().unwrap_or_default();
        if let Some(message) = known.replication.poll_message(to, read) {
            return Some(PeerMessage::Replica(message));
        }
        if let Some(message) = self.next_changes(partition, to) {
            return Some(message);
        }
        let known = self.topics.partition(partition)?;
        if known.leader != Some(to) || known.replication.leader_epoch().is_some() {
            return None;
        }
        let publish = known.next_to_forward(now)?;
        let (number, retry_of, entry) = (publish.number, publish.retry_of, Arc::clone(&publish.entry));
        known.progressed(Progress::Forwarded, now);
        Some(PeerMessage::Publish(ForwardedPublish { number, retry_of, entry }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::config::ShardConfig;
    use crate::broker::entry_pool::EntryPool;
    use crate::broker::replication::{Entry, PartitionFacts, ReplicaMessage};
    use crate::broker::routes::Routes;
    use crate::broker::shard::ShardSetup;
    use crate::class::{Class, ClassSet, built_in};
    use multibeam_wire::Generation;
    use multibeam_wire::link::Incarnation;
    use std::collections::BTreeMap;

    /// With the classes of its file, a node could take a partition for another one.
    #[test]
    fn messages_wait_until_the_classes_of_their_partitions_are_known() {
        let replica = |node| Replica { node: NodeId(node), incarnation: Incarnation(1) };
        let routes = |epoch, classes: Option<&ClassSet>| {
            let classes = classes.map(|classes| Arc::new(classes.clone()));
            Arc::new(Routes::new(replica(1), epoch, classes, BTreeMap::new()))
        };
        let setup = ShardSetup { id: ShardId(0), shards: 1, routes: routes(0, None), seed: 1 };
        let mut shard = Shard::new(ShardConfig::default(), setup);
        let (runtime, links, now) = (ShardId(1), ShardId(2), Time(1_000_000));
        shard.command(links, Command::PeerLink { peer: replica(2), link: Some(1) }, now);
        let first = ClassSet::default();
        let classes: Vec<Class> = vec![Class { partitions: 1, ..built_in().pop().unwrap() }];
        let second = first.replaced_by(classes).unwrap();
        let ask = |classes: &ClassSet| {
            let ask = ReplicaMessage::Ask { generation: Generation(1), leader_epoch: 1 };
            let mut messages = PeerMessages { peer: replica(2), link: 1, bytes: Vec::new() };
            PeerMessage::Replica(ask).encode(classes.partition_of("a"), now, &mut messages.bytes);
            Command::FromPeer(Box::new(messages))
        };
        let handled = |shard: &mut Shard| {
            std::iter::from_fn(|| shard.poll_command())
                .filter(|(_, command)| matches!(command, Command::HandledFromPeer(_)))
                .count()
        };
        shard.command(links, ask(&first), now);
        assert_eq!(handled(&mut shard), 0);
        shard.command(runtime, Command::Routes(routes(1, Some(&first))), now);
        assert_eq!(handled(&mut shard), 1);
        // The second message waits behind the first.
        shard.command(links, ask(&second), now);
        shard.command(links, ask(&first), now);
        assert_eq!(handled(&mut shard), 0);
        shard.command(runtime, Command::Routes(routes(2, Some(&second))), now);
        assert_eq!(handled(&mut shard), 2);
    }

    /// Its entry is in the tail of the replicas, and may still be committed.
    #[test]
    fn refusal_of_a_publish_in_the_tail_is_not_definite() {
        let replica = |node| Replica { node: NodeId(node), incarnation: Incarnation(1) };
        let first = ClassSet::default();
        let (partition, now) = (first.partition_of("a"), Time(1_000_000));
        let facts = PartitionFacts::of_two([replica(1), replica(2)]);
        let routes = |epoch, classes: &ClassSet, records: BTreeMap<PartitionId, PartitionFacts>| {
            Arc::new(Routes::new(replica(1), epoch, Some(Arc::new(classes.clone())), records))
        };
        let before = routes(1, &first, [(partition, facts)].into());
        let setup = ShardSetup { id: ShardId(0), shards: 1, routes: Arc::clone(&before), seed: 1 };
        let mut shard = Shard::new(ShardConfig::default(), setup);
        let (runtime, links) = (ShardId(1), ShardId(2));
        let turn = |shard: &mut Shard, commands: Vec<(ShardId, Command)>| {
            shard.turn_started(Time(0));
            for to in [runtime, links] {
                shard.set_quota(to, 100);
            }
            commands.into_iter().for_each(|(from, command)| shard.command(from, command, now));
            shard.commit_publishes(true, now);
            let mut sent = Vec::new();
            while let Some((_, command)) = shard.poll_command() {
                if let Command::SendToPeer(messages) = command {
                    let mut bytes = &messages.bytes[..];
                    while let Some((_, message, rest)) = split_first(bytes) {
                        sent.extend(PeerMessage::decode(message, now, &mut EntryPool::default()));
                        bytes = rest;
                    }
                    shard.sent_to_peer(messages);
                }
            }
            sent
        };
        let link = Command::PeerLink { peer: replica(2), link: Some(1) };
        turn(&mut shard, vec![(runtime, Command::Routes(before)), (links, link)]);
        let entry = Arc::new(Entry { topic: "a".into(), number: 1, ..Entry::default() });
        let publish = ForwardedPublish { number: 7, retry_of: None, entry };
        let mut messages = PeerMessages { peer: replica(2), link: 1, bytes: Vec::new() };
        PeerMessage::Publish(publish).encode(partition, now, &mut messages.bytes);
        let sent = turn(&mut shard, vec![(links, Command::FromPeer(Box::new(messages)))]);
        let is_entry = |message: &PeerMessage| matches!(message, PeerMessage::Replica(ReplicaMessage::Entries { entries, .. }) if entries.len() == 1);
        assert!(sent.iter().any(is_entry), "{sent:?}");
        let classes = vec![Class { partitions: 1, ..built_in().pop().unwrap() }];
        let after = routes(2, &first.replaced_by(classes).unwrap(), BTreeMap::new());
        let sent = turn(&mut shard, vec![(runtime, Command::Routes(after))]);
        let result = ForwardResult::Refused { code: ErrorCode::Offline as u16, is_definite: false };
        assert_eq!(sent, [PeerMessage::Published { number: 7, result }]);
    }
}
