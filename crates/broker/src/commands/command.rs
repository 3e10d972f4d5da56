//! Commands: messages between the threads of a node.
//!
//! Commands travel in ring buffers of fixed size, each between two threads.
//!
//! Each kind of thread has an enum of the commands that it receives. Only shards send to the other kinds of
//! thread.
//!
//! Each command belongs to one of three kinds of flow, so that threads cannot deadlock:
//!
//! * **Request with a reserved reply slot:** [`ShardCommand::Publish`], [`ShardCommand::Follow`],
//!   [`ShardCommand::ReadPage`], [`ShardCommand::CheckEnd`], [`ShardCommand::Probe`],
//!   [`LinksCommand::SendToPeer`], [`ShardCommand::FromPeer`], [`ShardCommand::Routes`],
//!   [`ShardCommand::BorrowAdmission`], [`StoreCommand::ToStore`]. The sender has reserved the slot for the
//!   reply. For [`ShardCommand::Call`], whose result may take seconds, it has reserved memory instead, and
//!   the shard keeps the [`AdminCommand::CallResult`] until the ring has capacity. [`RuntimeCommand::Login`]
//!   works in the same way.
//! * **Cursor with credit:** [`ShardCommand::Append`], [`ShardCommand::Lost`], [`ShardCommand::Progress`].
//!   These are sent while the ring has capacity. Otherwise the reader's cursor stays where it is in the home
//!   shard's log. If messages are evicted meanwhile, the reader detects the gap from the `prev` of the next
//!   message.
//! * **Latest value:** [`ShardCommand::Unfollow`], [`ShardCommand::Reachable`],
//!   [`ShardCommand::PublishedLate`], [`ShardCommand::PeerLink`], [`RuntimeCommand::Propose`],
//!   [`ShardCommand::Redirect`], [`ShardCommand::Balance`], [`ShardCommand::SpareCapacity`],
//!   [`ShardCommand::SettingsChanged`], [`ShardCommand::Query`], [`RuntimeCommand::QueryResult`],
//!   [`ShardCommand::StoreStatus`], [`ShardCommand::Counters`], [`ShardCommand::Watermark`],
//!   [`ShardCommand::RequestProgress`], [`ShardCommand::Stop`]. The sender keeps these until the ring has
//!   capacity. [`ShardCommand::UseShareOf`] is not kept, because the next [`ShardCommand::Append`] shows that
//!   it still has to be sent. [`ShardCommand::Switched`], [`ShardCommand::Rerouted`] and
//!   [`ShardCommand::ReroutedResults`] are kept too, and the last one grows meanwhile.

use super::call::{Call, CallResult};
use super::login::{Login, LoginResult};
use super::peer_message::{EndReply, EndRequest};
use super::pieces::CopyCommand;
use super::query::{Query, QueryResult};
use super::self_checks::SelfChecks;
use super::switch::{Rerouted, ReroutedResults, Switched};
use crate::collections::fair_queue::UserKey;
use crate::log::TopicLogState;
use crate::numbers::RequestNumber;
use crate::stats::NodeCounters;
use multibeam_model::body::Body;
use multibeam_model::class::{DropReason, PartitionId, PlanId, Storage};
use multibeam_model::entry::{Entry, Properties};
use multibeam_model::identity::UserId;
use multibeam_model::log_name::TopicLogName;
use multibeam_model::page::{Page, PageRequest};
use multibeam_model::prefetch::CACHE_LINE_BYTES;
use multibeam_model::routes::{Proposal, Routes};
use multibeam_model::store::{StoreReply, StoreRequest, StoreStatus};
use multibeam_model::{ConnectionId, Replica, Time, TopicLogId};
use multibeam_wire::{ErrorCode, Generation, Offset, Outcome, Position, ProducerId};
use smallvec::SmallVec;
use smol_str::SmolStr;
use std::sync::Arc;
use std::time::Duration;

/// A command in a ring. The rings of all threads have this one type of slot, so senders and receivers use the
/// enum of the receiving thread, and convert at the mailbox.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Command {
    Shard(ShardCommand),
    Runtime(RuntimeCommand),
    Links(LinksCommand),
    Admin(AdminCommand),
    Store(StoreCommand),
}

