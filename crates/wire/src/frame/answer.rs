//! Results of requests: ERROR, RESULTS and RECEIPTS.

use super::{position, put_position};
use crate::codec::{Reader, Sink, Unreadable};
use crate::error_code::{ErrorCode, Outcome};
use crate::ids::{Position, Seq};
use crate::limits::{DETAIL_BYTES_MAX, KEYS_MAX, RECEIPT_RANGES_MAX};
use crate::list::{Item, List};
use crate::rejection::Fault;

const RESULT_STORED: u64 = 0;
const RESULT_REFUSED: u64 = 1;
const RESULT_UNKNOWN: u64 = 2;

/// ERROR: a request was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refusal<'a> {
    /// Sequence number of the refused frame.
    pub ref_seq: Seq,
    /// Number of an [`ErrorCode`]; may be unknown if the node is newer.
    pub code: u16,
    pub outcome: Outcome,
    /// Text for logs and users.
    pub detail: &'a str,
}

impl Refusal<'static> {
    /// A refusal with the description of `code` as detail.
    #[must_use]
    pub const fn new(ref_seq: Seq, code: ErrorCode, outcome: Outcome) -> Self {
        Self { ref_seq, code: code as u16, outcome, detail: code.sentence() }
    }
}

impl<'a> Refusal<'a> {
    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        sink.varint(u64::from(self.ref_seq.0));
        sink.varint(u64::from(self.code));
        sink.varint(match self.outcome {
            Outcome::NotStored => 0,
            Outcome::Unknown => 1,
        });
        sink.str(self.detail, DETAIL_BYTES_MAX);
    }

    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        Ok(Self {
            ref_seq: Seq(reader.varint_u32("seq")?),
            code: reader.varint_u16("code")?,
            outcome: reader.choice("outcome", |number| match number {
                0 => Some(Outcome::NotStored),
                1 => Some(Outcome::Unknown),
                _ => None,
            })?,
            detail: reader.str("detail", DETAIL_BYTES_MAX)?,
        })
    }
}

/// Where consecutive publishes were stored: frames `seq`, `seq + 1`, … of this session, at `position` and the
/// offsets after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// Sequence number of the first publish.
    pub seq: Seq,
    /// Number of publishes, at least 1.
    pub count: u32,
    /// Number of the partition, as in SUBSCRIBED.
    pub partition: u32,
    /// Position of the first message.
    pub position: Position,
    /// Number of in-sync replicas that hold the messages, including the leader.
    pub replicas: u32,
}

impl Item<'_> for Receipt {
    fn put<S: Sink>(&self, sink: &mut S) {
        assert!(self.count > 0, "receipt with count 0");
        sink.varint(u64::from(self.seq.0));
        sink.varint(u64::from(self.count));
        sink.varint(u64::from(self.partition));
        put_position(sink, self.position);
        sink.varint(u64::from(self.replicas));
    }

    fn read(reader: &mut Reader<'_>, _: &'static str) -> Result<Self, Unreadable> {
        let seq = Seq(reader.varint_u32("seq")?);
        let count = reader.varint_u32("count")?;
        if count == 0 {
            return Err(reader.reject_value("count", 0, Fault::Rule("must be at least 1")));
        }
        Ok(Self {
            seq,
            count,
            partition: reader.varint_u32("partition")?,
            position: position(reader, "position")?,
            replicas: reader.varint_u32("replicas")?,
        })
    }
}

/// RECEIPTS: where publishes to one topic were stored; 1 to [`RECEIPT_RANGES_MAX`] receipts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receipts<'a> {
    list: List<'a, Receipt>,
}

impl<'a> Receipts<'a> {
    #[must_use]
    pub const fn new(receipts: &'a [Receipt]) -> Self {
        Self { list: List::Listed(receipts) }
    }

    pub fn iter(&self) -> impl Iterator<Item = Receipt> + Clone + 'a {
        self.list.iter()
    }

    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        self.list.put_some(sink, RECEIPT_RANGES_MAX);
    }

    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        List::read_some(reader, "receipts", RECEIPT_RANGES_MAX).map(|list| Self { list })
    }
}

/// The result of a publish for one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyResult {
    Stored {
        /// Number of the partition, as in SUBSCRIBED.
        partition: u32,
        position: Position,
        /// Number of in-sync replicas that hold the message, including the leader.
        replicas: u32,
    },
    Refused {
        /// Number of an [`ErrorCode`]; may be unknown if the node is newer.
        code: u16,
        outcome: Outcome,
    },
}

impl Item<'_> for KeyResult {
    fn put<S: Sink>(&self, sink: &mut S) {
        match *self {
            Self::Stored { partition, position, replicas } => {
                sink.varint(RESULT_STORED);
                sink.varint(u64::from(partition));
                put_position(sink, position);
                sink.varint(u64::from(replicas));
            }
            Self::Refused { code, outcome } => {
                sink.varint(match outcome {
                    Outcome::NotStored => RESULT_REFUSED,
                    Outcome::Unknown => RESULT_UNKNOWN,
                });
                sink.varint(u64::from(code));
            }
        }
    }

    fn read(reader: &mut Reader<'_>, _: &'static str) -> Result<Self, Unreadable> {
        let refused = reader.choice("outcome", |number| match number {
            RESULT_STORED => Some(None),
            RESULT_REFUSED => Some(Some(Outcome::NotStored)),
            RESULT_UNKNOWN => Some(Some(Outcome::Unknown)),
            _ => None,
        })?;
        Ok(match refused {
            Some(outcome) => Self::Refused { code: reader.varint_u16("code")?, outcome },
            None => Self::Stored {
                partition: reader.varint_u32("partition")?,
                position: position(reader, "position")?,
                replicas: reader.varint_u32("replicas")?,
            },
        })
    }
}

/// RESULTS: the result for each message of a publish with keys, in the order of the keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Results<'a> {
    /// Sequence number of the publish.
    pub ref_seq: Seq,
    results: List<'a, KeyResult>,
}

impl<'a> Results<'a> {
    /// `results` has 1 to [`KEYS_MAX`] entries, one for each key.
    #[must_use]
    pub const fn new(ref_seq: Seq, results: &'a [KeyResult]) -> Self {
        Self { ref_seq, results: List::Listed(results) }
    }

    pub fn iter(&self) -> impl Iterator<Item = KeyResult> + Clone + 'a {
        self.results.iter()
    }

    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        sink.varint(u64::from(self.ref_seq.0));
        self.results.put_some(sink, KEYS_MAX);
    }

    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        let ref_seq = Seq(reader.varint_u32("seq")?);
        Ok(Self { ref_seq, results: List::read_some(reader, "results", KEYS_MAX)? })
    }
}
