//! [`Users`]: the MQTT clients that log in with a password from a file.

use multibeam_proto::{Login, LoginResult};
use multibeam_token::{AccessList, Passwords};
use std::path::{Path, PathBuf};

/// The settings `auth.password_file` and `auth.acl_file`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UserFiles {
    pub passwords: PathBuf,
    pub access_list: Option<PathBuf>,
}

/// The content of the files.
#[derive(Debug)]
pub(crate) struct Users {
    passwords: Passwords,
    access_list: AccessList,
}

impl UserFiles {
    /// Reads the files, and so blocks.
    pub(crate) fn read(&self) -> Result<Users, String> {
        let passwords = read(&self.passwords, "password_file", |text| {
            Passwords::parse(text).map_err(|error| error.to_string())
        })?;
        let parse = |text: &str| {
            let list = AccessList::parse(text).map_err(|error| error.to_string())?;
            passwords.users().try_for_each(|user| list.check_user(user)).map(|()| list)
        };
        let access_list = self.access_list.as_ref().map(|path| read(path, "acl_file", parse)).transpose()?;
        Ok(Users { access_list: access_list.unwrap_or_else(AccessList::of_all_topics), passwords })
    }
}

fn read<T>(path: &Path, key: &str, parse: impl FnOnce(&str) -> Result<T, String>) -> Result<T, String> {
    let text = std::fs::read_to_string(path).map_err(|error| error.to_string());
    text.and_then(|text| parse(&text))
        .map_err(|error| format!("can't use {} (auth.{key}): {error}", path.display()))
}

impl Users {
    pub(crate) fn knows(&self, login: &Login) -> bool {
        login.username.as_ref().is_some_and(|name| self.passwords.has_user(name))
    }

    /// Hashes the password, and so blocks. `issued_s` is the present time in seconds since 1970.
    pub(crate) fn check(&self, login: &Login, issued_s: u64) -> LoginResult {
        let name = login.username.as_deref().unwrap_or_default();
        if !self.passwords.verify(name, login.password.as_deref().unwrap_or_default()) {
            return LoginResult::Denied;
        }
        match serde_json::to_string(
            &self.access_list.claims(name, login.client_id.as_deref().unwrap_or_default()),
        ) {
            Ok(claims) => LoginResult::Accepted { claims, issued_s },
            Err(error) => LoginResult::Failed(error.to_string()),
        }
    }
}
