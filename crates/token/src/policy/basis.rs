//! [`Basis`]: the keys, passwords and certificates on which an authorization rests.
//!
//! Connections and wills keep their basis, and are checked against the present policy. That is how a reload
//! reaches clients that have logged in before it.

use super::{Authorization, Policy, TokenError, invalid};
use crate::access_list::{AccessList, PatternValues, Verdict};
use crate::auth_methods::{AuthMethod, AuthMethods};
use crate::certificates::CertificateChain;
use crate::claims::Claims;
use crate::key::{Key, KeyId};
use crate::key_scope::KeyScope;
use crate::passwords::PasswordVersion;
use crate::revocations::{Revocations, Revoker};
use crate::rights::{Action, GROUP_PREFIX, Manage, Rights};
use serde::{Deserialize, Serialize};

/// The larger variants are boxed, because each connection with a token has one of these.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) enum Basis {
    /// The back end has answered with the claims.
    Backend,
    /// The claims are from a token that this key has signed.
    Key(KeyId),
    /// One of the above, together with a certificate.
    Certified(Box<Certified>),
    /// There are no claims, and the rights come from the settings and the access list.
    User(Box<User>),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Certified {
    /// `None` if the claims are from the back end.
    key: Option<KeyId>,
    chain: CertificateChain,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct User {
    password: Option<PasswordVersion>,
    chain: Option<CertificateChain>,
    required: AuthMethods,
    values: PatternValues,
}

/// A client whose password from the password file, whose certificate, or both, have been verified.
#[derive(Clone, Debug)]
pub struct UserLogin<'a> {
    /// The user name if there is a password, and otherwise the common name of the certificate.
    pub name: &'a str,
    /// Empty if the protocol has none.
    pub client_id: &'a str,
    pub password: Option<PasswordVersion>,
    pub chain: Option<CertificateChain>,
    /// What its listener requires.
    pub required: AuthMethods,
}

impl Basis {
    fn key(&self) -> Option<KeyId> {
        match self {
            Self::Key(key) => Some(*key),
            Self::Certified(certified) => certified.key,
            Self::Backend | Self::User(_) => None,
        }
    }

    fn chain(&self) -> Option<&CertificateChain> {
        match self {
            Self::Certified(certified) => Some(&certified.chain),
            Self::User(user) => user.chain.as_ref(),
            Self::Backend | Self::Key(_) => None,
        }
    }

    /// Its memory on the heap.
    pub(super) fn bytes(&self) -> usize {
        let boxed = match self {
            Self::Certified(_) => size_of::<Certified>(),
            Self::User(user) => size_of::<User>() + user.values.bytes(),
            Self::Backend | Self::Key(_) => 0,
        };
        boxed + self.chain().map_or(0, CertificateChain::bytes)
    }
}

impl Authorization {
    /// The certificate that the client has presented.
    #[must_use]
    pub fn certificate(&self) -> Option<&CertificateChain> {
        self.basis.chain()
    }

    /// Whether both are certain to allow the same. Equal claims are not enough, because keys may have
    /// different scopes.
    #[must_use]
    pub fn has_same_rights(&self, other: &Self) -> bool {
        self.rights == other.rights && self.basis == other.basis
    }
}

impl Policy {
    /// Whether the password file or the back end checks passwords.
    #[must_use]
    pub fn takes_passwords(&self) -> bool {
        self.asks_backend || self.users.passwords().is_some()
    }

    /// Checks that a client has used all authentication methods that its listener requires.
    ///
    /// If the listener names none, one method is enough. The exception is a node with both client
    /// certificates and a password file. Its operator may expect that a device needs both, so only a token is
    /// enough by itself there.
    ///
    /// # Errors
    /// [`TokenError::AuthMethodMissing`].
    pub fn check_auth_methods(
        &self,
        mut required: AuthMethods,
        presented: AuthMethods,
    ) -> Result<(), TokenError> {
        let has_both = self.accepts_certificates && self.users.passwords().is_some();
        if required.is_empty() && has_both && !presented.is_empty() && !presented.has(AuthMethod::Token) {
            required = AuthMethods::NONE.with(AuthMethod::Certificate).with(AuthMethod::Password);
        }
        match required.iter().find(|auth_method| !presented.has(*auth_method)) {
            Some(missing) => Err(TokenError::AuthMethodMissing(missing)),
            None => Ok(()),
        }
    }

