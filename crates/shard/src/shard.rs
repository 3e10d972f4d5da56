//! [`Shard`]: the state machine of one thread of the data plane. It holds the components, such as the
//! partitions or the clients, each of which owns one part of the state. It puts the steps of a turn in order,
//! and passes each input to the component that it is for.
//!
//! | module | what it dispatches |
//! | --- | --- |
//! | `connections` | the events of sockets |
//! | `commands` | the commands of other threads |
//! | `peers` | the messages of other nodes |
//! | `peer_output` | the messages for other nodes, to the buffers of their links |
//!
//! # Contract
//!
//! In each turn, the event loop calls [`Shard::turn_started`], [`Shard::set_quota`] and
//! [`Shard::advance_client_scans`], reports events ([`Shard::opened`], [`Shard::received`],
//! [`Shard::peer_ended`], [`Shard::timeout`], [`Shard::closed`], [`Shard::command`]), and ends the input with
//! [`Shard::commit_publishes`]. It then drains the results: [`Shard::poll_touched`] returns the connections
//! whose output, deadline or stall may have changed, and [`Shard::poll_command`] the commands for other
//! threads. Finally, [`Shard::wake`] says when the next turn has to run.
//!
//! [`Shard::stage`] encodes output when a socket is writable, and [`Shard::commit`] applies what the socket
//! has accepted. Topic logs only get messages from commands and from [`Shard::commit_publishes`], and neither
//! may be called between these two calls.
//!
//! A connection that closes with a code exists until [`Shard::closed`] is called. The event loop discards its
//! further input.

/// Borrows the services and all components below them. This is a macro so that the other fields stay
/// available.
macro_rules! services {
    ($shard:ident) => {{
        let Shard {
            services: state,
            turn,
            trace,
            logs,
            outbox,
            partitions,
            feeds,
            clients,
            subscriptions,
            ..
        } = $shard;
        Services { state, turn, trace, logs, outbox, partitions, feeds, clients, subscriptions }
    }};
}

mod commands;
mod connections;
mod peer_output;
mod peers;
#[cfg(test)]
mod tests;
mod unfinished;

use crate::driver::DriverState;
use crate::protocols::Protocols;
use crate::protocols::http::{Api, ApiState};
use crate::protocols::mqtt::{Mqtt, list_session, session_cursors};
use crate::protocols::native::Native;
use crate::protocols::sse::Sse;
use multibeam_broker::clients::{Clients, ClientsState};
use multibeam_broker::commands::{Inbox, Outbox};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::feed::{Feeds, FeedsState};
use multibeam_broker::interface::Broker;
use multibeam_broker::internal::{Internal, InternalState};
use multibeam_broker::log::Logs;
use multibeam_broker::log::budgets::StoredBytes;
use multibeam_broker::partition::{Advance, FurtherCommits, Partitions, PartitionsState};
use multibeam_broker::query::{Queries, QueriesState};
use multibeam_broker::services::{Services, ServicesState};
use multibeam_broker::stats::{Stat, Stats};
use multibeam_broker::subscription::{Subscriptions, SubscriptionsState};
use multibeam_broker::trace::Trace;
use multibeam_broker::trace::trace_event::TraceEvent;
use multibeam_broker::turn::wake::Wake;
use multibeam_broker::turn::{ShardSetup, Turn, work};
use multibeam_model::class::PartitionId;
use multibeam_model::store::Restored;
use multibeam_model::{ShardId, Time};
use multibeam_replication::{Committed, Replication};
use multibeam_wire::{Offset, Position, ProducerId};
use peer_output::PeerOutput;
use tracing::debug;
use unfinished::{Step, Unfinished};