// Commands between shards are by far the most frequent ones, so the other kinds must not make a slot of the
// ring larger.
const _: () = assert!(size_of::<Command>() == size_of::<ShardCommand>());

/// A command for a shard.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ShardCommand {
    /// Shard → home shard: store a message. Answered by [`ShardCommand::Published`].
    Publish(Box<PublishRequest>),
    /// Home shard → shard: result of a publish. The request is returned with its results, so that its memory
    /// can be reused.
    Published(Box<PublishRequest>),
    /// Home shard → shard: the publish has no leader at the moment, or takes longer than usual. This frees
    /// its reply slot for publishes to other partitions. The result follows as
    /// [`ShardCommand::PublishedLate`].
    PublishWaits,
    /// Home shard → shard: result of a publish after [`ShardCommand::PublishWaits`].
    PublishedLate(Box<PublishRequest>),
    /// Shard → shard: the sender has switched to later classes, and the receiver has to do so before it goes
    /// on (G5). If it carries another command, it uses the slot of that one.
    Switched(Box<Switched>),
    /// Shard → shard: the publishes whose topics a switch has moved to partitions of the receiver.
    Rerouted(Rerouted),
    /// Shard → shard: results of publishes that the receiver has rerouted.
    ReroutedResults(ReroutedResults),
    /// Shard → home shard: become a reader of a topic log. Answered by [`ShardCommand::Followed`], then by an
    /// [`ShardCommand::Append`] for each retained and each new message. If the shard is a reader already, it
    /// only gets the state of the log.
    Follow {
        /// The reader's copy of the topic log.
        topic_log: TopicLogId,
        name: TopicLogName,
        /// The user that has opened the copy, if it is large. When the ring is full, users are served
        /// round-robin.
        share: UserKey,
        /// What that user had in the ledger, or 0 if that was little.
        user_bytes: u32,
    },
    /// Home shard → shard: answer to [`ShardCommand::Follow`].
    Followed {
        /// The reader's copy of the topic log.
        topic_log: TopicLogId,
        result: Result<TopicLogState, ErrorCode>,
    },
    /// Home shard → shard: the next message of a followed topic log. If several filters match a message,
    /// their commands are consecutive and share one entry.
    Append {
        /// The reader's copy of the topic log.
        topic_log: TopicLogId,
        position: Position,
        /// Offset of the previous message in the topic log, or the log start offset.
        prev: Offset,
        entry: Arc<Entry>,
        /// When the home shard sent the command.
        sent_at: Time,
        /// If the message had to wait for a full ring, the user whose round-robin share it used.
        waited_for: Option<UserKey>,
        /// Whether its position also counts as a [`ShardCommand::Watermark`].
        is_watermark: bool,
    },
    /// Home shard → shard: the shard has got all messages of the partition before this position, for all
    /// topic logs that it follows.
    Watermark { partition: PartitionId, to: Position },
    /// Shard → home shard: send a [`ShardCommand::Progress`] to the readers of this topic log.
    RequestProgress(TopicLogName),
    /// Shard → home shard: from now on, a followed topic log uses this user's round-robin share of the ring.
    UseShareOf {
        /// The reader's copy of the topic log.
        topic_log: TopicLogId,
        name: TopicLogName,
        share: UserKey,
    },
    /// Home shard → shard: a followed topic log has lost all messages up to that position, or begins a new
    /// generation.
    Lost {
        /// The reader's copy of the topic log.
        topic_log: TopicLogId,
        to: Position,
    },
    /// Home shard → shard: a followed topic log has no further message up to that position.
    Progress {
        /// The reader's copy of the topic log.
        topic_log: TopicLogId,
        to: Position,
    },
    /// Shard → home shard: stop following a topic log.
    Unfollow {
        /// The reader's copy of the topic log.
        topic_log: TopicLogId,
        name: TopicLogName,
    },
    /// Shard → home shard: read a page for a subscription that catches up. It has a number, and is answered
    /// by [`ShardCommand::Page`].
    ReadPage(u64, Box<PageRequest>),
    /// Home shard → shard: the page for the request with this number, or `None` if no replica can serve it at
    /// the moment.
    Page(u64, Option<Box<Page>>),
    /// Shard → home shard: has the partition reached a cursor? Answered by [`ShardCommand::End`].
    CheckEnd(PartitionId, EndRequest),
    /// Home shard → shard: how far the partition is known to have come.
    End(PartitionId, EndReply),
    /// Home shard → shard: topic logs of the partition can be followed again. It comes after a
    /// [`ShardCommand::Followed`] with `OFFLINE`, which is sent when no replica can be reached, so that
    /// waiting requests do not hold reply slots.
    Reachable { partition: PartitionId },
    /// Home shard ↔ home shard: fills the children of a pending change of the classes. The sender limits the
    /// bytes that are not confirmed, and keeps each command until the ring has capacity.
    Copy(CopyCommand),
    /// Shard → shard: the sender has a backlog of returning clients and asks to borrow an admission token.
    /// Answered by [`ShardCommand::LentAdmission`].
    BorrowAdmission,
    /// Shard → shard: the time from which the token may be used, or `None` if the sender needs its tokens for
    /// its returning clients.
    LentAdmission(Option<Time>),
    /// Link thread → shard: the messages were written, or their link has ended. Returned so that the memory
    /// can be reused.
    SentToPeer(Box<PeerMessages>),
    /// Link thread → shard: messages of a node for partitions of this home shard. Answered by
    /// [`LinksCommand::HandledFromPeer`] or [`LinksCommand::MalformedFromPeer`].
    FromPeer(Box<PeerMessages>),
    /// Link thread → shard: the link to a node is up and replaces any earlier one, or it is down. This
    /// command is ordered with [`ShardCommand::FromPeer`].
    PeerLink {
        peer: Replica,
        /// Number of the link, or `None` if it is down.
        link: Option<u64>,
    },
    /// Store thread → home shard: the result of a request.
    FromStore(Box<StoreReply>),
    /// Store thread → shard: the status of the store has changed, such as its free space, its write fault or
    /// its damaged blocks.
    StoreStatus(Arc<StoreStatus>),
    /// Runtime → shard: the newest cluster metadata. Answered by [`RuntimeCommand::RoutesApplied`].
    Routes(Arc<Routes>),
    /// Runtime → shard: liveness check, which also begins a self-check. Answered by
    /// [`RuntimeCommand::Probed`].
    Probe {
        /// Returned in the answer.
        id: u64,
    },
    /// Runtime → shard: whether all present and new clients are redirected.
    Redirect(Redirect),
    /// Runtime → shard: ask this many clients to move to one of these nodes, because this node has more than
    /// its share.
    Balance { clients: u32, to: Arc<[SmolStr]> },
    /// Runtime → shard: the other nodes that have capacity for more clients.
    SpareCapacity(SpareCapacity),
    /// Runtime → shard: the statistics of the node, for MQTT clients.
    Counters(Arc<NodeCounters>),
    /// Runtime → shard: wakes the event loop, which reads the new settings and calls
    /// `Shard::configure`.
    SettingsChanged,
    /// Runtime → shard: a query and its id.
    Query(u64, Arc<Query>),
    /// Admin thread → shard: a request of the HTTP API, and its number.
    Call(u64, Box<Call>),
    /// Runtime → shard: the answer to [`RuntimeCommand::Login`].
    LoginResult(Box<(ConnectionId, LoginResult)>),
    /// Runtime → shard: stop accepting clients, send BYE to all, then exit.
    Stop,
}

