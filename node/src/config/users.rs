//! [`UserFiles`]: the password file and the access list, in the formats of mosquitto.

use multibeam_token::{LineError, Users};
use std::io;
use std::path::{Path, PathBuf};

/// The settings `auth.password_file` and `auth.acl_file`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserFiles {
    pub passwords: Option<PathBuf>,
    pub access_list: Option<PathBuf>,
}

/// Why the password file or the access list can't be used. `key` is its setting in the section `[auth]`.
#[derive(Debug, thiserror::Error)]
pub enum UserFileError {
    #[error("can't use {} (auth.{key}): {error}", path.display())]
    Unreadable { path: PathBuf, key: &'static str, error: io::Error },
    #[error("can't use {} (auth.{key}): {error}", path.display())]
    Malformed { path: PathBuf, key: &'static str, error: LineError },
}

impl UserFiles {
    /// Reads the files, and so blocks. Returns `None` if neither is set.
    pub(super) fn read(&self) -> Result<Option<Users>, UserFileError> {
        let mut users = None;
        if let Some(path) = &self.passwords {
            users = Some(read(path, "password_file", |text| Users::default().with_passwords(text))?);
        }
        if let Some(path) = &self.access_list {
            users = Some(read(path, "acl_file", |text| users.unwrap_or_default().with_access_list(text))?);
        }
        Ok(users)
    }
}

fn read(
    path: &Path,
    key: &'static str,
    parse: impl FnOnce(&str) -> Result<Users, LineError>,
) -> Result<Users, UserFileError> {
    let text = crate::text::read(path).map_err(|error| UserFileError::Unreadable {
        path: path.to_owned(),
        key,
        error,
    })?;
    parse(&text).map_err(|error| UserFileError::Malformed { path: path.to_owned(), key, error })
}
