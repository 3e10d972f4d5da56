//! Processors: servers run on one, load generators and this process on the other.
//!
//! Only one server works at a time, so each has the same processor for itself. With a single processor
//! nothing is pinned.

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use serde::Serialize;
use std::io;
use std::process::{Child, Command};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    /// Measured: a node or another broker.
    Server,
    /// Load generators and this process.
    Generator,
}

/// A processor for each side; `None` if there is only one.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Cores {
    pub(crate) server: Option<usize>,
    pub(crate) generator: Option<usize>,
}

impl Cores {
    pub(crate) const NONE: Self = Self { server: None, generator: None };

    /// Takes the first two that this process may run on, and pins this process.
    pub(crate) fn choose() -> Self {
        let allowed = sched_getaffinity(None).unwrap_or_else(|_| CpuSet::new());
        let mut allowed = (0..CpuSet::MAX_CPU).filter(|&core| allowed.is_set(core));
        let cores = match (allowed.next(), allowed.next()) {
            (Some(server), Some(generator)) => Self { server: Some(server), generator: Some(generator) },
            (Some(_), None) | (None, _) => Self::NONE,
        };
        cores.run_on(Side::Generator);
        cores
    }

    /// Starts a child on the processor of its side, which it inherits from this thread.
    pub(crate) fn spawn(&self, side: Side, command: &mut Command) -> io::Result<Child> {
        self.run_on(side);
        let child = command.spawn();
        self.run_on(Side::Generator);
        child
    }

    /// Children that `start` starts run on the processor of servers.
    pub(crate) fn on_server<T>(&self, start: impl FnOnce() -> T) -> T {
        self.run_on(Side::Server);
        let started = start();
        self.run_on(Side::Generator);
        started
    }

    fn run_on(&self, side: Side) {
        let core = match side {
            Side::Server => self.server,
            Side::Generator => self.generator,
        };
        let Some(core) = core else { return };
        let mut set = CpuSet::new();
        set.set(core);
        // If it fails, figures vary more.
        let _ = sched_setaffinity(None, &set);
    }
}
