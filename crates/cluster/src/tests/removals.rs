//! Fencing and removal of members.

use super::*;
use crate::{FenceRequest, FenceTarget, FenceVote, RevocationWatch};

fn target(node: u64, joined: u64) -> FenceTarget {
    FenceTarget { node: NodeId(node), incarnation: Incarnation(1), joined }
}

/// Voters fenced node 1, then it became controller. Only the controller can decide about the fence, and
/// without that the node would never get a lease again.
#[test]
fn fenced_controller_removes_itself() {
    let mut agent = agent();
    agent.handle_metadata(metadata(&[&[join(1, 1, 101), join(2, 1, 102), join(3, 1, 103)]]), ms(0));
    link(&mut agent, 2, ms(0));
    link(&mut agent, 3, ms(0));
    agent.handle_raft_state(as_controller(set(&[1, 2, 3]), set(&[])), ms(1));
    let own = target(1, 1);
    let requests = vec![FenceRequest { target: own, forced: true }];
    assert_eq!(actions(&mut agent).len(), 3);
    agent.handle_fence_votes(DiskId(102), &[], &[own], ms(2));
    agent.mark_heard(DiskId(102), ms(101));
    agent.mark_heard(DiskId(103), ms(101));
    agent.tick(ms(101));
    let request = |voter, requests: &[FenceRequest]| Action::RequestFences {
        voter: DiskId(voter),
        requests: requests.to_vec(),
    };
    assert_eq!(actions(&mut agent), [request(101, &[]), request(102, &requests), request(103, &requests)]);
    for voter in [102, 101] {
        let votes = [(own, FenceVote::Cast { effective_in_us: 0 })];
        agent.handle_fence_votes(DiskId(voter), &votes, &[own], ms(102));
    }
    agent.mark_heard(DiskId(102), ms(441));
    agent.mark_heard(DiskId(103), ms(441));
    agent.tick(ms(440));
    assert_eq!(operations(&mut agent), []);
    agent.tick(ms(441));
    let removed =
        vec![Op::Remove { node: own.node, incarnation: own.incarnation, reason: Departure::Failed }];
    assert_eq!(operations(&mut agent), [Action::Propose(Batch { if_epoch: None, ops: removed })]);
}

/// Node 3 was removed and has joined again in the same incarnation. Votes about its earlier membership are
/// decided, also if a voter has not seen that yet or its answer is late.
#[test]
fn fence_votes_about_an_earlier_membership_are_ignored() {
    let mut agent = agent();
    let members = [join(1, 1, 101), join(2, 1, 102), join(3, 1, 103)];
    let out = Op::Remove { node: NodeId(3), incarnation: Incarnation(1), reason: Departure::Failed };
    agent.handle_metadata(metadata(&[&members, std::slice::from_ref(&out), &[join(3, 1, 103)]]), ms(0));
    link(&mut agent, 2, ms(0));
    link(&mut agent, 3, ms(0));
    agent.handle_raft_state(as_controller(set(&[1, 2, 3]), set(&[])), ms(0));
    agent.handle_fence_votes(DiskId(102), &[], &[target(3, 1)], ms(1));
    let requests = |agent: &mut Agent| {
        let request = actions(agent).into_iter().filter_map(|action| match action {
            Action::RequestFences { requests, .. } => Some(requests),
            Action::Propose(_)
            | Action::AddLearner(_)
            | Action::RequestLogs
            | Action::RemoveLearners(_)
            | Action::ChangeVoters(_) => None,
        });
        request.flatten().collect::<Vec<_>>()
    };
    agent.tick(ms(101));
    assert_eq!(requests(&mut agent), [], "node 3 is heard");
    for after in 2..=10 {
        agent.mark_heard(DiskId(102), ms(after * 100));
        agent.tick(ms(after * 100));
    }
    assert!(
        requests(&mut agent).contains(&FenceRequest { target: target(3, 3), forced: false }),
        "node 3 is silent"
    );
    let votes = |joined| [(target(3, joined), FenceVote::Cast { effective_in_us: 0 })];
    for voter in [101, 102] {
        agent.handle_fence_votes(DiskId(voter), &votes(1), &[], ms(1001));
    }
    assert_eq!(operations(&mut agent), []);
    for voter in [101, 102] {
        agent.handle_fence_votes(DiskId(voter), &votes(3), &[], ms(1002));
    }
    assert_eq!(operations(&mut agent), [Action::Propose(Batch { if_epoch: None, ops: vec![out] })]);
}

