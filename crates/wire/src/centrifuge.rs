//! Codec of the Protobuf protocol that Centrifugo's client SDKs speak. `docs/reference/centrifuge.md` says
//! what a node does with it.
//!
//! ```text
//!  binary WebSocket message:  │ length (varint) │ record │ length │ record │ …
//! ```
//!
//! A client sends records of the type [`Command`], and a node those of the type [`Reply`]. [`encode`],
//! [`next_record`] and [`decode`] work in both directions. The two records on the path of a message also have
//! forms that borrow their fields, so that a node neither copies a body nor allocates: [`PublishCommand`] and
//! [`PublicationPush`].

mod borrowed;
mod codes;
mod command;
mod reply;
#[cfg(test)]
mod tests;

pub use borrowed::{PublicationPush, PublishCommand};
pub use codes::{close, error, unsubscribe};
pub use command::{
    ChannelRequest, Command, ConnectRequest, HistoryRequest, PublishRequest, RefreshRequest, Request,
    StreamPosition, SubRefreshRequest, SubscribeRequest,
};
pub use prost::Message;
pub use reply::{
    ClientInfo, ConnectResult, Empty, Error, Event, HistoryResult, PresenceChange, PresenceResult,
    PresenceStatsResult, Publication, Push, RefreshResult, Reply, Response, SubRefreshResult, SubscribePush,
    SubscribeResult, UnsubscribePush,
};

use crate::limits::{MESSAGE_BYTES_MAX, TOKEN_BYTES_MAX, TOKEN_TOPIC_BYTES_MAX, TOKEN_TOPICS_MAX};
use crate::{Generation, Offset, Position, Step};

/// The longest command other than a publish, in bytes. It bounds what decoding a command can allocate.
pub const COMMAND_BYTES_MAX: usize = 24 << 10;

/// The longest record in either direction, in bytes: the largest message, or a page of history that ends with
/// it.
pub const RECORD_BYTES_MAX: usize = MESSAGE_BYTES_MAX + (1 << 20);

// A connect fits, with the longest token and a position for each of its topics.
const _: () = assert!(TOKEN_BYTES_MAX + TOKEN_TOPICS_MAX * (TOKEN_TOPIC_BYTES_MAX + 64) < COMMAND_BYTES_MAX);

/// The empty record with its length. A node sends it as a ping, and a client as a pong.
pub const PING: [u8; 1] = [0];

/// The tag of a publication that follows missing messages. Its value is the label of a [`crate::GapReason`].
pub const GAP_TAG: &str = "$gap";

/// The longest varint.
const VARINT_BYTES_MAX: usize = 10;

/// Why bytes are not a valid record.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    #[error("a record has {length} bytes, and the limit is {bytes_max}")]
    TooLong { length: u64, bytes_max: usize },
    #[error("the length of a record is not a valid varint")]
    InvalidLength,
    #[error("{0}")]
    Malformed(#[from] prost::DecodeError),
}

/// Appends a record with its length.
pub fn encode(record: &impl Message, out: &mut Vec<u8>) {
    out.reserve(record.encoded_len() + VARINT_BYTES_MAX);
    record.encode_length_delimited(out).expect("a vector grows as needed");
}

/// Reads the length at the start of `input`, and says how many bytes that length takes itself.
///
/// # Errors
/// The length is invalid, or exceeds `bytes_max`.
pub fn record_length(input: &[u8], bytes_max: usize) -> Result<Step<usize>, RecordError> {
    let mut rest = input;
    match borrowed::take_varint(&mut rest) {
        Some(length) if length > bytes_max as u64 => Err(RecordError::TooLong { length, bytes_max }),
        Some(length) => Ok(Step::Frame(length as usize, input.len() - rest.len())),
        None if input.len() < VARINT_BYTES_MAX => Ok(Step::Partial(input.len() + 1)),
        None => Err(RecordError::InvalidLength),
    }
}

/// Finds the record at the start of `input`. The number in the result includes the bytes of its length.
///
/// # Errors
/// As [`record_length`], which is checked before the record has arrived.
pub fn next_record(input: &[u8], bytes_max: usize) -> Result<Step<&[u8]>, RecordError> {
    Ok(match record_length(input, bytes_max)? {
        Step::Partial(needed) => Step::Partial(needed),
        Step::Frame(length, start) => match input.get(start..start + length) {
            Some(record) => Step::Frame(record, start + length),
            None => Step::Partial(start + length),
        },
    })
}

/// Decodes a record without its length. Unknown fields are skipped.
///
/// # Errors
/// [`RecordError::Malformed`].
pub fn decode<M: Message + Default>(record: &[u8]) -> Result<M, RecordError> {
    Ok(M::decode(record)?)
}

/// The epoch that stands for a generation. It is never empty, because the SDKs would take that for no epoch.
#[must_use]
pub fn epoch_of(generation: Generation) -> String {
    generation.0.to_string()
}

/// The position that a client names. `None` if no node has made this epoch.
#[must_use]
pub fn position_of(epoch: &str, offset: u64) -> Option<Position> {
    // `parse` would also accept a sign.
    let digits = Some(epoch).filter(|epoch| epoch.bytes().all(|byte| byte.is_ascii_digit()))?;
    Some(Position { generation: Generation(digits.parse().ok()?), offset: Offset(offset) })
}
