//! Commands: messages between the threads of a node.
//!
//! Each command belongs to one of three kinds of flow, so that threads cannot deadlock:
//!
//! * *request with a reserved reply slot*: [`Command::Publish`], [`Command::Follow`], [`Command::Probe`],
//!   [`Command::SendToPeer`], [`Command::FromPeer`], [`Command::Routes`], [`Command::BorrowAdmission`].
//!   The sender has reserved the slot for the reply.
//! * *cursor with credit*: [`Command::Append`], [`Command::Lost`]. Sent while the ring has space. Otherwise the follower's
//!   cursor in the home shard's log waits; if messages are evicted meanwhile, the `prev` of the next message
//!   shows it.
//! * *latest value*: [`Command::Unfollow`], [`Command::Reachable`], [`Command::PublishedLate`], [`Command::PeerLink`],
//!   [`Command::Propose`], [`Command::Redirect`], [`Command::Balance`], [`Command::Room`],
//!   [`Command::SettingsChanged`], [`Command::Ask`], [`Command::Answer`], [`Command::Stop`]. Kept as state of the sender until the ring has space.
//!   [`Command::UseTurns`] needs no state: the next [`Command::Append`] shows that it is still due.

use crate::broker::prefetch::{prefetch, prefetch_bytes};
use crate::broker::replication::Proposal;
use crate::broker::routes::Routes;
use crate::broker::shard::{Finding, Question, Room};
use crate::broker::topic_log::frames::Entry;
use crate::broker::work;
use crate::class::PartitionId;
use crate::ids::{ConnectionId, Replica, TopicLogId};
use crate::time::Time;
use multibeam_wire::{Delivery, ErrorCode, Generation, Offset, Outcome, Position, ProducerId, Seq};
use smallvec::SmallVec;
use smol_str::SmolStr;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// A message from one thread of a node to another.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Command {
    /// Shard → home shard: store a message. Answered by [`Command::Published`].
    Publish(Box<PublishRequest>),
    /// Home shard → shard: result of a publish. The request is returned with its results, so that its memory
    /// can be reused.
    Published(Box<PublishRequest>),
    /// Home shard → shard: no leader can take a publish for now. Frees its reply slot, which publishes to other partitions
    /// may need. The result follows as [`Command::PublishedLate`].
    PublishWaits,
    /// Home shard → shard: result of a publish after [`Command::PublishWaits`].
    PublishedLate(Box<PublishRequest>),
    /// Shard → home shard: follow a topic log. Answered by [`Command::Followed`], then by an
    /// [`Command::Append`] for each retained and each new message. For a topic log that is already followed
    /// it only returns the state.
    Follow {
        /// Topic log of the follower.
        topic_log: TopicLogId,
        name: TopicLogName,
        /// Slot of the first subscriber's session. Clients take turns when the ring is full.
        client: u32,
    },
    /// Home shard → shard: answer to [`Command::Follow`].
    Followed {
        /// Topic log of the follower.
        topic_log: TopicLogId,
        /// Whether it is that of a filter.
        filter: bool,
        result: Result<TopicLogState, ErrorCode>,
    },
    /// Home shard → shard: the next message of a followed topic log. For several filters that match a message
    /// the commands follow each other and share it.
    Append {
        /// Topic log of the follower.
        topic_log: TopicLogId,
        /// Offset of the previous message in the topic log, or the floor.
        prev: Offset,
        message: Arc<Message>,
        /// The client for whose turn the message had to wait, if the ring was that full.
        waited_for: Option<u32>,
    },
    /// Shard → home shard: a followed topic log uses the turns of this client from now on.
    UseTurns {
        /// Topic log of the follower.
        topic_log: TopicLogId,
        name: TopicLogName,
        client: u32,
    },
    /// Home shard → shard: a followed topic log has lost all messages up to that position, or begins a new generation.
    Lost {
        /// Topic log of the follower.
        topic_log: TopicLogId,
        to: Position,
    },
    /// Shard → home shard: stop following a topic log.
    Unfollow {
        /// Topic log of the follower.
        topic_log: TopicLogId,
        name: TopicLogName,
    },
    /// Home shard → shard: topic logs of the partition can be followed again. Sent after [`Command::Followed`] with
    /// `OFFLINE`: no node that has the partition could be reached. So requests for it hold no reply slots meanwhile.
    Reachable { partition: PartitionId },
    /// Shard → shard: returning clients have piled up at the sender, which asks for a token of the surge control. Answered
    /// by [`Command::LentAdmission`].
    BorrowAdmission,
    /// Shard → shard: from when the lent token may be used; `None` if the sender needs its tokens for returning clients.
    LentAdmission(Option<Time>),
    /// Shard → link thread: messages for a node. Answered by [`Command::SentToPeer`]. Messages of a shard are sent
    /// in order.
    SendToPeer(Box<PeerMessages>),
    /// Link thread → shard: the messages were written, or their link has ended. Returned so that the memory can be
    /// reused.
    SentToPeer(Box<PeerMessages>),
    /// Link thread → shard: messages of a node for partitions of this home shard. Answered by
    /// [`Command::HandledFromPeer`].
    FromPeer(Box<PeerMessages>),
    /// Shard → link thread: the messages were handled. Returned so that the memory can be reused, with the same
    /// `peer`.
    HandledFromPeer(Box<PeerMessages>),
    /// Link thread → shard: the link to a node is up, in place of any earlier one, or down. In order with
    /// [`Command::FromPeer`].
    PeerLink {
        peer: Replica,
        /// Number of the link; `None`: there is none.
        link: Option<u64>,
    },
    /// Runtime → shard: the newest cluster metadata. Answered by [`Command::RoutesApplied`].
    Routes(Arc<Routes>),
    /// Shard → runtime: the shard acts by the metadata of this epoch now.
    RoutesApplied { epoch: u64 },
    /// Shard → runtime: changes of partition records that leaders propose.
    Propose(Box<[(PartitionId, Proposal)]>),
    /// Shard → runtime: a replica on another node keeps delaying commits, and counts as slow until that time.
    SlowReplica { replica: Replica, until: Time },
    /// Runtime → shard: liveness check. Answered by [`Command::Probed`].
    Probe {
        /// Returned in the answer.
        id: u64,
    },
    /// Shard → runtime: answer to [`Command::Probe`].
    Probed { id: u64 },
    /// Runtime → shard: whether all present and new clients are redirected.
    Redirect(Redirect),
    /// Runtime → shard: ask so many clients to use one of these nodes, because this one has more than its share.
    Balance { clients: u32, to: Arc<[SmolStr]> },
    /// Runtime → shard: the other nodes that have room for clients.
    Room(Room),
    /// Runtime → shard: wakes the event loop, which reads the new settings and calls [`crate::Shard::configure`].
    SettingsChanged,
    /// Runtime → shard: a question with its number.
    Ask(u64, Arc<Question>),
    /// Shard → runtime: the answer to the question of that number.
    Answer(u64, Box<Finding>),
    /// Runtime → shard: stop accepting clients, send BYE to all, then exit.
    Stop,
}

