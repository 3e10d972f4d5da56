//! Changes the topic classes of the cluster.

use super::Cluster;
use super::routes::APPLIED_MAX;
use crate::platform::Platform;
use multibeam_proto::cluster::metadata::Op;
use multibeam_proto::{Class, ClassError, ClassSet};

/// Why the topic classes were not changed.
#[derive(Debug, thiserror::Error)]
pub enum ClassesError {
    #[error("{0}")]
    Invalid(#[from] ClassError),
    #[error(
        "this node is not in a cluster yet: run 'multibeam cluster bootstrap', or wait until it has joined"
    )]
    NoCluster,
    #[error(
        "the cluster did not confirm the change within {} s: check 'multibeam cluster status', and apply \
         it again",
        APPLIED_MAX.as_secs()
    )]
    NotAgreed,
    #[error("another command changed the classes at the same time: check them, and apply your change again")]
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
        let agreed = self.propose_until(self.now() + APPLIED_MAX, |metadata| match metadata.classes() {
            Some(set) if is_applied(set) => Ok(Vec::new()),
            Some(set) if *set != present => Err(ClassesError::ChangedMeanwhile),
            Some(_) | None => Ok(vec![Op::SetClasses { classes: classes.clone() }]),
        });
        agreed.await?.then_some(()).ok_or(ClassesError::NotAgreed)
    }
}
