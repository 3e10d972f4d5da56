//! [`VerifiedTokens`]: the tokens whose signatures one thread has verified lately.
//!
//! A back end sends the same token with each request, and a signature costs more than all the rest of a publish. Only what can change is
//! checked again: the expiry and the revocations. A new policy, which may lack a key, empties the table.

use multibeam_token::{Authorization, Policy, Revocations, Token, TokenError};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The table is emptied when its tokens would take more than this. That costs each caller one more verification.
const BYTES_MAX: usize = 256 << 10;

/// The memory of an entry beside the text and the rights of its token.
const ENTRY_BYTES: usize = 256;

#[derive(Debug)]
pub(super) struct VerifiedToken {
    pub(super) text: String,
    pub(super) authorization: Authorization,
}

#[derive(Debug, Default)]
pub(crate) struct VerifiedTokens {
    /// The policy that has accepted all of them.
    policy: Option<Arc<Policy>>,
    /// The key is a digest of the token, so that the time of a lookup says nothing about the tokens of other callers.
    tokens: BTreeMap<u128, Arc<VerifiedToken>>,
    bytes: usize,
}

impl VerifiedTokens {
    /// Verifies a token with [`Policy::verify`], unless it is in the table.
    pub(super) fn verify(
        &mut self,
        policy: &Arc<Policy>,
        text: &str,
        revoked: &Revocations,
        wall_ms: u64,
    ) -> Result<Arc<VerifiedToken>, TokenError> {
        if self.policy.as_ref().is_none_or(|own| !Arc::ptr_eq(own, policy)) {
            *self = Self { policy: Some(Arc::clone(policy)), ..Self::default() };
        }
        let digest = multibeam_token::digest(&[text.as_bytes()]);
        if let Some(token) = self.tokens.get(&digest) {
            token.authorization.check_expiry(wall_ms)?;
            policy.check_revocation(&token.authorization, revoked)?;
            return Ok(Arc::clone(token));
        }
        let authorization = policy.verify(&Token::parse(text)?, revoked, wall_ms)?;
        let bytes = ENTRY_BYTES + text.len() + authorization.bytes();
        if self.bytes + bytes > BYTES_MAX {
            self.tokens.clear();
            self.bytes = 0;
        }
        self.bytes += bytes;
        let token = Arc::new(VerifiedToken { text: text.to_owned(), authorization });
        self.tokens.insert(digest, Arc::clone(&token));
        Ok(token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_token::{Claims, Key, SigningKey};

    const SECRET: &[u8] = b"0123456789abcdef0123456789abcdef";

    fn sign(subject: &str) -> String {
        let claims = Claims { sub: subject.to_owned(), iat: Some(1000), exp: 1060, ..Claims::default() };
        SigningKey::parse(SECRET).unwrap().sign(None, &claims)
    }

    #[test]
    fn token_is_verified_once_until_it_expires_or_the_table_is_full() {
        let policy = Arc::new(Policy { keys: Key::parse("a", SECRET).unwrap(), ..Policy::default() });
        let mut tokens = VerifiedTokens::default();
        let mut verify = |subject: &str, wall_s: u64| {
            tokens.verify(&policy, &sign(subject), &Revocations::default(), wall_s * 1000)
        };
        let first = verify("a", 1000).unwrap();
        assert!(Arc::ptr_eq(&first, &verify("a", 1059).unwrap()));
        assert!(matches!(verify("a", 1061), Err(TokenError::Expired { .. })));
        (0..BYTES_MAX / ENTRY_BYTES).for_each(|other| drop(verify(&other.to_string(), 1000).unwrap()));
        assert!(!Arc::ptr_eq(&first, &verify("a", 1000).unwrap()));
    }
}
