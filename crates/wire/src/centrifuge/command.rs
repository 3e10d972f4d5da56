//! The records that a client sends. Fields that a node never reads are left out, and are skipped like unknown
//! ones.

use super::Empty;
use prost::{Message, Oneof};
use std::collections::BTreeMap;

/// The default value is a pong.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Command {
    /// The reply repeats it.
    #[prost(uint32, tag = "1")]
    pub id: u32,
    /// `None` in a pong, and for a method that this codec does not know.
    #[prost(oneof = "Request", tags = "4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15")]
    pub request: Option<Request>,
}

/// The method of a command, with its parameters.
#[derive(Clone, PartialEq, Eq, Oneof)]
pub enum Request {
    #[prost(message, tag = "4")]
    Connect(ConnectRequest),
    #[prost(message, tag = "5")]
    Subscribe(SubscribeRequest),
    #[prost(message, tag = "6")]
    Unsubscribe(ChannelRequest),
    #[prost(message, tag = "7")]
    Publish(PublishRequest),
    #[prost(message, tag = "8")]
    Presence(ChannelRequest),
    #[prost(message, tag = "9")]
    PresenceStats(ChannelRequest),
    #[prost(message, tag = "10")]
    History(HistoryRequest),
    /// Older SDKs check the connection with it.
    #[prost(message, tag = "11")]
    Ping(Empty),
    /// A message for the server, which has no id and expects no reply.
    #[prost(message, tag = "12")]
    Send(Empty),
    #[prost(message, tag = "13")]
    Rpc(Empty),
    #[prost(message, tag = "14")]
    Refresh(RefreshRequest),
    #[prost(message, tag = "15")]
    SubRefresh(SubRefreshRequest),
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct ConnectRequest {
    #[prost(string, tag = "1")]
    pub token: String,
    /// The positions in the channels to which the node had subscribed the client by itself.
    #[prost(btree_map = "string, message", tag = "3")]
    pub subs: BTreeMap<String, SubscribeRequest>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct SubscribeRequest {
    #[prost(string, tag = "1")]
    pub channel: String,
    #[prost(string, tag = "2")]
    pub token: String,
    /// The subscription resumes after `epoch` and `offset`.
    #[prost(bool, tag = "3")]
    pub recover: bool,
    #[prost(string, tag = "6")]
    pub epoch: String,
    #[prost(uint64, tag = "7")]
    pub offset: u64,
    #[prost(bool, tag = "11")]
    pub join_leave: bool,
    /// A node only checks whether it is present.
    #[prost(message, optional, tag = "13")]
    pub tags_filter: Option<Empty>,
    #[prost(int64, tag = "14")]
    pub flags: i64,
    /// 0 for a stream of messages.
    #[prost(int32, tag = "15")]
    pub kind: i32,
}

impl SubscribeRequest {
    /// The flag with which a client asks for an error in place of a failed recovery.
    pub const REJECT_UNRECOVERED: i64 = 2;
}

/// A request that has no other parameter than its channel.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ChannelRequest {
    #[prost(string, tag = "1")]
    pub channel: String,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct PublishRequest {
    #[prost(string, tag = "1")]
    pub channel: String,
    #[prost(bytes = "vec", tag = "2")]
    pub data: Vec<u8>,
    /// 0 for a message of a stream.
    #[prost(int32, tag = "3")]
    pub kind: i32,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct HistoryRequest {
    #[prost(string, tag = "1")]
    pub channel: String,
    /// 0 asks only for the newest position, and a negative number for as many messages as possible.
    #[prost(int32, tag = "7")]
    pub limit: i32,
    /// The message at this position is not included.
    #[prost(message, optional, tag = "8")]
    pub since: Option<StreamPosition>,
    #[prost(bool, tag = "9")]
    pub reverse: bool,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct StreamPosition {
    #[prost(uint64, tag = "1")]
    pub offset: u64,
    #[prost(string, tag = "2")]
    pub epoch: String,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct RefreshRequest {
    #[prost(string, tag = "1")]
    pub token: String,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct SubRefreshRequest {
    #[prost(string, tag = "1")]
    pub channel: String,
    #[prost(string, tag = "2")]
    pub token: String,
}
