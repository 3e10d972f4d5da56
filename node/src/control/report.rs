//! [`Reporter`]: the status, the warnings and the metrics of this node. It reads the other components and
//! changes nothing.

mod health;
mod metrics;
mod reading;
mod status;

pub use health::AbsentStatus;
pub use metrics::{ClusterMetric, ClusterMetrics, LeaseStatus};
pub use status::{ClusterStatus, LinkStatus, MemberStatus, VoterStatus};

use crate::control::base::Base;
use crate::control::class_states::ClassStates;
use crate::control::clock::WallClock;
use crate::control::drain::Drain;
use crate::control::lease::Lease;
use crate::control::membership::Membership;
use crate::control::reload::Reloader;
use crate::control::rollback_check::OwnRollbackCheck;
use crate::control::routes::RouteSender;
use crate::linux::monitor::Monitor;
use crate::platform::Platform;
use crate::storage::StorageWatch;
use std::rc::Rc;

/// The sources of the reports. The reporter has no state of its own.
pub(super) struct Reporter<P: Platform> {
    pub(super) base: Rc<Base<P>>,
    pub(super) reloader: Rc<Reloader<P>>,
    pub(super) clock: Rc<WallClock<P>>,
    pub(super) routes: Rc<RouteSender<P>>,
    pub(super) lease: Rc<Lease<P>>,
    pub(super) drain: Rc<Drain<P>>,
    pub(super) rollback_check: Rc<OwnRollbackCheck<P>>,
    pub(super) membership: Rc<Membership<P>>,
    pub(super) class_states: Rc<ClassStates<P>>,
    pub(super) storage: StorageWatch,
    pub(super) monitor: Option<Monitor>,
}
