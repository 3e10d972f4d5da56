//! Changes of the set of voters: towards the configured number and an even spread over zones, and away from
//! nodes that leave.
//!
//! A candidate first gets the log as a learner. It votes only once it has nearly all of it and is heard: a
//! dead voter could block every decision. The number of voters grows from one odd number to the next.
//!
//! Votes leave before their nodes do (R11). A node that stops waits for that if other members can take the
//! votes; see [`may_stop`]. Only a voter that is gone for good makes the set smaller.

use super::resignation::Resignation;
use super::{Action, ControllerInput};
use crate::metadata::{Departure, MemberState};
use multibeam_model::Time;
use multibeam_wire::limits::VOTERS_MAX;
use multibeam_wire::link::{DiskId, Voters};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Entries that a learner may lack when it becomes a voter: a busy cluster commits as many in a moment.
pub const PROMOTE_LAG_MAX: u64 = 8;

/// See the module's documentation.
#[derive(Clone, Debug, Default)]
pub(super) struct VoterChange {
    /// Voters that are not heard or whose disk hangs, and since when.
    silent: Vec<(DiskId, Time)>,
    /// Learners that lack too much of the log to vote, and since when.
    lagging: BTreeMap<DiskId, Time>,
}

impl VoterChange {
    /// The next step, if one is needed.
    ///
    /// The controller calls it when it has no batch to propose. `None` also means that a change has to wait:
    /// for a commit, for a learner to catch up, or for a successor after this controller has resigned through
    /// `resignation` because it is to lose its vote.
    pub(super) fn next_step(
        &mut self,
        input: &ControllerInput<'_>,
        resignation: &mut Resignation,
        now: Time,
    ) -> Option<Action> {
        let raft = input.raft;
        // Raft allows only one change of voters at a time.
        if !raft.voters_committed {
            return None;
        }
        let voters = raft.voters.present.disks();
        if !raft.voters.before.is_empty() {
            // An earlier controller began this change. Until it is finished, no member can be removed.
            return Some(Action::ChangeVoters(voters.to_vec()));
        }
        self.silent.retain(|(disk, _)| voters.contains(disk) && !input.is_working(*disk, now));
        for disk in voters {
            if !input.is_working(*disk, now) && self.silent.iter().all(|(silent, _)| silent != disk) {
                self.silent.push((*disk, now));
            }
        }
        // `matched` has all nodes that get the log. Learners that are no members any more are dropped.
        let is_member = |disk: &DiskId| input.metadata.member_with(*disk).is_some();
        let left = raft.matched.keys().filter(|disk| !voters.contains(disk) && !is_member(disk));
        let left: Vec<DiskId> = left.copied().collect();
        if !left.is_empty() {
            return Some(Action::RemoveLearners(left));
        }
        let lagging =
            raft.matched.keys().filter(|disk| !voters.contains(disk) && !has_caught_up(input, **disk));
        self.lagging = lagging.map(|disk| (*disk, self.lagging.get(disk).copied().unwrap_or(now))).collect();

        // An excluded node keeps its vote, but cannot announce a stop. So the majority should not depend on
        // it either.
        let is_excluded =
            |disk| input.metadata.departed_with(disk).is_some_and(|gone| gone.reason == Departure::Excluded);
        let any_stops = voters.iter().any(|disk| is_stopping(input, *disk));
        let is_endangered = (any_stops || voters.iter().copied().any(is_excluded))
            && !raft.voters.majority(|disk| stays(input, disk, now));
        // Each of these returns the voters that there should be, or `None` if it has no change to make.
        let wanted = if is_endangered {
            self.with_majority(input, now).or_else(|| self.without_gone(input, now))
        } else {
            self.without_gone(input, now)
                .or_else(|| self.without_silent(input, now))
                .or_else(|| self.grown(input, now))
                .or_else(|| self.spread(input, now))
        }?;
        let working =
            wanted.iter().filter(|disk| input.is_working(**disk, now) && !is_stopping(input, **disk));
        // Otherwise nothing could be decided any more.
        if working.count() * 2 <= wanted.len() {
            return None;
        }
        if wanted.contains(&input.own.disk) {
            return change_to(input, wanted);
        }
        // A leader that dies while it removes itself may have the longest log. Then no voter could win until
        // it returns. So a successor makes the change, and gets a vote first if it has none.
        let staying: Vec<DiskId> = wanted.iter().copied().filter(|disk| stays(input, *disk, now)).collect();
        if !staying.iter().any(|disk| voters.contains(disk)) {
            return change_to(
                input,
                staying.into_iter().take(VOTERS_MAX - 1).chain([input.own.disk]).collect(),
            );
        }
        if resignation.resign(input, now) { None } else { change_to(input, wanted) }
    }

