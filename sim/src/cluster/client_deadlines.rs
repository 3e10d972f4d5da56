//! Deadlines for clients of a cluster: an isolated node redirects them, they connect to a node that serves
//! (P8), and each publish is answered (P10).

use super::oracles::{ISOLATED_WITHIN_MS, Oracles};
use crate::run::Schedule;
use crate::workload::connector::host_of;
use crate::world::World;
use multibeam_client::{ConnectionError, State, Status};
use multibeam_wire::GoAwayReason;
use std::rc::Rc;

/// From the isolation of a node to a client that knows of it: a slow thread, a slow network and short writes.
const REDIRECTED_WITHIN_MS: u64 = 1_000;

/// From the end of a client's slot to the connection with a serving node: some attempts at isolated nodes in
/// between.
const MOVED_WITHIN_MS: u64 = 2_500;

/// From a publish to its result on a healthy node: the node's deadline and one retry.
const ANSWERED_WITHIN_MS: u64 = 5_500;

/// Last observed state of a client.
#[derive(Default)]
struct ClientState {
    state: State,
    server: String,
    session: Option<u64>,
    since_ms: u64,
    moves: u64,
}

pub(crate) struct ClientDeadlines {
    world: Rc<World>,
    clients: Vec<ClientState>,
    /// Since when each node has been down or isolated; `None` while it may hold a lease.
    unavailable_ms: Vec<Option<u64>>,
}

impl ClientDeadlines {
    pub(crate) fn new(world: &Rc<World>) -> Self {
        let clients =
            std::iter::repeat_with(ClientState::default).take(world.clients.borrow().len()).collect();
        Self { world: Rc::clone(world), clients, unavailable_ms: vec![None; world.nodes.len()] }
    }

    /// Checks what holds at each moment and records state changes of clients.
    pub(crate) fn observe(&mut self, oracles: &mut Oracles, now_ms: u64) {
        for (number, (since_ms, node)) in self.unavailable_ms.iter_mut().zip(&self.world.nodes).enumerate() {
            let isolated = || node.cluster.borrow().as_ref().is_some_and(|cluster| cluster.is_isolated());
            let away = !self.world.nodes[number].is_up() || isolated();
            *since_ms = away.then(|| since_ms.unwrap_or(now_ms));
        }
        for (observed, client) in self.clients.iter_mut().zip(&*self.world.clients.borrow()) {
            let Some(client) = client else {
                *observed = ClientState::default();
                continue;
            };
            let Status { state, server, session, .. } = client.status();
            let server = host_of(server.as_deref().unwrap_or_default());
            if (observed.state, observed.server.as_str(), observed.session) != (state, server, session) {
                if state == State::Stale {
                    oracles.count("client_redirected");
                }
                *observed = ClientState {
                    state,
                    server: server.to_owned(),
                    session,
                    since_ms: now_ms,
                    moves: observed.moves,
                };
            }
            let moves = client.stats().redirects;
            for _ in observed.moves..moves {
                oracles.count("client_moved");
                if let Some(ConnectionError::Redirected { number, .. }) = client.status().last_error {
                    match GoAwayReason::from_number(number) {
                        Some(GoAwayReason::Drain) => oracles.count("client_moved_by_drain"),
                        Some(GoAwayReason::Balance) => oracles.count("client_moved_by_balance"),
                        _ => {}
                    }
                }
            }
            observed.moves = moves;
        }
    }

    /// Checks deadlines. `since_ms`: the last time a fault began or ended.
    pub(crate) fn check(&self, oracles: &mut Oracles, schedule: &Schedule, since_ms: u64, now_ms: u64) {
        let lasted_ms = now_ms - since_ms;
        if let Some(node) = schedule.cut_off_node()
            && self.world.nodes[node].is_up()
        {
            self.check_redirected(oracles, node, lasted_ms, now_ms);
        }
        self.check_moved(oracles, schedule, now_ms);
        if schedule.is_quiet() && lasted_ms >= ANSWERED_WITHIN_MS + self.world.plan.cluster.slack_ms() {
            self.check_answers(oracles, now_ms);
        }
    }

