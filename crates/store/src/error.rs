//! Errors of the message store. The node has to stop after each of them.

use crate::disk::is_damage;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind};

/// Why the message store can't be used any more.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StorageError {
    /// The structure of a file is not as it was written, and only a salvage helps. A block of messages with a
    /// wrong checksum is not such an error, because the running node repairs it.
    #[error("the message store is damaged: {0}")]
    Damaged(String),
    /// One of the two files is missing or empty, or they do not belong together. Nothing was changed.
    #[error("the message store is incomplete: {0}")]
    Incomplete(&'static str),
    #[error(
        "the message store has format {0}, which this version cannot read; start the version that wrote it"
    )]
    Format(u8),
    /// A call of the file system has failed. It is never repeated, because the data of a failed sync may be
    /// lost for good.
    #[error(
        "the message store has failed: {0}; check whether the disk is full or broken, and start the node \
         again"
    )]
    Failed(String),
}

impl StorageError {
    /// Damage that no other replica can repair, so that the node has to stop.
    pub(crate) fn fatal_damage(what: impl Into<String>) -> Self {
        Self::Damaged(what.into())
    }
}

impl<E: Into<redb::Error>> From<E> for StorageError {
    fn from(error: E) -> Self {
        let error = error.into();
        // A damaged pointer can lead beyond the end of the file.
        let is_failure = matches!(&error, redb::Error::Io(io) if !is_damage(io));
        if is_failure || matches!(error, redb::Error::PreviousIo) {
            Self::Failed(error.to_string())
        } else {
            Self::Damaged(error.to_string())
        }
    }
}

thread_local! {
    static IS_CATCHING: Cell<bool> = const { Cell::new(false) };
}

/// Whether a panic comes from redb, and will be turned into [`StorageError::Damaged`]. A panic hook must not
/// end the process then.
#[must_use]
pub fn is_panic_caught(panic: &PanicHookInfo<'_>) -> bool {
    // A panic in the code of this workspace is a bug, and says nothing about the file.
    let is_own = panic.location().is_some_and(|location| location.file().starts_with("crates/"));
    IS_CATCHING.get() && !is_own
}

/// Runs calls of redb, which panics when it meets a damaged page.
pub(crate) fn catch_damage<T>(work: impl FnOnce() -> Result<T, StorageError>) -> Result<T, StorageError> {
    let was_catching = IS_CATCHING.replace(true);
    // After the error, the store is not used any more.
    let result = catch_unwind(AssertUnwindSafe(work));
    IS_CATCHING.set(was_catching);
    result.unwrap_or_else(|_| Err(StorageError::fatal_damage("a page of the file 'messages' is not valid")))
}
