//! Logins: credentials that a shard passes to the runtime thread, which checks them or asks the back end.

use multibeam_model::identity::ClientAddress;
use multibeam_token::{PasswordVersion, SUBJECT_BYTES_MAX};
use smol_str::SmolStr;
use std::fmt;

/// What a client has presented in place of a token.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct Login {
    /// The first three come from the CONNECT packet of MQTT.
    pub client_id: Option<String>,
    pub username: Option<String>,
    pub password: Option<Vec<u8>>,
    /// The `Cookie` header of a browser.
    pub cookie: Option<String>,
    pub address: Option<ClientAddress>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum LoginResult {
    /// The password is that of the user in the password file.
    InPasswordFile(PasswordVersion),
    /// The back end has accepted the credentials.
    Accepted {
        /// The claims of a token as JSON, with `exp`.
        claims: String,
        /// When the back end was asked, in seconds since 1970.
        issued_s: u64,
    },
    Denied,
    /// The back end has not answered properly, for this reason.
    Failed(String),
}

impl Login {
    /// The user name, cut to the length of a subject. `None` if the client has presented only a cookie.
    pub(crate) fn name(&self) -> Option<SmolStr> {
        // A password without a user name counts as a login with the empty name.
        let name = self.username.as_deref().or(self.password.as_ref().map(|_| ""))?;
        Some(name[..name.floor_char_boundary(SUBJECT_BYTES_MAX)].into())
    }

    /// The memory that it takes, including its texts.
    pub(crate) fn bytes(&self) -> usize {
        let texts = [&self.client_id, &self.username, &self.cookie].into_iter().flatten().map(String::len);
        size_of::<Self>() + texts.sum::<usize>() + self.password.as_ref().map_or(0, Vec::len)
    }
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Passwords and cookies are secret.
        f.debug_struct("Login").field("username", &self.username).finish_non_exhaustive()
    }
}
