//! Policy: which tokens a node accepts, and what clients without one may do.
//!
//! A token must have the claim `iat`. An issue time that is estimated from the expiry can be far too late,
//! and an earlier revocation would then not cover the token.

mod basis;
mod deferred;

pub use basis::UserLogin;
pub use deferred::DeferredRight;

use crate::access_list::Verdict;
use crate::auth_methods::AuthMethod;
use crate::certificates::CertificateTrust;
use crate::claims::{Claims, INFO_BYTES_MAX, Limits, SUBJECT_BYTES_MAX};
use crate::key::{ALGORITHMS, Algorithm, Key};
use crate::revocations::Revocations;
use crate::rights::{Action, Filters, Manage, Rights};
use crate::users::Users;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use basis::Basis;
use multibeam_wire::limits::{TOKEN_BYTES_MAX, TOKEN_TOPIC_BYTES_MAX, TOKEN_TOPICS_MAX};
use multibeam_wire::{CloseCode, ErrorCode, PRESENCE_PREFIX};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use std::sync::Arc;
use std::time::Duration;

/// A node's own keys. A token without `kid` is tried with as many that have its algorithm.
pub const KEYS_MAX: usize = 16;

/// For so long after its issue, a token may be ahead of the node's copy of the provider's keys.
const NEW_KEY_WAIT: Duration = Duration::from_secs(90);

/// See the module's documentation. The default has no keys, and lets anybody do anything.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Policy {
    /// Without keys, tokens are ignored.
    pub keys: Vec<Key>,
    /// What every client may do, unless its rights come from an access list. `None`: clients need a token.
    pub anonymous: Option<Rights>,
    /// What every client with a valid token may do, besides what its token says. The filters may have
    /// `${sub}`.
    pub authenticated: Rights,
    /// A client may present credentials that the application's back end checks, see [`Policy::grant`].
    pub asks_backend: bool,
    /// A client may present a certificate.
    pub accepts_certificates: bool,
    /// Which of the certificates that TLS has verified are still valid.
    pub certificates: CertificateTrust,
    pub users: Arc<Users>,
    /// If there are any, `iss` must be one of these.
    pub issuers: Vec<String>,
    /// A token must be meant for one of these. If there are none, it must have no `aud`.
    pub audiences: Vec<String>,
    /// Longest time from `iat` to `exp`. A revocation is remembered for so long.
    pub lifetime_max: Duration,
    /// How far the clock of an issuer may be ahead. By default a revocation reaches so far into the future.
    pub clock_skew_max: Duration,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            keys: Vec::new(),
            anonymous: Some(Rights::all_topics().with(Manage::Admin)),
            authenticated: Rights::default(),
            asks_backend: false,
            accepts_certificates: false,
            certificates: CertificateTrust::default(),
            users: Arc::default(),
            issuers: Vec::new(),
            audiences: Vec::new(),
            lifetime_max: Duration::from_hours(24),
            clock_skew_max: Duration::from_secs(10),
        }
    }
}

/// What a verified token says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Authorization {
    pub subject: SmolStr,
    /// The rights of the token, including the right to subscribe to `topics`.
    pub rights: Rights,
    /// The claim `topics`, or for the token of a subscription the claim `subscription`.
    pub topics: Filters,
    pub limits: Limits,
    /// The claim `info` as compact JSON.
    pub info: Option<Box<str>>,
    /// Milliseconds since 1970.
    pub expires_ms: u64,
    /// Seconds from `iat` to `exp`.
    lifetime_s: u32,
    /// The issuer and the audience that were required when it was verified, see [`Policy::parties`].
    parties: u32,
    subject_id: u64,
    basis: Basis,
}

