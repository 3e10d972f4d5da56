//! Hosts and networks on one machine. Each host is a network namespace, each cable is a `veth` pair, and one
//! more namespace has the bridges that cables are plugged into. Other processes are not affected, and
//! everything is removed when the [`Network`] is dropped.

use anyhow::{Context as _, Result, anyhow};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::os::fd::AsFd;
use std::process::Command;

/// The namespace that has the bridges.
const SWITCH: &str = "switch";

/// See the module's documentation. It needs root, the command `ip`, and a kernel with veth and bridge.
#[derive(Debug)]
pub struct Network {
    hosts: Vec<String>,
}

impl Network {
    /// A network of these bridges, without hosts.
    ///
    /// # Errors
    /// The system does not allow it.
    pub fn new(bridges: &[&str]) -> Result<Self> {
        let mut network = Self { hosts: Vec::new() };
        network.host(SWITCH)?;
        for bridge in bridges {
            ip(&format!("-n {} link add {bridge} type bridge", space(SWITCH)))?;
            ip(&format!("-n {} link set {bridge} up", space(SWITCH)))?;
        }
        ip(&format!("-n {} link add probe-a type veth peer name probe-b", space(SWITCH)))?;
        Ok(network)
    }

    /// Adds a host, which has only its loopback.
    ///
    /// # Errors
    /// The system does not allow it.
    pub fn host(&mut self, name: &str) -> Result<()> {
        // An earlier process with this id may have left one.
        let _ = ip(&format!("netns del {}", space(name)));
        ip(&format!("netns add {}", space(name)))?;
        self.hosts.push(name.to_owned());
        ip(&format!("-n {} link set lo up", space(name)))
    }

    /// Adds a cable from `host` to a bridge. The host's end has the name of the bridge and this address.
    ///
    /// # Errors
    /// The host or bridge is unknown, or has such a cable.
    pub fn plug(&self, host: &str, bridge: &str, address: &str) -> Result<()> {
        let switch = space(SWITCH);
        let port = port(host, bridge);
        ip(&format!("-n {switch} link add {port} type veth peer name {bridge} netns {}", space(host)))?;
        ip(&format!("-n {switch} link set {port} up"))?;
        self.join(host, bridge)?;
        up(host, bridge, address)
    }

    /// Adds a cable from one host to another, with the addresses of both.
    ///
    /// # Errors
    /// A host is unknown, or they have such a cable.
    pub fn connect(&self, hosts: [&str; 2], addresses: [&str; 2]) -> Result<()> {
        let [one, other] = hosts;
        ip(&format!("-n {} link add {other} type veth peer name {one} netns {}", space(one), space(other)))?;
        up(one, other, addresses[0])?;
        up(other, one, addresses[1])
    }

    /// Disconnects the host from the bridge, so that no packets pass in either direction.
    ///
    /// # Errors
    /// There is no such cable.
    pub fn cut(&self, host: &str, bridge: &str) -> Result<()> {
        ip(&format!("-n {} link set {} nomaster", space(SWITCH), port(host, bridge)))
    }

    /// Ends a [`Network::cut`].
    ///
    /// # Errors
    /// There is no such cable.
    pub fn join(&self, host: &str, bridge: &str) -> Result<()> {
        ip(&format!("-n {} link set {} master {bridge}", space(SWITCH), port(host, bridge)))
    }

    /// Runs a function on a host. Threads and processes that it starts stay on that host.
    ///
    /// # Panics
    /// If the host is unknown.
    pub fn on<T: Send>(&self, host: &str, work: impl FnOnce() -> T + Send) -> T {
        assert!(self.hosts.iter().any(|other| other == host), "{host} is not a host");
        let path = path(host);
        let there = move || {
            let moved = std::fs::File::open(path).and_then(|file| {
                Ok(move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))?)
            });
            moved.unwrap_or_else(|error| panic!("can't use the network of {host}: {error}"));
            work()
        };
        let done = std::thread::scope(|scope| scope.spawn(there).join());
        done.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for host in &self.hosts {
            let _ = ip(&format!("netns del {}", space(host)));
        }
    }
}

/// Path of a host's network namespace.
pub(super) fn path(host: &str) -> String {
    format!("/run/netns/{}", space(host))
}

/// Name of a host's namespace, which has to be unique on the machine.
fn space(host: &str) -> String {
    format!("multibeam-{}-{host}", std::process::id())
}

/// The bridge's end of a cable. Names of interfaces have 15 characters at most.
fn port(host: &str, bridge: &str) -> String {
    let port = format!("{host}-{bridge}");
    assert!(port.len() <= 15, "{port} is too long for an interface");
    port
}

fn up(host: &str, interface: &str, address: &str) -> Result<()> {
    ip(&format!("-n {} address add {address}/24 dev {interface}", space(host)))?;
    ip(&format!("-n {} link set {interface} up", space(host)))
}

fn ip(args: &str) -> Result<()> {
    let output = Command::new("ip").args(args.split(' ')).output();
    let output = output.context("can't run 'ip'")?;
    if output.status.success() {
        return Ok(());
    }
    let error = String::from_utf8_lossy(&output.stderr);
    Err(anyhow!(
        "'ip {args}' failed ({}); run this command as root, on a kernel that supports veth \
         devices and bridges",
        error.trim()
    ))
}
