//! Recovery from a lost quorum: one surviving node becomes the only voter of a cluster with a new id.
//!
//! The new id keeps the former majority out. Other survivors take it when they dial this node
//! (`rollback_check.rs`), and the controller adds voters as usual.

use super::Operator;
use crate::peer::hex;
use crate::platform::Platform;
use multibeam_cluster::NotRecoverable;
use multibeam_cluster::metadata::{ClusterMetadata, PartitionRecord, Recovery};
use multibeam_model::class::PartitionId;
use multibeam_wire::link::DiskId;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Time for the node to elect itself, which takes an election timeout and a few disk writes.
const ELECTED_MAX: Duration = Duration::from_secs(8);

/// What the operator has asked for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RecoverOptions {
    /// Only report what would happen.
    pub dry_run: bool,
    /// All partitions in memory begin a new, empty generation.
    pub discard_messages: bool,
    /// Recover although the clock of this node is ahead of those of the voters.
    pub trust_clock: bool,
    /// The survivors that a dry run has reported. The recovery is refused if they differ.
    pub survivors: Option<Vec<String>>,
}

/// What a recovery would do, or has done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryReport {
    /// False after a dry run.
    pub recovered: bool,
    /// The present id of the cluster, 32 digits.
    pub cluster: String,
    /// Id of this node, which becomes the only voter.
    pub node: String,
    /// Link addresses of the nodes that go on, including this one.
    pub survivors: Vec<String>,
    /// Link addresses of the members and voters that are given up.
    pub lost: Vec<String>,
    /// Partitions in memory that keep their messages.
    pub partitions_kept: usize,
    /// All other partitions. Their in-sync replicas are given up.
    pub partitions_renewed: usize,
    /// How many of those are on disk. They keep the most complete copy that a survivor has.
    pub partitions_from_copies: usize,
    pub classes: usize,
    pub revocations: usize,
}

/// Why a cluster was not recovered.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    #[error(transparent)]
    NotRecoverable(#[from] NotRecoverable),
    #[error("the set of surviving nodes changed after you confirmed it: repeat the command")]
    SurvivorsChanged,
    #[error("{0}")]
    Superseded(String),
    /// An error of the store or of the consensus.
    #[error("{0}")]
    Failed(String),
}

impl<P: Platform> Operator<P> {
    /// Makes this node the only voter, with all that it knows. Its messages stay, as do those of the nodes
    /// that it is linked with.
    ///
    /// # Errors
    /// See [`RecoverError`]. Nothing was changed, except with [`RecoverError::Failed`].
    pub async fn recover(&self, options: RecoverOptions) -> Result<RecoveryReport, RecoverError> {
        // Entries that this node does not know to be committed may have been acknowledged, so they count too.
        let logged = self.base.consensus.metadata_of_whole_log().await.map_err(failed)?;
        let before = ClusterMetadata::later_of(&logged, &self.base.metadata());
        if let Some(reason) = self.rollback_check.superseded() {
            return Err(RecoverError::Superseded(reason));
        }
        let own = self.base.own();
        // This also decides whether the recovery is allowed. It fails if there is no metadata, if a majority
        // of the voters is still reachable, if a linked node is the better one to recover from, or if this
        // node's clock is ahead and not trusted.
        let others = self.base.agent.borrow().survivors(&before, options.trust_clock, self.base.now())?;
        let recovery = Recovery {
            cluster: own.cluster.recovered(self.base.platform.random()),
            survivors: others.into_iter().chain([own.disk]).collect(),
            discards_messages: options.discard_messages,
            time_ms: self.base.agreed_ms().unwrap_or_else(|| self.base.platform.wall_ms()),
        };
        let mut after = before.clone();
        after.recover(&recovery);
        let report = self.report(&before, &after, &recovery);
        if options.dry_run {
            return Ok(report);
        }
        if options.survivors.is_some_and(|confirmed| confirmed != report.survivors) {
            return Err(RecoverError::SurvivorsChanged);
        }
        // This stores the new cluster id, closes the control connections, and replaces the log of the
        // consensus. `None` for the first voters makes this node the only one.
        self.begin_with(recovery.cluster, None, &after).await.map_err(failed)?;
        let cluster = format!("{:032x}", recovery.cluster.0);
        tracing::warn!(
            node = %self.base.id(),
            %cluster,
            lost = %report.lost.join(", "),
            partitions_renewed = report.partitions_renewed,
            "cluster recovered from a lost quorum; this node is the only voter until others join"
        );
        // The recovery is durable by now, so it has succeeded even if the lease takes longer.
        self.lease.wait(ELECTED_MAX).await;
        Ok(RecoveryReport { recovered: true, cluster, ..report })
    }

    /// Describes what `recovery` keeps and loses, from the metadata before and after it. The report is that
    /// of a dry run, with the old cluster id.
    fn report(
        &self,
        before: &ClusterMetadata,
        after: &ClusterMetadata,
        recovery: &Recovery,
    ) -> RecoveryReport {
        let agent = self.base.agent.borrow();
        let own = agent.node_identity();
        let address = |disk: DiskId| match before.address_of(disk) {
            Some(address) => address.to_owned(),
            None if disk == own.disk => own.address.to_string(),
            None => format!("disk {}", hex(disk.0)),
        };
        let addresses = |disks: &mut dyn Iterator<Item = DiskId>| {
            disks.map(address).collect::<std::collections::BTreeSet<_>>().into_iter().collect()
        };
        let disks = before.members().values().map(|member| member.disk).chain(agent.clocks().voters().all());
        // After a restart without a majority, the metadata still names the earlier process of a survivor.
        let linked: Vec<_> =
            agent.peers(self.base.now()).map(|status| (status.peer.node, status.peer.incarnation)).collect();
        let is_kept = |(id, record): &(&PartitionId, &PartitionRecord)| {
            let processes = || linked.iter().copied().chain([(own.node, own.incarnation)]);
            let mut living = record.in_sync.iter().filter(|replica| !after.is_dead(**id, replica));
            living.any(|replica| processes().any(|process| process == (replica.node, replica.incarnation)))
        };
        let partitions_kept = after.records().iter().filter(is_kept).count();
        RecoveryReport {
            recovered: false,
            cluster: format!("{:032x}", own.cluster.0),
            node: hex(own.node.0),
            survivors: addresses(&mut recovery.survivors.iter().copied()),
            lost: addresses(&mut disks.filter(|disk| !recovery.survivors.contains(disk))),
            partitions_kept,
            partitions_renewed: after.records().len() - partitions_kept,
            partitions_from_copies: after.records().keys().filter(|id| after.is_on_disk(**id)).count(),
            classes: after.classes().map_or(0, |classes| classes.configured().len()),
            revocations: after.revoked().len(),
        }
    }
}

fn failed(error: impl ToString) -> RecoverError {
    RecoverError::Failed(error.to_string())
}