/// A command for the runtime thread.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum RuntimeCommand {
    /// Shard → runtime: the shard has applied the metadata of this epoch.
    RoutesApplied { epoch: u64 },
    /// Shard → runtime: changes of partition states that leaders propose.
    Propose(Box<[(PartitionId, Proposal)]>),
    /// Shard → runtime: this node cannot fill the children of a plan. It is repeated until the plan is gone.
    DropPlan { plan: PlanId, reason: DropReason },
    /// Shard → runtime: a replica on another node keeps delaying commits, and counts as slow until that time.
    SlowReplica { replica: Replica, until: Time },
    /// Shard → runtime: answer to [`ShardCommand::Probe`].
    Probed { id: u64, self_checks: Box<SelfChecks> },
    /// Shard → runtime: the result of the query with this id.
    QueryResult(u64, Box<QueryResult>),
    /// Shard → runtime: credentials that the back end has to check. A shard limits the number of its
    /// unanswered logins.
    Login(Box<(ConnectionId, Login)>),
}

/// A command for the link thread.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum LinksCommand {
    /// Shard → link thread: messages for a node. Answered by [`ShardCommand::SentToPeer`]. Messages of a
    /// shard are sent in order.
    SendToPeer(Box<PeerMessages>),
    /// Shard → link thread: the messages were handled. Returned so that the memory can be reused, with the
    /// same `peer`.
    HandledFromPeer(Box<PeerMessages>),
    /// Shard → link thread: the reply in place of `HandledFromPeer` if one of the messages is malformed. The
    /// link has to end.
    MalformedFromPeer(Box<PeerMessages>),
}

