//! Properties of MQTT 5.0 (section 2.2.2).

use super::encode::{put_bytes, put_varint};
use super::reader::{Reader, is_allowed};
use super::{Version, Violation, reason};
use place::{ACK, ANY, CONNACK, CONNECT, DELIVERY, DISCONNECT, MESSAGE, PUBLISH, SUBSCRIBE, WILL};

/// Where a property may be, as a set of bits.
pub(super) mod place {
    pub(in super::super) const CONNECT: u16 = 1;
    pub(in super::super) const WILL: u16 = 1 << 1;
    pub(in super::super) const CONNACK: u16 = 1 << 2;
    /// A PUBLISH of a client.
    pub(in super::super) const PUBLISH: u16 = 1 << 3;
    /// A PUBLISH of a server.
    pub(in super::super) const DELIVERY: u16 = 1 << 4;
    /// The acknowledgements of PUBLISH, SUBSCRIBE and UNSUBSCRIBE.
    pub(in super::super) const ACK: u16 = 1 << 5;
    pub(in super::super) const SUBSCRIBE: u16 = 1 << 6;
    pub(in super::super) const UNSUBSCRIBE: u16 = 1 << 7;
    pub(in super::super) const DISCONNECT: u16 = 1 << 8;
    pub(super) const MESSAGE: u16 = WILL | PUBLISH | DELIVERY;
    pub(super) const ANY: u16 = u16::MAX;
}

/// How the value of a property is encoded.
#[derive(Clone, Copy)]
enum Kind {
    /// One byte, which is 0 or 1.
    Flag,
    U16,
    U32,
    Varint,
    Text,
    Bytes,
    Pair,
}

macro_rules! properties {
    ($($name:ident = $id:literal $kind:ident $places:expr,)*) => {
        /// The identifier of a property.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Property { $($name = $id,)* }

        impl Property {
            const fn from_number(number: u32) -> Option<Self> {
                match number { $($id => Some(Self::$name),)* _ => None }
            }

            const fn kind(self) -> Kind {
                match self { $(Self::$name => Kind::$kind,)* }
            }

            const fn places(self) -> u16 {
                match self { $(Self::$name => $places,)* }
            }
        }
    };
}

properties! {
    PayloadFormat = 0x01 Flag MESSAGE,
    MessageExpiry = 0x02 U32 MESSAGE,
    ContentType = 0x03 Text MESSAGE,
    ResponseTopic = 0x08 Text MESSAGE,
    CorrelationData = 0x09 Bytes MESSAGE,
    SubscriptionId = 0x0B Varint SUBSCRIBE | DELIVERY,
    SessionExpiry = 0x11 U32 CONNECT | CONNACK | DISCONNECT,
    AssignedClientId = 0x12 Text CONNACK,
    ServerKeepAlive = 0x13 U16 CONNACK,
    AuthenticationMethod = 0x15 Text CONNECT | CONNACK,
    AuthenticationData = 0x16 Bytes CONNECT | CONNACK,
    RequestProblemInformation = 0x17 Flag CONNECT,
    WillDelay = 0x18 U32 WILL,
    RequestResponseInformation = 0x19 Flag CONNECT,
    ResponseInformation = 0x1A Text CONNACK,
    ServerReference = 0x1C Text CONNACK | DISCONNECT,
    ReasonString = 0x1F Text CONNACK | ACK | DISCONNECT,
    ReceiveMaximum = 0x21 U16 CONNECT | CONNACK,
    TopicAliasMaximum = 0x22 U16 CONNECT | CONNACK,
    TopicAlias = 0x23 U16 PUBLISH | DELIVERY,
    MaximumQos = 0x24 Flag CONNACK,
    RetainAvailable = 0x25 Flag CONNACK,
    User = 0x26 Pair ANY,
    MaximumPacketSize = 0x27 U32 CONNECT | CONNACK,
    WildcardsAvailable = 0x28 Flag CONNACK,
    SubscriptionIdsAvailable = 0x29 Flag CONNACK,
    SharedAvailable = 0x2A Flag CONNACK,
}

