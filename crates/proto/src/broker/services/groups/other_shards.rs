//! [`OtherShards`]: the last record of each other shard that has members of a group.
//!
//! A record can be evicted or lost before this shard has read it, and it may have been the one that gave up a partition. After a gap, this
//! shard therefore has the others publish their records again, and drops those that do not come.

use super::Record;
use crate::broker::base::routes::Routes;
use crate::time::Time;
use multibeam_wire::link::NodeId;
use std::collections::BTreeMap;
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
    /// The shards that have not published a record since a gap.
    doubted: BTreeMap<ShardName, Doubt>,
}

#[derive(Clone, Copy, Debug)]
enum Doubt {
    /// No record of this shard has asked for a repetition yet. One with at least this number of gaps does.
    NotAsked { gaps: u64 },
    /// The record is dropped at this time.
    Until(Time),
}

/// What a record has changed.
pub(super) struct News {
    pub(super) have_members_changed: bool,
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
            have_members_changed: before
                .as_ref()
                .is_none_or(|before| before.node != record.node || before.members != record.members),
            has_missed_records: record.gaps != before.map_or(0, |before| before.gaps),
        };
        if !record.members.is_empty() || !record.claims.is_empty() {
            self.records.insert(shard, record);
        }
        news
    }

    /// The watch has missed records. That does not extend the time of a shard that is doubted already.
    pub(super) fn handle_gap(&mut self) {
        self.gaps += 1;
        for shard in self.records.keys() {
            self.doubted.entry(*shard).or_insert(Doubt::NotAsked { gaps: self.gaps });
        }
    }

    /// This shard has read back its own record, so the others can see it too.
    pub(super) fn handle_own_record(&mut self, own: &Record, now: Time) {
        for doubt in self.doubted.values_mut() {
            if matches!(*doubt, Doubt::NotAsked { gaps } if gaps <= own.gaps) {
                *doubt = Doubt::Until(now + DOUBT_MAX);
            }
        }
    }

    /// When [`OtherShards::remove_silent`] has to be called.
    pub(super) fn next_removal(&self) -> Option<Time> {
        self.doubted.values().filter_map(|doubt| doubt.deadline()).min()
    }

    /// Drops the records that were not published again in time. Returns whether there were any.
    pub(super) fn remove_silent(&mut self, now: Time) -> bool {
        let before = self.records.len();
        let is_over = |_: &ShardName, doubt: &mut Doubt| doubt.deadline().is_some_and(|at| at <= now);
        for (shard, _) in self.doubted.extract_if(.., is_over) {
            self.records.remove(&shard);
        }
        self.records.len() < before
    }
}

impl Doubt {
    const fn deadline(self) -> Option<Time> {
        if let Self::Until(at) = self { Some(at) } else { None }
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
        others.handle_gap();
        others.handle_own_record(&record(0, 0), Time(0));
        assert_eq!(others.next_removal(), None, "that record is from before the gap");
        others.handle_own_record(&record(0, 1), Time(0));
        // A further gap must not keep the record for longer.
        others.handle_gap();
        others.handle_own_record(&record(0, 2), Time(0) + DOUBT_MAX / 2);
        others.handle_record(record(2, 0));
        assert!(!others.remove_silent(Time(0) + DOUBT_MAX / 2));
        assert!(others.remove_silent(Time(0) + DOUBT_MAX));
        assert_eq!(Vec::from_iter(others.records.values()), [&record(2, 0)]);
        assert_eq!(others.next_removal(), None);
    }

    #[test]
    fn each_gap_of_another_shard_asks_for_one_repetition() {
        let mut others = OtherShards::default();
        let asks = [0, 1, 1, 3].map(|gaps| others.handle_record(record(1, gaps)).has_missed_records);
        assert_eq!(asks, [false, true, false, true]);
    }
}
