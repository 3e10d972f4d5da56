//! The messages between the home shards of a partition on different nodes.
//!
//! What has to be sent stays with its owner until there is a buffer for it, so nothing queues up for a slow node.

use super::Shard;
use crate::broker::base::stats::Stat;
use crate::broker::base::work;
use crate::broker::feed::pages::Requester;
use crate::broker::mail::command::{LinksCommand, PeerMessages};
use crate::broker::mail::peer_message::{PeerMessage, split_first};
use crate::broker::mail::{BUFFER_BYTES, Peer, PeerInput};
use crate::class::PartitionId;
use crate::ids::Replica;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::ErrorCode;
use multibeam_wire::link::NodeId;

/// One part in this many of a turn's work is for readers on other nodes, even if clients have used up the turn.
const DELIVERIES_SHARE: u64 = 8;

impl Shard {
    /// Handles a new link to a node, or the end of one.
    pub(super) fn handle_link(&mut self, peer: Replica, link: Option<u64>, now: Time) {
        let partitions = self.partitions.ids();
        self.feeds().end_link(peer.node);
        self.outbox.set_link(peer, link, &partitions);
        self.partitions.set_link(peer, link.is_some());
        for partition in partitions {
            self.feeds().handle_upstream_ended(partition, peer.node, link.is_some());
            self.partitions.queue_commit(partition);
        }
        self.handle_peer_input(now);
    }

    /// Handles the messages of other nodes as far as this turn and the known topic classes allow, and returns their buffers.
    pub(super) fn handle_peer_input(&mut self, now: Time) {
        for mut input in self.inbox.take() {
            if self.handle_buffer(&mut input, now) {
                self.outbox.send_to_links(LinksCommand::HandledFromPeer(input.messages));
            } else {
                self.inbox.push(input);
            }
        }
    }

    /// Returns false if some messages of the buffer have to wait. Those of one link stay in order.
    fn handle_buffer(&mut self, input: &mut PeerInput, now: Time) -> bool {
        if !self.outbox.is_current(&input.messages) && !mutations::on(Mutation::EarlierLinkRead) {
            return true;
        }
        if self.inbox.has_earlier(&input.messages) {
            return false;
        }
        while let Some((number, message, rest)) = split_first(&input.messages.bytes[input.handled..]) {
            let partition = PartitionId::from_number(number);
            let classes = &self.turn.config.classes;
            let is_known = self.turn.routes().classes.is_some() && !classes.is_later(partition.class);
            if !is_known && !mutations::on(Mutation::LaterClassIgnored) {
                return false;
            }
            if classes.contains(partition) {
                // The message builds on what the earlier ones have committed.
                if self.turn.is_work_done() || !self.commit_partition(partition, false, now) {
                    self.inbox.cut();
                    return false;
                }
                if let Some(message) = PeerMessage::decode(message, now, self.outbox.entries())
                    && self.partitions().open_for(partition, &input.messages, &message, now)
                {
                    self.handle_peer_message(&input.messages, partition, message, now);
                    // A subscription that started before the logs are relabelled would take old messages for new ones.
                    self.apply_relabel(partition);
                    self.partitions.queue_commit(partition);
                }
            }
            self.turn.work += work::FRAME + work::of_bytes(message.len());
            input.handled = input.messages.bytes.len() - rest.len();
        }
        true
    }

    fn handle_peer_message(
        &mut self,
        from: &PeerMessages,
        partition: PartitionId,
        message: PeerMessage,
        now: Time,
    ) {
        let node = from.peer.node;
        match message {
            _ if !self.feeds().accepts(partition, node, &message) => {}
            PeerMessage::Replica(message) => {
                self.partitions().handle_replica_message(partition, from.peer, message, now)
            }
            PeerMessage::Publish(publish) => {
                self.partitions().handle_forwarded(partition, from, publish, now)
            }
            PeerMessage::Published { number, result } => {
                if let Some(reply) = self.partitions().handle_result(partition, node, number, result, now) {
                    self.clients().handle_reply(reply);
                }
            }
            PeerMessage::Follow(changes) => self.feeds().handle_follow_changes(node, partition, changes),
            PeerMessage::UnfollowAll => self.feeds().handle_unfollow_all(node, partition),
            PeerMessage::Unfollowed => self.feeds().handle_upstream_ended(partition, node, false),
            PeerMessage::Followed { topic_log, result } => {
                self.feeds.count_upstream_reply(partition);
                let result =
                    result.map_err(|code| ErrorCode::from_number(code.into()).unwrap_or(ErrorCode::Offline));
                self.subscriptions().handle_followed(topic_log, result);
            }
            PeerMessage::Delivered { position, to, entry, watermark } => {
                if let Some(watermark) = watermark {
                    self.feeds.raise_watermark(partition, watermark);
                }
                let stored_at = self.turn.now;
                for (topic_log, prev) in to {
                    self.subscriptions().add_to_copy(topic_log, position, prev, &entry, stored_at);
                }
                self.outbox.entries().release(entry);
            }
            PeerMessage::Ended { topic_log } => {
                if let Some(slot) = self.logs.slot(topic_log) {
                    self.feeds.note_rerouted(partition);
                    self.feeds().request_state(slot);
                }
            }
            PeerMessage::Lost { topic_log, to } => self.subscriptions().handle_lost(topic_log, to),
            PeerMessage::Progress { topic_log, to } => self.subscriptions().handle_progress(topic_log, to),
            PeerMessage::RequestProgress(name) => self.subscriptions().handle_progress_request(&name),
            PeerMessage::ReadPage(number, request) => {
                self.feeds.queue_page_request(Requester::Node(node), number, request)
            }
            PeerMessage::Page(number, page) => self.feeds().handle_forwarded_page(node, number, page),
            PeerMessage::ReadRepair(damage, committed) => {
                self.partitions().handle_read_repair(node, damage, committed)
            }
            PeerMessage::Repair(damage, chunk) => self.partitions().handle_repair(node, damage, chunk),
        }
    }

