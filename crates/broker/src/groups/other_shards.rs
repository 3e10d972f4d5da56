//! [`OtherShards`]: the last member list of each other shard that has members of a group.
//!
//! A member list can be evicted or lost before this shard has read it, and it may have been the one in which
//! a member left. After a gap, this shard therefore has the others publish their member lists again, and
//! drops those that do not come.

use super::Roster;
use multibeam_model::Time;
use multibeam_model::routes::Routes;
use multibeam_wire::link::NodeId;
use std::collections::BTreeMap;
use std::time::Duration;

/// Time for the other shards to publish their member lists again. A slow one may lose partitions until its
/// member list has come.
const DOUBT_MAX: Duration = Duration::from_secs(5);

/// A node, and the number of one of its shards.
type ShardName = (NodeId, u16);

#[derive(Debug, Default)]
pub(super) struct OtherShards {
    rosters: BTreeMap<ShardName, Roster>,
    /// The number of gaps in the watch on the member lists.
    gaps: u64,
    /// The shards that have not published a member list since a gap.
    doubted: BTreeMap<ShardName, Doubt>,
}

#[derive(Clone, Copy, Debug)]
enum Doubt {
    /// No member list of this shard has asked for a repetition yet. One with at least this number of gaps
    /// does.
    NotAsked { gaps: u64 },
    /// The member list is dropped at this time.
    Until(Time),
}

/// What a member list has changed.
pub(super) struct Changes {
    pub(super) have_members_changed: bool,
    /// Its shard is new or has had a gap, and needs the member list of this one again. A new shard can't tell
    /// whether that was evicted before it came.
    pub(super) needs_own_roster: bool,
}

impl OtherShards {
    pub(super) const fn gaps(&self) -> u64 {
        self.gaps
    }

    /// The member lists of the shards whose nodes are members of the cluster.
    pub(super) fn live<'a>(&'a self, routes: &'a Routes) -> impl Iterator<Item = &'a Roster> {
        self.rosters.values().filter(|roster| routes.is_member(roster.node))
    }

    /// Replaces the member list of another shard, and ends any doubt about it.
    pub(super) fn handle_roster(&mut self, roster: Roster) -> Changes {
        let shard = (roster.node.node, roster.shard);
        self.doubted.remove(&shard);
        let before = self.rosters.remove(&shard);
        let changes = Changes {
            have_members_changed: before
                .as_ref()
                .is_none_or(|before| before.node != roster.node || before.members != roster.members),
            needs_own_roster: !roster.members.is_empty()
                && before.is_none_or(|before| before.node != roster.node || before.gaps != roster.gaps),
        };
        // An empty member list is the last one of a shard that has left the group.
        if !roster.members.is_empty() {
            self.rosters.insert(shard, roster);
        }
        changes
    }

    /// The watch has missed member lists. That does not extend the time of a shard that is doubted already.
    pub(super) fn handle_gap(&mut self) {
        self.gaps += 1;
        for shard in self.rosters.keys() {
            self.doubted.entry(*shard).or_insert(Doubt::NotAsked { gaps: self.gaps });
        }
    }

    /// This shard has read back its own member list, so the others can see it too. Only now does their time
    /// for a repetition begin.
    pub(super) fn handle_own_roster(&mut self, own: &Roster, now: Time) {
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

    /// Drops the member lists that were not published again in time. Returns whether there were any.
    pub(super) fn remove_silent(&mut self, now: Time) -> bool {
        let before = self.rosters.len();
        let is_over = |_: &ShardName, doubt: &mut Doubt| doubt.deadline().is_some_and(|at| at <= now);
        for (shard, _) in self.doubted.extract_if(.., is_over) {
            self.rosters.remove(&shard);
        }
        self.rosters.len() < before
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

    fn roster(shard: u16, gaps: u64) -> Roster {
        Roster { shard, gaps, members: vec![shard.into()], ..Roster::default() }
    }

    #[test]
    fn roster_that_is_not_repeated_after_a_gap_is_dropped() {
        let mut others = OtherShards::default();
        others.handle_roster(roster(1, 0));
        others.handle_roster(roster(2, 0));
        others.handle_gap();
        others.handle_own_roster(&roster(0, 0), Time(0));
        assert_eq!(others.next_removal(), None, "that roster is from before the gap");
        others.handle_own_roster(&roster(0, 1), Time(0));
        // A further gap must not keep the member list for longer.
        others.handle_gap();
        others.handle_own_roster(&roster(0, 2), Time(0) + DOUBT_MAX / 2);
        others.handle_roster(roster(2, 0));
        assert!(!others.remove_silent(Time(0) + DOUBT_MAX / 2));
        assert!(others.remove_silent(Time(0) + DOUBT_MAX));
        assert_eq!(Vec::from_iter(others.rosters.values()), [&roster(2, 0)]);
        assert_eq!(others.next_removal(), None);
    }

    #[test]
    fn new_shard_and_each_of_its_gaps_ask_for_one_repetition() {
        let mut others = OtherShards::default();
        let asks = [0, 0, 1, 1, 3].map(|gaps| others.handle_roster(roster(1, gaps)).needs_own_roster);
        assert_eq!(asks, [true, false, true, false, true]);
    }
}
