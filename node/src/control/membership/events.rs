//! Event log of the cluster: logs changes of membership, controller, voters and partitions, each once.
//!
//! It compares the state with that of the last call. Events that happen at one place in the code are logged
//! there.

use crate::peer::hex;
use multibeam_cluster::RaftState;
use multibeam_cluster::metadata::{ClusterMetadata, Departure, PlanState, Refusal};
use multibeam_model::Replica;
use multibeam_model::class::{ClassSet, Plan};
use multibeam_wire::link::{DiskId, VoterSet};
use std::sync::Arc;

/// The state that was logged last.
#[derive(Debug)]
pub(super) struct EventLog {
    /// Id of this node, 16 hexadecimal digits.
    node: String,
    metadata: Arc<ClusterMetadata>,
    partitions_offline: usize,
    /// The term in which this node is controller.
    controller_term: Option<u64>,
    voters: VoterSet,
    refusal: Option<Refusal>,
    /// The replicas that were logged as slow, and not yet as recovered.
    slow_replicas: Vec<Replica>,
    /// Times that a replica became slow.
    slow_replicas_found: u64,
}

impl EventLog {
    pub(super) fn new(node: String) -> Self {
        Self {
            node,
            metadata: Arc::default(),
            partitions_offline: 0,
            controller_term: None,
            voters: VoterSet::default(),
            refusal: None,
            slow_replicas: Vec::new(),
            slow_replicas_found: 0,
        }
    }

    pub(super) fn epoch(&self) -> u64 {
        self.metadata.epoch()
    }

    /// Logs the changes of members, classes and offline partitions since the last call. `offline` is the
    /// number of partitions without a leader and without a live in-sync replica.
    pub(super) fn log_metadata(&mut self, metadata: &Arc<ClusterMetadata>, offline: usize) {
        let node = self.node.as_str();
        let epoch = metadata.epoch();
        let before = std::mem::replace(&mut self.metadata, Arc::clone(metadata));
        // The first metadata would otherwise log a join for each member.
        if before.members().is_empty() {
            tracing::info!(%node, epoch, members = metadata.members().len(), "cluster metadata received");
        } else {
            for (id, member) in metadata.members() {
                if before.members().get(id).is_none_or(|earlier| earlier.incarnation != member.incarnation) {
                    let peer = hex(id.0);
                    let incarnation = member.incarnation.0;
                    tracing::info!(
                        %node,
                        %peer,
                        address = %member.address,
                        incarnation,
                        epoch,
                        "member joined"
                    );
                }
            }
            for id in before.members().keys().filter(|id| !metadata.members().contains_key(id)) {
                let peer = hex(id.0);
                let address = &before.members()[id].address;
                match metadata.departed().get(id).map(|gone| gone.reason) {
                    Some(Departure::Failed) if peer == node => {
                        tracing::info!(%node, epoch, "this node was removed because it did not respond, and joins again")
                    }
                    Some(Departure::Failed) => {
                        tracing::warn!(
                            %node,
                            %peer,
                            %address,
                            epoch,
                            "member failed: it stopped responding; start it again, or run 'multibeam \
                             cluster remove' if it is permanently gone"
                        )
                    }
                    Some(Departure::Excluded) => {
                        tracing::warn!(
                            %node,
                            %peer,
                            %address,
                            epoch,
                            "member excluded: it could not exchange data with all others; check the network \
                             and firewalls between the nodes"
                        );
                    }
                    reason => {
                        tracing::info!(
                            %node,
                            %peer,
                            %address,
                            epoch,
                            reason = reason.map(Departure::label),
                            "member left"
                        )
                    }
                }
            }
        }
        if let Some((before, now)) = before.classes().zip(metadata.classes())
            && before != now
        {
            log_class_change(node, before, now, metadata);
        }
        let before = std::mem::replace(&mut self.partitions_offline, offline);
        if offline > before {
            tracing::warn!(
                %node,
                epoch,
                partitions = offline,
                "partitions offline: no live in-sync replica; start the missing nodes, which 'multibeam \
                 cluster status' lists"
            );
        } else if offline == 0 && before > 0 {
            tracing::info!(%node, epoch, "all partitions are online again");
        }
    }

    /// Logs when this node becomes or ceases to be the controller, and when a change of voters is complete.
    pub(super) fn log_consensus(&mut self, raft: &RaftState) {
        let node = self.node.as_str();
        let term = raft.term;
        let controller_term = raft.is_controller.then_some(term);
        if controller_term != self.controller_term {
            match (self.controller_term, controller_term) {
                (_, Some(term)) => tracing::info!(%node, term, "elected controller"),
                (Some(_), None) => tracing::info!(%node, term, "no longer controller"),
                (None, None) => {}
            }
            self.controller_term = controller_term;
        }
        // During a change there are two sets; the event is its end.
        let voters = raft.voters.present;
        if raft.voters_committed && raft.voters.before.is_empty() && voters != self.voters {
            let disks: Vec<String> = voters.disks().iter().map(|DiskId(disk)| hex(*disk)).collect();
            tracing::info!(%node, term, voters = %disks.join(","), "new set of voters");
            self.voters = voters;
        }
    }

    /// Logs why the controller's last proposal was refused, unless the reason is the same as before.
    pub(super) fn log_refusal(&mut self, refusal: Option<Refusal>) {
        if let Some(error) = refusal
            && self.refusal != refusal
        {
            tracing::warn!(node = %self.node, %error, "a change to the cluster was refused");
        }
        self.refusal = refusal;
    }

    /// Logs the replicas that have become slow since the last call, and those that no longer are. `slow`
    /// lists all that are slow now.
    ///
    /// A replica is slow if its acknowledgements to a leader on this node keep arriving late. The shards
    /// decide that, and drop it from the in-sync sets; this function only reports it.
    pub(super) fn log_slow_replicas(&mut self, slow: Vec<Replica>) {
        let node = self.node.as_str();
        for replica in slow.iter().filter(|replica| !self.slow_replicas.contains(replica)) {
            let address = self.metadata.members().get(&replica.node).map(|member| member.address.as_str());
            let peer = hex(replica.node.0);
            tracing::warn!(
                %node,
                %peer,
                address,
                "replica is slow, so publishes stop waiting for it where enough other replicas are in \
                 sync; check that node's CPU and network"
            );
            self.slow_replicas_found += 1;
        }
        for replica in self.slow_replicas.iter().filter(|replica| !slow.contains(replica)) {
            tracing::info!(%node, peer = %hex(replica.node.0), "replica is no longer slow");
        }
        self.slow_replicas = slow;
    }

    pub(super) const fn slow_replicas_found(&self) -> u64 {
        self.slow_replicas_found
    }
}

/// Logs the beginning and the end of plans, and classes that have begun to apply.
fn log_class_change(node: &str, before: &ClassSet, now: &ClassSet, metadata: &ClusterMetadata) {
    let epoch = metadata.epoch();
    if let Some(plan) = before.plan().map(Plan::id)
        && let PlanState::Dropped(reason) = metadata.plan_state(plan)
    {
        tracing::warn!(%node, epoch, ?reason, "change of the topic classes dropped; no topic has moved");
    }
    if before.configured() != now.configured() {
        tracing::info!(%node, epoch, classes = now.configured().len(), "topic classes changed");
    }
    if let Some(plan) = now.plan().filter(|plan| before.plan().map(Plan::id) != Some(plan.id())) {
        let partitions = plan.parents().len();
        tracing::info!(%node, epoch, partitions, "change of the topic classes begun; copying messages");
    }
}
