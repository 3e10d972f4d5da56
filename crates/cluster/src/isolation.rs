//! Isolation: decides whether this node keeps its clients, redirects them, or closes their connections (R8,
//! R12).

use crate::config::ClusterConfig;
use crate::metadata::{ClusterMetadata, Departure};
use multibeam_model::Time;
use multibeam_wire::link::{Epoch, NodeId};

/// The longest time for which an excluded node keeps clients, in the agreed time that epochs follow. This is
/// not configurable, because all nodes have to agree on it.
const EXCLUDED_CLIENTS_MS_MAX: u64 = 30_000;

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
    /// It has been excluded for `close_after`, or its metadata shows that the exclusion is 30 s old. It
    /// closes the connections that are left, and refuses new ones.
    Closed,
}

/// See the module's documentation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IsolationTimer {
    last_lease: Time,
    excluded_since: Option<Time>,
    isolation: Isolation,
}

impl IsolationTimer {
    pub(crate) const fn new(now: Time) -> Self {
        Self { last_lease: now, excluded_since: None, isolation: Isolation::None }
    }

    /// Derives the isolation from whether this node has a lease now, and whether the metadata lists it as
    /// excluded. Returns the isolation if it has changed.
    pub(crate) fn update(
        &mut self,
        config: &ClusterConfig,
        metadata: &ClusterMetadata,
        own: NodeId,
        has_lease: bool,
        now: Time,
    ) -> Option<Isolation> {
        if has_lease {
            self.last_lease = now;
        }
        self.excluded_since = metadata.is_excluded(own).then(|| self.excluded_since.unwrap_or(now));
        let is_overdue = has_long_been_excluded(metadata, own, Epoch(metadata.epoch()));
        let isolation = match self.excluded_since {
            Some(since) if is_overdue || now.since(since) >= config.close_after => Isolation::Closed,
            Some(_) => Isolation::Excluded,
            None if now.since(self.last_lease) >= config.isolated_after => Isolation::NoLease,
            None => Isolation::None,
        };
        (std::mem::replace(&mut self.isolation, isolation) != isolation).then_some(isolation)
    }

    pub(crate) const fn isolation(&self) -> Isolation {
        self.isolation
    }
}

/// Whether `epoch` is at least [`EXCLUDED_CLIENTS_MS_MAX`] later than the exclusion of `node`. Epochs follow
/// the agreed time in milliseconds.
///
/// A node that has the metadata of such an epoch is [closed](Isolation::Closed) at once, even if it has only
/// just learnt of its exclusion. Its peers rely on that when they keep its data links open after a
/// revocation.
pub(crate) fn has_long_been_excluded(metadata: &ClusterMetadata, node: NodeId, epoch: Epoch) -> bool {
    let departed = metadata.departed().get(&node);
    departed.is_some_and(|gone| {
        gone.reason == Departure::Excluded && gone.at + EXCLUDED_CLIENTS_MS_MAX <= epoch.0
    })
}
