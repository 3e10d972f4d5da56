//! Maps the QoS and the properties of an MQTT message to headers, and back.
//!
//! | MQTT | header |
//! | --- | --- |
//! | QoS 0 and 2 | `$qos`; a message without it has QoS 1 |
//! | Content Type, Response Topic | `content-type`, `response-topic` |
//! | Correlation Data | `correlation-data` if it is plain text, and otherwise `$correlation-data` in Base64 |
//! | Payload Format Indicator | `$payload-format` |
//! | a user property | a header of that name, or `$user-N` if the name is repeated or invalid for one |
//! | Message Expiry Interval | none; it is the time to live |
//!
//! A client with a No Local subscription also marks its messages in `$origin`, see [`Origin`].

use crate::protocols::mqtt::will_mark::{BIRTH_HEADER, DELAYED_WILL_HEADER};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use multibeam_model::entry::QOS_HEADER;
use multibeam_model::identity::ClientId;
use multibeam_token::digest;
use multibeam_wire::Headers;
use multibeam_wire::limits::{HEADER_NAME_BYTES_MAX, HEADERS_BYTES_MAX};
use multibeam_wire::mqtt::{Property, Publish, Qos, Value};
use smallvec::SmallVec;

const ORIGIN: &str = "$origin";
const CONTENT_TYPE: &str = "content-type";
const RESPONSE_TOPIC: &str = "response-topic";
const CORRELATION_TEXT: &str = "correlation-data";
const CORRELATION_BASE64: &str = "$correlation-data";
const PAYLOAD_FORMAT: &str = "$payload-format";

/// The value is the length of the property's name, a colon, that name, and the property's value.
const USER_PREFIX: &str = "$user-";

/// User properties that keep their names. Each is compared with the earlier ones.
const NAMED_MAX: usize = 32;

/// The header value by which a session recognises its own messages.
#[derive(Clone, Copy, Debug)]
pub(super) enum Origin {
    Public(ClientId),
    /// For a class that hides senders: a random number, and its hash with a secret of the session. No two
    /// messages can be linked by it.
    Hidden {
        salt: u64,
        secret: u64,
    },
}

fn hash_of_origin(salt: u64, secret: u64) -> u64 {
    digest(&[&salt.to_be_bytes(), &secret.to_be_bytes()]) as u64
}

/// Replaces `out` by the headers of a message. It stops once they are longer than a message may have.
///
/// `origin` is set if the client has a No Local subscription, and so has to recognise this message.
pub(super) fn encode_headers(publish: &Publish<'_>, origin: Option<Origin>, out: &mut Vec<u8>) {
    out.clear();
    // It returns the length of all headers so far. The QoS and the origin come first, because `qos_of` and
    // `is_from` look nowhere else.
    let mut put = |name: &str, value: &str| Headers::encode([(name, value)], out).as_bytes().len();
    match publish.qos {
        Qos::AtMostOnce => _ = put(QOS_HEADER, "0"),
        Qos::AtLeastOnce => {}
        Qos::ExactlyOnce => _ = put(QOS_HEADER, "2"),
    }
    match origin {
        None => {}
        Some(Origin::Public(client)) => _ = put(ORIGIN, &client.to_string()),
        Some(Origin::Hidden { salt, secret }) => {
            _ = put(ORIGIN, &format!("{salt:x}-{:x}", hash_of_origin(salt, secret)))
        }
    }
    let mut named = SmallVec::<&str, NAMED_MAX>::new();
    for (index, property) in publish.properties.iter().enumerate() {
        let length = match property {
            (Property::ContentType, Value::Text(text)) => put(CONTENT_TYPE, text),
            (Property::ResponseTopic, Value::Text(text)) => put(RESPONSE_TOPIC, text),
            (Property::PayloadFormat, Value::Number(format)) => {
                put(PAYLOAD_FORMAT, if format == 0 { "0" } else { "1" })
            }
            (Property::CorrelationData, Value::Bytes(bytes)) => {
                match str::from_utf8(bytes).ok().filter(|text| !text.contains(char::is_control)) {
                    Some(text) => put(CORRELATION_TEXT, text),
                    None => put(CORRELATION_BASE64, &STANDARD.encode(bytes)),
                }
            }
            (_, Value::Pair(name, value))
                if is_header_name(name) && named.len() < NAMED_MAX && !named.contains(&name) =>
            {
                named.push(name);
                put(name, value)
            }
            (_, Value::Pair(name, value)) => {
                put(&format!("{USER_PREFIX}{index}"), &format!("{}:{name}{value}", name.len()))
            }
            _ => 0,
        };
        if length > HEADERS_BYTES_MAX {
            // The broker will refuse the message, so the other properties would be wasted work.
            return;
        }
    }
}

