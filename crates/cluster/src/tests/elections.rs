//! When a voter starts an election.

use super::*;
use multibeam_wire::link::{EntryId, Leadership};

/// Times at which node 1, one of three voters, stands within six seconds. `reports`: what the nodes that it
/// hears say. Its Raft begins a term each time, and never wins.
fn elections(reports: &[(u64, ConsensusReport)]) -> Vec<u64> {
    let mut agent = controller_of(3, &[1, 2, 3], &[]);
    let mut raft = RaftState { leads: false, is_controller: false, ..agent.raft_state().clone() };
    agent.handle_raft_state(raft.clone(), ms(0));
    let mut times = Vec::new();
    for now in (0..6000).step_by(50) {
        reports.iter().for_each(|(node, report)| answer(&mut agent, *node, *report, ms(now)));
        agent.tick(ms(now));
        if std::iter::from_fn(|| agent.poll_output()).any(|output| output == Output::Stand) {
            times.push(now);
            raft.term += 1;
            agent.handle_raft_state(raft.clone(), ms(now));
        }
    }
    times
}

fn report(leadership: Leadership) -> ConsensusReport {
    ConsensusReport { leadership, ..ConsensusReport::default() }
}

#[test]
fn voter_stands_once_a_majority_has_heard_no_leader_for_the_election_timeout() {
    let times = elections(&[(2, report(Leadership::None))]);
    assert!((300..=600).contains(&times[0]), "{times:?}");
}

#[test]
fn voter_does_not_stand_if_it_could_not_win_or_would_depose_a_leader() {
    let longer = ConsensusReport {
        last_entry: EntryId { index: 1, ..EntryId::default() },
        ..report(Leadership::None)
    };
    for reports in [
        &[][..],
        &[(2, longer)],
        &[(2, ConsensusReport { write_ms: 60_000, ..report(Leadership::None) })],
        &[(2, report(Leadership::Follows))],
        &[(2, report(Leadership::None)), (3, report(Leadership::Leads))],
    ] {
        assert!(elections(reports).is_empty(), "{reports:?}");
    }
}

/// Node 1 has logged its removal from the voters 1 and 2, and has crashed before node 2 got that entry.
/// Node 2 needs its vote, and cannot get it with a shorter log.
#[test]
fn leader_that_was_removing_itself_stands_until_that_is_committed() {
    for (author, voters_committed, expected) in [(101, false, true), (101, true, false), (102, false, false)]
    {
        let mut agent = controller_of(2, &[1, 2], &[]);
        let present = VoterSet::new([DiskId(102)]).unwrap();
        let raft = RaftState {
            leads: false,
            is_controller: false,
            voters: Voters { index: 9, present, before: VoterSet::default() },
            voters_committed,
            last_entry: EntryId { term: 1, leader: DiskId(author), index: 8 },
            ..agent.raft_state().clone()
        };
        agent.handle_raft_state(raft, ms(0));
        let stands = (0..2000).step_by(50).any(|now| {
            answer(&mut agent, 2, report(Leadership::None), ms(now));
            agent.tick(ms(now));
            std::iter::from_fn(|| agent.poll_output()).any(|output| output == Output::Stand)
        });
        assert_eq!(stands, expected, "entry of disk {author}, committed: {voters_committed}");
    }
}

/// Otherwise each election would be cut short by the next one.
#[test]
fn election_is_repeated_only_after_the_slowest_disk_could_have_finished_it() {
    let times = elections(&[(2, ConsensusReport { write_ms: 600, ..report(Leadership::None) })]);
    assert!(times.len() > 1, "{times:?}");
    assert!(times.windows(2).all(|pair| pair[1] - pair[0] >= 3 * 600 + 300), "{times:?}");
}

/// As when two voters stand at once, because the disk of their controller has begun to hang.
#[test]
fn slow_disk_that_the_majority_does_not_need_delays_no_election() {
    let hanging = ConsensusReport { write_ms: 1500, ..report(Leadership::None) };
    let times = elections(&[(2, report(Leadership::None)), (3, hanging)]);
    assert!(times[1] - times[0] < 1000, "{times:?}");
}

/// As when a leader has appended another entry after it resigned.
#[test]
fn voter_does_not_wait_for_the_election_of_one_that_cannot_win() {
    for (own_index, is_awaited) in [(0, true), (1, false)] {
        let mut agent = controller_of(3, &[1, 2, 3], &[]);
        let last_entry = EntryId { index: own_index, ..EntryId::default() };
        let raft = RaftState {
            leads: false,
            is_controller: false,
            term: 2,
            last_entry,
            ..agent.raft_state().clone()
        };
        let slow = ConsensusReport { write_ms: 600, ..report(Leadership::None) };
        answer(&mut agent, 2, slow, ms(0));
        agent.handle_raft_state(raft, ms(0));
        let stands = (0..1000).step_by(50).any(|now| {
            answer(&mut agent, 2, slow, ms(now));
            agent.tick(ms(now));
            std::iter::from_fn(|| agent.poll_output()).any(|output| output == Output::Stand)
        });
        assert_eq!(stands, !is_awaited, "with a log of {own_index} entries");
    }
}

/// A former leader that keeps pausing is heard once a second.
#[test]
fn election_is_not_cut_short_after_a_leader_was_heard_for_a_moment() {
    let mut agent = controller_of(3, &[1, 2, 3], &[]);
    let mut raft = RaftState { leads: false, is_controller: false, ..agent.raft_state().clone() };
    agent.handle_raft_state(raft.clone(), ms(0));
    let mut times = Vec::new();
    for now in (0..8000).step_by(50) {
        let leadership = if now % 1000 == 950 { Leadership::Follows } else { Leadership::None };
        answer(&mut agent, 2, ConsensusReport { write_ms: 600, ..report(leadership) }, ms(now));
        agent.tick(ms(now));
        if std::iter::from_fn(|| agent.poll_output()).any(|output| output == Output::Stand) {
            times.push(now);
            raft.term += 1;
            agent.handle_raft_state(raft.clone(), ms(now));
        }
    }
    assert!(times.len() > 1, "{times:?}");
    assert!(times.windows(2).all(|pair| pair[1] - pair[0] >= 3 * 600), "{times:?}");
}
