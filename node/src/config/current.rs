//! The settings in force, which all threads read from one snapshot cell.
//!
//! ```text
//!  settings, keys, certificates ─┐                        ┌─► each shard, once per turn
//!  keys of session tickets ──────┼─► runtime thread ─► cell ─► admin thread, once per request
//!  wall clock ───────────────────┘                        └─► monitor
//! ```

use super::NodeConfig;
use multibeam_rings::snapshot;
use multibeam_token::Policy;
use std::sync::Arc;

/// One version of the settings, with the keys and certificates that they name.
#[derive(Clone, Debug)]
pub struct Current {
    /// Its field `shard.access` has the keys for tokens.
    pub config: NodeConfig,
    /// TLS and WebSocket for clients.
    pub transports: multibeam_transport::Settings,
}

/// The only writer of the cell.
pub type CurrentPublisher = snapshot::Publisher<Arc<Current>>;
/// Creates readers on any thread.
pub type CurrentReaders = snapshot::Readers<Arc<Current>>;
/// One thread's access to the cell.
pub type CurrentReader = snapshot::Reader<Arc<Current>>;

impl Current {
    /// Creates a cell with its first version.
    #[must_use]
    pub fn cell(
        config: NodeConfig,
        transports: multibeam_transport::Settings,
    ) -> (CurrentPublisher, CurrentReaders) {
        snapshot::cell(Arc::new(Self { config, transports }))
    }

    /// The keys for tokens, and the rights of clients without one.
    #[must_use]
    pub fn policy(&self) -> &Arc<Policy> {
        &self.config.shard.access.policy
    }
}
