//! [`Expiring`]: an estimate of how many bytes of a replica have outlived their time to live, which tells
//! when a compaction will pay.

use super::block::Record;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The records with a time to live that no compaction has found expired, grouped by the binary logarithm of
/// that time.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Expiring(BTreeMap<u8, Group>);

/// Records that are taken to expire evenly between two times, in milliseconds since 1970.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Group {
    bytes: u64,
    first_ms: u64,
    last_ms: u64,
}

impl Expiring {
    /// Counts a record if it has a time to live.
    pub(super) fn add(&mut self, record: &Record<'_>) {
        let Some(ttl_ms) = record.properties.ttl_ms() else { return };
        let end_ms = record.time_ms + ttl_ms;
        let empty = Group { bytes: 0, first_ms: end_ms, last_ms: end_ms };
        let Self(groups) = self;
        // Records with similar times to live expire in about the order in which they were stored.
        let group = groups.entry(ttl_ms.ilog2() as u8).or_insert(empty);
        group.bytes += record.share_bytes();
        group.first_ms = group.first_ms.min(end_ms);
        // This follows the latest record, so that one from a clock that was ahead does not delay all others.
        group.last_ms = end_ms.max(group.first_ms);
    }

    pub(super) fn is_empty(&self) -> bool {
        let Self(groups) = self;
        groups.is_empty()
    }

    /// The earliest time from `wall_ms` on at which further records may expire.
    pub(super) fn next_ms(&self, wall_ms: u64) -> Option<u64> {
        let Self(groups) = self;
        let unexpired = groups.values().filter(|group| group.last_ms > wall_ms);
        unexpired.map(|group| group.first_ms.max(wall_ms)).min()
    }

    /// Estimates the bytes that have expired by a time. Each group contributes in proportion to the part of
    /// its period that has passed.
    pub(super) fn expired_bytes(&self, wall_ms: u64) -> u64 {
        let expired = |group: &Group| {
            if wall_ms >= group.last_ms {
                return group.bytes;
            }
            let passed = u128::from(wall_ms.saturating_sub(group.first_ms));
            (u128::from(group.bytes) * passed / u128::from(group.last_ms - group.first_ms + 1)) as u64
        };
        let Self(groups) = self;
        groups.values().map(expired).sum()
    }
}
