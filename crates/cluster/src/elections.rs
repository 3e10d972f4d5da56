//! Elections: decides when this node's Raft asks for votes.
//!
//! The timers of openraft are not used. They take a leader that waits for its disk for a dead one, and
//! without a pre-vote a voter that was cut off deposes a leader that all others hear. Instead, each answer to
//! a heartbeat says whether its sender leads or hears a leader, and how long its log is. That is the pre-vote
//! of section 9.6 of Ongaro's dissertation ("Consensus: Bridging Theory and Practice"): a voter stands only
//! if a majority hears no leader and would vote for it.
//!
//! One term can have two successive leaders, because openraft orders leaders by term and then by disk id. A
//! voter that has accepted the one with the higher id rejects the other.

use crate::controller::ControllerInput;
use multibeam_model::Time;
use multibeam_model::class::stable_hash;
use multibeam_wire::link::{ConsensusReport, DiskId, Leadership, Voters};
use std::time::Duration;

/// Durable writes that follow each other from the start of an election until the winner reports that it
/// leads: its own vote, that of another voter, and its first entry.
const ELECTION_WRITES: u32 = 3;

/// See the module's documentation.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Elections {
    term: u64,
    /// Since when this voter could win an election.
    could_win_since: Option<Time>,
    /// The last election, which a new one must not cut short. It is remembered while the voter could not win,
    /// because a former leader that is heard now and then interrupts that time.
    last: Option<Election>,
}

#[derive(Clone, Copy, Debug)]
struct Election {
    since: Time,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// This node has told its Raft to stand, which has not begun a term yet.
    Stood,
    /// That term has begun, so this node's election is under way.
    OwnTerm,
    /// Another voter has begun a term.
    NewTerm,
}

impl Elections {
    /// Returns whether to start an election now.
    ///
    /// `own`: what this node reports. `voters`: the newest known ones; the log of a node that has lost its
    /// vote does not say so. `is_reluctant`: other voters would be better controllers, and get the time to
    /// win first.
    pub(crate) fn update(
        &mut self,
        input: &ControllerInput<'_>,
        own: &ConsensusReport,
        voters: &Voters,
        is_reluctant: bool,
        now: Time,
    ) -> bool {
        self.observe_term(input.raft.term, now);
        if !may_stand(input, voters) || !would_win(input, own, now) {
            self.could_win_since = None;
            return false;
        }
        let since = *self.could_win_since.get_or_insert(now);
        let config = input.config;
        let election = election_time(input, own, now).min(config.consensus_timeout);
        // Waiting for other voters is of no use if all their logs are too old to win.
        let has_rival = has_rival(input, own, now);
        // A new election would interrupt one that is still under way, which can take long on slow disks.
        let end_of_last = self.last.map(|last| match last.stage {
            Stage::Stood => last.since + config.consensus_timeout,
            Stage::OwnTerm => last.since + election,
            Stage::NewTerm if has_rival => last.since + election,
            Stage::NewTerm => last.since,
        });
        // The random time-out is seeded with the start of the last election, because its estimated end
        // changes.
        let timeout = timeout(input, self.last.map_or(since, |last| last.since.max(since)));
        // The logs of the others only lag for a moment while a controller that has resigned still replicates
        // to them.
        let delay = if is_reluctant && (has_rival || input.raft.leads) {
            config.election_max * 2 + election
        } else {
            Duration::ZERO
        };
        let stands = now >= end_of_last.unwrap_or(since).max(since) + timeout + delay;
        if stands {
            self.last = Some(Election { since: now, stage: Stage::Stood });
        }
        stands
    }

    /// Takes a new term of the Raft as the start of an election: of this node's own if it has just stood, and
    /// otherwise of another voter's.
    fn observe_term(&mut self, term: u64, now: Time) {
        let before = std::mem::replace(&mut self.term, term);
        // A process that starts reads the term of an earlier election from its disk.
        if before == term || (before == 0 && self.could_win_since.is_none()) {
            return;
        }
        let has_stood = self.last.is_some_and(|last| last.stage == Stage::Stood);
        let stage = if has_stood { Stage::OwnTerm } else { Stage::NewTerm };
        self.last = Some(Election { since: now, stage });
    }
}

