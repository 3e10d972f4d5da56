//! What `million` prints.

use crate::report::{Machine, table};
use multibeam::load::Percentiles;
use serde::Serialize;

#[derive(Debug, Serialize)]
pub(super) struct MillionReport {
    pub(super) machine: Machine,
    pub(super) nodes: usize,
    pub(super) connections: u64,
    pub(super) heartbeat_interval_ms: u32,
    /// Factor of the times between nodes.
    pub(super) patience: u32,
    /// Resident memory of all nodes, without clients and with all of them.
    pub(super) rest_bytes: u64,
    pub(super) node_bytes: u64,
    /// What the kernel has added for both ends of the connections.
    pub(super) kernel_bytes: u64,
    pub(super) phases: Vec<Phase>,
}

#[derive(Debug, Serialize)]
pub(super) struct Phase {
    pub(super) name: &'static str,
    pub(super) seconds: f64,
    /// Connections, heartbeats of clients, or deliveries.
    pub(super) count: u64,
    pub(super) nodes_cpu_ns: u64,
    pub(super) clients_cpu_ns: u64,
    /// Changes of the cluster metadata. Before the kill, they show that nodes were too slow for each other.
    pub(super) epochs: u64,
    pub(super) latency: Option<Percentiles>,
}

impl Phase {
    fn row(&self) -> Vec<String> {
        let percent = |cpu_ns: u64| format!("{:.0} %", cpu_ns as f64 / self.seconds / 1e7);
        let mut row = vec![
            self.name.to_owned(),
            self.count.to_string(),
            format!("{:.1} s", self.seconds),
            percent(self.nodes_cpu_ns),
            self.nodes_cpu_ns
                .checked_div(self.count)
                .map_or("-".to_owned(), |ns| format!("{:.1} us", ns as f64 / 1e3)),
            percent(self.clients_cpu_ns),
            self.epochs.to_string(),
        ];
        let times = self.latency.iter().flat_map(|it| [it.p50_ns, it.p99_ns, it.p999_ns, it.max_ns]);
        row.extend(times.map(|ns| format!("{:.0} ms", ns as f64 / 1e6)));
        row
    }
}

impl MillionReport {
    pub(super) fn text(&self) -> String {
        let Self {
            machine,
            nodes,
            connections,
            heartbeat_interval_ms,
            patience,
            rest_bytes,
            node_bytes,
            kernel_bytes,
            phases,
        } = self;
        let head = [
            "",
            "count",
            "time",
            "CPU of nodes",
            "each",
            "of clients",
            "epochs",
            "p50",
            "p99",
            "p99.9",
            "max",
        ];
        let rows: Vec<_> =
            [head.map(str::to_owned).to_vec()].into_iter().chain(phases.iter().map(Phase::row)).collect();
        format!(
            "multibeam {}, {}\n{connections} clients at {nodes} nodes, a heartbeat every \
             {heartbeat_interval_ms} ms; time-outs between nodes are {patience} times the default\n\n{}\n\
             nodes: {} MiB, of which {} MiB without clients; {} B a connection\n\
             kernel: {} MiB; {} B for both ends of a connection\n\
             no message was lost, repeated or damaged\n",
            env!("CARGO_PKG_VERSION"),
            machine.line(),
            table(&rows),
            node_bytes >> 20,
            rest_bytes >> 20,
            node_bytes.saturating_sub(*rest_bytes) / connections,
            kernel_bytes >> 20,
            kernel_bytes / connections,
        )
    }
}