/// Whether a node asks all its clients to use another one, and why.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Redirect {
    #[default]
    None,
    /// The node has no lease. Clients stay until another node has welcomed them.
    Isolated,
    /// The node has been excluded from its cluster for some time (R12). It closes all connections, also new ones.
    Closed,
    /// The node is about to stop, at this time at the latest.
    Drain {
        until: Time,
        /// Clients are spread over this time.
        within: Duration,
    },
}

/// Size of a cache line.
pub const CACHE_LINE_BYTES: usize = 64;

impl Command {
    /// Cache lines outside of the ring that its receiver reads or writes. Only messages are counted.
    #[must_use]
    pub fn cache_lines(&self) -> usize {
        let lines = |blocks: &[usize]| blocks.iter().map(|bytes| bytes.div_ceil(CACHE_LINE_BYTES)).sum();
        if let Self::Publish(request) | Self::Published(request) | Self::PublishedLate(request) = self {
            let results = if request.results.spilled() { size_of_val(&request.results[..]) } else { 0 };
            let topic = if request.topic.is_heap_allocated() { request.topic.len() } else { 0 };
            let [topic, body] = if request.results.is_empty() { [topic, request.body.len()] } else { [0; 2] };
            lines(&[size_of::<PublishRequest>(), topic, body, results])
        } else if let Self::Append { message, .. } = self {
            lines(&[size_of::<Message>(), message.topic.len(), message.body.len()])
        } else if let Self::SendToPeer(messages) = self {
            lines(&[size_of::<PeerMessages>(), messages.bytes.len()])
        } else {
            0
        }
    }

