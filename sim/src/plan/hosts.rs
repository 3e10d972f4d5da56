//! The names and ports of the simulated hosts.

use super::Plan;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// The true wall clock at the start of a run, in seconds since 1970.
pub const START_S: u64 = 1_700_000_000;

pub(crate) const CLIENT_PORT: u16 = 7400;
pub(crate) const ADMIN_PORT: u16 = 7480;
pub(crate) const LINK_PORT: u16 = 7500;

pub const NODES_MAX: usize = 15;
pub(crate) const NODE_NAMES: [&str; NODES_MAX] = [
    "node-a", "node-b", "node-c", "node-d", "node-e", "node-f", "node-g", "node-h", "node-i", "node-j",
    "node-k", "node-l", "node-m", "node-n", "node-o",
];

/// The number of hosts with well-behaved clients.
pub const GOOD_HOSTS: usize = 2;
/// Index of the host of hostile clients, after those of well-behaved ones.
pub const HOSTILE_HOST: usize = GOOD_HOSTS;
pub const CLIENT_HOSTS: [&str; GOOD_HOSTS + 1] = ["good-0", "good-1", "hostile"];

/// The port on all addresses of a simulated host.
pub(crate) const fn at_port(port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), port)
}

impl Plan {
    /// The host name of a node. The foreign node, which belongs to another cluster, comes after all others.
    #[must_use]
    pub const fn node_name(&self, node: usize) -> &'static str {
        if node < self.cluster.nodes { NODE_NAMES[node] } else { "stranger" }
    }
}