/// See the module's documentation for the contract.
#[derive(Debug)]
pub struct Shard {
    turn: Turn,
    trace: Trace,
    logs: Logs,
    outbox: Outbox,
    inbox: Inbox,
    partitions: PartitionsState,
    feeds: FeedsState,
    clients: ClientsState,
    subscriptions: SubscriptionsState,
    services: ServicesState,
    driver: DriverState,
    protocols: Protocols,
    internal: InternalState,
    api: ApiState,
    queries: QueriesState,
    unfinished: Unfinished,
}

/// Bytes of a shard that depend on what its clients do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory {
    /// For users, stored topics and messages, last values and deduplication. It includes the kernel's memory
    /// for connections.
    pub charged: usize,
    /// Messages on their way, which have limits of their own and are not part of `charged`: publishes without
    /// a result, and pages and snapshot chunks that are not sent yet.
    pub in_transit: usize,
    /// Messages from other nodes that wait for the disk or for their commit, see
    /// [`ShardConfig::unsynced_bytes_max`]. It also counts the snapshot chunks that other nodes have still to
    /// sync.
    pub unsynced: usize,
    /// The sum of the budgets that bound `charged`.
    pub budget: usize,
}

impl Shard {
    /// A shard without connections.
    ///
    /// # Panics
    /// If a setting is invalid, such as a table of size 0.
    #[must_use]
    pub fn new(config: ShardConfig, setup: ShardSetup) -> Self {
        assert!(setup.id.0 < setup.shards, "shard {:?} of {}", setup.id, setup.shards);
        assert_ne!(config.requests_in_flight_max, 0);
        assert_ne!(config.scan_step, 0);
        let turn = Turn::new(config, setup);
        let config = &turn.config;
        let threads = turn.setup.threads();
        let mut services = ServicesState::new(session_cursors);
        let protocols = Protocols::new(services.topics_mut());
        Self {
            trace: Trace::new(config.history_entries),
            logs: Logs::new(turn.setup.seed, config),
            outbox: Outbox::new(&turn.setup, config.ring_replies),
            inbox: Inbox::default(),
            partitions: PartitionsState::new(&turn),
            feeds: FeedsState::new(threads),
            clients: ClientsState::new(threads, turn.setup.seed),
            subscriptions: SubscriptionsState::default(),
            services,
            driver: DriverState::default(),
            protocols,
            internal: InternalState::default(),
            api: ApiState::default(),
            queries: QueriesState::default(),
            unfinished: Unfinished::default(),
            turn,
        }
    }

    /// Adds the replicas of this home shard that the store had when the node started.
    #[must_use]
    pub fn with_restored(mut self, restored: Restored) -> Self {
        self.partitions.set_restored(restored);
        self
    }

    /// Called first in each turn of the event loop. The limits on work per turn begin anew.
    pub fn turn_started(&mut self, now: Time) {
        let last_turn_work = std::mem::take(&mut self.turn.work);
        let stats = &mut self.turn.stats;
        stats.set(Stat::TurnWorkMax, stats.load(Stat::TurnWorkMax).max(last_turn_work));
        self.turn.now = now;
        self.logs.set_time(now);
        // This resumes the clients that have waited for a new turn or for admission.
        self.clients().begin_turn(now);
    }

    /// Continues the work that concerns many clients, such as a revocation or a redirect. Called after
    /// [`Shard::set_quota`], because ending subscriptions sends commands.
    ///
    /// `output_capacity` is the number of connections to which this work, and broadcasts, may give output in
    /// this turn. It keeps the queues of the event loop short.
    pub fn advance_client_scans(&mut self, output_capacity: usize) {
        self.turn.output_capacity = output_capacity;
        self.broker().check_revocations();
        // This closes connections of the largest user while smaller users need what they hold.
        self.broker().displace();
        self.advance_class_change();
        self.broker().notify_clients();
    }

    /// Until this time, the revocations in the routes count as complete. Before the first call and from that
    /// time on, the shard accepts no token (P13).
    pub const fn set_metadata_current_until(&mut self, until: Time) {
        self.clients.set_metadata_current_until(until);
    }

