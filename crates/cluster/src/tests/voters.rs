//! Changes of voters that the controller proposes.

use super::*;

/// The controller that began the change is gone. Until the next one finishes it, no member can be removed.
#[test]
fn unfinished_change_of_voters_is_finished_by_the_next_controller() {
    let mut agent = agent();
    agent.handle_metadata(metadata(&[&[join(1, 1, 101), join(2, 1, 102)]]), ms(0));
    link(&mut agent, 2, ms(0));
    let mut raft = as_controller(set(&[1, 2]), set(&[1]));
    raft.voters_committed = false;
    agent.handle_raft_state(raft.clone(), ms(1));
    assert_eq!(operations(&mut agent), []);
    raft.voters_committed = true;
    agent.handle_raft_state(raft, ms(2));
    assert_eq!(operations(&mut agent), [Action::ChangeVoters(vec![DiskId(101), DiskId(102)])]);
}

/// Node 2 has joined with another disk and is away again. Of the two voters that would be left, one is dead.
#[test]
fn lost_disk_keeps_its_vote_until_a_majority_of_the_others_is_heard() {
    let mut agent = agent();
    let members = [join(1, 1, 101), join(2, 1, 102)];
    let out = [Op::Remove { node: NodeId(2), incarnation: Incarnation(1), reason: Departure::Failed }];
    agent.handle_metadata(metadata(&[&members, &out, &[join(2, 2, 202)]]), ms(0));
    agent.handle_raft_state(as_controller(set(&[1, 2, 3]), set(&[])), ms(1));
    assert_eq!(operations(&mut agent), []);
    link(&mut agent, 3, ms(2));
    assert_eq!(operations(&mut agent), [Action::ChangeVoters(vec![DiskId(101), DiskId(103)])]);
}

/// Raft may refuse at once, before its state shows why.
#[test]
fn operation_without_outcome_is_repeated_only_after_a_pause() {
    let mut agent = agent();
    agent.handle_metadata(metadata(&[&[join(1, 1, 101), join(2, 1, 102)]]), ms(0));
    link(&mut agent, 2, ms(0));
    agent.handle_raft_state(as_controller(set(&[1, 3]), set(&[])), ms(1));
    let learn = [Action::AddLearner(DiskId(102))];
    assert_eq!(operations(&mut agent), learn);
    agent.handle_action_done(None, ms(2));
    assert_eq!(operations(&mut agent), []);
    agent.tick(ms(101));
    assert_eq!(operations(&mut agent), []);
    agent.tick(ms(102));
    assert_eq!(operations(&mut agent), learn);
}

/// Node 3 was removed while it was a learner.
#[test]
fn removed_member_stops_being_a_learner() {
    let mut agent = agent();
    agent.handle_metadata(metadata(&[&[join(1, 1, 101), join(2, 1, 102)]]), ms(0));
    let mut raft = as_controller(set(&[1]), set(&[]));
    raft.matched = [(DiskId(101), Some(9)), (DiskId(102), Some(1)), (DiskId(103), None)].into();
    agent.handle_raft_state(raft, ms(1));
    assert_eq!(operations(&mut agent), [Action::RemoveLearners(vec![DiskId(103)])]);
}

/// Nodes 2 to 4 are candidates; node 2 cannot be dialled, and node 4 has most of the log.
#[test]
fn reachable_candidate_with_most_of_the_log_becomes_voter() {
    let mut agent = agent();
    let members = [join(1, 1, 101), join(2, 1, 102), join(3, 1, 103), join(4, 1, 104)];
    agent.handle_metadata(metadata(&[&members]), ms(0));
    for node in [2, 3, 4] {
        link(&mut agent, node, ms(0));
    }
    agent.handle_link_closed(DiskId(102), Incarnation(1), true, ms(0));
    let mut raft = as_controller(set(&[1, 9]), set(&[]));
    raft.matched = [(DiskId(101), Some(9)), (DiskId(104), Some(7))].into();
    agent.handle_raft_state(raft, ms(1));
    let votes = [101, 109, 104].map(DiskId).to_vec();
    assert_eq!(operations(&mut agent), [Action::ChangeVoters(votes)]);
}

fn drain(node: u64, for_good: bool) -> Op {
    Op::Drain { node: NodeId(node), incarnation: Incarnation(1), for_good }
}

/// The nodes that get the votes, if the controller changes them.
fn new_voters(agent: &mut Agent) -> Option<Vec<u64>> {
    operations(agent).into_iter().find_map(|action| {
        let Action::ChangeVoters(mut voters) = action else { return None };
        voters.sort_unstable();
        Some(voters.iter().map(|disk| disk.0 - 100).collect())
    })
}