/// A command for the admin thread.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum AdminCommand {
    /// Shard → admin thread: the result of the call with this number.
    CallResult(u64, Box<CallResult>),
}

/// A command for the store thread.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum StoreCommand {
    /// Home shard → store thread: a write or a read. Answered by [`ShardCommand::FromStore`].
    ToStore(Box<StoreRequest>),
}

/// Other nodes with spare capacity: the address of each, and how many clients per second this node may
/// redirect to it.
pub type SpareCapacity = Arc<[(SmolStr, u32)]>;

/// Whether a node asks all its clients to use another one, and why.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Redirect {
    #[default]
    None,
    /// The node has no lease. Clients stay until another node has welcomed them.
    Isolated,
    /// The node has been excluded from its cluster for some time (R12). It closes all connections, also new
    /// ones.
    Closed,
    /// The node is about to stop, at this time at the latest.
    Drain {
        until: Time,
        /// Clients are spread over this time.
        within: Duration,
    },
}

impl Command {
    /// Number of cache lines outside of the ring that the receiver reads or writes. Only commands that carry
    /// messages count.
    #[must_use]
    pub fn cache_lines(&self) -> usize {
        match self {
            Self::Shard(command) => command.cache_lines(),
            Self::Links(LinksCommand::SendToPeer(messages)) => {
                cache_lines(&[size_of::<PeerMessages>(), messages.bytes.len()])
            }
            Self::Links(LinksCommand::HandledFromPeer(_) | LinksCommand::MalformedFromPeer(_))
            | Self::Runtime(_)
            | Self::Admin(_)
            | Self::Store(_) => 0,
        }
    }

    /// Whether this is a reply, which has a reserved slot.
    #[inline]
    #[must_use]
    pub fn is_reply(&self) -> bool {
        match self {
            Self::Shard(command) => command.without_marker().is_reply(),
            Self::Runtime(command) => command.is_reply(),
            Self::Links(LinksCommand::HandledFromPeer(_) | LinksCommand::MalformedFromPeer(_)) => true,
            Self::Links(LinksCommand::SendToPeer(_))
            | Self::Admin(AdminCommand::CallResult(..))
            | Self::Store(StoreCommand::ToStore(_)) => false,
        }
    }

    /// Whether this is a request that gets a reply.
    #[must_use]
    pub fn is_request(&self) -> bool {
        match self {
            Self::Shard(command) => command.without_marker().is_request(),
            Self::Links(LinksCommand::SendToPeer(_)) | Self::Store(StoreCommand::ToStore(_)) => true,
            Self::Links(LinksCommand::HandledFromPeer(_) | LinksCommand::MalformedFromPeer(_))
            | Self::Runtime(_)
            | Self::Admin(_) => false,
        }
    }
}

impl ShardCommand {
    fn cache_lines(&self) -> usize {
        if let Self::Publish(request) | Self::Published(request) | Self::PublishedLate(request) = self {
            request.cache_lines()
        } else if let Self::Append { entry, .. } = self {
            cache_lines(&[size_of::<Entry>(), entry.body.len()])
        } else {
            0
        }
    }

