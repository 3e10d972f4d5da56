//! [`ReportedClaims`]: logs the claims that look like a right but have no effect (P17).

use multibeam_token::Token;
use std::collections::BTreeSet;

/// An issuer has few such claims. The limit keeps one that makes up names from filling the log.
const NAMES_MAX: usize = 16;
const NAME_BYTES_MAX: usize = 64;

/// The names that one thread has logged.
#[derive(Debug, Default)]
pub struct ReportedClaims(BTreeSet<String>);

impl ReportedClaims {
    /// Logs the first such claim of a valid token that has not been logged yet.
    pub fn check(&mut self, token: &Token<'_>) {
        if self.0.len() < NAMES_MAX
            && let Some(mut claim) = token.misspelled_right()
        {
            claim.truncate(claim.floor_char_boundary(NAME_BYTES_MAX));
            if self.0.insert(claim.clone()) {
                tracing::warn!(
                    claim,
                    "a token has a claim that looks like a right, but has no effect; the claims are publish, \
                     subscribe, topics, manage, limits and subscription"
                );
            }
        }
    }
}
