//! [`Presented`]: the credentials of a client that is not admitted yet, and the authorization that they give
//! it.
//!
//! A client may have a certificate, and besides that either a token or a login. The token or login names the
//! user. The certificate does so only if the client has neither.
//!
//! Passwords and cookies are logins, which another thread has to check. A listener can require an
//! authentication method, which is a kind of credential.

use super::admission::Credentials;
use super::{Clients, ClientsState, Phase};
use crate::commands::login::{Login, LoginResult};
use crate::turn::work;
use multibeam_model::ids::ClientSlot;
use multibeam_model::{ConnectionId, Time};
use multibeam_token::{
    AuthMethod, AuthMethods, Authorization, CertificateChain, Token, TokenError, UserLogin,
};
use smol_str::SmolStr;

/// Most clients have only a token, and need none of this.
#[derive(Debug, Default)]
pub(super) struct Presented {
    /// What the listener of the client requires.
    pub(super) required: AuthMethods,
    /// Its origin is only allowed with a token that the client presents itself.
    needs_own_token: bool,
    /// The common name and the chain.
    pub(super) certificate: Option<(String, CertificateChain)>,
    pub(super) login: Option<LoginStep>,
}

/// How far the check of a password or a cookie has come. `name` is the user name, and `None` for a cookie.
#[derive(Debug)]
pub(super) enum LoginStep {
    /// It is charged to the client.
    Offered(Box<Login>),
    Sent {
        name: Option<SmolStr>,
    },
    Answered {
        name: Option<SmolStr>,
        result: LoginResult,
    },
}

impl ClientsState {
    /// `None` unless the client is in its handshake.
    fn presented_mut(&mut self, id: ConnectionId) -> Option<&mut Presented> {
        self.get(id).filter(|client| client.phase == Phase::Connecting)?;
        Some(self.presented.entry(id.slot).or_default())
    }

    pub fn set_required_auth_methods(&mut self, id: ConnectionId, required: AuthMethods) {
        if !required.is_empty()
            && let Some(presented) = self.presented_mut(id)
        {
            presented.required = required;
        }
    }

    pub fn require_own_token(&mut self, id: ConnectionId) {
        if let Some(presented) = self.presented_mut(id) {
            presented.needs_own_token = true;
        }
    }

    pub fn set_certificate(&mut self, id: ConnectionId, name: String, chain: CertificateChain) {
        if let Some(presented) = self.presented_mut(id) {
            presented.certificate = Some((name, chain));
        }
    }

    pub fn discard_certificate(&mut self, id: ConnectionId) {
        if let Some(presented) = self.presented.get_mut(&id.slot) {
            presented.certificate = None;
        }
    }

    /// Stores how far the login of a client has come. An offered login is charged to the client until its
    /// step is taken again. The client must have no login step at present.
    pub(super) fn set_login_step(&mut self, slot: ClientSlot, step: LoginStep) {
        if let LoginStep::Offered(login) = &step {
            self.ledger.force_charge(slot, login.bytes());
        }
        self.presented.entry(slot).or_default().login = Some(step);
    }

    pub(super) fn take_login_step(&mut self, slot: ClientSlot) -> Option<LoginStep> {
        let step = self.presented.get_mut(&slot)?.login.take()?;
        if let LoginStep::Offered(login) = &step {
            self.ledger.release(slot, login.bytes());
        }
        Some(step)
    }

    pub(super) fn take_presented(&mut self, slot: ClientSlot) -> Presented {
        let login = self.take_login_step(slot);
        Presented { login, ..self.presented.remove(&slot).unwrap_or_default() }
    }
}

