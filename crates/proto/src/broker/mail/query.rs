//! Queries of the runtime thread about the clients and messages of a shard, and their results. `query/` answers them.

use crate::broker::base::identity::{ClientId, ClientInfo, ClientName};
use crate::broker::trace::latency::LatencyReport;
use crate::broker::trace::trace_event::MessageReport;
use crate::broker::trace::why::Report;
use crate::class::PartitionId;
use crate::ids::Replica;
use multibeam_wire::Position;
use multibeam_wire::link::NodeId;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::num::NonZeroU32;

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Query {
    /// Whether a message of this shard reaches a subscription of this shard.
    Probe,
    /// The subscribers of a topic by its name. At most `listed` of them are named.
    Presence {
        topic: SmolStr,
        listed: usize,
    },
    /// What became of the `last` messages of a topic for a client.
    Why {
        client: ClientName,
        topic: SmolStr,
        last: usize,
    },
    /// The stations of a message. Its sends need its topic, which an earlier answer tells.
    Message {
        partition: PartitionId,
        position: Position,
        topic: Option<SmolStr>,
    },
    /// Latencies, and the bytes that were sent to other nodes.
    Load,
    Connections(ConnectionFilter),
}

/// The answer of a shard, or of several.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum QueryResult {
    Probe(Probed),
    Presence {
        count: u64,
        subscribers: Vec<(Replica, Subscriber)>,
    },
    Why(Report),
    Message(MessageReport),
    /// `bytes_sent` begins anew with each link.
    Load {
        latencies: LatencyReport,
        bytes_sent: BTreeMap<NodeId, u64>,
    },
    Connections(ConnectionList),
}

impl Query {
    /// Whether other nodes may ask it.
    #[must_use]
    pub const fn is_for_all_nodes(&self) -> bool {
        matches!(self, Self::Presence { .. } | Self::Why { .. } | Self::Message { .. })
    }
}

/// Result of a probe, worst last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Probed {
    Delivered,
    /// The cluster has no topics for nodes yet, as during an update.
    Unavailable,
    NotThroughOthers,
    NotThroughOwn,
    NoLeader,
}

impl QueryResult {
    /// Adds the answer of another shard or node to `question`.
    pub fn merge(&mut self, other: Self, query: &Query) {
        match (self, other, query) {
            (Self::Probe(own), Self::Probe(other), _) => *own = other.max(*own),
            (Self::Why(own), Self::Why(other), Query::Why { last, .. }) => own.merge(other, *last),
            (
                Self::Presence { count, subscribers },
                Self::Presence { count: more, subscribers: others },
                Query::Presence { listed, .. },
            ) => {
                *count = count.saturating_add(more);
                subscribers.extend(others.into_iter().take(listed.saturating_sub(subscribers.len())));
            }
            (Self::Message(own), Self::Message(other), _) => own.merge(other),
            (Self::Load { latencies, bytes_sent }, Self::Load { latencies: other, bytes_sent: more }, _) => {
                latencies.merge(other);
                more.into_iter().for_each(|(node, bytes)| *bytes_sent.entry(node).or_default() += bytes);
            }
            (Self::Connections(own), Self::Connections(other), Query::Connections(filter)) => {
                own.sockets.extend(other.sockets);
                own.listed.extend(other.listed);
                own.listed.truncate(filter.listed);
            }
            _ => {}
        }
    }
}

/// The kernel's number of a socket, which is unique among the last four billion.
pub type SocketId = NonZeroU32;

/// Conditions that a connection has to meet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ConnectionFilter {
    /// In ascending order.
    pub sockets: Option<Vec<SocketId>>,
    pub client: Option<ClientName>,
    /// A topic that it subscribes to, by name or filter.
    pub topic: Option<SmolStr>,
    /// Connections to describe.
    pub listed: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ConnectionList {
    /// All that meet the conditions.
    pub sockets: Vec<SocketId>,
    pub listed: Vec<ConnectionRow>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ConnectionRow {
    pub socket: SocketId,
    /// As in WELCOME.
    pub session: u64,
    /// `None` before the handshake.
    pub client: Option<ClientInfo>,
    pub subscriptions: u32,
    pub unacknowledged_bytes: u32,
    /// Messages wait because unacknowledged ones fill its window.
    pub is_blocked: bool,
}

/// One subscription to a topic.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Subscriber {
    /// Differs for each subscription, and after each reconnect.
    pub id: u64,
    pub client: ClientId,
    pub subject: Option<SmolStr>,
}

impl Subscriber {
    /// Its form in the stream and in the HTTP API.
    #[must_use]
    pub fn to_json(&self) -> Value {
        json!({ "id": format!("{:016x}", self.id), "client": self.client.to_string(), "sub": self.subject })
    }
}
