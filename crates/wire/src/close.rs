//! Close codes: numbered reasons why a connection ends, sent in BYE.

/// Category of a close code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CloseClass {
    /// Regular end of a connection.
    Normal,
    /// The peer sent bytes that are not a valid frame.
    Malformed,
    /// The peer needs a version or setting that this node does not support.
    Incompatible,
    /// The peer sent valid frames that break a rule of the protocol.
    Misbehaved,
    /// The node reached one of its limits.
    Overloaded,
    /// The node closes for a reason of its own.
    Node,
    /// The client needs another token.
    Token,
}

macro_rules! close_codes {
    ($($(#[doc = $doc:literal])* $name:ident = $number:literal $label:literal $class:ident,)*) => {
        /// Why a connection ends.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u16)]
        pub enum CloseCode { $($(#[doc = $doc])* $name = $number,)* }

        impl CloseCode {
            /// All codes, in the order of their numbers.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            #[must_use]
            pub const fn from_number(number: u64) -> Option<Self> {
                match number { $($number => Some(Self::$name),)* _ => None }
            }

            /// Name in documents, logs and metrics.
            #[must_use]
            pub const fn label(self) -> &'static str {
                match self { $(Self::$name => $label,)* }
            }

            #[must_use]
            pub const fn class(self) -> CloseClass {
                match self { $(Self::$name => CloseClass::$class,)* }
            }

            /// Description sent in BYE.
            #[must_use]
            pub const fn sentence(self) -> &'static str {
                match self { $(Self::$name => concat!($($doc),*).trim_ascii(),)* }
            }

            /// Index of this code in [`Self::ALL`].
            #[must_use]
            pub const fn index(self) -> usize {
                let mut at = 0;
                while at < Self::ALL.len() {
                    if Self::ALL[at] as u16 == self as u16 { return at; }
                    at += 1;
                }
                unreachable!()
            }
        }
    };
}

close_codes! {
    /// The other side is done.
    Normal = 0 "NORMAL" Normal,
    /// The first two bytes of a frame are not "MB".
    BadMagic = 100 "BAD_MAGIC" Malformed,
    /// The frame type is unknown.
    UnknownType = 101 "UNKNOWN_TYPE" Malformed,
    /// The payload does not fit its frame type.
    BadPayload = 102 "BAD_PAYLOAD" Malformed,
    /// The frame is longer than is allowed at this point.
    FrameTooLong = 103 "FRAME_TOO_LONG" Malformed,
    /// A compact header says what is implied, or has a reserved bit.
    BadCompactHeader = 104 "BAD_COMPACT_HEADER" Malformed,
    /// The connection comes from a load balancer and does not begin with a valid PROXY header.
    BadProxyHeader = 105 "BAD_PROXY_HEADER" Malformed,
    /// The TLS handshake failed, or a record is invalid.
    BadTls = 106 "BAD_TLS" Malformed,
    /// The HTTP request asks neither for WebSocket with the subprotocol mb.v1 nor for a valid event stream.
    BadUpgrade = 107 "BAD_UPGRADE" Malformed,
    /// A WebSocket frame is invalid or not binary.
    BadWebSocket = 108 "BAD_WEBSOCKET" Malformed,
    /// The protocol version is not spoken here.
    BadVersion = 200 "BAD_VERSION" Incompatible,
    /// The window unit is outside 16 B to 32 KiB.
    BadWindowUnit = 201 "BAD_WINDOW_UNIT" Incompatible,
    /// The link's other end belongs to another cluster.
    WrongCluster = 202 "WRONG_CLUSTER" Incompatible,
    /// The link's other end lacks a feature that this cluster uses.
    FeatureMissing = 203 "FEATURE_MISSING" Incompatible,
    /// The node accepts only connections with TLS.
    TlsRequired = 204 "TLS_REQUIRED" Incompatible,
    /// The node has no certificate for TLS.
    TlsUnavailable = 205 "TLS_UNAVAILABLE" Incompatible,
    /// Web pages of this origin may not connect.
    OriginRefused = 206 "ORIGIN_REFUSED" Incompatible,
    /// A frame came before HELLO.
    HelloExpected = 300 "HELLO_EXPECTED" Misbehaved,
    /// HELLO did not come in time.
    HelloTimeout = 301 "HELLO_TIMEOUT" Misbehaved,
    /// HELLO came twice.
    HelloTwice = 302 "HELLO_TWICE" Misbehaved,
    /// A sequence number was skipped or repeated.
    SeqBroken = 303 "SEQ_BROKEN" Misbehaved,
    /// An acknowledgement went backwards or covers what was never sent.
    AckInvalid = 304 "ACK_INVALID" Misbehaved,
    /// More payload bytes were sent than the window allowed.
    WindowExceeded = 305 "WINDOW_EXCEEDED" Misbehaved,
    /// Three heartbeats were missed.
    HeartbeatTimeout = 306 "HEARTBEAT_TIMEOUT" Misbehaved,
    /// Delivered messages were not acknowledged in time.
    AckTimeout = 307 "ACK_TIMEOUT" Misbehaved,
    /// A frame came that only a node sends.
    WrongDirection = 308 "WRONG_DIRECTION" Misbehaved,
    /// A later incarnation of the link's other end is known.
    StaleIncarnation = 309 "STALE_INCARNATION" Misbehaved,
    /// The client was slower than a topic whose class disconnects those who fall behind.
    TooSlow = 310 "TOO_SLOW" Misbehaved,
    /// The node holds as many connections as it may.
    ConnectionsMax = 400 "CONNECTIONS_MAX" Overloaded,
    /// Too many new connections of this address wait for their handshakes.
    HandshakesMax = 402 "HANDSHAKES_MAX" Overloaded,
    /// More clients connect than the node admits in a second.
    Surge = 403 "SURGE" Overloaded,
    /// The memory for users (users_bytes_max) is full, or what is left is kept for users that have less; use fewer connections, subscriptions or groups.
    UsersBytesMax = 404 "USERS_BYTES_MAX" Overloaded,
    /// The user has reached limits.connections or limits.bytes of its token.
    TokenLimit = 405 "TOKEN_LIMIT" Overloaded,
    /// The node is shutting down.
    Shutdown = 500 "SHUTDOWN" Node,
    /// Subscribed topics have moved to other partitions; resume the subscriptions.
    TopicsMoved = 501 "TOPICS_MOVED" Node,
    /// The rights of the client no longer allow all its subscriptions; resume the others.
    RightsReduced = 502 "RIGHTS_REDUCED" Node,
    /// The node cannot reach all members of its cluster; connect to another one.
    Excluded = 503 "EXCLUDED" Node,
    /// The node cannot tell which tokens are revoked; retry with the same token.
    NotReady = 504 "NOT_READY" Node,
    /// The node accepts only clients with a token.
    TokenMissing = 600 "TOKEN_MISSING" Token,
    /// The token is malformed, or not signed by a key of the node.
    TokenInvalid = 601 "TOKEN_INVALID" Token,
    /// The token has expired.
    TokenExpired = 602 "TOKEN_EXPIRED" Token,
    /// The token or its key was revoked.
    TokenRevoked = 603 "TOKEN_REVOKED" Token,
}