    /// Evicts expired messages, and checks the partitions that wait for something. Called in each turn.
    pub fn tick(&mut self, now: Time) {
        self.partitions().run_timers(now);
        // A partition has waited for the rate limit of snapshots, and may now send its next chunk.
        if let Some(partition) = self.partitions.poll_catch_up(now) {
            self.feeds().wake_peers(partition);
        }
        // Slow publishes of other shards give up their reply slots, so that those shards can send further
        // ones.
        self.partitions().free_old_reply_slots(now);
        self.logs.expire(now);
    }

    /// Commits what can be committed, and does all that depends on it. Called once per turn, after all input
    /// was handled. `has_lease` must come from a clock that was read since then. What exceeds the work of a
    /// turn waits for the next one.
    pub fn commit_publishes(&mut self, has_lease: bool, now: Time) {
        self.turn.now = now;
        // No more publishes will join the last group of prefetches, so it is taken however small it is.
        let count_min = 1;
        self.subscriptions().prefetch_expected(count_min);
        let had_lease = std::mem::replace(&mut self.turn.has_lease, has_lease);
        self.turn.stats.add(Stat::LeasesLost, u64::from(had_lease && !has_lease));
        if has_lease != had_lease {
            debug!(shard = self.turn.setup.id.0, has_lease, "the lease for commits has changed");
        }
        // The messages of other nodes that the last turn has left come before new work, unless commits are
        // left too.
        if self.inbox.is_cut() && !self.unfinished.commits {
            self.handle_peer_input(now);
        }
        self.advance_publishers(now);
        self.unfinished.commits = self.commit_queued(has_lease, now) == Step::Unfinished;
        // Some subscriptions, requests of readers, broadcasts and pages had to wait for the commits of this
        // turn.
        self.subscriptions().after_commits();
        self.feeds().remove_ended_nodes();
        self.partitions().announce_commits();
        // Other nodes and the store get the appends and the commits of this turn together.
        self.unfinished.deliveries = self.peer_output().send(now);
        self.partitions().end_turn(now);
        self.free_logs();
        if cfg!(debug_assertions)
            && self.turn.is_check_due(self.logs.len() + self.turn.stats.load(Stat::Connections) as usize)
        {
            self.check();
        }
    }

    /// Runs the components that work without input from a socket, and then the publish queue. This comes
    /// before the commits, so that what they publish can be committed in the same turn.
    fn advance_publishers(&mut self, now: Time) {
        self.internal().receive(now);
        self.services().advance(now);
        self.mqtt().advance();
        self.clients().send_logins();
        self.queries().advance(now);
        self.internal().send(now);
        self.api().advance(now);
        self.api.send_results(&mut self.outbox);
        self.partitions().reroute(now).into_iter().for_each(|reply| self.clients().handle_reply(reply));
        // The publish queue has the expensive publishes, which are served round-robin by user. It gets as
        // much work as one connection, and returns only refusals.
        let work_max = self.turn.end_of_share();
        while let Some(reply) = self.partitions().poll_publish_queue(work_max, now) {
            self.clients().handle_reply(reply);
        }
    }

    /// Evicts idle topic logs, and frees the memory of removed ones as far as the work of this turn allows.
    fn free_logs(&mut self) {
        self.logs.evict_idle();
        // The limit is checked afterwards, so that at least one log is freed even if each turn is full.
        while let Some(bytes) = self.logs.free_removed() {
            self.turn.work += work::of_freed(bytes);
            if self.turn.is_work_done() {
                break;
            }
        }
    }

