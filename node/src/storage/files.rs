//! The files of the message store in the data directory: what a start requires of them, and what an operator
//! is told to do.

use crate::config::{CONSENSUS_FILE, NodeConfig};
use crate::platform::Platform;
use multibeam_store::{Disk, StorageError};
use std::io;
use std::path::PathBuf;

pub const JOURNAL_FILE: &str = "journal";
pub const MESSAGES_FILE: &str = "messages";

/// A node that finds its store damaged leaves this note, which refuses later starts. Otherwise a service
/// manager would restart the node into the same damage again and again.
pub const DAMAGE_FILE: &str = "damaged";

/// Why a node must not start with the files in its data directory. The `advice` depends on the settings.
#[derive(Debug, thiserror::Error)]
pub enum FilesError {
    #[error("{0}")]
    Unreadable(io::Error),
    #[error(
        "an earlier run found the message store damaged, as {}/{DAMAGE_FILE} says; {advice}. If the disk has \
         only failed for a moment, delete that note instead",
        directory.display()
    )]
    Damaged { directory: PathBuf, advice: String },
    #[error(
        "the file {MESSAGES_FILE} in {} is missing or empty; put it back, or {advice}",
        directory.display()
    )]
    MessagesMissing { directory: PathBuf, advice: String },
    #[error(
        "the file {CONSENSUS_FILE} in {} is missing or empty; put it back, or save the messages \
         with 'multibeam salvage --backup FILE' and load them into an empty directory with \
         'multibeam restore FILE'",
        directory.display()
    )]
    ConsensusMissing { directory: PathBuf },
}

/// Checks that a start would replace no file that has been lost, before any file is created.
pub(crate) fn check_files<P: Platform>(platform: &P, config: &NodeConfig) -> Result<(), FilesError> {
    let directory = config.data_dir.clone();
    let has = |name| platform.has_disk(name).map_err(FilesError::Unreadable);
    if has(DAMAGE_FILE)? {
        return Err(FilesError::Damaged { directory, advice: repair_advice(config) });
    }
    match (has(CONSENSUS_FILE)?, has(JOURNAL_FILE)?, has(MESSAGES_FILE)?) {
        // The journal is created after the file of messages, so that file was there and has been lost.
        (_, true, false) => Err(FilesError::MessagesMissing { directory, advice: discard_advice(config) }),
        // A node of a cluster gets the metadata from the others.
        (false, _, true) if !config.cluster.is_configured() => {
            Err(FilesError::ConsensusMissing { directory })
        }
        _ => Ok(()),
    }
}

/// What to tell the operator when the store has ended the node. Damage is also noted in the data directory.
pub(crate) fn stop_reason<P: Platform>(platform: &P, config: &NodeConfig, error: &StorageError) -> String {
    match error {
        StorageError::Damaged(_) => {
            if let Err(error) = write_note(platform, &format!("{error}\n")) {
                tracing::warn!(%error, "the damage could not be noted in the data directory");
            }
            format!("{error}; {}", repair_advice(config))
        }
        StorageError::Incomplete(_) => {
            format!(
                "{error}; put the latest file back into {}, or {}",
                config.data_dir.display(),
                repair_advice(config)
            )
        }
        StorageError::Format(_) | StorageError::Failed(_) => error.to_string(),
    }
}

fn write_note<P: Platform>(platform: &P, text: &str) -> io::Result<()> {
    let note = platform.open_disk(DAMAGE_FILE)?;
    note.set_len(text.len() as u64)?;
    note.write(0, text.as_bytes())?;
    note.sync()?;
    note.keep()
}

fn repair_advice(config: &NodeConfig) -> String {
    format!(
        "run 'multibeam salvage --data-dir {}' to keep all that is readable, and start the node again",
        config.data_dir.display()
    )
}

fn discard_advice(config: &NodeConfig) -> String {
    if config.cluster.is_configured() {
        format!(
            "delete the file {JOURNAL_FILE} too, so that the node copies the messages from the other replicas"
        )
    } else {
        format!(
            "delete the file {JOURNAL_FILE} too and start once with --discard-store, which loses all messages"
        )
    }
}
