//! Proxy: the home shard of a partition on a node that has no in-sync replica of it.
//!
//! Its topic logs follow those of an upstream node, and its subscribers and readers use them like the logs of
//! a replica. Positions are the same on all nodes, so they can switch between the two logs at any time: when
//! this node gets a replica, and when it loses it.
//!
//! During such a change, the old log stays as the predecessor of the new one until its subscribers and
//! readers have moved.
//!
//! A proxy follows only the topics and filters that its clients have subscribed to, and not the whole
//! partition. So each filter is matched once for all nodes, and links reuse the code that feeds other shards.

use super::scans::Task;
use super::upstream::Interest;
use super::{Feeds, FeedsState, Opener};
use crate::commands::command::ShardCommand;
use crate::commands::peer_message::{FollowChange, PeerMessage};
use crate::console::topic_for_log;
use crate::log::topic_log::{Reader, ReaderCursor, Source, TopicLog};
use multibeam_model::TopicLogId;
use multibeam_model::class::PartitionId;
use multibeam_model::ids::LogSlot;
use multibeam_model::log_name::TopicLogName;
use multibeam_model::mutations::{self, Mutation};
use multibeam_wire::link::NodeId;
use multibeam_wire::{ErrorCode, Offset, Position};
use tracing::debug;

/// Topic logs in one message to another node.
const CHANGES_MAX: usize = 64;

/// Why a message of another node is ignored.
#[derive(Clone, Copy, Debug)]
enum Ignored {
    /// The sender is not the upstream node of the partition. That is normal for a while after the upstream
    /// node has changed.
    NotUpstream,
    /// The message names a log that is not a proxied log of its partition.
    NotProxiedLog,
    /// The message names another partition than the one for which it was sent.
    OtherPartition,
    /// The offsets in the message contradict each other.
    ImpossibleOffsets,
}

/// Whether this home shard can tell the state of a topic log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reach {
    /// This node has a replica, knows the state already, or has a node to ask.
    Reachable,
    /// The state is unknown, and no node that has it can be reached.
    Unreachable,
}

impl FeedsState {
    /// The node whose logs of a partition this shard follows.
    pub(crate) fn upstream_node(&self, partition: PartitionId) -> Option<NodeId> {
        self.upstreams.get(&partition)?.node()
    }

    /// The upstream node has answered a request to follow.
    pub fn count_upstream_reply(&mut self, partition: PartitionId) {
        self.upstreams.entry(partition).or_default().count_answer();
    }

    /// This node has got a replica of a partition, or has lost it. See `Feeds::poll_scan`.
    pub fn begin_switch(&mut self, partition: PartitionId) {
        self.note_rerouted(partition);
        self.scans.begin(partition, Task::Switch);
    }

    /// The log in `slot` still has subscribers that have to move, so the switch of its partition continues
    /// there.
    pub(crate) fn repeat_switch(&mut self, partition: PartitionId, slot: LogSlot) {
        self.note_rerouted(partition);
        self.scans.revisit(partition, Task::Switch, slot);
    }
}