    /// Appends, commits and acknowledges in all queued partitions. One that reaches the limit of work stays
    /// first in the queue. Returns `Unfinished` if the next turn has to go on at once. Without `has_lease`, a
    /// leader decides no new commit.
    fn commit_queued(&mut self, has_lease: bool, now: Time) -> Step {
        let mut step = Step::Finished;
        // A leader that waits for its replicas is queued again, so the queue may never become empty.
        for _ in 0..self.partitions().queued_count() {
            if self.turn.is_work_done() {
                return Step::Unfinished;
            }
            // It is `None` if a change of the classes has removed the first queued partition.
            let Some(partition) = self.partitions().next_queued() else { continue };
            if self.append_waiting(partition, has_lease, now) == Step::Unfinished
                || self.commit_partition(partition, has_lease, now) == Step::Unfinished
            {
                return Step::Unfinished;
            }
            while let Some(reply) = self.partitions().poll_acknowledged(partition, now) {
                self.clients().handle_reply(reply);
            }
            // This takes the partition off the front of the queue, sets its timer, and queues its proposal
            // and its write. Further commits are due if a wait for a joining replica has just ended.
            if self.partitions().end_commits(partition, now) == FurtherCommits::Due {
                step = Step::Unfinished;
            }
            // This wakes the subscriptions and the other nodes that have waited for these commits.
            self.feeds().handle_commits(partition);
        }
        step
    }

    /// Appends the waiting publishes of a partition if this node leads it, and refuses those that have waited
    /// too long for a leader. Returns `Unfinished` if the work of the turn is used up. After `Finished`,
    /// publishes may still wait, or have to be forwarded.
    fn append_waiting(&mut self, partition: PartitionId, has_lease: bool, now: Time) -> Step {
        // A new generation or a snapshot changes the sequence numbers that the publishes are compared with.
        while self.partitions().has_unapplied_changes(partition) {
            self.commit_next(partition, has_lease);
            if self.turn.is_work_done() {
                return Step::Unfinished;
            }
        }
        loop {
            match self.partitions().advance(partition, now) {
                Advance::Idle => return Step::Finished,
                // It is committed at once if possible, while the message and its topic log are in the
                // processor's cache.
                Advance::Appended => _ = self.commit_next(partition, has_lease),
                Advance::Refused(Some(reply)) => self.clients().handle_reply(reply),
                Advance::Refused(None) => {}
                Advance::Waits { leads } => {
                    // A commit makes space in the tail, so the publish is tried again after each one.
                    let has_committed = leads && self.commit_next(partition, has_lease);
                    if !has_committed {
                        // Without a leader the wait may take seconds, and must not block the publishes of
                        // other shards to healthy partitions.
                        self.partitions().free_reply_slots_if_leaderless(partition);
                        return Step::Finished;
                    }
                }
            }
            // An append can be expensive without a commit too, because a conditional publish searches the
            // tail.
            if self.turn.is_work_done() {
                return Step::Unfinished;
            }
        }
    }

    /// Applies all that is committed in a partition, as far as the work of this turn allows.
    fn commit_partition(&mut self, partition: PartitionId, has_lease: bool, now: Time) -> Step {
        // The partition is not open yet when the first message of another node arrives for it.
        let Some(applied_before) = self.partitions().applied(partition) else { return Step::Finished };
        let mut step = Step::Finished;
        while self.commit_next(partition, has_lease) {
            if self.turn.is_work_done() {
                step = Step::Unfinished;
                break;
            }
        }
        self.partitions().trace_replica(partition, TraceEvent::CommitKnown, applied_before, now);
        step
    }

    /// Applies the next committed change to the topic logs, the last values and deduplication. Returns
    /// whether there was one. Without `has_lease`, only what is already known to be committed is applied.
    fn commit_next(&mut self, partition: PartitionId, has_lease: bool) -> bool {
        let Some(committed) = self.partitions().poll_commit(partition, has_lease) else { return false };
        match committed {
            Committed::Entry(offset, entry) => {
                // Only a message from a snapshot names its predecessor. This one follows the end offset of
                // its topic.
                let prev = None;
                self.subscriptions().add_committed(partition, offset, prev, &entry);
                self.outbox.entries().release(entry);
            }
            Committed::Reset(generation) => {
                self.subscriptions().begin_generation(partition, Position { generation, offset: Offset(0) })
            }
            Committed::Restored(generation, chunk) => {
                // The messages stay on the disk, so the topic logs begin after them.
                self.subscriptions().begin_generation(partition, Position { generation, offset: chunk.to });
                self.subscriptions().add_chunk(partition, &chunk);
            }
            // A new generation begins that keeps the messages up to `start`.
            Committed::Relabelled(start) => self.subscriptions().relabel(partition, start),
            Committed::Snapshot(chunk) => self.subscriptions().add_chunk(partition, &chunk),
        }
        true
    }

