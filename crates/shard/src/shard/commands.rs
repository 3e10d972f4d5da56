//! The commands of other threads, among them the changes of the cluster metadata.
//!
//! This shard keeps copies of the topic logs that it reads from their home shards. All its copies have
//! received the messages before the watermark of their partition.

use super::Shard;
use multibeam_broker::commands::PeerInput;
use multibeam_broker::commands::command::{Command, RuntimeCommand, ShardCommand};
use multibeam_broker::commands::switch::Switched;
use multibeam_broker::config::ShardConfig;
use multibeam_broker::feed::pages::Requester;
use multibeam_broker::log::topic_log::Reader;
use multibeam_broker::partition::{Reply, Role, StoreEvent, WITHOUT_LEASE};
use multibeam_broker::subscription::prefetch::{GROUP, prefetch_commands};
use multibeam_broker::turn::work;
use multibeam_model::class::{ClassSet, PartitionId};
use multibeam_model::routes::Routes;
use multibeam_model::{ShardId, Time};
use std::sync::Arc;
use tracing::debug;

impl Shard {
    /// Handles a command from another thread. `from` is the thread that has sent it. Replies are queued for
    /// [`Shard::poll_command`].
    pub fn command(&mut self, from: ShardId, command: ShardCommand, now: Time) {
        self.turn.work += work::FRAME;
        // A reply frees the slot that was reserved for it, so requests that wait for such a slot can go on.
        if command.is_reply() {
            if matches!(command, ShardCommand::Followed { .. } | ShardCommand::End(..)) {
                self.feeds().count_answer(from);
            }
            self.outbox.quotas_mut().replied(from);
            self.resume_requests(from);
        }
        match command {
            ShardCommand::Publish(request) => {
                self.partitions().store_request(from, request, now);
                // Once enough publishes have come together, their topic logs are loaded into the processor's
                // cache for the commit.
                self.subscriptions().prefetch_expected(GROUP);
            }
            ShardCommand::Published(request) => self.clients().handle_reply(Reply::Request(request)),
            // The home shard has freed the reply slot of a slow publish, whose result follows as
            // `PublishedLate`.
            ShardCommand::PublishWaits => self.partitions().expect_late_result(),
            ShardCommand::PublishedLate(request) => {
                self.partitions().count_late_result();
                self.clients().handle_reply(Reply::Request(request));
            }
            ShardCommand::Switched(switched) => self.handle_switched(from, *switched, now),
            ShardCommand::Rerouted(batch) => self.partitions.handle_rerouted(from, batch, now),
            ShardCommand::ReroutedResults(results) => self.partitions().handle_rerouted_results(results),
            ShardCommand::Follow { topic_log, name, share, user_bytes } => {
                self.turn.work += work::LOG;
                self.feeds().handle_follow(from, topic_log, name, share, user_bytes)
            }
            ShardCommand::Followed { topic_log, result } => {
                self.subscriptions().handle_followed(topic_log, result)
            }
            ShardCommand::Append { topic_log, position, prev, entry, sent_at, waited_for, is_watermark } => {
                // The copy may have been closed while the message was in the ring.
                if is_watermark && let Some(slot) = self.logs.slot(topic_log) {
                    self.feeds.raise_watermark(self.logs[slot].partition, position);
                }
                self.subscriptions().add_to_copy(topic_log, position, prev, &entry, sent_at);
                // The message has waited for its turn in a full ring under this user's share. The copy
                // switches to the share of its smallest subscriber, which is served most often.
                if let Some(share) = waited_for {
                    self.subscriptions().choose_share(topic_log, share);
                }
            }
            ShardCommand::Watermark { partition, to } => self.feeds.raise_watermark(partition, to),
            ShardCommand::RequestProgress(name) => self.subscriptions().handle_progress_request(&name),
            ShardCommand::UseShareOf { topic_log, name, share } => {
                self.feeds().handle_use_share(from, topic_log, &name, share)
            }
            ShardCommand::Unfollow { topic_log, name } => {
                self.turn.work += work::LOG;
                self.feeds().handle_unfollow(Reader::Shard(from), topic_log, &name)
            }
            ShardCommand::Lost { topic_log, to } => self.subscriptions().handle_lost(topic_log, to),
            ShardCommand::Progress { topic_log, to } => self.subscriptions().handle_progress(topic_log, to),
            ShardCommand::ReadPage(number, request) => {
                self.feeds.queue_page_request(Requester::Shard(from), number, request)
            }
            ShardCommand::Page(number, page) => self.subscriptions().handle_page(number, page),
            ShardCommand::CheckEnd(partition, request) => {
                self.feeds.queue_end_request(Requester::Shard(from), partition, request)
            }
            ShardCommand::End(partition, reply) => self.feeds().handle_end(partition, reply),
            ShardCommand::Reachable { partition } => self.feeds().handle_reachable(partition),
            ShardCommand::Copy(command) => self.partitions.handle_copy(from, command),
            // Shards lend each other tokens of the rate at which they admit returning clients.
            ShardCommand::BorrowAdmission => self.clients().lend_admission(from, now),
            ShardCommand::LentAdmission(at) => self.clients.handle_lent_admission(at),
            ShardCommand::PeerLink { peer, link } => self.handle_link(peer, link, now),
            ShardCommand::FromPeer(messages) => {
                self.inbox.push(PeerInput { messages, handled: 0 });
                self.handle_peer_input(now);
            }
            ShardCommand::SentToPeer(messages) => self.outbox.handle_sent(messages),
            ShardCommand::FromStore(reply) => match self.partitions().handle_store_reply(*reply) {
                StoreEvent::Nothing => {}
                StoreEvent::Synced(ids) => ids.iter().for_each(|id| self.update_partition(*id, false, now)),
                StoreEvent::Page(number, page) => self.feeds().handle_stored_page(number, page),
            },
            ShardCommand::StoreStatus(status) => self.partitions.set_store_status(status, &self.turn),
            ShardCommand::Routes(routes) => {
                if !self.turn.routes().have_overtaken(&routes) {
                    self.set_routes(routes, now);
                }
                self.outbox
                    .send_to_runtime(RuntimeCommand::RoutesApplied { epoch: self.turn.routes().epoch });
            }
            // The answer reports on the earlier self-checks, and the next one begins.
            ShardCommand::Probe { id } => {
                let self_checks = Box::new(self.internal().check_self());
                self.outbox.send_to_runtime(RuntimeCommand::Probed { id, self_checks });
            }
            ShardCommand::Redirect(redirect) => {
                self.subscriptions().set_redirect(redirect);
                // The clients of the HTTP API are told at once, and those with a socket in
                // `advance_client_scans`.
                self.broker().announce_to_api();
            }
            ShardCommand::Balance { clients, to } => self.subscriptions().balance(clients, to),
            ShardCommand::SpareCapacity(nodes) => self.clients.set_other_nodes(&nodes),
            ShardCommand::Counters(counters) => self.protocols.mqtt.set_counters(counters),
            // It only wakes the event loop, which then calls `configure`.
            ShardCommand::SettingsChanged => {}
            ShardCommand::Query(id, query) => self.queries().handle_query(id, query),
            ShardCommand::Call(number, call) => self.api().handle_call(from, number, call, now),
            ShardCommand::LoginResult(result) => {
                let (client, result) = *result;
                self.clients.handle_login_result(client, result, &self.turn.config.access.policy, now);
            }
            ShardCommand::Stop => {
                self.clients.stop();
                self.broker().announce_to_api();
            }
        }
    }

