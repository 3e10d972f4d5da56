//! Model checks of the ring sources under loom.
//!
//! The sources of `multibeam-rings` are included unchanged; only their `sync` module is replaced by the one
//! in this crate. There is no `--cfg loom`, so the rest of the workspace is built as usual and `cargo test -p
//! multibeam-loom-tests` is sufficient.
//!
//! [`models`] contains the models. `tests/models.rs` runs them on the unchanged code, `tests/mutations.rs` on
//! code with one ordering weakened at a time.
//!
//! Models do not spin: two threads that wait for each other by yielding may never end under loom's scheduler.
//! They prepare the ring before they spawn threads, try a bounded number of times, and sleep on a condition
//! variable where they have to wait, so that a lost wake-up appears as a deadlock.

#[path = "../../crates/rings/src/counter.rs"]
pub mod counter;
#[path = "../../crates/rings/src/doorbell.rs"]
pub mod doorbell;
#[path = "../../crates/rings/src/mailbox.rs"]
pub mod mailbox;
pub mod model;
pub mod models;
#[path = "../../crates/rings/src/mpsc.rs"]
pub mod mpsc;
#[path = "../../crates/rings/src/slots.rs"]
mod slots;
pub mod sync;