    fn check_redirected(&self, oracles: &mut Oracles, node: usize, lasted_ms: u64, now_ms: u64) {
        if lasted_ms < ISOLATED_WITHIN_MS + REDIRECTED_WITHIN_MS {
            return;
        }
        oracles.count("client_redirected_in_time");
        let name = self.world.name(node);
        for (index, observed) in self.clients.iter().enumerate() {
            let is_served = observed.server == name && observed.state == State::Connected;
            if is_served && now_ms - observed.since_ms >= REDIRECTED_WITHIN_MS {
                let detail = format!(
                    "{name} has been cut off for {lasted_ms} ms and has not redirected client {index}"
                );
                self.world.fail("P8", detail);
            }
        }
    }

    /// A client leaves a node without a lease once another node serves and is reachable.
    fn check_moved(&self, oracles: &mut Oracles, schedule: &Schedule, now_ms: u64) {
        let within_ms = self.world.plan.cluster.goaway_spread_ms + MOVED_WITHIN_MS;
        for (index, observed) in
            self.clients.iter().enumerate().filter(|(_, observed)| observed.state == State::Stale)
        {
            let server = (0..self.world.nodes.len()).find(|node| self.world.name(*node) == observed.server);
            // Without a server there is nothing to leave.
            let Some(unavailable_ms) = server.map_or(Some(0), |node| self.unavailable_ms[node]) else {
                continue;
            };
            let serves_for = |node: usize| {
                let since_ms = oracles.leased_since_ms(node)?.max(schedule.reachable_since_ms(node)?);
                Some(now_ms - since_ms.max(observed.since_ms).max(unavailable_ms))
            };
            let longest =
                (0..self.world.plan.cluster.nodes).filter_map(|node| Some((serves_for(node)?, node))).max();
            let Some((for_ms, node)) = longest else { continue };
            oracles.count("client_moved_in_time");
            if for_ms >= within_ms {
                let here = &observed.server;
                let there = self.world.name(node);
                let detail = format!(
                    "client {index} is still connected to {here}, which has no lease; {there} has served for {for_ms} ms"
                );
                self.world.fail("P8", detail);
            }
        }
    }

    fn check_answers(&self, oracles: &mut Oracles, now_ms: u64) {
        for (index, observed) in self.clients.iter().enumerate() {
            let node =
                (0..self.world.plan.cluster.nodes).find(|node| self.world.name(*node) == observed.server);
            let long = |since_ms: u64| now_ms - since_ms >= ANSWERED_WITHIN_MS;
            let served = node.and_then(|node| oracles.leased_since_ms(node)).is_some_and(long);
            if observed.state != State::Connected || !long(observed.since_ms) || !served {
                continue;
            }
            oracles.count("client_answered_in_time");
            let waits =
                self.world.waits_since_us(index).map(|(since_us, publish)| (since_us / 1000, publish));
            // With buffers of two bytes and a slow shard, a client's own queue may take longer than that to drain.
            let advanced_ms = self.world.advanced_us.borrow().get(&index).map_or(0, |at_us| at_us / 1000);
            // A change of the leader waits for a change of the metadata. Meanwhile each publish before this one may fail.
            let within_ms = ANSWERED_WITHIN_MS + self.world.plan.cluster.slack_ms();
            if let Some((since_ms, publish)) =
                waits.filter(|(since_ms, _)| now_ms - advanced_ms.max(*since_ms) >= within_ms)
            {
                let waited_ms = now_ms - since_ms;
                let detail =
                    format!("client {index} has waited {waited_ms} ms for the result of {publish:?}");
                self.world.fail("P10", format!("{detail} on {}, which is healthy", observed.server));
            }
        }
    }
}
