//! Adds a wrong wall clock, a restore from a backup, or a lost quorum to the other faults of a plan.

use super::cluster::failover_ms;
use crate::plan::{Disaster, FaultEvent, NodeFault, Plan, QUIET_MS};
use crate::random::Random;

const YEAR_S: i64 = 365 * 86_400;

/// Time for a cluster to get over a fault: a drain or an election, and a join.
const SETTLED_MS: u64 = 2_500;

/// Adds one disaster to a cluster of at least three nodes.
pub(super) fn add_any(plan: &mut Plan, random: &mut Random) {
    let node = random.length(0..=plan.cluster.nodes - 1);
    match random.length(0..=3) {
        0 => add_clock_jump(plan, node, &[8, 600, 86_400, YEAR_S, 30 * YEAR_S], random),
        1 => add_rollback(plan, node, random),
        2 => add_restore(plan, node, random),
        _ => add_lost_quorum(plan, node, random),
    }
}

/// Adds one of the disasters after which the guarantees promise that nothing is lost.
pub(super) fn add_survivable(plan: &mut Plan, random: &mut Random) {
    let node = random.length(0..=plan.cluster.nodes - 1);
    if random.chance(50) {
        // A clock that is wrong by more than the retention of a class lets its messages on disk expire.
        add_clock_jump(plan, node, &[8, 200], random);
    } else {
        add_rollback(plan, node, random);
    }
}

fn add(plan: &mut Plan, at_ms: u64, fault: impl Into<NodeFault>) {
    plan.faults.push((at_ms, FaultEvent::Node(fault.into())));
}

fn add_clock_jump(plan: &mut Plan, node: usize, errors_s: &[i64], random: &mut Random) {
    // A node judges tokens by its own clock, so with a wrong one it would rightly refuse the clients.
    if plan.node.tokens.is_some() {
        return;
    }
    let by_s = random.pick(errors_s) * random.pick(&[1, 1, -1]);
    let at_ms = QUIET_MS + random.range(500..=3_000);
    let for_ms = random.pick(&[2_500, 6_000, 20_000]);
    add(plan, QUIET_MS, Disaster::Revoke { node });
    add(plan, at_ms, Disaster::ClockJump { node, by_s, for_ms });
    add(plan, at_ms + random.range(0..=400), Disaster::Revoke { node });
    let loses_disk = plan.has_fault(|fault| matches!(fault, NodeFault::Wipe { .. }));
    if random.chance(60) && !loses_disk {
        // The wrong clock numbers an incarnation, and the disk that knows it is lost.
        add(plan, at_ms + 800, NodeFault::Kill { node, for_ms: 30 });
        add(plan, at_ms + 3_500, NodeFault::Wipe { node, for_ms: 300 });
    }
}

fn add_rollback(plan: &mut Plan, node: usize, random: &mut Random) {
    let at_ms = QUIET_MS + random.range(5_000..=8_000);
    let for_ms = random.pick(&[0, 30, 800]);
    // Only another node can know that a disk went back. No cluster can tell while all that know are out of
    // reach.
    clear_between(plan, at_ms, at_ms + for_ms);
    add(plan, QUIET_MS, Disaster::Backup);
    add(plan, QUIET_MS + 100, Disaster::Revoke { node });
    if random.chance(50) {
        add(plan, QUIET_MS + 600, NodeFault::Kill { node, for_ms: 300 });
    }
    add(plan, at_ms, Disaster::RollBack { node, for_ms });
    if random.chance(40) {
        // Then the others know it only from their disks.
        add(plan, at_ms, NodeFault::RestartAll { power: true, for_ms });
    }
}

fn add_restore(plan: &mut Plan, node: usize, random: &mut Random) {
    let at_ms = QUIET_MS + random.range(0..=3_000);
    add(plan, at_ms, Disaster::Backup);
    // Clients get to know generations that the backup lacks.
    add(plan, at_ms + 100, NodeFault::RestartAll { power: false, for_ms: 30 });
    let restore_ms = at_ms + random.range(4_000..=7_000);
    add(plan, restore_ms, Disaster::RestoreAll { for_ms: random.pick(&[30, 800]) });
    if plan.node.tokens.is_none() && random.chance(40) {
        let by_s = random.pick(&[YEAR_S, -YEAR_S]);
        add(plan, restore_ms - random.range(0..=2_000), Disaster::ClockJump { node, by_s, for_ms: 6_000 });
    }
}

fn add_lost_quorum(plan: &mut Plan, node: usize, random: &mut Random) {
    let at_ms = QUIET_MS + random.range(2_500..=4_000);
    let keep_disks = random.chance(40);
    // The operator has to make sure that the lost voters stay away until the recovery.
    let recovered_ms = 7_000 + failover_ms(&plan.cluster);
    plan.heal_at_ms += 2_000 + failover_ms(&plan.cluster);
    let for_ms = if keep_disks { recovered_ms } else { random.pick(&[30, 2_000, 5_000]) };
    let revoke_ms = at_ms - random.range(0..=100);
    // The survivor is known in advance only if all nodes are voters.
    let survivor = (plan.cluster.nodes == 3 && random.chance(50)).then_some(node);
    if survivor.is_some() {
        // The survivor misses the last messages. The plan revokes nothing, because the survivor would miss
        // that too.
        let cut_ms = random.pick(&[300, 1_500]);
        clear_between(plan, at_ms - cut_ms, at_ms + recovered_ms);
        add(plan, at_ms - cut_ms, NodeFault::CutOff { node, for_ms: cut_ms });
    } else {
        clear_between(plan, at_ms, at_ms + recovered_ms);
        add(plan, revoke_ms, Disaster::Revoke { node });
    }
    add(plan, at_ms, Disaster::LoseQuorum { survivor, keep_disks, for_ms });
}

/// Removes the faults that keep nodes apart or stall them at any time between these two, and those that lose
/// a disk.
fn clear_between(plan: &mut Plan, from_ms: u64, until_ms: u64) {
    let nodes = plan.cluster.nodes;
    let settled_ms = SETTLED_MS + failover_ms(&plan.cluster);
    plan.faults.retain(|(at_ms, fault)| {
        let FaultEvent::Node(fault) = fault else { return true };
        let (affected, for_ms) = if let NodeFault::DiskStalls { node, for_ms } = *fault {
            (vec![node], for_ms)
        } else {
            fault.affected(nodes)
        };
        let is_apart = at_ms + for_ms + settled_ms < from_ms || *at_ms > until_ms + settled_ms;
        // Two lost disks may be a lost majority.
        (affected.is_empty() || is_apart) && !matches!(fault, NodeFault::Wipe { .. })
    });
}

impl From<Disaster> for NodeFault {
    fn from(disaster: Disaster) -> Self {
        Self::Disaster(disaster)
    }
}
