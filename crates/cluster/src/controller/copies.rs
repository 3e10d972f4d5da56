//! [`Copies`]: finds the best copy of a partition on disk whose in-sync replicas are given up (D19).
//!
//! Otherwise a replica that lacks one message would lose all others too. The controller asks the stores and
//! not the shards, so that it compares only what is synced. A partition in memory begins empty instead,
//! except in a recovery from a lost quorum: an incomplete replica in memory rarely outlives all in-sync ones.

use crate::metadata::{ClusterMetadata, KeptLog, PartitionRecord};
use multibeam_model::Time;
use multibeam_model::class::PartitionId;
use multibeam_model::store::{LogExtent, LogExtents};
use multibeam_wire::link::NodeId;
use std::collections::BTreeMap;
use std::time::Duration;

/// Pause between the answers to one request and the next request.
const REQUEST_PAUSE: Duration = Duration::from_millis(100);

/// The logs that each member has on disk. After a recovery from a lost quorum, this includes those in memory.
pub type MemberLogs = BTreeMap<NodeId, LogExtents>;

/// The requests of the controller for the logs of all members, and their answers.
#[derive(Clone, Debug, Default)]
pub(super) struct Copies {
    /// Whether a partition waits for answers.
    is_wanted: bool,
    /// The epoch of the metadata at the request that is under way.
    asking: Option<u64>,
    /// The last answers, with the epoch at their request. They count only in that epoch, in which no log
    /// without a leader grows.
    answers: Option<(u64, MemberLogs)>,
    next_request: Time,
}

impl Copies {
    /// The logs of all members, if they are known for this metadata. Otherwise this notes that they are
    /// wanted, so that [`Copies::poll_request`] asks for them.
    pub(super) fn of_all(&mut self, metadata: &ClusterMetadata) -> Option<&MemberLogs> {
        let current = self.answers.as_ref().filter(|(epoch, logs)| {
            *epoch == metadata.epoch() && metadata.members().keys().all(|node| logs.contains_key(node))
        });
        self.is_wanted |= current.is_none();
        current.map(|(_, logs)| logs)
    }

    pub(super) const fn is_wanted(&self) -> bool {
        self.is_wanted
    }

    /// Whether the members have to be asked now. `epoch` is that of the present metadata.
    pub(super) fn poll_request(&mut self, epoch: u64, now: Time) -> bool {
        self.answers.take_if(|(asked_in, _)| *asked_in != epoch);
        let is_due = std::mem::take(&mut self.is_wanted) && self.asking.is_none() && now >= self.next_request;
        if is_due {
            self.asking = Some(epoch);
        }
        is_due
    }

    pub(super) fn handle_logs(&mut self, logs: MemberLogs, now: Time) {
        self.answers = self.asking.take().map(|epoch| (epoch, logs));
        self.next_request = now + REQUEST_PAUSE;
    }
}

/// The member with the most complete copy of a partition, if any has one, and how far that copy is known to
/// be committed.
#[must_use]
pub fn best_copy(
    partition: PartitionId,
    record: &PartitionRecord,
    logs: &MemberLogs,
) -> Option<(NodeId, KeptLog)> {
    // A log from before the last generation that began empty has other messages at the same offsets.
    let is_copy = |(_, log): &(NodeId, &LogExtent)| log.generation >= record.first_generation;
    let copies =
        || logs.iter().filter_map(|(node, logs)| Some((*node, logs.get(&partition)?))).filter(is_copy);
    let (_, longest) = copies().max_by_key(|(_, log)| (log.commit, log.generation, !log.is_copying))?;
    // Another log may have acknowledged messages in its tail, but it must also have all that is committed.
    // Only the tail epochs can show that, and the one of a replica that was copying a snapshot is out of
    // date.
    let is_comparable =
        |log: &LogExtent| log.commit == longest.commit || (!longest.is_copying && log.end >= longest.commit);
    let complete = copies().filter(|(_, log)| log.generation == longest.generation && is_comparable(log));
    // A log that a salvage has rebuilt may lack topics and last values that an equally long one still has.
    let (node, best) = complete.max_by_key(|(_, log)| (log.tail_epoch, log.end, !log.is_rebuilt))?;
    let tail_epoch = (!longest.is_copying).then_some(best.tail_epoch);
    Some((node, KeptLog { committed: longest.committed(), tail_epoch }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_wire::{Generation, Offset};

    fn log(generation: u64, commit: u64, tail_epoch: u64, end: u64) -> LogExtent {
        let (generation, commit, end) = (Generation(generation), Offset(commit), Offset(end));
        LogExtent { generation, commit, tail_epoch, end, ..LogExtent::default() }
    }

    /// The index of the best of these logs.
    fn best(logs: [LogExtent; 2]) -> Option<u64> {
        choose(logs).map(|(node, _)| node.0)
    }

    /// The best copy of a partition that began empty in generation 2 and continued as generation 3.
    fn choose(logs: [LogExtent; 2]) -> Option<(NodeId, KeptLog)> {
        let partition = PartitionId::from_number(0);
        let record = PartitionRecord {
            split: Default::default(),
            generation: Generation(3),
            first_generation: Generation(2),
            is_renewed: true,
            partition_epoch: 9,
            leader_epoch: 9,
            leader: None,
            in_sync: Vec::new(),
            min_in_sync: 2,
            keeps_log: false,
            kept_tail_epoch: None,
            ancestors: Default::default(),
        };
        let logs = (0..).zip(logs).map(|(node, log)| (NodeId(node), [(partition, log)].into())).collect();
        best_copy(partition, &record, &logs)
    }

    #[test]
    fn log_with_acknowledged_messages_in_its_tail_is_the_best_copy() {
        assert_eq!(best([log(3, 90, 4, 110), log(3, 100, 4, 100)]), Some(0));
    }

    #[test]
    fn tail_of_a_deposed_leader_does_not_replace_committed_messages() {
        assert_eq!(best([log(3, 50, 3, 110), log(3, 100, 4, 100)]), Some(1));
        assert_eq!(
            best([log(3, 50, 3, 110), LogExtent { is_copying: true, ..log(3, 100, 0, 100) }]),
            Some(1)
        );
    }

    /// The snapshot has replaced messages of the leader of epoch 3, and a disk that goes back has them again.
    #[test]
    fn tail_epoch_of_the_best_copy_is_recorded_unless_a_snapshot_has_outdated_it() {
        let tail_epoch = |logs| choose(logs).unwrap().1.tail_epoch;
        assert_eq!(tail_epoch([log(3, 90, 5, 110), log(3, 100, 4, 100)]), Some(5));
        let copying = LogExtent { is_copying: true, ..log(3, 100, 3, 110) };
        assert_eq!(tail_epoch([copying, log(3, 50, 3, 50)]), None);
    }

    #[test]
    fn intact_log_is_better_than_an_equal_one_that_a_salvage_has_rebuilt() {
        let intact = log(3, 100, 4, 100);
        let rebuilt = LogExtent { is_rebuilt: true, ..intact };
        assert_eq!([best([intact, rebuilt]), best([rebuilt, intact])], [Some(0), Some(1)]);
    }

    #[test]
    fn log_from_before_a_relabel_counts_but_not_one_from_before_an_empty_generation() {
        assert_eq!(best([log(2, 100, 4, 100), log(3, 10, 0, 10)]), Some(0));
        assert_eq!(best([log(1, 100, 4, 100), log(3, 10, 0, 10)]), Some(1));
    }
}