    /// Follows another shard to later classes, before the first command that it has sent with them (G5).
    fn handle_switched(&mut self, from: ShardId, switched: Switched, now: Time) {
        self.partitions.handle_marker(from, switched.routes.classes_version());
        if switched.routes.classes_version() > self.turn.config.classes.version() {
            self.set_routes(switched.routes, now);
        }
        if let Some(command) = switched.command {
            self.command(from, command, now);
        }
    }

    /// Prefetches for the commands that will be handled next.
    pub fn prefetch_commands<'a>(&self, commands: impl Iterator<Item = &'a ShardCommand> + Clone) {
        prefetch_commands(&self.logs, &self.clients, commands);
    }

    /// The next command for another thread. Its slot in the ring is already reserved.
    pub fn poll_command(&mut self) -> Option<(ShardId, Command)> {
        self.outbox.poll_command()
    }

    /// Sets how many commands the ring to `to` can take, and resumes what has waited for that ring. Called at
    /// the start of each turn. Rerouted publishes and late results go first, then the requests of
    /// subscriptions, the messages for readers, and the requests of clients.
    pub fn set_quota(&mut self, to: ShardId, commands: usize) {
        let has_waiting_work = self.outbox.quotas_mut().set(to, commands);
        if has_waiting_work {
            self.partitions().send_rerouted_to(to);
            self.partitions().send_late_results(to);
            // A backlog of messages for readers could otherwise take all free slots in each turn, and stop
            // all publishes.
            if self.clients.awaits_ring(to) {
                self.outbox.quotas_mut().keep_for_clients(to);
            }
            self.feeds().send_requests(to);
            self.feeds().send_messages(to);
            self.resume_requests(to);
        }
    }

    /// Whether the shard has to be woken when the ring to `to` has a free slot.
    #[must_use]
    pub fn wants_ring(&self, to: ShardId) -> bool {
        self.outbox.quotas().wants_ring(to)
    }

    /// Resumes as many of the waiting requests to `to` as the ring has free slots. Those of subscriptions go
    /// before those of clients. If some still wait, the next free slot or reply resumes them.
    fn resume_requests(&mut self, to: ShardId) {
        self.feeds().send_requests(to);
        let is_waiting = self.clients().resume_for_ring(to) || self.feeds().has_requests(to);
        self.outbox.quotas_mut().requests_wait(to, is_waiting);
    }

    /// Replaces the settings, including the keys for tokens. The classes stay, because they come with the
    /// routes.
    pub fn configure(&mut self, config: &ShardConfig) {
        self.clients().set_access(config.access.clone());
        // All present clients are checked again under the new setting, in the same way as after a revocation.
        if config.presence != self.turn.config.presence {
            self.clients.request_revocation_check();
        }
        let classes = Arc::clone(&self.turn.config.classes);
        self.turn.config = ShardConfig { classes, ..config.clone() };
    }

    /// Moves the topic logs of a partition to the generation in which its replica has just continued its log,
    /// if it has.
    pub(super) fn apply_relabel(&mut self, partition: PartitionId) {
        while self.partitions.has_unpolled_relabel(partition) {
            self.commit_next(partition, WITHOUT_LEASE);
        }
    }

    /// Applies new cluster metadata to all partitions of this home shard. A failover begins here.
    fn set_routes(&mut self, routes: Arc<Routes>, now: Time) {
        debug!(shard = self.turn.setup.id.0, epoch = routes.epoch, "applying new routes");
        let has_new_classes = routes.classes != self.turn.routes().classes;
        self.outbox.announce_switch(&routes, &self.turn);
        // The classes come first, because the partition states may be those of new partitions.
        if let Some(classes) = routes.classes.as_ref().filter(|classes| **classes != self.turn.config.classes)
        {
            self.set_classes(classes);
        }
        self.clients().handle_revocations(&routes.revoked, now);
        // These components compare the new routes with the present ones, which are therefore replaced only
        // afterwards.
        self.services.handle_routes(&mut self.turn, &routes, now);
        self.protocols.mqtt.handle_routes(self.turn.routes(), &routes, now);
        self.turn.setup.routes = routes;
        self.partitions.watch_pauses(&self.turn, now);
        if has_new_classes {
            // The store learns of classes only with a write, so this makes one due if any class is on disk.
            self.partitions.announce_classes(&self.turn);
        }
        // These are the replicas that the store had at the start, and whose classes are known now. This also
        // deletes those whose classes are gone.
        let restored = self.partitions.sort_restored(&self.turn);
        for partition in self.partitions.ids_to_update(&restored, &self.turn) {
            let is_restored = restored.binary_search(&partition).is_ok();
            self.update_partition(partition, is_restored, now);
        }
        self.partitions.forget_decided_hand_overs();
        // This wakes the subscribers that have waited for new routes.
        self.subscriptions().handle_routes();
        // Messages of other nodes may have waited for these classes.
        self.handle_peer_input(now);
    }

    /// Applies the present routes to one partition. `is_restored` says that it now continues with what the
    /// store had at the start.
    fn update_partition(&mut self, partition: PartitionId, is_restored: bool, now: Time) {
        if self.partitions.update(partition, &self.turn, now) == Role::Switched {
            // The node has got or lost its in-sync replica, so readers move between its own logs and those
            // that it follows on another node.
            self.feeds.begin_switch(partition);
        }
        // No subscription may start between the two steps of a restore, or it would take old messages for new
        // ones.
        if is_restored {
            // The work is not counted. The node is not ready yet, so it delays no client, and the other
            // partitions must not wait for further turns.
            let work_before = self.turn.work;
            self.commit_next(partition, WITHOUT_LEASE);
            self.turn.work = work_before;
        }
        // The same holds for a log that continues in a new generation.
        self.apply_relabel(partition);
        // Without a replica, this chooses the node from which the messages are read.
        self.feeds().choose_upstream(partition);
        self.partitions.queue_commit(partition);
    }

    /// Replaces the topic classes. They also change without a switch: when a plan begins or is dropped, and
    /// for new settings.
    fn set_classes(&mut self, classes: &Arc<ClassSet>) {
        debug!(shard = self.turn.setup.id.0, "applying new topic classes");
        let before = std::mem::replace(&mut self.turn.config.classes, Arc::clone(classes));
        // This has to come before any publish is routed by the new classes, and before partitions are
        // removed.
        self.partitions().withdraw_moved_publishes();
        self.logs.set_classes(Arc::clone(classes));
        self.services().change_lanes_of_groups();
        // Removing what has moved may take many turns, see `advance_class_change`.
        self.unfinished.class_change = Some(self.broker().begin_class_change(&before));
        self.partitions.remove_unknown(&self.turn);
        self.feeds().remove_unknown();
    }

    /// Continues to remove what the last change of the classes has moved.
    pub(super) fn advance_class_change(&mut self) {
        let Some(change) = self.unfinished.class_change else { return };
        self.unfinished.class_change = self.broker().advance_class_change(change);
        if self.unfinished.class_change.is_none() {
            self.feeds().remove_unknown();
        }
    }
}
