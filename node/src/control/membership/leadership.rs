//! Converts the status of the consensus into the state that the agent needs, above all whether this node is
//! the leader.

use crate::control::base::millis;
use multibeam_cluster::RaftState;
use multibeam_consensus::{Role, Status};
use multibeam_model::Time;
use std::time::Duration;

/// State that is kept between two readings of the status.
#[derive(Debug, Default)]
pub(super) struct LeaderWatch {
    elected: Option<Elected>,
}

/// The last term in which this node led the consensus.
#[derive(Clone, Copy, Debug)]
struct Elected {
    term: u64,
    at: Time,
    /// The last entry of the log at that time.
    last_log: Option<u64>,
}

impl LeaderWatch {
    /// Converts the present `status` for the agent. A leader does not count as one after `timeout` without an
    /// answer of a majority, unless it is the only voter. `write_time` is the duration of this node's latest
    /// disk write, and is only passed on.
    pub(super) fn raft_state(
        &mut self,
        status: Status,
        write_time: Duration,
        timeout: Duration,
        now: Time,
    ) -> RaftState {
        let is_leader = status.role == Role::Leader;
        if is_leader && self.elected.is_none_or(|elected| elected.term != status.term) {
            self.elected = Some(Elected { term: status.term, at: now, last_log: status.last_log });
        }
        // Indexes count from 1 in `voters.index`, and from 0 in the log.
        let count = |index: Option<u64>| index.map_or(0, |index| index + 1);
        let voters_committed = count(status.committed) >= status.voters.index;
        let is_alone = status.voters.before.is_empty() && status.voters.present.disks().len() == 1;
        let leading = self.elected.filter(|elected| {
            is_leader && (is_alone || status.quorum_acked.unwrap_or(now.since(elected.at)) < timeout)
        });
        RaftState {
            leads: leading.is_some(),
            // A new leader proposes nothing until its metadata contains everything that was in its log when
            // its term began.
            is_controller: leading.is_some_and(|elected| status.applied >= elected.last_log),
            term: status.term,
            voters: status.voters,
            voters_committed,
            applied: count(status.applied),
            last_log: status.last_log.unwrap_or(0),
            last_entry: status.last_entry,
            write_ms: u32::try_from(millis(write_time)).unwrap_or(u32::MAX),
            matched: status.replication,
        }
    }
}
