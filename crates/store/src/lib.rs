//! The files of a node: the [`Disk`] interface, and the [`MessageStore`] for the partitions of classes on
//! disk.
//!
//! **Owns** the messages on disk. **May use** `model`, and `cluster` for the metadata in a backup. **Begin
//! with** [`MessageStore`] for the files and locks, or with [`replica`] for the decisions: what is retained,
//! flushed, compacted and repaired, and when a disk is full.
//!
//! ```text
//!  write ──► journal ── sync ──► memory ── flush ──► messages ◄── compactions, checkpoints, repairs
//!                                  └───────► read ◄──────┘
//! ```
//!
//! The store has two files. The journal takes each batch of changes with one sync. The redb file `messages`
//! gets many batches at once, sorted by partition. All calls block, and the caller provides the threads.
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
pub mod replica;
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
