//! AUTHORIZED: the answer of a node to a token in HELLO or TOKEN.

use crate::codec::{Reader, Sink, Unreadable};
use crate::limits::TOKEN_TOPICS_MAX;
use crate::list::List;

/// AUTHORIZED: the node has accepted the client's latest token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Authorized<'a> {
    /// Milliseconds until the token expires, so that a client needs no clock that agrees with that of the node.
    pub valid_ms: u32,
    pub topics: Topics<'a>,
}

impl<'a> Authorized<'a> {
    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        sink.varint(u64::from(self.valid_ms));
        self.topics.0.put(sink, TOKEN_TOPICS_MAX);
    }

    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        Ok(Self {
            valid_ms: reader.varint_u32("valid for")?,
            topics: Topics(List::read(reader, "topics", TOKEN_TOPICS_MAX)?),
        })
    }
}

/// Topics and filters that a token subscribes its client to, at most [`TOKEN_TOPICS_MAX`]. Not validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Topics<'a>(List<'a, &'a str>);

impl<'a> Topics<'a> {
    #[must_use]
    pub const fn new(topics: &'a [&'a str]) -> Self {
        Self(List::Listed(topics))
    }

    pub fn iter(&self) -> impl Iterator<Item = &'a str> + Clone {
        self.0.iter()
    }
}
