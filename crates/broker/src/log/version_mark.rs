//! [`VersionMark`]: makes a message obsolete if its topic already has a later one with a matching mark.
//!
//! A message that is published late can arrive after the message that should have followed it. To prevent
//! that, both carry a mark in a header, with the same key and with the time of the state that they describe.
//! The leader of the partition refuses a message with [`SUPERSEDABLE_HEADER`] if the same sender has already
//! published one with [`SUPERSEDING_HEADER`] and a later time to that topic, see `partition/conditions.rs`.
//!
//! The names of the two headers come from their first user. They are stored in messages and sent between
//! nodes, so they cannot change.

use multibeam_wire::Headers;
use multibeam_wire::limits::HEADERS_BYTES_MAX;
use smol_str::format_smolstr;

/// The header of a message that makes supersedable messages with an earlier mark obsolete.
pub const SUPERSEDING_HEADER: &str = "$birth";

/// The header of a message that is only stored if no other message supersedes it.
pub const SUPERSEDABLE_HEADER: &str = "$delayed-will";

/// A mark supersedes others only until it is this old. Keys need not be unique, so an older mark is taken to
/// come from an unrelated publisher with the same key.
const SUPERSEDES_FOR_MS: u64 = 600_000;

/// The value of both headers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VersionMark {
    /// Only marks with the same key are compared, so that independent publishers can share a topic.
    pub key: u32,
    /// Orders the marks with one key. It is a time in milliseconds since 1970.
    pub time_ms: u64,
}

impl VersionMark {
    /// The mark in the header with this name, unless that header is missing or malformed.
    pub fn find(name: &str, headers: Headers<'_>) -> Option<Self> {
        let (_, value) = headers.iter().find(|(other, _)| *other == name)?;
        let (key, time_ms) = value.split_once('-')?;
        let parse_hex = |text| u64::from_str_radix(text, 16).ok();
        Some(Self { key: parse_hex(key)? as u32, time_ms: parse_hex(time_ms)? })
    }

    /// Appends the mark as a header with this name to encoded headers. If they would become too long, the
    /// message goes without the mark.
    pub fn append(self, name: &str, headers: &mut Vec<u8>) {
        let length_before = headers.len();
        let value = format_smolstr!("{:x}-{:x}", self.key, self.time_ms);
        Headers::encode([(name, value.as_str())], headers);
        if headers.len() > HEADERS_BYTES_MAX {
            headers.truncate(length_before);
        }
    }

    /// Whether a message with these headers supersedes this mark when the wall clock shows `wall_ms`.
    pub fn is_superseded_by(self, headers: Headers<'_>, wall_ms: u64) -> bool {
        let Some(other) = Self::find(SUPERSEDING_HEADER, headers) else { return false };
        let is_later = other.time_ms > self.time_ms;
        let is_recent = other.time_ms > wall_ms.saturating_sub(SUPERSEDES_FOR_MS);
        other.key == self.key && is_later && is_recent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_and_recent_mark_with_the_same_key_supersedes() {
        let mark = VersionMark { key: 7, time_ms: 100 };
        let supersedes = |name, other: VersionMark, wall_ms| {
            let mut headers = Vec::new();
            other.append(name, &mut headers);
            mark.is_superseded_by(Headers::from_encoded(&headers), wall_ms)
        };
        let later = VersionMark { time_ms: 101, ..mark };
        assert!(supersedes(SUPERSEDING_HEADER, later, 200));
        assert!(!supersedes(SUPERSEDING_HEADER, mark, 200), "the same time");
        assert!(!supersedes(SUPERSEDING_HEADER, VersionMark { key: 8, ..later }, 200), "another key");
        assert!(!supersedes(SUPERSEDING_HEADER, later, 200 + SUPERSEDES_FOR_MS), "an old mark");
        assert!(!supersedes(SUPERSEDABLE_HEADER, later, 200), "another supersedable message");
    }
}