/// Node 1 is cut off, so all others seem silent. Its own fencing votes would have them all removed once it is
/// back.
#[test]
fn controller_without_a_majority_sends_no_fence_requests() {
    let mut agent = agent();
    agent.handle_metadata(metadata(&[&[join(1, 1, 101), join(2, 1, 102), join(3, 1, 103)]]), ms(0));
    link(&mut agent, 2, ms(0));
    link(&mut agent, 3, ms(0));
    agent.handle_raft_state(as_controller(set(&[1, 2, 3]), set(&[])), ms(0));
    assert_eq!(actions(&mut agent).len(), 3);
    for tick in 1..=20 {
        agent.tick(ms(tick * 100));
    }
    let early = actions(&mut agent).len();
    agent.tick(ms(2100));
    assert_eq!((early, actions(&mut agent)), (0, vec![]));
    let request = |voter, requests: &[FenceRequest]| Action::RequestFences {
        voter: DiskId(voter),
        requests: requests.to_vec(),
    };
    // Node 2 is back, and node 3 may be about to.
    for at in [2150, 2250, 2350] {
        agent.mark_heard(DiskId(102), ms(at));
        agent.tick(ms(at));
    }
    assert_eq!(actions(&mut agent), [101, 102, 103].map(|voter| request(voter, &[])));
    agent.mark_heard(DiskId(102), ms(2450));
    agent.tick(ms(2450));
    let requests = vec![FenceRequest { target: target(3, 1), forced: false }];
    assert_eq!(actions(&mut agent), [request(101, &[]), request(102, &requests), request(103, &requests)]);
    let votes = [(target(3, 1), FenceVote::Cast { effective_in_us: 0 })];
    agent.handle_fence_votes(DiskId(102), &votes, &[target(3, 1)], ms(2460));
    assert_eq!(
        actions(&mut agent),
        [request(101, &requests), request(102, &[]), request(103, &requests)],
        "the own vote comes last"
    );
}

/// The process was paused for three seconds. Frames that arrived meanwhile are read first.
#[test]
fn controller_that_stood_still_listens_before_it_fences() {
    let mut agent = agent();
    agent.handle_metadata(metadata(&[&[join(1, 1, 101), join(2, 1, 102), join(3, 1, 103)]]), ms(0));
    link(&mut agent, 2, ms(0));
    link(&mut agent, 3, ms(0));
    agent.handle_raft_state(as_controller(set(&[1, 2, 3]), set(&[])), ms(0));
    agent.mark_heard(DiskId(102), ms(3000));
    agent.tick(ms(3000));
    let count = |agent: &mut Agent| {
        let request = actions(agent).into_iter().filter_map(|action| match action {
            Action::RequestFences { requests, .. } => Some(requests.len()),
            Action::Propose(_)
            | Action::AddLearner(_)
            | Action::RequestLogs
            | Action::RemoveLearners(_)
            | Action::ChangeVoters(_) => None,
        });
        request.sum::<usize>()
    };
    assert_eq!(count(&mut agent), 0);
    for after in (100..400).step_by(100) {
        agent.mark_heard(DiskId(102), ms(3000 + after));
        agent.tick(ms(3000 + after));
    }
    assert_eq!(count(&mut agent), 0, "silent for less than silent_after");
    agent.mark_heard(DiskId(102), ms(3400));
    agent.tick(ms(3400));
    assert_eq!(count(&mut agent), 2);
}

/// Node 3 was the controller and has failed. Its successor heard nothing of it during the election, and
/// removes it at once.
#[test]
fn new_controller_removes_a_member_that_was_silent_before_the_election() {
    for index_changes in [false, true] {
        let mut agent = agent();
        agent.handle_metadata(metadata(&[&[join(1, 1, 101), join(2, 1, 102), join(3, 1, 103)]]), ms(0));
        link(&mut agent, 2, ms(0));
        link(&mut agent, 3, ms(0));
        let controller = as_controller(set(&[1, 2, 3]), set(&[]));
        let mut follower = RaftState { is_controller: false, ..controller.clone() };
        if index_changes {
            // The voters are the same as before, but others may have been in force in between.
            follower.voters.index -= 1;
        }
        agent.handle_raft_state(follower, ms(0));
        for tick in 1..10 {
            agent.mark_heard(DiskId(102), ms(tick * 100));
            agent.tick(ms(tick * 100));
        }
        assert_eq!(actions(&mut agent), []);
        agent.handle_raft_state(controller, ms(950));
        let requests = vec![FenceRequest { target: target(3, 1), forced: false }];
        let request = |voter, requests: &[FenceRequest]| Action::RequestFences {
            voter: DiskId(voter),
            requests: requests.to_vec(),
        };
        let first = [request(101, &[]), request(102, &requests), request(103, &requests)];
        assert_eq!(actions(&mut agent), first);
        let votes = [(target(3, 1), FenceVote::Cast { effective_in_us: 0 })];
        agent.handle_fence_votes(DiskId(102), &votes, &[target(3, 1)], ms(952));
        let second = [request(101, &requests), request(102, &[]), request(103, &requests)];
        assert_eq!(actions(&mut agent), second, "the own vote follows at once");
        agent.handle_fence_votes(DiskId(101), &votes, &[target(3, 1)], ms(954));
        let removal = Op::Remove { node: NodeId(3), incarnation: Incarnation(1), reason: Departure::Failed };
        let removed = [Action::Propose(Batch { if_epoch: None, ops: vec![removal] })];
        if index_changes {
            assert_eq!(operations(&mut agent), [], "leases of earlier voters may be in force");
            for tick in 10..14 {
                agent.mark_heard(DiskId(102), ms(tick * 100));
                agent.tick(ms(tick * 100 - 11));
            }
            assert_eq!(operations(&mut agent), []);
            agent.tick(ms(1390));
        }
        assert_eq!(operations(&mut agent), removed);
    }
}

