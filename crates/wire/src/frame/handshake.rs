//! HELLO and WELCOME: the handshake, which negotiates the settings of a session.

use super::disconnect::Addresses;
use super::{position, put_position};
use crate::codec::{Reader, Sink, Unreadable};
use crate::ids::{Features, Generation, Position, ProducerId, WindowUnit};
use crate::limits::{AGENT_BYTES_MAX, SENDER_BYTES_MAX, TOKEN_BYTES_MAX};

const SYSTEM_NONE: u64 = 0;
const SYSTEM_NEW: u64 = 1;
const SYSTEM_AFTER: u64 = 2;

const WELCOME_HAS_LEASE: u64 = 1;

/// Whether a client gets the messages of the system class, and from where on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SystemStart {
    /// The client gets no system messages.
    None,
    /// From the next message stored.
    New,
    /// From the first message after this position.
    After(Position),
}

/// HELLO. The window in its header is the first window of the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello<'a> {
    /// Features that the client supports.
    pub features: Features,
    /// Base-two logarithm of the window unit for both directions; not validated.
    pub window_unit_log2: u64,
    pub producer: ProducerId,
    /// Name and version of the client, for logs.
    pub agent: &'a str,
    pub system: SystemStart,
    /// Only with [`Features::TOKEN`].
    pub token: &'a str,
}

impl<'a> Hello<'a> {
    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        sink.varint(self.features.0);
        sink.varint(self.window_unit_log2);
        sink.raw(&self.producer.0.to_be_bytes());
        sink.str(self.agent, AGENT_BYTES_MAX);
        match self.system {
            SystemStart::None => sink.varint(SYSTEM_NONE),
            SystemStart::New => sink.varint(SYSTEM_NEW),
            SystemStart::After(position) => {
                sink.varint(SYSTEM_AFTER);
                put_position(sink, position);
            }
        }
        if self.features.has(Features::TOKEN) {
            sink.str(self.token, TOKEN_BYTES_MAX);
        }
    }

    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        let features = Features(reader.varint("features")?);
        Ok(Self {
            features,
            window_unit_log2: reader.varint("window unit")?,
            producer: ProducerId(u128::from_be_bytes(reader.array("producer")?)),
            agent: reader.str("agent", AGENT_BYTES_MAX)?,
            system: match reader.choice("system", |number| (number <= SYSTEM_AFTER).then_some(number))? {
                SYSTEM_NONE => SystemStart::None,
                SYSTEM_NEW => SystemStart::New,
                _ => SystemStart::After(position(reader, "position")?),
            },
            token: if features.has(Features::TOKEN) { reader.str("token", TOKEN_BYTES_MAX)? } else { "" },
        })
    }
}

/// WELCOME. The window in its header is the first window of the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Welcome<'a> {
    /// Features in force: those that client and node both support.
    pub features: Features,
    pub window_unit: WindowUnit,
    /// Each side sends at least one frame per interval; in milliseconds.
    pub heartbeat_interval_ms: u32,
    /// Generation in which publishes of this session are stored.
    pub generation: Generation,
    /// Number of the session on this node, for logs.
    pub session: u64,
    /// Maximum number of unanswered requests; the node stops reading while there are as many.
    pub requests_in_flight_max: u32,
    /// The node holds a lease, so it commits messages. Without one, a client that is connected to another
    /// node stays there.
    pub has_lease: bool,
    /// Other nodes of the cluster, which serve the client as well. Only with [`Features::NODES`].
    pub addresses: Addresses<'a>,
    /// The user as whom the client publishes. Only with [`Features::TOKEN`], and otherwise empty.
    pub user: &'a str,
}

impl<'a> Welcome<'a> {
    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        sink.varint(self.features.0);
        sink.varint(u64::from(self.window_unit.log2()));
        sink.varint(u64::from(self.heartbeat_interval_ms));
        sink.varint(self.generation.0);
        sink.varint(self.session);
        sink.varint(u64::from(self.requests_in_flight_max));
        sink.varint(if self.has_lease { WELCOME_HAS_LEASE } else { 0 });
        if self.features.has(Features::NODES) {
            self.addresses.put(sink);
        }
        if self.features.has(Features::TOKEN) {
            sink.str(self.user, SENDER_BYTES_MAX);
        }
    }

    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        let features = Features(reader.varint("features")?);
        Ok(Self {
            features,
            window_unit: reader.choice("window unit", WindowUnit::from_number)?,
            heartbeat_interval_ms: reader.varint_u32("heartbeat interval")?,
            generation: Generation(reader.varint("generation")?),
            session: reader.varint("session")?,
            requests_in_flight_max: reader.varint_u32("requests in flight")?,
            has_lease: reader.flags(WELCOME_HAS_LEASE)? != 0,
            addresses: if features.has(Features::NODES) {
                Addresses::decode(reader)?
            } else {
                Addresses::NONE
            },
            user: if features.has(Features::TOKEN) { reader.str("user", SENDER_BYTES_MAX)? } else { "" },
        })
    }
}
