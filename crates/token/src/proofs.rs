//! [`Proofs`]: the kinds of credentials that a listener requires, or that a client has presented.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A kind of credential.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Proof {
    /// A TLS client certificate.
    Certificate,
    /// A password that the password file or the back end accepts, or a cookie that the back end accepts.
    Password,
    Token,
}

impl fmt::Display for Proof {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Certificate => "a client certificate",
            Self::Password => "a user name with a password",
            Self::Token => "a token",
        })
    }
}

/// A set of proofs, which is written as a list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(from = "Vec<Proof>", into = "Vec<Proof>")]
pub struct Proofs {
    bits: u8,
}

impl Proofs {
    pub const NONE: Self = Self { bits: 0 };

    #[must_use]
    pub const fn with(self, proof: Proof) -> Self {
        self.with_if(proof, true)
    }

    #[must_use]
    pub const fn with_if(self, proof: Proof, is_added: bool) -> Self {
        Self { bits: self.bits | (is_added as u8) << proof as u8 }
    }

    #[must_use]
    pub const fn has(self, proof: Proof) -> bool {
        self.bits & (1 << proof as u8) != 0
    }

    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.bits == 0
    }

    pub fn iter(self) -> impl Iterator<Item = Proof> {
        [Proof::Certificate, Proof::Password, Proof::Token].into_iter().filter(move |proof| self.has(*proof))
    }
}

impl From<Vec<Proof>> for Proofs {
    fn from(list: Vec<Proof>) -> Self {
        list.into_iter().fold(Self::NONE, Self::with)
    }
}

impl From<Proofs> for Vec<Proof> {
    fn from(proofs: Proofs) -> Self {
        proofs.iter().collect()
    }
}
