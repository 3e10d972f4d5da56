//! Identity of clients: their addresses, ids and subjects.

use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use multibeam_random::mix;
use multibeam_token::digest;
use multibeam_wire::ProducerId;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use std::fmt;
use std::num::NonZeroU64;

/// Prefix that marks an IPv4 address. No IPv6 network in use has this prefix.
const V4: u64 = 0xffff_0000_0000;

/// Slashes in a [`ClientName`] that are tried as the end of a subject.
const SLASHES_MAX: usize = 8;

/// An IPv4 address, or the /64 network of an IPv6 address, because a host can choose any address in that
/// network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClientAddress {
    bits: NonZeroU64,
}

impl ClientAddress {
    /// For connections that broke before the node asked for their address.
    pub const UNKNOWN: Self = Self { bits: NonZeroU64::MAX };

    pub const fn bits(self) -> u64 {
        self.bits.get()
    }
}

impl From<IpAddr> for ClientAddress {
    fn from(address: IpAddr) -> Self {
        let bits = match address.to_canonical() {
            IpAddr::V4(address) => V4 | u64::from(u32::from(address)),
            IpAddr::V6(address) => (u128::from(address) >> 64) as u64,
        };
        // Only the network of the IPv6 loopback address is 0. It is stored as 1.
        Self { bits: NonZeroU64::new(bits).unwrap_or(NonZeroU64::MIN) }
    }
}

impl fmt::Display for ClientAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.bits() {
            u64::MAX => f.write_str("unknown"),
            1 => Ipv6Addr::LOCALHOST.fmt(f),
            bits if bits >> 32 == V4 >> 32 => Ipv4Addr::from(bits as u32).fmt(f),
            bits => write!(f, "{}/64", Ipv6Addr::from(u128::from(bits) << 64)),
        }
    }
}

/// The subject of a token. Without a token, and before it has been checked, the address of the client.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum User {
    Subject(SmolStr),
    Address(ClientAddress),
}

impl fmt::Display for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Subject(subject) => f.write_str(subject),
            Self::Address(address) => address.fmt(f),
        }
    }
}

/// Stands for the user that has published a message, on all nodes. Subscribers never see it. The default is
/// an unknown user.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct UserId {
    bytes: [u8; 8],
}

impl UserId {
    /// All clients without a token, where an address would be too cheap an identity. No address has these
    /// bits.
    pub const ANONYMOUS: Self = Self::new(u64::MAX - 1);

    /// `bits` is an address, or a hash that a client can't choose.
    pub const fn new(bits: u64) -> Self {
        Self { bytes: bits.to_le_bytes() }
    }

    pub const fn bits(self) -> u64 {
        u64::from_le_bytes(self.bytes)
    }
}

/// The id under which partitions know a producer. It depends on the subject, so a client can't take the
/// producer of another user or of a node, whichever id it presents.
///
/// Clients without a token share one space. Their addresses are no part of it, because a client whose address
/// changes has to stay the same producer. Only the secrecy of their 128 random bits separates them.
#[must_use]
pub fn bound_producer(subject: Option<&str>, presented: ProducerId) -> ProducerId {
    // No subject is empty.
    let subject = subject.unwrap_or("").as_bytes();
    ordinary_producer(with_owner(digest(&[subject]), digest(&[subject, &presented.0.to_be_bytes()])))
}

/// What an MQTT client presents in place of a producer, so that its public id follows from its client id. Its
/// messages have other producers.
pub fn producer_of_mqtt_client(client_id: &str) -> ProducerId {
    ProducerId(digest(&[client_id.as_bytes()]))
}

/// The producer for an idempotency key. A key belongs to a subject, or without a token to an address. The
/// digest has one more part than that of [`bound_producer`], so no id that a client presents leads to this
/// producer.
pub fn producer_of_key(subject: Option<&str>, address: ClientAddress, key: &[u8]) -> ProducerId {
    let address = address.bits().to_be_bytes();
    let bits = match subject.map(str::as_bytes) {
        Some(subject) => with_owner(digest(&[subject]), digest(&[subject, &[], key])),
        None => with_owner(digest(&[&[], &address]), digest(&[&[], &address, key])),
    };
    ProducerId(bits & !KIND_MASK | KEY_KIND)
}

/// The producer for the messages at QoS 2 of one MQTT session. A client may repeat these after newer ones, so
/// they can't be numbered in order. Their numbers are hashes instead, and a partition only looks for an equal
/// one.
pub fn unordered_producer(subject: Option<&str>, session: u64) -> ProducerId {
    ProducerId(bound_producer(subject, ProducerId(session.into())).0 | UNORDERED_KIND)
}

/// The producer with these random bits that has ordered numbers, and does not stand for an idempotency key.
pub const fn ordinary_producer(bits: u128) -> ProducerId {
    ProducerId(bits & !SPECIAL_BIT)
}

