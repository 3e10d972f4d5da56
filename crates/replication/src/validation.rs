//! [`Validation`]: a leader that has just started compares its log with those of other replicas before it
//! leads (D8).
//!
//! Its disk may have gone back to an earlier state, as after a restore from a snapshot of the volume. Each
//! acknowledged message is on `min_in_sync` disks, so asking `min_in_sync` − 1 others finds a replica that
//! still has all of them. Without this comparison, the OPEN of such a leader would delete them on the other
//! replicas.

use multibeam_model::Replica;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::routes::PartitionInfo;
use multibeam_wire::link::NodeId;

/// The result of comparing the log of one replica with that of the leader.
#[derive(Debug)]
struct Answer {
    replica: Replica,
    /// Whether the replica may have acknowledged messages that the leader lacks.
    is_ahead: bool,
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub(crate) struct Validation {
    /// The latest answer of each node.
    answers: Vec<Answer>,
}

impl Validation {
    pub(crate) fn add_answer(&mut self, from: Replica, is_ahead: bool) {
        self.answers.retain(|answer| answer.replica.node != from.node);
        self.answers.push(Answer { replica: from, is_ahead });
    }

    /// Other replicas prove nothing, because commits have not waited for them.
    fn in_sync_answers<'a>(&'a self, record: &'a PartitionInfo) -> impl Iterator<Item = &'a Answer> {
        self.answers.iter().filter(|answer| record.in_sync.contains(&answer.replica))
    }

    /// A member of the cluster that is ahead, and has to lead instead.
    pub(crate) fn successor(&self, record: &PartitionInfo) -> Option<NodeId> {
        self.in_sync_answers(record)
            .find(|answer| answer.is_ahead && !record.absent.contains(&answer.replica))
            .map(|answer| answer.replica.node)
    }

    /// Whether enough replicas have no more than the leader, and no member has more.
    pub(crate) fn is_complete(&self, record: &PartitionInfo) -> bool {
        if mutations::on(Mutation::LeadsUnvalidated) {
            return true;
        }
        // Replicas that are lost for good will never answer, so the leader does not wait for them.
        let living_others = record.in_sync.len().saturating_sub(1 + record.dead);
        let needed = living_others.min(record.min_in_sync.saturating_sub(1));
        let confirmed = self.in_sync_answers(record).filter(|answer| !answer.is_ahead).count();
        confirmed >= needed && self.successor(record).is_none()
    }
}
