//! [`UserFiles`]: the password file and the access list, in the formats of mosquitto.

use multibeam_token::{LineError, Users};
use std::path::{Path, PathBuf};

/// The settings `auth.password_file` and `auth.acl_file`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserFiles {
    pub passwords: Option<PathBuf>,
    pub access_list: Option<PathBuf>,
}

impl UserFiles {
    /// Reads the files, and so blocks. Returns `None` if neither is set.
    pub(super) fn read(&self) -> Result<Option<Users>, String> {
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
    key: &str,
    parse: impl FnOnce(&str) -> Result<Users, LineError>,
) -> Result<Users, String> {
    let text = std::fs::read_to_string(path).map_err(|error| error.to_string());
    text.and_then(|text| parse(&text).map_err(|error| error.to_string()))
        .map_err(|error| format!("can't use {} (auth.{key}): {error}", path.display()))
}
