//! Cursor store with one file for each name.
//!
//! ```text
//!  multibeam-cursor 1
//!  alarm.>                       topic or filter
//!  0/3=1:42,0/4=1:7              cursor
//!  9ae1d2c3                      CRC-32 (IEEE 802.3) of the three lines above
//! ```
//!
//! A save writes a new file, syncs it, renames it over the old one and syncs the directory. So after a crash
//! there is either the old cursor or the new one.

use super::{CursorStore, SavedCursor};
use crate::error::CursorStoreError;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

const FORMAT: &str = "multibeam-cursor 1";

/// Longest valid file: 256 partitions of at most 54 bytes, a topic, header and checksum.
const FILE_BYTES_MAX: u64 = 32 * 1024;

/// Longest name. With its extension it is a valid file name on all systems.
const NAME_BYTES_MAX: usize = 100;

/// Saves cursors in a directory, as files `NAME.cursor`.
#[derive(Clone, Debug)]
pub struct FileCursorStore {
    directory: PathBuf,
}

impl FileCursorStore {
    /// Opens a store in `directory`, which is created if it does not exist.
    ///
    /// # Errors
    /// [`CursorStoreError::Io`].
    pub fn open(directory: impl Into<PathBuf>) -> Result<Self, CursorStoreError> {
        let mut directory = directory.into();
        if directory.as_os_str().is_empty() {
            // The empty path means the working directory, but can't be opened as one.
            directory.push(".");
        }
        fs::create_dir_all(&directory).map_err(|error| CursorStoreError::io(&directory, &error))?;
        Ok(Self { directory })
    }

    /// Path of the file for `name`.
    ///
    /// # Errors
    /// [`CursorStoreError::InvalidName`].
    pub fn path(&self, name: &str) -> Result<PathBuf, CursorStoreError> {
        let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
        let good =
            (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.starts_with('.') && name.bytes().all(plain);
        if good {
            Ok(self.directory.join(format!("{name}.cursor")))
        } else {
            Err(CursorStoreError::InvalidName { name: name.to_owned() })
        }
    }
}

impl CursorStore for FileCursorStore {
    async fn load(&self, name: &str) -> Result<Option<SavedCursor>, CursorStoreError> {
        let path = self.path(name)?;
        blocking(move || load(&path)).await
    }

    async fn save(&self, name: &str, saved: &SavedCursor) -> Result<(), CursorStoreError> {
        let path = self.path(name)?;
        let text = text_of(saved);
        blocking(move || replace(&path, &text).map_err(|error| CursorStoreError::io(&path, &error))).await
    }
}

/// Runs file operations on the blocking thread pool.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, CursorStoreError> + Send + 'static,
) -> Result<T, CursorStoreError> {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) => Err(CursorStoreError::Unavailable { detail: error.to_string() }),
    }
}

fn load(path: &Path) -> Result<Option<SavedCursor>, CursorStoreError> {
    let failed = |error: io::Error| CursorStoreError::io(path, &error);
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed(error)),
    };
    let mut bytes = Vec::new();
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(failed)?;
    let path_text = || path.display().to_string();
    let unknown = || CursorStoreError::UnknownFormat { path: path_text() };
    // A file that ends within the format line counts as truncated, not as another format.
    let format = format!("{FORMAT}\n");
    let prefix_len = bytes.len().min(format.len());
    if bytes[..prefix_len] != format.as_bytes()[..prefix_len] || bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(unknown());
    }
    let damaged = || CursorStoreError::Damaged { path: path_text() };
    let text = std::str::from_utf8(&bytes).map_err(|_| damaged())?;
    let body = checked(text).ok_or_else(damaged)?;
    let mut lines = body[format.len()..].lines();
    let (Some(topic), Some(cursor), None) = (lines.next(), lines.next(), lines.next()) else {
        return Err(unknown());
    };
    let cursor = cursor.parse().map_err(|_| unknown())?;
    Ok(Some(SavedCursor { topic: topic.to_owned(), cursor }))
}

/// Returns the lines before the checksum if it matches.
fn checked(text: &str) -> Option<&str> {
    let lines = text.strip_suffix('\n')?;
    let (body, sum) = lines.split_at(lines.rfind('\n')? + 1);
    (sum == checksum(body)).then_some(body)
}

fn text_of(saved: &SavedCursor) -> String {
    let body = format!("{FORMAT}\n{}\n{}\n", saved.topic, saved.cursor);
    let sum = checksum(&body);
    format!("{body}{sum}\n")
}

fn replace(path: &Path, text: &str) -> io::Result<()> {
    let new_path = path.with_extension("cursor.new");
    let mut file = File::create(&new_path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    drop(file);
    fs::rename(&new_path, path)?;
    sync_directory(path)
}

/// Makes the rename durable.
#[cfg(unix)]
fn sync_directory(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
}

/// Directories can't be opened on this system; its journal orders the rename after the sync of the file.
#[cfg(not(unix))]
fn sync_directory(_path: &Path) -> io::Result<()> {
    Ok(())
}

fn checksum(text: &str) -> String {
    format!("{:08x}", crc32fast::hash(text.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_matches_the_reference_values_of_crc32() {
        assert_eq!(checksum("123456789"), "cbf43926");
        assert_eq!(checksum(""), "00000000");
    }
}
