//! Payload primitives: unsigned LEB128 varints, and strings with a length prefix.
//!
//! The same code writes a payload twice: into a [`Count`], which measures it, then into a [`Writer`], which
//! fills exactly that many bytes. So the header with the length can be written first, and nothing is moved.

use crate::rejection::{Fault, InvalidPayload};

/// The payload could not be read. [`Reader::rejection`] tells why, so that the results of all methods stay
/// small.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Unreadable;

/// Longest varint: 64 bits in groups of seven.
pub(crate) const VARINT_BYTES_MAX: usize = 10;

/// Reads a payload front to back. Its methods take the name of the field, as in docs/reference/protocol.md.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reader<'a> {
    rest: &'a [u8],
    payload_bytes: usize,
    /// The first invalid field, its offset and what is wrong.
    invalid: Option<(&'static str, usize, Fault)>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(payload: &'a [u8]) -> Self {
        Self { rest: payload, payload_bytes: payload.len(), invalid: None }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    pub(crate) fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Offset of the next field.
    pub(crate) fn offset(&self) -> usize {
        self.payload_bytes - self.rest.len()
    }

    /// Whether the last field was incomplete, so that it may be valid with more bytes.
    pub(crate) fn is_incomplete(&self) -> bool {
        matches!(self.invalid, Some((_, _, Fault::Incomplete)))
    }

    /// Why the payload of this frame type is rejected: the field that could not be read, or else the bytes
    /// after the last one.
    #[cold]
    pub(crate) fn rejection(&self, frame: &'static str) -> InvalidPayload {
        let surplus = ("end", self.offset(), Fault::Surplus(self.rest.len()));
        let (field, at, fault) = self.invalid.unwrap_or(surplus);
        InvalidPayload { frame, field, at, fault }
    }

    /// Rejects the field at offset `at`.
    #[cold]
    pub(crate) fn reject(&mut self, field: &'static str, at: usize, fault: Fault) -> Unreadable {
        self.invalid = Some((field, at, fault));
        Unreadable
    }

    /// Rejects the varint `value`, which was read last.
    #[cold]
    pub(crate) fn reject_value(&mut self, field: &'static str, value: u64, fault: Fault) -> Unreadable {
        self.reject(field, self.offset() - varint_bytes(value), fault)
    }

    /// Reads a varint. Only the shortest encoding is accepted, so that equal frames have equal bytes.
    #[inline]
    pub(crate) fn varint(&mut self, field: &'static str) -> Result<u64, Unreadable> {
        match self.rest.split_first() {
            Some((&first, rest)) if first < 0x80 => {
                self.rest = rest;
                Ok(u64::from(first))
            }
            Some(_) | None => self.longer_varint(field),
        }
    }

    fn longer_varint(&mut self, field: &'static str) -> Result<u64, Unreadable> {
        // Most lengths have two bytes.
        if let &[low @ 0x80..=0xff, high @ 1..0x80, ref rest @ ..] = self.rest {
            self.rest = rest;
            return Ok(u64::from(high) << 7 | u64::from(low & 0x7f));
        }
        let mut value = 0;
        for (at, &byte) in self.rest.iter().take(VARINT_BYTES_MAX).enumerate() {
            if at + 1 == VARINT_BYTES_MAX && byte > 1 {
                // More than 64 bits.
                return Err(self.reject(field, self.offset(), Fault::Varint));
            }
            value |= u64::from(byte & 0x7f) << (7 * at);
            if byte & 0x80 == 0 {
                if byte == 0 {
                    return Err(self.reject(field, self.offset(), Fault::Varint));
                }
                self.rest = &self.rest[at + 1..];
                return Ok(value);
            }
        }
        Err(self.reject(field, self.offset(), Fault::Incomplete))
    }

    /// Reads a varint that is at most `max`.
    #[inline]
    pub(crate) fn varint_up_to(&mut self, field: &'static str, max: u64) -> Result<u64, Unreadable> {
        let value = self.varint(field)?;
        if value <= max {
            Ok(value)
        } else {
            Err(self.reject_value(field, value, Fault::Above { value, max }))
        }
    }

    #[inline]
    pub(crate) fn varint_u32(&mut self, field: &'static str) -> Result<u32, Unreadable> {
        self.varint_up_to(field, u32::MAX.into()).map(|value| value as u32)
    }

    pub(crate) fn varint_u16(&mut self, field: &'static str) -> Result<u16, Unreadable> {
        self.varint_up_to(field, u16::MAX.into()).map(|value| value as u16)
    }

    /// Reads the length of a string, or the number of items in a list.
    #[inline]
    pub(crate) fn length(&mut self, field: &'static str, max: usize) -> Result<usize, Unreadable> {
        self.varint_up_to(field, max as u64).map(|value| value as usize)
    }

    /// Reads flags. Unknown ones are rejected: they could announce fields that this version would take for
    /// others.
    #[inline(always)]
    pub(crate) fn flags(&mut self, allowed: u64) -> Result<u64, Unreadable> {
        let flags = self.varint("flags")?;
        if flags & !allowed == 0 {
            Ok(flags)
        } else {
            Err(self.reject_value("flags", flags, Fault::Unknown(flags & !allowed)))
        }
    }

    /// Reads a varint that stands for one of several values; `value_of` returns `None` for others.
    pub(crate) fn choice<T>(
        &mut self,
        field: &'static str,
        value_of: impl FnOnce(u64) -> Option<T>,
    ) -> Result<T, Unreadable> {
        let number = self.varint(field)?;
        value_of(number).ok_or_else(|| self.reject_value(field, number, Fault::Unknown(number)))
    }

    pub(crate) fn array<const N: usize>(&mut self, field: &'static str) -> Result<[u8; N], Unreadable> {
        match self.rest.split_first_chunk() {
            Some((taken, rest)) => {
                self.rest = rest;
                Ok(*taken)
            }
            None => Err(self.reject(field, self.offset(), Fault::Incomplete)),
        }
    }

    #[inline(always)]
    pub(crate) fn str(&mut self, field: &'static str, len_max: usize) -> Result<&'a str, Unreadable> {
        let at = self.offset();
        let bytes = self.bytes(field, len_max)?;
        std::str::from_utf8(bytes).map_err(|_| self.reject(field, at, Fault::Utf8))
    }

    /// Reads bytes with a length prefix.
    #[inline(always)]
    pub(crate) fn bytes(&mut self, field: &'static str, len_max: usize) -> Result<&'a [u8], Unreadable> {
        let at = self.offset();
        let len = self.length(field, len_max)?;
        let Some((taken, rest)) = self.rest.split_at_checked(len) else {
            return Err(self.reject(field, at, Fault::Incomplete));
        };
        self.rest = rest;
        Ok(taken)
    }

    /// Takes the rest of the payload as its last field.
    #[inline]
    pub(crate) fn tail(&mut self, field: &'static str, len_max: usize) -> Result<&'a [u8], Unreadable> {
        let tail = self.rest;
        if tail.len() > len_max {
            let value = tail.len() as u64;
            let max = len_max as u64;
            return Err(self.reject(field, self.offset(), Fault::Above { value, max }));
        }
        self.rest = &[];
        Ok(tail)
    }
}

/// Destination of an encoding: [`Count`] or [`Writer`].
pub(crate) trait Sink {
    fn byte(&mut self, byte: u8);
    fn raw(&mut self, bytes: &[u8]);
    fn varint(&mut self, value: u64);

    /// # Panics
    /// If `text` is longer than `len_max`; callers check their input before they build a frame.
    fn str(&mut self, text: &str, len_max: usize) {
        assert!(text.len() <= len_max, "string of {} bytes exceeds the limit of {len_max}", text.len());
        self.varint(text.len() as u64);
        self.raw(text.as_bytes());
    }
}

/// Number of bytes written.
#[derive(Debug, Default)]
pub(crate) struct Count {
    pub(crate) bytes: usize,
}

impl Sink for Count {
    #[inline]
    fn byte(&mut self, _: u8) {
        self.bytes += 1;
    }

    #[inline]
    fn raw(&mut self, bytes: &[u8]) {
        self.bytes += bytes.len();
    }

    #[inline]
    fn varint(&mut self, value: u64) {
        self.bytes += varint_bytes(value);
    }
}

/// Fills a slice that was sized with [`Count`].
#[derive(Debug)]
pub(crate) struct Writer<'a> {
    rest: &'a mut [u8],
}

impl<'a> Writer<'a> {
    pub(crate) fn new(out: &'a mut [u8]) -> Self {
        Self { rest: out }
    }

    /// # Panics
    /// If fewer bytes were written than counted.
    pub(crate) fn finish(self) {
        assert!(self.rest.is_empty(), "{} counted bytes were not written", self.rest.len());
    }
}

impl Sink for Writer<'_> {
    #[inline]
    fn byte(&mut self, byte: u8) {
        let (first, rest) = std::mem::take(&mut self.rest).split_first_mut().expect("sized by Count");
        *first = byte;
        self.rest = rest;
    }

    #[inline]
    fn raw(&mut self, bytes: &[u8]) {
        let (taken, rest) = std::mem::take(&mut self.rest).split_at_mut(bytes.len());
        taken.copy_from_slice(bytes);
        self.rest = rest;
    }

    #[inline]
    fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.byte((value as u8) | 0x80);
            value >>= 7;
        }
        self.byte(value as u8);
    }
}

