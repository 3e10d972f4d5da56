//! Elections: decides when this node's Raft asks for votes.
//!
//! The timers of openraft are not used. They take a leader that waits for its disk for a dead one, and without a pre-vote a
//! voter that was cut off deposes a leader that all others hear. Instead, each answer to a heartbeat says whether its sender
//! leads or hears a leader, and how long its log is. That is the pre-vote of section 9.6 of Ongaro's dissertation
//! (*Consensus: Bridging Theory and Practice*): a voter stands only if a majority hears no leader and would vote for it.

use super::controller::ControllerInput;
use crate::class::stable_hash;
use crate::time::Time;
use multibeam_wire::link::{ConsensusReport, DiskId, Leadership, Voters};
use std::time::Duration;

/// Durable writes that follow each other from the start of an election until the winner reports that it leads: its own vote,
/// that of another voter, and its first entry.
const ELECTION_WRITES: u32 = 3;

/// See the module's documentation.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Elections {
    term: u64,
    wait: Option<Wait>,
}

/// The time since which this voter could win an election.
#[derive(Clone, Copy, Debug)]
struct Wait {
    since: Time,
    after: Cause,
}

/// What began a [`Wait`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// A majority has lost its leader.
    NoLeader,
    /// This node has told its Raft to stand, which has not begun a term yet.
    Stood,
    /// A term has begun, so an election is under way.
    NewTerm,
}

impl Elections {
    /// Returns whether to start an election now.
    ///
    /// `own`: what this node reports. `voters`: the newest known ones; the log of a node that has lost its vote does not say
    /// so. `is_reluctant`: other voters would be better controllers, and get the time to win first.
    pub(super) fn update(
        &mut self,
        input: &ControllerInput<'_>,
        own: &ConsensusReport,
        voters: &Voters,
        is_reluctant: bool,
        now: Time,
    ) -> bool {
        let is_new_term = std::mem::replace(&mut self.term, input.facts.term) != input.facts.term;
        if !voters.contains(input.own.disk) || !would_win(input, own, now) {
            self.wait = None;
            return false;
        }
        let wait = self.wait.get_or_insert(Wait { since: now, after: Cause::NoLeader });
        if is_new_term {
            *wait = Wait { since: now, after: Cause::NewTerm };
        }
        let config = input.config;
        let election = election_time(input, own).min(config.consensus_timeout);
        let timeout = self::timeout(input, wait.since)
            + match wait.after {
                Cause::NoLeader => Duration::ZERO,
                Cause::Stood => config.consensus_timeout,
                Cause::NewTerm => election,
            };
        let delay = if is_reluctant { config.election_max * 2 + election } else { Duration::ZERO };
        let stands = now.since(wait.since) >= timeout + delay;
        if stands {
            *wait = Wait { since: now, after: Cause::Stood };
        }
        stands
    }
}

/// Whether a majority of the voters hears no leader, and has no more recent log than this node.
fn would_win(input: &ControllerInput<'_>, own: &ConsensusReport, now: Time) -> bool {
    let would_vote = |report: &ConsensusReport| {
        report.leadership == Leadership::None && report.last_entry <= own.last_entry
    };
    let supports = |disk: DiskId| {
        disk == input.own.disk || input.peers.consensus(disk, now).is_some_and(|report| would_vote(&report))
    };
    would_vote(own) && input.facts.voters.contains(input.own.disk) && input.facts.voters.majority(supports)
}

/// How long an election takes with the slowest disk and the longest round trip among the voters.
fn election_time(input: &ControllerInput<'_>, own: &ConsensusReport) -> Duration {
    let peers = || input.facts.voters.all().filter_map(|disk| input.peers.get(disk));
    let write_ms = peers().filter_map(|peer| Some(peer.consensus?.write_ms)).fold(own.write_ms, u32::max);
    let round_trip = peers().filter_map(|peer| peer.round_trip).max().unwrap_or_default();
    Duration::from_millis(write_ms.into()) * ELECTION_WRITES + round_trip * 2
}

/// A time between `election_min` and `election_max` that differs between voters, and from one wait to the next.
fn timeout(input: &ControllerInput<'_>, since: Time) -> Duration {
    let (min, max) = (input.config.election_min, input.config.election_max);
    let drawn = stable_hash([input.own.disk.0.to_le_bytes(), since.0.to_le_bytes()].as_flattened());
    min + max.saturating_sub(min) * (drawn % 1024) as u32 / 1024
}
