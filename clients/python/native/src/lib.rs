//! Native part of the Python SDK: the Rust SDK as objects that Python polls.
//!
//! ```text
//!  coroutine ── poll(key) ──▶ Operation, Stream ── lock ──▶ session ◀── thread of the client
//!      ▲                                                                    │ wakes `key`
//!  event loop ◀────────────────── readable socket ───────────── Mailbox ◀───┘
//! ```
//!
//! The thread of a client never calls Python, so it cannot disturb an interpreter that exits. An event leaves
//! a subscription only in a call of `poll`, which does not wait, so a cancelled coroutine loses none.
//! `../multibeam/_native.pyi` has the signatures.

mod client;
mod errors;
mod mailbox;
mod operation;
mod stream;
mod transport;
mod values;
mod websocket;

#[pyo3::pymodule]
mod multibeam_native {
    #[pymodule_export]
    use crate::{
        client::Client,
        mailbox::TokenRequest,
        operation::Operation,
        stream::{Ack, Stream},
    };
}

/// Locks a mutex. A panic has already reached Python as an exception, so poisoning is ignored.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
