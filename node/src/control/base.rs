//! [`Base`]: what all components of the control plane share, and the questions about it that several of them
//! ask.
//!
//! State that only one component changes does not belong here.

use crate::config::ClusterSettings;
use crate::control::runtime::Control;
use crate::peer::links::Links;
use crate::platform::Platform;
use crate::shard::metrics::ShardMetrics;
use multibeam_broker::stats::Stat;
use multibeam_cluster::metadata::ClusterMetadata;
use multibeam_cluster::{Agent, NodeIdentity};
use multibeam_consensus::{Consensus, Store};
use multibeam_model::Time;
use multibeam_wire::link::{ClusterId, DiskId};
use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};

/// Time for the controller to answer.
const ANSWER_MAX: Duration = Duration::from_millis(500);

/// The agent and the consensus of this node, and its ways to the shards and to other nodes.
pub(super) struct Base<P: Platform> {
    pub(super) platform: P,
    pub(super) settings: ClusterSettings,
    pub(super) agent: RefCell<Agent>,
    pub(super) consensus: Consensus,
    pub(super) store: Store,
    /// Leads to the shards.
    pub(super) control: Control,
    pub(super) metrics: Arc<[Arc<ShardMetrics>]>,
    pub(super) links: Links<P>,
    pub(super) failure: Failure,
    /// Notified when the lease, the metadata, the consensus or a link has changed.
    pub(super) progress: Notify,
}

impl<P: Platform> Base<P> {
    /// Id of this node for logs, 16 hexadecimal digits.
    pub(super) fn id(&self) -> &str {
        &self.links.node
    }

    pub(super) fn now(&self) -> Time {
        self.platform.now()
    }

    /// The newest metadata that this node has.
    pub(super) fn metadata(&self) -> Arc<ClusterMetadata> {
        Arc::clone(self.agent.borrow().metadata())
    }

    pub(super) fn own(&self) -> NodeIdentity {
        self.agent.borrow().node_identity().clone()
    }

    /// Whether this node has been without a lease for `isolated_after`, or is excluded from its cluster.
    pub(super) fn is_isolated(&self) -> bool {
        self.agent.borrow().is_isolated()
    }

    pub(super) fn is_controller(&self) -> bool {
        self.agent.borrow().raft_state().is_controller
    }

    /// Whether this node is the controller, and does not wait for a successor.
    pub(super) fn accepts_changes(&self) -> bool {
        self.agent.borrow().accepts_changes(self.now())
    }

    /// Whether this node has metadata, is isolated, and hears no majority of the voters.
    pub(super) fn has_lost_quorum(&self) -> bool {
        let agent = self.agent.borrow();
        agent.metadata().epoch() > 0 && agent.has_lost_quorum(self.now())
    }

    /// Milliseconds since 1970 by the clocks of the voters; `None` until a majority of them has answered.
    pub(super) fn agreed_ms(&self) -> Option<u64> {
        let agent = self.agent.borrow();
        agent.clocks().agreed_ms(agent.metadata().epoch(), self.now())
    }

    /// The sum of a statistic over all shards.
    pub(super) fn total(&self, stat: Stat) -> u64 {
        self.metrics.iter().map(|shard| shard.load(stat)).sum()
    }

    /// Number of connections of clients, including those that have not completed a handshake.
    pub(super) fn connections(&self) -> u64 {
        self.total(Stat::Connections)
    }

    /// Records that the node belongs to cluster `id`, which is durable already. Closes all links: their
    /// handshakes named no cluster, or the one before a recovery.
    pub(super) fn enter_cluster(&self, id: ClusterId) {
        self.agent.borrow_mut().set_cluster(id);
        self.links.table.borrow().close_all();
    }

    /// Sends a request to another node. Returns its answer, or `None` if there is none in time. It also
    /// returns `None` at once if there is no link to that node. `kind` is one of the constants in
    /// `requests.rs`. A timeout may close the connection.
    pub(super) async fn request(
        &self,
        to: DiskId,
        kind: u16,
        bytes: Vec<u8>,
        within: Duration,
    ) -> Option<Vec<u8>> {
        let (response, receiver) = oneshot::channel();
        let sent_at = self.now();
        self.links.table.borrow().request(to, kind, bytes, response);
        let Some(answer) = self.platform.timeout(within, receiver).await else {
            tracing::debug!(disk = %crate::peer::hex(to.0), kind, "a request to a peer has timed out");
            self.close_if_unheard(to, sent_at);
            return None;
        };
        // The request fails at once without a connection, and is dropped when its connection ends.
        answer.ok()?.ok()
    }

    /// Closes the connection on which a request has timed out, if it carries no heartbeats and nothing has
    /// arrived on it since the request was sent. Nothing else would notice that such a connection is broken,
    /// for example because a firewall has forgotten it.
    fn close_if_unheard(&self, to: DiskId, sent_at: Time) {
        if let Some(outbox) = self.links.table.borrow().dialled_outbox(to)
            && outbox.heard.get() <= sent_at
            && !self.agent.borrow().sends_heartbeats_to(to)
        {
            outbox.close();
        }
    }

    /// Sends a request to one voter after the other, until `of_controller` accepts an answer. That function
    /// decodes an answer, and returns `None` for one from a voter that is not the controller. The result is
    /// `None` if no voter has answered as the controller.
    pub(super) async fn ask_controller<T>(
        &self,
        kind: u16,
        bytes: &[u8],
        of_controller: impl Fn(&[u8]) -> Option<T>,
    ) -> Option<T> {
        for voter in self.possible_controllers() {
            let answer = self.request(voter, kind, bytes.to_vec(), ANSWER_MAX).await;
            if let Some(answer) = answer.and_then(|answer| of_controller(&answer)) {
                return Some(answer);
            }
        }
        None
    }

    /// Voters that may be the controller, the most likely first.
    fn possible_controllers(&self) -> Vec<DiskId> {
        let agent = self.agent.borrow();
        ordered(agent.leader(self.now()), agent.voters().all())
    }

    /// Makes the node stop with an error.
    pub(super) fn fail(&self, reason: String) {
        self.failure.set_with(|| {
            tracing::error!(node = %self.id(), error = %reason, "cluster failed; the node is stopping");
            reason
        });
    }
}

/// Why the node has to stop. Only the first reason is kept.
#[derive(Debug, Default)]
pub(super) struct Failure {
    reason: RefCell<Option<String>>,
    failed: Notify,
}

impl Failure {
    /// Makes the node stop. `reason` is called only if this is the first failure.
    pub(super) fn set_with(&self, reason: impl FnOnce() -> String) {
        self.reason.borrow_mut().get_or_insert_with(reason);
        self.failed.notify_one();
    }

    /// Returns, with the reason, once the node can't continue.
    pub(super) async fn wait(&self) -> String {
        loop {
            let failed = self.failed.notified();
            if let Some(reason) = self.reason.borrow().clone() {
                return reason;
            }
            failed.await;
        }
    }
}

fn ordered(leader: Option<DiskId>, voters: impl Iterator<Item = DiskId>) -> Vec<DiskId> {
    leader.into_iter().chain(voters.filter(|voter| Some(*voter) != leader)).collect()
}

pub(super) fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_voters_are_asked_after_the_known_leader() {
        let voters = || [1, 2, 3].map(DiskId).into_iter();
        assert_eq!(ordered(Some(DiskId(2)), voters()), [2, 1, 3].map(DiskId));
        assert_eq!(ordered(Some(DiskId(9)), voters()), [9, 1, 2, 3].map(DiskId), "it has lost its vote");
        assert_eq!(ordered(None, voters()), [1, 2, 3].map(DiskId));
    }
}