/// Why a client is not accepted. The text is for the client and for the log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("this node needs a token; create one with 'multibeam token'")]
    Missing,
    #[error(
        "the client names this node as its origin, so it needs a token that the node can verify; \
         otherwise add the origin to websocket.origins"
    )]
    NeededForOrigin,
    #[error("the token is invalid: {0}")]
    Invalid(String),
    #[error("the token is invalid: this node has no key {0:?} for its algorithm")]
    UnknownKey(String),
    /// The token itself may be good.
    #[error(
        "this node has no key {0:?} yet, and is asking the identity provider for it; retry in a few seconds"
    )]
    KeyAwaited(String),
    #[error("the token of {subject:?} expired {ago_s} s ago")]
    Expired { subject: SmolStr, ago_s: u64 },
    #[error("the token of {subject:?} was revoked; get a new token, issued (iat) after {issued_up_to_s}")]
    Revoked { subject: SmolStr, issued_up_to_s: u64 },
    #[error("{subject:?} was removed from {topic:?} after its token was issued")]
    Removed { subject: SmolStr, topic: SmolStr },
    #[error("the key that signed the token of {0:?} was removed")]
    KeyRemoved(SmolStr),
    #[error("the node now requires a different issuer or audience; reconnect with a new token")]
    PartiesChanged,
    #[error("the client certificate must have exactly one common name (CN), which names the user")]
    NoCommonName,
    #[error("the cookie was refused")]
    CookieDenied,
    #[error("the user name {0:?} or its password is wrong")]
    PasswordDenied(SmolStr),
    #[error("this listener requires {0}; see the setting 'require' of the node")]
    AuthMethodMissing(AuthMethod),
    #[error("the user {0:?} was removed, or its password was changed")]
    LoginEnded(SmolStr),
    #[error("the certificate that {0:?} has presented was revoked, or its authority is no longer trusted")]
    CertificateRevoked(SmolStr),
    /// The credentials themselves may be good.
    #[error("the back end at auth.url did not check the credentials: {0}")]
    Unchecked(String),
    /// The token itself may be good.
    #[error(
        "this node is starting or cut off from its cluster, so it can't check whether tokens are revoked; \
         retry, or use another node"
    )]
    NotReady,
}

impl TokenError {
    /// Whether the identity provider may have a key that this node lacks.
    #[must_use]
    pub const fn is_for_unknown_key(&self) -> bool {
        matches!(self, Self::UnknownKey(_) | Self::KeyAwaited(_))
    }

    #[must_use]
    pub const fn close_code(&self) -> CloseCode {
        match self {
            Self::Missing | Self::AuthMethodMissing(_) => CloseCode::TokenMissing,
            Self::Invalid(_)
            | Self::UnknownKey(_)
            | Self::NoCommonName
            | Self::CookieDenied
            | Self::PasswordDenied(_) => CloseCode::TokenInvalid,
            Self::Expired { .. } => CloseCode::TokenExpired,
            Self::Revoked { .. }
            | Self::Removed { .. }
            | Self::KeyRemoved(_)
            | Self::LoginEnded(_)
            | Self::CertificateRevoked(_) => CloseCode::TokenRevoked,
            Self::PartiesChanged => CloseCode::RightsReduced,
            Self::NeededForOrigin => CloseCode::OriginRefused,
            Self::NotReady | Self::Unchecked(_) | Self::KeyAwaited(_) => CloseCode::NotReady,
        }
    }

    /// The code for the token of a subscription, whose failure does not close the connection.
    #[must_use]
    pub const fn error_code(&self) -> ErrorCode {
        match self {
            Self::Missing
            | Self::NeededForOrigin
            | Self::Invalid(_)
            | Self::UnknownKey(_)
            | Self::NoCommonName
            | Self::CookieDenied
            | Self::PasswordDenied(_)
            | Self::AuthMethodMissing(_)
            | Self::Unchecked(_)
            | Self::KeyAwaited(_)
            | Self::NotReady => ErrorCode::TokenInvalid,
            Self::Expired { .. } => ErrorCode::TokenExpired,
            Self::Revoked { .. }
            | Self::Removed { .. }
            | Self::KeyRemoved(_)
            | Self::LoginEnded(_)
            | Self::CertificateRevoked(_)
            | Self::PartiesChanged => ErrorCode::TokenRevoked,
        }
    }
}

fn invalid(why: impl ToString) -> TokenError {
    TokenError::Invalid(why.to_string())
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) alg: Algorithm,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) kid: Option<String>,
    /// Extensions that a verifier must understand.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) crit: Option<Vec<String>>,
}

/// A token in the compact form of RFC 7515, not verified yet.
#[derive(Debug)]
pub struct Token<'a> {
    header: Header,
    /// Header and claims, as they were signed.
    signed: &'a str,
    claims: Vec<u8>,
    signature: Vec<u8>,
}

