//! Commands that publish or purge messages, and that revoke tokens.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use smol_str::SmolStr;

/// `POST /publish`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NoticeRequest {
    /// A topic of the class with `on_connect`.
    pub topic: String,
    pub text: String,
}

/// `POST /v1/purge`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PurgeRequest {
    pub topic: String,
    /// The subject that `${sub}` in the topic stands for, as a string or a whole number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sub: Option<Value>,
}

/// `POST /v1/disconnect` without a topic, and `POST /v1/unsubscribe` with one.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RevokeRequest {
    /// The subject of the tokens, as a string or a whole number.
    pub sub: Value,
    /// A topic or filter.
    pub topic: Option<SmolStr>,
    /// Seconds since 1970, like the claim `iat`.
    pub issued_up_to: Option<u64>,
}

/// The response to `POST /v1/disconnect`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Disconnected {
    pub sub: String,
    /// Tokens that were issued up to this time, in seconds since 1970, are revoked.
    pub issued_up_to: u64,
}

/// The response to `POST /v1/unsubscribe`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Unsubscribed {
    pub sub: String,
    pub topic: SmolStr,
    /// The revocation applies to tokens that were issued up to this time, in seconds since 1970.
    pub issued_up_to: u64,
    /// Whether all nodes have confirmed that they enforce the revocation.
    pub confirmed: bool,
}
