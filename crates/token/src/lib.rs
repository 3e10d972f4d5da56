//! Tokens of clients: JSON Web Tokens (RFC 7519), the keys that verify them, and the rights that they give.
//!
//! ```text
//!  key files ─► Key ─► Policy::verify(token, time) ─► Authorization: subject, expiry, Rights
//!                                                           ▲
//!                                          Revocations ─────┘ end it before its expiry
//! ```
//!
//! Shards and the HTTP server use the same [`Policy`]. This crate reads no file and no clock.
//! `docs/reference/tokens.md` specifies the claims.

#![forbid(unsafe_code)]

mod access_list;
mod auth_methods;
mod certificates;
mod claims;
mod key;
mod key_scope;
mod known_clients;
mod passwords;
mod policy;
mod revocations;
mod rights;
mod signing;
mod users;

pub use access_list::AccessList;
pub use auth_methods::{AuthMethod, AuthMethods};
pub use certificates::{CertificateChain, CertificateTrust};
pub use claims::{Audience, Claims, INFO_BYTES_MAX, Limits, SUBJECT_BYTES_MAX, subject_of};
pub use key::{Key, KeyError, KeyId};
pub use key_scope::{KeyScope, ScopeError};
pub use known_clients::KnownClients;
pub use passwords::{LineError, PasswordVersion, Passwords};
pub use policy::{Authorization, DeferredRight, KEYS_MAX, Policy, Token, TokenError, UserLogin};
pub use revocations::{
    MERGED_BYTES_MAX, REVOCATIONS_BYTES, Revocation, RevocationLimit, Revocations, Revoker, subject_id,
};
pub use rights::{Action, Filters, GROUP_PREFIX, Manage, Rights, RightsError};
pub use signing::SigningKey;
pub use users::Users;

/// The first 128 bits of the SHA-256 of `parts`, each with its length. An attacker can't find other parts
/// with the same result, so it can identify something that is derived from the input of users.
#[must_use]
pub fn digest(parts: &[&[u8]]) -> u128 {
    let mut context = aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA256);
    for part in parts {
        context.update(&(part.len() as u64).to_be_bytes());
        context.update(part);
    }
    context.finish().as_ref().first_chunk().map_or(0, |first| u128::from_be_bytes(*first))
}

/// Half of a [`digest`], and never 0.
fn fingerprint(bytes: &[u8]) -> u64 {
    (digest(&[bytes]) as u64).max(1)
}
