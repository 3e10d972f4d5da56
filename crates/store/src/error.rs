//! Errors of the message store. The node has to stop after each of them.

/// Why the message store can't be used any more.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StorageError {
    /// The structure of a file is not as it was written. A damaged block of messages is not such an error.
    #[error("the message store is damaged: {0}")]
    Damaged(String),
    #[error(
        "the message store has format {0}, which this version cannot read; start the version that wrote it"
    )]
    Format(u8),
    /// A call of the file system has failed. It is never repeated, because the data of a failed sync may be lost for good.
    #[error(
        "the message store has failed: {0}; check whether the disk is full or broken, and start the node again"
    )]
    Failed(String),
}

impl StorageError {
    pub(crate) fn damaged(what: impl Into<String>) -> Self {
        Self::Damaged(what.into())
    }
}

impl<E: Into<redb::Error>> From<E> for StorageError {
    fn from(error: E) -> Self {
        let error = error.into();
        // A damaged pointer can lead beyond the end of the file.
        let is_failure = matches!(&error, redb::Error::Io(io) if !matches!(io.kind(), std::io::ErrorKind::UnexpectedEof | std::io::ErrorKind::InvalidData));
        if is_failure || matches!(error, redb::Error::PreviousIo) {
            Self::Failed(error.to_string())
        } else {
            Self::Damaged(error.to_string())
        }
    }
}
