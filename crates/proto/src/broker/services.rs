//! [`Services`]: the features that a shard builds on ordinary topics: consumer groups, MQTT sessions, presence, connection events, and the readiness probe.
//!
//! They reach other nodes by publishing and subscribing through the internal client. So they get the order, replication and failover
//! of partitions, and need no messages of their own between nodes.

pub(crate) mod client_ids;
mod connection_events;
pub(crate) mod groups;
mod orphans;
mod presence;
mod probe;
pub(crate) mod sessions;
pub(crate) mod topics;

pub use groups::{move_progress, progress_topics};
pub(crate) use presence::is_without_presence;
pub use probe::PROBE_MAX;

use crate::broker::base::Turn;
use crate::broker::base::routes::Routes;
use crate::broker::base::wake::Wake;
use crate::broker::clients::{Client, Clients, ClientsState};
use crate::broker::feed::FeedsState;
use crate::broker::log::Logs;
use crate::broker::log::topic_log::TopicLog;
use crate::broker::mail::Outbox;
use crate::broker::partition::{Partitions, PartitionsState};
use crate::broker::subscription::{Observer, Subscriptions, SubscriptionsState};
use crate::broker::trace::Trace;
use crate::ids::ConnectionId;
use crate::time::Time;
use client_ids::ClientIds;
use connection_events::ConnectionEvents;
use groups::Groups;
use multibeam_wire::{Position, SubscriptionId};
use presence::Presence;
use probe::Probe;
use sessions::Sessions;
use topics::{Lane, Sender, ServiceTopics, Task, Watched, Watcher};

/// The state that [`Services`] works on.
#[derive(Debug, Default)]
pub(crate) struct ServicesState {
    topics: ServiceTopics,
    groups: Groups,
    presence: Presence,
    pub(crate) sessions: Sessions,
    pub(crate) client_ids: ClientIds,
    connection_events: ConnectionEvents,
    probe: Option<Probe>,
}

/// The services of a shard, with the owners that they use.
pub(crate) struct Services<'a> {
    pub(crate) state: &'a mut ServicesState,
    pub(crate) turn: &'a mut Turn,
    pub(crate) trace: &'a mut Trace,
    pub(crate) logs: &'a mut Logs,
    pub(crate) outbox: &'a mut Outbox,
    pub(crate) partitions: &'a mut PartitionsState,
    pub(crate) feeds: &'a mut FeedsState,
    pub(crate) clients: &'a mut ClientsState,
    pub(crate) subscriptions: &'a mut SubscriptionsState,
}

impl ServicesState {
    pub(crate) const fn topics(&mut self) -> &mut ServiceTopics {
        &mut self.topics
    }

    /// Memory of the connection events that wait to be stored.
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.connection_events.waiting_bytes()
    }

    pub(crate) fn wake(&self, turn: &Turn) -> Wake {
        // All fields are named, so that a new service can't be left out.
        let Self { topics, groups, presence, sessions, client_ids, connection_events, probe } = self;
        // Without capacity these wait for a result of the internal client, which causes a turn.
        let needing_capacity =
            if topics.has_capacity() { presence.wake().min(connection_events.wake()) } else { Wake::Idle };
        Wake::earliest([
            topics.wake(),
            groups.wake(),
            sessions.wake(turn),
            client_ids.wake(topics),
            needing_capacity,
            Wake::at(probe.as_ref().map(Probe::deadline)),
        ])
    }

    /// The number of tasks that wait for the internal client.
    pub(crate) fn queued(&self, lane: Lane) -> usize {
        self.topics.queued(lane)
    }

    /// The routes of the shard are about to be replaced by these.
    pub(crate) fn handle_routes(&mut self, turn: &mut Turn, routes: &Routes, now: Time) {
        if routes.members != turn.routes().members {
            self.reassign_groups(now);
            self.connection_events.handle_members(turn, routes);
        }
        if routes.epoch != turn.routes().epoch {
            self.presence.handle_routes(turn.routes(), routes, now);
            self.sessions.handle_routes(turn.routes(), routes, now);
        }
    }

    /// `in_progress` are the publishes that the internal client has begun.
    pub(crate) fn invariants<'a>(
        &'a self,
        clients: &ClientsState,
        in_progress: impl Iterator<Item = &'a Task>,
    ) {
        self.topics.invariants(in_progress);
        self.presence.invariants();
        self.client_ids.invariants();
        self.groups.invariants(clients);
    }
}

