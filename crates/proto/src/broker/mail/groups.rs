//! [`GroupList`]: the members and the lag of consumer groups, as the result of a query.
//!
//! A shard with members counts the messages that they have not acknowledged. For the partitions that no member reads, the lag follows
//! from the stored progress and the end of the partition, which other shards report.

use crate::broker::base::identity::ClientInfo;
use crate::class::PartitionId;
use crate::ids::Replica;
use multibeam_wire::Position;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use std::collections::BTreeMap;

/// Maximum size of a list, in entries of about 20 bytes: a partition is one, and a group or member counts as [`NAMED_ENTRIES`].
const ENTRIES_MAX: usize = 16 * 1024;
pub(crate) const NAMED_ENTRIES: usize = 16;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct GroupList {
    /// By name, and then by topic or filter.
    pub groups: BTreeMap<(SmolStr, SmolStr), GroupRow>,
    /// The newest position of each partition.
    pub ends: BTreeMap<PartitionId, Position>,
    /// Whether groups were left out because of the limit of its size.
    pub is_truncated: bool,
    entries: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct GroupRow {
    pub members: Vec<MemberRow>,
    /// For the partitions that a member reads.
    pub(crate) lags: BTreeMap<PartitionId, Lag>,
    /// The progress that is stored.
    pub(crate) progress: BTreeMap<PartitionId, Position>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct MemberRow {
    pub client: ClientInfo,
    pub node: Replica,
    /// Number of partitions that are assigned to it.
    pub partitions: usize,
}

/// Messages that a group has not acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Lag {
    pub messages: u64,
    /// The number may include messages of other topics in the same partitions.
    pub is_upper_bound: bool,
}

impl Lag {
    /// All messages of a partition after one position, up to another.
    pub(crate) fn between(from: Position, to: Position) -> Self {
        let passed = if from.generation == to.generation { from.offset.0 } else { 0 };
        let messages = if from < to { to.offset.0 - passed } else { 0 };
        Self { messages, is_upper_bound: messages > 0 }
    }
}

impl GroupList {
    /// The row of a group, to which this many entries will be added. `None` if the list is full.
    pub(crate) fn row(&mut self, name: &str, text: &str, added: usize) -> Option<&mut GroupRow> {
        self.is_truncated |= self.entries >= ENTRIES_MAX;
        if self.is_truncated {
            return None;
        }
        let key = (name.into(), text.into());
        self.entries += added + if self.groups.contains_key(&key) { 0 } else { NAMED_ENTRIES };
        Some(self.groups.entry(key).or_default())
    }

    pub(crate) const fn entries(&self) -> usize {
        self.entries
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.ends.extend(other.ends);
        for ((name, text), more) in other.groups {
            let added = NAMED_ENTRIES * more.members.len() + more.lags.len() + more.progress.len();
            let Some(row) = self.row(&name, &text, added) else { break };
            row.members.extend(more.members);
            row.lags.extend(more.lags);
            row.progress.extend(more.progress);
        }
        self.is_truncated |= other.is_truncated;
    }

    /// The lag of a group of this list over all its partitions.
    #[must_use]
    pub fn lag(&self, group: &GroupRow) -> Lag {
        let unread = group.progress.iter().filter(|(partition, _)| !group.lags.contains_key(partition));
        let estimated =
            unread.filter_map(|(partition, at)| Some(Lag::between(*at, *self.ends.get(partition)?)));
        estimated.chain(group.lags.values().copied()).fold(Lag::default(), |sum, lag| Lag {
            messages: sum.messages.saturating_add(lag.messages),
            is_upper_bound: sum.is_upper_bound || lag.is_upper_bound,
        })
    }
}
