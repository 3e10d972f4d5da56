//! [`Services`]: the features that a shard builds on ordinary topics: consumer groups, presence, connection
//! events, the readiness probe, and the backlog scan.
//!
//! They reach other nodes by publishing and subscribing through the internal client. So they get the order,
//! replication and failover of partitions, and need no messages of their own between nodes. A protocol can
//! build such a service too, as MQTT does for its sessions: it gets a [`ServiceContext`].

pub(crate) mod lost_values;
pub mod orphans;
pub mod topics;

use crate::backlog_scan::{BacklogScan, SessionCursors, UnprotectedBacklogs};
use crate::clients::ledger::Ledger;
use crate::clients::{Client, Clients, ClientsState};
use crate::collections::fair_queue::UserKey;
use crate::commands::Outbox;
use crate::connection_events::ConnectionEvents;
use crate::feed::FeedsState;
use crate::groups::{EndedGroups, Groups};
use crate::log::Logs;
use crate::log::topic_log::TopicLog;
use crate::log::values::Values;
use crate::partition::{Partitions, PartitionsState};
use crate::presence::{Presence, Summaries};
use crate::probe::Probe;
use crate::records::Payer;
use crate::stats::{Stat, Stats};
use crate::subscription::{Observer, OwnReader, Subscriptions, SubscriptionsState};
use crate::trace::Trace;
use crate::turn::Turn;
use crate::turn::wake::Wake;
use multibeam_model::class::PartitionId;
use multibeam_model::ids::ClientSlot;
use multibeam_model::routes::Routes;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::{Position, SubscriptionId};
use topics::{Mailbox, Priority, ServiceTopics, Task};

/// The state that [`Services`] works on.
#[derive(Debug)]
pub struct ServicesState {
    pub(crate) topics: ServiceTopics,
    pub(crate) groups: Groups,
    ended_groups: EndedGroups,
    pub(crate) backlog_scan: BacklogScan,
    presence: Presence,
    summaries: Summaries,
    connection_events: ConnectionEvents,
    pub(crate) probe: Option<Probe>,
    pub(crate) probe_mailbox: Mailbox,
}

/// What a service needs to take its steps.
pub struct ServiceContext<'a> {
    pub topics: &'a mut ServiceTopics,
    /// The last values of the partitions whose home is this shard.
    pub(crate) values: &'a Values,
    pub users: Users<'a>,
    pub turn: &'a mut Turn,
}

/// Finds the users of clients.
pub struct Users<'a> {
    pub(crate) ledger: &'a Ledger,
}

impl Users<'_> {
    pub fn key_of(&self, client: ClientSlot) -> UserKey {
        self.ledger.user_key(client)
    }
}

/// The services of a shard, with the owners that they use.
pub struct Services<'a> {
    pub state: &'a mut ServicesState,
    pub turn: &'a mut Turn,
    pub trace: &'a mut Trace,
    pub logs: &'a mut Logs,
    pub outbox: &'a mut Outbox,
    pub partitions: &'a mut PartitionsState,
    pub feeds: &'a mut FeedsState,
    pub clients: &'a mut ClientsState,
    pub subscriptions: &'a mut SubscriptionsState,
}

impl ServicesState {
    pub fn new(session_cursors: SessionCursors) -> Self {
        let mut topics = ServiceTopics::default();
        Self {
            groups: Groups::new(&mut topics),
            ended_groups: EndedGroups::new(&mut topics),
            backlog_scan: BacklogScan::new(session_cursors),
            presence: Presence::default(),
            summaries: Summaries::new(&mut topics),
            connection_events: ConnectionEvents::default(),
            probe: None,
            probe_mailbox: topics.open_mailbox(Priority::Probes),
            topics,
        }
    }

    pub const fn topics_mut(&mut self) -> &mut ServiceTopics {
        &mut self.topics
    }

    /// Memory of the connection events that wait to be stored.
    pub fn waiting_bytes(&self) -> usize {
        self.connection_events.waiting_bytes()
    }

    pub fn wake(&self, turn: &Turn) -> Wake {
        // All fields are named, so that a new service can't be left out.
        let Self {
            topics,
            groups,
            ended_groups,
            presence,
            summaries,
            connection_events,
            probe,
            probe_mailbox: _,
            // It depends on other owners, see `wake_for_backlog_scan`.
            backlog_scan: _,
        } = self;
        // Without capacity these wait for a result of the internal client, which causes a turn.
        let needing_capacity =
            if topics.has_capacity() { presence.wake().min(connection_events.wake()) } else { Wake::Idle };
        Wake::earliest([
            topics.wake(),
            groups.wake(turn),
            ended_groups.wake(),
            summaries.wake(),
            needing_capacity,
            Wake::at(probe.as_ref().map(Probe::deadline)),
        ])
    }

    pub fn wake_for_backlog_scan(
        &self,
        logs: &Logs,
        subscriptions: &SubscriptionsState,
        turn: &Turn,
    ) -> Wake {
        self.backlog_scan.wake(logs, subscriptions.has_own_page(OwnReader::BacklogScan), turn)
    }

    /// The backlogs that a backlog scan has not protected, since the start.
    pub(crate) const fn backlogs_refused(&self) -> u64 {
        self.backlog_scan.refused()
    }

    pub const fn poll_unprotected(&mut self) -> Option<UnprotectedBacklogs> {
        self.backlog_scan.poll_report()
    }

    pub const fn backlog_scan_bytes(&self) -> usize {
        self.backlog_scan.bytes()
    }

    /// The number of tasks that wait for the internal client.
    pub(crate) fn queued(&self, priority: Priority) -> usize {
        self.topics.queued(priority)
    }