    /// Whether this turn has done so much work that further input has to wait for the next one.
    #[must_use]
    pub fn is_turn_full(&self) -> bool {
        // Messages of other nodes and commits that are left from the last turn come before new input.
        self.inbox.is_cut() || self.unfinished.commits || self.turn.is_work_done()
    }

    /// Work done for clients in this turn, in units of about 20 ns.
    #[must_use]
    pub fn turn_work(&self) -> u64 {
        self.turn.work
    }

    /// Counts that the event loop has copied bytes of input.
    pub const fn add_input_work(&mut self, bytes: usize) {
        self.turn.work += work::of_bytes(bytes);
    }

    /// Counts what a transport has done in this turn: TLS records and WebSocket frames, and a TLS handshake.
    pub fn add_transport_work(&mut self, pieces: u32, handshake: bool) {
        self.turn.work += u64::from(pieces) * work::PIECE + u64::from(handshake) * work::HANDSHAKE;
    }

    /// When the next turn has to run even without an event.
    pub fn wake(&self) -> Wake {
        // All fields are named, so that a new component can't be left out.
        let Self {
            turn,
            logs,
            outbox,
            inbox,
            partitions,
            feeds,
            clients,
            subscriptions,
            services,
            internal,
            api,
            queries,
            unfinished,
            // It only records what the others do.
            trace: _,
            // The others work only when the state of a client changes, or when the timer of its connection
            // expires.
            driver: _,
            protocols: Protocols { mqtt, .. },
        } = self;
        Wake::earliest([
            unfinished.wake(),
            Wake::now_if(inbox.is_cut()),
            outbox.wake(),
            logs.wake(),
            partitions.wake(turn.now),
            feeds.wake(partitions),
            clients.wake(turn),
            subscriptions.wake(turn),
            services.wake(turn),
            services.wake_for_backlog_scan(logs, subscriptions, turn),
            mqtt.wake(partitions.has_displaced(), turn),
            internal.wake(clients, services, &turn.config),
            api.wake(),
            queries.wake(subscriptions),
        ])
    }

    /// When the next client that waits for admission can be admitted.
    #[must_use]
    pub fn next_admission(&self) -> Option<Time> {
        self.clients.next_admission(&self.turn)
    }

    /// Whether publishes wait for a lease.
    #[must_use]
    pub fn awaits_lease(&self) -> bool {
        !self.turn.has_lease && self.partitions.has_uncommitted()
    }

    /// Whether requests wait for other nodes: for the partition state, for its leader, or for the owner of a
    /// session. The back end that checks logins counts as such a node. For tests.
    #[must_use]
    pub fn awaits_peers(&self) -> bool {
        self.partitions.awaits_peers(&self.logs)
            || self.feeds.awaits_peers(&self.logs)
            || self.protocols.mqtt.has_setup()
            || self.clients.has_waiting_logins()
    }

    /// Statistics, shared with the event loop. Those of the topic logs are updated by
    /// [`Shard::refresh_stats`].
    pub fn stats(&mut self) -> &mut Stats {
        &mut self.turn.stats
    }

    /// Updates the statistics of the topic logs. Doing so for each message would cost as much as finding its
    /// topic.
    pub fn refresh_stats(&mut self) -> &mut Stats {
        self.clients.refresh_stats(&mut self.turn);
        self.partitions.refresh_stats(&mut self.turn);
        self.logs.refresh_stats(&mut self.turn.stats);
        let (_, loan_bytes) = self.users_and_loan_bytes();
        self.turn.stats.refresh([(Stat::LoanBytes, loan_bytes as u64)]);
        self.services.refresh_stats(&self.logs, &mut self.turn.stats);
        &mut self.turn.stats
    }

