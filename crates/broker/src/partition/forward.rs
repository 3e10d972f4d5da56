//! Exchange with the other nodes of a partition: forwards publishes to its leader, and passes on the messages
//! of replication.

use super::commit::record_stored;
use super::state::{Publish, PublishStage};
use super::{Origin, Partitions, Reply};
use crate::commands::command::{PeerMessages, PublishRefusal, Stored};
use crate::commands::peer_message::{ForwardResult, ForwardedPublish, PeerMessage};
use crate::config::ShardConfig;
use crate::console::topic_for_log;
use crate::trace::trace_event::TraceEvent;
use multibeam_model::class::PartitionId;
use multibeam_model::replica_message::ReplicaMessage;
use multibeam_model::{Replica, Time};
use multibeam_wire::link::NodeId;
use multibeam_wire::{ErrorCode, Position};
use std::sync::Arc;
use tracing::debug;

/// Whether a message of another node belongs to the partition that it names, by the classes of this node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Routing {
    /// The partition is open now, and the message has to be handled.
    Correct,
    /// It is a publish that was routed by other classes, and must not be handled.
    Misrouted,
}

/// What replication has to send to a node, see [`Partitions::poll_replica_message`].
#[allow(clippy::large_enum_variant, reason = "the message is encoded at once, and is not queued")]
pub enum ReplicaOutput {
    Message(ReplicaMessage),
    /// Replication has nothing to send, so other messages of the partition may go.
    Idle,
    /// Nothing may be sent for this partition now: it is not open, or the node has to wait for a snapshot
    /// chunk.
    Blocked,
}

