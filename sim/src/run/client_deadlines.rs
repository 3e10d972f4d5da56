//! The times that the guarantees publish, which production plans have to keep: a node that is cut off
//! redirects its clients, and they connect to a node that serves (P8); each publish is answered, and each
//! partition is available again after the faults (P12).

use crate::clients::Shared;
use crate::clients::workload::connector::host_of;
use crate::history::{Fact, Period};
use crate::monitors::cluster::{ClusterMonitor, ISOLATED_WITHIN_MS};
use crate::oracles::anomalies::SERVED_WITHIN_MS;
use crate::platform::{Phase, World};
use crate::run::Schedule;
use multibeam_client::{ConnectionError, State, Status};
use multibeam_model::class::PartitionId;
use multibeam_wire::GoAwayReason;
use std::rc::Rc;

/// From the isolation of a node to a client that knows of it: a slow thread, a slow network and short writes.
const REDIRECTED_WITHIN_MS: u64 = 1_000;

/// The time within which a client leaves a node that has vanished, unless it is publishing or receiving a
/// steady stream.
const IDLE_MOVED_WITHIN_MS: u64 = 25_000;
/// A publisher with longer pauses between its messages counts as idle.
const BUSY_PAUSE_MAX_MS: u64 = 1_000;

/// Last observed state of a client.
#[derive(Default)]
struct ClientState {
    state: State,
    server: String,
    session: Option<u64>,
    since_ms: u64,
    /// Since when it has not been connected to a node with a lease.
    unserved_ms: Option<u64>,
    moves: u64,
}

pub(crate) struct ClientDeadlines {
    world: Rc<World>,
    shared: Rc<Shared>,
    clients: Vec<ClientState>,
}

impl ClientDeadlines {
    pub(crate) fn new(shared: &Rc<Shared>) -> Self {
        let world = &shared.world;
        let clients = std::iter::repeat_with(ClientState::default)
            .take(shared.processes.clients.borrow().len())
            .collect();
        Self { world: Rc::clone(world), shared: Rc::clone(shared), clients }
    }

    /// Checks what holds at each moment and records state changes of clients.
    pub(crate) fn observe(&mut self, monitor: &mut ClusterMonitor, now_ms: u64) {
        for (observed, client) in self.clients.iter_mut().zip(&*self.shared.processes.clients.borrow()) {
            let Some(client) = client else {
                *observed = ClientState::default();
                continue;
            };
            let Status { state, server, session, .. } = client.status();
            let server = host_of(server.as_deref().unwrap_or_default());
            if (observed.state, observed.server.as_str(), observed.session) != (state, server, session) {
                if state == State::Stale {
                    monitor.count("client_redirected");
                }
                *observed =
                    ClientState { state, server: server.to_owned(), session, since_ms: now_ms, ..*observed };
            }
            let node = (0..self.world.plan.cluster.nodes).find(|node| self.world.name(*node) == server);
            let is_served = matches!(state, State::Connected | State::Stale)
                && node.is_some_and(|node| monitor.leased_since_ms(node).is_some());
            observed.unserved_ms = (!is_served).then(|| observed.unserved_ms.unwrap_or(now_ms));
            let moves = client.stats().redirects;
            for _ in observed.moves..moves {
                monitor.count("client_moved");
                if let Some(ConnectionError::Redirected { number, .. }) = client.status().last_error {
                    match GoAwayReason::from_number(number) {
                        Some(GoAwayReason::Drain) => monitor.count("client_moved_by_drain"),
                        Some(GoAwayReason::Balance) => monitor.count("client_moved_by_balance"),
                        _ => {}
                    }
                }
            }
            observed.moves = moves;
        }
    }

    /// Checks the deadlines.
    pub(crate) fn check(&self, monitor: &mut ClusterMonitor, schedule: &Schedule, now_ms: u64) {
        let lasted_ms = now_ms - schedule.changed_ms;
        monitor.check_silence(schedule.cut_off_node(), schedule.changed_ms, now_ms);
        if let Some(node) = schedule.cut_off_node()
            && self.world.nodes[node].is_up()
        {
            self.check_redirected(monitor, schedule, node, now_ms);
        }
        self.check_moved(monitor, schedule, now_ms);
        if schedule.is_quiet() && lasted_ms >= SERVED_WITHIN_MS {
            self.check_partitions(monitor, lasted_ms);
            self.check_answers(monitor, now_ms);
        }
    }

    fn check_partitions(&self, monitor: &ClusterMonitor, lasted_ms: u64) {
        let Some(metadata) = monitor.metadata() else { return };
        let is_unavailable =
            |fact| if let Fact::PartitionUnavailable { partition } = fact { Some(partition) } else { None };
        // A partition also has no leader for a moment while it is handed over, so only a long outage counts.
        let now_us = self.world.time_us();
        let is_long =
            |period: &Period| period.until_us >= now_us && now_us - period.from_us >= SERVED_WITHIN_MS * 1000;
        if let Some((partition, _)) =
            self.world.history.facts.find(is_unavailable).iter().find(|(_, period)| is_long(period))
        {
            let id = PartitionId::from_number(*partition);
            let record = metadata.records().get(&id);
            self.world.fail(
                "P12",
                format!("{lasted_ms} ms after the last fault, {id:?} is not available: {record:?}"),
            );
        }
    }

