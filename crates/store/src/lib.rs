//! The files of a node: the [`Disk`] interface, and the [`MessageStore`] for the partitions of classes on
//! disk.
//!
//! ```text
//!  write ──► journal ── sync ──► memory ── flush ──► messages ◄── sweeps, checkpoints, repairs
//!                                  └───────► read ◄──────┘
//! ```
//!
//! The store has two files. The *journal* takes each batch of changes with one sync. The redb file of
//! *messages* gets many batches at once, sorted by partition. What the changes and reads mean is decided in
//! [`multibeam_proto::store`]. All calls block, and the caller provides the threads.
//! `docs/internals/storage.md` explains the design and its rules.

#![forbid(unsafe_code)]

pub mod backup;
mod catalog;
mod disk;
mod error;
mod journal;
mod memory_disk;
mod message_store;
mod paced_disk;
mod read_only_disk;
mod settings;
mod sorted_writes;
mod tables;
mod version;

pub use disk::{Backend, Disk, DiskJob, Usage};
pub use error::{StorageError, is_panic_caught};
pub use memory_disk::{MemoryDisk, OpenMemoryDisk, stored_blocks};
pub use message_store::{
    Entropy, ExportError, LostRange, MessageStore, Salvage, StoreMetrics, Written, salvage,
};
pub use settings::StoreSettings;
pub use version::{Unsupported, newer_database_format, unsupported_store_format};
