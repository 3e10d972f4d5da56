//! Codec of MQTT 3.1, 3.1.1 and 5.0, for both directions. A decoded packet borrows from its input.
//!
//! The sources are the OASIS standards *MQTT Version 3.1.1* and *MQTT Version 5.0*. A name such as
//! MQTT-3.1.2-3 refers to a normative statement of the latter. The decoder checks all rules that concern a
//! single packet.
//!
//! ```text
//!  type and flags, 1 byte │ remaining length, 1 to 4 bytes │ variable header │ properties (5.0) │ payload
//! ```

mod decode;
mod encode;
pub mod names;
mod properties;
mod reader;

pub use decode::{connect_version, decode, publish_length, publish_topic};
pub use properties::{Properties, Property, Value};

use reader::Reader;

/// Whether a stream with this first byte is treated as MQTT, unless it is TLS. Native frames and HTTP begin
/// with a capital letter, and CONNECT does not. A client that begins with another packet is closed without an
/// answer (MQTT-3.1.0-1).
#[must_use]
pub const fn is_first_byte(byte: u8) -> bool {
    !byte.is_ascii_uppercase()
}

/// Reason codes of MQTT 5.0 (section 2.4). Codes from 0x80 on are failures.
pub mod reason {
    pub const SUCCESS: u8 = 0x00;
    pub const DISCONNECT_WITH_WILL: u8 = 0x04;
    pub const NO_SUBSCRIPTION_EXISTED: u8 = 0x11;
    pub const UNSPECIFIED_ERROR: u8 = 0x80;
    pub const MALFORMED_PACKET: u8 = 0x81;
    pub const PROTOCOL_ERROR: u8 = 0x82;
    pub const IMPLEMENTATION_SPECIFIC_ERROR: u8 = 0x83;
    pub const UNSUPPORTED_PROTOCOL_VERSION: u8 = 0x84;
    pub const CLIENT_IDENTIFIER_NOT_VALID: u8 = 0x85;
    pub const BAD_USER_NAME_OR_PASSWORD: u8 = 0x86;
    pub const NOT_AUTHORIZED: u8 = 0x87;
    pub const SERVER_UNAVAILABLE: u8 = 0x88;
    pub const BAD_AUTHENTICATION_METHOD: u8 = 0x8C;
    pub const KEEP_ALIVE_TIMEOUT: u8 = 0x8D;
    pub const SESSION_TAKEN_OVER: u8 = 0x8E;
    pub const TOPIC_FILTER_INVALID: u8 = 0x8F;
    pub const TOPIC_NAME_INVALID: u8 = 0x90;
    pub const PACKET_IDENTIFIER_NOT_FOUND: u8 = 0x92;
    pub const RECEIVE_MAXIMUM_EXCEEDED: u8 = 0x93;
    pub const TOPIC_ALIAS_INVALID: u8 = 0x94;
    pub const PACKET_TOO_LARGE: u8 = 0x95;
    pub const QUOTA_EXCEEDED: u8 = 0x97;
    pub const MAXIMUM_CONNECT_TIME: u8 = 0xA0;
}

/// The version of the protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Version {
    /// MQTT 3.1.1, and also 3.1, whose packets are the same apart from the protocol name.
    #[default]
    V3,
    V5,
}

/// Quality of service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Qos {
    #[default]
    AtMostOnce = 0,
    AtLeastOnce = 1,
    ExactlyOnce = 2,
}

impl Qos {
    #[must_use]
    pub const fn from_number(number: u8) -> Option<Self> {
        match number {
            0 => Some(Self::AtMostOnce),
            1 => Some(Self::AtLeastOnce),
            2 => Some(Self::ExactlyOnce),
            _ => None,
        }
    }
}