/// Whether a data link to node 2 is closed in the end. Node 2 has the first `peer_has` batches, and the link
/// first checks it when this node has `opened_after` of them.
fn may_miss_revocation(batches: &[&[Op]], peer_has: usize, opened_after: usize) -> bool {
    let mut agent = agent();
    let peer = Replica { node: NodeId(2), incarnation: Incarnation(1) };
    let mut watch = RevocationWatch::new(peer, Epoch(metadata(&batches[..peer_has]).epoch()));
    (1..=batches.len()).any(|count| {
        agent.handle_metadata(metadata(&batches[..count]), ms(0));
        count >= opened_after && agent.may_miss_revocation(&mut watch)
    })
}

#[test]
fn revocation_covers_only_the_peers_that_stay_members() {
    let (joins, revoke, removal) = ([join(2, 1, 102)], [revoke("42")], [remove(2)]);
    let may_miss = |batches: &[&[Op]], peer_has| may_miss_revocation(batches, peer_has, peer_has);
    assert!(!may_miss(&[&joins, &revoke], 1));
    assert!(!may_miss(&[&joins, &removal, &joins, &revoke], 1));
    assert!(may_miss(&[&joins, &removal, &revoke], 2));
    assert!(may_miss(&[&joins, &revoke, &removal], 1));
    assert!(may_miss(&[&joins, &removal, &revoke, &joins], 2));
    assert!(!may_miss(&[&joins, &removal, &revoke], 3));
    assert!(!may_miss(&[&joins, &removal], 1));
}

#[test]
fn later_revocation_does_not_hide_one_that_the_peer_missed_during_the_handshake() {
    let joins = [join(2, 1, 102)];
    assert!(may_miss_revocation(&[&joins, &[remove(2)], &[revoke("42")], &joins, &[revoke("43")]], 2, 5));
}

#[test]
fn link_to_an_excluded_node_stays_open_only_if_that_is_sure_to_have_closed_its_clients() {
    let (joins, later) = ([join(2, 1, 102)], [revoke("42"), Op::AdvanceEpoch { to: 60_000 }]);
    let excluded: [&[Op]; 4] = [&joins, &[exclude(2)], &later, &[revoke("43")]];
    assert!(!may_miss_revocation(&excluded, 3, 3));
    // The peer may have learnt of its exclusion only a moment ago, or not at all.
    assert!(may_miss_revocation(&excluded, 2, 2));
    assert!(may_miss_revocation(&excluded, 1, 1));
    assert!(may_miss_revocation(&[&joins, &[remove(2)], &later, &[revoke("43")]], 3, 3));
}

#[test]
fn revocations_do_not_keep_out_an_excluded_node_that_was_restarted() {
    let later = [revoke("42"), Op::AdvanceEpoch { to: 60_000 }];
    let mut agent = agent();
    agent.handle_metadata(metadata(&[&[join(2, 1, 102)], &[exclude(2)], &later, &[revoke("43")]]), ms(0));
    let restarted = Replica { node: NodeId(2), incarnation: Incarnation(2) };
    assert!(!agent.may_miss_revocation(&mut RevocationWatch::new(restarted, Epoch(60_000))));
}

#[test]
fn only_joins_and_removals_count_as_changes_of_the_members() {
    let (joins, revoke, removal) = ([join(2, 1, 102)], [revoke("42")], [remove(2)]);
    assert_eq!(metadata(&[&joins, &revoke]).members_changed_in(), 1);
    assert_eq!(metadata(&[&joins, &revoke, &removal]).members_changed_in(), 3);
    assert_eq!(metadata(&[&joins, &removal, &joins, &revoke]).members_changed_in(), 3);
}
