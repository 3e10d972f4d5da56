//! [`Users`]: the password file and the access list of a node.

use crate::access_list::AccessList;
use crate::passwords::{LineError, Passwords};
use std::hash::{Hash, Hasher};

/// One version of the two files. The default has neither.
#[derive(Debug, Default)]
pub struct Users {
    passwords: Option<Passwords>,
    access_list: Option<AccessList>,
    /// A digest of the files. Each shard compares the versions after a reload, and the files may be long.
    version: u128,
}

impl Users {
    /// Adds the content of a password file.
    ///
    /// # Errors
    /// The first line that is not valid.
    pub fn with_passwords(self, text: &str) -> Result<Self, LineError> {
        let version = crate::digest(&[&self.version.to_be_bytes(), b"passwords", text.as_bytes()]);
        Ok(Self { passwords: Some(Passwords::parse(text)?), version, ..self })
    }

    /// Adds the content of an access list.
    ///
    /// # Errors
    /// The first line that is not valid.
    pub fn with_access_list(self, text: &str) -> Result<Self, LineError> {
        let version = crate::digest(&[&self.version.to_be_bytes(), b"access list", text.as_bytes()]);
        Ok(Self { access_list: Some(AccessList::parse(text)?), version, ..self })
    }

    /// Keeps the logins from before a reload valid, for each user whose password is still the same. This may
    /// hash passwords for a few seconds.
    #[must_use]
    pub fn succeeding(mut self, before: &Self) -> Self {
        if let Some((new, old)) = self.passwords.as_mut().zip(before.passwords()) {
            new.keep_logins_of(old);
        }
        self
    }

    #[must_use]
    pub const fn passwords(&self) -> Option<&Passwords> {
        self.passwords.as_ref()
    }

    #[must_use]
    pub const fn access_list(&self) -> Option<&AccessList> {
        self.access_list.as_ref()
    }
}

impl PartialEq for Users {
    fn eq(&self, other: &Self) -> bool {
        self.version == other.version
    }
}

impl Eq for Users {}

impl Hash for Users {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.version.hash(state);
    }
}
