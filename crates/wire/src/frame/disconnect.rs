//! GOAWAY, REJECT and BYE: redirect a client, refuse it, close a connection.

use crate::close::CloseCode;
use crate::codec::{Reader, Sink, Unreadable};
use crate::limits::{ADDRESSES_MAX, DETAIL_BYTES_MAX};
use crate::list::List;

/// BYE: the last frame of a side, with the reason for closing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bye<'a> {
    /// Number of a [`CloseCode`]; may be unknown if the peer is newer.
    pub code: u16,
    /// Text for logs and users.
    pub detail: &'a str,
}

impl Bye<'static> {
    /// A BYE with the description of `code` as detail.
    #[must_use]
    pub const fn new(code: CloseCode) -> Self {
        Self { code: code as u16, detail: code.sentence() }
    }
}

impl<'a> Bye<'a> {
    pub(crate) fn put<S: Sink>(&self, sink: &mut S) {
        sink.varint(u64::from(self.code));
        sink.str(self.detail, DETAIL_BYTES_MAX);
    }

    pub(crate) fn decode(reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        Ok(Self { code: reader.varint_u16("code")?, detail: reader.str("detail", DETAIL_BYTES_MAX)? })
    }
}

/// REJECT: the node does not accept this client, and names other nodes or assigns a time for the next
/// attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reject<'a> {
    /// Number of a [`CloseCode`].
    pub code: u16,
    /// Milliseconds until the client may connect to a node that is not in `addresses`.
    pub retry_after_ms: u32,
    /// Nodes to try at once, in order.
    pub addresses: Addresses<'a>,
    /// Text for logs and users.
    pub detail: &'a str,
}

impl<'a> Reject<'a> {
    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        sink.varint(u64::from(self.code));
        sink.varint(u64::from(self.retry_after_ms));
        self.addresses.put(sink);
        sink.str(self.detail, DETAIL_BYTES_MAX);
    }

    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        Ok(Self {
            code: reader.varint_u16("code")?,
            retry_after_ms: reader.varint_u32("retry after")?,
            addresses: Addresses::decode(reader)?,
            detail: reader.str("detail", DETAIL_BYTES_MAX)?,
        })
    }
}

/// Why a node redirects its clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u16)]
pub enum GoAwayReason {
    /// The node leaves the cluster or restarts.
    Drain = 1,
    /// The node is cut off from the majority of its cluster.
    Isolated = 2,
    /// The node has more clients than its share.
    Balance = 3,
    /// An earlier GOAWAY is withdrawn: connected clients stay.
    Withdrawn = 4,
}

impl GoAwayReason {
    /// All reasons, in the order of their numbers.
    pub const ALL: &[Self] = &[Self::Drain, Self::Isolated, Self::Balance, Self::Withdrawn];

    #[must_use]
    pub fn from_number(number: u16) -> Option<Self> {
        Self::ALL.iter().copied().find(|reason| *reason as u16 == number)
    }

    /// Name in documents, logs, metrics and JSON.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Drain => "drain",
            Self::Isolated => "isolated",
            Self::Balance => "balance",
            Self::Withdrawn => "withdrawn",
        }
    }
}

/// GOAWAY: asks the client to use another node. The session continues until the deadline. An isolated node
/// closes no connection at the deadline; a client that finds no node with a lease stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GoAway<'a> {
    /// Number of a [`GoAwayReason`]; may be unknown if the node is newer.
    pub reason: u16,
    /// Milliseconds until the node closes the connection; from an isolated node, until the retry-after time
    /// of its last client.
    pub deadline_ms: u32,
    /// Milliseconds until the client may connect to another node.
    pub retry_after_ms: u32,
    /// Nodes to try first, in order.
    pub addresses: Addresses<'a>,
}

impl<'a> GoAway<'a> {
    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        sink.varint(u64::from(self.reason));
        sink.varint(u64::from(self.deadline_ms));
        sink.varint(u64::from(self.retry_after_ms));
        self.addresses.put(sink);
    }

    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        Ok(Self {
            reason: reader.varint_u16("reason")?,
            deadline_ms: reader.varint_u32("deadline")?,
            retry_after_ms: reader.varint_u32("retry after")?,
            addresses: Addresses::decode(reader)?,
        })
    }
}

/// Addresses of nodes, `host:port` each, at most [`ADDRESSES_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Addresses<'a> {
    list: List<'a, &'a str>,
}

impl<'a> Addresses<'a> {
    pub const NONE: Addresses<'static> = Addresses { list: List::Listed(&[]) };

    #[must_use]
    pub const fn new(addresses: &'a [&'a str]) -> Self {
        Self { list: List::Listed(addresses) }
    }

    pub fn iter(&self) -> impl Iterator<Item = &'a str> + Clone {
        self.list.iter()
    }

    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        self.list.put(sink, ADDRESSES_MAX);
    }

    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        List::read(reader, "addresses", ADDRESSES_MAX).map(|list| Self { list })
    }
}
