//! Backups of the metadata: topic classes, revocations and the epoch.

use super::{BootstrapError, ClassesError, Operator, RevokeError};
use crate::control::proposals::APPLIED_MAX;
use crate::platform::Platform;
use multibeam_cluster::CLOCK_DIFFERENCE_MAX_MS;
use multibeam_cluster::metadata::{Backup, BadBackup, ClusterMetadata};
use multibeam_model::class::PlanId;
use multibeam_wire::link::ClusterId;
use serde::{Deserialize, Serialize};

/// Revocations in one request to the controller. So many removals from the longest topics fit into a batch.
const REVOCATIONS_AT_ONCE: usize = 192;

/// What was restored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreReport {
    /// Id of the cluster, 32 digits.
    pub cluster: String,
    /// The cluster was created from the backup.
    pub created: bool,
    pub classes: usize,
    pub revocations: usize,
    /// The plan that moves topics of a running cluster to the restored classes. It is absent if none moves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<PlanId>,
}

/// Why a backup was not restored, or only in part. The command can be repeated.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(transparent)]
    Backup(#[from] BadBackup),
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    #[error(transparent)]
    Classes(#[from] ClassesError),
    #[error(transparent)]
    Revocations(#[from] RevokeError),
    #[error(
        "the backup is newer than this cluster's clocks, so restoring it could reuse message positions: \
         restore it to nodes with empty data directories, instead of running 'multibeam cluster bootstrap'"
    )]
    EpochAhead,
}

impl<P: Platform> Operator<P> {
    /// The metadata that this node has, also without a quorum. `None` before it has any.
    #[must_use]
    pub fn backup(&self) -> Option<Backup> {
        self.base.metadata().backup(self.base.own().cluster)
    }

    /// Creates a cluster from a backup, as a bootstrap does. If this node has a cluster, that gets the
    /// classes of the backup, and its revocations beside the present ones.
    ///
    /// # Errors
    /// See [`RestoreError`].
    pub async fn restore(&self, backup: Backup) -> Result<RestoreReport, RestoreError> {
        let metadata = ClusterMetadata::restored(&backup)?;
        let classes = backup.classes.len();
        let revocations = backup.revocations.len();
        let created = self.base.own().cluster == ClusterId::default();
        let plan = if created {
            self.bootstrap_from(&metadata).await?;
            None
        } else if self.base.has_lost_quorum() {
            return Err(BootstrapError::QuorumLost(self.base.own().cluster).into());
        } else {
            let latest = self.base.agreed_ms().unwrap_or(u64::MAX).saturating_add(CLOCK_DIFFERENCE_MAX_MS);
            if backup.epoch > latest.max(self.base.metadata().epoch()) {
                return Err(RestoreError::EpochAhead);
            }
            for some in backup.revocations.iter().collect::<Vec<_>>().chunks(REVOCATIONS_AT_ONCE) {
                // This waits until the cluster has agreed on them.
                self.add_revocations(some, self.base.now() + APPLIED_MAX).await?;
            }
            self.apply_classes(backup.classes, &[]).await?
        };
        tracing::info!(node = %self.base.id(), of = ?backup.cluster, classes, revocations, "backup restored");
        Ok(RestoreReport {
            cluster: format!("{:032x}", self.base.own().cluster.0),
            created,
            classes,
            revocations,
            plan,
        })
    }
}
