//! [`DiskReporter`]: keeps the state of this node's disk up to date in the metadata, where placement reads
//! it.

use crate::control::base::Base;
use crate::control::proposals::Proposer;
use crate::platform::Platform;
use multibeam_cluster::metadata::Op;
use multibeam_model::Time;
use multibeam_model::store::DiskState;
use multibeam_replication::PROPOSAL_RETRY;
use std::cell::Cell;
use std::rc::Rc;

pub(super) struct DiskReporter<P: Platform> {
    base: Rc<Base<P>>,
    proposer: Rc<Proposer<P>>,
    next_report: Cell<Time>,
}

impl<P: Platform> DiskReporter<P> {
    pub(super) fn new(base: &Rc<Base<P>>, proposer: &Rc<Proposer<P>>) -> Self {
        Self { base: Rc::clone(base), proposer: Rc::clone(proposer), next_report: Cell::default() }
    }

    /// Proposes the state unless the metadata has it. It has to be called at each heartbeat.
    pub(super) fn update(&self, state: DiskState, now: Time) {
        let own = self.base.agent.borrow().own_replica();
        let metadata = self.base.metadata();
        // `is_current` means that this process is a member. Until then, the metadata has no entry for it.
        let is_outdated = metadata.is_current(&own) && metadata.members()[&own.node].disk_state != state;
        if !is_outdated || now < self.next_report.get() || !self.base.settings.is_configured() {
            return;
        }
        self.next_report.set(now + PROPOSAL_RETRY);
        let report = Op::SetDiskState { node: own.node, incarnation: own.incarnation, state };
        let proposer = Rc::clone(&self.proposer);
        self.base.platform.spawn(async move { proposer.propose_changes(vec![report]).await });
    }
}
