//! Proxy: the home shard of a partition without a replica on this node.
//!
//! Its topic logs follow those of another node, as a shard follows the logs of a home shard. Sessions and other shards
//! read them like those of a replica. Positions are the same on all nodes, so readers can change between the log of the
//! replica and the proxied one at any time: when this node gets a replica, or loses it.
//!
//! ```text
//!                       ┌─ log of this node's replica
//!   session, shard ──── or
//!                       └─ proxied log ◄───── link ───── log of a replica on another node
//! ```

use super::Shard;
use crate::broker::command::{Command, TopicLogName};
use crate::broker::peer_message::{FollowChange, PeerMessage};
use crate::broker::replication::Entry;
use crate::broker::session::StartKind;
use crate::broker::topic_log::{Arrival, Follower, TopicLog};
use crate::broker::topics::{Full, Topics};
use crate::broker::upstream::Interest;
use crate::broker::work;
use crate::class::PartitionId;
use crate::ids::TopicLogId;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::link::NodeId;
use multibeam_wire::{ErrorCode, Offset, Position};

/// Topic logs in one message to another node.
const CHANGES_MAX: usize = 64;

impl Shard {
    /// Opens the topic log that readers use. At the limit of topic logs, one without readers is evicted.
    pub(super) fn open_for_readers(&mut self, name: &TopicLogName) -> Result<u32, Full> {
        self.open_within(name, self.config.topics_max)
    }

    pub(super) fn open_within(&mut self, name: &TopicLogName, topics_max: usize) -> Result<u32, Full> {
        if !self.topics.partition_mut(name.partition, Time(0)).is_proxy {
            return self.topics.open_home(name, self.setup.id, topics_max);
        }
        if let Some(slot) = self.topics.find_proxied(name) {
            return Ok(slot);
        }
        let slot = self.topics.open_follower(name, self.setup.id, true, topics_max)?;
        self.renew_upstream(name.partition);
        if self.topics.at(slot).is_some_and(|topic_log| topic_log.pending_replies == 0) {
            self.request_state(slot);
        }
        Ok(slot)
    }

    /// Whether the state of a topic log is unknown, and no node that has it can be reached.
    pub(super) fn is_unreachable(&mut self, name: &TopicLogName) -> bool {
        if !self.topics.partition_mut(name.partition, Time(0)).is_proxy {
            return false;
        }
        self.renew_upstream(name.partition);
        let known = self.topics.find_proxied(name).and_then(|slot| self.topics.at(slot));
        let is_known = known.is_some_and(|topic_log| topic_log.generation().0 > 0);
        !is_known
            && self.topics.partition(name.partition).is_some_and(|known| known.upstream.node().is_none())
    }

    /// Whether a subscription to a topic log does not wait for its state, because no node that has it can be reached.
    pub(super) fn is_out_of_reach(&self, slot: u32) -> bool {
        let Some(topic_log) = self.topics.at(slot).filter(|topic_log| topic_log.generation().0 == 0) else {
            return false;
        };
        if mutations::on(Mutation::OutOfReachAwaited) {
            return false;
        }
        if topic_log.home == self.setup.id {
            topic_log.is_proxied && !self.topics.has_upstream(topic_log.partition)
        } else {
            self.unreachable.contains(&(topic_log.partition, self.topics.id(slot)))
        }
    }

    /// Tells other shards that they can follow topic logs of a partition again.
    pub(super) fn notify_reachable(&mut self) {
        if self.to_notify.is_empty() {
            return;
        }
        for (partition, shard) in std::mem::take(&mut self.to_notify) {
            let known = self.topics.partition(partition);
            let is_reachable = known.is_none_or(|known| !known.is_proxy || known.upstream.node().is_some())
                && !mutations::on(Mutation::ReachableNotTold);
            if is_reachable && self.quotas.take(shard) {
                self.outbox.push_back((shard, Command::Reachable { partition }));
            } else {
                self.to_notify.insert((partition, shard));
            }
        }
    }

    /// Requests the topic logs of a partition that could not be followed.
    pub(super) fn follow_reachable(&mut self, partition: PartitionId) {
        let first = (partition, TopicLogId::default());
        while let Some((of, id)) = self.unreachable.range(first..).next().copied()
            && of == partition
        {
            self.unreachable.remove(&(of, id));
            let Some(slot) = self.topics.slot(id) else { continue };
            let Some(name) = self.topics.at(slot).map(TopicLog::name) else { continue };
            self.follow_if_needed(slot, name, StartKind::New, Position::default());
        }
    }

