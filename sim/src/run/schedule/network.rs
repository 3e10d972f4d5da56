//! Faults of the network between pairs of hosts, counted.
//!
//! Turmoil keeps one state for each direction of a pair, so the end of one fault would end all others of that
//! pair. Here a pair recovers only when its last fault is over.

use std::collections::BTreeMap;
use turmoil::Sim;

type HostName = &'static str;

#[derive(Debug, Default)]
pub(crate) struct NetworkFaults {
    /// Faults that drop what the first host sends to the second.
    partitioned: BTreeMap<(HostName, HostName), usize>,
    /// Faults that delay what two hosts send to each other.
    held: BTreeMap<(HostName, HostName), usize>,
}

impl NetworkFaults {
    /// Drops everything between two hosts, including segments on their way.
    pub(crate) fn partition(&mut self, sim: &Sim<'_>, a: HostName, b: HostName) {
        self.add_partition(a, b);
        self.add_partition(b, a);
        self.apply(sim, a, b);
    }

    /// Ends one [`NetworkFaults::partition`].
    pub(crate) fn repair(&mut self, sim: &Sim<'_>, a: HostName, b: HostName) {
        remove(&mut self.partitioned, (a, b));
        remove(&mut self.partitioned, (b, a));
        self.apply(sim, a, b);
    }

    /// Drops everything that `from` sends to `to`.
    pub(crate) fn partition_oneway(&mut self, sim: &Sim<'_>, from: HostName, to: HostName) {
        self.add_partition(from, to);
        self.apply(sim, from, to);
    }

    /// Ends one [`NetworkFaults::partition_oneway`].
    pub(crate) fn repair_oneway(&mut self, sim: &Sim<'_>, from: HostName, to: HostName) {
        remove(&mut self.partitioned, (from, to));
        self.apply(sim, from, to);
    }

    /// Delays everything between two hosts until [`NetworkFaults::release`].
    pub(crate) fn hold(&mut self, sim: &Sim<'_>, a: HostName, b: HostName) {
        *self.held.entry(pair(a, b)).or_default() += 1;
        self.apply(sim, a, b);
    }

    /// Ends one [`NetworkFaults::hold`]. Delayed segments arrive once no other hold is left.
    pub(crate) fn release(&mut self, sim: &Sim<'_>, a: HostName, b: HostName) {
        remove(&mut self.held, pair(a, b));
        self.apply(sim, a, b);
    }

    /// Whether both directions are partitioned.
    #[must_use]
    pub(crate) fn is_partitioned(&self, a: HostName, b: HostName) -> bool {
        self.drops(a, b) && self.drops(b, a)
    }

    fn add_partition(&mut self, from: HostName, to: HostName) {
        *self.partitioned.entry((from, to)).or_default() += 1;
    }

    fn drops(&self, from: HostName, to: HostName) -> bool {
        self.partitioned.contains_key(&(from, to))
    }

    fn apply(&self, sim: &Sim<'_>, a: HostName, b: HostName) {
        let there = self.drops(a, b);
        let back = self.drops(b, a);
        if there && back {
            sim.partition(a, b);
            return;
        }
        if self.held.contains_key(&pair(a, b)) {
            sim.hold(a, b);
        } else {
            sim.release(a, b);
        }
        if there {
            sim.partition_oneway(a, b);
        }
        if back {
            sim.partition_oneway(b, a);
        }
    }
}

/// # Panics
/// If no such fault is active.
fn remove(faults: &mut BTreeMap<(HostName, HostName), usize>, key: (HostName, HostName)) {
    let count = faults.get_mut(&key).expect("an active fault");
    *count -= 1;
    if *count == 0 {
        faults.remove(&key);
    }
}

fn pair(a: HostName, b: HostName) -> (HostName, HostName) {
    (a.min(b), a.max(b))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;
    use std::rc::Rc;
    use std::time::Duration;
    use turmoil::net::UdpSocket;

    /// Two hosts that send datagrams to each other, with the number received by each.
    struct Hosts {
        sim: Sim<'static>,
        received: Rc<RefCell<BTreeMap<HostName, usize>>>,
    }

    impl Hosts {
        fn new() -> Self {
            let mut builder = turmoil::Builder::new();
            builder.tick_duration(Duration::from_millis(1)).max_message_latency(Duration::from_millis(1));
            let mut sim = builder.build();
            let received = Rc::new(RefCell::new(BTreeMap::new()));
            for (name, other) in [("a", "b"), ("b", "a")] {
                let received = Rc::clone(&received);
                sim.host(name, move || {
                    let received = Rc::clone(&received);
                    async move {
                        let socket = UdpSocket::bind("0.0.0.0:9").await?;
                        // An interval: a sleep would start again with each datagram received.
                        let mut send_times = tokio::time::interval(Duration::from_millis(1));
                        let mut buffer = [0; 1];
                        loop {
                            tokio::select! {
                                _ = socket.recv_from(&mut buffer) => {
                                    *received.borrow_mut().entry(name).or_default() += 1;
                                }
                                _ = send_times.tick() => {
                                    socket.send_to(b"x", (other, 9)).await?;
                                }
                            }
                        }
                    }
                });
            }
            Self { sim, received }
        }

        fn receives(&mut self, name: HostName) -> bool {
            self.received.borrow_mut().clear();
            for _ in 0..10 {
                self.sim.step().unwrap();
            }
            self.received.borrow().contains_key(name)
        }

        /// Whether a receives from b, and b from a.
        fn both(&mut self) -> (bool, bool) {
            // Datagrams sent before the last change may still arrive.
            self.receives("a");
            (self.receives("a"), self.receives("b"))
        }
    }

    #[test]
    fn fault_outlasts_end_of_overlapping_fault() {
        let mut hosts = Hosts::new();
        let mut network = NetworkFaults::default();
        assert_eq!(hosts.both(), (true, true));
        network.hold(&hosts.sim, "a", "b");
        network.partition(&hosts.sim, "b", "a");
        network.release(&hosts.sim, "b", "a");
        assert_eq!(hosts.both(), (false, false));
        assert!(network.is_partitioned("a", "b"));
        network.partition_oneway(&hosts.sim, "a", "b");
        network.repair(&hosts.sim, "a", "b");
        assert_eq!(hosts.both(), (true, false));
        assert!(!network.is_partitioned("a", "b"));
        network.hold(&hosts.sim, "a", "b");
        network.repair_oneway(&hosts.sim, "a", "b");
        assert_eq!(hosts.both(), (false, false));
        network.release(&hosts.sim, "a", "b");
        assert_eq!(hosts.both(), (true, true));
        network.partition(&hosts.sim, "a", "b");
        network.partition(&hosts.sim, "a", "b");
        network.repair(&hosts.sim, "a", "b");
        assert_eq!(hosts.both(), (false, false));
        network.repair(&hosts.sim, "a", "b");
        assert_eq!(hosts.both(), (true, true));
    }
}