/// A control packet. AUTH is missing, because a node offers no enhanced authentication.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Packet<'a> {
    Connect(Connect<'a>),
    /// In MQTT 3, `reason` is the return code of that version.
    ConnAck {
        is_session_present: bool,
        reason: u8,
        properties: Properties<'a>,
    },
    Publish(Publish<'a>),
    Ack(Ack),
    Subscribe {
        id: u16,
        properties: Properties<'a>,
        filters: Filters<'a>,
    },
    /// There is one reason for each filter. A granted subscription has its QoS as the reason.
    SubAck {
        id: u16,
        reasons: &'a [u8],
    },
    Unsubscribe {
        id: u16,
        filters: Filters<'a>,
    },
    /// MQTT 3 has no reasons.
    UnsubAck {
        id: u16,
        reasons: &'a [u8],
    },
    PingReq,
    PingResp,
    Disconnect {
        reason: u8,
        properties: Properties<'a>,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Connect<'a> {
    pub version: Version,
    /// The client is another broker. This is an extension of MQTT 3 by mosquitto, which sets the highest bit
    /// of the protocol level.
    pub is_bridge: bool,
    /// Clean Start in MQTT 5.0, and Clean Session in MQTT 3.
    pub is_clean: bool,
    /// In seconds. 0 turns the keep-alive off.
    pub keep_alive_s: u16,
    pub properties: Properties<'a>,
    pub client_id: &'a str,
    /// Its packet id is 0.
    pub will: Option<Publish<'a>>,
    pub username: Option<&'a str>,
    pub password: Option<&'a [u8]>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Publish<'a> {
    pub is_duplicate: bool,
    pub qos: Qos,
    pub is_retained: bool,
    /// It is empty only if there is a topic alias.
    pub topic: &'a str,
    /// The packet id, or 0 at QoS 0.
    pub id: u16,
    pub properties: Properties<'a>,
    pub payload: &'a [u8],
}

/// One of the four packets that acknowledge a PUBLISH. Their properties are checked, and then ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ack {
    pub kind: AckKind,
    pub id: u16,
    /// MQTT 3 has no reasons.
    pub reason: u8,
}

/// The values are the packet types.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckKind {
    PubAck = 4,
    PubRec = 5,
    PubRel = 6,
    PubComp = 7,
}

/// The options of a subscription, in their encoding (section 3.8.3.1). MQTT 3 has only the QoS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Options(pub u8);

impl Options {
    /// The highest QoS at which messages are delivered.
    #[must_use]
    pub fn qos(self) -> Qos {
        Qos::from_number(self.0 & 3).unwrap_or_default()
    }

    /// Lowers the QoS to at most `qos`.
    #[must_use]
    pub fn limited_to(self, qos: Qos) -> Self {
        Self(self.0 & !3 | self.qos().min(qos) as u8)
    }

    /// Adds what a bridge of MQTT 3 expects and can't ask for: No Local, and Retain As Published.
    #[must_use]
    pub const fn for_bridge(self) -> Self {
        Self(self.0 | 4 | 8)
    }

    /// No Local: the client does not get its own messages.
    #[must_use]
    pub const fn is_no_local(self) -> bool {
        self.0 & 4 != 0
    }

    /// Retain As Published: new messages keep their RETAIN flag.
    #[must_use]
    pub const fn keeps_retain_flag(self) -> bool {
        self.0 & 8 != 0
    }

    /// Whether the subscription begins with the retained messages. `is_new` is false if it replaces one with
    /// the same filter.
    #[must_use]
    pub const fn wants_retained(self, is_new: bool) -> bool {
        self.0 >> 4 == 0 || (self.0 >> 4 == 1 && is_new)
    }
}

/// The encoded topic filters of a SUBSCRIBE with their options, or those of an UNSUBSCRIBE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Filters<'a> {
    bytes: &'a [u8],
    has_options: bool,
}

impl<'a> Filters<'a> {
    /// Encodes filters into an empty buffer. They have options for a SUBSCRIBE, and none for an UNSUBSCRIBE.
    pub fn encode(filters: &[(&str, Option<Options>)], buffer: &'a mut Vec<u8>) -> Self {
        for (filter, options) in filters {
            encode::put_bytes(filter.as_bytes(), buffer);
            buffer.extend(options.map(|options| options.0));
        }
        Self { bytes: buffer, has_options: filters.iter().any(|(_, options)| options.is_some()) }
    }

    /// The filters of an UNSUBSCRIBE have the default options.
    pub fn iter(&self) -> impl Iterator<Item = (&'a str, Options)> + use<'a> {
        let mut reader = Reader { rest: self.bytes };
        let has_options = self.has_options;
        std::iter::from_fn(move || {
            let filter = reader.checked_text()?;
            Some((filter, Options(if has_options { reader.byte().ok()? } else { 0 })))
        })
    }
}

/// Why a packet is invalid. The connection has to be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{detail}")]
pub struct Violation {
    /// The reason code for MQTT 5.0.
    pub reason: u8,
    pub detail: &'static str,
}

impl Violation {
    /// The bytes can't be parsed as a packet.
    #[must_use]
    pub const fn malformed(detail: &'static str) -> Self {
        Self { reason: reason::MALFORMED_PACKET, detail }
    }

    /// The same violation, in the payload of a CONNECT. A node closes such a connection without a CONNACK
    /// (MQTT-3.1.4-1).
    #[must_use]
    pub const fn unanswered(self) -> Self {
        Self { reason: reason::UNSPECIFIED_ERROR, ..self }
    }

    /// The packet can be parsed, but is not allowed.
    #[must_use]
    pub const fn protocol(detail: &'static str) -> Self {
        Self { reason: reason::PROTOCOL_ERROR, detail }
    }
}