    fn check_redirected(&self, monitor: &mut ClusterMonitor, schedule: &Schedule, node: usize, now_ms: u64) {
        let lasted_ms = now_ms - schedule.changed_ms;
        if lasted_ms < ISOLATED_WITHIN_MS + REDIRECTED_WITHIN_MS {
            return;
        }
        monitor.count("client_redirected_in_time");
        let name = self.world.name(node);
        for (index, observed) in self.clients.iter().enumerate() {
            let is_served = observed.server == name && observed.state == State::Connected;
            // A connection from before a partition of the clients may be dead, which an idle client notices
            // only later.
            let is_alive = schedule.repaired_ms() <= observed.since_ms
                || now_ms - schedule.repaired_ms() > IDLE_MOVED_WITHIN_MS;
            if is_served
                && is_alive
                && now_ms - observed.since_ms >= REDIRECTED_WITHIN_MS
                && !self.has_just_restarted(node, observed.since_ms, now_ms)
            {
                let detail = format!(
                    "{name} has been cut off for {lasted_ms} ms and has not redirected client {index}"
                );
                self.world.fail("P8", detail);
            }
        }
    }

    /// Whether a connection leads to an earlier process of a node. After a power loss, an idle client needs
    /// time to notice that.
    fn has_just_restarted(&self, node: usize, connected_ms: u64, now_ms: u64) -> bool {
        let id = self.world.nodes[node].process().map(|process| process.node);
        let from_ms = connected_ms.max(now_ms.saturating_sub(IDLE_MOVED_WITHIN_MS));
        let is_its_end = |fact| matches!(fact, Fact::ProcessEnded { process } if Some(process.node) == id);
        self.world.history.facts.any(Period::since(from_ms * 1000), is_its_end)
    }

    /// A client leaves a node without a lease once another node serves and is reachable.
    fn check_moved(&self, monitor: &mut ClusterMonitor, schedule: &Schedule, now_ms: u64) {
        let workload = &self.world.plan.workload;
        let serving = |node: usize| {
            Some((monitor.leased_since_ms(node)?.max(schedule.reachable_since_ms(node)?), node))
        };
        let Some((serving_ms, node)) = (0..self.world.plan.cluster.nodes).filter_map(serving).min() else {
            return;
        };
        for (index, observed) in self.clients.iter().enumerate() {
            let Some(unserved_ms) = observed.unserved_ms else { continue };
            monitor.count("client_moved_in_time");
            let is_busy = workload.publishers.get(index).is_some_and(|it| it.pause_ms <= BUSY_PAUSE_MAX_MS)
                && self.world.phase.get() < Phase::Draining;
            // A client that has found no node for a while may be in its longest back-off.
            let within_ms =
                if is_busy && serving_ms <= unserved_ms { SERVED_WITHIN_MS } else { IDLE_MOVED_WITHIN_MS };
            let waited_ms = now_ms - serving_ms.max(unserved_ms);
            if waited_ms > within_ms {
                let ClientState { state, server, .. } = observed;
                let there = self.world.name(node);
                let error =
                    self.shared.processes.clients.borrow()[index].as_ref().map(|it| it.status().last_error);
                self.world.fail(
                    "P8",
                    format!(
                        "client {index} is {state:?} at {server:?} and not served, although {there} has \
                         served for {waited_ms} ms; its last error is {error:?}"
                    ),
                );
            }
        }
    }

    fn check_answers(&self, monitor: &mut ClusterMonitor, now_ms: u64) {
        for (index, observed) in self.clients.iter().enumerate() {
            let node =
                (0..self.world.plan.cluster.nodes).find(|node| self.world.name(*node) == observed.server);
            let long = |since_ms: u64| now_ms - since_ms >= SERVED_WITHIN_MS;
            let served = node.and_then(|node| monitor.leased_since_ms(node)).is_some_and(long);
            if observed.state != State::Connected || !long(observed.since_ms) || !served {
                continue;
            }
            monitor.count("client_answered_in_time");
            let waits = self
                .shared
                .progress
                .waits_since_us(index)
                .map(|(since_us, publish)| (since_us / 1000, publish));
            // After a burst, a client's own queue may take longer than that to drain.
            let advanced_ms =
                self.shared.progress.advanced_us.borrow().get(&index).map_or(0, |at_us| at_us / 1000);
            if let Some((since_ms, publish)) =
                waits.filter(|(since_ms, _)| now_ms - advanced_ms.max(*since_ms) >= SERVED_WITHIN_MS)
            {
                let waited_ms = now_ms - since_ms;
                let detail =
                    format!("client {index} has waited {waited_ms} ms for the result of {publish:?}");
                self.world.fail("P12", format!("{detail} on {}, which is healthy", observed.server));
            }
        }
    }
}