#[test]
fn node_that_leaves_for_good_hands_over_its_vote_and_one_that_restarts_keeps_it() {
    for (for_good, expected) in [(true, Some(vec![1, 3, 4])), (false, None)] {
        assert_eq!(new_voters(&mut controller_of(4, &[1, 2, 3], &[drain(2, for_good)])), expected);
        assert_eq!(controller_of(4, &[1, 2, 3], &[drain(1, for_good)]).may_stop(ms(0)), !for_good);
    }
    assert!(controller_of(4, &[2, 3, 4], &[drain(1, true)]).may_stop(ms(0)));
}

#[test]
fn votes_move_before_a_second_voter_stops() {
    assert!(!controller_of(5, &[1, 2, 3], &[remove(2), drain(1, false)]).may_stop(ms(0)));
    let mut agent = controller_of(5, &[1, 2, 3], &[remove(2), drain(3, false)]);
    assert_eq!(new_voters(&mut agent), Some(vec![1, 4, 5]));
}

#[test]
fn voter_whose_disk_hangs_does_not_count_for_a_stop() {
    let mut agent = controller_of(4, &[1, 2, 3], &[drain(1, false)]);
    answer(&mut agent, 2, ConsensusReport { write_ms: 4000, ..ConsensusReport::default() }, ms(0));
    assert!(!agent.may_stop(ms(0)));
}

#[test]
fn excluded_voter_keeps_its_vote_unless_the_majority_depends_on_it() {
    assert_eq!(new_voters(&mut controller_of(5, &[1, 2, 3], &[exclude(3)])), None);
    assert_eq!(new_voters(&mut controller_of(5, &[1, 2, 3], &[exclude(3), remove(2)])), Some(vec![1, 4, 5]));
}

#[test]
fn controller_leaves_the_removal_of_its_own_vote_to_a_successor() {
    let mut agent = controller_of(4, &[1, 2, 3], &[drain(1, true)]);
    assert_eq!((new_voters(&mut agent), agent.leader(ms(0))), (None, None));
    let mut only_voter = controller_of(2, &[1], &[drain(1, true)]);
    assert_eq!(new_voters(&mut only_voter), Some(vec![1, 2]), "the successor needs a vote");
}

#[test]
fn learner_that_does_not_catch_up_is_passed_over() {
    let mut agent = agent();
    let members: Vec<Op> =
        (1..=5).zip(["a", "b", "c", "b", "a"]).map(|(node, zone)| join_in(node, zone)).collect();
    agent.handle_metadata(metadata(&[&members, &[drain(2, true)]]), ms(0));
    (2..=5).for_each(|node| link(&mut agent, node, ms(0)));
    let matched = [(DiskId(104), None)].into();
    agent.handle_raft_state(RaftState { matched, ..as_controller(set(&[1, 2, 3]), set(&[])) }, ms(0));
    for now in (0..=8000).step_by(100) {
        (2..=5).for_each(|node| agent.mark_heard(DiskId(100 + node), ms(now)));
        agent.tick(ms(now));
        assert_eq!(operations(&mut agent) == [Action::AddLearner(DiskId(105))], now == 8000, "at {now} ms");
    }
}

#[test]
fn stops_never_lower_the_number_of_voters() {
    let mut agent = controller_of(3, &[1, 2, 3], &[remove(2), drain(3, false)]);
    for now in (0..=20_000).step_by(100) {
        agent.mark_heard(DiskId(103), ms(now));
        agent.tick(ms(now));
        assert_eq!(new_voters(&mut agent), None, "at {now} ms");
    }
}

#[test]
fn voter_stops_at_once_if_no_member_can_take_its_vote() {
    assert!(controller_of(3, &[1, 2, 3], &[remove(2), drain(1, false)]).may_stop(ms(0)));
}

#[test]
fn voters_are_spread_over_zones() {
    let with = |zones: [&str; 5], last: &[Op]| {
        let rejoined = (1..=5).zip(zones).flat_map(|(node, zone)| [remove(node), join_in(node, zone)]);
        new_voters(&mut controller_of(
            5,
            &[1, 2, 3],
            &rejoined.chain(last.iter().cloned()).collect::<Vec<_>>(),
        ))
    };
    assert_eq!(with(["a", "b", "c", "a", "b"], &[]), None);
    assert_eq!(with(["a", "b", "c", "a", "b"], &[drain(2, true)]), Some(vec![1, 3, 5]));
    assert_eq!(with(["a", "a", "b", "b", "c"], &[]), Some(vec![1, 3, 5]));
    assert_eq!(with(["a", "a", "b", "b", "b"], &[]), None, "two zones allow nothing better");
}

#[test]
fn only_voter_keeps_its_vote_when_it_stops() {
    let mut agent = controller_of(2, &[1], &[drain(1, false)]);
    assert_eq!((new_voters(&mut agent), agent.may_stop(ms(0))), (None, true));
}
