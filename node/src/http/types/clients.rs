//! Connections, subscribers, consumer groups and persistent sessions.

use multibeam_model::identity::ClientInfo;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use smol_str::SmolStr;
use std::net::{IpAddr, SocketAddr};

/// The three names of a client. Queries accept each of them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClientIdentity {
    /// The client id.
    pub client: String,
    /// The subject of its token. `None` without a token.
    pub sub: Option<SmolStr>,
    /// Its IP address.
    pub address: String,
}

impl From<&ClientInfo> for ClientIdentity {
    fn from(client: &ClientInfo) -> Self {
        Self {
            client: client.id.to_string(),
            sub: client.subject.clone(),
            address: client.address.to_string(),
        }
    }
}

/// `GET /connections`. A connection is listed if it meets all conditions that are given.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConnectionsRequest {
    /// A TCP state, or the label of a [`crate::linux::monitor::Trouble`].
    pub state: Option<String>,
    /// One of the names in [`ClientIdentity`].
    pub client: Option<String>,
    /// The address of the socket's peer, which may be a load balancer.
    pub address: Option<IpAddr>,
    /// A topic that the client subscribes to, by its name or by a filter.
    pub topic: Option<String>,
    /// The minimum of bytes that the kernel has queued in either direction.
    pub unread_min: Option<u32>,
    pub round_trip_us_min: Option<u32>,
    /// The maximum number of connections to list.
    pub limit: Option<usize>,
}

/// The client connections of one node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ConnectionList {
    /// How the node tracks its sockets: by eBPF or by `sock_diag`.
    pub tracking: String,
    /// The number of all connections that match, including those beyond the limit.
    pub count: usize,
    /// Those in trouble come first.
    pub connections: Vec<Connection>,
}

/// A socket and its session. The fields from `connection` to `unacknowledged_bytes` are `None` if it has no
/// session, and the three names of the client are also `None` before the handshake.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Connection {
    /// The session id that was sent in WELCOME, in hexadecimal.
    pub connection: Option<String>,
    pub client: Option<String>,
    pub sub: Option<SmolStr>,
    pub address: Option<String>,
    pub subscriptions: Option<u32>,
    /// Whether deliveries wait because the client's window is full.
    pub waits_for_credit: Option<bool>,
    pub unacknowledged_bytes: Option<u32>,
    /// The other end of the socket, which may be a load balancer.
    pub peer: SocketAddr,
    /// The TCP state.
    pub state: String,
    /// The label of a [`crate::linux::monitor::Trouble`].
    pub trouble: Option<String>,
    /// Received by the kernel, and not yet read by the node.
    pub unread_by_node_bytes: u32,
    /// Written by the node, and not yet acknowledged by the kernel of the client.
    pub unsent_bytes: u32,
    pub round_trip_us: u32,
    pub retransmits: u32,
    /// `None` unless eBPF has seen the connection begin.
    pub age_ms: Option<u64>,
}

/// `GET /subscriptions`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SubscriptionsRequest {
    /// One of the names in [`ClientIdentity`].
    pub client: String,
}

/// The open connections of one client on all nodes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SubscriptionList {
    pub connections: Vec<SubscribedConnection>,
    /// Whether the client has more connections than are listed.
    pub truncated: bool,
    pub silent_nodes: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SubscribedConnection {
    #[serde(flatten)]
    pub identity: ClientIdentity,
    pub node: String,
    /// Topics and filters.
    pub subscriptions: Vec<SmolStr>,
    /// Whether the connection may have further subscriptions.
    pub truncated: bool,
}

/// `GET /v1/presence`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PresenceRequest {
    pub topic: String,
    /// The subject that `${sub}` in the topic stands for.
    pub sub: Option<String>,
    /// The maximum number of subscribers to list.
    pub limit: Option<usize>,
}

/// The subscribers of a topic on all nodes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Presence {
    /// The number of all subscribers, including those beyond the limit.
    pub count: u64,
    /// One entry for each subject among the listed subscribers, in the order of the subjects.
    pub users: Vec<PresentUser>,
    pub subscribers: Vec<PresentSubscriber>,
    pub silent_nodes: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PresentUser {
    pub sub: SmolStr,
    /// The claim `info` of a token, whose form the application chooses.
    pub info: Option<Value>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PresentSubscriber {
    /// It differs for each subscription, and after each reconnect.
    pub id: String,
    /// The client id.
    pub client: String,
    /// `None` without a token.
    pub sub: Option<SmolStr>,
    /// The claim `info` of its token, whose form the application chooses.
    pub info: Option<Value>,
    pub node: String,
}

/// `GET /groups`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupsRequest {
    /// Lists only the groups with this name.
    pub group: Option<SmolStr>,
}

/// The consumer groups of the cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Groups {
    pub groups: Vec<Group>,
    /// Whether there are more groups than are listed.
    pub truncated: bool,
    pub silent_nodes: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Group {
    /// Its name.
    pub group: SmolStr,
    /// The topic or filter that its members subscribe to.
    pub topic: SmolStr,
    /// Whether the members also share the messages of a single topic.
    pub unordered: bool,
    pub members: Vec<GroupMember>,
    /// The number of messages that the group has not acknowledged.
    pub lag: u64,
    /// Whether `lag` may include messages of other topics in the same partitions.
    pub lag_is_upper_bound: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GroupMember {
    #[serde(flatten)]
    pub identity: ClientIdentity,
    pub node: String,
    /// The number of lanes that are assigned to it.
    pub lanes: usize,
}

/// `DELETE /groups`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeleteGroupRequest {
    pub group: String,
    /// The topic or filter that the members subscribe to.
    pub topic: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DeletedGroup {
    pub group: String,
    pub topic: String,
}

/// `GET /sessions`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SessionsRequest {
    /// Lists the sessions whose names begin with this, or the one with this id.
    #[serde(default)]
    pub prefix: SmolStr,
    /// Continues a long list after this name.
    #[serde(default)]
    pub after: SmolStr,
}

/// The persistent sessions of MQTT.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Sessions {
    /// The first ones in the order of their names.
    pub sessions: Vec<Session>,
    /// The number of all sessions that match.
    pub count: u64,
    pub silent_nodes: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Session {
    /// The client id, after the subject and a slash if there is a subject.
    pub name: SmolStr,
    /// The key of the session in hexadecimal. Unlike the name, it is unique.
    pub id: SmolStr,
    /// The node that its client is connected to.
    pub node: Option<String>,
    /// The time until it ends, unless its client is connected.
    pub expires_in_s: Option<u64>,
    pub has_will: bool,
    /// The number of messages that were sent and not acknowledged.
    pub in_flight: usize,
    /// The sum over its subscriptions.
    #[serde(flatten)]
    pub backlog: Backlog,
    pub subscriptions: Vec<SessionSubscription>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SessionSubscription {
    /// As the client has written it.
    pub filter: SmolStr,
    pub qos: u8,
    #[serde(flatten)]
    pub backlog: Backlog,
}

/// The retained messages that wait for a session.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Backlog {
    /// Their number. `None` if one of the partitions has no leader.
    pub unread: Option<u64>,
    /// Whether the number may include messages of other topics in the same partitions.
    pub unread_is_upper_bound: bool,
}

/// `DELETE /sessions`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeleteSessionRequest {
    /// Its name or its id.
    pub session: SmolStr,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DeletedSession {
    pub name: SmolStr,
    pub id: SmolStr,
}
