//! Histories that random events rarely find. Each would lose a message without the rule that its test names.

use super::world::World;
use multibeam_replication::{PROPOSAL_RETRY, REPLICA_STALL_MAX};

const A: usize = 0;
const B: usize = 1;
const C: usize = 2;

/// A is alone in sync and proposes to add B, which it cannot reach any more.
fn proposes_to_add(world: &mut World) -> Result<(), String> {
    world.settle(&[A, B])?;
    world.propose(A);
    world.network.cut(A, B);
    world.deliver(B, A)
}

#[test]
fn proposed_replica_is_required_before_the_record_names_it() -> Result<(), String> {
    let world = &mut World::new(2, 1, 1);
    proposes_to_add(world)?;
    world.publish(A);
    world.commit(A)?;
    world.apply_proposal(0);
    world.check()
}

#[test]
fn proposal_that_timed_out_may_still_be_applied() -> Result<(), String> {
    let world = &mut World::new(2, 1, 1);
    proposes_to_add(world)?;
    world.network.wait(PROPOSAL_RETRY);
    world.propose(A);
    world.publish(A);
    world.commit(A)?;
    world.apply_proposal(0);
    world.check()
}

/// A publishes a message that B has got. The acknowledgement of B is on the way.
fn publishes_with_late_ack(world: &mut World) -> Result<(), String> {
    world.publish(A);
    world.send(A, B);
    world.deliver(A, B)?;
    world.send(B, A);
    Ok(())
}

/// B drops A, restarts, and begins a new generation alone.
fn drops_and_restarts(world: &mut World) -> Result<(), String> {
    world.settle(&[B])?;
    world.network.wait(REPLICA_STALL_MAX);
    world.propose(B);
    world.apply_proposal(0);
    world.network.crash(B);
    world.start(B);
    world.join(B);
    world.install_leader();
    Ok(())
}

#[test]
fn late_ack_commits_nothing_without_a_lease() -> Result<(), String> {
    let world = &mut World::new(2, 2, 1);
    world.settle(&[A, B])?;
    publishes_with_late_ack(world)?;
    world.remove(A);
    world.remove(A);
    world.install_leader();
    drops_and_restarts(world)?;
    world.deliver(B, A)?;
    world.commit(A)?;
    world.check()
}

#[test]
fn late_ack_commits_nothing_during_a_hand_over() -> Result<(), String> {
    let world = &mut World::new(2, 2, 1);
    world.settle(&[A, B])?;
    publishes_with_late_ack(world)?;
    world.hand_over(A, B);
    world.propose(A);
    world.apply_proposal(0);
    world.network.cut(A, B);
    drops_and_restarts(world)?;
    world.deliver(B, A)?;
    world.commit(A)?;
    world.check()
}

#[test]
fn ack_of_an_earlier_leadership_does_not_count() -> Result<(), String> {
    let world = &mut World::new(3, 3, 1);
    world.settle(&[A, B, C])?;
    publishes_with_late_ack(world)?;
    // C leads without the message, and B discards it.
    world.remove(A);
    world.remove(A);
    world.elect(C);
    world.network.link(B, C);
    world.settle(&[B, C])?;
    // A leads again, and drops C.
    world.join(A);
    world.remove(C);
    world.remove(C);
    world.elect(A);
    world.settle(&[A])?;
    world.propose(A);
    world.apply_proposal(0);
    world.settle(&[A])?;
    world.deliver(B, A)?;
    world.commit(A)?;
    world.check()
}

#[test]
fn ack_of_an_earlier_incarnation_does_not_count() -> Result<(), String> {
    let world = &mut World::new(2, 1, 1);
    world.settle(&[A, B])?;
    publishes_with_late_ack(world)?;
    world.network.crash(B);
    world.start(B);
    world.join(B);
    world.learn_newest(A)?;
    world.deliver(B, A)?;
    world.network.link(A, B);
    // ASK, HAVE, and an OPEN with the message that does not arrive.
    world.send(A, B);
    world.deliver(A, B)?;
    world.send(B, A);
    world.deliver(B, A)?;
    world.send(A, B);
    world.propose(A);
    world.commit(A)?;
    world.apply_any_proposal();
    world.check()
}

#[test]
fn new_generation_discards_the_old_one() -> Result<(), String> {
    let world = &mut World::new(2, 1, 1);
    world.settle(&[A, B])?;
    // It gets lost.
    world.propose(A);
    world.publish(A);
    world.settle(&[A, B])?;
    // The only replica in sync restarts. B had its message, and begins the new generation.
    world.network.crash(A);
    world.start(A);
    world.join(A);
    world.renew(B);
    world.settle(&[B])?;
    world.publish(B);
    world.commit(B)?;
    world.check()
}

/// B caught up, and restarts before it is added.
#[test]
fn replica_is_added_in_the_incarnation_that_caught_up() -> Result<(), String> {
    let world = &mut World::new(2, 1, 1);
    world.settle(&[A, B])?;
    world.propose(A);
    world.publish(A);
    world.settle(&[A, B])?;
    world.network.crash(B);
    world.start(B);
    world.join(B);
    world.apply_any_proposal();
    world.check()
}

/// B and C have a message that A has acknowledged. C gets the first message of B, which leads next, and no
/// other one.
#[test]
fn tail_is_replaced_at_once() -> Result<(), String> {
    let world = &mut World::new(3, 3, 1);
    world.settle(&[A, B, C])?;
    world.publish(A);
    for other in [B, C] {
        world.send(A, other);
        world.deliver(A, other)?;
        world.send(other, A);
        world.deliver(other, A)?;
    }
    world.commit(A)?;
    world.remove(A);
    world.remove(A);
    world.elect(B);
    world.learn_newest(B)?;
    world.network.link(B, C);
    world.send(B, C);
    world.deliver(B, C)?;
    world.check()
}

/// A has a message that no other replica got. B commits another one at its offset.
#[test]
fn commit_offset_counts_only_after_the_tail_of_its_leader() -> Result<(), String> {
    let world = &mut World::new(3, 3, 1);
    world.settle(&[A, B, C])?;
    world.publish(A);
    world.remove(A);
    world.remove(A);
    world.elect(B);
    world.network.link(B, C);
    world.settle(&[B, C])?;
    world.propose(B);
    world.apply_any_proposal();
    world.settle(&[B, C])?;
    world.publish(B);
    world.settle(&[B, C])?;
    world.join(A);
    world.learn_newest(A)?;
    world.learn_newest(B)?;
    world.network.link(A, B);
    for _ in 0..2 {
        world.send(B, A);
        world.deliver(B, A)?;
    }
    world.check()
}

/// B is gone for good, and the in-sync set may not get smaller. So C has to be added before B has
/// acknowledged anything.
#[test]
fn replica_is_added_before_all_others_have_answered() -> Result<(), String> {
    let world = &mut World::new(3, 2, 2);
    world.settle(&[A, B, C])?;
    world.network.crash(B);
    for gone in [B, A] {
        world.remove(gone);
        world.remove(gone);
    }
    world.join(A);
    world.elect(A);
    world.settle(&[A, C])?;
    world.propose(A);
    world.apply_any_proposal();
    world.settle(&[A, C])?;
    world.publish(A);
    world.settle(&[A, C])?;
    if world.reached().acked > 0 { Ok(()) } else { Err("P10: nothing is acknowledged".to_owned()) }
}
