//! Changes the topic classes of the cluster.

use super::Cluster;
use crate::platform::Platform;
use multibeam_proto::cluster::metadata::Op;
use multibeam_proto::{Class, ClassError, ClassSet};
use std::time::Duration;

/// Time for the change to be agreed on and to reach this node.
const APPLIED_MAX: Duration = Duration::from_secs(5);

/// Pause before another look at the metadata, and another attempt.
const RETRY: Duration = Duration::from_millis(100);

/// Why the topic classes were not changed.
#[derive(Debug, thiserror::Error)]
pub enum ClassesError {
    #[error("{0}")]
    Invalid(#[from] ClassError),
    #[error("this node belongs to no cluster yet: bootstrap one or let it join")]
    NoCluster,
    #[error(
        "the cluster has not agreed on the change within {} s: see 'multibeam cluster status', and apply it again",
        APPLIED_MAX.as_secs()
    )]
    NotAgreed,
    #[error("the classes were changed by another command at the same time: compare them again")]
    ChangedMeanwhile,
}

impl<P: Platform> Cluster<P> {
    /// Replaces the topic classes on all nodes. Works at each of them.
    ///
    /// # Errors
    /// See [`ClassesError`]. With [`ClassesError::NotAgreed`] the change may still follow.
    pub async fn apply_classes(&self, classes: Vec<Class>) -> Result<(), ClassesError> {
        let present = self.metadata().classes().cloned().ok_or(ClassesError::NoCluster)?;
        present.replaced_by(classes.clone())?;
        let is_applied = |set: &ClassSet| set.iter().map(|(_, class)| class).eq(&classes);
        let deadline = self.now() + APPLIED_MAX;
        loop {
            match self.metadata().classes() {
                Some(set) if is_applied(set) => return Ok(()),
                Some(set) if *set != present => return Err(ClassesError::ChangedMeanwhile),
                _ if self.now() >= deadline => return Err(ClassesError::NotAgreed),
                _ => {}
            }
            self.propose_changes(vec![Op::SetClasses { classes: classes.clone() }]).await;
            self.inner.platform.sleep(RETRY).await;
        }
    }
}
