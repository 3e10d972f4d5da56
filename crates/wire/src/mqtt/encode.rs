//! Encodes packets.

use super::{Ack, AckKind, Connect, Packet, Properties, Publish, Qos, Version, reason};

impl Packet<'_> {
    /// Appends the packet. MQTT 3 has neither properties nor reason codes in acknowledgements, so they are
    /// left out there.
    pub fn encode(&self, version: Version, out: &mut Vec<u8>) {
        let is_v5 = version == Version::V5;
        let mut body = Vec::new();
        let first = match self {
            Self::Publish(publish) => return publish.encode(version, out),
            Self::Ack(ack) => return ack.encode(version, out),
            Self::Connect(connect) => {
                put_connect(connect, &mut body);
                0x10
            }
            Self::ConnAck { is_session_present, reason, properties } => {
                body.extend([u8::from(*is_session_present), *reason]);
                put_properties(*properties, version, &mut body);
                0x20
            }
            Self::Subscribe { id, properties, filters } => {
                put_list(*id, *properties, filters.bytes, version, &mut body);
                0x82
            }
            Self::SubAck { id, reasons } => {
                put_list(*id, Properties::NONE, reasons, version, &mut body);
                0x90
            }
            Self::Unsubscribe { id, filters } => {
                put_list(*id, Properties::NONE, filters.bytes, version, &mut body);
                0xa2
            }
            Self::UnsubAck { id, reasons } => {
                put_list(*id, Properties::NONE, if is_v5 { reasons } else { &[] }, version, &mut body);
                0xb0
            }
            Self::PingReq => 0xc0,
            Self::PingResp => 0xd0,
            Self::Disconnect { reason, properties } => {
                body.extend(is_v5.then_some(*reason));
                if !properties.encoded.is_empty() {
                    put_properties(*properties, version, &mut body);
                }
                0xe0
            }
        };
        out.push(first);
        put_varint(body.len(), out);
        out.extend_from_slice(&body);
    }
}

impl Publish<'_> {
    /// The length of the whole packet.
    #[must_use]
    pub fn encoded_len(&self, version: Version) -> usize {
        let remaining = self.remaining_len(version);
        1 + varint_len(remaining) + remaining
    }

    /// Appends the packet.
    pub fn encode(&self, version: Version, out: &mut Vec<u8>) {
        self.encode_head(version, out);
        out.extend_from_slice(self.payload);
    }

    /// Appends all of the packet that comes before its payload.
    pub fn encode_head(&self, version: Version, out: &mut Vec<u8>) {
        out.push(
            0x30 | u8::from(self.is_duplicate) << 3 | (self.qos as u8) << 1 | u8::from(self.is_retained),
        );
        put_varint(self.remaining_len(version), out);
        put_bytes(self.topic.as_bytes(), out);
        if self.qos != Qos::AtMostOnce {
            out.extend_from_slice(&self.id.to_be_bytes());
        }
        put_properties(self.properties, version, out);
    }

    fn remaining_len(&self, version: Version) -> usize {
        let id = if self.qos == Qos::AtMostOnce { 0 } else { 2 };
        let properties = self.properties.encoded.len();
        let properties = if version == Version::V5 { varint_len(properties) + properties } else { 0 };
        2 + self.topic.len() + id + properties + self.payload.len()
    }
}

impl Ack {
    /// An acknowledgement without an error.
    #[must_use]
    pub const fn new(kind: AckKind, id: u16) -> Self {
        Self { kind, id, reason: reason::SUCCESS }
    }

    /// Appends the packet.
    pub fn encode(&self, version: Version, out: &mut Vec<u8>) {
        let first = (self.kind as u8) << 4 | if self.kind == AckKind::PubRel { 2 } else { 0 };
        let [high, low] = self.id.to_be_bytes();
        let has_reason = version == Version::V5 && self.reason != reason::SUCCESS;
        out.extend_from_slice(&[first, 2 + u8::from(has_reason), high, low]);
        out.extend(has_reason.then_some(self.reason));
    }
}

fn put_connect(connect: &Connect<'_>, out: &mut Vec<u8>) {
    let Connect {
        version,
        is_bridge,
        is_clean,
        keep_alive_s,
        properties,
        client_id,
        will,
        username,
        password,
    } = *connect;
    put_bytes(b"MQTT", out);
    out.push(if version == Version::V5 { 5 } else { 4 | u8::from(is_bridge) << 7 });
    let will_flags = will.map_or(0, |will| 4 | (will.qos as u8) << 3 | u8::from(will.is_retained) << 5);
    let login_flags = u8::from(username.is_some()) << 7 | u8::from(password.is_some()) << 6;
    out.push(login_flags | will_flags | u8::from(is_clean) << 1);
    out.extend(keep_alive_s.to_be_bytes());
    put_properties(properties, version, out);
    put_bytes(client_id.as_bytes(), out);
    if let Some(will) = will {
        put_properties(will.properties, version, out);
        put_bytes(will.topic.as_bytes(), out);
        put_bytes(will.payload, out);
    }
    if let Some(username) = username {
        put_bytes(username.as_bytes(), out);
    }
    if let Some(password) = password {
        put_bytes(password, out);
    }
}

/// The body of a SUBSCRIBE or UNSUBSCRIBE, or of its acknowledgement.
fn put_list(id: u16, properties: Properties<'_>, list: &[u8], version: Version, out: &mut Vec<u8>) {
    out.extend(id.to_be_bytes());
    put_properties(properties, version, out);
    out.extend_from_slice(list);
}

fn put_properties(properties: Properties<'_>, version: Version, out: &mut Vec<u8>) {
    if version == Version::V5 {
        put_varint(properties.encoded.len(), out);
        out.extend_from_slice(properties.encoded);
    }
}

pub(super) fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    let length = u16::try_from(bytes.len()).expect("a field has at most 65,535 bytes");
    out.extend_from_slice(&length.to_be_bytes());
    out.extend_from_slice(bytes);
}

pub(super) fn put_varint(mut value: usize, out: &mut Vec<u8>) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

const fn varint_len(value: usize) -> usize {
    (value | 1).ilog2() as usize / 7 + 1
}
