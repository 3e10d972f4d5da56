//! [`AuthMethods`]: the kinds of credentials that a listener requires, or that a client has presented.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A kind of credential.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AuthMethod {
    /// A TLS client certificate.
    Certificate,
    /// A password that the password file or the back end accepts, or a cookie that the back end accepts.
    Password,
    Token,
}

impl fmt::Display for AuthMethod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Certificate => "a client certificate",
            Self::Password => "a user name with a password",
            Self::Token => "a token",
        })
    }
}

/// A set of authentication methods, which is written as a list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(from = "Vec<AuthMethod>", into = "Vec<AuthMethod>")]
pub struct AuthMethods {
    bits: u8,
}

impl AuthMethods {
    pub const NONE: Self = Self { bits: 0 };

    #[must_use]
    pub const fn with(self, auth_method: AuthMethod) -> Self {
        self.with_if(auth_method, true)
    }

    #[must_use]
    pub const fn with_if(self, auth_method: AuthMethod, is_added: bool) -> Self {
        Self { bits: self.bits | (is_added as u8) << auth_method as u8 }
    }

    #[must_use]
    pub const fn has(self, auth_method: AuthMethod) -> bool {
        self.bits & (1 << auth_method as u8) != 0
    }

    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.bits == 0
    }

    pub fn iter(self) -> impl Iterator<Item = AuthMethod> {
        [AuthMethod::Certificate, AuthMethod::Password, AuthMethod::Token]
            .into_iter()
            .filter(move |auth_method| self.has(*auth_method))
    }
}

impl From<Vec<AuthMethod>> for AuthMethods {
    fn from(list: Vec<AuthMethod>) -> Self {
        list.into_iter().fold(Self::NONE, Self::with)
    }
}

impl From<AuthMethods> for Vec<AuthMethod> {
    fn from(auth_methods: AuthMethods) -> Self {
        auth_methods.iter().collect()
    }
}