    #[must_use]
    pub fn config(&self) -> &ShardConfig {
        &self.turn.config
    }

    #[must_use]
    pub fn id(&self) -> ShardId {
        self.turn.setup.id
    }

    /// The number of threads that the shard can exchange commands with, see [`ShardSetup::threads`].
    #[must_use]
    pub fn threads(&self) -> usize {
        self.turn.setup.threads()
    }

    /// The replicas of the partitions of this home shard. For checks.
    pub fn replicas(&self) -> impl Iterator<Item = (PartitionId, &Replication)> {
        self.partitions.replicas()
    }

    /// Producers and sequence numbers of the messages of a replica that were committed after `after`, with
    /// their offsets. For checks.
    #[must_use]
    pub fn committed_after(&self, partition: PartitionId, after: Offset) -> Vec<(ProducerId, u64, Offset)> {
        self.partitions.committed_after(partition, after)
    }

    /// The topics of the last values of a partition, each with whether the value has a time to live. For
    /// checks.
    pub fn values(&self, partition: PartitionId) -> impl Iterator<Item = (&str, bool)> {
        let values = self.logs.values.in_partition(partition, "");
        values.map(|value| (value.topic(), value.expires_at().is_some()))
    }

    /// The memory that this shard has charged to its budgets, and the sum of these budgets.
    #[must_use]
    pub fn memory(&self) -> Memory {
        let config = &self.turn.config;
        let StoredBytes { messages, topics, values, sessions } = self.logs.budgets;
        let stored = self.logs.message_bytes() + self.logs.values.bytes() + self.partitions.dedup_bytes();
        Memory {
            charged: self.clients.ledger.bytes()
                + self.logs.topic_bytes()
                + self.logs.unbudgeted_bytes()
                + self.services.backlog_scan_bytes()
                + stored,
            in_transit: self.partitions.publish_bytes()
                + self.partitions.read_chunk_bytes()
                + self.subscriptions.page_bytes()
                + self.services.waiting_bytes(),
            unsynced: self.partitions.unsynced_bytes() + self.partitions.sent_chunk_bytes(),
            budget: config.users_bytes_max
                + self.users_and_loan_bytes().1
                + 2 * topics
                + messages
                + values
                + (sessions + sessions / 8)
                + 2 * config.dedup_bytes_max,
        }
    }

    /// What the shard needs of the budgets that it shares with the others.
    #[must_use]
    pub fn stored_bytes(&self) -> StoredBytes {
        self.logs.needed()
    }

    /// What its clients use of `users_bytes_max`, and what the children of a split have reserved there.
    #[must_use]
    pub fn users_and_loan_bytes(&self) -> (usize, usize) {
        (self.clients.ledger.bytes(), self.logs.loan_bytes() + self.partitions.key_loan_bytes())
    }

    /// Sets how much the children on this shard may reserve, beyond which their plan is dropped (G10).
    pub const fn set_loan_bytes_max(&mut self, bytes_max: usize) {
        self.logs.set_loan_bytes_max(bytes_max);
    }

    /// Replaces its equal parts of those budgets. A limit must not be lowered below what is used.
    /// What it could still borrow matters for its metrics, and for the end of a temporary limit.
    pub fn set_stored_bytes_max(&mut self, limits: StoredBytes, borrowable: StoredBytes) {
        self.logs.set_budgets(limits, borrowable);
    }

    /// Bytes allocated for the messages of the topic logs.
    #[must_use]
    pub fn message_bytes(&self) -> usize {
        self.logs.message_bytes()
    }

    /// Number of topic logs.
    #[must_use]
    pub fn topics(&self) -> usize {
        self.logs.len()
    }

