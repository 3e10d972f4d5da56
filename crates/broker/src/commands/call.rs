//! Calls: requests of the HTTP API, of operators and of the console that an HTTP thread passes to a shard,
//! and their results. The crate `shard` runs them.

use super::command::{PublishRefusal, Stored};
use super::json_page::PageJson;
use multibeam_model::entry::purge_headers;
use multibeam_model::identity::{ClientAddress, User};
use multibeam_wire::{CloseCode, ErrorCode, SavedCursor};
use smol_str::SmolStr;
use std::time::Duration;

/// A shard answers each call within this time. It includes the failover of a partition, which takes up to 4
/// s.
pub const CALL_MAX: Duration = Duration::from_secs(8);

/// A page of history takes no further message once its messages have this many bytes of JSON.
pub const HISTORY_BYTES_MAX: usize = 1 << 20;

/// A request and its sender.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Call {
    pub sender: CallSender,
    /// Empty for an anonymous caller, and for the node.
    pub token: SmolStr,
    pub request: CallRequest,
}

/// The sender of a call. The shard finds an idle client by it, and then checks the token itself.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CallSender {
    /// A caller of the HTTP API, with the subject of its token.
    Caller { subject: Option<SmolStr>, address: ClientAddress },
    /// The node itself, for the console or for an operator whose right the admin server has checked. It needs
    /// no admission and no token, has no publish rate, and may use reserved topics and headers.
    Node,
}

impl CallSender {
    pub const fn address(&self) -> ClientAddress {
        match self {
            Self::Caller { address, .. } => *address,
            Self::Node => ClientAddress::UNKNOWN,
        }
    }

    /// The user that the call is charged to.
    #[must_use]
    pub fn user(&self) -> User {
        match self {
            Self::Caller { subject: Some(subject), .. } => User::Subject(subject.clone()),
            Self::Caller { subject: None, .. } | Self::Node => User::Address(self.address()),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CallRequest {
    Publish {
        /// With an idempotency key, the messages have the same producer and sequence numbers whenever the
        /// user repeats the call.
        key: Option<Vec<u8>>,
        /// They go to at most [`multibeam_wire::limits::DEDUP_WINDOW`] topics together.
        messages: Vec<CallMessage>,
    },
    History(HistoryRequest),
}

/// A valid message of a request, with the fields of a [`multibeam_wire::Publish`] that a caller chooses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct CallMessage {
    /// Number of invalid messages before it in the request. They are not part of the call, but they keep
    /// their sequence numbers.
    pub invalid_before: usize,
    pub topic: String,
    /// At most [`multibeam_wire::limits::KEYS_MAX`].
    pub keys: Vec<String>,
    pub ttl_ms: Option<u64>,
    /// As [`multibeam_wire::Headers::as_bytes`].
    pub headers: Vec<u8>,
    pub is_last_value: bool,
    pub body: Vec<u8>,
}

impl CallMessage {
    /// The message that deletes the last value of a topic.
    #[must_use]
    pub fn deletion(topic: String) -> Self {
        Self { topic, is_last_value: true, ..Self::default() }
    }

    /// The marker that purges a topic, which also deletes its last value. Only [`CallSender::Node`] may
    /// publish it.
    #[must_use]
    pub fn purge(topic: String) -> Self {
        Self { headers: purge_headers(), ..Self::deletion(topic) }
    }

    /// Number of topics that it goes to.
    #[must_use]
    pub fn topics(&self) -> usize {
        self.keys.len().max(1)
    }
}

/// Asks for one page of the retained messages of a topic or filter.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HistoryRequest {
    pub topic: SmolStr,
    pub range: HistoryRange,
    /// 1 to [`multibeam_wire::limits::RECENT_MAX`] messages.
    pub limit: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum HistoryRange {
    /// Backwards: the newest messages.
    Newest,
    /// Backwards: the newest messages up to and including the positions of the cursor.
    Before(SavedCursor),
    /// Forwards: the oldest messages that the cluster still has.
    Oldest,
    /// Forwards: the oldest messages from this time on, in milliseconds since 1970.
    Since(u64),
    /// Forwards: the oldest messages after the cursor.
    After(SavedCursor),
    /// No messages, and only the cursor after the newest one.
    End,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CallResult {
    /// One result for each topic of each message, in order.
    Published(Vec<Result<Stored, PublishRefusal>>),
    /// A page of history, as the JSON object that the caller gets.
    Page(PageJson),
    /// The history can't be read.
    Refused(ErrorCode),
    /// The node is cut off from its cluster, so its history may be out of date.
    Isolated,
    /// The caller was not admitted, or has lost its access. None of its messages was passed on.
    Closed { code: CloseCode, detail: String, retry_after_ms: u32 },
}
