//! Joins that the controller proposes.

use super::*;
use crate::metadata::{FEATURE_LEVEL, Outcome, Refusal};
use crate::{LinkCheck, Verification};

/// A node states its addresses when it dials. Until then its join would be refused.
#[test]
fn node_joins_only_after_it_has_stated_its_address() {
    let mut agent = agent();
    agent.handle_metadata(metadata(&[&[join(1, 1, 101)]]), ms(0));
    agent.handle_raft_state(as_controller(set(&[1]), set(&[])), ms(0));
    agent.handle_link_opened(&dialled(&identity(2), "b:1"), None, ms(0));
    agent.mark_heard(DiskId(102), ms(400));
    agent.tick(ms(400));
    assert_eq!(operations(&mut agent), []);
    link(&mut agent, 2, ms(400));
    let joined = vec![join(2, 1, 102)];
    assert_eq!(operations(&mut agent), [Action::Propose(Batch { if_epoch: None, ops: joined })]);
}

/// The handshake of the earlier incarnation arrives after that of the next one.
#[test]
fn late_handshake_of_an_earlier_incarnation_is_ignored() {
    let mut agent = agent();
    agent.handle_metadata(metadata(&[&[join(1, 1, 101)]]), ms(0));
    agent.handle_raft_state(as_controller(set(&[1]), set(&[])), ms(0));
    let earlier = identity(2);
    let later = Identity { incarnation: Incarnation(2), ..earlier };
    let certified = |link| PeerLink { certified: true, ..link };
    agent.handle_link_opened(&certified(accepted(&later, "c:1")), Some(&hello(later, "c:1")), ms(0));
    let peers = |agent: &Agent| agent.peers(ms(10)).map(|status| status.peer).collect::<Vec<_>>();
    let before = peers(&agent);
    agent.handle_link_opened(&certified(accepted(&earlier, "b:1")), Some(&hello(earlier, "b:1")), ms(10));
    agent.handle_link_opened(&certified(dialled(&earlier, "b:1")), None, ms(10));
    assert_eq!(peers(&agent), before);
    let third = Identity { incarnation: Incarnation(3), ..earlier };
    let check = |peer| agent.check_link(&certified(accepted(peer, "c:1")), ms(10));
    let expected = [
        LinkCheck::Obsolete,
        LinkCheck::Accepted(Verification::Trusted),
        LinkCheck::Accepted(Verification::Trusted),
    ];
    assert_eq!([&earlier, &later, &third].map(check), expected);
    agent.handle_link_closed(DiskId(102), Incarnation(1), false, ms(20));
    assert_eq!(peers(&agent), before);
    // A later incarnation replaces all that was known.
    agent.handle_link_opened(&certified(dialled(&third, "c:1")), None, ms(30));
    assert_eq!(peers(&agent)[0].address, "");
}

/// Node 3 has a copied data directory: its disk id belongs to node 2.
#[test]
fn join_that_would_be_refused_does_not_delay_others() {
    let mut agent = agent();
    agent.handle_metadata(metadata(&[&[join(1, 1, 101), join(2, 1, 103)]]), ms(0));
    agent.handle_raft_state(as_controller(set(&[1]), set(&[])), ms(0));
    link(&mut agent, 3, ms(0));
    link(&mut agent, 4, ms(0));
    for node in [3, 4] {
        agent.mark_heard(DiskId(100 + node), ms(300));
    }
    agent.tick(ms(300));
    let join_of = |node| Action::Propose(Batch { if_epoch: None, ops: vec![join(node, 1, 100 + node)] });
    assert_eq!(operations(&mut agent), [join_of(4)]);
    assert_eq!(agent.controller().last_refusal(), Some(Refusal::DiskTaken(NodeId(2))));
}

/// The metadata does not match the log, as that of another cluster would not.
#[test]
fn batch_that_changed_nothing_is_repeated_only_after_a_pause() {
    let mut agent = agent();
    agent.handle_metadata(metadata(&[&[join(2, 1, 102)]]), ms(0));
    agent.handle_raft_state(as_controller(set(&[1]), set(&[])), ms(0));
    assert!(matches!(&operations(&mut agent)[..], [Action::Propose(_)]));
    agent.handle_action_done(Some(&Outcome { epoch: 9, changed: false, refused: Vec::new() }), ms(1));
    assert_eq!(operations(&mut agent), []);
    agent.tick(ms(1900));
    assert_eq!(operations(&mut agent), []);
    agent.tick(ms(2100));
    assert!(!operations(&mut agent).is_empty());
}

/// Node 2 has an earlier build than node 1, and has failed.
#[test]
fn feature_level_waits_for_a_node_that_is_away_until_it_is_declared_lost() {
    let to = FEATURE_LEVEL + 1;
    let mut agent = agent_with(ClusterConfig { feature_level: to, ..ClusterConfig::default() });
    let mut own = join(1, 1, 101);
    let Op::Join { feature_level, .. } = &mut own else { unreachable!() };
    *feature_level = to;
    let members = [own, join(2, 1, 102)];
    let failed = [remove(2)];
    agent.handle_metadata(metadata(&[&members, &failed]), ms(0));
    agent.handle_raft_state(as_controller(set(&[1]), set(&[])), ms(0));
    assert_eq!(operations(&mut agent), []);
    agent.handle_metadata(
        metadata(&[&members, &failed, &[Op::DeclareLost { node: NodeId(2), incarnation: Incarnation(1) }]]),
        ms(20),
    );
    let raise = vec![Op::RaiseFeatureLevel { to }];
    assert_eq!(operations(&mut agent), [Action::Propose(Batch { if_epoch: None, ops: raise })]);
}
