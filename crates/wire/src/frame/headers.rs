//! Headers of a message: a small map of strings that travels with its body.

use crate::codec::{Reader, Sink, Unreadable};
use crate::limits::{HEADER_NAME_BYTES_MAX, HEADERS_BYTES_MAX, HEADERS_MAX};
use crate::rejection::Fault;
use std::fmt;

/// The encoded headers of a message: for each one its name and then its value, both with a length prefix.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Headers<'a> {
    encoded: &'a [u8],
}

/// Why a client may not publish these headers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeadersError {
    #[error("the headers take {0} bytes; the limit is {HEADERS_BYTES_MAX}")]
    TooLong(usize),
    #[error("a message may have at most {HEADERS_MAX} headers")]
    TooMany,
    #[error("a header name must have 1 to {HEADER_NAME_BYTES_MAX} printable ASCII characters, and no spaces")]
    NameInvalid,
    #[error("header names that begin with $ are reserved for the server")]
    NameReserved,
    #[error("two headers have the same name")]
    NameRepeated,
}

impl<'a> Headers<'a> {
    pub const NONE: Headers<'static> = Headers { encoded: &[] };

    /// Appends headers to `buffer`, which must be empty or contain encoded headers, and returns all that it
    /// has then. Use [`Headers::check`] before sending them.
    pub fn encode<'p>(pairs: impl IntoIterator<Item = (&'p str, &'p str)>, buffer: &'a mut Vec<u8>) -> Self {
        for text in pairs.into_iter().flat_map(<[&str; 2]>::from) {
            let mut length = text.len();
            while length >= 0x80 {
                buffer.push(length as u8 | 0x80);
                length >>= 7;
            }
            buffer.push(length as u8);
            buffer.extend_from_slice(text.as_bytes());
        }
        Self { encoded: buffer }
    }

    /// Headers from the result of [`Headers::as_bytes`].
    #[must_use]
    pub const fn from_encoded(bytes: &'a [u8]) -> Self {
        Self { encoded: bytes }
    }

    #[must_use]
    pub const fn as_bytes(&self) -> &'a [u8] {
        self.encoded
    }

    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.encoded.is_empty()
    }

    /// Names and values, in the order in which they were published.
    pub fn iter(&self) -> impl Iterator<Item = (&'a str, &'a str)> + Clone + use<'a> {
        let mut reader = Reader::new(self.encoded);
        std::iter::from_fn(move || {
            let mut text = || reader.str("headers", usize::MAX).ok();
            text().zip(text())
        })
    }

    /// Checks the rules for the headers of a publish.
    ///
    /// # Errors
    /// The first rule that is broken.
    pub fn check(&self) -> Result<(), HeadersError> {
        if self.encoded.len() > HEADERS_BYTES_MAX {
            return Err(HeadersError::TooLong(self.encoded.len()));
        }
        let mut names = [""; HEADERS_MAX];
        for (at, (name, _)) in self.iter().enumerate() {
            let is_printable = name.bytes().all(|byte| byte.is_ascii_graphic());
            if at == HEADERS_MAX {
                return Err(HeadersError::TooMany);
            } else if !is_printable || !(1..=HEADER_NAME_BYTES_MAX).contains(&name.len()) {
                return Err(HeadersError::NameInvalid);
            } else if name.starts_with('$') {
                return Err(HeadersError::NameReserved);
            } else if names[..at].contains(&name) {
                return Err(HeadersError::NameRepeated);
            }
            names[at] = name;
        }
        Ok(())
    }

    /// Writes nothing if there are no headers.
    #[inline]
    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        if !self.is_empty() {
            assert!(self.encoded.len() <= HEADERS_BYTES_MAX, "headers of {} bytes", self.encoded.len());
            sink.varint(self.encoded.len() as u64);
            sink.raw(self.encoded);
        }
    }

    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        let at = reader.offset();
        let bytes = reader.bytes("headers", HEADERS_BYTES_MAX)?;
        let mut pairs = Reader::new(bytes);
        while pairs.str("headers", bytes.len()).and_then(|_| pairs.str("headers", bytes.len())).is_ok() {
            if pairs.is_empty() {
                return Ok(Self { encoded: bytes });
            }
        }
        Err(reader.reject("headers", at, Fault::Rule("must be one or more pairs of strings")))
    }
}

impl fmt::Debug for Headers<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}