/// Whether a user property can keep its name, without being taken for another property or for a header of the
/// server.
fn is_header_name(name: &str) -> bool {
    (1..=HEADER_NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_graphic())
        && !name.starts_with('$')
        && ![CONTENT_TYPE, RESPONSE_TOPIC, CORRELATION_TEXT].contains(&name)
}

/// The time to live of a message in milliseconds.
pub(super) fn ttl_ms(publish: &Publish<'_>) -> Option<u64> {
    let expiry_s = publish.properties.number(Property::MessageExpiry).filter(|seconds| *seconds > 0);
    expiry_s.map(|seconds| u64::from(seconds) * 1000)
}

/// The QoS with which a message was published.
pub(super) fn qos_of(headers: Headers<'_>) -> Qos {
    match headers.iter().next() {
        Some((QOS_HEADER, "0")) => Qos::AtMostOnce,
        Some((QOS_HEADER, "2")) => Qos::ExactlyOnce,
        Some(_) | None => Qos::AtLeastOnce,
    }
}

/// Whether a message has the [`Origin`] of a client whose session has this secret.
pub(super) fn is_from(headers: Headers<'_>, client: ClientId, secret: u64) -> bool {
    let number = |text| u64::from_str_radix(text, 16).ok();
    headers.iter().take(2).filter(|(name, _)| *name == ORIGIN).any(|(_, value)| match value.split_once('-') {
        None => number(value) == Some(client.0),
        Some((salt, hash)) => {
            number(salt).is_some_and(|salt| number(hash) == Some(hash_of_origin(salt, secret)))
        }
    })
}

/// Appends the properties that stand for the headers of a message.
pub(super) fn encode_properties(headers: Headers<'_>, out: &mut Vec<u8>) {
    for (name, value) in headers.iter() {
        match name {
            CONTENT_TYPE => Property::ContentType.put(Value::Text(value), out),
            RESPONSE_TOPIC => Property::ResponseTopic.put(Value::Text(value), out),
            CORRELATION_TEXT => Property::CorrelationData.put(Value::Bytes(value.as_bytes()), out),
            CORRELATION_BASE64 => {
                Property::CorrelationData.put(Value::Bytes(&STANDARD.decode(value).unwrap_or_default()), out)
            }
            PAYLOAD_FORMAT => Property::PayloadFormat.put(Value::Number((value == "1").into()), out),
            // The server has added these for itself.
            QOS_HEADER | ORIGIN | BIRTH_HEADER | DELAYED_WILL_HEADER => {}
            _ => {
                let (name, value) = unescape_user_property(name, value).unwrap_or((name, value));
                Property::User.put(Value::Pair(name, value), out);
            }
        }
    }
}

/// The name and the value of the user property in a header, if that has the form of [`USER_PREFIX`].
fn unescape_user_property<'a>(name: &str, value: &'a str) -> Option<(&'a str, &'a str)> {
    if !name.starts_with(USER_PREFIX) {
        return None;
    }
    let (length, both) = value.split_once(':')?;
    both.split_at_checked(length.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_wire::mqtt::Properties;

    #[test]
    fn properties_come_back_unchanged_and_in_order() {
        let mut properties = Vec::new();
        Property::CorrelationData.put(Value::Bytes(&[0, 255]), &mut properties);
        for (name, value) in
            [("unit", "K"), ("unit", "C"), ("$qos", "2"), ("content-type", ""), ("ü :", "1:")]
        {
            Property::User.put(Value::Pair(name, value), &mut properties);
        }
        Property::ContentType.put(Value::Text("text/plain"), &mut properties);
        let publish = Publish { properties: Properties::from_encoded(&properties), ..Publish::default() };
        let mut headers = Vec::new();
        let mut back = Vec::new();
        encode_headers(&publish, Some(Origin::Hidden { salt: 1, secret: 2 }), &mut headers);
        let headers = Headers::from_encoded(&headers);
        encode_properties(headers, &mut back);
        assert_eq!(back, properties);
        assert_eq!(qos_of(headers), Qos::AtMostOnce);
        assert_eq!([2, 3].map(|secret| is_from(headers, ClientId(7), secret)), [true, false]);
        let plain: Vec<_> = headers.iter().filter(|(name, _)| !name.starts_with('$')).collect();
        assert_eq!(plain, [("unit", "K"), ("content-type", "text/plain")]);
    }
}