/// Length of the shortest encoding: one byte per started group of seven bits.
#[inline]
pub(crate) const fn varint_bytes(value: u64) -> usize {
    let bits = 64 - (value | 1).leading_zeros() as usize;
    // Equals `bits.div_ceil(7)` for up to 64 bits, without a division.
    (bits * 9 + 64) / 64
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn written(value: u64) -> Vec<u8> {
        let mut out = vec![0; varint_bytes(value)];
        let mut writer = Writer::new(&mut out);
        writer.varint(value);
        writer.finish();
        out
    }

    #[test]
    fn varints_at_length_boundaries_round_trip() {
        for bits in 0..64 {
            for value in [(1u64 << bits) - 1, 1 << bits, u64::MAX] {
                let out = written(value);
                assert!(out.len() <= VARINT_BYTES_MAX);
                assert_eq!(Reader::new(&out).varint("x"), Ok(value));
                for len in 0..out.len() {
                    let mut reader = Reader::new(&out[..len]);
                    assert_eq!((reader.varint("x"), reader.is_incomplete()), (Err(Unreadable), true));
                }
            }
        }
        for bad in [
            &[0x80, 0][..],
            &[0xff; 10],
            &[0x80; 11],
            &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 2],
        ] {
            let mut reader = Reader::new(bad);
            assert_eq!((reader.varint("x"), reader.is_incomplete()), (Err(Unreadable), false), "{bad:?}");
        }
    }

    proptest! {
        #[test]
        fn varints_round_trip(value: u64) {
            let out = written(value);
            let mut count = Count::default();
            count.varint(value);
            prop_assert_eq!(out.len(), count.bytes);
            prop_assert_eq!(Reader::new(&out).varint("x"), Ok(value));
        }

        #[test]
        fn only_the_shortest_varint_is_accepted(bytes in proptest::collection::vec(any::<u8>(), 0..12)) {
            let mut reader = Reader::new(&bytes);
            if let Ok(value) = reader.varint("x") {
                let used = bytes.len() - reader.rest.len();
                prop_assert_eq!(&written(value)[..], &bytes[..used]);
            }
        }
    }
}