    /// Frees memory after the last socket was closed. Components only shrink their containers and drop caches
    /// for this. They never drop an entry, because the internal client and the clients of the HTTP API go on.
    pub fn release_memory(&mut self) {
        debug_assert!(self.turn.stats.load(Stat::Connections) <= self.api.clients() as u64);
        self.outbox.release_memory();
        self.partitions.release_memory();
        self.clients.release_memory();
        self.driver.release_memory();
        self.protocols.release_memory();
        if cfg!(debug_assertions) {
            self.clients.check_wake_ups(&self.outbox);
        }
    }

    /// Checks the invariants of all components, which takes time in proportion to the size of the shard. With
    /// debug assertions, [`Shard::commit_publishes`] calls it from time to time.
    ///
    /// # Panics
    /// If an invariant is violated.
    pub fn check(&self) {
        self.logs.invariants();
        self.outbox.invariants();
        self.partitions.invariants();
        self.feeds.invariants(&self.logs, &self.turn);
        self.clients.invariants(&self.turn);
        self.clients.check_wake_ups(&self.outbox);
        self.subscriptions.invariants(&self.clients, &self.logs, &self.turn);
        self.services.invariants(&self.clients, self.internal.publishes());
        self.protocols.invariants(self.clients.ids().filter(|id| id.has_socket()).map(|id| id.slot));
        self.driver.invariants(|slot| self.protocols.has(slot));
        self.internal.invariants(&self.clients);
        self.api.invariants(&self.clients);
        self.queries.invariants();
    }

    // Each of the following methods lends a component its state, together with that of the components which
    // it may use.

    #[inline]
    fn partitions(&mut self) -> Partitions<'_> {
        let Self { partitions: state, turn, trace, logs, outbox, .. } = self;
        Partitions { state, turn, trace, logs, outbox }
    }

    #[inline]
    fn feeds(&mut self) -> Feeds<'_> {
        let Self { feeds: state, turn, logs, outbox, partitions, .. } = self;
        Feeds { state, turn, logs, outbox, partitions }
    }

    fn peer_output(&mut self) -> PeerOutput<'_> {
        let Self { turn, trace, logs, outbox, partitions, feeds, .. } = self;
        PeerOutput { turn, trace, logs, outbox, partitions, feeds }
    }

    #[inline]
    fn clients(&mut self) -> Clients<'_> {
        Clients { state: &mut self.clients, turn: &mut self.turn, outbox: &mut self.outbox }
    }

    #[inline]
    fn subscriptions(&mut self) -> Subscriptions<'_> {
        let Self {
            subscriptions: state,
            services: observer,
            turn,
            trace,
            logs,
            outbox,
            partitions,
            feeds,
            clients,
            ..
        } = self;
        Subscriptions { state, observer, turn, trace, logs, outbox, partitions, feeds, clients }
    }

    fn services(&mut self) -> Services<'_> {
        services!(self)
    }

    fn broker(&mut self) -> Broker<'_> {
        Broker::new(self.services())
    }

    #[inline]
    fn native(&mut self) -> Native<'_> {
        Native { broker: Broker::new(services!(self)), state: &mut self.protocols.native }
    }

    fn sse(&mut self) -> Sse<'_> {
        Sse { broker: Broker::new(services!(self)), state: &mut self.protocols.sse }
    }

    fn mqtt(&mut self) -> Mqtt<'_> {
        Mqtt { broker: Broker::new(services!(self)), state: &mut self.protocols.mqtt }
    }

    fn internal(&mut self) -> Internal<'_> {
        Internal { services: services!(self), state: &mut self.internal }
    }

    fn api(&mut self) -> Api<'_> {
        Api { broker: Broker::new(services!(self)), state: &mut self.api }
    }

    fn queries(&mut self) -> Queries<'_> {
        Queries { shard: services!(self), state: &mut self.queries, list_session }
    }
}
