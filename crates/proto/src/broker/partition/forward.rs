//! Exchange with the other nodes of a partition: forwards publishes to its leader, and passes on the messages of replication.

use super::replication::ReplicaMessage;
use super::state::Progress;
use super::{Origin, Partitions, Reply};
use crate::broker::base::config::ShardConfig;
use crate::broker::mail::command::{PeerMessages, PublishRefusal, Stored};
use crate::broker::mail::peer_message::{ForwardResult, ForwardedPublish, PeerMessage};
use crate::broker::trace::trace_event::TraceEvent;
use crate::class::PartitionId;
use crate::ids::Replica;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::ErrorCode;
use multibeam_wire::link::NodeId;
use std::sync::Arc;

impl Partitions<'_> {
    /// Opens the partition for a message of another node. Returns false if that is a publish to a topic of another partition by
    /// the classes of this node, which is refused.
    pub(crate) fn open_for(
        &mut self,
        partition: PartitionId,
        from: &PeerMessages,
        message: &PeerMessage,
        now: Time,
    ) -> bool {
        if let PeerMessage::Publish(ForwardedPublish { number, entry, .. }) = message
            && self.target(&entry.topic).partition != partition
        {
            self.outbox.return_result(from.peer.node, from.link, partition, *number, ForwardResult::OFFLINE);
            return false;
        }
        self.state.open(partition, self.turn, now);
        true
    }

    pub(crate) fn handle_replica_message(
        &mut self,
        partition: PartitionId,
        from: Replica,
        message: ReplicaMessage,
        now: Time,
    ) {
        if let ReplicaMessage::Ack { free_key_bytes, .. } = message {
            self.state.dedup.keys.handle_report(partition, from.node, free_key_bytes, now);
        }
        let bytes_max = ShardConfig::unsynced_bytes_max(self.turn.config.messages_bytes_max);
        let is_memory_short = self.state.storage.received_bytes() > bytes_max;
        let known = self.state.known(partition);
        let leader_epoch = known.replication.leader_epoch();
        let end = known.replication.end();
        let unsynced_bytes = known.replication.unsynced_bytes();
        known.replication.set_memory_short(is_memory_short);
        known.replication.handle(from, message, now);
        if known.replication.leader_epoch() != leader_epoch {
            known.leader_changed();
        }
        let received_bytes = known.replication.unsynced_bytes().saturating_sub(unsynced_bytes);
        self.state.storage.add_received(received_bytes);
        self.trace_replica(partition, TraceEvent::Replicated, end, now);
    }

    /// Takes a publish that another node has forwarded, if this node leads.
    pub(crate) fn handle_forwarded(
        &mut self,
        partition: PartitionId,
        from: &PeerMessages,
        publish: ForwardedPublish,
        now: Time,
    ) {
        let ForwardedPublish { number, attempt, entry } = publish;
        let node = from.peer.node;
        let link = from.link;
        let known = self.state.known(partition);
        // The client may have given up on that node, and stored the message in the generation before (decision 24).
        let is_outdated =
            self.turn.routes().removed.get(&from.peer).is_some_and(|epoch| *epoch <= known.generation().0)
                && !mutations::on(Mutation::RemovedNodeBelieved);
        if is_outdated {
            self.outbox.return_result(node, link, partition, number, ForwardResult::OFFLINE);
        } else if known.replication.leader_epoch().is_some() {
            self.store_entry(partition, entry, attempt, Origin::Peer { node, link, number }, now);
        } else {
            self.outbox.return_result(node, link, partition, number, ForwardResult::NotLeader);
        }
    }

    /// Handles the result of a publish that this node has forwarded. It is stale if the publish was started again since.
    pub(crate) fn handle_result(
        &mut self,
        partition: PartitionId,
        from: NodeId,
        number: u64,
        result: ForwardResult,
        now: Time,
    ) -> Option<Reply> {
        let known = self.state.known(partition);
        match result {
            ForwardResult::NotLeader => {
                // An earlier leader may say so late.
                if known.leader == Some(from) {
                    known.wait_for_leader(now);
                }
                None
            }
            ForwardResult::Stored(position, replicas) => {
                known.handle_receipt(position);
                let publish = known.remove_forwarded(number, from)?;
                self.finish_stored(Stored { partition, position, replicas }, publish, now)
            }
            ForwardResult::Refused { code, is_not_stored } => {
                let publish = known.remove_forwarded(number, from)?;
                let is_retry =
                    publish.attempt.retry_of.is_some() && !mutations::on(Mutation::EarlierErrorBelieved);
                let code = ErrorCode::from_number(code.into()).unwrap_or(ErrorCode::Offline);
                self.finish(
                    partition,
                    publish,
                    Err(PublishRefusal::of_attempt(code, is_retry || !is_not_stored)),
                )
            }
        }
    }

    /// The next message of replication to a node. The outer `None` means that nothing may be sent for this partition now: it is
    /// not open, or the node has to wait for a snapshot chunk.
    #[allow(clippy::option_option, reason = "documented, and used once")]
    pub(crate) fn poll_replica_message(
        &mut self,
        partition: PartitionId,
        to: NodeId,
        now: Time,
    ) -> Option<Option<ReplicaMessage>> {
        let mut chunk = match self.state.table.get(partition)?.replication.snapshot_needed(to) {
            Some(after) => Some(self.next_chunk(partition, to, after, now)?),
            None => None,
        };
        let mut message =
            self.state.known(partition).replication.poll_message(to, |_| chunk.take().unwrap_or_default());
        if let Some(ReplicaMessage::Ack { free_key_bytes, .. }) = &mut message {
            *free_key_bytes = self.state.dedup.keys.report(now);
        }
        Some(message)
    }

    /// The next publish to forward to a node, if that node leads.
    pub(crate) fn poll_forward(
        &mut self,
        partition: PartitionId,
        to: NodeId,
        now: Time,
    ) -> Option<ForwardedPublish> {
        let known = self.state.known(partition);
        if known.leader != Some(to) || known.replication.leader_epoch().is_some() {
            return None;
        }
        let publish = known.next_to_forward(now)?;
        let number = publish.number;
        let attempt = publish.attempt;
        let entry = Arc::clone(&publish.entry);
        known.progressed(Progress::Forwarded, self.turn.routes().epoch, now);
        Some(ForwardedPublish { number, attempt, entry })
    }
}
