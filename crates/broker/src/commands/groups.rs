//! [`GroupList`]: the members and the lag of consumer groups, as the result of a query.
//!
//! A shard with members counts the messages that they have not acknowledged. For the lanes that no member
//! reads, a second query counts the messages after the stored progress.

use super::lag::{Lag, LaneCursor, PartLag};
use multibeam_model::Replica;
use multibeam_model::class::{ClassSet, GroupOrder, LaneId, PartitionId};
use multibeam_model::identity::ClientInfo;
use multibeam_wire::Position;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use std::collections::BTreeMap;

/// Maximum size of a list, in entries of about 20 bytes: a lane is one, and a group or member counts as
/// [`NAMED_ENTRIES`].
const ENTRIES_MAX: usize = 16 * 1024;
pub(crate) const NAMED_ENTRIES: usize = 16;

/// The lanes without a member whose messages are counted. The lag of further ones is estimated from offsets.
const COUNTED_LANES_MAX: usize = 2048;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct GroupList {
    pub groups: BTreeMap<GroupName, GroupRow>,
    /// The newest position of each partition.
    pub ends: BTreeMap<PartitionId, Position>,
    /// Whether groups were left out because of the limit of its size.
    pub is_truncated: bool,
    /// The size of the list, see [`ENTRIES_MAX`].
    entries: usize,
}

/// What tells a group from all others.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct GroupName {
    pub name: SmolStr,
    /// Its topic or filter.
    pub topic: SmolStr,
    pub order: GroupOrder,
}

impl GroupName {
    pub(crate) fn new(name: &str, topic: &str, order: GroupOrder) -> Self {
        Self { name: name.into(), topic: topic.into(), order }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct GroupRow {
    pub members: Vec<MemberRow>,
    /// For the lanes that a member reads.
    pub(crate) lags: BTreeMap<LaneId, PartLag>,
    /// The progress that is stored.
    pub(crate) progress: BTreeMap<LaneId, Position>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct MemberRow {
    pub client: ClientInfo,
    pub node: Replica,
    /// Number of lanes that are assigned to it.
    pub lanes: usize,
}

impl GroupList {
    /// The row of a group, to which this many entries will be added. A new row is created. If the list is
    /// full, it is marked as truncated, and `None` is returned.
    pub(crate) fn row(&mut self, key: GroupName, added: usize) -> Option<&mut GroupRow> {
        self.is_truncated |= self.entries >= ENTRIES_MAX;
        if self.is_truncated {
            return None;
        }
        self.entries += added + if self.groups.contains_key(&key) { 0 } else { NAMED_ENTRIES };
        Some(self.groups.entry(key).or_default())
    }

    pub(crate) const fn entries(&self) -> usize {
        self.entries
    }

    /// Adds the list of another shard or node. Groups that do not fit any more are left out, and the list is
    /// then marked as truncated.
    pub(super) fn merge(&mut self, other: Self) {
        self.ends.extend(other.ends);
        for (name, more) in other.groups {
            let added = NAMED_ENTRIES * more.members.len() + more.lags.len() + more.progress.len();
            let Some(row) = self.row(name, added) else { break };
            row.members.extend(more.members);
            row.lags.extend(more.lags);
            row.progress.extend(more.progress);
        }
        self.is_truncated |= other.is_truncated;
    }

    /// The lanes that no member reads and that may have unread messages.
    fn idle_lanes(&self) -> impl Iterator<Item = (&GroupName, LaneId, Position)> {
        let lanes = self.groups.iter().flat_map(|(name, row)| {
            let idle = row.progress.iter().filter(|(lane, _)| !row.lags.contains_key(lane));
            idle.map(move |(lane, progress)| (name, *lane, *progress))
        });
        lanes
            .filter(|(_, lane, progress)| self.ends.get(&lane.partition) > Some(progress))
            .take(COUNTED_LANES_MAX)
    }

    /// The cursors for [`super::query::Query::UnreadInLanes`].
    #[must_use]
    pub fn idle_cursors(&self) -> Vec<LaneCursor> {
        self.idle_lanes()
            .map(|(name, lane, position)| LaneCursor { text: name.topic.clone(), lane, position })
            .collect()
    }

    /// Takes the result of the query with [`GroupList::idle_cursors`].
    pub fn add_unread(&mut self, lags: &BTreeMap<u32, PartLag>, classes: &ClassSet) {
        let lanes: Vec<_> =
            self.idle_lanes().map(|(name, lane, progress)| (name.clone(), lane, progress)).collect();
        for (index, (name, lane, progress)) in (0..).zip(lanes) {
            // The group may have done some of the messages from before a split (G7), which the count
            // includes.
            let seal = classes
                .parent_of(lane.partition)
                .map(|parent| parent.seal)
                .max(classes.last_seal(lane.partition));
            let lag = lags.get(&index).filter(|lag| lag.counted == 0 || seal <= Some(progress));
            self.groups.get_mut(&name).expect("the group is listed").lags.extend(lag.map(|lag| (lane, *lag)));
        }
    }

    /// The lag of a group of this list over all its lanes. It is only an upper bound if some of it had to be
    /// estimated from offsets.
    #[must_use]
    pub fn lag(&self, group: &GroupRow, classes: Option<&ClassSet>) -> Lag {
        // For a lane that was not counted, only its stored progress and the end of its partition are known.
        let unread = group.progress.iter().filter(|(lane, _)| !group.lags.contains_key(lane));
        let unread = unread.filter_map(|(lane, progress)| {
            Some((lane.partition, PartLag::new(0, *progress, *self.ends.get(&lane.partition)?)))
        });
        Lag::of_parts(unread.chain(group.lags.iter().map(|(lane, lag)| (lane.partition, *lag))), classes)
    }
}
