//! Tokens of clients: JSON Web Tokens (RFC 7519), the keys that verify them, and the rights that they give.
//!
//! ```text
//!  key files ─► Key ─► Policy::verify(token, time) ─► Authorization: subject, expiry, Rights
//!                                                           ▲
//!                                          Revocations ─────┘ end it before its expiry
//! ```
//!
//! Shards and the HTTP server use the same [`Policy`]. This crate reads no file and no clock. `docs/ACCESS.md` specifies
//! the claims.

#![forbid(unsafe_code)]

mod claims;
mod key;
mod policy;
mod revocations;
mod rights;
mod signing;

pub use claims::{Audience, Claims, SUBJECT_BYTES_MAX};
pub use key::{Key, KeyError, KeyId};
pub use policy::{Authorization, KEYS_MAX, Policy, Token, TokenError};
pub use revocations::{REVOCATIONS_MAX, Revocation, Revocations};
pub use rights::{Filters, Manage, Rights, RightsError};
pub use signing::SigningKey;

/// The first 64 bits of the SHA-256 of `bytes`. An attacker can't find other bytes for a given result.
fn fingerprint(bytes: &[u8]) -> u64 {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    digest.as_ref().first_chunk().map_or(0, |first| u64::from_be_bytes(*first))
}