    /// The authorization of a user. It counts as a token that is issued at `wall_ms`.
    ///
    /// # Errors
    /// The name is not a valid subject or is revoked, or the files have changed since the credentials were
    /// verified.
    pub fn log_in(
        &self,
        login: UserLogin<'_>,
        revoked: &Revocations,
        wall_ms: u64,
    ) -> Result<Authorization, TokenError> {
        let UserLogin { name, client_id, password, chain, required } = login;
        if name.is_empty() {
            return Err(TokenError::NoCommonName);
        }
        let exp = chain.as_ref().map_or(u64::MAX, |chain| chain.expires_s);
        let claims = Claims { sub: name.to_owned(), exp, ..Claims::default() };
        let user = User { password, chain, required, values: PatternValues::new(name, client_id) };
        self.grant_on(Basis::User(Box::new(user)), claims, wall_ms / 1000, revoked, wall_ms)
    }

    /// Makes the authorization from a token or from the back end depend on the client's certificate too.
    ///
    /// # Errors
    /// [`TokenError::CertificateRevoked`].
    pub fn add_certificate(
        &self,
        token: &mut Authorization,
        chain: CertificateChain,
    ) -> Result<(), TokenError> {
        // Both are lowered by the same amount, because their difference is the time of issue.
        let excess_s = (token.expires_ms / 1000).saturating_sub(chain.expires_s).min(token.lifetime_s.into());
        token.expires_ms -= excess_s * 1000;
        token.lifetime_s -= excess_s as u32;
        token.basis = Basis::Certified(Box::new(Certified { key: token.basis.key(), chain }));
        self.check_basis(token)
    }

    /// Whether the key of a token lets its holder act on a subject, for example by revoking it.
    #[must_use]
    pub fn has_subject_in_scope(&self, token: &Authorization, subject: &str) -> bool {
        self.scope_of(token).is_none_or(|scope| scope.has_subject(subject))
    }

    /// The party that is charged for the revocations that the holder of a token requests. A key that may give
    /// the right `admin` belongs to the operator.
    #[must_use]
    pub fn revoker(&self, token: &Authorization) -> Revoker {
        let scope = self.scope_of(token).filter(|scope| !scope.manage.contains(&Manage::Admin));
        scope.map_or(Revoker::OPERATOR, |scope| {
            Revoker::application(scope.subject_prefix.as_deref().unwrap_or_default())
        })
    }

    /// Whether the key of a token lets its holder use all topics of a topic or filter.
    #[must_use]
    pub fn has_topics_in_scope(&self, token: &Authorization, text: &str) -> bool {
        self.scope_of(token).is_none_or(|scope| scope.has_topics(text))
    }

    /// As in mosquitto, a user of the access list does not get the rights of anonymous clients. A back end
    /// does not get them outside of its scope, because it may also purge what it may publish to.
    pub(super) fn has_anonymous_rights(&self, token: &Authorization, action: Action, text: &str) -> bool {
        let acts_as_backend = action == Action::Publish && token.rights.may(Manage::Backend);
        !self.is_on_access_list(token) && (!acts_as_backend || self.has_topics_in_scope(token, text))
    }

    /// Whether the rights of a client come from an access list.
    #[must_use]
    pub fn is_on_access_list(&self, token: &Authorization) -> bool {
        self.access_list_of(token).is_some()
    }

    /// The total length of the filters that a request of this client is compared with.
    #[must_use]
    #[inline]
    pub fn filter_bytes(&self, token: &Authorization, action: Action) -> usize {
        token.rights.filters(action).bytes()
            + self.access_list_of(token).map_or(0, |list| list.bytes_for(&token.subject))
    }

