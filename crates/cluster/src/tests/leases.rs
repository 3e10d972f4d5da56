//! Leases that a voter grants.

use super::*;
use crate::LeaseRequests;
use multibeam_wire::link::{Lease, LinkHeartbeat};

/// Sends a heartbeat of node 2 and returns the answer.
fn heartbeat(agent: &mut Agent, number: u64, now: Time) -> Lease {
    agent.handle_heartbeat(DiskId(102), &LinkHeartbeat { number, epoch: Epoch(1) }, now)
}

/// With older metadata it could grant a lease to a node that was fenced by the former voters and removed.
#[test]
fn voter_grants_only_once_it_has_applied_its_newest_voters() {
    let mut agent = agent();
    agent.handle_metadata(metadata(&[&[join(1, 1, 101), join(2, 1, 102)]]), ms(0));
    link(&mut agent, 2, ms(0));
    for (number, applied) in [(1, 4), (2, 5), (3, 6)] {
        let now = ms(number * 1000);
        agent.handle_raft_state(
            RaftState { is_controller: false, applied, ..as_controller(set(&[1]), set(&[])) },
            now,
        );
        let lease = heartbeat(&mut agent, number, now);
        assert_eq!(
            (lease.granted, lease.voters.index),
            if applied >= 5 { (true, 5) } else { (false, 0) },
            "to another, with {applied} entries"
        );
        agent.tick(now);
        assert_eq!(agent.lease_until(now).is_some(), applied >= 5, "to itself, with {applied} entries");
    }
    assert_eq!(agent.lease_requests(), LeaseRequests { granted: 2, refused: 1 });
}

/// On slow disks, it takes longer than a lease until a new set is applied.
#[test]
fn voter_goes_on_granting_while_the_next_set_of_voters_is_pending() {
    let mut agent = agent();
    agent.handle_metadata(metadata(&[&[join(1, 1, 101), join(2, 1, 102)]]), ms(0));
    link(&mut agent, 2, ms(0));
    let raft = RaftState { is_controller: false, ..as_controller(set(&[1]), set(&[])) };
    agent.handle_raft_state(raft.clone(), ms(0));
    let one = set(&[1]);
    let two = set(&[1, 2]);
    for (index, before, is_granted) in
        [(10, one, true), (13, set(&[]), true), (14, one, false), (12, set(&[2]), false)]
    {
        let voters = Voters { index, present: two, before };
        agent.handle_raft_state(RaftState { voters, ..raft.clone() }, ms(0));
        let lease = heartbeat(&mut agent, index, ms(1000));
        assert_eq!(lease.granted, is_granted, "{voters:?}");
        assert!(!is_granted || (lease.voters, lease.pending) == (raft.voters, two));
    }
}

#[test]
fn node_without_a_vote_grants_nothing() {
    let mut agent = agent();
    agent.handle_metadata(metadata(&[&[join(1, 1, 101), join(2, 1, 102)]]), ms(0));
    link(&mut agent, 2, ms(0));
    for (number, (present, expected)) in [(&[2][..], false), (&[1, 2], true)].into_iter().enumerate() {
        agent.handle_raft_state(
            RaftState { is_controller: false, ..as_controller(set(present), set(&[])) },
            ms(1),
        );
        let lease = heartbeat(&mut agent, number as u64, ms(2));
        assert_eq!(lease.granted, expected, "{present:?} vote");
    }
    assert_eq!(
        agent.lease_requests(),
        LeaseRequests { granted: 1, refused: 0 },
        "only answers of a voter are counted"
    );
}

/// A voter whose disk stalls gets nothing from Raft. Grants count only with the new epoch, and the lease that
/// it has ends 400 ms after a heartbeat.
#[test]
fn voter_that_lags_gets_metadata_in_time_to_keep_its_lease() {
    let mut agent = agent();
    let raft = RaftState { is_controller: false, ..as_controller(set(&[1, 2]), set(&[])) };
    agent.handle_raft_state(raft, ms(0));
    agent.handle_metadata(metadata(&[&[join(1, 1, 101)], &[join(2, 1, 102)]]), ms(0));
    link(&mut agent, 2, ms(0));
    let mut sent = Vec::new();
    for number in 1..=5 {
        heartbeat(&mut agent, number, ms(number * 100));
        let outputs = std::iter::from_fn(|| agent.poll_output());
        let states = outputs.filter(|output| matches!(output, Output::State { to: DiskId(102), .. }));
        sent.extend(states.map(|_| number));
    }
    assert_eq!(sent, [1]);
}
