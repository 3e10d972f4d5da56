//! [`Backend`]: the HTTP endpoint of the application that checks passwords and cookies.
//! `docs/guide/authentication.md` describes the call.

use super::CaError;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use multibeam_broker::commands::login::{Login, LoginResult};
use serde_json::{Map, Value};
use std::io;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backend {
    pub url: String,
    /// Certificates that are trusted for the URL, in place of the public authorities.
    pub ca: Option<PathBuf>,
    /// For how long a positive answer is used again for the same credentials.
    pub cache: Duration,
}

/// What a back end has answered to a login.
#[derive(Clone, Debug)]
pub struct BackendResponse {
    /// The HTTP status.
    pub status: u16,
    /// It is read only if the status is 200.
    pub body: Vec<u8>,
}

/// Why a login got no response from the back end.
#[derive(Debug, thiserror::Error)]
pub enum BackendError {
    /// A reload has removed `auth.url` while the login was waiting.
    #[error("the setting was removed")]
    Removed,
    #[error(transparent)]
    Ca(#[from] CaError),
    /// No thread could be started to create the HTTP client.
    #[error(transparent)]
    SetupThread(io::Error),
    #[error("can't start a thread: {0}")]
    CallThread(io::Error),
    /// The connection has failed, or the response is late or too long.
    #[error("{0}")]
    Call(Box<dyn std::error::Error + Send + Sync>),
}

impl Backend {
    /// Time limit for one call. The client waits for it within its handshake.
    pub(crate) const CALL_MAX: Duration = Duration::from_secs(3);

    pub(super) const CACHE_DEFAULT: Duration = Duration::from_secs(60);

    /// The body of the request for a login.
    pub(crate) fn request(login: &Login) -> String {
        let Login { client_id, username, password, cookie, address } = login;
        let text = password.as_deref().map(str::from_utf8);
        let fields = [
            ("client_id", client_id.clone()),
            ("username", username.clone()),
            ("password", text.and_then(Result::ok).map(str::to_owned)),
            (
                "password_base64",
                password
                    .as_ref()
                    .filter(|_| text.is_some_and(|text| text.is_err()))
                    .map(|bytes| STANDARD.encode(bytes)),
            ),
            ("cookie", cookie.clone()),
            ("address", address.map(|address| address.to_string())),
        ];
        Value::from_iter(fields.into_iter().filter_map(|(name, value)| Some((name, value?)))).to_string()
    }

    /// Whether an answer stays valid for as long as the cache would keep it. Only an accepted login is
    /// cached.
    pub(crate) fn may_cache(&self, result: &LoginResult) -> bool {
        let LoginResult::Accepted { claims, issued_s } = result else { return false };
        let expires_s = serde_json::from_str::<Value>(claims).ok().and_then(|claims| claims["exp"].as_u64());
        expires_s.is_some_and(|expires_s| expires_s > issued_s + (Self::CALL_MAX + self.cache).as_secs())
    }

    /// Interprets the status and the body of the response to a request that was sent at `issued_s`, in
    /// seconds since 1970.
    pub(crate) fn result(answer: Result<BackendResponse, BackendError>, issued_s: u64) -> LoginResult {
        match answer {
            Ok(BackendResponse { status: 200, body }) => {
                match serde_json::from_slice::<Map<String, Value>>(&body) {
                    Ok(mut claims) => {
                        // A login for which the back end names no expiry does not expire.
                        claims.entry("exp").or_insert(u32::MAX.into());
                        LoginResult::Accepted { claims: Value::from(claims).to_string(), issued_s }
                    }
                    Err(error) => LoginResult::Failed(format!("its answer is not a JSON object: {error}")),
                }
            }
            Ok(BackendResponse { status: 401 | 403, .. }) => LoginResult::Denied,
            Ok(BackendResponse { status, .. }) => {
                LoginResult::Failed(format!("it answered with the status {status}; expected 200, 401 or 403"))
            }
            Err(error) => LoginResult::Failed(error.to_string()),
        }
    }
}
