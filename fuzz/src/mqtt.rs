//! The codec of MQTT, compared with the independent decoder of the crate `mqttbytes`.
//!
//! That decoder checks fewer rules, so the comparison goes one way: a packet that a node accepts has to mean
//! the same to both.

use bytes::BytesMut;
use mqttbytes::{v4, v5};
use multibeam_wire::mqtt::{
    Connect, Packet, Property, Publish, Value, Version, connect_version, decode, names,
};
use multibeam_wire::{Direction, Step};

const BYTES_MAX: usize = 1 << 16;

/// The first byte chooses the version, and the others are the packets of a client.
///
/// # Panics
/// If the decoders disagree, or if a packet changes when it is encoded again or arrives in pieces.
pub fn mqtt(bytes: &[u8]) {
    let Some((first, mut rest)) = bytes.split_first() else { return };
    let version = if first % 2 == 0 { Version::V3 } else { Version::V5 };
    let step = |bytes, version| decode(bytes, version, Direction::ToNode, BYTES_MAX);
    while let Ok(Step::Frame(packet, length)) = step(rest, version) {
        let whole = rest.split_off(..length).unwrap_or_default();
        let version = if matches!(packet, Packet::Connect(_)) { connect_version(whole) } else { version };
        for cut in [0, 1, length / 2, length - 1] {
            let is_partial = matches!(
                step(&whole[..cut], version),
                Ok(Step::Partial(needed)) if cut < needed && needed <= length
            );
            assert!(is_partial, "{cut} bytes of {packet:?} are not incomplete");
        }
        let mut encoded = Vec::new();
        packet.encode(version, &mut encoded);
        assert_eq!(
            decode(&encoded, version, Direction::ToNode, BYTES_MAX),
            Ok(Step::Frame(packet.clone(), encoded.len()))
        );
        if let Packet::Publish(Publish { topic, .. }) = packet {
            let mut native = String::new();
            let mut back = String::new();
            names::to_native(topic, &mut native);
            names::from_native(&native, &mut back);
            assert_eq!(back, topic);
        }
        if let Some(ours) = describe(&packet, whole) {
            assert_eq!(ours, describe_by_other(version, whole), "the decoders disagree about {whole:?}");
        }
    }
}

/// The fields of a packet as text. `None` for what the other decoder does not support: MQTT 3.1, bridges,
/// binary passwords and subscription identifiers. Packets without a message or options are not compared.
fn describe(packet: &Packet<'_>, whole: &[u8]) -> Option<String> {
    Some(match packet {
        Packet::Connect(Connect {
            is_bridge: false,
            is_clean,
            keep_alive_s,
            client_id,
            will,
            password,
            ..
        }) if !whole.windows(6).any(|name| name == b"MQIsdp")
            && password.is_none_or(|it| str::from_utf8(it).is_ok()) =>
        {
            let will = will.map(|will| (will.topic, will.payload, will.qos as u8, will.is_retained));
            format!("{:?}", (is_clean, keep_alive_s, client_id, will))
        }
        Packet::Publish(Publish { is_duplicate, qos, is_retained, topic, id, properties, payload }) => {
            let pair =
                |(_, value)| if let Value::Pair(name, value) = value { Some((name, value)) } else { None };
            let pairs: Vec<_> = properties.iter().filter_map(pair).collect();
            let expiry = properties.number(Property::MessageExpiry);
            format!("{:?}", (is_duplicate, *qos as u8, is_retained, topic, id, payload, pairs, expiry))
        }
        Packet::Subscribe { id, properties, filters } if !properties.has(Property::SubscriptionId) => {
            format!(
                "{:?}",
                (
                    id,
                    filters.iter().map(|(filter, options)| (filter, options.qos() as u8)).collect::<Vec<_>>()
                )
            )
        }
        Packet::Connect(_)
        | Packet::Subscribe { .. }
        | Packet::ConnAck { .. }
        | Packet::Ack(_)
        | Packet::Unsubscribe { .. }
        | Packet::SubAck { .. }
        | Packet::UnsubAck { .. }
        | Packet::PingReq
        | Packet::PingResp
        | Packet::Disconnect { .. } => return None,
    })
}

/// The two modules of `mqttbytes` have different types with the same fields.
macro_rules! describe_with {
    ($module:ident, $bytes:expr, $properties:expr) => {
        match $module::read(&mut BytesMut::from($bytes), BYTES_MAX) {
            Ok($module::Packet::Connect(it)) => {
                let will = it
                    .last_will
                    .as_ref()
                    .map(|will| (&will.topic, &will.message[..], will.qos as u8, will.retain));
                format!("{:?}", (it.clean_session, it.keep_alive, &it.client_id, will))
            }
            Ok($module::Packet::Publish(it)) => {
                let (pairs, expiry): (Vec<(String, String)>, Option<u32>) = $properties(&it);
                format!(
                    "{:?}",
                    (it.dup, it.qos as u8, it.retain, &it.topic, it.pkid, &it.payload[..], pairs, expiry)
                )
            }
            Ok($module::Packet::Subscribe(it)) => {
                format!(
                    "{:?}",
                    (
                        it.pkid,
                        it.filters.iter().map(|filter| (&filter.path, filter.qos as u8)).collect::<Vec<_>>()
                    )
                )
            }
            other => format!("{other:?}"),
        }
    };
}

fn describe_by_other(version: Version, bytes: &[u8]) -> String {
    let properties = |publish: &v5::Publish| {
        publish
            .properties
            .clone()
            .map(|it| (it.user_properties, it.message_expiry_interval))
            .unwrap_or_default()
    };
    match version {
        Version::V3 => describe_with!(v4, bytes, |_| Default::default()),
        Version::V5 => describe_with!(v5, bytes, properties),
    }
}
