//! What became of messages: the reports of `multibeam why`.
//!
//! A partition is written as `SET/INDEX`, and a position as `GENERATION:OFFSET`.

use super::ClientIdentity;
use multibeam_broker::trace::latency::Timed;
use multibeam_model::Time;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

/// `GET /why`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WhyRequest {
    /// One of the names in [`ClientIdentity`].
    pub client: String,
    pub topic: String,
    /// The number of messages to list.
    pub last: Option<usize>,
}

/// What became of the last messages of a topic for one client.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DeliveryReport {
    pub client: String,
    pub topic: String,
    pub messages: Vec<MessageVerdict>,
    pub connections: Vec<ClientConnection>,
    /// Tells how the subject is written in topic names, if that may be why no message was found.
    pub hint: Option<String>,
    /// Whether the client has more connections than are listed.
    pub truncated: bool,
    pub silent_nodes: Vec<String>,
}

/// What became of one message, or of all messages in a gap.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MessageVerdict {
    /// For a gap, this is its last position.
    pub position: String,
    /// The position after which a gap begins. `None` for a message.
    pub from: Option<String>,
    /// `None` for a gap.
    pub age_ms: Option<u64>,
    /// A word for programs, such as `acknowledged` or `not_subscribed`.
    pub verdict: String,
    /// The reason of a gap that was reported to the client.
    pub reason: Option<String>,
    /// The verdict for people.
    pub description: String,
    /// The index in [`DeliveryReport::connections`] of the connection that the verdict is about.
    pub connection: Option<usize>,
}

/// A present or former connection of the client.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClientConnection {
    #[serde(flatten)]
    pub identity: ClientIdentity,
    pub node: String,
    /// Its open subscriptions that include the topic.
    pub subscriptions: Vec<SmolStr>,
    /// `None` while it is open.
    pub ended: Option<ConnectionEnd>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ConnectionEnd {
    pub ago_ms: u64,
    pub reason: String,
}

/// `GET /why/message`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TraceRequest {
    pub partition: String,
    pub position: String,
}

/// The path of one message over all nodes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MessageTrace {
    pub topic: SmolStr,
    /// The time since the first event.
    pub age_ms: i64,
    /// The oldest comes first.
    pub events: Vec<TracedEvent>,
    /// The number of subscribers that the message was sent to.
    pub sent: u64,
    /// `None` if no time has passed between the events.
    pub longest_wait: Option<LongestWait>,
    /// The nodes whose delivery history does not go back to the first event.
    pub incomplete_nodes: Vec<String>,
    pub silent_nodes: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TracedEvent {
    /// The time since the first event.
    pub after_us: u64,
    /// The time since the previous event of the same node, if there is one.
    pub waited_us: Option<u64>,
    pub node: String,
    /// A word for programs, such as `accepted` or `committed`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The event for people.
    pub description: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LongestWait {
    pub duration_us: u64,
    pub node: String,
    /// What the message waited for, such as "for a reachable leader".
    pub description: String,
}

/// `GET /why/slowest`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SlowestRequest {}

/// The slowest messages of one node during the last minute, for each stage of delivery.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SlowestMessages {
    pub slowest: Vec<SlowMessage>,
}

/// A slow message, with the arguments for both [`WhyRequest`] and [`TraceRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SlowMessage {
    pub stage: String,
    /// The time that the message spent in this stage.
    pub duration_us: u64,
    /// The time since the stage ended.
    pub ago_ms: u64,
    /// The id of the publisher in the first stage, and that of the subscriber in the others.
    pub client: String,
    pub topic: SmolStr,
    pub partition: String,
    pub position: String,
}

impl SlowMessage {
    /// `now` is a time on the clock of the node that has measured the message.
    pub(in crate::http) fn new(timed: &Timed, now: Time) -> Self {
        Self {
            stage: timed.stage.label().to_owned(),
            duration_us: timed.us,
            ago_ms: now.ms_since(timed.ended),
            client: timed.client.to_string(),
            topic: timed.topic.clone(),
            partition: format!("{}/{}", timed.partition.class.0, timed.partition.index),
            position: timed.position.to_string(),
        }
    }
}
