//! Tokens in a plan.

use multibeam_token::{Claims, Key, Manage, Policy, Rights, SigningKey};
use serde::{Deserialize, Serialize};

const SECRET: &[u8] = b"the-secret-of-all-simulated-nodes";

/// What an operator finds in the data directory of each node.
pub(crate) const OPERATOR_SECRET: &str = "operator-secret";

/// Topics with more segments than all others. Only tokens allow publishing to them.
pub(crate) const PRIVATE: &str = "private.a.b.c.d.e";

/// Settings of a plan whose well-behaved clients have tokens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenKnobs {
    /// Short, so that tokens are renewed all the time, and expire during faults.
    pub lifetime_s: u64,
}

/// Hostile clients need no token, except for [`PRIVATE`] topics.
pub(crate) fn policy() -> Policy {
    let rights = "subscribe > $group.* $presence.>, publish * *.* *.*.* *.*.*.* *.*.*.*.*".parse::<Rights>();
    let keys = Key::parse("", SECRET).unwrap_or_default();
    Policy { keys, anonymous: rights.ok().map(|rights| rights.with(Manage::Monitor)), ..Policy::default() }
}

/// The subject whose tokens the revocation with this number concerns.
pub(crate) fn revoked_subject(number: usize) -> String {
    format!("thief-{number}")
}

/// Milliseconds since 1970.
pub(crate) fn wall_ms() -> u64 {
    turmoil::since_epoch().map_or(0, |time| time.as_millis() as u64)
}

/// A token that is issued now, and its expiry as [`wall_ms`]. Its subject may publish to its own private
/// topic.
pub(crate) fn token(subject: &str, lifetime_s: u64) -> (String, u64) {
    token_issued_at(subject, wall_ms() / 1000, lifetime_s)
}

/// As [`token`], from an issuer whose clock shows `now_s`.
pub(crate) fn token_issued_at(subject: &str, now_s: u64, lifetime_s: u64) -> (String, u64) {
    let sub = subject.to_owned();
    let publish = vec![format!("{PRIVATE}.${{sub}}")];
    let claims = Claims {
        sub,
        iat: Some(now_s),
        exp: now_s + lifetime_s,
        publish,
        subscribe: vec![">".to_owned()],
        ..Claims::default()
    };
    (sign(&claims), claims.exp * 1000)
}

pub(crate) fn sign(claims: &Claims) -> String {
    SigningKey::parse(SECRET).unwrap_or_else(|error| panic!("{error}")).sign(None, claims)
}
