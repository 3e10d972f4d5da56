//! [`OtherShards`]: the last record of each other shard that has members of a group.
//!
//! A record can be evicted or lost before this shard has read it, and it may have been the one that gave up a partition. After a gap, this
//! shard therefore has the others publish their records again, and drops those that do not come.

use super::Record;
use crate::broker::base::routes::Routes;
use crate::time::Time;
use multibeam_wire::link::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Time for the other shards to publish their records again. Dropping the record of a slow one only causes duplicates.
const DOUBT_MAX: Duration = Duration::from_secs(5);

/// A node, and the number of one of its shards.
type ShardName = (NodeId, u16);

#[derive(Debug, Default)]
pub(super) struct OtherShards {
    records: BTreeMap<ShardName, Record>,
    /// The number of gaps in the watch on the records.
    gaps: u64,
    /// The shards that have not published a record since the last gap, and when they are dropped.
    doubted: BTreeSet<ShardName>,
    doubted_until: Time,
}

/// What a record has changed.
pub(super) struct News {
    pub(super) has_other_members: bool,
    /// Its shard has had a gap, and needs the record of this one again.
    pub(super) has_missed_records: bool,
}

impl OtherShards {
    pub(super) fn len(&self) -> usize {
        self.records.len()
    }

    pub(super) const fn gaps(&self) -> u64 {
        self.gaps
    }

    /// The records of the shards whose nodes are members of the cluster.
    pub(super) fn live<'a>(&'a self, routes: &'a Routes) -> impl Iterator<Item = &'a Record> {
        self.records.values().filter(|record| routes.is_member(record.node))
    }

    pub(super) fn handle_record(&mut self, record: Record) -> News {
        let shard = (record.node.node, record.shard);
        self.doubted.remove(&shard);
        let before = self.records.remove(&shard);
        let news = News {
            has_other_members: before
                .as_ref()
                .is_none_or(|before| before.node != record.node || before.members != record.members),
            has_missed_records: record.gaps != before.map_or(0, |before| before.gaps),
        };
        if !record.members.is_empty() || !record.claims.is_empty() {
            self.records.insert(shard, record);
        }
        news
    }

    /// The watch has missed records.
    pub(super) fn handle_gap(&mut self, now: Time) {
        self.gaps += 1;
        self.doubted = self.records.keys().copied().collect();
        self.doubted_until = now + DOUBT_MAX;
    }

    /// When [`OtherShards::remove_silent`] has to be called.
    pub(super) fn doubted_until(&self) -> Option<Time> {
        (!self.doubted.is_empty()).then_some(self.doubted_until)
    }

    /// Drops the records that were not published again in time. Returns whether there were any.
    pub(super) fn remove_silent(&mut self, now: Time) -> bool {
        if self.doubted_until().is_none_or(|until| now < until) {
            return false;
        }
        for shard in std::mem::take(&mut self.doubted) {
            self.records.remove(&shard);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(shard: u16, gaps: u64) -> Record {
        Record { shard, gaps, members: vec![shard.into()], ..Record::default() }
    }

    #[test]
    fn record_that_is_not_repeated_after_a_gap_is_dropped() {
        let mut others = OtherShards::default();
        others.handle_record(record(1, 0));
        others.handle_record(record(2, 0));
        others.handle_gap(Time(0));
        others.handle_record(record(2, 0));
        assert!(!others.remove_silent(Time(0) + DOUBT_MAX / 2));
        assert!(others.remove_silent(Time(0) + DOUBT_MAX));
        assert_eq!(Vec::from_iter(others.records.values()), [&record(2, 0)]);
        assert_eq!(others.doubted_until(), None);
    }

    #[test]
    fn each_gap_of_another_shard_asks_for_one_repetition() {
        let mut others = OtherShards::default();
        let asks = [0, 1, 1, 3].map(|gaps| others.handle_record(record(1, gaps)).has_missed_records);
        assert_eq!(asks, [false, true, false, true]);
    }
}