/// Whether this node may be a candidate. `newest` are the newest voters that it knows of.
///
/// A leader that has logged its own removal may be needed until that is committed, because the other voters
/// cannot get its vote with their shorter logs (section 4.2.2 of the dissertation).
fn may_stand(input: &ControllerInput<'_>, newest: &Voters) -> bool {
    let (raft, own) = (input.raft, input.own.disk);
    if raft.voters.contains(own) {
        return newest.contains(own);
    }
    *newest == raft.voters && !raft.voters_committed && raft.last_entry.leader == own
}

/// Whether a majority of the voters hears no leader, and has no more recent log than this node.
fn would_win(input: &ControllerInput<'_>, own: &ConsensusReport, now: Time) -> bool {
    let voters = &input.raft.voters;
    let supports = |disk: DiskId| disk == input.own.disk || would_support(input, own, disk, now);
    own.leadership == Leadership::None && voters.majority(supports)
}

/// Whether another voter would give its vote to this node.
fn would_support(input: &ControllerInput<'_>, own: &ConsensusReport, disk: DiskId, now: Time) -> bool {
    // A voter whose disk hangs cannot store a vote.
    let report = input.peers.consensus(disk, now).filter(|_| input.is_working(disk, now));
    report.is_some_and(|report| report.leadership == Leadership::None && report.last_entry <= own.last_entry)
}

/// Whether the log of another voter is recent enough for the votes of a majority.
fn has_rival(input: &ControllerInput<'_>, own: &ConsensusReport, now: Time) -> bool {
    let last_entry = |disk: DiskId| {
        let report = if disk == input.own.disk { Some(*own) } else { input.peers.consensus(disk, now) };
        report.filter(|_| input.is_working(disk, now)).map(|report| report.last_entry)
    };
    let voters = &input.raft.voters;
    let mut rivals = voters.all().filter(|disk| *disk != input.own.disk).filter_map(last_entry);
    rivals.any(|rival| voters.majority(|disk| last_entry(disk).is_some_and(|entry| entry <= rival)))
}

/// How long an election takes with the longest round trip among the voters, and the slowest disk that this
/// node needs for a majority. A disk that has begun to hang must not delay the election that replaces it.
fn election_time(input: &ControllerInput<'_>, own: &ConsensusReport, now: Time) -> Duration {
    let voters = &input.raft.voters;
    let peers = || voters.all().filter_map(|disk| input.peers.get(disk));
    let write_ms_of = |disk: DiskId| {
        let peer = input.peers.get(disk).filter(|_| would_support(input, own, disk, now));
        if disk == input.own.disk { Some(own.write_ms) } else { peer.map(|peer| peer.write_ms) }
    };
    let suffices =
        |limit_ms: &u32| voters.majority(|disk| write_ms_of(disk).is_some_and(|ms| ms <= *limit_ms));
    let write_ms = voters.all().filter_map(write_ms_of).filter(suffices).min().unwrap_or(0).max(own.write_ms);
    let round_trip = peers().filter_map(|peer| peer.round_trip).max().unwrap_or_default();
    Duration::from_millis(write_ms.into()) * ELECTION_WRITES + round_trip * 2
}

/// A time between `election_min` and `election_max` that differs between voters, and from one wait to the
/// next.
fn timeout(input: &ControllerInput<'_>, since: Time) -> Duration {
    let min = input.config.election_min;
    let max = input.config.election_max;
    let drawn = stable_hash([input.own.disk.0.to_le_bytes(), since.0.to_le_bytes()].as_flattened());
    min + max.saturating_sub(min) * (drawn % 1024) as u32 / 1024
}