    /// Answers the shards that wait for a topic log that the upstream has refused.
    pub(super) fn refuse_followers(&mut self, slot: u32, code: ErrorCode) {
        let Some(name) = self.topics.at(slot).map(TopicLog::name) else { return };
        if mutations::on(Mutation::RefusalNotPassedOn) {
            return;
        }
        for follow in std::mem::take(&mut self.to_follow) {
            if follow.name == name && !self.is_peer(follow.from) {
                self.answer_follow(&follow, Err(code));
            } else {
                self.to_follow.push(follow);
            }
        }
        self.readers_left(slot);
    }

    /// Asks the upstream for the state of a topic log, and for the messages behind those that are here.
    pub(super) fn request_state(&mut self, slot: u32) {
        let id = self.topics.id(slot);
        let Some(partition) = self.topics.at(slot).map(|topic_log| topic_log.partition) else { return };
        let is_new = self.topics.partition(partition).is_none_or(|known| known.upstream.follow(id));
        if let Some(topic_log) = self.topics.at_mut(slot) {
            topic_log.pending_replies += u16::from(is_new);
        }
        self.notify_peers(partition);
    }

    /// Removes a proxied topic log.
    pub(super) fn remove_proxied(&mut self, slot: u32) {
        let id = self.topics.id(slot);
        let Some(topic_log) = self.topics.at(slot) else { return };
        let name = topic_log.name();
        self.topics.remove(slot);
        if let Some(known) = self.topics.partition(name.partition) {
            known.upstream.unfollow(id, name.clone());
        }
        self.notify_peers(name.partition);
    }

    /// Chooses the node whose topic logs are followed.
    pub(super) fn renew_upstream(&mut self, partition: PartitionId) {
        if !self.topics.is_proxy(partition) {
            return;
        }
        let links = self.topics.links().to_vec();
        let Some(known) = self.topics.partition(partition) else { return };
        let Some(before) = known.upstream.choose(&links) else { return };
        if let Some(before) = before {
            self.send_to_peer(before, partition, PeerMessage::UnfollowAll);
        }
        self.follow_again(partition);
        for slot in self.proxied(partition) {
            // Others have no waiting readers.
            if self.is_out_of_reach(slot) {
                self.start_members(slot, Ok(()));
            }
        }
    }

    fn proxied(&mut self, partition: PartitionId) -> Vec<u32> {
        self.topics
            .partition(partition)
            .map_or_else(Vec::new, |known| known.proxied.iter().copied().collect())
    }

    /// A node that may be the upstream has a new link, or none.
    pub(super) fn upstream_linked(&mut self, partition: PartitionId, node: NodeId) {
        let is_linked = self.topics.links().iter().any(|peer| peer.node == node);
        let Some(known) = self.topics.partition(partition) else { return };
        known.upstream.has_ended(node);
        if is_linked && known.upstream.node() == Some(node) {
            self.follow_again(partition);
        } else {
            self.renew_upstream(partition);
        }
    }

    /// Requests all proxied topic logs of a partition anew.
    fn follow_again(&mut self, partition: PartitionId) {
        let Some(known) = self.topics.partition(partition) else { return };
        known.upstream.restart();
        if mutations::on(Mutation::InterestNotRepeated) {
            return;
        }
        for slot in self.proxied(partition) {
            if let Some(topic_log) = self.topics.at_mut(slot) {
                topic_log.pending_replies = 0;
            }
            self.request_state(slot);
        }
    }

    /// What the upstream does not know yet of the topic logs that this node follows.
    pub(super) fn next_changes(&mut self, partition: PartitionId, to: NodeId) -> Option<PeerMessage> {
        let mut changes = Vec::new();
        while changes.len() < CHANGES_MAX
            && let Some(known) = self.topics.partition(partition)
            && known.upstream.node() == Some(to)
            && let Some(interest) = known.upstream.pop()
        {
            let (topic_log, name, after) = match interest {
                Interest::Unfollow(id, name) => (id, name, None),
                Interest::Follow(id) => {
                    let slot = self.topics.slot(id);
                    let Some(followed) = slot.and_then(|slot| self.topics.at(slot)) else {
                        // Its last reader has left.
                        self.upstream_answered(partition);
                        continue;
                    };
                    // Its readers have followed the topic before: the other node must not refuse them.
                    let left = slot.and_then(|slot| self.left_log(slot));
                    let begin = left.map_or(Position::default(), |left| left.position(Offset(0)));
                    let after = followed.last().max(begin);
                    (id, followed.name(), Some(after))
                }
            };
            changes.push(FollowChange { topic_log, text: name.text.into(), filter: name.filter, after });
        }
        (!changes.is_empty()).then_some(PeerMessage::Follow(changes))
    }