    /// The voters without those that will not return. The set is smaller than the present one if too few
    /// members can take a vote.
    fn without_gone(&self, input: &ControllerInput<'_>, now: Time) -> Option<Vec<DiskId>> {
        let voters = input.raft.voters.present.disks();
        let others: Vec<DiskId> = voters.iter().copied().filter(|disk| !is_gone(input, *disk)).collect();
        (others.len() < voters.len()).then(|| self.filled(input, others, voters.len(), now))
    }

    /// The voters with another member in place of one that has been silent for too long. Without a candidate
    /// it keeps its vote.
    fn without_silent(&self, input: &ControllerInput<'_>, now: Time) -> Option<Vec<DiskId>> {
        let voters = input.raft.voters.present.disks();
        let (silent, _) =
            self.silent.iter().find(|(_, since)| now.since(*since) >= input.config.voter_patience)?;
        let others = voters.iter().copied().filter(|disk| disk != silent).collect();
        Some(self.filled(input, others, voters.len(), now)).filter(|wanted| wanted.len() == voters.len())
    }

    /// As many voters as now, of which a majority stays. `None` if too few members can take a vote.
    fn with_majority(&self, input: &ControllerInput<'_>, now: Time) -> Option<Vec<DiskId>> {
        let voters = input.raft.voters.present.disks();
        if !can_move_votes(voters.len()) {
            return None;
        }
        let (staying, away): (Vec<_>, Vec<_>) = voters.iter().partition(|disk| stays(input, **disk, now));
        // Voters that are away keep the seats that no member can take, but fewer than the voters that stay.
        let mut wanted = self.filled(input, staying, voters.len(), now);
        let seats = (wanted.len().checked_sub(1)?).min(voters.len() - wanted.len());
        wanted.extend(away.into_iter().filter(|disk| !is_gone(input, *disk)).take(seats));
        (wanted.len() == voters.len()).then_some(wanted)
    }

    /// The next odd number of voters, up to the configured one.
    fn grown(&self, input: &ControllerInput<'_>, now: Time) -> Option<Vec<DiskId>> {
        let voters = input.raft.voters.present.disks();
        // An even number of voters tolerates no more failures than one voter fewer.
        let count = (voters.len() + 1) | 1;
        let wanted =
            (count <= input.config.voters).then(|| self.filled(input, voters.to_vec(), count, now))?;
        (wanted.len() == count).then_some(wanted)
    }

    /// The voters with one moved from the zone that has most to a zone that has at least two fewer.
    fn spread(&self, input: &ControllerInput<'_>, now: Time) -> Option<Vec<DiskId>> {
        let voters = input.raft.voters.present.disks();
        // The controller keeps its vote if it can, which saves an election.
        let rank = |disk: &DiskId| (in_zone_of(input, *disk, voters), *disk != input.own.disk);
        let crowded = voters.iter().copied().max_by_key(rank)?;
        let candidate = self.best_candidate(input, voters, now)?;
        let is_better = in_zone_of(input, candidate, voters) + 2 <= in_zone_of(input, crowded, voters);
        let others = voters.iter().copied().filter(|disk| *disk != crowded);
        (is_better && voters.iter().all(|disk| stays(input, *disk, now)))
            .then(|| others.chain([candidate]).collect())
    }

    /// Fills up `wanted` with the best candidates, to at most `count` voters.
    fn filled(
        &self,
        input: &ControllerInput<'_>,
        mut wanted: Vec<DiskId>,
        count: usize,
        now: Time,
    ) -> Vec<DiskId> {
        while wanted.len() < count
            && let Some(candidate) = self.best_candidate(input, &wanted, now)
        {
            wanted.push(candidate);
        }
        wanted
    }