    /// Whether this is a reply, which has a reserved slot.
    #[must_use]
    pub const fn is_reply(&self) -> bool {
        match self {
            Self::Published(_)
            | Self::PublishWaits
            | Self::Followed { .. }
            | Self::LentAdmission(_)
            | Self::SentToPeer(_)
            | Self::HandledFromPeer(_)
            | Self::RoutesApplied { .. }
            | Self::Probed { .. } => true,
            Self::Publish(_)
            | Self::PublishedLate(_)
            | Self::Follow { .. }
            | Self::Append { .. }
            | Self::UseTurns { .. }
            | Self::Unfollow { .. }
            | Self::Reachable { .. }
            | Self::BorrowAdmission
            | Self::SendToPeer(_)
            | Self::FromPeer(_)
            | Self::PeerLink { .. }
            | Self::Lost { .. }
            | Self::Routes(_)
            | Self::Propose(_)
            | Self::SlowReplica { .. }
            | Self::Probe { .. }
            | Self::Redirect(_)
            | Self::Balance { .. }
            | Self::Room(_)
            | Self::SettingsChanged
            | Self::Ask(..)
            | Self::Answer(..)
            | Self::Stop => false,
        }
    }

    /// Whether this is a request that gets a reply.
    #[must_use]
    pub const fn is_request(&self) -> bool {
        matches!(
            self,
            Self::Publish(_)
                | Self::Follow { .. }
                | Self::BorrowAdmission
                | Self::SendToPeer(_)
                | Self::FromPeer(_)
                | Self::Routes(_)
                | Self::Probe { .. }
        )
    }
}

/// Messages between the home shards of two nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PeerMessages {
    /// The other node, in its present incarnation.
    pub peer: Replica,
    /// Number of the link. Those of an earlier link are neither sent nor handled.
    pub link: u64,
    /// Whole messages, each behind a [`PEER_PREFIX_BYTES`] prefix: how many bytes follow the prefix, and
    /// [`PartitionId::number`].
    pub bytes: Vec<u8>,
}

/// Bytes before each message: two 32-bit numbers, big-endian.
pub const PEER_PREFIX_BYTES: usize = 8;

/// Most bytes of one message between home shards, without its prefix.
pub const PEER_MESSAGE_BYTES_MAX: usize = 2 << 20;

/// Name of a topic log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TopicLogName {
    /// Topic name or filter.
    pub text: SmolStr,
    /// Partition of the topic, or one of the partitions of the filter.
    pub partition: PartitionId,
    /// Whether `text` is a filter.
    pub filter: bool,
}

/// A publish on its way to the home shard of its partition, or of the partitions of its keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PublishRequest {
    pub connection: ConnectionId,
    /// Sequence number of the DATA frame.
    pub seq: Seq,
    /// Topic name; with keys, a template.
    pub topic: SmolStr,
    /// Keys with partitions on this home shard, each with its index in the publish.
    pub keys: Vec<(usize, String)>,
    pub producer: ProducerId,
    /// The producer's number of the message; with keys, of the message for the first key.
    pub number: u64,
    /// Set on a retry: generation of the first attempt.
    pub retry_of: Option<Generation>,
    /// Time to live in milliseconds; 0 for no limit.
    pub ttl_ms: u32,
    /// At most [`multibeam_wire::limits::BODY_BYTES_MAX`] bytes.
    pub body: Vec<u8>,
    /// When the shard of the publisher has read it; `None` for the admin server.
    pub accepted_at: Option<Time>,
    /// Results, filled by the home shard: one per key, or one.
    pub results: SmallVec<[Result<Stored, PublishRefusal>; 1]>,
}

