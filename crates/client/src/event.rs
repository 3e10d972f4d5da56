//! Events of a subscription: messages, gaps, beginning and end.

use crate::ack::AckHandle;
use crate::error::RefusalError;
use crate::headers::Headers;
use crate::ids::PartitionId;
use multibeam_wire::{self as wire, Offset, Position, TopicName};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// An event of a subscription. Events of the same partition, and so of the same topic, arrive in the order of
/// their positions. For a member of a group, that holds within each of its lanes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// The subscription has begun. Sent before any message, and not repeated after a reconnect. Another one
    /// follows for partitions that were [unreachable](Self::Unreachable), and for those that a change of the
    /// classes has added to a filter. [`crate::Client::subscribe_system`] gets it only if called before the
    /// client first connects.
    ///
    /// A member of a [group](crate::Client::subscribe_group) gets one whenever its lanes change, and after a
    /// reconnect. It lists all reachable lanes that the member has now, possibly none. Positions may go back
    /// after it.
    Subscribed {
        /// Where the subscription begins: one entry for a topic, one for each partition of a filter.
        parts: Vec<Part>,
    },
    /// The node can reach no node that has these partitions. There are no messages from them until
    /// [`Subscribed`](Self::Subscribed) names them.
    Unreachable {
        /// The partitions.
        partitions: Vec<PartitionId>,
    },
    /// A message.
    Message(Message),
    /// Messages after `from`, up to and including `to`, will not be delivered. For a filter, messages that it
    /// matches may have been in this range. If the reason is *uncertain*, the retained ones among them still
    /// follow, so resume from the cursor of the subscription and not from `to`.
    Gap {
        /// The partition with the gap.
        partition: PartitionId,
        /// Last position before the gap.
        from: Position,
        /// Last position in the gap.
        to: Position,
        /// Why the messages are missing.
        reason: GapReason,
    },
    /// The subscription has no further message up to a position, and has lost none there. Only a subscription
    /// [with progress](crate::Subscription::with_progress) gets this event. The replay of a partition is
    /// complete once a message, a gap or progress has reached its [`Part::head`].
    Progress {
        /// The partition.
        partition: PartitionId,
        /// The position that the subscription has reached.
        to: Position,
    },
    /// The node refused the subscription. This is the last event.
    Ended(RefusalError),
}

/// Where a subscription begins in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    /// The partition.
    pub partition: PartitionId,
    /// For a member of a group, the number of its lane in the partition. It is 0 for other subscriptions.
    pub lane: u8,
    /// The first message comes after this position.
    pub from: Position,
    /// Position of the newest message when the subscription began. Messages up to here are replayed, later
    /// ones are live.
    pub head: Position,
    /// Number of messages to replay. An estimate: some may be reported as a gap instead. It is 0 if the node
    /// finds the messages only as it reads them, as it does for a filter.
    pub replay_count: u64,
    /// Whether the cluster no longer has all messages after the requested cursor. An [`Event::Gap`] follows.
    /// A gap may also come without this notice.
    pub gap: bool,
}

impl From<wire::Part> for Part {
    fn from(part: wire::Part) -> Self {
        let wire::Part { partition, from, head, count, gap, .. } = part;
        Self { partition: PartitionId(partition), lane: 0, from, head, replay_count: count, gap }
    }
}

/// A generation is the time at which it began, in milliseconds since 1970.
pub(crate) fn start_of(generation: wire::Generation) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(generation.0)
}

impl Part {
    /// The time since which the cluster knows the history of the partition. Earlier messages, if there were
    /// any, are lost, for example because they were in memory when the only node was restarted.
    #[must_use]
    pub fn history_since(&self) -> SystemTime {
        start_of(self.head.generation)
    }

    pub(crate) fn of_member(part: wire::Part) -> Self {
        let (partition, lane) = PartitionId(part.partition).split_lane();
        Self { partition, lane, ..part.into() }
    }
}

/// A message received by a subscription.
///
/// With [manual acks](crate::Subscription::with_manual_acks), call [`ack`](Self::ack) when the message is
/// processed. A message that is dropped without an ack is delivered again, before any newer one.
#[derive(Debug)]
#[non_exhaustive]
pub struct Message {
    /// Topic to which the message was published.
    pub topic: TopicName,
    /// Partition that stores the topic.
    pub partition: PartitionId,
    /// Position in the partition.
    pub position: Position,
    /// Offset of the previous message of this topic or filter.
    pub prev: Offset,
    /// Whether this message replaces older ones of its topic, or of the topics of its filter (conflation). If
    /// any of those were new to the subscription, an [`Event::Gap`] came before this message.
    pub skipped: bool,
    /// How often this message was delivered, this time included. Above 1 only after it was dropped without an
    /// ack.
    pub attempt: u32,
    /// When the leader of the partition accepted the message, in whole milliseconds. It does not decrease
    /// within a generation of the partition, unless a wrong clock has dated a message more than ten minutes
    /// ahead.
    pub time: SystemTime,
    /// The verified subject of the publisher's token. `None` if there was no token, or if the class of the
    /// topic hides senders.
    pub sender: Option<Arc<str>>,
    /// The headers of the message.
    pub headers: Headers,
    /// Whether the message has set the [last value](crate::Publish::last_value) of its topic, or has deleted
    /// it if the body is empty.
    pub last_value: bool,
    /// The published bytes.
    pub body: Arc<[u8]>,
    pub(crate) ack: Option<AckHandle>,
}

impl Message {
    /// Acknowledges the message. Has no effect with automatic acks, or if the subscription or client no
    /// longer exists.
    pub fn ack(mut self) {
        if let Some(ack) = self.ack.take() {
            ack.ack();
        }
    }
}

/// The clone can't acknowledge the message; only the original can.
impl Clone for Message {
    fn clone(&self) -> Self {
        Self {
            topic: self.topic.clone(),
            sender: self.sender.clone(),
            headers: self.headers.clone(),
            body: Arc::clone(&self.body),
            ack: None,
            ..*self
        }
    }
}

/// Compares everything but the ability to acknowledge.
impl PartialEq for Message {
    fn eq(&self, other: &Self) -> bool {
        let copied =
            |it: &Self| (it.partition, it.position, it.prev, it.skipped, it.attempt, it.time, it.last_value);
        copied(self) == copied(other)
            && self.topic == other.topic
            && self.sender == other.sender
            && self.headers == other.headers
            && self.body == other.body
    }
}

impl Eq for Message {}

/// Why messages are missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum GapReason {
    /// The node reported the gap.
    Reported(wire::GapReason),
    /// The node did not report the gap; the client found it by comparing positions. The cluster guarantees
    /// that this never happens, so please report it as a bug.
    Silent,
}

impl GapReason {
    /// Name for logs, metrics and JSON.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Reported(reason) => reason.label(),
            Self::Silent => "silent",
        }
    }
}
