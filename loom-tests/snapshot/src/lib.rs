//! Model checks of the snapshot cell of `multibeam-rings` under loom.
//!
//! The source is included unchanged; only its `sync` module is replaced by the one in this crate.
//! `crossbeam-epoch` is the real one too. It uses loom's atomics if it is built with `--cfg crossbeam_loom`;
//! therefore this crate is not part of the workspace: `just loom-snapshot`.
//!
//! [`models`] contains the models. `tests/models.rs` runs them on the unchanged code, `tests/mutations.rs` on
//! code with one site weakened at a time.

#[cfg(not(crossbeam_loom))]
compile_error!("needs RUSTFLAGS=\"--cfg crossbeam_loom\"; run `just loom-snapshot`");

#[path = "../../src/model.rs"]
pub mod model;
pub mod models;
#[path = "../../../crates/rings/src/snapshot.rs"]
pub mod snapshot;
pub mod sync;
