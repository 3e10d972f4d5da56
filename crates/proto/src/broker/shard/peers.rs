//! The messages between the home shards of a partition on different nodes.
//!
//! What has to be sent stays with its owner until there is a buffer for it, so nothing queues up for a slow
//! node.
//!
//! A node without a replica *follows* the topic logs of an *upstream* node, and keeps *copies* of them. The
//! *watermark* of a partition is the position before which all these copies have received their messages.

use super::Shard;
use super::unfinished::Step;
use crate::broker::base::stats::Stat;
use crate::broker::base::work;
use crate::broker::feed::pages::Requester;
use crate::broker::mail::command::{LinksCommand, PeerMessages};
use crate::broker::mail::peer_message::{PeerMessage, classes_version, split_first};
use crate::broker::mail::{BUFFER_BYTES, Peer, PeerInput};
use crate::broker::partition::{ReplicaOutput, Routing, WITHOUT_LEASE};
use crate::class::PartitionId;
use crate::ids::Replica;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::ErrorCode;
use multibeam_wire::link::NodeId;
use tracing::debug;

/// One part in this many of a turn's work is for readers on other nodes, even if clients have used up the
/// turn.
const DELIVERIES_SHARE: u64 = 8;

/// How far a shard has got with a buffer of messages.
enum Handled {
    /// All messages were handled, or dropped as stale.
    All,
    /// The others wait for a later turn.
    Partly,
    /// The next message can't be decoded, which no correct peer causes.
    Malformed,
}

impl Shard {
    /// Handles a new link to a node, which replaces any earlier one, or the end of one if `link` is `None`.
    /// Whatever was in flight on the earlier link may be lost, so replication, forwarded publishes and
    /// followed logs start again.
    pub(super) fn handle_link(&mut self, peer: Replica, link: Option<u64>, now: Time) {
        debug!(shard = self.turn.setup.id.0, peer = %peer.node, ?link, "the link to a node has changed");
        let partitions = self.partitions.ids();
        self.feeds().end_link(peer.node);
        self.outbox.set_link(peer, link, &partitions);
        self.partitions.set_link(peer, link.is_some());
        for partition in partitions {
            self.feeds().handle_upstream_ended(partition, peer.node, link.is_some());
            self.partitions.queue_commit(partition);
        }
        // This returns the waiting buffers of the earlier link.
        self.handle_peer_input(now);
    }

    /// Handles the messages of other nodes as far as this turn and the known topic classes allow, and returns
    /// their buffers.
    pub(super) fn handle_peer_input(&mut self, now: Time) {
        for mut input in self.inbox.take() {
            match self.handle_buffer(&mut input, now) {
                Handled::All => self.outbox.send_to_links(LinksCommand::HandledFromPeer(input.messages)),
                Handled::Partly => self.inbox.push(input),
                Handled::Malformed => self.outbox.reject_malformed(input.messages),
            }
        }
    }

    /// Handles the messages of one buffer in order, until one of them has to wait for the next turn or for
    /// newer classes.
    fn handle_buffer(&mut self, input: &mut PeerInput, now: Time) -> Handled {
        let peer = input.messages.peer.node;
        // Replication starts anew on each link. A late OPEN of an earlier one could replace entries that this
        // replica has acknowledged since.
        if !self.outbox.is_current(&input.messages) {
            debug!(%peer, link = input.messages.link, "dropping the messages of a link that has ended");
            return Handled::All;
        }
        // The messages of one link have to stay in order.
        if self.inbox.has_earlier(&input.messages) {
            return Handled::Partly;
        }
        while let Some((number, bytes, rest)) = split_first(&input.messages.bytes[input.handled..]) {
            let partition = PartitionId::from_number(number);
            let classes = &self.turn.config.classes;
            let version = classes_version(bytes);
            // The other node may have later classes, by which the same message means something else (G5). It
            // waits for them, because replication does not repeat what is dropped while the link is up.
            if self.turn.routes().classes.is_none() || version > classes.version() {
                return Handled::Partly;
            }
            if classes.contains(partition) {
                // The message builds on what the earlier ones have committed, so that is applied first.
                if self.turn.is_work_done()
                    || self.commit_partition(partition, WITHOUT_LEASE, now) == Step::Unfinished
                {
                    // This asks for another turn at once, which goes on with these messages before it takes
                    // new input.
                    self.inbox.cut();
                    return Handled::Partly;
                }
                let Some(message) = PeerMessage::decode(bytes, now, self.outbox.entries()) else {
                    debug!(%partition, %peer, "ending a link because of a malformed message");
                    return Handled::Malformed;
                };
                // This drops a forwarded publish that was routed by other classes.
                if self.partitions().open_for(partition, &input.messages, version, &message, now)
                    == Routing::Correct
                {
                    self.check_and_handle(&input.messages, partition, message, now);
                }
            } else {
                debug!(%partition, %peer, "ignoring a message for a partition that does not exist");
            }
            self.turn.work += work::FRAME + work::of_bytes(bytes.len());
            input.handled = input.messages.bytes.len() - rest.len();
        }
        Handled::All
    }

    /// Handles one message unless it is stale, and queues its partition for what the message has made
    /// possible.
    fn check_and_handle(
        &mut self,
        from: &PeerMessages,
        partition: PartitionId,
        message: PeerMessage,
        now: Time,
    ) {
        // This drops stale messages, and those that contradict themselves or name logs that they must not.
        if self.feeds().accepts(partition, from.peer.node, &message) {
            self.handle_peer_message(from, partition, message, now);
        }
        // A subscription that started before the logs are relabelled would take old messages for new ones.
        self.apply_relabel(partition);
        self.partitions.queue_commit(partition);
    }

    /// Passes a valid message to the owner that it is for.
    fn handle_peer_message(
        &mut self,
        from: &PeerMessages,
        partition: PartitionId,
        message: PeerMessage,
        now: Time,
    ) {
        let node = from.peer.node;
        match message {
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
            // The former upstream node confirms that it sends nothing more for this partition.
            PeerMessage::Unfollowed => {
                let is_new_link = false;
                self.feeds().handle_upstream_ended(partition, node, is_new_link);
            }
            PeerMessage::Followed { topic_log, result } => {
                self.feeds.count_upstream_reply(partition);
                // A node with a later version may use a code that this one does not know.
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
                // If the log is gone here too, it need not be followed again.
                if let Some(slot) = self.logs.slot(topic_log) {
                    // The other node has removed the log, so it is followed anew. The watermark stands still
                    // until then.
                    self.feeds.note_rerouted(partition);
                    self.feeds().request_state(slot);
                }
            }
            PeerMessage::Lost { topic_log, to } => self.subscriptions().handle_lost(topic_log, to),
            PeerMessage::Progress { topic_log, to } => self.subscriptions().handle_progress(topic_log, to),
            PeerMessage::Watermark(to) => self.feeds.raise_watermark(partition, to),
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

    /// Sends what there is to send to other nodes, while there are buffers for it. Called once per turn,
    /// after the commits. Only the messages for copies on those nodes are limited by the work of the turn.
    pub(super) fn send_to_peers(&mut self, now: Time) {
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
        self.unfinished.deliveries = self.turn.work >= work_max && self.outbox.peers().iter().any(could_send);
        if self.unfinished.deliveries {
            // Another node comes first in the next turn, so that one with a backlog does not starve the
            // others.
            self.outbox.peers_mut().rotate_left(1);
        }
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
}
