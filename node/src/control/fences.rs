//! Fencing votes: the controller requests them, and a voter stores them before it answers.

use crate::control::base::Base;
use crate::control::identity::{self, IdentityError};
use crate::control::requests::{self, FenceVotes};
use crate::peer::hex;
use crate::platform::Platform;
use multibeam_cluster::FenceRequest;
use multibeam_consensus::Store;
use multibeam_wire::link::DiskId;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use tokio::sync::Mutex;

/// The controller repeats its requests with every heartbeat. This state keeps them from piling up while a
/// disk is slow.
///
/// To fence a node, a voter promises to grant it no more leases, so that other nodes can take over its
/// partitions.
pub(super) struct Fences<P: Platform> {
    base: Rc<Base<P>>,
    /// The fencing votes that are durable. Locked while newer ones are written.
    stored: Mutex<Vec<u8>>,
    /// Voters that have not answered the last request yet.
    asked: RefCell<BTreeSet<DiskId>>,
}

impl<P: Platform> Fences<P> {
    /// Makes the votes of a new agent durable. `before` is what the store had at the start.
    pub(super) fn open(base: &Rc<Base<P>>, before: Option<&[u8]>) -> Result<Self, IdentityError> {
        let stored = base.agent.borrow().fences();
        identity::store_fences(&base.store, before, &stored)?;
        Ok(Self { base: Rc::clone(base), stored: Mutex::new(stored), asked: RefCell::default() })
    }

    /// Asks a voter, maybe this node, for fencing votes, and returns them. `None`: the voter did not answer,
    /// or has yet to answer an earlier request.
    pub(super) async fn request_votes(
        &self,
        voter: DiskId,
        requests: Vec<FenceRequest>,
    ) -> Option<FenceVotes> {
        // The controller asks again with each heartbeat, and requests must not pile up at a slow voter.
        if !self.asked.borrow_mut().insert(voter) {
            return None;
        }
        let votes = if voter == self.base.own().disk {
            self.handle_requests(&requests).await
        } else {
            let bytes = requests::encode(&requests);
            let timeout = self.base.settings.times.consensus_timeout;
            self.base
                .request(voter, requests::FENCES, bytes, timeout)
                .await
                .and_then(|bytes| requests::decode(&bytes))
        };
        self.asked.borrow_mut().remove(&voter);
        votes
    }

    /// Votes on the fence requests of a controller, and stores the votes before it returns them. Meanwhile
    /// the agent grants nothing to the fenced nodes already. `None`: the store failed, and the node stops.
    pub(super) async fn handle_requests(&self, requests: &[FenceRequest]) -> Option<FenceVotes> {
        let mut stored = self.stored.lock().await;
        let (results, fenced_before, pending, fences) = {
            let mut agent = self.base.agent.borrow_mut();
            let fenced_before = agent.pending_fences();
            let results = agent.handle_fence_requests(requests, self.base.now());
            (results, fenced_before, agent.pending_fences(), agent.fences())
        };
        // A vote that a restart could undo would let this voter grant a lease to a node that was removed.
        if fences != *stored {
            // If this future is dropped during the write, it is not known what the disk has.
            stored.clear();
            let written = fences.clone();
            // A counted write is reported to peers, so they can notice if this disk later loses it.
            let put = move |store: &Store| store.put_counted_property(identity::FENCES, &written);
            if let Err(error) = self.base.store.in_background(put).await {
                self.base.fail(error.to_string());
                return None;
            }
            *stored = fences;
        }
        for target in pending.iter().filter(|target| !fenced_before.contains(target)) {
            let node = self.base.id();
            let peer = hex(target.node.0);
            let incarnation = target.incarnation.0;
            tracing::info!(
                %node,
                %peer,
                incarnation,
                "voted to fence a node, so that others can take over its partitions"
            );
        }
        Some(FenceVotes { results, pending })
    }
}