/// Whether a producer is a result of [`producer_of_key`].
pub const fn is_idempotency_key(producer: ProducerId) -> bool {
    producer.0 & KIND_MASK == KEY_KIND
}

/// Whether a producer is a result of [`unordered_producer`].
pub const fn is_unordered(producer: ProducerId) -> bool {
    producer.0 & KIND_MASK == UNORDERED_KIND
}

/// A producer id begins with this many bits that stand for its user, so that every replica can tell whose
/// producers fill its table.
const OWNER_BITS: u32 = 48;

/// The bit after those tells every replica that a producer is not an ordinary one. The next bit then tells
/// its kind.
const SPECIAL_BIT: u128 = 1 << (u128::BITS - OWNER_BITS - 1);
const KIND_MASK: u128 = SPECIAL_BIT | SPECIAL_BIT >> 1;
const KEY_KIND: u128 = SPECIAL_BIT;
const UNORDERED_KIND: u128 = KIND_MASK;

/// The bits of a producer id, from a digest of its user and a digest of the producer.
const fn with_owner(owner: u128, producer: u128) -> u128 {
    owner << (u128::BITS - OWNER_BITS) | producer >> OWNER_BITS
}

/// A number that is the same for all producers of one user.
pub const fn owner_of(producer: ProducerId) -> u64 {
    (producer.0 >> (u128::BITS - OWNER_BITS)) as u64
}

/// Public id of a client, which stays the same across reconnects. It is made from the result of
/// [`bound_producer`], so a client can't choose it, and it does not reveal the id that the client has
/// presented. That of an MQTT client is a hash of its subject and its client id, so it does not hide a client
/// id that can be guessed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClientId(pub u64);

impl From<ProducerId> for ClientId {
    fn from(producer: ProducerId) -> Self {
        Self(mix(producer.0 as u64) ^ mix(!(producer.0 >> 64) as u64))
    }
}

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(bits) = self;
        write!(f, "{bits:016x}")
    }
}

/// The client of a session.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ClientInfo {
    pub id: ClientId,
    /// `None` without a token.
    pub subject: Option<SmolStr>,
    pub address: ClientAddress,
}

/// How an operator refers to a client: by the subject of its token, by its id, or by its address. An MQTT
/// client can also be named by its client id, as `SUBJECT/CLIENT-ID` if it has a subject.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ClientName {
    subject: SmolStr,
    /// The ids that the name may stand for.
    ids: Vec<ClientId>,
    address: Option<ClientAddress>,
}

impl ClientName {
    /// Keeps all possible readings of a name, because the text does not say which kind it is.
    #[must_use]
    pub fn new(text: &str) -> Self {
        let id = u64::from_str_radix(text, 16).ok().filter(|_| text.len() == 16).map(ClientId);
        // A subject may itself contain a slash.
        let with_subject = text.match_indices('/').map(|(at, _)| (Some(&text[..at]), &text[at + 1..]));
        let of_mqtt = with_subject
            .take(SLASHES_MAX)
            .chain([(None, text)])
            .map(|(subject, client_id)| bound_producer(subject, producer_of_mqtt_client(client_id)).into());
        let ids = of_mqtt.chain(id).collect();
        Self { subject: text.into(), ids, address: text.parse::<IpAddr>().ok().map(ClientAddress::from) }
    }

    /// Whether any reading of the name refers to this client.
    pub fn matches(&self, client: &ClientInfo) -> bool {
        client.subject.as_ref() == Some(&self.subject)
            || self.ids.contains(&client.id)
            || self.address == Some(client.address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::str::FromStr;

    #[test]
    fn mqtt_client_is_found_by_its_client_id() {
        let client = |subject: Option<&str>| ClientInfo {
            id: bound_producer(subject, producer_of_mqtt_client("a/1")).into(),
            subject: subject.map(SmolStr::from),
            address: ClientAddress::UNKNOWN,
        };
        let found =
            |name| [None, Some("plant/7")].map(|subject| ClientName::new(name).matches(&client(subject)));
        assert_eq!(
            ["a/1", "plant/7/a/1", "plant/7/a/2"].map(found),
            [[true, false], [false, true], [false, false]]
        );
    }

    #[test]
    fn addresses_that_one_client_can_have_are_equal() {
        let of = |text| ClientAddress::from(IpAddr::from_str(text).unwrap());
        assert_eq!(of("2001:db8:1:2::3"), of("2001:db8:1:2:ffff::4"));
        assert_eq!(of("192.0.2.7"), of("::ffff:192.0.2.7"));
        let different = ["192.0.2.7", "192.0.2.8", "2001:db8:1:2::", "2001:db8:1:3::", "::1"].map(of);
        for (at, address) in different.iter().enumerate() {
            assert!(!different[..at].contains(address), "{address:?}");
        }
        let shown = different.map(|address| address.to_string());
        assert_eq!(shown[1..], ["192.0.2.8", "2001:db8:1:2::/64", "2001:db8:1:3::/64", "::1"]);
    }
}
