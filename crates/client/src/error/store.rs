//! Errors of cursor stores.

use std::io;
use std::path::Path;

/// Why a cursor could not be loaded or saved.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CursorStoreError {
    /// The name can't be used as a file name on all systems.
    #[error(
        "invalid cursor name {name:?}; use 1 to 100 letters, digits, '.', '_' or '-', not beginning with '.'"
    )]
    InvalidName {
        /// The name.
        name: String,
    },
    /// Reading or writing failed.
    #[error("{path}: {detail}")]
    Io {
        /// The file or directory.
        path: String,
        /// Kind of the I/O error.
        kind: io::ErrorKind,
        /// Text of the I/O error.
        detail: String,
    },
    /// The file is not a cursor, or has the format of a later version.
    #[error("{path} is not a cursor file, or was written by a later version; it was not changed")]
    UnknownFormat {
        /// The file.
        path: String,
    },
    /// The file is truncated or damaged.
    #[error(
        "{path} is damaged: its checksum does not match; it was not changed; delete it to start without a \
         cursor"
    )]
    Damaged {
        /// The file.
        path: String,
    },
    /// The stored cursor belongs to another topic or filter.
    #[error(
        "the cursor {name} belongs to {stored}, not to {requested}; use a separate cursor for each topic \
         or filter"
    )]
    TopicMismatch {
        /// Name of the cursor in the store.
        name: String,
        /// Topic or filter of the stored cursor.
        stored: String,
        /// Topic or filter of the new subscription.
        requested: String,
    },
    /// Any other error, for stores written by an application.
    #[error("{detail}")]
    Unavailable {
        /// Description of the error.
        detail: String,
    },
}

impl CursorStoreError {
    /// Whether the same call may succeed later.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        match self {
            Self::Io { .. } | Self::Unavailable { .. } => true,
            Self::InvalidName { .. }
            | Self::UnknownFormat { .. }
            | Self::Damaged { .. }
            | Self::TopicMismatch { .. } => false,
        }
    }

    pub(crate) fn io(path: &Path, error: &io::Error) -> Self {
        Self::Io { path: path.display().to_string(), kind: error.kind(), detail: error.to_string() }
    }
}