impl Clients<'_> {
    /// Whether the password of an MQTT client is to be verified as a token.
    ///
    /// It never is on a listener that requires a password. Elsewhere it is if it has the form of a token and
    /// the node has keys, or if the node checks no passwords and the client has no certificate.
    pub(crate) fn is_token(&self, id: ConnectionId, password: &str) -> bool {
        let policy = &self.turn.config.access.policy;
        let presented = self.state.presented.get(&id.slot);
        if presented.is_some_and(|presented| presented.required.has(AuthMethod::Password)) {
            return false;
        }
        // Some devices with a certificate always send a password too.
        let has_certificate = presented.is_some_and(|presented| presented.certificate.is_some());
        let needs_token = !policy.takes_passwords() && !has_certificate;
        needs_token || (!policy.keys.is_empty() && Token::parse(password).is_ok())
    }

    /// Keeps a password or a cookie, if the node can check it and the listener asks for it. A cookie that was
    /// offered before stays.
    pub fn offer_login(&mut self, id: ConnectionId, mut login: Login) {
        let policy = &self.turn.config.access.policy;
        let can_check = if login.name().is_some() { policy.takes_passwords() } else { policy.asks_backend };
        if !can_check {
            return;
        }
        let Some(presented) = self.state.presented_mut(id) else { return };
        let is_wanted = presented.required.is_empty() || presented.required.has(AuthMethod::Password);
        // A handshake that is repeated after a stall offers its login again, which must not restart the
        // check.
        if !is_wanted || matches!(presented.login, Some(LoginStep::Sent { .. } | LoginStep::Answered { .. }))
        {
            return;
        }
        if let Some(LoginStep::Offered(earlier)) = self.state.take_login_step(id.slot) {
            login.cookie = earlier.cookie;
        }
        self.state.set_login_step(id.slot, LoginStep::Offered(Box::new(login)));
    }

    /// Checks all credentials of a new client. Returns `None` for an anonymous client.
    ///
    /// It consumes what the client has presented, so it is called once, after any login has its answer. The
    /// user is named by the answer to the login, or else by the token, or else by the certificate.
    pub(super) fn authenticate(
        &mut self,
        id: ConnectionId,
        credentials: &Credentials<'_>,
        now: Time,
    ) -> Result<Option<Authorization>, TokenError> {
        let Presented { required, needs_own_token, certificate, login } = self.state.take_presented(id.slot);
        let policy = &self.turn.config.access.policy;
        let answer = match login {
            // A browser sends its cookies whether or not its user is logged in.
            Some(LoginStep::Answered { name: None, result: LoginResult::Denied })
                if certificate.is_some() || policy.admits_anonymous() =>
            {
                None
            }
            Some(LoginStep::Answered { name, result }) => Some((name, result)),
            Some(LoginStep::Offered(_) | LoginStep::Sent { .. }) | None => None,
        };
        // A node without keys can't verify a token, and ignores it.
        let has_token = !credentials.token.is_empty() && !policy.keys.is_empty();
        // After a login, the token would not be verified.
        if needs_own_token && (!has_token || answer.is_some()) {
            return Err(TokenError::NeededForOrigin);
        }
        let auth_methods = AuthMethods::NONE
            .with_if(AuthMethod::Certificate, certificate.is_some())
            .with_if(AuthMethod::Password, answer.is_some())
            .with_if(AuthMethod::Token, has_token);
        // This only checks which kinds of credentials are present. Their validity is checked below.
        policy.check_auth_methods(required, auth_methods)?;
        if auth_methods.is_empty() {
            return self.check_anonymous(id).map(|()| None);
        }

        let (common_name, chain) = certificate.unzip();
        let common_name = common_name.unwrap_or_default();
        let user = UserLogin {
            name: &common_name,
            client_id: credentials.client_id,
            password: None,
            chain,
            required,
        };
        let mut authorization = match answer {
            Some((None, LoginResult::Denied)) => return Err(TokenError::CookieDenied),
            Some((Some(name), LoginResult::Denied)) => return Err(TokenError::PasswordDenied(name)),
            Some((_, LoginResult::Failed(why))) => return Err(TokenError::Unchecked(why)),
            Some((name, LoginResult::InPasswordFile(version))) => {
                let name = name.unwrap_or_default();
                return self
                    .log_in(UserLogin { name: &name, password: Some(version), ..user }, now)
                    .map(Some);
            }
            Some((_, LoginResult::Accepted { claims, issued_s })) => self.grant(&claims, issued_s, now)?,
            None if has_token => {
                let subscriber = None;
                self.verify(credentials.token, subscriber, now)?
            }
            // Only the certificate is left to name the user.
            None => return self.log_in(user, now).map(Some),
        };
        if let Some(chain) = user.chain {
            // The authorization then ends no later than the certificate. This fails if that is revoked.
            self.turn.config.access.policy.add_certificate(&mut authorization, chain)?;
        }
        Ok(Some(authorization))
    }

    /// Checks that a client needs no credentials.
    pub(super) fn check_anonymous(&self, id: ConnectionId) -> Result<(), TokenError> {
        let policy = &self.turn.config.access.policy;
        let is_admitted =
            if id.has_socket() { policy.admits_anonymous() } else { policy.anonymous.is_some() };
        if is_admitted { Ok(()) } else { Err(TokenError::Missing) }
    }

    /// The authorization for a user that the password file or a certificate has identified. It fails while
    /// the shard may lack revocations.
    fn log_in(&self, user: UserLogin<'_>, now: Time) -> Result<Authorization, TokenError> {
        self.state.check_revocations_known(now)?;
        let access = &self.turn.config.access;
        access.policy.log_in(user, &self.turn.routes().revoked, access.wall_ms(now))
    }

    /// The authorization for an answer of the back end.
    fn grant(&mut self, claims: &str, issued_s: u64, now: Time) -> Result<Authorization, TokenError> {
        self.turn.work += work::of_parsed(claims.len());
        let invalid = |error| TokenError::Unchecked(format!("its answer has invalid claims: {error}"));
        let claims = serde_json::from_str(claims).map_err(invalid)?;
        self.state.check_revocations_known(now)?;
        let access = &self.turn.config.access;
        access.policy.grant(claims, issued_s, &self.turn.routes().revoked, access.wall_ms(now))
    }
}