    /// Sends what there is to send to other nodes, while there are buffers for it.
    pub(super) fn send_to_peers(&mut self, now: Time) {
        for partition in self.partitions.take_urgent_catch_ups() {
            self.feeds().wake_peers(partition);
        }
        let link_thread = self.turn.setup.link_thread();
        let turn_max = self.turn.config.turn_work_max;
        let work_max = turn_max.max(self.turn.work + turn_max / DELIVERIES_SHARE + 1);
        for at in 0..self.outbox.peers().len() {
            while self.has_messages(at)
                && let Some(mut messages) = self.outbox.begin_buffer(at, link_thread)
            {
                self.fill_buffer(at, &mut messages.bytes, work_max, now);
                if !self.outbox.send_buffer(at, link_thread, messages) {
                    break;
                }
            }
            self.turn.stats.add(Stat::LinkBusy, self.has_messages(at).into());
        }
        let is_cut = |peer: &Peer| peer.has_free_buffer() && self.feeds.has_deliveries(peer.replica().node);
        self.cut.deliveries = self.turn.work >= work_max && self.outbox.peers().iter().any(is_cut);
        if self.cut.deliveries {
            // Another node comes first in the next turn.
            self.outbox.peers_mut().rotate_left(1);
        }
    }

    fn has_messages(&self, at: usize) -> bool {
        let peer = &self.outbox.peers()[at];
        peer.has_messages() || self.feeds.has_deliveries(peer.replica().node)
    }

    /// Fills a buffer for the peer at this index. Messages for its copies are added until the work of the turn reaches `work_max`.
    fn fill_buffer(&mut self, at: usize, bytes: &mut Vec<u8>, work_max: u64, now: Time) {
        let node = self.outbox.peers()[at].replica().node;
        // Half of a buffer is kept for those messages.
        let others_max = if self.feeds.has_deliveries(node) { BUFFER_BYTES / 2 } else { BUFFER_BYTES };
        while bytes.len() < others_max {
            let peer = &mut self.outbox.peers_mut()[at];
            if let Some((partition, answer)) = peer.pop_answer() {
                answer.encode(partition, now, bytes);
                continue;
            }
            let Some(partition) = peer.next_partition() else { break };
            while bytes.len() < others_max {
                let Some(message) = self.poll_message(partition, node, now) else {
                    self.outbox.peers_mut()[at].set_pending(partition, false);
                    break;
                };
                message.encode(partition, now, bytes);
            }
        }
        // Answers come before the messages of the topic logs that they are about.
        while bytes.len() < BUFFER_BYTES
            && (self.turn.work < work_max || mutations::on(Mutation::WorkUnlimited))
            && !self.outbox.peers()[at].has_answers()
            && let Some((partition, message)) = self.feeds().poll_delivery(node)
        {
            message.encode(partition, now, bytes);
            if let PeerMessage::Delivered { entry, .. } = message {
                self.outbox.entries().release(entry);
            }
        }
    }

    /// The next message of a partition to a node.
    fn poll_message(&mut self, partition: PartitionId, to: NodeId, now: Time) -> Option<PeerMessage> {
        let message = self.partitions().poll_replica_message(partition, to, now)?.map(PeerMessage::Replica);
        message
            .or_else(|| self.feeds().poll_follow_changes(partition, to))
            .or_else(|| self.partitions().poll_forward(partition, to, now).map(PeerMessage::Publish))
    }
}
