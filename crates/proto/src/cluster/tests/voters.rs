//! Changes of voters that the controller proposes.

use super::*;

/// The controller that began the change is gone. Until the next one finishes it, no member can be removed.
#[test]
fn unfinished_change_of_voters_is_finished_by_the_next_controller() {
    let mut agent = agent();
    agent.handle_metadata(metadata(&[&[join(1, 1, 101), join(2, 1, 102)]]), ms(0));
    link(&mut agent, 2, ms(0));
    let mut facts = as_controller(set(&[1, 2]), set(&[1]));
    facts.voters_committed = false;
    agent.handle_consensus_facts(facts.clone(), ms(1));
    assert_eq!(operations(&mut agent), []);
    facts.voters_committed = true;
    agent.handle_consensus_facts(facts, ms(2));
    assert_eq!(operations(&mut agent), [Action::ChangeVoters(vec![DiskId(101), DiskId(102)])]);
}

/// Node 2 has joined with another disk and is away again. Of the two voters that would be left, one is dead.
#[test]
fn lost_disk_keeps_its_vote_until_a_majority_of_the_others_is_heard() {
    let mut agent = agent();
    let members = [join(1, 1, 101), join(2, 1, 102)];
    let out = [Op::Remove { node: NodeId(2), incarnation: Incarnation(1), reason: Departure::Failed }];
    agent.handle_metadata(metadata(&[&members, &out, &[join(2, 2, 202)]]), ms(0));
    agent.handle_consensus_facts(as_controller(set(&[1, 2, 3]), set(&[])), ms(1));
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
    agent.handle_consensus_facts(as_controller(set(&[1, 3]), set(&[])), ms(1));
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
    let mut facts = as_controller(set(&[1]), set(&[]));
    facts.matched = [(DiskId(101), Some(9)), (DiskId(102), Some(1)), (DiskId(103), None)].into();
    agent.handle_consensus_facts(facts, ms(1));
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
    let mut facts = as_controller(set(&[1, 9]), set(&[]));
    facts.matched = [(DiskId(101), Some(9)), (DiskId(104), Some(7))].into();
    agent.handle_consensus_facts(facts, ms(1));
    let votes = [101, 109, 104].map(DiskId).to_vec();
    assert_eq!(operations(&mut agent), [Action::ChangeVoters(votes)]);
}