    /// Handles a message of the node whose topic logs are followed.
    pub(super) fn upstream_message(&mut self, partition: PartitionId, message: PeerMessage) {
        match message {
            PeerMessage::Followed { topic_log, result } => {
                self.upstream_answered(partition);
                let result =
                    result.map_err(|code| ErrorCode::from_number(code.into()).unwrap_or(ErrorCode::Offline));
                self.followed(topic_log, result);
            }
            PeerMessage::Delivered { position, to, entry } => {
                let Entry { ingress, ttl_ms, ref topic, ref body, .. } = *entry;
                for (topic_log, prev) in to {
                    self.appended(
                        topic_log,
                        Arrival { position, prev, ingress, ttl_ms, topic: Some(topic), body },
                        self.now,
                    );
                }
                self.entries.release(entry);
            }
            PeerMessage::Ended { topic_log } => {
                if let Some(slot) = self.topics.slot(topic_log) {
                    self.request_state(slot);
                }
            }
            PeerMessage::Lost { topic_log, to } => self.lost(topic_log, to),
            PeerMessage::Replica(_)
            | PeerMessage::Publish(_)
            | PeerMessage::Published { .. }
            | PeerMessage::Follow(_)
            | PeerMessage::UnfollowAll
            | PeerMessage::Unfollowed => {}
        }
    }

    fn upstream_answered(&mut self, partition: PartitionId) {
        if let Some(known) = self.topics.partition(partition) {
            known.upstream.answered();
        }
    }

    /// This node got a replica of a partition, or lost it. Its readers change to other topic logs, as far as a turn
    /// allows.
    pub(super) fn switch_readers(&mut self) {
        if mutations::on(Mutation::ReadersLeftBehind) {
            return self.switching.clear();
        }
        while !self.is_work_done()
            && let Some((partition, next)) = self.switching.pop_front()
        {
            let Some(known) = self.topics.partition(partition) else { continue };
            let logs = if known.is_proxy { &known.topic_logs } else { &known.proxied };
            let Some(slot) = logs.range(next..).next().copied() else { continue };
            self.switching.push_front((partition, slot + 1));
            self.work += work::FRAME;
            self.remove_peers(slot);
            let Some(topic_log) = self.topics.at(slot).filter(|topic_log| !topic_log.idle()) else {
                continue;
            };
            let name = topic_log.name();
            // Both logs exist for a moment, also at the limit.
            if self.open_within(&name, usize::MAX).is_ok() {
                self.move_readers(&name);
            }
        }
    }

    /// Whether readers of the other topic log of that name will move to this one, once its state is known.
    pub(super) fn is_awaited(&self, slot: u32) -> bool {
        self.left_log(slot).is_some()
    }

    /// The topic log whose readers will move to this one.
    fn left_log(&self, slot: u32) -> Option<&TopicLog> {
        let topic_log = self.topics.at(slot)?;
        let name = topic_log.name();
        if topic_log.home != self.setup.id || self.topics.is_proxy(name.partition) != topic_log.is_proxied {
            return None;
        }
        let find = if topic_log.is_proxied { Topics::find_name } else { Topics::find_proxied };
        find(&self.topics, &name).and_then(|other| self.topics.at(other)).filter(|other| !other.idle())
    }

