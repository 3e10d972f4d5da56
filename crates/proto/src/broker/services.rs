//! [`Services`]: the features that a shard builds on ordinary topics: consumer groups, presence, and the readiness probe.
//!
//! They reach other nodes by publishing and subscribing through the internal client. So they get the order, replication and failover
//! of partitions, and need no messages of their own between nodes.

mod groups;
mod presence;
mod probe;
pub(crate) mod topics;

pub use groups::progress_topics;
pub(crate) use presence::subscriber;
pub use probe::PROBE_MAX;

use crate::broker::base::Turn;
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
use groups::Groups;
use multibeam_wire::{Position, SubscriptionId};
use presence::Presence;
use probe::Probe;
use topics::{ServiceTopics, Watched, Watcher};

/// The state that [`Services`] works on.
#[derive(Debug, Default)]
pub(crate) struct ServicesState {
    topics: ServiceTopics,
    groups: Groups,
    presence: Presence,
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

    pub(crate) fn next_tick(&self) -> Option<Time> {
        [
            self.topics.next_retry(),
            self.groups.next_tick(),
            self.presence.next_tick(),
            self.probe.as_ref().map(Probe::deadline),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    pub(crate) fn invariants(&self, clients: &ClientsState) {
        self.groups.invariants(clients);
    }
}

impl Observer for ServicesState {
    fn handle_presence(
        &mut self,
        turn: &mut Turn,
        log: &TopicLog,
        client: (ConnectionId, &Client),
        id: SubscriptionId,
        has_joined: bool,
    ) {
        self.presence.handle_change(turn, log, client, id, has_joined);
    }

    fn handle_member_left(
        &mut self,
        turn: &Turn,
        client: (ConnectionId, &mut Client),
        id: Option<SubscriptionId>,
    ) {
        self.groups.leave(client, id, turn.now);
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

    /// Takes the steps of groups and presence that are due.
    pub(crate) fn advance(&mut self, now: Time) {
        self.advance_groups(now);
        self.state.presence.publish(&mut self.state.topics, self.turn, now);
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
                Watcher::Probe => self.state.probe.iter_mut().for_each(|probe| probe.handle_watched(watched)),
            }
        }
    }
}
