//! Isolation: decides whether this node keeps its clients, redirects them, or closes their connections (R8,
//! R12).

use super::config::ClusterConfig;
use crate::time::Time;

/// How far a node is cut off from its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Isolation {
    /// It has a lease, or had one recently.
    #[default]
    None,
    /// It had no lease for `isolated_after`. Clients move if another node has one, and stay otherwise.
    NoLease,
    /// The metadata says that it is excluded, so other nodes serve. It redirects its clients.
    Excluded,
    /// It has been excluded for `close_after`. It closes the connections that are left, and refuses new ones.
    Closed,
}

/// See the module's documentation.
#[derive(Clone, Copy, Debug)]
pub(super) struct IsolationTimer {
    last_lease: Time,
    excluded_since: Option<Time>,
    isolation: Isolation,
}

impl IsolationTimer {
    pub(super) const fn new(now: Time) -> Self {
        Self { last_lease: now, excluded_since: None, isolation: Isolation::None }
    }

    /// Derives the isolation from whether this node has a lease now, and whether the metadata lists it as
    /// excluded. Returns the isolation if it has changed.
    pub(super) fn update(
        &mut self,
        config: &ClusterConfig,
        has_lease: bool,
        is_excluded: bool,
        now: Time,
    ) -> Option<Isolation> {
        if has_lease {
            self.last_lease = now;
        }
        self.excluded_since = is_excluded.then(|| self.excluded_since.unwrap_or(now));
        let isolation = match self.excluded_since {
            Some(since) if now.since(since) >= config.close_after => Isolation::Closed,
            Some(_) => Isolation::Excluded,
            None if now.since(self.last_lease) >= config.isolated_after => Isolation::NoLease,
            None => Isolation::None,
        };
        (std::mem::replace(&mut self.isolation, isolation) != isolation).then_some(isolation)
    }

    pub(super) const fn isolation(&self) -> Isolation {
        self.isolation
    }
}
