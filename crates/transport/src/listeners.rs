//! [`ByListener`]: a setting that may differ between the addresses on which a node listens.

use std::net::SocketAddr;

/// A value for each listener. A connection is assigned to its listener by its local address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ByListener<T> {
    default: T,
    /// Empty if all have the default, which saves a system call for each connection.
    listeners: Vec<(SocketAddr, T)>,
}

impl<T: Copy + PartialEq> ByListener<T> {
    /// `listeners` has the bound addresses, which may be wildcards. Other addresses get `default`.
    pub fn new(default: T, listeners: impl IntoIterator<Item = (SocketAddr, T)>) -> Self {
        let mut listeners = Vec::from_iter(listeners);
        if listeners.iter().all(|(_, value)| *value == default) {
            listeners.clear();
        }
        // The kernel too prefers a listener with the exact address to one with a wildcard.
        listeners.sort_by_key(|(address, _)| address.ip().is_unspecified());
        Self { default, listeners }
    }

    /// The value for the main address of the node.
    pub const fn main(&self) -> T {
        self.default
    }

    /// The value for a connection. `local` returns the address at which it has arrived.
    pub fn at(&self, local: impl FnOnce() -> Option<SocketAddr>) -> T {
        let Some(local) = (!self.listeners.is_empty()).then(local).flatten() else { return self.default };
        let has_accepted = |bound: &SocketAddr| {
            let is_wildcard = bound.ip().is_unspecified() && bound.is_ipv4() == local.is_ipv4();
            bound.port() == local.port() && (is_wildcard || bound.ip() == local.ip())
        };
        self.listeners.iter().find(|(bound, _)| has_accepted(bound)).map_or(self.default, |(_, value)| *value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listeners_on_one_port_are_told_apart() {
        let bound = ["0.0.0.0:1", "[::]:1", "10.0.0.1:1"].map(|address| address.parse().unwrap());
        let values = ByListener::new(0, bound.into_iter().zip(1..));
        let local = ["10.0.0.2:1", "[::ffff:10.0.0.2]:1", "10.0.0.1:1", "10.0.0.1:2"];
        assert_eq!(local.map(|address| values.at(|| address.parse().ok())), [1, 2, 3, 0]);
    }
}
