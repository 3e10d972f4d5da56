//! State of a sleeping loop, for tests that compare it with the state of the kernel.

use super::Loop;
use super::connections::Flags;
use crate::shard::kernel::{Kernel, Token};
use multibeam_model::Time;

/// What one connection of a sleeping loop waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Asleep {
    pub token: Token,
    /// The loop reads after the next edge. False if the input ended or the session is stalled.
    pub awaits_read_edge: bool,
    /// Readable, and the loop would read it. Never true in a sleeping loop.
    pub has_unread: bool,
    /// The session accepts no input until a ring has free capacity or a request is answered.
    pub stalled: bool,
    /// There is unsent output.
    pub has_output: bool,
    /// Encoded output that the socket has not accepted.
    pub unsent_bytes: usize,
    /// When a failed send is tried again without an edge.
    pub send_retry: Option<Time>,
    /// A timer is set for the connection.
    pub has_deadline: bool,
}

/// What a sleeping loop waits for besides its connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sleeper {
    /// Connections may be pending; they are accepted after this pause.
    pub accept_at: Option<Time>,
    /// Publishes wait for a lease.
    pub awaits_lease: bool,
    /// Requests wait for another node, which wakes the shard by a message.
    pub awaits_peers: bool,
    /// When the next session that waits for its admission is resumed.
    pub admission_at: Option<Time>,
    /// When the loop checks for a lease.
    pub lease_at: Option<Time>,
    /// The listener is closed.
    pub stopping: bool,
    /// Number of open connections.
    pub connections: usize,
    /// Threads in whose rings the loop waits for capacity.
    pub wants_capacity_at: Vec<usize>,
}

impl<K: Kernel> Loop<K> {
    /// State of each open connection.
    pub fn asleep(&self) -> impl Iterator<Item = Asleep> + '_ {
        self.connections.slots().filter_map(|slot| {
            let connection = self.connections.at(slot)?;
            let id = self.connections.id(slot);
            let stalled = self.shard.stalled(id).is_some();
            let reads = !connection.flags.contains(Flags::ENDED) && !stalled;
            let readable = connection.flags.contains(Flags::READABLE);
            Some(Asleep {
                token: self.connections.token(slot),
                awaits_read_edge: reads && !readable,
                has_unread: reads && readable,
                stalled,
                has_output: !connection.tail.is_empty() || self.shard.wants_to_send(id),
                unsent_bytes: connection.tail.len(),
                send_retry: connection.retry_at(),
                has_deadline: self.timers.is_set(slot),
            })
        })
    }

    /// State of the loop itself.
    #[must_use]
    pub fn sleeper(&self) -> Sleeper {
        Sleeper {
            accept_at: if self.acceptable { self.accept_at } else { None },
            awaits_lease: self.shard.awaits_lease(),
            awaits_peers: self.shard.awaits_peers(),
            admission_at: self.shard.next_admission(),
            lease_at: self.lease_at,
            stopping: self.stop_at.is_some(),
            connections: self.connections.open(),
            wants_capacity_at: self
                .others()
                .filter(|to| self.shard.wants_ring(*to))
                .map(|to| usize::from(to.0))
                .collect(),
        }
    }

    /// Checks all invariants that hold between turns; slow.
    ///
    /// # Panics
    /// If an invariant is violated.
    pub fn check(&self) {
        self.shard.check();
        self.partial.invariants();
    }

    #[must_use]
    pub fn shard(&self) -> &multibeam_shard::Shard {
        &self.shard
    }

    #[must_use]
    pub fn kernel_ref(&self) -> &K {
        &self.kernel
    }

    /// Counters and gauges, brought up to date.
    pub fn stats(&mut self) -> &multibeam_broker::stats::Stats {
        self.shard.refresh_stats()
    }
}
