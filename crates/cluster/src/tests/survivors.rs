//! Which node may recover a cluster from a lost quorum.

use super::*;
use crate::NotRecoverable;

/// Node 1 of five voters, whose clocks show 0. Since 0 ms it has heard only node 2, which has its epoch if
/// `is_equal`.
fn survivor(is_equal: bool, until_ms: u64) -> Agent {
    let mut agent = controller_of(5, &[1, 2, 3, 4, 5], &[]);
    if is_equal {
        let peer = Identity { epoch: Epoch(agent.metadata().epoch()), ..identity(2) };
        agent.handle_link_opened(&dialled(&peer, "b:1"), None, ms(0));
    }
    (2..=5).for_each(|node| answer(&mut agent, node, ConsensusReport::default(), ms(0)));
    let epoch = Epoch(if is_equal { agent.metadata().epoch() } else { 0 });
    for now in (0..=until_ms).step_by(25).map(ms) {
        let incarnation = Incarnation(1);
        let voters = Voters::default();
        let consensus = ConsensusReport::default();
        let lease = Lease {
            pending: VoterSet::default(),
            wall_ms: 0,
            number: 0,
            granted: false,
            incarnation,
            voters,
            epoch,
            lease_ms: 400,
            consensus,
        };
        agent.handle_lease(DiskId(102), &lease, now);
        agent.tick(now);
    }
    agent
}

#[test]
fn node_that_was_just_heard_is_not_given_up() {
    for (now_ms, expected) in [(3000, Err(NotRecoverable::QuorumReachable)), (5000, Ok(vec![DiskId(102)]))] {
        let agent = survivor(false, now_ms);
        assert!(agent.has_lost_quorum(ms(now_ms)));
        assert_eq!(agent.survivors(agent.metadata(), false, ms(now_ms)), expected);
    }
}

#[test]
fn only_one_of_two_equal_survivors_may_recover() {
    let agent = survivor(true, 5000);
    let refused = agent.survivors(agent.metadata(), false, ms(5000));
    assert_eq!(refused, Err(NotRecoverable::BetterSurvivor("b:1".to_owned())));
}

#[test]
fn survivor_whose_clock_is_ahead_recovers_only_if_the_operator_trusts_it() {
    let mut agent = survivor(false, 5000);
    agent.set_wall_clock(3_605_000, ms(5000));
    assert_eq!(agent.survivors(agent.metadata(), false, ms(5000)), Err(NotRecoverable::ClockAhead(3600)));
    assert!(agent.survivors(agent.metadata(), true, ms(5000)).is_ok());
}
