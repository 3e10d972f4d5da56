//! [`WillMark`]: lets the partition of a will see that its MQTT client is back under another client id.
//!
//! The node delays a will if it expects the client back. A client with a random id returns as another session, and publishes a *birth
//! message* such as "online" to the topic of its will. The old "offline" must not follow that. So birth messages and delayed wills each
//! have a header that names the will and its connection.

use multibeam_token::digest;
use multibeam_wire::Headers;
use multibeam_wire::limits::HEADERS_BYTES_MAX;
use serde::{Deserialize, Serialize};
use smol_str::format_smolstr;

/// The header of a message that a client has published to the topic of its own will.
pub(crate) const BIRTH_HEADER: &str = "$birth";

/// The header of a will that the node has delayed.
pub(crate) const DELAYED_WILL_HEADER: &str = "$delayed-will";

/// An older connection is another client with an equal will. This is enough time to adopt the sessions of a million clients.
const RETURNED_MS_MAX: u64 = 600_000;

/// The value of both headers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct WillMark {
    /// A hash of the payload of the will. It distinguishes the clients that share a topic for their wills.
    payload_hash: u32,
    /// When the client connected, in milliseconds since 1970.
    connected_ms: u64,
}

impl WillMark {
    pub(crate) fn new(payload: &[u8], connected_ms: u64) -> Self {
        Self { payload_hash: digest(&[payload]) as u32, connected_ms }
    }

    /// The mark in the header with this name.
    pub(crate) fn find(name: &str, headers: Headers<'_>) -> Option<Self> {
        let (_, value) = headers.iter().find(|(other, _)| *other == name)?;
        let (payload_hash, connected_ms) = value.split_once('-')?;
        let number = |text| u64::from_str_radix(text, 16).ok();
        Some(Self { payload_hash: number(payload_hash)? as u32, connected_ms: number(connected_ms)? })
    }

    /// Appends a header to encoded ones, unless they would become too long.
    pub(crate) fn append(self, name: &str, headers: &mut Vec<u8>) {
        let length = headers.len();
        let value = format_smolstr!("{:x}-{:x}", self.payload_hash, self.connected_ms);
        Headers::encode([(name, value.as_str())], headers);
        if headers.len() > HEADERS_BYTES_MAX {
            headers.truncate(length);
        }
    }

    /// Whether these are the headers of a birth message from a later and recent connection with the same will.
    pub(crate) fn is_cancelled_by(self, headers: Headers<'_>, wall_ms: u64) -> bool {
        let after_ms = self.connected_ms.max(wall_ms.saturating_sub(RETURNED_MS_MAX));
        Self::find(BIRTH_HEADER, headers)
            .is_some_and(|birth| birth.payload_hash == self.payload_hash && birth.connected_ms > after_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_and_recent_connection_with_the_same_will_cancels_it() {
        let cancels = |name, payload: &str, connected_ms, wall_ms| {
            let mut headers = Vec::new();
            WillMark::new(payload.as_bytes(), connected_ms).append(name, &mut headers);
            WillMark::new(b"offline", 100).is_cancelled_by(Headers::from_encoded(&headers), wall_ms)
        };
        assert!(cancels(BIRTH_HEADER, "offline", 101, 200));
        assert!(!cancels(BIRTH_HEADER, "offline", 100, 200), "the birth message of the same connection");
        assert!(!cancels(BIRTH_HEADER, "gone", 101, 200), "a client with another will");
        assert!(
            !cancels(BIRTH_HEADER, "offline", 101, 200 + RETURNED_MS_MAX),
            "a client that was there all along"
        );
        assert!(!cancels(DELAYED_WILL_HEADER, "offline", 101, 200), "the will of another client");
    }
}
