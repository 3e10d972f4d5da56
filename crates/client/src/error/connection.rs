//! Errors of connections.

use multibeam_wire::limits::TOKEN_BYTES_MAX;
use multibeam_wire::{CloseClass, CloseCode, GoAwayReason};
use std::io;

/// Why the client is not connected, or why the last connection ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectionError {
    /// [`crate::Config::servers`] is empty.
    #[error("no server is configured; give the address of at least one node")]
    NoServer,
    /// The connection could not be opened.
    #[error("can't reach {server}: {detail}")]
    Unreachable {
        /// The server.
        server: String,
        /// Kind of the I/O error.
        kind: io::ErrorKind,
        /// Text of the I/O error.
        detail: String,
    },
    /// The connection did not open in time.
    #[error("can't reach {server}: no answer within {timeout_ms} ms")]
    ConnectTimeout {
        /// The server.
        server: String,
        /// The time limit.
        timeout_ms: u64,
    },
    /// The connection opened, but the node did not complete the handshake in time.
    #[error("{server} accepted the connection but did not complete the handshake within {timeout_ms} ms")]
    HandshakeTimeout {
        /// The server.
        server: String,
        /// The time limit.
        timeout_ms: u64,
    },
    /// The connection broke.
    #[error("the connection to {server} was lost: {detail}")]
    Lost {
        /// The server.
        server: String,
        /// Kind of the I/O error; `UnexpectedEof` if the node closed the connection without a reason.
        kind: io::ErrorKind,
        /// Text of the I/O error.
        detail: String,
    },
    /// The node did not answer a PING. The client has moved to another node, or has waited for three
    /// heartbeat intervals.
    #[error("{server} sent nothing for {silent_ms} ms, so the client closed the connection")]
    Silent {
        /// The server.
        server: String,
        /// Time from the last input until the client noticed the silence or gave up.
        silent_ms: u64,
    },
    /// The node closed the connection and gave a reason.
    #[error("{server} closed the connection: {detail} ({})", label(*.number))]
    Bye {
        /// The server.
        server: String,
        /// Number of the close code in the protocol; see [`Self::close_class`].
        number: u16,
        /// Description by the node.
        detail: String,
    },
    /// The node does not admit the client now. The client connects again after the retry-after time, or at
    /// once to nodes that this one named.
    #[error(
        "{server} is not accepting this client at the moment: {detail} ({}); the next attempt is in \
         {retry_after_ms} ms",
        label(*.number)
    )]
    Rejected {
        /// The server.
        server: String,
        /// Number of the close code in the protocol; see [`Self::close_class`].
        number: u16,
        /// Description by the node.
        detail: String,
        /// Time to wait after the rejection; 0 if the node gave none.
        retry_after_ms: u32,
    },
    /// The node asked the client to use another node.
    #[error("{server} redirected the client to another node ({})", go_away_label(*.number))]
    Redirected {
        /// The server.
        server: String,
        /// Number of the reason in the protocol.
        number: u16,
    },
    /// The node answered no request for [`crate::Config::answer_timeout`], and another node accepted the
    /// client.
    #[error(
        "{server} did not answer any request for {timeout_ms} ms, so the client switched to another node"
    )]
    Unanswered {
        /// The server.
        server: String,
        /// The time limit.
        timeout_ms: u64,
    },
    /// After a redirect, the other node had no lease either, so the client stayed where it was.
    #[error("{server} is cut off from the majority of its cluster, so the client did not switch to it")]
    NoLease {
        /// The server.
        server: String,
    },
    /// After a redirect, the other node was asked for new system messages only, and the first ones came from
    /// the present node meanwhile. The client asks again.
    #[error("switching to {server} would have skipped system messages, so the client connects to it again")]
    MissesSystem {
        /// The server.
        server: String,
    },
    /// The node violated the protocol, and the client closed the connection.
    #[error("{server} violated the protocol: {detail} ({})", .code.label())]
    Protocol {
        /// The server.
        server: String,
        /// The violated rule, as sent to the node.
        code: CloseCode,
        /// What was wrong.
        detail: String,
    },
    /// The token function returned an error, or took longer than [`crate::Config::token_timeout`].
    #[error("the token function failed: {detail}")]
    TokenUnavailable {
        /// Text of the error.
        detail: String,
    },
    /// The token is too long and was not sent.
    #[error(
        "the token is {len} bytes long, but at most {TOKEN_BYTES_MAX} are allowed; put fewer or shorter \
         claims in it"
    )]
    TokenTooLong {
        /// Length of the token in bytes.
        len: usize,
    },
    /// The client has got a token for another user, or has logged in or out, and replaces its connection.
    #[error("the user has changed, so the client reconnects")]
    UserChanged,
    /// The application closed the client.
    #[error("the client is closed")]
    Closed,
}

impl ConnectionError {
    /// The class of the close code that the node sent; `None` if it sent none, or one that this client does
    /// not know.
    #[must_use]
    pub fn close_class(&self) -> Option<CloseClass> {
        match self {
            Self::Bye { number, .. } | Self::Rejected { number, .. } => {
                CloseCode::from_number((*number).into()).map(CloseCode::class)
            }
            Self::NoServer
            | Self::Unreachable { .. }
            | Self::ConnectTimeout { .. }
            | Self::HandshakeTimeout { .. }
            | Self::Lost { .. }
            | Self::Silent { .. }
            | Self::Redirected { .. }
            | Self::Unanswered { .. }
            | Self::NoLease { .. }
            | Self::MissesSystem { .. }
            | Self::Protocol { .. }
            | Self::TokenUnavailable { .. }
            | Self::TokenTooLong { .. }
            | Self::UserChanged
            | Self::Closed => None,
        }
    }

    /// Whether the node closed the connection because the token is missing, invalid, expired or revoked.
    /// Includes codes of that class that this client does not know.
    #[must_use]
    pub const fn is_token_refusal(&self) -> bool {
        matches!(self, Self::Bye { number: 600..=699, .. })
    }

    /// Whether another attempt may succeed. False if the configuration, the token, or the version of client
    /// or node has to change first. The client continues to connect in either case, unless it needs another
    /// token and has no function for that.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NoServer | Self::Closed | Self::Protocol { .. } | Self::TokenTooLong { .. } => false,
            Self::Bye { .. } if self.is_token_refusal() => false,
            Self::Bye { .. } | Self::Rejected { .. } => {
                !matches!(self.close_class(), Some(CloseClass::Malformed | CloseClass::Incompatible))
            }
            Self::Unreachable { .. }
            | Self::ConnectTimeout { .. }
            | Self::HandshakeTimeout { .. }
            | Self::Lost { .. }
            | Self::Silent { .. }
            | Self::Redirected { .. }
            | Self::Unanswered { .. }
            | Self::NoLease { .. }
            | Self::MissesSystem { .. }
            | Self::UserChanged
            | Self::TokenUnavailable { .. } => true,
        }
    }

    pub(crate) fn unreachable(server: &str, error: &io::Error) -> Self {
        Self::Unreachable { server: server.to_owned(), kind: error.kind(), detail: error.to_string() }
    }

    pub(crate) fn lost(server: &str, error: &io::Error) -> Self {
        Self::Lost { server: server.to_owned(), kind: error.kind(), detail: error.to_string() }
    }
}

fn go_away_label(number: u16) -> &'static str {
    GoAwayReason::from_number(number).map_or("unknown reason", GoAwayReason::label)
}

fn label(number: u16) -> &'static str {
    CloseCode::from_number(number.into()).map_or("unknown code", CloseCode::label)
}
