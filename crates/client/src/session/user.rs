//! The user of a session, as far as the client can tell. A publish is sent only as the user who made it.
//!
//! The client notices another user in two ways. A new token names another subject, which it sees also while
//! it is offline. Or a WELCOME names another user than the last one did, as happens if a cookie or a
//! certificate says who the user is.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::Value;

/// Counts the users of a session, so that a connection can tell whether its HELLO was for the present one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Login(u64);

/// What a token says about its user. Only a node can verify it.
#[derive(Debug, Default, PartialEq, Eq)]
enum Claim {
    #[default]
    NoTokenYet,
    Anonymous,
    /// `None` if the token is not a JWT with a subject.
    Subject(Option<String>),
}

#[derive(Debug, Default)]
pub(super) struct User {
    login: Login,
    claim: Claim,
    /// The user in the last WELCOME of this login.
    confirmed: Option<String>,
}

impl User {
    pub(super) const fn login(&self) -> Login {
        self.login
    }

    /// Whether a message with this sender may be one of the user's. A class may hide the sender.
    pub(super) fn may_be(&self, sender: Option<&str>) -> bool {
        sender.is_none() || sender == self.confirmed.as_deref()
    }

    /// Returns whether the token is for another user than the previous one. That is also true of the first
    /// token.
    pub(super) fn handle_token(&mut self, token: &str) -> bool {
        let claim = if token.is_empty() { Claim::Anonymous } else { Claim::Subject(subject_of(token)) };
        let has_changed = claim != self.claim;
        if has_changed {
            *self = Self { login: Login(self.login.0 + 1), claim, confirmed: None };
        }
        has_changed
    }

    /// Returns whether the user has changed although the tokens did not show it.
    pub(super) fn handle_welcome(&mut self, user: &str) -> bool {
        self.confirmed.replace(user.to_owned()).is_some_and(|earlier| earlier != user)
    }
}

fn subject_of(token: &str) -> Option<String> {
    let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
    let claims: Value = serde_json::from_slice(&claims).ok()?;
    let subject = claims.get("sub")?;
    // A node takes the number 42 for the user "42".
    Some(subject.as_str().map_or_else(|| subject.to_string(), str::to_owned))
}