/// Position of a stored message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Stored {
    pub partition: PartitionId,
    pub position: Position,
    /// In-sync replicas that have it.
    pub replicas: u8,
}

/// Why a message was not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PublishRefusal {
    pub code: ErrorCode,
    /// Unknown if an earlier attempt may have stored it.
    pub outcome: Outcome,
}

/// State of a topic log on its home shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct TopicLogState {
    pub generation: Generation,
    /// All messages up to here are evicted.
    pub floor: Offset,
    /// The last message, or `floor` if there is none.
    pub head: Offset,
    /// The message before `head`, for subscriptions that start with the last message.
    pub head_prev: Offset,
    /// Up to here topics were forgotten, so that it is unknown whether there were messages.
    pub uncertain_to: Offset,
    /// No message behind this position was ever delivered. `None` if the home shard can't know, as another node leads.
    pub newest: Option<Position>,
}

/// A stored message on its way to a follower.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Message {
    pub partition: PartitionId,
    pub position: Position,
    /// Start of the event loop iteration that received it from the publisher.
    pub ingress: Time,
    /// When the home shard passed it on.
    pub lent_at: Time,
    /// Time to live after `ingress` in milliseconds; 0 for no limit.
    pub ttl_ms: u32,
    /// Topic name if the topic log is that of a filter, else empty.
    pub topic: String,
    pub body: Vec<u8>,
}

/// Reuses messages that other shards have released, so that sending one does not allocate.
#[derive(Debug, Default)]
pub(crate) struct MessagePool {
    lent: VecDeque<Arc<Message>>,
}

/// Size of the pool: as many messages as the rings to a few shards hold.
const POOLED_MESSAGES_MAX: usize = 1024;

impl MessagePool {
    /// Returns a message with this content: a recent one if it is the same, else one that is not in use.
    /// `with_topic` is set for filters.
    pub(crate) fn lend(
        &mut self,
        partition: PartitionId,
        with_topic: bool,
        entry: Entry,
        delivery: &Delivery<'_>,
        now: Time,
    ) -> Arc<Message> {
        let is_same = |lent: &&Arc<Message>| {
            (lent.partition, lent.position) == (partition, delivery.position)
                && lent.topic.is_empty() != with_topic
        };
        // Filters that lag behind are at different messages.
        if let Some(lent) = self.lent.iter().rev().take(work::look_back(delivery.body.len())).find(is_same) {
            return Arc::clone(lent);
        }
        let fill = |message: &mut Message| {
            (message.partition, message.position) = (partition, delivery.position);
            (message.ingress, message.lent_at, message.ttl_ms) = (entry.ingress, now, entry.ttl_ms());
            message.topic.clear();
            message.topic.push_str(delivery.topic.unwrap_or_default());
            message.body.clear();
            message.body.extend_from_slice(delivery.body);
        };
        let mut message = self.lent.pop_front().unwrap_or_default();
        if let (Some(next), Some(behind)) = (self.lent.front(), self.lent.get(1)) {
            prefetch_bytes(next.body.as_ptr(), next.body.len());
            prefetch(&**behind);
        }
        match Arc::get_mut(&mut message) {
            Some(free) => fill(free),
            None => {
                // The oldest message is still in use, and so are all others.
                if self.lent.len() < POOLED_MESSAGES_MAX {
                    self.lent.push_front(message);
                }
                let mut fresh = Message::default();
                fill(&mut fresh);
                message = Arc::new(fresh);
            }
        }
        self.lent.push_back(Arc::clone(&message));
        if self.lent.len() > POOLED_MESSAGES_MAX {
            self.lent.pop_front();
        }
        message
    }
}
