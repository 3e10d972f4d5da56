//! Codec of the Multibeam protocol: bytes ⇄ frames.
//!
//! Owns the header, the payload of each frame type, limits, close codes, error codes and the ids on the wire.
//! Node, client, simulator and fuzzer all use it; [`link`] has the frames between nodes, and [`mqtt`] the
//! packets of MQTT. It does no I/O and reads no clock. Decoding never allocates: a decoded frame borrows from
//! the input. Encoding only allocates when the caller's vector has to grow. The module `centrifuge` has
//! the records of Centrifugo's SDKs, most of which own their fields.
//!
//! ```text
//!  0        2     3     4          8          12       14       16
//!  ┌────────┬─────┬─────┬──────────┬──────────┬────────┬────────┬─────────────
//!  │ magic  │ ver │type │   seq    │ ack_seq  │ window │  len   │ payload …
//!  └────────┴─────┴─────┴──────────┴──────────┴────────┴────────┴─────────────
//! ```
//!
//! `docs/reference/protocol.md` describes the protocol for authors of clients.

#![forbid(unsafe_code)]

#[cfg(feature = "centrifuge")]
pub mod centrifuge;
mod close;
mod codec;
mod compact;
mod decoder;
mod encoder;
mod error_code;
pub mod flow;
mod frame;
mod header;
mod ids;
pub mod limits;
pub mod link;
mod list;
pub mod mqtt;
pub mod page;
mod proxy_header;
mod rejection;
mod saved_cursor;
mod topic;

pub use close::{CloseClass, CloseCode};
pub use compact::COMPACT_HEADER_BYTES_MAX;
pub use decoder::{Decoder, Inbound, Step};
pub use encoder::Encoder;
pub use error_code::{ErrorCode, Outcome};
pub use frame::{
    Addresses, Authorized, Bye, Cursor, Cursors, Delivery, Direction, Frame, Gap, GapReason, GoAway,
    GoAwayReason, Headers, HeadersError, Hello, KeyResult, Keys, Metadata, Part, Parts, Payload, Progress,
    Publish, Receipt, Receipts, Refusal, Reject, Replay, Results, Start, Subscribe, Subscribed,
    SubscriptionAuthorized, SubscriptionToken, SystemStart, Topics, Unsubscribed, Welcome,
};
pub use header::{FrameType, HEADER_BYTES, Header, MAGIC, VERSION};
pub use ids::{
    ChannelId, Features, Generation, Offset, Position, ProducerId, Seq, SubscriptionId, WindowUnit,
};
pub use proxy_header::{PROXY_HEADER_BYTES_MAX, proxy_header};
pub use rejection::{Fault, Incompatible, InvalidPayload, Malformed, Misbehaved, Rejection};
pub use saved_cursor::{CursorError, PartitionId, SavedCursor, ShortCursor};
pub use topic::{
    FilterError, PRESENCE_PREFIX, PRESENCE_SUMMARY_SUFFIX, TemplateError, TopicError, TopicFilter, TopicName,
    fill_template, segment_chars, topic_segment,
};
