//! [`Received`]: the messages that a client has published at QoS 2.
//!
//! A message that is stored, but not yet in the owned value of its session, is repeated on the next
//! connection. It must then get the same sequence number as before, and another one than any earlier message
//! with the same packet id. So the session counts how often each id was used. Counts for all ids would not
//! fit into the owned value, so they begin again with each `epoch`. A new one begins only while no message is
//! in progress, and is saved before its first message.

use multibeam_wire::mqtt::{Ack, reason};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Refused messages that a session remembers.
const REFUSED_MAX: usize = 64;

/// An `epoch` ends after a connection has added this many packet ids to it. By then, the client has repeated
/// those of earlier connections.
const IDS_PER_EPOCH: usize = 256;

/// An `epoch` ends at this many packet ids, however short the connections are.
const IDS_MAX: usize = 4 * IDS_PER_EPOCH;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Received {
    epoch: u32,
    /// For each packet id of this `epoch`, how many messages have their result.
    counts: BTreeMap<u16, u32>,
    /// The packet ids that this connection has added to the `epoch`.
    #[serde(skip)]
    new_ids: usize,
    /// The save that has the present `epoch`.
    #[serde(skip)]
    pub(in super::super) epoch_version: u32,
    /// A bit set of the packet ids that the client has not released. The key is the id divided by 64.
    unreleased: BTreeMap<u16, u64>,
    /// The last messages that were refused: packet id, fingerprint and reason. The client repeats one whose
    /// PUBREC it has missed, and it must not be counted twice.
    refused: Vec<(u16, u32, u8)>,
}

impl Received {
    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>() + 16 * self.counts.len() + 48 * self.unreleased.len() + 8 * self.refused.capacity()
    }

    /// Whether a message with this packet id is stored, and the client has not sent its PUBREL.
    pub(super) fn has(&self, id: u16) -> bool {
        self.unreleased.get(&(id / 64)).is_some_and(|bits| bits >> (id % 64) & 1 == 1)
    }

    /// A number for the next message with a packet id, which no earlier one with that id has had.
    pub(in super::super) fn use_of(&self, id: u16) -> u64 {
        u64::from(self.epoch) << u32::BITS | u64::from(self.counts.get(&id).copied().unwrap_or(0))
    }

    pub(in super::super) fn needs_epoch(&self) -> bool {
        self.new_ids >= IDS_PER_EPOCH || self.counts.len() >= IDS_MAX
    }

    /// No message may be in progress. `version` is the save that will have the new `epoch`.
    pub(in super::super) fn begin_epoch(&mut self, version: u32) {
        self.epoch = self.epoch.wrapping_add(1);
        self.counts.clear();
        self.new_ids = 0;
        self.epoch_version = version;
    }

    /// The reason for which this message was refused.
    pub(in super::super) fn refusal(&self, id: u16, fingerprint: u32) -> Option<u8> {
        let is_same = |(refused_id, refused_fingerprint, _): &&(u16, u32, u8)| {
            *refused_id == id && *refused_fingerprint == fingerprint
        };
        self.refused.iter().find(is_same).map(|(_, _, reason)| *reason)
    }

    /// Counts a message whose PUBREC is `ack`.
    pub(in super::super) fn add(&mut self, ack: Ack, fingerprint: u32) {
        self.new_ids += usize::from(!self.counts.contains_key(&ack.id));
        let count = self.counts.entry(ack.id).or_default();
        *count = count.wrapping_add(1);
        // The client has used the id for a new message, so it will not repeat the refused one.
        self.refused.retain(|(id, ..)| *id != ack.id);
        if ack.reason == reason::SUCCESS {
            *self.unreleased.entry(ack.id / 64).or_default() |= 1 << (ack.id % 64);
        } else {
            // The oldest refusal makes way, so that the owned value stays bounded.
            self.refused.drain(..self.refused.len().saturating_sub(REFUSED_MAX - 1));
            self.refused.push((ack.id, fingerprint, ack.reason));
        }
    }

    /// The client has sent PUBREL, so a further PUBLISH with this packet id is a new message.
    pub(in super::super) fn release(&mut self, id: u16) {
        self.unreleased.entry(id / 64).and_modify(|bits| *bits &= !(1 << (id % 64)));
        if self.unreleased.get(&(id / 64)) == Some(&0) {
            self.unreleased.remove(&(id / 64));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_wire::mqtt::AckKind;

    #[test]
    fn use_of_a_packet_id_depends_on_no_other_id_and_never_repeats() {
        let mut received = Received::default();
        let first = received.use_of(1);
        (2..200).for_each(|id| received.add(Ack::new(AckKind::PubRec, id), 0));
        assert_eq!(received.use_of(1), first);
        received.add(Ack::new(AckKind::PubRec, 1), 0);
        let second = received.use_of(1);
        received.begin_epoch(1);
        assert_ne!(second, first);
        assert_ne!(received.use_of(1), first);
        assert_ne!(received.use_of(1), second);
    }
}
