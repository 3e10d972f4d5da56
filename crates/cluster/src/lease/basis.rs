//! The set of voters under which a voter grants leases, also while that set changes (R7).
//!
//! A voter may grant under a set once it has applied it, because it then knows all removals that earlier
//! voters decided. If it granted nothing between appending a new set and applying it, every lease would lapse
//! during a commit on slow disks.

use crate::RaftState;
use multibeam_wire::link::{VoterSet, Voters};

/// Entries that a pending set may be ahead of what was applied under the previous set. A removal that a third
/// set has decided would need five: two to change to that set, the removal, and two to change again.
const PENDING_ENTRIES_MAX: u64 = 4;

/// See the module's documentation.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct GrantBasis {
    /// The last set that was both applied and the newest in the log.
    voters: Voters,
    /// The last entry that was applied at that time.
    applied: u64,
}

impl GrantBasis {
    pub(crate) const fn update(&mut self, raft: &RaftState) {
        if raft.applied >= raft.voters.index {
            *self = Self { voters: raft.voters, applied: raft.applied };
        }
    }

    /// The applied set whose voters may grant, and the pending set whose majority those grants need in
    /// addition. Both are empty if this node has to apply more of its log first.
    pub(crate) fn sets(&self, raft: &RaftState) -> (Voters, VoterSet) {
        let newest = raft.voters;
        // With another change in between, the voters of that set could have removed a node that this voter
        // still takes for a member.
        let follows = newest.before.is_empty() || newest.before == self.voters.present;
        if raft.applied >= newest.index {
            (newest, VoterSet::default())
        } else if follows && newest.index <= self.applied + PENDING_ENTRIES_MAX {
            (self.voters, newest.present)
        } else {
            Default::default()
        }
    }
}
