//! Claims: the payload of a token, as its issuer writes it.

use crate::rights::Manage;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::num::{NonZeroU32, NonZeroU64};

/// Subject in bytes: it has to fit into topic names, and is part of log lines.
pub const SUBJECT_BYTES_MAX: usize = 128;

/// Size of the claim `info` as compact JSON, in bytes. Each topic with presence stores it for each of its
/// users.
pub const INFO_BYTES_MAX: usize = 512;

/// The claims that a node reads; it ignores all others. Times are seconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    #[serde(deserialize_with = "subject")]
    pub sub: String,
    #[serde(deserialize_with = "seconds")]
    pub exp: u64,
    #[serde(default, deserialize_with = "some_seconds", skip_serializing_if = "Option::is_none")]
    pub iat: Option<u64>,
    #[serde(default, deserialize_with = "some_seconds", skip_serializing_if = "Option::is_none")]
    pub nbf: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iss: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub aud: Option<Audience>,
    /// Providers that write no `aud` name the application in one of these two.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_id: Option<Value>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub azp: Option<Value>,
    /// Filters, in which `${sub}` stands for the subject.
    #[serde(default, deserialize_with = "or_empty", skip_serializing_if = "Vec::is_empty")]
    pub publish: Vec<String>,
    #[serde(default, deserialize_with = "or_empty", skip_serializing_if = "Vec::is_empty")]
    pub subscribe: Vec<String>,
    /// Topics and filters that the client is subscribed to when it connects.
    #[serde(default, deserialize_with = "or_empty", skip_serializing_if = "Vec::is_empty")]
    pub topics: Vec<String>,
    #[serde(default, deserialize_with = "or_empty", skip_serializing_if = "Vec::is_empty")]
    pub manage: Vec<Manage>,
    #[serde(default, deserialize_with = "or_empty", skip_serializing_if = "Limits::is_empty")]
    pub limits: Limits,
    /// Makes this the token of one subscription, to this topic or filter. A client cannot connect with such a
    /// token. Libraries for Centrifugo name this claim `channel`.
    #[serde(default, alias = "channel", skip_serializing_if = "Option::is_none")]
    pub subscription: Option<String>,
    /// What presence shows of the user, such as a name: any JSON value of up to [`INFO_BYTES_MAX`] bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub info: Option<Value>,
}

impl Claims {
    /// Reads only the claims that say who the user is, when, and for which application.
    pub(crate) fn parse_identity(json: &[u8]) -> serde_json::Result<Self> {
        let mut claims: serde_json::Map<String, Value> = serde_json::from_slice(json)?;
        let read = ["sub", "exp", "iat", "nbf", "iss", "aud", "client_id", "azp"];
        claims.retain(|name, _| read.contains(&name.as_str()));
        serde_json::from_value(claims.into())
    }

    /// The application that a token without `aud` was issued to.
    pub(crate) fn application(&self) -> Option<&str> {
        [&self.client_id, &self.azp].into_iter().flatten().find_map(Value::as_str)
    }
}

/// The name of a claim that is not read, but differs from a right or a limit only as a typing error or
/// another server's spelling would.
pub(crate) fn misspelled_right(json: &[u8]) -> Option<String> {
    const READ: [&str; 7] = ["publish", "subscribe", "topics", "manage", "limits", "subscription", "channel"];
    const STEMS: [&str; 8] = ["publi", "subscri", "topic", "manage", "limit", "channel", "subs", "caps"];
    let claims: BTreeMap<String, IgnoredAny> = serde_json::from_slice(json).ok()?;
    claims.into_keys().filter(|name| !READ.contains(&name.as_str())).find(|name| {
        let name = name.trim().to_ascii_lowercase();
        name == "pub" || (!name.contains('_') && STEMS.iter().any(|stem| name.starts_with(stem)))
    })
}

/// Limits of one user on each shard of a node. The rate replaces the node's setting. An unknown name makes
/// the token invalid, so that a misspelled limit is noticed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Limits {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub publishes_per_second: Option<NonZeroU32>,
    /// Memory that the node holds for the user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<NonZeroU64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections: Option<NonZeroU32>,
}

impl Limits {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The services that a token is meant for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Audience {
    One(String),
    Several(Vec<String>),
}

impl Audience {
    pub(crate) fn contains(&self, audience: &str) -> bool {
        match self {
            Self::One(one) => one == audience,
            Self::Several(all) => all.iter().any(|one| one == audience),
        }
    }
}

/// RFC 7519 asks for a string, but many back ends put the number of a database row there.
fn subject<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    subject_of(Value::deserialize(deserializer)?).ok_or_else(|| {
        serde::de::Error::custom("sub must be a string, or a whole number that fits into 64 bits")
    })
}

/// The subject that a JSON value stands for: a string, or a whole number in decimal digits.
#[must_use]
pub fn subject_of(value: Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text),
        Value::Number(number) if !number.is_f64() => Some(number.to_string()),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_) => None,
    }
}

/// RFC 7519 allows fractions of a second.
fn seconds<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    f64::deserialize(deserializer).map(|seconds| seconds as u64)
}

fn some_seconds<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    Ok(Option::<f64>::deserialize(deserializer)?.map(|seconds| seconds as u64))
}

/// Go and Jackson write `null` for a list or a map that is not set.
fn or_empty<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claim_channel_makes_the_token_of_a_subscription() {
        let claims: Claims = serde_json::from_str(r#"{"sub": "a", "exp": 1, "channel": "room.7"}"#).unwrap();
        assert_eq!(claims.subscription.as_deref(), Some("room.7"));
    }

    #[test]
    fn claims_that_resemble_a_right_are_found() {
        let find = |name: &str| misspelled_right(format!(r#"{{"sub": "a", "{name}": []}}"#).as_bytes());
        for name in ["Publish", "subscribes", "topic", "limit", "channels", "pub", "publish "] {
            assert_eq!(find(name).as_deref(), Some(name));
        }
        for name in ["publish", "channel", "email", "public_metadata", "subscription_plan"] {
            assert_eq!(find(name), None);
        }
    }

    #[test]
    fn null_and_an_empty_array_count_as_absent() {
        let parse = |more: &str| {
            serde_json::from_str::<Claims>(&format!(r#"{{"sub": "a", "exp": 1{more}}}"#)).unwrap()
        };
        for more in [r#", "publish": null, "manage": null, "limits": null, "nbf": null"#, r#", "limits": []"#]
        {
            assert_eq!(parse(more), parse(""));
        }
    }
}
