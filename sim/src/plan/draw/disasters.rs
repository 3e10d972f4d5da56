//! Adds a wrong wall clock, a restore from a backup, or a lost quorum to the other faults of a plan.

use crate::plan::{Disaster, FaultEvent, NodeFault, Plan, QUIET_MS};
use crate::random::Random;

const YEAR_S: i64 = 365 * 86_400;

/// Time for a cluster to get over a fault: a drain or an election, and a join.
const SETTLED_MS: u64 = 2_500;

impl Plan {
    /// Two of five clusters with three voters get one.
    pub(super) fn add_disaster(&mut self, random: &mut Random) {
        if self.cluster.nodes < 3 {
            return;
        }
        let node = random.length(0..=self.cluster.nodes - 1);
        match random.length(0..=9) {
            // A node judges tokens by its own clock, so with a wrong one it would rightly refuse the clients.
            0 if !Self::has_tokens(self.seed) => self.add_clock_jump(node, random),
            1 => self.add_rollback(node, random),
            2 => self.add_restore(node, random),
            3 => self.add_lost_quorum(node, random),
            _ => {}
        }
        self.faults.sort_by_key(|(at_ms, _)| *at_ms);
    }

    fn add(&mut self, at_ms: u64, fault: impl Into<NodeFault>) {
        self.faults.push((at_ms, FaultEvent::Node(fault.into())));
    }

    fn add_clock_jump(&mut self, node: usize, random: &mut Random) {
        let by_s = random.pick(&[8, 600, 86_400, YEAR_S, 30 * YEAR_S]) * random.pick(&[1, 1, -1]);
        let at_ms = QUIET_MS + random.range(500..=3_000);
        let for_ms = random.pick(&[2_500, 6_000, 20_000]);
        self.add(QUIET_MS, Disaster::Revoke { node });
        self.add(at_ms, Disaster::ClockJump { node, by_s, for_ms });
        self.add(at_ms + random.range(0..=400), Disaster::Revoke { node });
        if random.chance(60) {
            // The wrong clock numbers an incarnation, and the disk that knows it is lost.
            self.add(at_ms + 800, NodeFault::Kill { node, for_ms: 30 });
            self.add(at_ms + 3_500, NodeFault::Wipe { node, for_ms: 300 });
        }
    }

    fn add_rollback(&mut self, node: usize, random: &mut Random) {
        let at_ms = QUIET_MS + random.range(5_000..=8_000);
        let for_ms = random.pick(&[0, 30, 800]);
        // Only another node can know that a disk went back. No cluster can tell while all that know are out of reach.
        self.clear_between(at_ms, at_ms + for_ms);
        self.add(QUIET_MS, Disaster::Backup);
        self.add(QUIET_MS + 100, Disaster::Revoke { node });
        if random.chance(50) {
            self.add(QUIET_MS + 600, NodeFault::Kill { node, for_ms: 300 });
        }
        self.add(at_ms, Disaster::RollBack { node, for_ms });
        if random.chance(40) {
            // Then the others know it only from their disks.
            self.add(at_ms, NodeFault::RestartAll { power: true, for_ms });
        }
    }

    fn add_restore(&mut self, node: usize, random: &mut Random) {
        let at_ms = QUIET_MS + random.range(0..=3_000);
        self.add(at_ms, Disaster::Backup);
        // Clients get to know generations that the backup lacks.
        self.add(at_ms + 100, NodeFault::RestartAll { power: false, for_ms: 30 });
        let restore_ms = at_ms + random.range(4_000..=7_000);
        self.add(restore_ms, Disaster::RestoreAll { for_ms: random.pick(&[30, 800]) });
        if !Self::has_tokens(self.seed) && random.chance(40) {
            let by_s = random.pick(&[YEAR_S, -YEAR_S]);
            self.add(restore_ms - random.range(0..=2_000), Disaster::ClockJump { node, by_s, for_ms: 6_000 });
        }
    }

    fn add_lost_quorum(&mut self, node: usize, random: &mut Random) {
        let at_ms = QUIET_MS + random.range(2_500..=4_000);
        let keep_disks = random.chance(40);
        // The operator has to make sure that the lost voters stay away until the recovery.
        let recovered_ms = 7_000 + self.cluster.slack_ms();
        self.heal_at_ms += 2_000 + self.cluster.slack_ms();
        let for_ms = if keep_disks { recovered_ms } else { random.pick(&[30, 2_000, 5_000]) };
        let revoke_ms = at_ms - random.range(0..=100);
        // The survivor is known in advance only if all nodes are voters.
        let survivor = (self.cluster.nodes == 3 && random.chance(50)).then_some(node);
        if survivor.is_some() {
            // The survivor misses the last messages. The plan revokes nothing, because the survivor would miss that too.
            let cut_ms = random.pick(&[300, 1_500]);
            self.clear_between(at_ms - cut_ms, at_ms + recovered_ms);
            self.add(at_ms - cut_ms, NodeFault::CutOff { node, for_ms: cut_ms });
        } else {
            self.clear_between(at_ms, at_ms + recovered_ms);
            self.add(revoke_ms, Disaster::Revoke { node });
        }
        self.add(at_ms, Disaster::LoseQuorum { survivor, keep_disks, for_ms });
    }

    /// Removes the faults that keep nodes apart or stall them at any time between these two, and those that lose a disk.
    fn clear_between(&mut self, from_ms: u64, until_ms: u64) {
        let nodes = self.cluster.nodes;
        let settled_ms = SETTLED_MS + self.cluster.slack_ms();
        self.faults.retain(|(at_ms, fault)| {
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
}

impl From<Disaster> for NodeFault {
    fn from(disaster: Disaster) -> Self {
        Self::Disaster(disaster)
    }
}
