//! Version check: refuses a data directory that a newer version has written, before any of its files is
//! changed.
//!
//! A damaged or unreadable file passes this check. The code that opens the file reports that, and a salvage
//! has to accept it.

use super::DataDir;
use crate::control::stored_feature_level;
use crate::storage::{CONSENSUS_FILE, MESSAGES_FILE};
use multibeam_consensus::{Store, StoreError};
use multibeam_proto::cluster::metadata::Undecodable;
use multibeam_store::{Disk, MemoryDisk, OpenMemoryDisk, newer_database_format, newer_store_format};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// Opens a data directory, unless it needs a newer version than this one, which supports `feature_level`.
pub(super) fn open_compatible(path: &Path, feature_level: u16) -> io::Result<DataDir> {
    let directory = DataDir::open(path)?;
    for name in [CONSENSUS_FILE, MESSAGES_FILE] {
        if let Some(found) = newer_content(&directory, name, feature_level) {
            return Err(io::Error::other(format!(
                "the data directory {} was written by a newer version of Multibeam: the file {name} has \
                 {found}, which version {} does not support; nothing was changed, so use the newer version, \
                 or restore a backup from before the upgrade into an empty directory",
                path.display(),
                env!("CARGO_PKG_VERSION")
            )));
        }
    }
    Ok(directory)
}

/// Describes what is too new in one file. Returns `None` if nothing is, or if the file is missing or
/// unreadable.
fn newer_content(directory: &DataDir, name: &str, feature_level: u16) -> Option<String> {
    if !directory.has_disk(name).ok()? {
        return None;
    }
    let disk: Arc<dyn Disk> = Arc::new(directory.open_disk(name).ok()?);
    if let Some(format) = newer_database_format(&disk) {
        return Some(format!("database format {format}"));
    }
    if name == MESSAGES_FILE {
        return newer_store_format(&disk).map(|format| format!("format {format}"));
    }
    // After a crash, only a repair finds the last valid commit of this file. The file is small, so a copy is
    // repaired.
    let store = Store::open(copy_to_memory(&*disk).ok()?);
    match store.and_then(|store| store.check_metadata_version().and_then(|()| stored_feature_level(&store))) {
        Ok(level) if level > feature_level => Some(format!("feature level {level}")),
        Err(StoreError::Format(format)) if format > Store::FORMAT => Some(format!("format {format}")),
        Err(StoreError::Later(Undecodable::Version(version))) => {
            Some(format!("metadata of version {version}"))
        }
        Ok(_) | Err(_) => None,
    }
}

fn copy_to_memory(disk: &dyn Disk) -> io::Result<OpenMemoryDisk> {
    let mut bytes = vec![0; disk.len()? as usize];
    disk.read(0, &mut bytes)?;
    let copy = MemoryDisk::default().open();
    copy.set_len(bytes.len() as u64)?;
    copy.write(0, &bytes)?;
    Ok(copy)
}
