//! [`Operator`]: the commands with which an operator changes the cluster, from its bootstrap to its recovery.

mod backup;
mod bootstrap;
mod classes;
mod configured;
mod progress;
mod recovery;
mod removal;
mod revocations;

pub use backup::{RestoreError, RestoreReport};
pub(super) use bootstrap::resume as resume_bootstrap;
pub use bootstrap::{BootstrapError, Bootstrapped};
pub use classes::{ClassChange, ClassChangeState, ClassesError};
pub(super) use configured::ClassFollower;
pub use progress::{DrainProgress, DrainState, MayStop, UnknownNode};
pub use recovery::{RecoverError, RecoverOptions, RecoveryReport};
pub use removal::{AbandonError, DrainError, RemoveError};
pub use revocations::{KnownRevocations, RevokeError};

use crate::control::base::Base;
use crate::control::class_states::ClassStates;
use crate::control::drain::Drain;
use crate::control::estimates::Estimates;
use crate::control::lease::Lease;
use crate::control::logs::StoredLogs;
use crate::control::membership::Membership;
use crate::control::monitoring::Monitoring;
use crate::control::proposals::Proposer;
use crate::control::queries::Queries;
use crate::control::reload::Reloader;
use crate::control::rollback_check::OwnRollbackCheck;
use crate::platform::Platform;
use std::rc::Rc;

/// Carries out the commands of operators. It has no state of its own, because their results are in the
/// metadata and the store.
pub struct Operator<P: Platform> {
    pub(super) base: Rc<Base<P>>,
    pub(super) reloader: Rc<Reloader<P>>,
    pub(super) proposer: Rc<Proposer<P>>,
    pub(super) lease: Rc<Lease<P>>,
    pub(super) drain: Rc<Drain<P>>,
    pub(super) rollback_check: Rc<OwnRollbackCheck<P>>,
    pub(super) queries: Rc<Queries<P>>,
    pub(super) membership: Rc<Membership<P>>,
    pub(super) logs: Rc<StoredLogs<P>>,
    pub(super) estimates: Rc<Estimates<P>>,
    pub(super) class_states: Rc<ClassStates<P>>,
    pub(super) monitoring: Rc<Monitoring<P>>,
}
