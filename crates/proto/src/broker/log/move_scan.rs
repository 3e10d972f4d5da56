//! [`MoveScan`]: measures what a plan would move out of the replicas on a shard, before the plan begins.
//!
//! It finds what is in memory: the messages of classes in memory, and all last values. The store knows the
//! size of the messages on disk.

use super::Logs;
use crate::broker::base::LogSlot;
use crate::class::{ClassId, PartitionId, Plan, is_session_record};
use multibeam_wire::Offset;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The logs or values that one step visits.
const VISITED_MAX: usize = 512;

/// What moves to one new partition set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct MoveAmounts {
    /// The topics that have messages in memory.
    pub topics: u64,
    pub messages: u64,
    /// The last values, other than the records of MQTT sessions.
    pub values: u64,
    pub sessions: u64,
    /// The memory of all that, which a copy in memory takes once more.
    pub memory_bytes: u64,
}

/// See the module's documentation. Publishes go on between its steps, so the result is an estimate.
#[derive(Debug, Default)]
pub(crate) struct MoveScan {
    stage: Stage,
    /// The amounts so far, by the new set. That includes the sets that begin empty.
    pub(crate) amounts: BTreeMap<ClassId, MoveAmounts>,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    /// The logs from this slot on are left.
    Logs(LogSlot),
    /// The values of this partition after the offset are left, and those of all later partitions.
    Values(PartitionId, Offset),
    Done,
}

impl Default for Stage {
    fn default() -> Self {
        Self::Logs(0)
    }
}

impl MoveScan {
    pub(crate) const fn is_done(&self) -> bool {
        matches!(self.stage, Stage::Done)
    }

    /// The amounts to which a topic adds, unless it stays.
    fn amounts_of(&mut self, plan: &Plan, topic: &str) -> Option<&mut MoveAmounts> {
        let (set, _) = plan.layout().set_of(topic);
        (set.id >= plan.id().0).then(|| self.amounts.entry(set.id).or_default())
    }
}

impl Logs {
    /// Does the next step of a scan. Returns the number of logs and values that it has visited.
    pub(crate) fn measure_move(&self, plan: &Plan, scan: &mut MoveScan) -> usize {
        match scan.stage {
            Stage::Logs(start) => self.measure_logs(plan, scan, start),
            Stage::Values(partition, after) => self.measure_values(plan, scan, partition, after),
            Stage::Done => 0,
        }
    }

    fn measure_logs(&self, plan: &Plan, scan: &mut MoveScan, start: LogSlot) -> usize {
        let slots = start..self.end().min(start + VISITED_MAX as LogSlot);
        for log in slots.clone().filter_map(|slot| self.at(slot)) {
            let has_history = log.len() > 0 && !log.is_cache(self.classes.class(log.partition.class));
            if has_history
                && self.is_present(log)
                && let Some(amounts) = scan.amounts_of(plan, &log.text)
            {
                amounts.topics += 1;
                amounts.messages += log.len() as u64;
                amounts.memory_bytes += (log.memory() + log.home_bytes()) as u64;
            }
        }
        scan.stage = if slots.end < self.end() {
            Stage::Logs(slots.end)
        } else {
            Stage::Values(PartitionId::default(), Offset(0))
        };
        slots.len()
    }

    fn measure_values(&self, plan: &Plan, scan: &mut MoveScan, first: PartitionId, after: Offset) -> usize {
        let mut visited = 0;
        scan.stage = Stage::Done;
        for (partition, value) in self.values.all_after(first, after).take(VISITED_MAX) {
            visited += 1;
            scan.stage = Stage::Values(partition, value.offset());
            if self.values.is_present(partition, value)
                && let Some(amounts) = scan.amounts_of(plan, value.topic())
            {
                let is_session = is_session_record(value.topic());
                amounts.sessions += u64::from(is_session);
                amounts.values += u64::from(!is_session);
                amounts.memory_bytes += value.memory_bytes() as u64;
            }
        }
        visited
    }
}
