//! All integration tests of this crate, in one binary: linking each file by itself takes longer than running
//! it.

mod mailbox_model;
mod ring_model;
mod snapshot;
mod threads;