/// The value of a property. Times are in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    Number(u32),
    Text(&'a str),
    Bytes(&'a [u8]),
    /// Name and value of a user property.
    Pair(&'a str, &'a str),
}

impl Property {
    /// Appends this property. A string that MQTT does not allow would make the client close its connection,
    /// so such a property is left out.
    ///
    /// # Panics
    /// If the value is not of the type of the property.
    pub fn put(self, value: Value<'_>, out: &mut Vec<u8>) {
        let texts = match value {
            Value::Text(text) => [text, ""],
            Value::Pair(name, text) => [name, text],
            Value::Number(_) | Value::Bytes(_) => ["", ""],
        };
        if !texts.iter().all(|text| text.chars().all(is_allowed)) || self.check(value).is_err() {
            return;
        }
        out.push(self as u8);
        match (self.kind(), value) {
            (Kind::Flag, Value::Number(number)) => out.push(number as u8),
            (Kind::U16, Value::Number(number)) => out.extend((number as u16).to_be_bytes()),
            (Kind::U32, Value::Number(number)) => out.extend(number.to_be_bytes()),
            (Kind::Varint, Value::Number(number)) => put_varint(number as usize, out),
            (Kind::Text, Value::Text(text)) => put_bytes(text.as_bytes(), out),
            (Kind::Bytes, Value::Bytes(bytes)) => put_bytes(bytes, out),
            (Kind::Pair, Value::Pair(..)) => texts.iter().for_each(|text| put_bytes(text.as_bytes(), out)),
            _ => panic!("{value:?} is not a value of {self:?}"),
        }
    }

    fn check(self, value: Value<'_>) -> Result<(), Violation> {
        match (self, value) {
            (Self::TopicAlias, Value::Number(0)) => {
                Err(Violation { reason: reason::TOPIC_ALIAS_INVALID, detail: "a topic alias is 0" })
            }
            (Self::ReceiveMaximum | Self::MaximumPacketSize | Self::SubscriptionId, Value::Number(0)) => {
                Err(Violation::protocol("a receive maximum, packet size or subscription identifier is 0"))
            }
            (_, Value::Number(2..)) if matches!(self.kind(), Kind::Flag) => {
                Err(Violation::protocol("a property that must be 0 or 1 has another value"))
            }
            (Self::ResponseTopic, Value::Text(topic)) if topic.is_empty() || topic.contains(['+', '#']) => {
                Err(Violation::protocol("a response topic is empty or has a wildcard"))
            }
            _ => Ok(()),
        }
    }
}

/// The encoded properties of a packet, without their length.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Properties<'a> {
    pub(super) encoded: &'a [u8],
}

impl<'a> Properties<'a> {
    pub const NONE: Properties<'static> = Properties { encoded: &[] };

    /// Properties that [`Property::put`] has written.
    #[must_use]
    pub const fn from_encoded(bytes: &'a [u8]) -> Self {
        Self { encoded: bytes }
    }

    /// All properties, in their order.
    pub fn iter(&self) -> impl Iterator<Item = (Property, Value<'a>)> + use<'a> {
        let mut reader = Reader { rest: self.encoded };
        std::iter::from_fn(move || read_one(&mut reader).ok())
    }

    /// The value of a property that is a number.
    #[must_use]
    pub fn number(&self, property: Property) -> Option<u32> {
        self.iter().find_map(|found| match found {
            (found, Value::Number(number)) if found == property => Some(number),
            _ => None,
        })
    }

    #[must_use]
    pub fn has(&self, property: Property) -> bool {
        self.iter().any(|(found, _)| found == property)
    }

    /// Reads and checks the properties at one `place`. MQTT 3 has none.
    pub(super) fn decode(reader: &mut Reader<'a>, version: Version, place: u16) -> Result<Self, Violation> {
        if version == Version::V3 {
            return Ok(Self::NONE);
        }
        let length = reader.varint()?;
        let bytes = reader.take(length as usize)?;
        let mut rest = Reader { rest: bytes };
        let mut seen = 0u64;
        while !rest.is_empty() {
            read_one(&mut rest)?;
        }
        let properties = Self { encoded: bytes };
        for (property, value) in properties.iter() {
            let may_repeat =
                property == Property::User || (property, place) == (Property::SubscriptionId, DELIVERY);
            if property.places() & place == 0 {
                // Section 4.13 allows both reason codes. These are the ones that mosquitto sends.
                let violation = if matches!(place, SUBSCRIBE | place::UNSUBSCRIBE) {
                    Violation::malformed
                } else {
                    Violation::protocol
                };
                return Err(violation("a packet has a property that belongs to another type"));
            } else if seen & (1 << property as u8) != 0 && !may_repeat {
                return Err(Violation::protocol("a packet has the same property twice"));
            }
            property.check(value)?;
            seen |= 1 << property as u8;
        }
        Ok(properties)
    }
}

fn read_one<'a>(reader: &mut Reader<'a>) -> Result<(Property, Value<'a>), Violation> {
    let property =
        Property::from_number(reader.varint()?).ok_or(Violation::malformed("a property is unknown"))?;
    let value = match property.kind() {
        Kind::Flag => Value::Number(reader.byte()?.into()),
        Kind::U16 => Value::Number(reader.u16()?.into()),
        Kind::U32 => Value::Number(reader.u32()?),
        Kind::Varint => Value::Number(reader.varint()?),
        Kind::Text => Value::Text(reader.text()?),
        Kind::Bytes => Value::Bytes(reader.bytes()?),
        Kind::Pair => Value::Pair(reader.text()?, reader.text()?),
    };
    Ok((property, value))
}
