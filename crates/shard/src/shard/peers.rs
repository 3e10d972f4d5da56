//! The messages that the home shards of a partition on other nodes have sent to this one.
//!
//! A node without a replica reads the topic logs of an upstream node, and keeps copies of them. All these
//! copies have received the messages before the watermark of their partition.

use super::Shard;
use super::unfinished::Step;
use multibeam_broker::commands::PeerInput;
use multibeam_broker::commands::command::{LinksCommand, PeerMessages};
use multibeam_broker::commands::peer_message::{PeerMessage, classes_version, split_first};
use multibeam_broker::feed::pages::Requester;
use multibeam_broker::partition::{Routing, WITHOUT_LEASE};
use multibeam_broker::turn::work;
use multibeam_model::class::PartitionId;
use multibeam_model::{Replica, Time};
use multibeam_wire::ErrorCode;
use tracing::debug;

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

    /// Passes a valid message to the component that it is for.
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
            PeerMessage::Committed { to, is_answered } => {
                self.partitions().handle_announced_commit(partition, node, to, is_answered)
            }
            PeerMessage::CheckEnd(request) => {
                self.feeds.queue_end_request(Requester::Node(node), partition, request)
            }
            PeerMessage::End(reply) => self.feeds().handle_forwarded_end(node, reply),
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
}