    /// Whether this answers a request of the shard, and so frees a reply slot. `PublishedLate` does not,
    /// because `PublishWaits` has already freed the slot of its request.
    pub const fn is_reply(&self) -> bool {
        match self {
            Self::FromStore(_)
            | Self::Published(_)
            | Self::PublishWaits
            | Self::Followed { .. }
            | Self::Page(..)
            | Self::End(..)
            | Self::LentAdmission(_)
            | Self::SentToPeer(_) => true,
            Self::Publish(_)
            | Self::PublishedLate(_)
            | Self::Switched(_)
            | Self::Rerouted(_)
            | Self::ReroutedResults(_)
            | Self::Follow { .. }
            | Self::ReadPage(..)
            | Self::CheckEnd(..)
            | Self::Append { .. }
            | Self::Watermark { .. }
            | Self::RequestProgress(_)
            | Self::UseShareOf { .. }
            | Self::Unfollow { .. }
            | Self::Reachable { .. }
            | Self::Copy(_)
            | Self::BorrowAdmission
            | Self::FromPeer(_)
            | Self::PeerLink { .. }
            | Self::Lost { .. }
            | Self::Progress { .. }
            | Self::Routes(_)
            | Self::Probe { .. }
            | Self::Redirect(_)
            | Self::Balance { .. }
            | Self::SpareCapacity(_)
            | Self::SettingsChanged
            | Self::Query(..)
            | Self::Call(..)
            | Self::LoginResult(_)
            | Self::StoreStatus(_)
            | Self::Counters(_)
            | Self::Stop => false,
        }
    }

    /// Whether its sender has reserved a slot for a reply.
    const fn is_request(&self) -> bool {
        matches!(
            self,
            Self::Publish(_)
                | Self::Follow { .. }
                | Self::ReadPage(..)
                | Self::CheckEnd(..)
                | Self::BorrowAdmission
                | Self::FromPeer(_)
                | Self::Routes(_)
                | Self::Probe { .. }
        )
    }
}

impl RuntimeCommand {
    const fn is_reply(&self) -> bool {
        match self {
            Self::RoutesApplied { .. } | Self::Probed { .. } => true,
            Self::Propose(_)
            | Self::DropPlan { .. }
            | Self::SlowReplica { .. }
            | Self::QueryResult(..)
            | Self::Login(_) => false,
        }
    }
}

/// Number of cache lines that blocks of memory with these sizes take.
fn cache_lines(blocks: &[usize]) -> usize {
    blocks.iter().map(|bytes| bytes.div_ceil(CACHE_LINE_BYTES)).sum()
}

impl TryFrom<Command> for ShardCommand {
    type Error = Command;

    #[inline]
    fn try_from(command: Command) -> Result<Self, Command> {
        if let Command::Shard(command) = command { Ok(command) } else { Err(command) }
    }
}

impl TryFrom<Command> for RuntimeCommand {
    type Error = Command;

    fn try_from(command: Command) -> Result<Self, Command> {
        if let Command::Runtime(command) = command { Ok(command) } else { Err(command) }
    }
}

impl TryFrom<Command> for LinksCommand {
    type Error = Command;

    fn try_from(command: Command) -> Result<Self, Command> {
        if let Command::Links(command) = command { Ok(command) } else { Err(command) }
    }
}

impl TryFrom<Command> for AdminCommand {
    type Error = Command;

    fn try_from(command: Command) -> Result<Self, Command> {
        if let Command::Admin(command) = command { Ok(command) } else { Err(command) }
    }
}

impl TryFrom<Command> for StoreCommand {
    type Error = Command;

    fn try_from(command: Command) -> Result<Self, Command> {
        if let Command::Store(command) = command { Ok(command) } else { Err(command) }
    }
}

/// Messages between the home shards of two nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PeerMessages {
    /// The other node, in its present incarnation.
    pub peer: Replica,
    /// Number of the link. Messages for an earlier link are neither sent nor handled.
    pub link: u64,
    /// Complete messages. Each has a prefix of [`PEER_PREFIX_BYTES`] with its length and its
    /// [`PartitionId::number`].
    pub bytes: Vec<u8>,
}

/// Bytes before each message: two 32-bit numbers, big-endian.
pub const PEER_PREFIX_BYTES: usize = 8;

