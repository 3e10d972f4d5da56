//! [`Copies`]: finds the best copy of a partition on disk whose in-sync replicas are given up (D19).

use crate::class::PartitionId;
use crate::cluster::metadata::{ClusterMetadata, PartitionRecord};
use crate::mutations::{self, Mutation};
use crate::store::{LogExtent, LogExtents};
use crate::time::Time;
use multibeam_wire::link::NodeId;
use std::collections::BTreeMap;
use std::time::Duration;

/// Pause between the answers to one request and the next request.
const REQUEST_PAUSE: Duration = Duration::from_millis(100);

/// The logs that each member has on disk.
pub type MemberLogs = BTreeMap<NodeId, LogExtents>;

/// The requests of the controller for the logs of all members, and their answers.
#[derive(Clone, Debug, Default)]
pub(super) struct Copies {
    /// Whether a partition waits for answers.
    is_wanted: bool,
    /// The epoch of the metadata at the request that is under way.
    asking: Option<u64>,
    /// The last answers, with the epoch at their request. They count only in that epoch, in which no log without a leader grows.
    answers: Option<(u64, MemberLogs)>,
    next_request: Time,
}

impl Copies {
    /// The logs of all members, if they are known for this metadata. Otherwise they will be requested.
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

/// The member with the most complete copy of a partition, if any has one.
#[must_use]
pub fn best_copy(partition: PartitionId, record: &PartitionRecord, logs: &MemberLogs) -> Option<NodeId> {
    // A log from before a generation that began empty is not a copy of the partition any more.
    let is_copy = |(_, log): &(NodeId, &LogExtent)| log.generation >= record.generation || record.keeps_log;
    let copies =
        || logs.iter().filter_map(|(node, logs)| Some((*node, logs.get(&partition)?))).filter(is_copy);
    if mutations::on(Mutation::AnyCopyKept) {
        return copies().next().map(|(node, _)| node);
    }
    // A replica that was copying a snapshot has an old tail epoch, and may still have more committed messages than any other.
    let committed = copies().map(|(_, log)| (log.generation, log.commit)).max()?;
    let complete = copies().filter(|(_, log)| (log.generation, log.end) >= committed);
    complete.max_by_key(|(_, log)| (log.tail_epoch, log.end)).map(|(node, _)| node)
}