impl Partitions<'_> {
    /// Opens the partition for a message of another node, unless that is a misrouted publish. `version` is
    /// that of the sender's classes, which is not later than that of this shard.
    pub fn open_for(
        &mut self,
        id: PartitionId,
        from: &PeerMessages,
        version: u32,
        message: &PeerMessage,
        now: Time,
    ) -> Routing {
        // Even a topic that has stayed must wait, because its predecessor may have moved. No answer is
        // needed: the sender could only read one after its own switch, at which it sends all these publishes
        // again.
        if let PeerMessage::Publish(ForwardedPublish { number, .. }) = message
            && self.turn.config.classes.has_lost_topics_since(id, version)
        {
            let peer = from.peer.node;
            debug!(partition = %id, %peer, number, "dropping a publish from before a switch");
            return Routing::Misrouted;
        }
        // No correct node sends this, but the message must not be stored where no subscriber finds it.
        if let PeerMessage::Publish(ForwardedPublish { number, entry, .. }) = message
            && self.target(&entry.topic).partition != id
        {
            let peer = from.peer.node;
            debug!(
                partition = %id,
                %peer,
                topic = topic_for_log(&entry.topic),
                "refusing a forwarded publish of another partition"
            );
            self.outbox.return_result(peer, from.link, id, *number, ForwardResult::OFFLINE);
            return Routing::Misrouted;
        }
        self.state.open(id, self.turn, now);
        Routing::Correct
    }

    /// Passes a message of another replica to this one, and accounts for the entries that it brings.
    pub fn handle_replica_message(
        &mut self,
        id: PartitionId,
        from: Replica,
        message: ReplicaMessage,
        now: Time,
    ) {
        // A follower that is short of memory for idempotency keys says so in its ACK, and this leader then
        // accepts fewer of them.
        if let ReplicaMessage::Ack { free_key_bytes, .. } = message {
            self.state.dedup.keys.handle_report(id, from.node, free_key_bytes, now);
        }
        // The limit is for all partitions of the shard together, so a replica cannot check it by itself.
        let bytes_max = ShardConfig::unsynced_bytes_max(self.turn.config.messages_bytes_max);
        let is_memory_short = self.state.storage.received_bytes() > bytes_max;
        let partition = self.state.partition_mut(id);
        let leader_epoch_before = partition.replication.leader_epoch();
        let end_before = partition.replication.end();
        let unsynced_bytes_before = partition.replication.unsynced_bytes();
        partition.replication.set_memory_short(is_memory_short);
        partition.replication.handle(from, message, now);
        // A leader may learn from another replica that it was replaced, before the metadata says so.
        if partition.replication.leader_epoch() != leader_epoch_before {
            debug!(
                partition = %id,
                peer = %from.node,
                leader_epoch = ?leader_epoch_before,
                "a message of another replica has ended this leadership"
            );
            // This restarts the unanswered publishes as retries, and drops the reservations.
            partition.handle_leader_change(id);
        }
        let received_bytes = partition.replication.unsynced_bytes().saturating_sub(unsynced_bytes_before);
        self.state.storage.add_received(received_bytes);
        self.trace_replica(id, TraceEvent::Replicated, end_before, now);
    }

    /// Takes a publish that another node has forwarded if this node leads, and otherwise answers it at once.
    /// A publish that is taken gets its result after its commit or refusal, on the link on which it has
    /// arrived.
    pub fn handle_forwarded(
        &mut self,
        id: PartitionId,
        from: &PeerMessages,
        publish: ForwardedPublish,
        now: Time,
    ) {
        let ForwardedPublish { number, attempt, is_first, entry } = publish;
        let peer = from.peer.node;
        let link = from.link;
        let partition = self.state.partition(id);
        // A node that was cut off may still hold old publishes. Their clients may have given up on it, and
        // stored them elsewhere in the generation before, whose sequence numbers are lost (decision 24).
        let removed_in = self.turn.routes().removed.get(&from.peer);
        let is_from_before_generation = removed_in.is_some_and(|epoch| *epoch <= partition.generation().0);
        if is_from_before_generation {
            debug!(
                partition = %id,
                %peer,
                number,
                "refusing a publish of a node that was removed before this generation"
            );
            self.outbox.return_result(peer, link, id, number, ForwardResult::OFFLINE);
        } else if partition.leads() {
            if is_first {
                self.outbox.return_result(peer, link, id, number, ForwardResult::Accepted);
            }
            self.store_entry(id, entry, attempt, Origin::Peer { node: peer, link, number }, now);
        } else {
            debug!(
                partition = %id,
                %peer,
                number,
                "returning a forwarded publish, because this node does not lead"
            );
            self.outbox.return_result(peer, link, id, number, ForwardResult::NotLeader);
        }
    }

    /// Handles the result of a publish that this node has forwarded. Returns the reply if a client of this
    /// shard is waiting for it. The result is ignored if the publish has ended, or is waiting for another
    /// attempt.
    pub fn handle_result(
        &mut self,
        id: PartitionId,
        from: NodeId,
        number: u64,
        result: ForwardResult,
        now: Time,
    ) -> Option<Reply> {
        match result {
            ForwardResult::NotLeader => {
                let partition = self.state.partition_mut(id);
                // An earlier leader may say so late. The publishes were restarted when it was replaced.
                if partition.leader == Some(from) {
                    debug!(
                        partition = %id,
                        leader = %from,
                        "pausing publishes until the leader knows that it leads"
                    );
                    // All forwarded publishes of the partition are sent again after a short pause, in order.
                    partition.wait_for_leader(id, now);
                } else {
                    debug!(
                        partition = %id,
                        peer = %from,
                        number,
                        "ignoring \"not the leader\" from a former leader"
                    );
                }
                None
            }
            ForwardResult::Accepted => {
                self.state.partition_mut(id).handle_accepted(number, from);
                None
            }
            ForwardResult::Stored(position, replicas) => {
                // Even a stale result proves that this position is committed.
                self.state.partition_mut(id).handle_receipt(position);
                let publish = self.take_forwarded(id, from, number)?;
                let stored = Stored { partition: id, position, replicas };
                record_stored(&mut self.turn.stats, self.trace, stored, &publish, now);
                self.finish(id, publish.into(), Ok(stored))
            }
            ForwardResult::Refused { code, is_not_stored } => {
                let publish = self.take_forwarded(id, from, number)?;
                // All attempts of a publish have the same id. If it was sent again, this may be the refusal
                // of an earlier attempt, and the later one may still be stored.
                let may_be_stored = publish.attempt.retry_of.is_some() || !is_not_stored;
                // A node with a later version may use a code that this one does not know.
                let code = ErrorCode::from_number(code.into()).unwrap_or(ErrorCode::Offline);
                self.finish(id, publish.into(), Err(PublishRefusal::of_attempt(code, may_be_stored)))
            }
        }
    }

    /// Tells the other nodes how far the parents that this shard leads have committed. Called in
    /// each turn after the commits.
    ///
    /// These nodes send their unanswered publishes again at the switch. A child with a crowded table of
    /// producers only knows that such a retry is new if it was first sent after all that the table has
    /// forgotten (G9). A node without a replica may otherwise know no recent offset.
    #[inline]
    pub fn announce_commits(&mut self) {
        let Some(plan) = self.turn.config.classes.plan() else { return };
        for id in plan.parents().iter().copied() {
            let Some(partition) = self.state.table.get_mut(id).filter(|parent| parent.leads()) else {
                continue;
            };
            let Some((to, is_answered)) = partition.take_announcement() else { continue };
            let Some(record) = self.turn.routes().record(id) else { continue };
            for at in 0..self.outbox.peers().len() {
                let peer = self.outbox.peers()[at].replica();
                // A replica learns of the commits anyway, and only needs to know that its publishes are
                // answered.
                let is_needed = !record.in_sync.contains(&peer) || (is_answered && partition.is_switch_near);
                if is_needed && !self.outbox.is_link_congested(peer.node) {
                    self.outbox.answer(peer.node, id, PeerMessage::Committed { to, is_answered });
                }
            }
        }
    }

    /// Handles what [`Partitions::announce_commits`] has sent on another node.
    pub fn handle_announced_commit(
        &mut self,
        id: PartitionId,
        from: NodeId,
        to: Position,
        is_answered: bool,
    ) {
        let partition = self.state.partition_mut(id);
        partition.handle_receipt(to);
        // Only the leader to which the publishes have gone can speak for their results.
        if is_answered && partition.leader == Some(from) {
            partition.handle_answered(to);
        }
    }

    /// Removes the forwarded publish that a result is for, unless that result is stale.
    #[inline]
    fn take_forwarded(&mut self, id: PartitionId, from: NodeId, number: u64) -> Option<Publish> {
        let publish = self.state.partition_mut(id).remove_forwarded(number, from);
        if publish.is_none() {
            debug!(partition = %id, peer = %from, number, "ignoring a stale result of a forwarded publish");
        }
        publish
    }

    /// Takes the next message of replication to a node, and builds the snapshot chunk for it if it needs one.
    /// A returned message counts as sent, so the caller must send it.
    pub fn poll_replica_message(&mut self, id: PartitionId, to: NodeId, now: Time) -> ReplicaOutput {
        let Some(partition) = self.state.table.get(id) else { return ReplicaOutput::Blocked };
        // The chunk is built first, because that may have to wait, and a polled message counts as sent.
        let mut chunk = None;
        if let Some(after) = partition.replication.snapshot_needed(to) {
            chunk = self.next_chunk(id, to, after, now);
            // The rate limit, the disk or the chunks in flight delay it. The partition is woken when that
            // ends.
            if chunk.is_none() {
                return ReplicaOutput::Blocked;
            }
        }
        let replication = &mut self.state.partition_mut(id).replication;
        let Some(mut message) = replication.poll_message(to, |_| chunk.take().unwrap_or_default()) else {
            return ReplicaOutput::Idle;
        };
        // The table of idempotency keys belongs to the shard, so the replica cannot fill this in.
        if let ReplicaMessage::Ack { free_key_bytes, .. } = &mut message {
            *free_key_bytes = self.state.dedup.keys.evict_and_report(now);
        }
        ReplicaOutput::Message(message)
    }

    /// Takes the next publish to forward to a node, if that node leads. The publish then counts as sent. Also
    /// returns `None` during a pause, and until a new leader has accepted the first publish: a node that
    /// is just becoming the leader could refuse the first one and store the second.
    pub fn poll_forward(&mut self, id: PartitionId, to: NodeId, now: Time) -> Option<ForwardedPublish> {
        let partition = self.state.partition_mut(id);
        if partition.leader != Some(to) || partition.leads() {
            return None;
        }
        let publish = partition.next_to_forward(now)?;
        let forwarded = ForwardedPublish {
            number: publish.number,
            attempt: publish.attempt,
            is_first: !partition.has_leader_answered(),
            entry: Arc::clone(&publish.entry),
        };
        partition.mark_next_sent(PublishStage::Forwarded, self.turn.routes().epoch, now);
        Some(forwarded)
    }
}