    /// Moves all readers to the topic log that they have to use now, once its state is known.
    pub(super) fn move_readers(&mut self, name: &TopicLogName) {
        let (home, proxied) = (self.topics.find_name(name), self.topics.find_proxied(name));
        let (from, to) = if self.topics.is_proxy(name.partition) { (home, proxied) } else { (proxied, home) };
        let (Some(from), Some(to)) = (from, to) else { return };
        let is_known = |log: &TopicLog| log.generation().0 > 0 && !log.is_searched;
        if !self.topics.at(to).is_some_and(is_known) {
            return;
        }
        let Some(left) = self.topics.at_mut(from) else { return };
        let (members, followers) = left.take_readers();
        for member in members {
            let Some(topic_log) = self.topics.at_mut(to) else { return };
            let Some(session) = self.sessions.at_mut(member.slot) else { continue };
            let Some(sub) = session.subscriptions.at_mut(member.sub) else { continue };
            (sub.topic_log, sub.member) = (to, topic_log.members.len() as u32);
            if mutations::on(Mutation::ReadersMovedToStart) {
                sub.cursor = topic_log.first_prev();
            }
            sub.index = if self.waiting.remove(&(from, member.slot, member.sub)) {
                self.waiting.insert((to, member.slot, member.sub));
                1 + u64::from(topic_log.pending_replies > 0)
            } else {
                topic_log.index_after(sub.cursor)
            };
            topic_log.members.push(member);
        }
        for follower in followers {
            let Some(topic_log) = self.topics.at_mut(to) else { return };
            let next_index = topic_log.index_after(follower.sent);
            // A shard that has repeated its request already follows this log.
            match topic_log.followers_mut().iter_mut().find(|known| known.shard == follower.shard) {
                Some(known) => {
                    known.sent = known.sent.min(follower.sent);
                    known.next_index = known.next_index.min(next_index);
                }
                None => topic_log.followers_mut().push(Follower { next_index, queued: false, ..follower }),
            }
        }
        self.readers_left(from);
        self.start_members(to, Ok(()));
        self.ask_again(to);
        self.notify_lost(to);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::command::TopicLogState;
    use crate::broker::config::ShardConfig;
    use crate::broker::entry_pool::EntryPool;
    use crate::broker::partition::Origin;
    use crate::broker::peer_message::split_first;
    use crate::broker::replication::{PartitionFacts, ReplicaMessage};
    use crate::broker::routes::Routes;
    use crate::broker::shard::ShardSetup;
    use crate::broker::stats::Stat;
    use crate::ids::{Replica, ShardId};
    use multibeam_wire::link::Incarnation;
    use multibeam_wire::{Generation, Offset};
    use std::collections::BTreeMap;
    use std::sync::Arc;
    use std::time::Duration;

    const NOW: Time = Time(1_000_000);

    /// Another shard, whose follow requests arrive at the home shard.
    const READER: ShardId = ShardId(1);

    fn replica(node: u64) -> Replica {
        Replica { node: NodeId(node), incarnation: Incarnation(1) }
    }

    /// Time from one turn to the next.
    const TURN: Duration = Duration::from_micros(100);

    /// The home shards of a partition on nodes with links to each other.
    struct Nodes {
        now: Time,
        shards: BTreeMap<u64, Shard>,
        partition: PartitionId,
        /// What each node has sent to other nodes.
        sent: Vec<(u64, PeerMessage)>,
        /// Commands for [`READER`] by node.
        read: BTreeMap<u64, Vec<Command>>,
        /// In-sync sets that leaders have proposed.
        proposed: Vec<Vec<Replica>>,
        /// Messages from one node to another do not arrive yet, except for so many buffers.
        held: Option<(u64, u64)>,
        passed: u32,
        late: Vec<(u64, Box<crate::PeerMessages>)>,
    }

    impl Nodes {
        fn new(count: u64) -> Self {
            let classes = ShardConfig::default().classes;
            let topics = (0..).map(|n| format!("a.{n}"));
            let is_home = |topic: &String| classes.partition_of(topic).home(2) == ShardId(0);
            let partition = classes.partition_of(&topics.into_iter().find(is_home).unwrap());
            let shards = (1..=count).map(|node| {
                let routes =
                    Arc::new(Routes::new(replica(node), 0, Some(Arc::clone(&classes)), BTreeMap::new()));
                let setup = ShardSetup { id: ShardId(0), shards: 2, routes, seed: node };
                (node, Shard::new(ShardConfig::default(), setup))
            });
            let mut nodes = Self {
                now: NOW,
                shards: shards.collect(),
                partition,
                sent: Vec::new(),
                read: BTreeMap::new(),
                proposed: Vec::new(),
                held: None,
                passed: 0,
                late: Vec::new(),
            };
            let links = nodes.shards.values().next().unwrap().setup.link_thread();
            for node in 1..=count {
                for peer in (1..=count).filter(|peer| *peer != node) {
                    nodes.command(node, links, Command::PeerLink { peer: replica(peer), link: Some(1) });
                }
            }
            nodes
        }

        fn command(&mut self, node: u64, from: ShardId, command: Command) {
            self.shards.get_mut(&node).unwrap().command(from, command, self.now);
        }

        /// A topic of the partition.
        fn topic(&self) -> String {
            let classes = ShardConfig::default().classes;
            let topics = (0..).map(|n| format!("a.{n}"));
            topics.into_iter().find(|topic| classes.partition_of(topic) == self.partition).unwrap()
        }

        /// The first of these nodes leads; all have a replica.
        fn set_replicas(&mut self, epoch: u64, generation: u64, nodes: &[u64]) {
            self.set_in_sync(epoch, generation, nodes, nodes);
        }

        /// As [`Nodes::set_replicas`]. Those that are only placed have replicas that lag behind.
        fn set_in_sync(&mut self, epoch: u64, generation: u64, nodes: &[u64], placed: &[u64]) {
            let in_sync: Vec<Replica> = nodes.iter().copied().map(replica).collect();
            let facts = PartitionFacts {
                generation: Generation(generation),
                partition_epoch: epoch,
                leader_epoch: epoch,
                leader: Some(NodeId(nodes[0])),
                placed: placed.iter().copied().map(replica).collect(),
                in_sync,
                min_in_sync: 1,
                ..PartitionFacts::default()
            };
            let records = BTreeMap::from([(self.partition, facts)]);
            let runtime = self.shards.values().next().unwrap().setup.runtime_thread();
            for node in self.shards.keys().copied().collect::<Vec<_>>() {
                let classes = Some(ShardConfig::default().classes);
                let routes = Arc::new(Routes::new(replica(node), epoch, classes, records.clone()));
                self.command(node, runtime, Command::Routes(routes));
            }
            self.run();
        }

        fn publish(&mut self, node: u64, number: u64) {
            let entry = Entry { topic: self.topic().into(), number, ..Entry::default() };
            let origin = Origin::Peer { node: NodeId(99), link: 1, number };
            let shard = self.shards.get_mut(&node).unwrap();
            shard.publish_entry(self.partition, Arc::new(entry), None, origin, (self.now, self.now));
            self.run();
        }

        /// Lets [`READER`] of a node follow a topic log.
        fn follow(&mut self, node: u64, slot: u32, text: &str) {
            let name = TopicLogName {
                text: text.into(),
                partition: self.partition,
                filter: text.contains(['*', '>']),
            };
            let topic_log = TopicLogId { slot, generation: 1 };
            self.command(node, READER, Command::Follow { topic_log, name, client: 0 });
            self.run();
        }

        /// Runs all nodes until none has anything to say.
        fn run(&mut self) {
            while self.turn() {}
        }

        /// Runs one turn of all nodes. Returns whether more has to follow.
        fn turn(&mut self) -> bool {
            let mut sent = Vec::new();
            self.now = self.now + TURN;
            for (node, shard) in &mut self.shards {
                shard.turn_started(Time(0));
                (1..4).for_each(|thread| shard.set_quota(ShardId(thread), 1000));
                shard.tick(self.now);
                shard.commit_publishes(true, self.now);
                while shard.poll_touched().is_some() {}
                while let Some((to, command)) = shard.poll_command() {
                    if let Command::SendToPeer(messages) = command {
                        sent.push((*node, messages));
                    } else if let Command::Propose(proposals) = command {
                        self.proposed.extend(proposals.into_iter().map(|(_, proposal)| proposal.in_sync));
                    } else if to == READER {
                        self.read.entry(*node).or_default().push(command);
                    }
                }
            }
            let is_busy = |shard: &Shard| shard.has_backlog() || shard.catch_up.next_tick().is_some();
            if sent.is_empty() && !self.shards.values().any(is_busy) {
                return false;
            }
            for (node, messages) in sent {
                if self.held == Some((node, messages.peer.node.0)) {
                    if self.passed == 0 {
                        self.late.push((node, messages));
                        continue;
                    }
                    self.passed -= 1;
                }
                let mut bytes = &messages.bytes[..];
                while let Some((_, message, rest)) = split_first(bytes) {
                    let message = PeerMessage::decode(message, self.now, &mut EntryPool::default()).unwrap();
                    self.sent.push((node, message));
                    bytes = rest;
                }
                let to = messages.peer.node.0;
                let received = crate::PeerMessages { peer: replica(node), ..(*messages).clone() };
                let links = self.shards[&node].setup.link_thread();
                self.command(node, links, Command::SentToPeer(messages));
                self.command(to, links, Command::FromPeer(Box::new(received)));
            }
            true
        }

        /// Lets the messages arrive that were held.
        fn release(&mut self) {
            self.held = None;
            for (from, messages) in std::mem::take(&mut self.late) {
                let links = self.shards[&from].setup.link_thread();
                let received = crate::PeerMessages { peer: replica(from), ..(*messages).clone() };
                let to = messages.peer.node.0;
                self.command(from, links, Command::SentToPeer(messages));
                self.command(to, links, Command::FromPeer(Box::new(received)));
            }
            self.run();
        }

        /// Positions that a topic log of [`READER`] got.
        fn positions(&self, node: u64, slot: u32) -> Vec<(u64, u64)> {
            let commands = self.read.get(&node).into_iter().flatten();
            let got = commands.filter_map(|command| {
                if let Command::Append { topic_log, message, .. } = command {
                    return (topic_log.slot == slot).then_some(message.position);
                }
                let Command::Lost { topic_log, to } = command else { return None };
                (topic_log.slot == slot).then_some(*to)
            });
            got.map(|position| (position.generation.0, position.offset.0)).collect()
        }

        fn state(&self, node: u64, slot: u32) -> Option<TopicLogState> {
            self.read.get(&node).into_iter().flatten().find_map(|command| {
                let Command::Followed { topic_log, result, .. } = command else { return None };
                result.ok().filter(|_| topic_log.slot == slot)
            })
        }
    }

    #[test]
    fn message_crosses_once_however_many_topic_logs_have_it() {
        let mut nodes = Nodes::new(2);
        nodes.set_replicas(1, 1, &[1]);
        nodes.publish(1, 1);
        let topic = nodes.topic();
        for (slot, text) in (0..).zip([&*topic, "a.*", "a.>"]) {
            nodes.follow(2, slot, text);
        }
        nodes.sent.clear();
        nodes.publish(1, 2);
        nodes.publish(1, 3);
        for slot in 0..3 {
            assert_eq!(nodes.positions(2, slot), [(1, 1), (1, 2), (1, 3)], "topic log {slot}");
            assert_eq!(nodes.state(2, slot).map(|state| state.head), Some(Offset(1)));
        }
        let is_delivery =
            |(_, message): &&(u64, PeerMessage)| matches!(message, PeerMessage::Delivered { .. });
        assert_eq!(nodes.sent.iter().filter(is_delivery).count(), 2, "{:?}", nodes.sent);
    }

    /// As after a stall of their link.
    #[test]
    fn answer_comes_before_the_messages_although_many_others_wait() {
        let mut nodes = Nodes::new(2);
        nodes.set_replicas(1, 1, &[1]);
        nodes.publish(1, 1);
        let (partition, result) = (nodes.partition, crate::broker::peer_message::ForwardResult::NotLeader);
        let others = (0..200_000).map(|number| (partition, PeerMessage::Published { number, result }));
        nodes.shards.get_mut(&1).unwrap().peers[0].results.extend(others);
        nodes.follow(2, 0, "a.*");
        assert_eq!(nodes.positions(2, 0), [(1, 1)]);
    }

    #[test]
    fn readers_wait_until_the_partition_has_a_record() {
        let mut nodes = Nodes::new(2);
        let topic = nodes.topic();
        nodes.follow(2, 0, &topic);
        nodes.set_replicas(1, 1, &[1]);
        nodes.publish(1, 1);
        assert_eq!(nodes.positions(2, 0), [(1, 1)]);
    }

    #[test]
    fn readers_continue_when_replicas_move() {
        let mut nodes = Nodes::new(3);
        nodes.set_replicas(1, 1, &[1, 2]);
        let topic = nodes.topic();
        nodes.publish(1, 1);
        for node in 1..=3 {
            nodes.follow(node, 0, &topic);
            nodes.follow(node, 1, "a.*");
        }
        nodes.publish(1, 2);
        // Node 3 gets a replica, and node 1 loses its own.
        nodes.set_replicas(2, 1, &[2, 1, 3]);
        nodes.publish(2, 3);
        nodes.set_replicas(3, 1, &[3, 2]);
        nodes.publish(3, 4);
        nodes.set_replicas(4, 1, &[2, 3]);
        nodes.publish(2, 5);
        for (node, slot) in [(1, 0), (2, 0), (3, 0), (1, 1), (2, 1), (3, 1)] {
            let expected: Vec<_> = (1..=5).map(|offset| (1, offset)).collect();
            assert_eq!(nodes.positions(node, slot), expected, "node {node}, topic log {slot}");
        }
    }

    /// The leader has dropped its replica, as their link is down. Both reach the third node.
    #[test]
    fn replica_that_is_not_in_sync_is_not_read() {
        let mut nodes = Nodes::new(3);
        nodes.set_replicas(1, 1, &[1, 2, 3]);
        let topic = nodes.topic();
        nodes.follow(3, 0, &topic);
        nodes.follow(3, 1, "a.*");
        nodes.publish(1, 1);
        let links = nodes.shards[&1].setup.link_thread();
        for (node, peer) in [(1, 3), (3, 1)] {
            nodes.command(node, links, Command::PeerLink { peer: replica(peer), link: None });
        }
        nodes.set_in_sync(2, 1, &[1, 2], &[1, 2, 3]);
        nodes.publish(1, 2);
        assert_eq!([0, 1].map(|slot| nodes.positions(3, slot)), [(); 2].map(|()| vec![(1, 1), (1, 2)]));
    }

    /// The answer of the node that was followed before comes after that of the next one, and does not count as an
    /// answer to later requests.
    #[test]
    fn former_upstream_is_not_read() {
        let history = || {
            let mut nodes = Nodes::new(3);
            nodes.set_replicas(1, 1, &[1, 3]);
            nodes.held = Some((1, 2));
            nodes.follow(2, 0, "a.*");
            nodes.set_replicas(2, 1, &[3]);
            nodes.publish(3, 1);
            nodes.release();
            nodes.publish(3, 2);
            nodes.follow(2, 1, "a.>");
            [0, 1].map(|slot| nodes.positions(2, slot))
        };
        check(history, &[(); 2].map(|()| vec![(1, 1), (1, 2)]), Mutation::FormerUpstreamRead);
    }

    /// Node 3 has the second message of node 1. Node 2, which it follows next, commits it later.
    #[test]
    fn message_that_another_replica_commits_later_is_not_repeated() {
        let history = || {
            let mut nodes = Nodes::new(3);
            nodes.set_replicas(1, 1, &[1, 2]);
            nodes.follow(3, 0, "a.*");
            nodes.publish(1, 1);
            (nodes.held, nodes.passed) = (Some((1, 2)), 1);
            nodes.publish(1, 2);
            let links = nodes.shards[&1].setup.link_thread();
            for (node, peer) in [(1, 3), (3, 1)] {
                nodes.command(node, links, Command::PeerLink { peer: replica(peer), link: None });
            }
            nodes.run();
            nodes.release();
            nodes.publish(1, 3);
            nodes.positions(3, 0)
        };
        check(history, &vec![(1, 1), (1, 2), (1, 3)], Mutation::OldMessagePassedOn);
    }

    /// A node that begins to follow a topic gets its history over several turns, so that clients of this one don't wait.
    #[test]
    fn history_for_another_node_is_sent_over_several_turns() {
        const MESSAGES: u64 = 200;
        let history = || {
            let mut nodes = Nodes::new(2);
            nodes.set_replicas(1, 1, &[1]);
            (1..=MESSAGES).for_each(|number| nodes.publish(1, number));
            nodes.shards.get_mut(&1).unwrap().config.turn_work_max = 100;
            let topic = nodes.topic();
            nodes.follow(2, 0, &topic);
            let work = nodes.shards.get_mut(&1).unwrap().stats().load(Stat::TurnWorkMax);
            (nodes.positions(2, 0).len() as u64, work < 200)
        };
        check(history, &(MESSAGES, true), Mutation::WorkUnlimited);
    }

    #[test]
    fn node_that_is_behind_gets_all_messages() {
        let history = || {
            let mut nodes = Nodes::new(2);
            nodes.set_replicas(1, 1, &[1]);
            (1..=3).for_each(|number| nodes.publish(1, number));
            nodes.follow(2, 0, "a.*");
            nodes.positions(2, 0)
        };
        check(history, &vec![(1, 1), (1, 2), (1, 3)], Mutation::CaughtUpTooEarly);
    }

    /// Requests that wait would hold the reply slots that publishes to other partitions need.
    #[test]
    fn partition_out_of_reach_holds_no_reply_slots() {
        let mut nodes = Nodes::new(2);
        nodes.set_replicas(1, 1, &[1]);
        nodes.publish(1, 1);
        let links = nodes.shards[&1].setup.link_thread();
        nodes.command(2, links, Command::PeerLink { peer: replica(1), link: None });
        let topic = nodes.topic();
        nodes.follow(2, 0, &topic);
        nodes.follow(2, 1, "a.*");
        let refused = Err(ErrorCode::Offline);
        let answers = |nodes: &Nodes| {
            let commands = nodes.read[&2].iter();
            let answers = commands.filter(|command| {
                matches!(command, Command::Followed { result, .. } if result.map(|_| ()) == refused)
            });
            answers.count()
        };
        assert_eq!(answers(&nodes), 2);
        let is_reachable = |command: &Command| matches!(command, Command::Reachable { .. });
        assert!(!nodes.read[&2].iter().any(is_reachable));
        for (node, peer) in [(1, 2), (2, 1)] {
            nodes.command(node, links, Command::PeerLink { peer: replica(peer), link: Some(1) });
        }
        nodes.run();
        assert!(nodes.read[&2].iter().any(is_reachable));
        nodes.follow(2, 0, &topic);
        assert_eq!(nodes.positions(2, 0), [(1, 1)]);
    }

    /// Checks the result of a history, and that it shows an injected bug.
    #[track_caller]
    fn check<T: PartialEq + std::fmt::Debug>(history: fn() -> T, expected: &T, bug: Mutation) {
        assert_eq!(history(), *expected);
        mutations::activate(Some(bug));
        let result = std::panic::catch_unwind(history);
        mutations::activate(None);
        assert_ne!(result.ok().as_ref(), Some(expected), "{} was not detected", bug.name());
    }

    #[test]
    fn refusal_of_the_upstream_reaches_the_readers() {
        let history = || {
            let mut nodes = Nodes::new(2);
            nodes.set_replicas(1, 1, &[1]);
            nodes.shards.get_mut(&1).unwrap().config.topics_max = 0;
            nodes.follow(2, 0, "a.*");
            let is_refused = |command: &Command| {
                matches!(command, Command::Followed { result: Err(ErrorCode::TopicsMax), .. })
            };
            (nodes.read.values().flatten().any(is_refused), nodes.shards[&2].topics())
        };
        check(history, &(true, 0), Mutation::RefusalNotPassedOn);
    }

    /// A client that fills the topics of one node does not end the subscriptions of another.
    #[test]
    fn readers_continue_at_a_node_that_is_full() {
        let history = || {
            let mut nodes = Nodes::new(2);
            nodes.set_replicas(1, 1, &[1, 2]);
            let topic = nodes.topic();
            nodes.follow(2, 0, &topic);
            nodes.follow(2, 1, "a.*");
            nodes.shards.get_mut(&1).unwrap().config.topics_max = 0;
            nodes.set_replicas(2, 1, &[1]);
            nodes.publish(1, 1);
            [0, 1].map(|slot| nodes.positions(2, slot))
        };
        check(history, &[vec![(1, 1)], vec![(1, 1)]], Mutation::ContinuationRefused);
    }

    /// A message comes in each turn, and the leader commits it at once.
    #[test]
    fn replica_joins_while_messages_come_without_a_pause() {
        let history = || {
            let mut nodes = Nodes::new(2);
            let link = |nodes: &mut Nodes, link| {
                let links = nodes.shards[&1].setup.link_thread();
                for (node, peer) in [(1, 2), (2, 1)] {
                    nodes.command(node, links, Command::PeerLink { peer: replica(peer), link });
                }
            };
            link(&mut nodes, None);
            nodes.set_in_sync(1, 1, &[1], &[1, 2]);
            nodes.publish(1, 1);
            link(&mut nodes, Some(2));
            for number in 2..100 {
                let entry = Entry { topic: nodes.topic().into(), number, ..Entry::default() };
                let origin = Origin::Peer { node: NodeId(99), link: 1, number };
                let (partition, now) = (nodes.partition, nodes.now);
                let shard = nodes.shards.get_mut(&1).unwrap();
                shard.publish_entry(partition, Arc::new(entry), None, origin, (now, now));
                nodes.turn();
            }
            nodes.proposed.contains(&vec![replica(1), replica(2)])
        };
        check(history, &true, Mutation::JoinNotAwaited);
    }

    #[test]
    fn replica_catches_up_at_a_limited_rate() {
        let history = || {
            let mut nodes = Nodes::new(2);
            nodes.set_in_sync(1, 1, &[1], &[1]);
            let classes = ShardConfig::default().classes;
            let topics = (0..).map(|n| format!("a.{n}"));
            let topics = topics.filter(|topic| classes.partition_of(topic) == nodes.partition);
            for (number, topic) in (1..=2_000).zip(topics) {
                let entry =
                    Arc::new(Entry { topic: topic.into(), number, body: vec![7; 400], ..Entry::default() });
                let origin = Origin::Peer { node: NodeId(99), link: 1, number };
                let shard = nodes.shards.get_mut(&1).unwrap();
                shard.publish_entry(nodes.partition, entry, None, origin, (NOW, NOW));
            }
            nodes.run();
            let before = nodes.now;
            nodes.set_in_sync(2, 1, &[1], &[1, 2]);
            let is_state = |(_, message): &&(u64, PeerMessage)| {
                matches!(message, PeerMessage::Replica(ReplicaMessage::State { .. }))
            };
            let parts = nodes.sent.iter().filter(is_state).count() as u32;
            assert!(parts > 3, "{parts} parts");
            // The last ones are not delayed, since commits wait for them.
            nodes.now.since(before) >= Duration::from_millis(1) * parts / 3
        };
        check(history, &true, Mutation::CatchUpUnlimited);
    }

    /// Its first message has the offset of an earlier one.
    #[test]
    fn readers_get_the_messages_of_a_new_generation() {
        let mut nodes = Nodes::new(2);
        nodes.set_replicas(1, 1, &[1]);
        nodes.publish(1, 1);
        nodes.follow(2, 0, "a.*");
        nodes.set_replicas(2, 2, &[1]);
        nodes.publish(1, 2);
        assert_eq!(nodes.positions(2, 0), [(1, 1), (2, 0), (2, 1)]);
    }
}
