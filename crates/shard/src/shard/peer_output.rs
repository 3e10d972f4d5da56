//! [`PeerOutput`]: collects the messages for other nodes from the components, and fills the buffers of the
//! links.
//!
//! What has to be sent stays with its component until there is a buffer for it, so nothing queues up for a
//! slow node.

use multibeam_broker::commands::peer_message::PeerMessage;
use multibeam_broker::commands::{BUFFER_BYTES, Outbox, Peer};
use multibeam_broker::feed::{Feeds, FeedsState};
use multibeam_broker::log::Logs;
use multibeam_broker::partition::{Partitions, PartitionsState, ReplicaOutput};
use multibeam_broker::stats::Stat;
use multibeam_broker::trace::Trace;
use multibeam_broker::turn::Turn;
use multibeam_model::Time;
use multibeam_model::class::PartitionId;
use multibeam_model::mutations::{self, Mutation};
use multibeam_wire::link::NodeId;

/// One part in this many of a turn's work is for readers on other nodes, even if clients have used up the
/// turn.
const DELIVERIES_SHARE: u64 = 8;

/// The components that have messages for other nodes, with those that they use.
pub(super) struct PeerOutput<'a> {
    pub(super) turn: &'a mut Turn,
    pub(super) trace: &'a mut Trace,
    pub(super) logs: &'a mut Logs,
    pub(super) outbox: &'a mut Outbox,
    pub(super) partitions: &'a mut PartitionsState,
    pub(super) feeds: &'a mut FeedsState,
}

impl PeerOutput<'_> {
    /// Sends what there is to send to other nodes, while there are buffers for it. Called once per turn,
    /// after the commits. Only the messages for copies on those nodes are limited by the work of the turn.
    /// Returns whether some of those are left for the next turn, although there are buffers for them.
    pub(super) fn send(&mut self, now: Time) -> bool {
        // These partitions have an urgent snapshot chunk that the last turn could not make.
        for partition in self.partitions.take_urgent_catch_ups() {
            self.feeds().wake_peers(partition);
        }
        let link_thread = self.turn.setup.link_thread();
        let turn_max = self.turn.config.turn_work_max;
        // The 1 lets at least one message go, however small the limit of a turn is.
        let work_max = turn_max.max(self.turn.work + turn_max / DELIVERIES_SHARE + 1);
        for at in 0..self.outbox.peers().len() {
            while self.has_messages(at)
                && let Some(mut messages) = self.outbox.begin_buffer(at, link_thread)
            {
                self.fill_buffer(at, &mut messages.bytes, work_max, now);
                // The buffer stays empty if the remaining messages have to wait, so another one would too.
                if !self.outbox.send_buffer(at, link_thread, messages) {
                    break;
                }
            }
            self.turn.stats.add(Stat::LinkBusy, self.has_messages(at).into());
        }
        // A peer without a free buffer needs no further turn now, because the return of a buffer wakes the
        // shard.
        let could_send =
            |peer: &Peer| peer.has_free_buffer() && self.feeds.has_deliveries(peer.replica().node);
        let has_deliveries_left = self.turn.work >= work_max && self.outbox.peers().iter().any(could_send);
        if has_deliveries_left {
            // Another node comes first in the next turn, so that one with a backlog does not starve the
            // others.
            self.outbox.peers_mut().rotate_left(1);
        }
        has_deliveries_left
    }

    /// Whether anything may have to be sent to the peer at this index.
    fn has_messages(&self, at: usize) -> bool {
        let peer = &self.outbox.peers()[at];
        peer.has_messages() || self.feeds.has_deliveries(peer.replica().node)
    }

    /// Fills a buffer for the peer at this index. Messages for its copies are added until the work of the
    /// turn reaches `work_max`.
    fn fill_buffer(&mut self, at: usize, bytes: &mut Vec<u8>, work_max: u64, now: Time) {
        let node = self.outbox.peers()[at].replica().node;
        let version = self.turn.config.classes.version();
        // Half of a buffer is kept for those messages, so that replication under load cannot starve them.
        let others_max = if self.feeds.has_deliveries(node) { BUFFER_BYTES / 2 } else { BUFFER_BYTES };
        while bytes.len() < others_max {
            let peer = &mut self.outbox.peers_mut()[at];
            if let Some((partition, answer)) = peer.pop_answer() {
                answer.encode(partition, version, now, bytes);
                continue;
            }
            let Some(partition) = peer.next_partition() else { break };
            while bytes.len() < others_max {
                let Some(message) = self.poll_message(partition, node, now) else {
                    // The partition is not polled again until something wakes it.
                    self.outbox.peers_mut()[at].set_pending(partition, false);
                    break;
                };
                message.encode(partition, version, now, bytes);
            }
        }
        // Answers come before the messages of the topic logs that they are about, so none is sent while an
        // answer waits.
        while bytes.len() < BUFFER_BYTES
            && (self.turn.work < work_max || mutations::on(Mutation::WorkUnlimited))
            && !self.outbox.peers()[at].has_answers()
            && let Some((partition, message)) = self.feeds().poll_delivery(node)
        {
            message.encode(partition, version, now, bytes);
            if let PeerMessage::Delivered { entry, .. } = message {
                self.outbox.entries().release(entry);
            }
        }
    }

    /// Takes the next message of a partition to a node: of replication, then requests to follow logs, then
    /// publishes. The message counts as sent.
    fn poll_message(&mut self, partition: PartitionId, to: NodeId, now: Time) -> Option<PeerMessage> {
        match self.partitions().poll_replica_message(partition, to, now) {
            ReplicaOutput::Message(message) => Some(PeerMessage::Replica(message)),
            // The partition is not open, or has to wait for a snapshot chunk. Its other messages wait too.
            ReplicaOutput::Blocked => None,
            ReplicaOutput::Idle => {
                let follow = self.feeds().poll_follow_changes(partition, to);
                follow
                    .or_else(|| self.partitions().poll_forward(partition, to, now).map(PeerMessage::Publish))
            }
        }
    }

    fn partitions(&mut self) -> Partitions<'_> {
        let Self { partitions: state, turn, trace, logs, outbox, .. } = self;
        Partitions { state, turn, trace, logs, outbox }
    }

    fn feeds(&mut self) -> Feeds<'_> {
        let Self { feeds: state, turn, logs, outbox, partitions, .. } = self;
        Feeds { state, turn, logs, outbox, partitions }
    }
}
