//! The numbers by which Centrifugo's SDKs decide whether to try again.

/// Codes of an [`Error`](super::Error). The SDKs repeat a connect or a subscribe only after
/// [`TOKEN_EXPIRED`](error::TOKEN_EXPIRED), or if the error is marked as temporary.
pub mod error {
    pub const INTERNAL: u32 = 100;
    pub const UNAUTHORIZED: u32 = 101;
    pub const UNKNOWN_CHANNEL: u32 = 102;
    pub const PERMISSION_DENIED: u32 = 103;
    pub const METHOD_NOT_FOUND: u32 = 104;
    pub const ALREADY_SUBSCRIBED: u32 = 105;
    pub const LIMIT_EXCEEDED: u32 = 106;
    pub const BAD_REQUEST: u32 = 107;
    pub const NOT_AVAILABLE: u32 = 108;
    /// The SDK asks its application for a new token.
    pub const TOKEN_EXPIRED: u32 = 109;
    pub const TOO_MANY_REQUESTS: u32 = 111;
    pub const UNRECOVERABLE_POSITION: u32 = 112;
}

/// Codes of an [`UnsubscribePush`](super::UnsubscribePush).
pub mod unsubscribe {
    pub const BY_SERVER: u32 = 2000;
    pub const INSUFFICIENT_STATE: u32 = 2500;
    pub const TOKEN_EXPIRED: u32 = 2501;

    /// Whether an SDK gives the subscription up. Otherwise it subscribes again from its last position.
    #[must_use]
    pub const fn is_final(code: u32) -> bool {
        code < INSUFFICIENT_STATE
    }
}

/// Status codes of the close frame of WebSocket.
pub mod close {
    pub const NORMAL: u16 = 1000;
    pub const MESSAGE_TOO_BIG: u16 = 1009;
    pub const SHUTDOWN: u16 = 3001;
    pub const TOKEN_EXPIRED: u16 = 3005;
    pub const SLOW: u16 = 3008;
    pub const INSUFFICIENT_STATE: u16 = 3010;
    pub const RECONNECT: u16 = 3011;
    pub const NO_PONG: u16 = 3012;
    pub const TOO_MANY_REQUESTS: u16 = 3013;
    pub const INVALID_TOKEN: u16 = 3500;
    pub const BAD_REQUEST: u16 = 3501;
    pub const PERMISSION_DENIED: u16 = 3507;

    /// Whether an SDK stays disconnected. Otherwise it connects again.
    #[must_use]
    pub const fn is_final(status: u16) -> bool {
        matches!(status, MESSAGE_TOO_BIG | 3500..=3999 | 4500..=4999)
    }
}
