//! Memory of an idle connection: the figures of `docs/CAPACITY.md`, for `multibeam doctor`.

use crate::config::NodeConfig;
use crate::event_loop::footprint;

/// Memory budget of the node for an idle connection with a topic of its own.
pub const BUDGET_BYTES: usize = 512;

/// Kernel memory of a connected TCP socket in an epoll set, as measured on Linux 6.
pub const KERNEL_BYTES: usize = 4100;

/// State of rustls for an established connection, as measured.
pub const TLS_BYTES: usize = 3400;

/// Rights of a token with a short subject and short filters.
pub const TOKEN_BYTES: usize = 136;

/// Memory of node and kernel for an idle WebSocket connection, with TLS and a token if the node accepts them.
#[must_use]
pub fn connection_bytes(config: &NodeConfig) -> usize {
    let tls = if config.tls.is_some() { TLS_BYTES } else { 0 };
    let token = if config.auth.has_keys() { TOKEN_BYTES } else { 0 };
    BUDGET_BYTES + KERNEL_BYTES + footprint().transport + tls + token
}
