//! Lock-free structures between threads. All atomics of the workspace are in this crate.
//!
//! [`mailbox`]: each thread owns one [`Endpoint`] of a mesh, made of an MPSC ring ([`mpsc`]) that only this
//! thread empties, and a [`doorbell`] that wakes it when it sleeps. [`snapshot`] is a value that one thread
//! replaces and others read, [`counter`] a metric, and [`reserve`] an amount that threads borrow from.
//!
//! ```text
//!  thread a ──push──► outbox ──flush──► ┌──────────────┐
//!                                       │ ring of c    │ ──pop──► thread c
//!  thread b ──push──► outbox ──flush──► └──────────────┘
//!             └── doorbell of c, rung only if c sleeps ──► Wake::wake
//! ```
//!
//! There is no timer, file descriptor or async runtime here: the caller decides how a thread sleeps and,
//! through [`Wake`], how it is woken.

pub mod counter;
pub mod doorbell;
pub mod mailbox;
pub mod mpsc;
pub mod reserve;
mod slots;
pub mod snapshot;
mod sync;

pub use counter::Counter;
pub use crossbeam_utils::CachePadded;
pub use doorbell::{Doorbell, Wake};
pub use mailbox::{Endpoint, mesh};
pub use mpsc::{Lane, Quota};
pub use reserve::Reserve;