/// Maximum size of one message between home shards, without its prefix. The largest is a snapshot chunk that
/// lists all last values.
pub const PEER_MESSAGE_BYTES_MAX: usize = 40 << 20;

/// A publish on its way to the home shard of its partition, or of the partitions of its keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PublishRequest {
    pub connection: ConnectionId,
    /// The request of that connection which gets the results.
    pub request: RequestNumber,
    /// Topic name; with keys, a template.
    pub topic: SmolStr,
    /// Keys with partitions on this home shard, each with its index in the publish.
    pub keys: Vec<(usize, String)>,
    pub producer: ProducerId,
    /// The producer's sequence number of the message. With keys, it is that of the message for the first key.
    pub number: u64,
    /// Set on a retry: generation of the first attempt.
    pub retry_of: Option<Generation>,
    /// For each of its messages, the one that has to be stored before it. Messages beyond the end of the list
    /// have none.
    pub predecessors: Vec<Option<Predecessor>>,
    pub properties: Properties,
    /// The home shard may take it, and leave another buffer here.
    pub body: Body,
    /// When the publisher's shard read the request.
    pub accepted_at: Time,
    /// The publisher's shard releases this charge when the request returns.
    pub window_charge: Option<WindowCharge>,
    /// The results, filled in by the home shard: one per key, or a single one for a publish without keys.
    pub results: SmallVec<Result<Stored, PublishRefusal>, 1>,
}

impl PublishRequest {
    /// Number of cache lines outside of the ring that the receiver of this request touches. A short topic and
    /// a single result are stored within the request.
    fn cache_lines(&self) -> usize {
        let result_bytes = if self.results.spilled() { size_of_val(&self.results[..]) } else { 0 };
        // A request with results is on its way back, and the publisher's shard does not read its message.
        if !self.results.is_empty() {
            return cache_lines(&[size_of::<Self>(), result_bytes]);
        }
        let topic_bytes = if self.topic.is_heap_allocated() { self.topic.len() } else { 0 };
        cache_lines(&[size_of::<Self>(), topic_bytes, self.body.len(), result_bytes])
    }

    /// About the memory that the home shard takes for each of its messages.
    pub(crate) fn entry_bytes(&self) -> usize {
        size_of::<Entry>() + self.topic.len() + self.properties.borrowed().bytes() + self.body.len()
    }
}

/// What a leader has to know of a publish, apart from its message, to store it once and in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct Attempt {
    /// Set if an earlier attempt may have been stored: generation of the first one.
    pub(crate) retry_of: Option<Generation>,
    /// The client has sent the message only once, so no attempt was made before the message's arrival at its
    /// node.
    pub is_resent_by_node: bool,
    /// An offset that was committed before that node made the first attempt, which can therefore only be
    /// stored after it.
    pub sent_after: Offset,
    pub predecessor: Option<Predecessor>,
}

/// A message of the same publisher and partition that has to be stored first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct Predecessor {
    pub producer: ProducerId,
    pub number: u64,
    /// Its publisher does not retry it after a refusal for lack of capacity, so later messages need not wait
    /// then.
    pub is_dropped_if_full: bool,
}

/// The bytes that a request uses of its user's window for one kind of storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct WindowCharge {
    pub user: UserId,
    pub storage: Storage,
    pub bytes: usize,
}

/// Position of a stored message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Stored {
    pub partition: PartitionId,
    pub position: Position,
    /// Number of in-sync replicas that have the message.
    pub replicas: u8,
}

/// The result of publishing one message.
pub type PublishResult = Result<Stored, PublishRefusal>;

/// Why a message was not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PublishRefusal {
    pub code: ErrorCode,
    /// Unknown if an earlier attempt may have stored it.
    pub outcome: Outcome,
}

impl PublishRefusal {
    /// A refusal for an attempt that stored nothing. For a retry the outcome is unknown, as an earlier
    /// attempt may have succeeded.
    pub(crate) const fn of_attempt(code: ErrorCode, is_retry: bool) -> Self {
        Self { code, outcome: if is_retry { Outcome::Unknown } else { Outcome::NotStored } }
    }
}