    /// The member that should vote beside `others`: one from a zone that has fewest of them, and then the one
    /// with most of the log.
    fn best_candidate(&self, input: &ControllerInput<'_>, others: &[DiskId], now: Time) -> Option<DiskId> {
        // A learner whose disk hangs would hold up the change for ever.
        let is_stuck = |disk| {
            self.lagging
                .get(&disk)
                .is_some_and(|since| now.since(*since) >= input.config.consensus_timeout * 2)
        };
        let members = input.metadata.members().values();
        let candidates = members.filter(|member| {
            member.state == MemberState::Up
                && !input.raft.voters.contains(member.disk)
                && !others.contains(&member.disk)
                && input.is_alive(member.disk, now)
                && input.is_dialled(member.disk)
                && !is_stuck(member.disk)
        });
        let zones: Vec<&str> = others.iter().map(|disk| input.metadata.zone_of(*disk)).collect();
        let best = candidates.min_by_key(|member| {
            let in_zone = zones.iter().filter(|zone| **zone == member.zone).count();
            (in_zone, Reverse(input.raft.matched.get(&member.disk).copied().flatten()))
        });
        best.map(|member| member.disk)
    }
}

/// Whether this node, which has announced its stop, may end: it does not take the majority with it, or too
/// few members stay to form one. `voters`: the newest committed ones.
pub(crate) fn may_stop(input: &ControllerInput<'_>, voters: &Voters, now: Time) -> bool {
    let own = input.own.disk;
    let others_suffice = voters.before.is_empty() && voters.majority(|disk| stays(input, disk, now));
    let staying = input.metadata.members().values().filter(|member| stays(input, member.disk, now)).count();
    let lasting = voters.present.disks().iter().filter(|disk| !is_gone(input, **disk)).count();
    let would_change_help = can_move_votes(lasting) && 2 * staying > lasting;
    let is_dispensable =
        !voters.contains(own) || ((others_suffice || !would_change_help) && !is_gone(input, own));
    is_stopping(input, own) && is_dispensable
}

/// Whether a stop can move the votes of so many voters. A single vote can move only by way of two voters. The
/// cluster would then need both, because no stop lowers their number.
const fn can_move_votes(voters: usize) -> bool {
    voters > 1
}

pub(super) fn is_stopping(input: &ControllerInput<'_>, disk: DiskId) -> bool {
    input.metadata.member_with(disk).is_some_and(|member| member.state != MemberState::Up)
}

/// Whether the node of a disk is a member that works and is not about to stop.
pub(crate) fn stays(input: &ControllerInput<'_>, disk: DiskId, now: Time) -> bool {
    let is_up = input.metadata.member_with(disk).is_some_and(|member| member.state == MemberState::Up);
    is_up && input.is_working(disk, now) && input.is_dialled(disk)
}

/// Whether a disk is lost, or its node leaves or has left for good.
pub(crate) fn is_gone(input: &ControllerInput<'_>, disk: DiskId) -> bool {
    let metadata = input.metadata;
    let is_drained = match metadata.member_with(disk) {
        Some(member) => member.state == MemberState::Draining,
        None => metadata.departed_with(disk).is_some_and(|gone| gone.reason == Departure::Drained),
    };
    metadata.is_lost(disk) || is_drained
}

/// How many of `voters` are in the zone of that disk's node.
fn in_zone_of(input: &ControllerInput<'_>, disk: DiskId, voters: &[DiskId]) -> usize {
    let zone = input.metadata.zone_of(disk);
    voters.iter().filter(|voter| input.metadata.zone_of(**voter) == zone).count()
}

fn has_caught_up(input: &ControllerInput<'_>, learner: DiskId) -> bool {
    let matched = input.raft.matched.get(&learner).copied().flatten();
    matched.is_some_and(|matched| matched + PROMOTE_LAG_MAX >= input.raft.last_log)
}

/// Changes the voters, or first makes the new ones learners and lets them catch up.
///
/// `None` while a learner is still catching up.
fn change_to(input: &ControllerInput<'_>, voters: Vec<DiskId>) -> Option<Action> {
    let new = || voters.iter().copied().filter(|disk| !input.raft.voters.contains(*disk));
    if let Some(candidate) = new().find(|disk| !input.raft.matched.contains_key(disk)) {
        return Some(Action::AddLearner(candidate));
    }
    let are_ready = new().all(|disk| has_caught_up(input, disk));
    are_ready.then_some(Action::ChangeVoters(voters))
}