impl Feeds<'_> {
    /// Opens the log of the replica, or the proxied log if this node has no in-sync replica.
    pub(super) fn open_on_home_shard(&mut self, name: &TopicLogName, opener: Opener) -> LogSlot {
        // The check also opens the partition if it is new here.
        if !self.partitions.open_is_proxy(name.partition, self.turn) {
            return self.partitions.open_log(self.logs, self.turn, name);
        }
        if let Some(slot) = self.logs.find_proxied(name) {
            return slot;
        }
        let slot = self.open_copy(name, Source::Upstream, opener);
        self.choose_upstream(name.partition);
        // Without an upstream node the request only counts as pending. It is sent once a node has been
        // chosen.
        if self.logs[slot].pending_replies == 0 {
            self.request_from_upstream(slot);
        }
        slot
    }

    /// Whether a message of another node may be handled. If not, the reason goes to the debug log.
    pub fn accepts(&self, partition: PartitionId, from: NodeId, message: &PeerMessage) -> bool {
        let Err(reason) = self.check_message(partition, from, message) else { return true };
        debug!(
            %partition,
            peer = %from,
            upstream = self.state.upstream_node(partition).map(tracing::field::display),
            ?reason,
            "ignoring a message of another node"
        );
        false
    }

    /// A message must not name other logs or contradict itself, because the code that applies it asserts
    /// these things, and nothing that another node sends may make this one panic.
    fn check_message(
        &self,
        partition: PartitionId,
        from: NodeId,
        message: &PeerMessage,
    ) -> Result<(), Ignored> {
        let require = |condition: bool, otherwise: Ignored| if condition { Ok(()) } else { Err(otherwise) };
        let require_proxied = |id: &TopicLogId| {
            // A log that was removed since is counted as stale later.
            let is_proxied =
                self.logs.slot(*id).is_none_or(|slot| self.logs.next_proxied(partition, slot) == Some(slot));
            require(is_proxied, Ignored::NotProxiedLog)
        };
        match message {
            PeerMessage::Followed { topic_log, result } => {
                require_proxied(topic_log)?;
                if let Ok(state) = result {
                    require(state.start.max(state.head_prev) <= state.head, Ignored::ImpossibleOffsets)?;
                }
            }
            PeerMessage::Delivered { position, to, .. } => {
                for (topic_log, prev) in to {
                    require_proxied(topic_log)?;
                    require(*prev < position.offset, Ignored::ImpossibleOffsets)?;
                }
            }
            PeerMessage::Ended { topic_log }
            | PeerMessage::Lost { topic_log, .. }
            | PeerMessage::Progress { topic_log, .. } => require_proxied(topic_log)?,
            PeerMessage::Watermark(_) => {}
            PeerMessage::ReadPage(_, request) => {
                let is_possible = request.replay.is_none_or(|replay| replay.to > request.after.offset);
                require(is_possible, Ignored::ImpossibleOffsets)?;
                return require(request.name.partition == partition, Ignored::OtherPartition);
            }
            PeerMessage::RequestProgress(name) => {
                return require(name.partition == partition, Ignored::OtherPartition);
            }
            PeerMessage::ReadRepair(damage, _) | PeerMessage::Repair(damage, _) => {
                require(damage.partition == partition, Ignored::OtherPartition)?;
                return require(damage.from < damage.to, Ignored::ImpossibleOffsets);
            }
            // Any replica can answer a request for a page, also one that is not the upstream node any more.
            // The other messages do not change proxied logs.
            PeerMessage::Page(..)
            | PeerMessage::CheckEnd(_)
            | PeerMessage::End(_)
            | PeerMessage::Replica(_)
            | PeerMessage::Publish(_)
            | PeerMessage::Published { .. }
            | PeerMessage::Committed { .. }
            | PeerMessage::Follow(_)
            | PeerMessage::UnfollowAll
            | PeerMessage::Unfollowed => return Ok(()),
        }
        // The remaining messages change proxied logs. Those of a former upstream node would mix with those of
        // the present one, and its answers would count for requests that it has never got.
        require(self.state.upstream_node(partition) == Some(from), Ignored::NotUpstream)
    }

    /// Opens the partition of a topic log, and chooses an upstream node if that is needed and possible.
    pub(super) fn try_reach(&mut self, name: &TopicLogName) -> Reach {
        if !self.partitions.open_is_proxy(name.partition, self.turn) {
            return Reach::Reachable;
        }
        self.choose_upstream(name.partition);
        let has_state = self.logs.find_proxied(name).is_some_and(|slot| self.logs[slot].has_state());
        if has_state || self.state.upstream_node(name.partition).is_some() {
            Reach::Reachable
        } else {
            Reach::Unreachable
        }
    }

    /// Tells the shards that wait for it which partitions can be reached again. Called once per turn. A shard
    /// goes on waiting if its partition is still unreachable, or its ring has no free slot.
    pub(crate) fn send_reachable(&mut self) {
        if self.state.awaiting_reach.is_empty() {
            return;
        }
        for (partition, shard) in std::mem::take(&mut self.state.awaiting_reach) {
            let is_reachable =
                !self.partitions.is_proxy(partition) || self.state.upstream_node(partition).is_some();
            if is_reachable && self.outbox.quotas_mut().take(shard) {
                debug!(%partition, shard = shard.0, "telling a shard that a partition is reachable again");
                self.outbox.send_to_shard(shard, ShardCommand::Reachable { partition });
            } else {
                self.state.awaiting_reach.insert((partition, shard));
            }
        }
    }

    /// Passes a refusal of the upstream node on to the shards that wait for a proxied log. That may remove
    /// the log.
    pub(crate) fn refuse_readers(&mut self, slot: LogSlot, code: ErrorCode) {
        let name = self.logs[slot].name();
        debug!(
            partition = %name.partition, topic = topic_for_log(&name.text), ?code,
            "upstream node has refused a request to follow"
        );
        for follow in std::mem::take(&mut self.state.unanswered) {
            if follow.name == name && matches!(follow.reader, Reader::Shard(_)) {
                self.answer(&follow, Err(code));
            } else {
                self.state.unanswered.push(follow);
            }
        }
        self.release(slot);
    }

    /// Asks the upstream node for the state of a proxied log, and for the messages after those that it has.
    pub(super) fn request_from_upstream(&mut self, slot: LogSlot) {
        let partition = self.logs[slot].partition;
        let id = self.logs.id(slot);
        let upstream = self.state.upstreams.entry(partition).or_default();
        // Requests to a former upstream node get no answer, so they no longer count.
        let pending = if upstream.is_requested(id) { self.logs[slot].pending_replies } else { 0 };
        // A request that is not sent yet serves this caller too, and gets only one reply.
        let is_new_request = upstream.follow(id);
        self.logs[slot].pending_replies = pending + u16::from(is_new_request);
        self.wake_peers(partition);
    }

    /// Requests a proxied log from a new upstream node, unless a new subscription has done that since the
    /// change.
    pub(super) fn follow_unless_requested(&mut self, slot: LogSlot) {
        let upstream = self.state.upstreams.get(&self.logs[slot].partition);
        if upstream.is_some_and(|upstream| !upstream.is_requested(self.logs.id(slot))) {
            self.request_from_upstream(slot);
        }
    }

    /// Removes a proxied log, and tells the upstream node if that has got a request for it.
    pub(super) fn remove_proxied(&mut self, slot: LogSlot) {
        let id = self.logs.id(slot);
        let name = self.logs[slot].name();
        let partition = name.partition;
        debug!(%partition, topic = topic_for_log(&name.text), copy = ?id, "removing a proxied topic log");
        self.state.large_openers.remove(&slot);
        self.logs.remove(slot);
        self.state.upstreams.entry(partition).or_default().unfollow(id, name);
        self.wake_peers(partition);
    }

    /// Chooses the node whose logs a proxy follows, which may be no node at all. If the node changes, the
    /// former one is told to stop sending, and all proxied logs are requested anew.
    pub fn choose_upstream(&mut self, partition: PartitionId) {
        // The partition state names the in-sync replicas, so nothing can be chosen before the cluster has
        // written one.
        let Some(record) = self.turn.routes().record(partition) else { return };
        if !self.partitions.is_proxy(partition) {
            return;
        }
        let upstream = self.state.upstreams.entry(partition).or_default();
        let former = upstream.node();
        let routes = self.turn.routes();
        let has_replica = |node: NodeId| record.in_sync.iter().any(|replica| replica.node == node);
        let earlier = routes.members.iter().filter(|member| member.node < routes.own.node);
        let rank = earlier.filter(|member| !has_replica(member.node)).count();
        // This keeps the present node while it is in use, in sync and linked.
        upstream.choose(record, rank, |node| self.outbox.is_linked(node));
        if upstream.node() == former {
            return;
        }
        debug!(
            %partition,
            former = former.map(tracing::field::display),
            upstream = upstream.node().map(tracing::field::display),
            leader = record.leader.map(tracing::field::display),
            "upstream node has changed"
        );
        if let Some(former) = former {
            self.outbox.answer(former, partition, PeerMessage::UnfollowAll);
        }
        self.follow_again(partition);
    }

    /// Nothing more will arrive that a node has sent for the proxied logs of a partition: it has confirmed
    /// that, or its link has ended. With a `new_link`, it does not know what this node follows.
    pub fn handle_upstream_ended(&mut self, partition: PartitionId, node: NodeId, new_link: bool) {
        if let Some(upstream) = self.state.upstreams.get_mut(&partition) {
            upstream.note_ended(node);
        }
        if new_link && self.state.upstream_node(partition) == Some(node) {
            debug!(%partition, upstream = %node, "link to the upstream node was replaced");
            self.follow_again(partition);
        } else {
            // The node may have become a candidate again, or may have ceased to be one.
            self.choose_upstream(partition);
        }
    }

    /// Requests all proxied logs of a partition anew.
    fn follow_again(&mut self, partition: PartitionId) {
        self.state.upstreams.entry(partition).or_default().restart();
        // The watermark, up to which all logs of the partition are complete, has to stand still until they
        // all follow the new source.
        self.state.note_rerouted(partition);
        if !mutations::on(Mutation::InterestNotRepeated) {
            self.state.scans.begin(partition, Task::FollowAgain);
        }
    }

    /// Takes the next changes in what this node follows, if `to` is the upstream node and does not know them
    /// yet. They count as sent from then on. Too many unanswered requests hold further ones back.
    pub fn poll_follow_changes(&mut self, partition: PartitionId, to: NodeId) -> Option<PeerMessage> {
        let mut changes = Vec::new();
        while changes.len() < CHANGES_MAX
            && let Some(upstream) =
                self.state.upstreams.get_mut(&partition).filter(|upstream| upstream.node() == Some(to))
            && let Some(interest) = upstream.pop()
        {
            let (topic_log, name, after) = match interest {
                Interest::Unfollow(id, name) => (id, name, None),
                Interest::Follow(id) => {
                    let slot = self.logs.slot(id).expect("a log that is removed is not requested any more");
                    let log = &self.logs[slot];
                    // If subscribers will move here, this node has followed the topic before, and must not be
                    // refused. A position with a generation tells the upstream node so, see `Feeds::serve`.
                    let begin =
                        self.predecessor(slot).map_or(Position::default(), |log| log.position(Offset(0)));
                    let after = log.last().max(begin);
                    debug!(
                        %partition, topic = topic_for_log(&log.text), upstream = %to, copy = ?id, %after,
                        "asking the upstream node for a topic log"
                    );
                    (id, log.name(), Some(after))
                }
            };
            let user_bytes = self.state.opener(topic_log.slot).bytes;
            changes.push(FollowChange {
                topic_log,
                text: name.text.into(),
                filter: name.filter,
                lane: name.lane,
                after,
                user_bytes,
            });
        }
        (!changes.is_empty()).then_some(PeerMessage::Follow(changes))
    }

    /// Ends the node readers of a log that is being replaced, and opens its replacement. Returns the name if
    /// subscribers have to move. A log without subscribers and readers is released instead. Called for each
    /// such log by the scan that [`FeedsState::begin_switch`] starts.
    pub(super) fn switch(&mut self, slot: LogSlot) -> Option<TopicLogName> {
        self.end_node_readers(slot);
        if self.logs[slot].is_idle() {
            self.release(slot);
            return None;
        }
        let name = self.logs[slot].name();
        // A change of the classes has moved the topic, and is about to remove this log.
        if !name.is_placed(&self.turn.config.classes) {
            return None;
        }
        self.open_on_home_shard(&name, Opener::SMALL);
        Some(name)
    }

    /// The log of the same name whose subscribers and readers will move to this one, once its state is known.
    pub(super) fn predecessor(&self, slot: LogSlot) -> Option<&TopicLog> {
        let log = &self.logs[slot];
        if log.source == Source::HomeShard || self.is_superseded(log) {
            return None;
        }
        self.other_log(log).map(|slot| &self.logs[slot]).filter(|other| !other.is_idle())
    }

    /// Whether it is a proxied log although this node has a replica, or the log of a replica that this node
    /// has lost.
    pub(super) fn is_superseded(&self, log: &TopicLog) -> bool {
        log.source != Source::HomeShard && self.partitions.is_proxy(log.partition) != log.is_proxied()
    }

    /// The proxied log with the name of a replica's log, or the reverse.
    pub(super) fn other_log(&self, log: &TopicLog) -> Option<LogSlot> {
        if log.is_proxied() { self.logs.find_name(&log.name()) } else { self.logs.find_proxied(&log.name()) }
    }

    /// If a name has two logs and the state of the one to use is known, moves the readers there. Returns both
    /// slots, so that the caller can move the subscribers too. The first slot is the log that is left. With
    /// `None`, there is nothing to move yet.
    pub(crate) fn move_readers(&mut self, name: &TopicLogName) -> Option<(LogSlot, LogSlot)> {
        // Readers must not be moved to a log that still has the state of an earlier generation.
        self.logs.reset_outdated_by_name(name);
        let stored = self.logs.find_name(name)?;
        let proxied = self.logs.find_proxied(name)?;
        let (from, to) =
            if self.partitions.is_proxy(name.partition) { (stored, proxied) } else { (proxied, stored) };
        if !self.logs[to].has_state() || !name.is_placed(&self.turn.config.classes) {
            return None;
        }
        debug!(
            partition = %name.partition, topic = topic_for_log(&name.text), to_source = ?self.logs[to].source,
            from_last = %self.logs[from].last(), to_last = %self.logs[to].last(),
            "moving the readers of a topic log to its other source"
        );
        // Other nodes may only follow the log of a replica, so they have to ask again, and only shards are
        // moved.
        self.end_node_readers(from);
        for cursor in self.logs[from].take_readers() {
            let log = &mut self.logs[to];
            let next_index = log.index_after(cursor.sent);
            // A shard that has repeated its request follows this log already. It continues from the earlier
            // of its two cursors, because it ignores a message that it gets twice, but would miss one that is
            // skipped.
            if let Some(at) = log.find_reader(cursor.reader) {
                let existing = &mut log.readers_mut()[at];
                existing.sent = existing.sent.min(cursor.sent);
                existing.next_index = existing.next_index.min(next_index);
            } else {
                log.add_reader(ReaderCursor { next_index, queued: false, ..cursor });
            }
        }
        Some((from, to))
    }
}
