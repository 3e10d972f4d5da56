//! Links to other nodes. `links` dials and accepts connections, and runs the control connections on the
//! runtime thread. [`link_thread`] runs the data connections. [`link_tls`] secures both kinds.

pub mod link_thread;
pub mod link_tls;
pub(crate) mod links;

/// Formats the id of a node or disk for logs and output.
pub(crate) fn hex(id: u64) -> String {
    format!("{id:016x}")
}
