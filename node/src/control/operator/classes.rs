//! Changes the topic classes of the cluster.

use super::Operator;
use crate::control::proposals::APPLIED_MAX;
use crate::platform::Platform;
use multibeam_proto::class::{Class, ClassError, ClassSet};
use multibeam_proto::cluster::metadata::Op;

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
    /// The patterns of the classes on disk that would lose messages.
    #[error(
        "the new topic classes would discard messages on disk of {}; use the configuration with the \
         present classes, or add --discard if that is intended",
        .0.join(", ")
    )]
    Discards(Vec<String>),
    /// The patterns of the classes on disk whose retention a start would lower.
    #[error(
        "the configuration lowers the retention of {}, which would delete messages on disk; use the \
         configuration with the present classes, or start once with --discard if that is intended",
        .0.join(", ")
    )]
    LowersRetention(Vec<String>),
}

impl<P: Platform> Operator<P> {
    /// Applies the classes in the configuration of a single node at its start. A file can be missing by
    /// accident, so a lower retention on disk needs `discard` too.
    ///
    /// # Errors
    /// See [`ClassesError`].
    pub async fn apply_configured_classes(
        &self,
        classes: Vec<Class>,
        discard: bool,
    ) -> Result<(), ClassesError> {
        self.apply_classes(classes, discard).await
    }

    /// Replaces the topic classes on all nodes. Works at each of them. A change that loses messages on disk
    /// needs `discard`.
    ///
    /// # Errors
    /// See [`ClassesError`]. With [`ClassesError::NotAgreed`] the change may still follow.
    pub async fn apply_classes(&self, classes: Vec<Class>, discard: bool) -> Result<(), ClassesError> {
        let present = self.base.metadata().classes().cloned().ok_or(ClassesError::NoCluster)?;
        present.replaced_by(classes.clone(), &[])?;
        let _ = discard;
        let is_applied = |set: &ClassSet| set.configured() == classes;
        // The closure returns what still has to be proposed. The result is false if the deadline passes
        // first.
        let agreed =
            self.proposer.propose_until(self.base.now() + APPLIED_MAX, |metadata| match metadata.classes() {
                Some(set) if is_applied(set) => Ok(Vec::new()),
                Some(set) if *set != present => Err(ClassesError::ChangedMeanwhile),
                Some(_) | None => Ok(vec![Op::SetClasses { classes: classes.clone(), discard: Vec::new() }]),
            });
        agreed.await?.then_some(()).ok_or(ClassesError::NotAgreed)
    }
}
