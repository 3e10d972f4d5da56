//! The two records on the path of a message, with borrowed fields. The types that `prost` derives own their
//! fields, so they would allocate for each message and copy its body. Tests compare both forms.

use super::{GAP_TAG, VARINT_BYTES_MAX};
use crate::{GapReason, Headers, Offset};

/// The wire types of Protobuf, which are the lowest three bits of the key of a field.
const VARINT: u8 = 0;
const DELIMITED: u8 = 2;

/// The key of a field whose number is below 16.
const fn key(number: u8, wire_type: u8) -> u8 {
    number << 3 | wire_type
}

const COMMAND_ID: u8 = key(1, VARINT);
const COMMAND_PUBLISH: u8 = key(7, DELIMITED);
const PUBLISH_CHANNEL: u8 = key(1, DELIMITED);
const PUBLISH_DATA: u8 = key(2, DELIMITED);
const REPLY_PUSH: u8 = key(4, DELIMITED);
const PUSH_CHANNEL: u8 = key(2, DELIMITED);
const PUSH_PUBLICATION: u8 = key(4, DELIMITED);
const PUBLICATION_DATA: u8 = key(4, DELIMITED);
const PUBLICATION_INFO: u8 = key(5, DELIMITED);
const PUBLICATION_OFFSET: u8 = key(6, VARINT);
const PUBLICATION_TAG: u8 = key(7, DELIMITED);
const PUBLICATION_TIME: u8 = key(9, VARINT);

/// A [`Command`](super::Command) with a publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublishCommand<'a> {
    pub id: u32,
    pub channel: &'a str,
    pub data: &'a [u8],
}

impl<'a> PublishCommand<'a> {
    /// Recognises a publish as the SDKs write it: with these fields only, in the order of their numbers. Its
    /// work does not depend on the size of the body. Any other record has to be passed to
    /// [`decode`](super::decode).
    #[must_use]
    pub fn recognize(mut record: &'a [u8]) -> Option<Self> {
        let id = take_id(&mut record)?;
        let mut publish = take_delimited(COMMAND_PUBLISH, &mut record)?;
        let channel = str::from_utf8(take_delimited(PUBLISH_CHANNEL, &mut publish)?).ok()?;
        let data = if publish.is_empty() { &[] } else { take_delimited(PUBLISH_DATA, &mut publish)? };
        (record.is_empty() && publish.is_empty()).then_some(Self { id, channel, data })
    }

    /// Recognises the start of such a publish, of which the data need not have arrived, and is left empty.
    #[must_use]
    pub fn recognize_start(mut start: &'a [u8]) -> Option<Self> {
        let id = take_id(&mut start)?;
        start = start.strip_prefix(&[COMMAND_PUBLISH])?;
        take_varint(&mut start)?;
        let channel = str::from_utf8(take_delimited(PUBLISH_CHANNEL, &mut start)?).ok()?;
        Some(Self { id, channel, data: &[] })
    }
}

fn take_id(input: &mut &[u8]) -> Option<u32> {
    *input = input.strip_prefix(&[COMMAND_ID])?;
    take_varint(input)?.try_into().ok()
}

fn take_delimited<'a>(key: u8, input: &mut &'a [u8]) -> Option<&'a [u8]> {
    *input = input.strip_prefix(&[key])?;
    let length = usize::try_from(take_varint(input)?).ok()?;
    input.split_off(..length)
}

/// `None` if the number is incomplete, or has more than 64 bits.
pub(super) fn take_varint(input: &mut &[u8]) -> Option<u64> {
    let mut number = 0_u128;
    for index in 0..VARINT_BYTES_MAX {
        let byte = *input.split_off_first()?;
        number |= u128::from(byte & 0x7f) << (7 * index);
        if byte < 0x80 {
            return number.try_into().ok();
        }
    }
    None
}

/// A [`Reply`](super::Reply) that pushes a publication.
#[derive(Clone, Copy, Debug)]
pub struct PublicationPush<'a> {
    pub channel: &'a str,
    pub offset: Offset,
    pub time_ms: u64,
    /// Empty if the publisher had no token.
    pub sender: &'a str,
    pub headers: Headers<'a>,
    /// Why messages before this one are missing, see [`GAP_TAG`].
    pub gap: Option<GapReason>,
    pub data_bytes: usize,
}

impl PublicationPush<'_> {
    /// Appends the record with its length, but without its data. That comes last, so that the caller can
    /// append it in pieces.
    pub fn encode_head(&self, out: &mut Vec<u8>) {
        let publication_bytes = self.publication_bytes();
        let push_bytes = delimited_bytes(self.channel.len()) + delimited_bytes(publication_bytes);
        put_varint(delimited_bytes(push_bytes) as u64, out);
        put_field(REPLY_PUSH, push_bytes as u64, out);
        put_text(PUSH_CHANNEL, self.channel, out);
        put_field(PUSH_PUBLICATION, publication_bytes as u64, out);
        for (key, first, second) in self.pairs() {
            put_field(key, pair_bytes(first, second) as u64, out);
            put_text(self::key(1, DELIMITED), first, out);
            put_text(self::key(2, DELIMITED), second, out);
        }
        put_field(PUBLICATION_OFFSET, self.offset.0, out);
        put_field(PUBLICATION_TIME, self.time_ms, out);
        put_field(PUBLICATION_DATA, self.data_bytes as u64, out);
    }

    fn publication_bytes(&self) -> usize {
        let pairs = self.pairs().map(|(_, first, second)| delimited_bytes(pair_bytes(first, second)));
        let numbers = 1 + varint_bytes(self.offset.0) + 1 + varint_bytes(self.time_ms);
        pairs.sum::<usize>() + numbers + delimited_bytes(self.data_bytes)
    }

    /// The fields that consist of two texts, with their keys: the sender as user and client, and each tag.
    fn pairs(&self) -> impl Iterator<Item = (u8, &str, &str)> {
        let info = (!self.sender.is_empty()).then_some((PUBLICATION_INFO, self.sender, self.sender));
        let headers = self.headers.iter().map(|(name, value)| (PUBLICATION_TAG, name, value));
        let gap = self.gap.map(|reason| (PUBLICATION_TAG, GAP_TAG, reason.label()));
        info.into_iter().chain(headers).chain(gap)
    }
}

const fn varint_bytes(number: u64) -> usize {
    (number | 1).ilog2() as usize / 7 + 1
}

/// The size of a field with this many bytes of content, including its key and its length.
const fn delimited_bytes(content: usize) -> usize {
    1 + varint_bytes(content as u64) + content
}

const fn pair_bytes(first: &str, second: &str) -> usize {
    delimited_bytes(first.len()) + delimited_bytes(second.len())
}

fn put_varint(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Appends a key, and the value or the length that follows it.
fn put_field(key: u8, number: u64, out: &mut Vec<u8>) {
    out.push(key);
    put_varint(number, out);
}

fn put_text(key: u8, text: &str, out: &mut Vec<u8>) {
    put_field(key, text.len() as u64, out);
    out.extend_from_slice(text.as_bytes());
}
