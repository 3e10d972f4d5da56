//! Detects that the consensus has failed: openraft runs as a task, which can exit unnoticed.

use super::{Consensus, ServerWatch};
use crate::store::Store;
use crate::types::Types;
use openraft::ServerState;
use openraft::errors::Fatal;
use std::future::pending;
use std::time::Duration;

/// Interval of the checks for a task that hangs; its exit is noticed at once.
const PING: Duration = Duration::from_secs(1);

/// The interval on all nodes but the leader, whose wake-ups add up in a large cluster.
const FOLLOWER_PING: Duration = Duration::from_secs(10);

impl Consensus {
    /// Waits until the consensus of this node has failed and returns the reason. Its status is then
    /// meaningless, and the process should exit. Never returns after [`Consensus::shutdown`].
    pub async fn failed(&self) -> String {
        let mut servers = ServerWatch::new(&self.inner.raft);
        loop {
            let interval = if servers.last.state == ServerState::Leader { PING } else { FOLLOWER_PING };
            tokio::select! {
                biased;
                _ = servers.changed() => {}
                () = self.inner.store.await_fault() => {}
                () = tokio::time::sleep(interval) => {}
            }
            let ended = self.inner.raft.is_initialized().await.err();
            if self.inner.stopping.get().is_some() {
                return pending().await;
            }
            // A failed write of the node's own properties counts as well: openraft may not use the disk for a
            // long time.
            match (ended, self.inner.store.fault()) {
                (Some(fatal), _) => return reason(&self.inner.store, &fatal),
                (None, Some(fault)) => return fault.to_string(),
                (None, None) => {}
            }
        }
    }
}

/// Explains why openraft has stopped.
pub(super) fn reason(store: &Store, fatal: &Fatal<Types>) -> String {
    match (store.fault(), fatal) {
        (Some(fault), _) => fault.to_string(),
        (None, Fatal::StorageError(error)) => {
            format!(
                "Raft can't access its store in the data directory ({error}); check the disk, and restart \
                 the node"
            )
        }
        (None, Fatal::Panicked) => {
            "the Raft task has panicked; restart the node, and report the panic from its log as a bug".into()
        }
        (None, Fatal::Stopped) => "the Raft task has stopped for an unknown reason; restart the node".into(),
    }
}
