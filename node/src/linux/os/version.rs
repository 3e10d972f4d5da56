//! Version check: refuses a data directory that a newer version or an early build has written, before any of
//! its files is changed.
//!
//! A damaged or unreadable file passes this check. The code that opens the file reports that, and a salvage
//! has to accept it.
//!
//! A node stores a new feature level in the background as soon as it learns of it. A later version must wait
//! for that write, or raise the format number of the file, before it stores anything in a new format.

use super::DataDir;
use crate::control::stored_feature_level;
use crate::storage::{CONSENSUS_FILE, MESSAGES_FILE};
use multibeam_cluster::metadata::Undecodable;
use multibeam_consensus::{Store, StoreError};
use multibeam_store::{
    Disk, MemoryDisk, OpenMemoryDisk, Unsupported, newer_database_format, unsupported_store_format,
};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// Opens a data directory, unless it needs another version than this one, which supports `feature_level`.
pub(super) fn open_compatible(path: &Path, feature_level: u16) -> io::Result<DataDir> {
    let directory = DataDir::open(path)?;
    let path = path.display();
    for name in [CONSENSUS_FILE, MESSAGES_FILE] {
        let Some(unsupported) = unsupported_content(&directory, name, feature_level) else { continue };
        return Err(io::Error::other(match unsupported {
            Unsupported::Earlier => format!(
                "the data directory {path} was written by an early build of Multibeam; nothing was changed, so \
                 convert it with 'multibeam convert --data-dir {path}', and add any --config of this node"
            ),
            Unsupported::Newer(found) => format!(
                "the data directory {path} was written by a newer version of Multibeam: the file {name} has \
                 {found}, which version {} does not support; nothing was changed, so use the newer version, \
                 or restore a backup from before the upgrade into an empty directory",
                env!("CARGO_PKG_VERSION")
            ),
        }));
    }
    Ok(directory)
}

/// Whether a data directory has a file that has to be converted.
#[must_use]
pub fn is_from_early_build(directory: &DataDir) -> bool {
    let is_earlier = |name| unsupported_content(directory, name, u16::MAX) == Some(Unsupported::Earlier);
    [CONSENSUS_FILE, MESSAGES_FILE].into_iter().any(is_earlier)
}

/// Returns `None` if one file is supported, missing or unreadable.
fn unsupported_content(directory: &DataDir, name: &str, feature_level: u16) -> Option<Unsupported> {
    if !directory.has_disk(name).ok()? {
        return None;
    }
    let newer = |found| Some(Unsupported::Newer(found));
    let disk: Arc<dyn Disk> = Arc::new(directory.open_disk(name).ok()?);
    if let Some(format) = newer_database_format(&disk) {
        return newer(format!("database format {format}"));
    }
    if name == MESSAGES_FILE {
        return unsupported_store_format(&disk);
    }
    // After a crash, only a repair finds the last valid commit of this file. The file is small, so a copy is
    // repaired.
    let store = Store::open(copy_to_memory(&*disk).ok()?);
    match store.and_then(|store| store.check_metadata_version().and_then(|()| stored_feature_level(&store))) {
        Ok(level) if level > feature_level => newer(format!("feature level {level}")),
        Err(StoreError::Format(format)) if format > Store::FORMAT => newer(format!("format {format}")),
        Err(StoreError::Format(_)) => Some(Unsupported::Earlier),
        Err(StoreError::Later(Undecodable::Version(version))) => {
            newer(format!("metadata of version {version}"))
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
