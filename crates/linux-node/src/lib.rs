//! A Multibeam node, compiled for Linux.
//!
//! [`multibeam_node::run()`] is generic over its platform, so its code is compiled in the crate that chooses
//! one. This crate chooses Linux, once for all binaries and tests. The simulator chooses its own platform and
//! does not depend on this crate.

#![forbid(unsafe_code)]

use multibeam_node::Ready;
use multibeam_node::config::NodeConfig;
use multibeam_node::linux::os::{self, ServeError};

/// Runs a node on this thread until SIGTERM or SIGINT, and calls `ready` when it has opened its ports.
///
/// # Errors
/// The node could not start, or has stopped without being asked to.
pub fn serve(config: NodeConfig, ready: Box<dyn FnOnce(&Ready)>) -> Result<(), ServeError> {
    os::serve(config, async |platform, config| {
        multibeam_node::run(platform, config, |started, _| ready(started)).await
    })
}
