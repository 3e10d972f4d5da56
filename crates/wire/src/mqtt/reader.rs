//! Reads the data types of MQTT (section 1.5).

use super::Violation;

const TOO_SHORT: Violation = Violation::malformed("a field is longer than the rest of its packet");

/// Whether a character may be in a string. The standard forbids U+0000, and lets a receiver refuse other
/// control characters and non-characters.
pub(super) const fn is_allowed(char: char) -> bool {
    let is_non_character = matches!(char, '\u{fdd0}'..='\u{fdef}') || char as u32 & 0xfffe == 0xfffe;
    !is_non_character && !matches!(char, '\0'..='\u{1f}' | '\u{7f}'..='\u{9f}')
}

/// The bytes that are not read yet.
#[derive(Clone, Debug)]
pub(super) struct Reader<'a> {
    pub(super) rest: &'a [u8],
}

impl<'a> Reader<'a> {
    pub(super) const fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    pub(super) fn take(&mut self, count: usize) -> Result<&'a [u8], Violation> {
        self.rest.split_off(..count).ok_or(TOO_SHORT)
    }

    pub(super) fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.rest)
    }

    pub(super) fn byte(&mut self) -> Result<u8, Violation> {
        self.rest.split_off_first().copied().ok_or(TOO_SHORT)
    }

    pub(super) fn u16(&mut self) -> Result<u16, Violation> {
        Ok(u16::from_be_bytes([self.byte()?, self.byte()?]))
    }

    pub(super) fn u32(&mut self) -> Result<u32, Violation> {
        Ok(u32::from(self.u16()?) << 16 | u32::from(self.u16()?))
    }

    /// A Variable Byte Integer, or `None` if the input ends within it.
    pub(super) fn partial_varint(&mut self) -> Result<Option<u32>, Violation> {
        let mut value = 0;
        for shift in [0, 7, 14, 21] {
            let Ok(byte) = self.byte() else { return Ok(None) };
            value |= u32::from(byte & 0x7f) << shift;
            if byte == 0 && shift > 0 {
                return Err(Violation::malformed("a variable byte integer has more bytes than it needs"));
            } else if byte < 0x80 {
                return Ok(Some(value));
            }
        }
        Err(Violation::malformed("a variable byte integer has more than four bytes"))
    }

    pub(super) fn varint(&mut self) -> Result<u32, Violation> {
        self.partial_varint()?.ok_or(TOO_SHORT)
    }

    /// Binary Data.
    pub(super) fn bytes(&mut self) -> Result<&'a [u8], Violation> {
        let length = self.u16()?;
        self.take(length.into())
    }

    /// A UTF-8 Encoded String.
    pub(super) fn text(&mut self) -> Result<&'a str, Violation> {
        let text = str::from_utf8(self.bytes()?).ok().filter(|text| text.chars().all(is_allowed));
        text.ok_or(Violation::malformed("a string is not valid UTF-8, or has a control character"))
    }

    /// A string that [`Reader::text`] has accepted before.
    pub(super) fn checked_text(&mut self) -> Option<&'a str> {
        str::from_utf8(self.bytes().ok()?).ok()
    }

    pub(super) fn packet_id(&mut self) -> Result<u16, Violation> {
        Some(self.u16()?).filter(|id| *id != 0).ok_or(Violation::protocol("a packet id is 0"))
    }
}