impl Observer for ServicesState {
    fn handle_presence(
        &mut self,
        turn: &mut Turn,
        log: &TopicLog,
        (connection, client): (ConnectionId, &Client),
        id: SubscriptionId,
        is_subscribed: bool,
    ) -> (usize, usize) {
        self.presence.handle_subscription(turn, log, connection, client, id, is_subscribed)
    }

    fn handle_member_left(
        &mut self,
        turn: &Turn,
        (connection, client): (ConnectionId, &mut Client),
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

    /// Takes the steps that are due.
    pub(crate) fn advance(&mut self, now: Time) {
        self.advance_groups(now);
        self.handle_results(now);
        let ServicesState { topics, presence, sessions, client_ids, connection_events, .. } = self.state;
        sessions.advance(&self.logs.values, topics, self.turn, now);
        client_ids.advance(topics, self.turn, now);
        presence.handle_results(topics, now);
        connection_events.handle_results(topics);
        // They take one step each, so that none of them gets all the capacity.
        let work_max = self.turn.end_of_share();
        while topics.has_capacity()
            && presence.step(topics, self.turn, now)
                | presence.clean(&self.logs.values, topics, self.turn, now)
                | connection_events.step(topics, self.turn)
            && self.turn.work < work_max
        {}
    }

    /// Passes the result of each send to its sender.
    fn handle_results(&mut self, now: Time) {
        let ServicesState { topics, sessions, client_ids, .. } = self.state;
        while let Some((sender, result)) = topics.poll_result() {
            let code = result.map_err(|refusal| refusal.code);
            match sender {
                Sender::Session(id) => sessions.handle_result(id, result, client_ids, self.turn, now),
                Sender::Eviction(by) => sessions.handle_eviction_sent(by, code.is_ok(), now),
                Sender::Member(connection) => sessions.handle_group_begun(connection, code),
                Sender::Announcements => client_ids.handle_sent(code, now),
                Sender::Check(check) => client_ids.handle_checked(check, code, self.turn),
            }
        }
    }

    /// A client has been admitted, or is about to be removed.
    pub(crate) fn note_connection(&mut self, id: ConnectionId, is_open: bool) {
        let client = &self.clients[id.slot];
        if self.turn.config.connection_events && id.has_socket() && client.was_connected() {
            self.state.connection_events.handle_client(self.turn, id, client, is_open);
        }
    }

    /// Passes on what the internal client has received for a watch, and the position that the watch has reached with it.
    pub(crate) fn notify_watch(
        &mut self,
        id: SubscriptionId,
        watched: Option<Watched<'_>>,
        reached: Option<Position>,
        now: Time,
    ) {
        let Some(watcher) = self.state.topics.watcher(id) else { return };
        let is_current = reached.is_some_and(|position| self.state.topics.advance(id, position));
        for watched in watched.into_iter().chain(is_current.then_some(Watched::Current)) {
            match &watcher {
                Watcher::Members(group) => self.handle_member_record(group, watched, now),
                Watcher::Progress(group, partition) => {
                    self.state.groups.handle_progress(group, *partition, watched, now)
                }
                Watcher::Partitions(group) => self.handle_known_partition(group, watched, now),
                Watcher::Session(session) => self.state.sessions.handle_read(*session, watched),
                Watcher::Evictions => self.state.sessions.handle_eviction(watched),
                Watcher::Announcements => self.state.client_ids.handle_watched(watched, self.turn),
                Watcher::Probe
                    if reached.is_some() && matches!(watched, Watched::Skipped | Watched::Lost) =>
                {
                    if let Some(probe) = &mut self.state.probe {
                        probe.handle_gap(id);
                    }
                }
                Watcher::Probe => {
                    if let Some(probe) = &mut self.state.probe {
                        probe.handle_watched(id, watched, &mut self.state.topics);
                    }
                }
            }
        }
    }
}
