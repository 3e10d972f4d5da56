//! Fencing votes: the controller requests them, and a voter stores them before it answers.

use super::requests::{self, FenceVotes};
use super::{Cluster, identity};
use crate::peer::hex;
use crate::platform::Platform;
use multibeam_consensus::Store;
use multibeam_proto::cluster::FenceRequest;
use multibeam_wire::link::DiskId;
use std::cell::RefCell;
use std::collections::BTreeSet;
use tokio::sync::Mutex;

/// The controller repeats its requests with every heartbeat. This state keeps them from piling up while a disk is slow.
#[derive(Debug)]
pub(super) struct Fences {
    /// The fencing votes that are durable. Locked while newer ones are written.
    stored: Mutex<Vec<u8>>,
    /// Voters that have not answered the last request yet.
    asked: RefCell<BTreeSet<DiskId>>,
}

impl Fences {
    pub(super) fn new(stored: Vec<u8>) -> Self {
        Self { stored: Mutex::new(stored), asked: RefCell::default() }
    }
}

impl<P: Platform> Cluster<P> {
    /// Asks a voter, maybe this node, for fencing votes, and passes them to the agent.
    pub(super) async fn request_fences(&self, voter: DiskId, requests: Vec<FenceRequest>) {
        if !self.inner.fences.asked.borrow_mut().insert(voter) {
            return;
        }
        let votes = if voter == self.own().disk {
            self.handle_fence_requests(&requests).await
        } else {
            let (bytes, timeout) = (requests::encode(&requests), self.inner.settings.times.consensus_timeout);
            self.request(voter, requests::FENCES, bytes, timeout)
                .await
                .and_then(|bytes| requests::decode(&bytes))
        };
        self.inner.fences.asked.borrow_mut().remove(&voter);
        if let Some(FenceVotes { results, pending }) = votes {
            self.inner.agent.borrow_mut().handle_fence_votes(voter, &results, &pending, self.now());
            self.process_outputs();
        }
    }

    /// Votes on the fence requests of a controller, and stores the votes before it returns them. Meanwhile the agent
    /// grants nothing to the fenced nodes already. `None`: the store failed, and the node stops.
    pub(super) async fn handle_fence_requests(&self, requests: &[FenceRequest]) -> Option<FenceVotes> {
        let mut stored = self.inner.fences.stored.lock().await;
        let (results, fenced_before, pending, fences) = {
            let mut agent = self.inner.agent.borrow_mut();
            let fenced_before = agent.pending_fences();
            let results = agent.handle_fence_requests(requests, self.now());
            (results, fenced_before, agent.pending_fences(), agent.fences())
        };
        if fences != *stored {
            // If this future is dropped during the write, it is not known what the disk has.
            stored.clear();
            let written = fences.clone();
            let put = move |store: &Store| store.put_counted_property(identity::FENCES, &written);
            if let Err(error) = self.inner.store.in_background(put).await {
                self.fail(error.to_string());
                return None;
            }
            *stored = fences;
        }
        for target in pending.iter().filter(|target| !fenced_before.contains(target)) {
            let (node, peer, incarnation) = (self.id(), hex(target.node.0), target.incarnation.0);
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
