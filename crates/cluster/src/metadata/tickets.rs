//! Keys with which all nodes encrypt TLS session tickets, so that a client can resume its session at any of
//! them.

use super::ClusterMetadata;
use std::fmt;
use std::time::Duration;

/// The key of new tickets, and the one before it. A ticket can be used for one to two rotations.
pub(super) const KEYS_MAX: usize = 2;

#[derive(Clone, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct TicketKey {
    /// Counts from 1.
    pub number: u64,
    /// Milliseconds since 1970: the age of a key has to survive restarts of all nodes.
    pub created_ms: u64,
    pub secret: [u8; 32],
}

/// Leaves out the secret.
impl fmt::Debug for TicketKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TicketKey").field("number", &self.number).finish_non_exhaustive()
    }
}

impl ClusterMetadata {
    /// The newest key is the last.
    #[must_use]
    pub fn ticket_keys(&self) -> &[TicketKey] {
        &self.ticket_keys
    }

    /// Number of the key to add now, if one is due. A key from the future is replaced too, since a clock was
    /// wrong.
    #[must_use]
    pub fn due_ticket_key(&self, rotation: Duration, wall_ms: u64) -> Option<u64> {
        let is_fresh = |key: &TicketKey| Duration::from_millis(key.created_ms.abs_diff(wall_ms)) < rotation;
        let is_due = !self.ticket_keys.last().is_some_and(is_fresh);
        is_due.then(|| self.next_ticket_key())
    }

    fn next_ticket_key(&self) -> u64 {
        self.ticket_keys.last().map_or(1, |key| key.number.wrapping_add(1))
    }

    /// Of several keys that are proposed with one number, the first is added.
    pub(super) fn add_ticket_key(&mut self, key: &TicketKey) -> bool {
        if key.number != self.next_ticket_key() {
            return false;
        }
        if self.ticket_keys.len() == KEYS_MAX {
            self.ticket_keys.remove(0);
        }
        self.ticket_keys.push(key.clone());
        true
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Batch, Op, Outcome};
    use super::*;
    use crate::assignment::tests::join;

    const ROTATION: Duration = Duration::from_secs(10);

    fn apply(metadata: &mut ClusterMetadata, op: Op) -> Outcome {
        metadata.apply(&Batch { if_epoch: None, ops: vec![op] })
    }

    fn add(number: u64, created_ms: u64) -> Op {
        Op::AddTicketKey(TicketKey { number, created_ms, secret: [created_ms as u8; 32] })
    }

    #[test]
    fn keys_survive_encoding() {
        let mut metadata = ClusterMetadata::default();
        apply(&mut metadata, join(1));
        assert!(apply(&mut metadata, add(1, 0)).changed);
        assert_eq!(ClusterMetadata::decode(&metadata.encode()), Ok(metadata));
    }

    #[test]
    fn each_rotation_adds_one_key_and_keeps_the_one_before() {
        let mut metadata = ClusterMetadata::default();
        apply(&mut metadata, join(1));
        for (now, due) in [(50_000, Some(1)), (59_999, None), (60_000, Some(2)), (55_000, None), (9, Some(3))]
        {
            assert_eq!(metadata.due_ticket_key(ROTATION, now), due, "at {now} ms");
            if let Some(number) = due {
                assert!(apply(&mut metadata, add(number, now)).changed);
                assert!(!apply(&mut metadata, add(number, now + 1)).changed, "proposed twice");
            }
        }
        let kept: Vec<u64> = metadata.ticket_keys().iter().map(|key| key.created_ms).collect();
        assert_eq!(kept, [60_000, 9]);
    }
}
