//! Logins: credentials that a shard passes to the runtime thread, which asks the application's back end about them.

use crate::broker::base::identity::ClientAddress;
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