impl<'a> Token<'a> {
    /// # Errors
    /// [`TokenError::Invalid`].
    pub fn parse(text: &'a str) -> Result<Self, TokenError> {
        if text.len() > TOKEN_BYTES_MAX {
            return Err(invalid(format_args!("it is longer than {TOKEN_BYTES_MAX} bytes")));
        }
        let malformed = || invalid("it is not a JWT, which has three parts in base64url, separated by dots");
        let decode = |part| URL_SAFE_NO_PAD.decode(part).map_err(|_| malformed());
        let (signed, signature) = text.rsplit_once('.').ok_or_else(malformed)?;
        let (header, claims) = signed.split_once('.').ok_or_else(malformed)?;
        let header = serde_json::from_slice::<Header>(&decode(header)?).ok().filter(|it| it.crit.is_none());
        let header = header.ok_or_else(|| {
            invalid(format_args!("its header must have alg {ALGORITHMS}, and must not have crit"))
        })?;
        Ok(Self { header, signed, claims: decode(claims)?, signature: decode(signature)? })
    }

    /// The name of a claim that looks like a right or a limit, but that no node reads.
    #[must_use]
    pub fn misspelled_right(&self) -> Option<String> {
        crate::claims::misspelled_right(&self.claims)
    }
}

impl Policy {
    /// The keys that [`Policy::verify`] tries for a token.
    pub fn keys_for<'a>(&'a self, token: &'a Token<'_>) -> impl Iterator<Item = &'a Key> {
        let Header { alg, kid, .. } = &token.header;
        let is_named = |key: &Key| kid.as_ref().is_none_or(|kid| *kid == key.name);
        self.keys.iter().filter(move |key| key.algorithm == *alg && is_named(key)).take(KEYS_MAX)
    }

    /// Checks signature and claims at `wall_ms`, in milliseconds since 1970. The caller has to make sure that
    /// `revoked` is current, and otherwise answers with [`TokenError::NotReady`].
    ///
    /// # Errors
    /// The token is invalid, expired or revoked, or is for a subscription.
    pub fn verify(
        &self,
        token: &Token<'_>,
        revoked: &Revocations,
        wall_ms: u64,
    ) -> Result<Authorization, TokenError> {
        let (authorization, claims) = self.verify_claims(token, revoked, wall_ms)?;
        // Otherwise a user could escape the limits in the token of its connection.
        if claims.subscription.is_some() {
            return Err(invalid(
                "it is a subscription token (it has the claim subscription or channel) and cannot be used to \
                 connect",
            ));
        }
        Ok(authorization)
    }

    /// The authorization for claims that need no signature, because they come from the back end. They count
    /// as a token that was issued at `issued_s`, and that ends at `exp` or after the longest lifetime of a
    /// token.
    ///
    /// # Errors
    /// The claims are invalid, expired or revoked.
    pub fn grant(
        &self,
        claims: Claims,
        issued_s: u64,
        revoked: &Revocations,
        wall_ms: u64,
    ) -> Result<Authorization, TokenError> {
        self.grant_on(Basis::Backend, claims, issued_s, revoked, wall_ms)
    }

    fn grant_on(
        &self,
        basis: Basis,
        mut claims: Claims,
        issued_s: u64,
        revoked: &Revocations,
        wall_ms: u64,
    ) -> Result<Authorization, TokenError> {
        claims.exp = claims.exp.min(issued_s + self.lifetime_max.as_secs());
        let lifetime_s = u32::try_from(claims.exp.saturating_sub(issued_s)).unwrap_or(u32::MAX);
        let authorization = authorization(&claims, basis, self.parties(), lifetime_s)?;
        authorization.check_expiry(wall_ms)?;
        self.check_revocation(&authorization, revoked)?;
        Ok(authorization)
    }

    /// Whether a client without credentials may connect. A node without keys always has anonymous rights, for
    /// its admin server. If clients have another way to log in, those rights only count if they include
    /// topics.
    #[must_use]
    pub fn admits_anonymous(&self) -> bool {
        let has_logins = self.takes_passwords() || self.accepts_certificates;
        self.anonymous.as_ref().is_some_and(|rights| !has_logins || rights.has_topics())
    }

    /// Whether a client can prove who it is, with a token, a password or a certificate.
    #[must_use]
    pub fn identifies_clients(&self) -> bool {
        !self.keys.is_empty() || self.takes_passwords() || self.accepts_certificates
    }

    /// As [`Policy::verify`], for the token of a subscription on a connection of `subject`.
    ///
    /// # Errors
    /// The token is invalid, expired or revoked, or is for another subject.
    pub fn verify_for_subscription(
        &self,
        token: &Token<'_>,
        subject: Option<&str>,
        revoked: &Revocations,
        wall_ms: u64,
    ) -> Result<Authorization, TokenError> {
        let (mut authorization, claims) = self.verify_claims(token, revoked, wall_ms)?;
        if Some(authorization.subject.as_str()) != subject {
            return Err(invalid(
                "a subscription token must have the same sub as the token of the connection",
            ));
        }
        authorization.topics =
            Filters::new(claims.subscription.as_deref().into_iter(), Some(&claims.sub)).map_err(invalid)?;
        Self::check_removal(&authorization, revoked)?;
        Ok(authorization)
    }

    /// Checks the token of a subscription. A removal from all that it is for revokes it, with its rights to
    /// other topics.
    ///
    /// # Errors
    /// [`TokenError::Removed`].
    pub fn check_removal(token: &Authorization, revoked: &Revocations) -> Result<(), TokenError> {
        let is_removed = |topic: &&str| revoked.has_removed_all(token.subject_id, token.issued_s(), topic);
        let removed = token.topics.iter().find(is_removed);
        removed.map_or(Ok(()), |topic| {
            Err(TokenError::Removed { subject: token.subject.clone(), topic: topic.into() })
        })
    }

    fn verify_claims(
        &self,
        token: &Token<'_>,
        revoked: &Revocations,
        wall_ms: u64,
    ) -> Result<(Authorization, Claims), TokenError> {
        let key = self.keys_for(token).find(|key| key.verifies(token.signed.as_bytes(), &token.signature));
        let key = key.ok_or_else(|| match (self.keys_for(token).next(), &token.header.kid) {
            (Some(_), _) => invalid("its signature is wrong; was it signed with another key?"),
            (None, Some(kid)) if self.may_have_new_key(token, wall_ms) => TokenError::KeyAwaited(kid.clone()),
            (None, Some(kid)) => TokenError::UnknownKey(kid.clone()),
            (None, None) => invalid("this node has no key for its algorithm"),
        })?;
        let parse = if key.is_identity_only {
            Claims::parse_identity
        } else {
            |json: &[u8]| serde_json::from_slice(json)
        };
        let mut claims = parse(&token.claims).map_err(|error| invalid(format_args!("claims: {error}")))?;
        // Revocations are compared with the true time of issue.
        claims.iat = claims.iat.map(|iat| iat.saturating_add(key.provider_backdating_s.unwrap_or(0)));
        self.check_recipient(&claims, key)?;
        let authorization =
            authorization(&claims, Basis::Key(key.id), self.parties(), self.lifetime_s(&claims, wall_ms)?)?;
        authorization.check_expiry(wall_ms)?;
        self.check_revocation(&authorization, revoked)?;
        Ok((authorization, claims))
    }

    /// Whether a token is so young that the identity provider may have signed it with a key that this node
    /// has not fetched yet. The claims are not verified, and only choose between two refusals.
    fn may_have_new_key(&self, token: &Token<'_>, wall_ms: u64) -> bool {
        let issued_s = || Claims::parse_identity(&token.claims).ok()?.iat;
        let backdating_s = self.keys.iter().find_map(|key| key.provider_backdating_s);
        backdating_s.is_some_and(|backdating_s| {
            let age_max_s = backdating_s + NEW_KEY_WAIT.as_secs();
            issued_s().is_some_and(|issued_s| (wall_ms / 1000).abs_diff(issued_s) <= age_max_s)
        })
    }

    fn check_recipient(&self, claims: &Claims, key: &Key) -> Result<(), TokenError> {
        let one_of =
            |all: &[String]| all.iter().map(|one| format!("{one:?}")).collect::<Vec<_>>().join(" or ");
        if !self.issuers.is_empty() && !claims.iss.as_ref().is_some_and(|iss| self.issuers.contains(iss)) {
            return Err(invalid(format_args!("iss must be {}", one_of(&self.issuers))));
        }
        let is_for = |own: &String| match &claims.aud {
            Some(named) => named.contains(own),
            None => claims.application() == Some(own),
        };
        if !self.audiences.is_empty() {
            let is_ours = self.audiences.iter().any(is_for);
            let refusal = || invalid(format_args!("aud must contain {}", one_of(&self.audiences)));
            return if is_ours { Ok(()) } else { Err(refusal()) };
        }
        if claims.aud.is_some() {
            return Err(invalid(
                "it has an aud claim, but auth.audience is not set on this node; set it, or remove the claim",
            ));
        }
        if key.provider_backdating_s.is_some() && claims.application().is_some() {
            return Err(invalid(
                "it names an application in client_id or azp, but auth.audience is not set on this node; set it \
                 to the value of your application",
            ));
        }
        Ok(())
    }

    /// A fingerprint of the required issuers and audiences.
    fn parties(&self) -> u32 {
        if self.issuers.is_empty() && self.audiences.is_empty() {
            return 0;
        }
        let parties = [&self.issuers, &self.audiences].map(|parties| parties.join("\n"));
        crate::digest(&parties.each_ref().map(String::as_bytes)) as u32
    }

    /// The latest `iat` that a token can have at `wall_ms`.
    #[must_use]
    pub const fn issued_up_to_s(&self, wall_ms: u64) -> u64 {
        wall_ms.saturating_add(self.clock_skew_max.as_millis() as u64) / 1000
    }

    /// Checks when a token was issued, and returns the seconds from then to its end.
    fn lifetime_s(&self, claims: &Claims, wall_ms: u64) -> Result<u32, TokenError> {
        // Without it, nothing tells whether the token was issued before or after a revocation.
        let issued_s = claims
            .iat
            .ok_or_else(|| invalid("it has no iat claim; add the time at which the token was issued"))?;
        if issued_s.max(claims.nbf.unwrap_or(0)) > self.issued_up_to_s(wall_ms) {
            return Err(invalid(format_args!(
                "its iat or nbf is more than {} ms in the future (auth.clock_skew_max_ms); check the \
                 clocks of the node and the issuer",
                self.clock_skew_max.as_millis()
            )));
        }
        let lifetime_s = claims.exp.saturating_sub(issued_s);
        let lifetime_max_s = self.lifetime_max.as_secs();
        u32::try_from(lifetime_s).ok().filter(|_| lifetime_s <= lifetime_max_s).ok_or_else(|| {
            invalid(format_args!(
                "it is valid for longer than {lifetime_max_s} s; set an earlier exp, or raise \
                 auth.lifetime_max_ms"
            ))
        })
    }

    /// Checks a token that an earlier policy may have verified.
    ///
    /// # Errors
    /// The token or its key was revoked, or this policy would not accept the token.
    pub fn check_revocation(
        &self,
        authorization: &Authorization,
        revoked: &Revocations,
    ) -> Result<(), TokenError> {
        let subject = &authorization.subject;
        let lifetime_s = u64::from(authorization.lifetime_s);
        if let Some(issued_up_to_s) =
            revoked.time_of(authorization.subject_id).filter(|at_s| authorization.issued_s() <= *at_s)
        {
            Err(TokenError::Revoked { subject: subject.clone(), issued_up_to_s })
        } else if lifetime_s > self.lifetime_max.as_secs() {
            Err(invalid(
                "it is valid for longer than auth.lifetime_max_ms now allows; get a token with an earlier \
                 exp",
            ))
        } else if authorization.parties == self.parties() {
            self.check_basis(authorization)
        } else {
            Err(TokenError::PartiesChanged)
        }
    }

    /// Checks the right to publish or subscribe to a topic or filter, with a token or without one.
    ///
    /// # Errors
    /// [`ErrorCode::Forbidden`] if the right is missing, and [`ErrorCode::TokenRevoked`] if the user was
    /// removed from a topic that `text` matches after the token was issued. A removal does not take away what
    /// anonymous clients may do.
    #[inline]
    pub fn check(
        &self,
        authorization: Option<&Authorization>,
        action: Action,
        text: &str,
        revoked: &Revocations,
    ) -> Result<(), ErrorCode> {
        if self.allows_anybody(authorization, action, text) {
            return Ok(());
        }
        let token = authorization
            .filter(|token| self.token_allows(token, action, text))
            .ok_or(ErrorCode::Forbidden)?;
        let topics = text.strip_prefix(PRESENCE_PREFIX).unwrap_or(text);
        if revoked.has_removed(token.subject_id, token.issued_s(), topics) {
            return Err(ErrorCode::TokenRevoked);
        }
        Ok(())
    }

    /// Like [`Policy::check`], but ignores removals.
    pub fn has_right(&self, authorization: Option<&Authorization>, action: Action, text: &str) -> bool {
        self.allows_anybody(authorization, action, text)
            || authorization.is_some_and(|token| self.token_allows(token, action, text))
    }

    /// Whether the rights of anonymous clients allow a request, and apply to this client.
    #[inline]
    fn allows_anybody(&self, token: Option<&Authorization>, action: Action, text: &str) -> bool {
        self.anonymous.as_ref().is_some_and(|rights| rights.filters(action).allow(text))
            && token.is_none_or(|token| self.has_anonymous_rights(token, action, text))
    }

    #[inline]
    fn token_allows(&self, token: &Authorization, action: Action, text: &str) -> bool {
        match self.verdict(token, action, text) {
            Verdict::Allowed => true,
            Verdict::Denied => false,
            Verdict::Unlisted => {
                token.rights.filters(action).allow(text)
                    || self.authenticated.filters(action).allow_subject(text, &token.subject)
            }
        }
    }

    /// Whether a client has a management right. The rights in `authenticated` never grant one.
    #[must_use]
    pub fn may_manage(&self, authorization: Option<&Authorization>, right: Manage) -> bool {
        self.anonymous.as_ref().is_some_and(|rights| rights.may(right))
            || authorization.is_some_and(|token| token.rights.may(right))
    }

    /// Whether there is any topic that a client may publish or subscribe to.
    #[must_use]
    pub fn may_use_topics(&self, authorization: Option<&Authorization>) -> bool {
        self.anonymous.as_ref().is_some_and(Rights::has_topics)
            || authorization.is_some_and(|token| {
                token.rights.has_topics() || self.authenticated.has_topics() || self.has_rights_as_user(token)
            })
    }

    /// Whether there is any topic that a client may publish to.
    #[must_use]
    pub fn may_publish_anything(&self, authorization: Option<&Authorization>) -> bool {
        let publishes = |rights: &Rights| rights.publish.iter().next().is_some();
        self.anonymous.as_ref().is_some_and(publishes)
            || authorization.is_some_and(|token| publishes(&token.rights) || publishes(&self.authenticated))
    }
}