    /// The routes of the shard are about to be replaced by these.
    ///
    /// A change of the members makes the groups assign their lanes again, and may cause an event for a node
    /// that has gone. Any new epoch lets presence and groups check whether their stored values are still
    /// there.
    pub fn handle_routes(&mut self, turn: &mut Turn, routes: &Routes, now: Time) {
        if routes.members != turn.routes().members {
            self.reassign_groups(now);
            self.connection_events.handle_members(turn, routes);
        }
        if routes.epoch != turn.routes().epoch {
            self.presence.handle_routes(turn.routes(), routes, now);
            self.groups.handle_routes(turn.routes(), routes, now);
        }
    }

    /// `in_progress` are the publishes that the internal client has begun.
    pub fn invariants<'a>(&'a self, clients: &ClientsState, in_progress: impl Iterator<Item = &'a Task>) {
        self.topics.invariants(in_progress);
        self.presence.invariants();
        self.summaries.invariants();
        self.connection_events.invariants();
        self.groups.invariants(clients);
        self.ended_groups.invariants();
    }

    pub fn refresh_stats(&self, logs: &Logs, stats: &mut Stats) {
        stats.refresh([
            (Stat::Groups, self.groups() as u64),
            (Stat::BacklogsUnprotected, logs.evictions().marks + self.backlogs_refused()),
        ]);
    }
}

impl Observer for ServicesState {
    /// A subscription to `log` begins or ends, which may change the presence of its user. Returns the bytes
    /// that have to be released and those that have to be charged for it.
    fn handle_presence(
        &mut self,
        turn: &mut Turn,
        log: &TopicLog,
        connection: ConnectionId,
        client: &Client,
        id: SubscriptionId,
        is_subscribed: bool,
    ) -> (usize, usize) {
        self.presence.handle_subscription(turn, log, connection, client, id, is_subscribed)
    }

    /// Returns the position at which the new group of a member has begun in a partition. That is `head`, the
    /// present end, for its first lane there.
    fn handle_new_lane(
        &mut self,
        client: ClientSlot,
        id: SubscriptionId,
        partition: PartitionId,
        head: Position,
    ) -> Position {
        self.groups.beginning(client, id, partition, head)
    }

    fn is_member(&self, client: ClientSlot, id: SubscriptionId) -> bool {
        Self::is_member(self, client, id)
    }

    /// Ends the membership `id` of a client in its group, or all of its memberships if that is `None`.
    fn handle_member_left(
        &mut self,
        turn: &Turn,
        connection: ConnectionId,
        client: &mut Client,
        id: Option<SubscriptionId>,
    ) {
        self.groups.leave(connection, client, id, turn.now);
    }
}

impl Services<'_> {
    pub(crate) const fn reborrow(&mut self) -> Services<'_> {
        let Self { state, turn, trace, logs, outbox, partitions, feeds, clients, subscriptions } = self;
        Services { state, turn, trace, logs, outbox, partitions, feeds, clients, subscriptions }
    }

    #[inline]
    pub(crate) fn partitions(&mut self) -> Partitions<'_> {
        Partitions {
            state: self.partitions,
            turn: self.turn,
            trace: self.trace,
            logs: self.logs,
            outbox: self.outbox,
        }
    }

    #[inline]
    pub(crate) fn clients(&mut self) -> Clients<'_> {
        Clients { state: self.clients, turn: self.turn, outbox: self.outbox }
    }

    #[inline]
    pub(crate) fn subscriptions(&mut self) -> Subscriptions<'_> {
        let Self {
            state: observer,
            turn,
            trace,
            logs,
            outbox,
            partitions,
            feeds,
            clients,
            subscriptions: state,
        } = self;
        Subscriptions { state, observer: *observer, turn, trace, logs, outbox, partitions, feeds, clients }
    }

    pub(crate) fn context(&mut self) -> ServiceContext<'_> {
        ServiceContext {
            topics: &mut self.state.topics,
            values: &self.logs.values,
            users: Users { ledger: &self.clients.ledger },
            turn: self.turn,
        }
    }

    /// The user of a client, for the owned values that are stored for it.
    pub(crate) fn payer(&self, id: ConnectionId) -> Payer {
        Payer { user: self.clients[id.slot].user_id(), queue: self.clients.ledger.user_key(id.slot) }
    }

    /// Takes the steps that are due.
    pub fn advance(&mut self, now: Time) {
        self.advance_probe();
        self.advance_groups(now);
        self.advance_backlog_scan();
        let ServicesState { topics, presence, summaries, connection_events, ended_groups, .. } = self.state;
        ended_groups.advance(&mut self.logs.values, topics, self.turn);
        summaries.advance(&mut self.logs.values, topics, self.turn);
        presence.handle_results(topics, now);
        connection_events.handle_results(topics, self.turn);
        // They take one step each in every round, so that none of them gets all the capacity.
        let work_max = self.turn.end_of_share();
        while topics.has_capacity() {
            let has_published = presence.step(topics, self.turn, now);
            // This looks at one stored value, and deletes it if its node has left the cluster.
            let has_scanned = presence.clean(&self.logs.values, summaries, topics, self.turn, now);
            let has_sent_event = connection_events.step(topics, self.turn);
            if !(has_published || has_scanned || has_sent_event) || self.turn.work >= work_max {
                break;
            }
        }
    }

    /// A client has been admitted, or is about to be removed.
    ///
    /// `is_open` is true in the first case. This queues a connection event if the settings ask for those.
    pub(crate) fn note_connection(&mut self, id: ConnectionId, is_open: bool) {
        let client = &self.clients[id.slot];
        // The internal client and those of the HTTP API are not connections. A client that was never admitted
        // has had no event for its connect.
        if self.turn.config.connection_events && id.has_socket() && client.was_connected() {
            self.state.connection_events.handle_client(self.turn, id, client, is_open);
        }
    }
}