    /// Checks that this policy still accepts everything on which an authorization rests.
    pub(super) fn check_basis(&self, token: &Authorization) -> Result<(), TokenError> {
        let subject = || token.subject.clone();
        if token
            .certificate()
            .is_some_and(|chain| !self.accepts_certificates || !self.certificates.accepts(chain))
        {
            return Err(TokenError::CertificateRevoked(subject()));
        }
        match (&token.basis, token.basis.key()) {
            (Basis::User(user), _) => self.check_user(user, &token.subject),
            (_, Some(id)) => {
                let key = self.key(id).ok_or_else(|| TokenError::KeyRemoved(subject()))?;
                key.scope.as_ref().map_or(Ok(()), |scope| check_scope(scope, token))
            }
            (_, None) if self.asks_backend => Ok(()),
            (_, None) => Err(TokenError::LoginEnded(subject())),
        }
    }

    fn check_user(&self, user: &User, name: &str) -> Result<(), TokenError> {
        let is_current = |version| self.users.passwords().is_some_and(|all| all.is_current(name, version));
        if !user.password.is_none_or(is_current) {
            return Err(TokenError::LoginEnded(name.into()));
        }
        let presented = AuthMethods::NONE
            .with_if(AuthMethod::Certificate, user.chain.is_some())
            .with_if(AuthMethod::Password, user.password.is_some());
        self.check_auth_methods(user.required, presented)
    }

    /// What the access list, or the scope of the key, says about a topic or filter.
    #[inline]
    pub(super) fn verdict(&self, token: &Authorization, action: Action, text: &str) -> Verdict {
        let Basis::User(user) = &token.basis else {
            return if self.has_topics_in_scope(token, text) { Verdict::Unlisted } else { Verdict::Denied };
        };
        match self.users.access_list().map(|list| list.check(&token.subject, &user.values, action, text)) {
            // Shared subscriptions need no right of their own in mosquitto.
            Some(Verdict::Unlisted) if action == Action::Subscribe && text.starts_with(GROUP_PREFIX) => {
                Verdict::Allowed
            }
            Some(verdict) => verdict,
            // The setting `authenticated` replaces these rights, because it may be narrower.
            None if user.password.is_some()
                && !self.authenticated.has_topics()
                && Rights::of_unlisted_user().filters(action).allow(text) =>
            {
                Verdict::Allowed
            }
            None => Verdict::Unlisted,
        }
    }

    /// Whether the password file or the access list may give a client any topic.
    pub(super) fn has_rights_as_user(&self, token: &Authorization) -> bool {
        let Basis::User(user) = &token.basis else { return false };
        self.users.access_list().map_or(user.password.is_some(), |list| list.bytes_for(&token.subject) > 0)
    }

    #[inline]
    fn access_list_of(&self, token: &Authorization) -> Option<&AccessList> {
        if let Basis::User(_) = token.basis { self.users.access_list() } else { None }
    }

    fn key(&self, id: KeyId) -> Option<&Key> {
        self.keys.iter().find(|key| key.id == id)
    }

    fn scope_of(&self, token: &Authorization) -> Option<&KeyScope> {
        // The clients of a removed key are closed over several turns. Until then they must not gain any
        // topic.
        static NO_TOPICS: KeyScope =
            KeyScope { topic_prefixes: Some(Vec::new()), subject_prefix: None, manage: Vec::new() };
        self.key(token.basis.key()?).map_or(Some(&NO_TOPICS), |key| key.scope.as_ref())
    }
}

fn check_scope(scope: &KeyScope, token: &Authorization) -> Result<(), TokenError> {
    if let Some(prefix) = scope.subject_prefix.as_ref().filter(|_| !scope.has_subject(&token.subject)) {
        return Err(invalid(format_args!("its key may sign only for subjects that begin with {prefix:?}")));
    }
    match scope.excess_right(&token.rights) {
        Some(right) => Err(invalid(format_args!(
            "its key may not give the right {}; remove it from the claim manage",
            serde_json::json!(right)
        ))),
        None => Ok(()),
    }
}