fn authorization(
    claims: &Claims,
    basis: Basis,
    parties: u32,
    lifetime_s: u32,
) -> Result<Authorization, TokenError> {
    if !(1..=SUBJECT_BYTES_MAX).contains(&claims.sub.len()) {
        return Err(invalid(format_args!("sub must have 1 to {SUBJECT_BYTES_MAX} bytes")));
    }
    let filters = |lists: &[&[String]]| {
        Filters::new(lists.iter().copied().flatten().map(String::as_str), Some(&claims.sub)).map_err(invalid)
    };
    let topics = filters(&[&claims.topics])?;
    if claims.topics.len() > TOKEN_TOPICS_MAX
        || topics.iter().any(|topic| topic.len() > TOKEN_TOPIC_BYTES_MAX)
    {
        return Err(invalid(format_args!(
            "the claim topics may have at most {TOKEN_TOPICS_MAX} entries of up to {TOKEN_TOPIC_BYTES_MAX} \
             bytes"
        )));
    }
    let mut rights = claims.manage.iter().copied().fold(Rights::default(), Rights::with);
    rights.publish = filters(&[&claims.publish])?;
    rights.subscribe = filters(&[&claims.subscribe, &claims.topics, claims.subscription.as_slice()])?;
    let info = claims.info.as_ref().map(|info| info.to_string().into_boxed_str());
    if info.as_ref().is_some_and(|info| info.len() > INFO_BYTES_MAX) {
        return Err(invalid(format_args!("the claim info may have at most {INFO_BYTES_MAX} bytes as JSON")));
    }
    Ok(Authorization {
        subject: SmolStr::new(&claims.sub),
        rights,
        topics,
        limits: claims.limits,
        info,
        expires_ms: claims.exp.saturating_mul(1000),
        lifetime_s,
        parties,
        subject_id: crate::fingerprint(claims.sub.as_bytes()),
        basis,
    })
}

impl Authorization {
    /// The claim `iat`.
    #[must_use]
    pub fn issued_s(&self) -> u64 {
        self.expires_ms / 1000 - u64::from(self.lifetime_s)
    }

    /// Its memory.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let filters = self.rights.publish.bytes() + self.rights.subscribe.bytes() + self.topics.bytes();
        let info = self.info.as_deref().map_or(0, str::len);
        size_of::<Self>() + self.subject.len() + filters + info + self.basis.bytes()
    }

    /// A cryptographic hash of the subject.
    #[must_use]
    pub const fn subject_id(&self) -> u64 {
        self.subject_id
    }

    /// # Errors
    /// [`TokenError::Expired`].
    pub fn check_expiry(&self, wall_ms: u64) -> Result<(), TokenError> {
        match wall_ms.checked_sub(self.expires_ms) {
            None => Ok(()),
            Some(ago_ms) => Err(TokenError::Expired { subject: self.subject.clone(), ago_s: ago_ms / 1000 }),
        }
    }
}
