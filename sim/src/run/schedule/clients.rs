//! Faults of clients, of their hosts and of the network between them and the nodes.

use super::{Schedule, Undo};
use crate::clients::workload::connector::ConnectionFaults;
use crate::history::Fact;
use crate::plan::CLIENT_HOSTS;
use crate::plan::{ClientFault, FaultEvent, HOSTILE_HOST};
use turmoil::Sim;

/// An active fault of a client or its host.
#[derive(Clone, Copy, Debug)]
pub(super) enum HostFault {
    /// `without_effect`: the fault, if the host had no connection when it began.
    Network {
        host: usize,
        kind: NetworkFault,
        without_effect: Option<ClientFault>,
    },
    Down {
        host: usize,
        without_power: bool,
    },
    Stalled {
        client: usize,
    },
    /// No connection reaches a node.
    ProxyDown,
}

/// Fault between a client host and all nodes.
#[derive(Clone, Copy, Debug)]
pub(super) enum NetworkFault {
    Partition,
    OneWay { from_nodes: bool },
    Hold,
}

impl Schedule {
    fn is_connected(&self, sim: &Sim<'_>, host: usize) -> bool {
        let address = sim.lookup(CLIENT_HOSTS[host]);
        self.world.connections.borrow().get(&address).is_some_and(|count| *count > 0)
    }

    /// Returns whether the fault had an effect.
    pub(super) fn begin_client_fault(&mut self, sim: &mut Sim<'_>, fault: ClientFault, now_ms: u64) -> bool {
        let until_us = |for_ms: u64| (now_ms + for_ms) * 1000;
        match fault {
            ClientFault::Partition { host, for_ms } => {
                self.begin_network(sim, fault, host, NetworkFault::Partition, now_ms + for_ms)
            }
            ClientFault::PartitionOneWay { host, from_nodes, for_ms } => {
                self.begin_network(sim, fault, host, NetworkFault::OneWay { from_nodes }, now_ms + for_ms)
            }
            ClientFault::Hold { host, for_ms } => {
                self.begin_network(sim, fault, host, NetworkFault::Hold, now_ms + for_ms)
            }
            ClientFault::KillClients { host, for_ms } => self.kill_clients(sim, host, false, now_ms + for_ms),
            ClientFault::ClientsPowerLoss { host, for_ms } => {
                self.kill_clients(sim, host, true, now_ms + for_ms)
            }
            ClientFault::StopReading { client, for_ms } => {
                self.later(now_ms + for_ms, Undo::Host(HostFault::Stalled { client }));
                self.shared.controls.connections.get(client).is_some_and(|faults| faults.stall(true))
            }
            ClientFault::RestartSubscriber { subscriber, politely } => {
                self.clients_ms = now_ms;
                self.shared.controls.restarts.get(subscriber).is_some_and(|restart| restart.request(politely))
            }
            ClientFault::Flood { publisher, for_ms } => {
                self.shared.controls.flood_until_us.borrow_mut()[publisher] = until_us(for_ms);
                !self.down[self.world.plan.workload.publishers[publisher].host]
            }
            ClientFault::Cut { client } => {
                self.clients_ms = now_ms;
                self.shared.controls.connections.get(client).is_some_and(ConnectionFaults::reset)
            }
            ClientFault::CloseAll { for_ms } => {
                self.disturb_hostile(HOSTILE_HOST, true);
                self.later(now_ms + for_ms, Undo::Host(HostFault::ProxyDown));
                self.world.proxy.stop()
            }
            ClientFault::SlowReader { subscriber, for_ms } => {
                let mut slow = self.shared.controls.slow_until_us.borrow_mut();
                slow.get_mut(subscriber).map(|until| *until = until_us(for_ms)).is_some()
            }
        }
    }

    fn begin_network(
        &mut self,
        sim: &Sim<'_>,
        fault: ClientFault,
        host: usize,
        kind: NetworkFault,
        until_ms: u64,
    ) -> bool {
        let hit = self.is_connected(sim, host);
        for node in 0..self.world.nodes.len() {
            let node = self.world.name(node);
            let host = CLIENT_HOSTS[host];
            match kind {
                NetworkFault::Partition => self.network.partition(sim, node, host),
                NetworkFault::OneWay { from_nodes: true } => self.network.partition_oneway(sim, node, host),
                NetworkFault::OneWay { from_nodes: false } => self.network.partition_oneway(sim, host, node),
                NetworkFault::Hold => self.network.hold(sim, node, host),
            }
        }
        self.disturb_hostile(host, true);
        let without_effect = (!hit).then_some(fault);
        self.later(until_ms, Undo::Host(HostFault::Network { host, kind, without_effect }));
        hit
    }

    fn end_network(&mut self, sim: &Sim<'_>, host: usize, kind: NetworkFault) {
        for node in 0..self.world.nodes.len() {
            let node = self.world.name(node);
            let host = CLIENT_HOSTS[host];
            match kind {
                NetworkFault::Partition => self.network.repair(sim, node, host),
                NetworkFault::OneWay { from_nodes: true } => self.network.repair_oneway(sim, node, host),
                NetworkFault::OneWay { from_nodes: false } => self.network.repair_oneway(sim, host, node),
                NetworkFault::Hold => self.network.release(sim, node, host),
            }
        }
        self.disturb_hostile(host, false);
    }

    /// `power`: no connection is closed.
    fn kill_clients(&mut self, sim: &mut Sim<'_>, host: usize, power: bool, until_ms: u64) -> bool {
        if std::mem::replace(&mut self.down[host], true) {
            return false;
        }
        let hit = self.is_connected(sim, host);
        if power {
            for node in &self.world.nodes {
                self.network.partition(sim, node.name, CLIENT_HOSTS[host]);
            }
        }
        self.world.history.note(Fact::HostileClientsDisturbed);
        self.shared.processes.streams.borrow()[host].dying();
        sim.crash(CLIENT_HOSTS[host]);
        self.shared.forget_host(host);
        self.later(until_ms, Undo::Host(HostFault::Down { host, without_power: power }));
        hit
    }

    pub(super) fn end_clients(&mut self, sim: &mut Sim<'_>, fault: HostFault) {
        match fault {
            HostFault::Network { host, kind, without_effect } => {
                // It prevented the host from connecting.
                let can_connect =
                    !self.down[host] && self.world.nodes.iter().any(crate::platform::Node::is_up);
                let keeps_out = can_connect && !self.is_connected(sim, host);
                if let Some(fault) = without_effect.filter(|_| keeps_out) {
                    self.count_hit(&FaultEvent::Client(fault));
                }
                self.end_network(sim, host, kind);
            }
            HostFault::Down { host, without_power } => {
                self.down[host] = false;
                if without_power {
                    for node in &self.world.nodes {
                        self.network.repair(sim, node.name, CLIENT_HOSTS[host]);
                    }
                }
                sim.bounce(CLIENT_HOSTS[host]);
            }
            HostFault::ProxyDown => {
                self.disturb_hostile(HOSTILE_HOST, false);
                self.world.proxy.start();
            }
            HostFault::Stalled { client } => {
                self.shared.controls.connections.get(client).map(|faults| faults.stall(false));
            }
        }
    }
}
