//! [`VerifiedTokens`]: the tokens whose signatures one thread has verified lately.
//!
//! A back end sends the same token with each request, and a signature costs more than all the rest of a
//! publish. Only what can change is checked again: the expiry and the revocations. A new policy, which may
//! lack a key, empties the table.

use multibeam_broker::clients::reported_claims::ReportedClaims;
use multibeam_token::{Authorization, Policy, Revocations, Token, TokenError, digest};
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The table is emptied when its tokens would take more than this. That costs each caller one more
/// verification.
const BYTES_MAX: usize = 256 << 10;

/// The memory of an entry beside the text and the rights of its token.
const ENTRY_BYTES: usize = 256;

#[derive(Debug)]
pub(super) struct VerifiedToken {
    pub(super) text: SmolStr,
    pub(super) authorization: Authorization,
}

#[derive(Debug, Default)]
pub(crate) struct VerifiedTokens {
    /// The policy that has accepted all of them.
    policy: Option<Arc<Policy>>,
    /// The key is a digest of the token, so that the time of a lookup says nothing about the tokens of other
    /// callers.
    tokens: BTreeMap<u128, Arc<VerifiedToken>>,
    bytes: usize,
    reported_claims: ReportedClaims,
    /// The token of the last request. It is found without a digest.
    latest: Option<Arc<VerifiedToken>>,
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
        if let Some(token) = self.find(text) {
            token.authorization.check_expiry(wall_ms)?;
            policy.check_revocation(&token.authorization, revoked)?;
            return Ok(token);
        }
        let parsed = Token::parse(text)?;
        let authorization = policy.verify(&parsed, revoked, wall_ms)?;
        self.reported_claims.check(&parsed);
        let bytes = ENTRY_BYTES + text.len() + authorization.bytes();
        if self.bytes + bytes > BYTES_MAX {
            self.tokens.clear();
            self.bytes = 0;
        }
        self.bytes += bytes;
        let token = Arc::new(VerifiedToken { text: text.into(), authorization });
        self.tokens.insert(digest(&[text.as_bytes()]), Arc::clone(&token));
        Ok(token)
    }

    fn find(&mut self, text: &str) -> Option<Arc<VerifiedToken>> {
        if self.latest.as_ref().is_none_or(|latest| !are_equal_in_constant_time(&latest.text, text)) {
            self.latest = self.tokens.get(&digest(&[text.as_bytes()])).cloned();
        }
        self.latest.clone()
    }
}

/// The time does not depend on where two texts of the same length differ, so a caller can't guess another
/// one's token byte by byte.
fn are_equal_in_constant_time(left: &str, right: &str) -> bool {
    let difference = left.bytes().zip(right.bytes()).fold(0, |bits, (left, right)| bits | (left ^ right));
    // Without the hint, the compiler would be free to stop at the first difference.
    left.len() == right.len() && std::hint::black_box(difference) == 0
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
        assert_eq!(verify("b", 1000).unwrap().authorization.subject, "b");
        (0..BYTES_MAX / ENTRY_BYTES).for_each(|other| drop(verify(&other.to_string(), 1000).unwrap()));
        assert!(!Arc::ptr_eq(&first, &verify("a", 1000).unwrap()));
    }
}
