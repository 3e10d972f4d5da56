//! [`WillMark`]: cancels a delayed will if its client is back under another client id.
//!
//! The node delays a will if it expects the client back. A client with a random id returns as another
//! session, and publishes a birth message such as "online" to the topic of its will. The old "offline" must
//! not follow that. So birth messages and delayed wills each carry a [`VersionMark`] that names the will and
//! its connection, and the leader of the topic refuses a will that a birth message has superseded.
//!
//! A birth message counts only for ten minutes after its client has connected. That is enough time to adopt
//! the sessions of a million clients. An older connection is another client with an equal will.

use multibeam_broker::log::version_mark::{SUPERSEDABLE_HEADER, SUPERSEDING_HEADER, VersionMark};
use multibeam_token::digest;
use serde::{Deserialize, Serialize};

/// The header of a message that a client has published to the topic of its own will.
pub(super) const BIRTH_HEADER: &str = SUPERSEDING_HEADER;

/// The header of a will that the node has delayed.
pub(super) const DELAYED_WILL_HEADER: &str = SUPERSEDABLE_HEADER;

/// Identifies the will of one connection. It is stored in the owned value of the session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct WillMark {
    /// A hash of the payload of the will. It distinguishes the clients that share a topic for their wills.
    payload_hash: u32,
    /// When the client connected, in milliseconds since 1970.
    connected_ms: u64,
}

impl WillMark {
    pub(super) fn new(payload: &[u8], connected_ms: u64) -> Self {
        Self { payload_hash: digest(&[payload]) as u32, connected_ms }
    }

    /// Appends the [`VersionMark`] as one of the two headers to encoded headers, unless they would become too
    /// long.
    pub(super) fn append(self, name: &str, headers: &mut Vec<u8>) {
        VersionMark { key: self.payload_hash, time_ms: self.connected_ms }.append(name, headers);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_wire::Headers;

    fn headers(name: &str, mark: WillMark) -> Vec<u8> {
        let mut headers = Vec::new();
        mark.append(name, &mut headers);
        headers
    }

    #[test]
    fn headers_keep_their_stored_names_and_values() {
        let mark = WillMark { payload_hash: 0xab, connected_ms: 0x1f };
        for (name, stored_name) in [(BIRTH_HEADER, "$birth"), (DELAYED_WILL_HEADER, "$delayed-will")] {
            let encoded = headers(name, mark);
            let decoded: Vec<_> = Headers::from_encoded(&encoded).iter().collect();
            assert_eq!(decoded, [(stored_name, "ab-1f")]);
        }
    }

    #[test]
    fn only_the_birth_message_of_a_later_connection_with_the_same_will_cancels_it() {
        let will = headers(DELAYED_WILL_HEADER, WillMark::new(b"offline", 100));
        let will = VersionMark::find(SUPERSEDABLE_HEADER, Headers::from_encoded(&will)).unwrap();
        let cancels = |payload: &str, connected_ms| {
            let birth = headers(BIRTH_HEADER, WillMark::new(payload.as_bytes(), connected_ms));
            will.is_superseded_by(Headers::from_encoded(&birth), 200)
        };
        assert!(cancels("offline", 101));
        assert!(!cancels("offline", 100), "the birth message of the same connection");
        assert!(!cancels("gone", 101), "a client with another will");
    }
}
