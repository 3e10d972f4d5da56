//! Begins faults of wall clocks, restores from a backup, and the loss of a quorum.

use super::{Schedule, Undo};
use crate::history::What;
use crate::plan::Disaster;
use std::rc::Rc;
use turmoil::Sim;

/// Time for which a voter of the former majority runs with its old disk.
const RETURNED_MS: u64 = 1_500;

impl Schedule {
    /// Returns whether the fault had an effect.
    pub(super) fn begin_disaster(&mut self, sim: &mut Sim<'_>, disaster: Disaster, now_ms: u64) -> bool {
        let world = Rc::clone(&self.world);
        let all = 0..world.plan.cluster.nodes;
        let state = &world.disasters;
        match disaster {
            // With fewer than three voters no majority can outvote a clock, and there is no minority to recover.
            Disaster::ClockJump { .. } | Disaster::LoseQuorum { .. } if self.voters().len() < 3 => false,
            Disaster::ClockJump { node, by_s, for_ms } => {
                world.nodes[node].wall_error_s.set(by_s);
                self.later(now_ms + for_ms, Undo::SetClock(node));
                true
            }
            Disaster::Revoke { node } => {
                world.nodes[node].revoke(&state.next_revocation(now_ms));
                self.is_up(node)
            }
            Disaster::Backup => {
                let has_formed = self.voters().len() >= 3;
                let disks = all.map(|node| world.nodes[node].disks().map(|disk| disk.file.copy()));
                state.backup_ms.set(now_ms);
                *state.backup.borrow_mut() = disks.filter(|_| has_formed).collect();
                has_formed
            }
            Disaster::RollBack { node, for_ms } => {
                if self.voters().contains(&node)
                    && let Some(cluster) = &*world.nodes[node].cluster.borrow()
                {
                    state.note_rollback(cluster);
                }
                // With a single replica, nothing could tell that the message store has gone back.
                let with_messages = world.plan.cluster.replicas >= 2 || world.plan.node.store.is_none();
                self.restore(sim, node, with_messages, now_ms + for_ms)
            }
            Disaster::RestoreAll { .. } if state.backup.borrow().is_empty() => false,
            Disaster::RestoreAll { for_ms } => {
                for node in all {
                    self.restore(sim, node, true, now_ms + for_ms);
                    world.nodes[node].needs_restore_mark.set(world.plan.node.store.is_some());
                }
                state.is_rewound.set(true);
                state.has_restored_all.set(true);
                world.replicas.borrow_mut().rewind();
                world.note_removal(world.nodes.len());
                world.record(What::Restored);
                true
            }
            Disaster::LoseQuorum { survivor, keep_disks, for_ms } => {
                let mut voters = self.voters();
                let planned = voters.iter().position(|voter| Some(*voter) == survivor);
                let survivor = voters.remove(planned.unwrap_or(now_ms as usize % voters.len()));
                for node in voters {
                    self.kill(sim, node, true, now_ms + for_ms);
                    if keep_disks {
                        self.later(now_ms + for_ms + RETURNED_MS, Undo::GiveUp(node));
                    } else {
                        world.nodes[node].wipe();
                    }
                }
                world.note_removal(world.nodes.len());
                world.nodes[survivor].recovery.notify_one();
                true
            }
        }
    }

    /// Running nodes that are voters by the node with the newest metadata.
    fn voters(&self) -> Vec<usize> {
        let nodes = &self.world.nodes[..self.world.plan.cluster.nodes];
        let statuses: Vec<_> =
            nodes.iter().map(|node| node.cluster.borrow().as_ref().map(|it| it.status())).collect();
        let Some(newest) = statuses.iter().flatten().max_by_key(|status| status.epoch) else {
            return Vec::new();
        };
        let votes = |node: &usize| {
            statuses[*node]
                .as_ref()
                .is_some_and(|own| newest.voters.iter().any(|voter| voter.disk == own.disk))
        };
        (0..nodes.len()).filter(votes).collect()
    }

    fn restore(&mut self, sim: &mut Sim<'_>, node: usize, with_messages: bool, until_ms: u64) -> bool {
        let Some(copy) = self.world.disasters.backup.borrow().get(node).cloned() else { return false };
        self.kill(sim, node, true, until_ms);
        let files = if with_messages { copy.len() } else { 1 };
        self.world.nodes[node]
            .disks()
            .iter()
            .zip(copy)
            .take(files)
            .for_each(|(disk, copy)| disk.file.restore(copy));
        true
    }

    pub(super) fn give_up(&mut self, sim: &mut Sim<'_>, node: usize, now_ms: u64) {
        let own = &self.world.nodes[node];
        if own.cluster.borrow().as_ref().is_some_and(|cluster| cluster.superseded().is_none()) {
            let detail =
                format!("{} came back with its old disk, and does not say that it was left out", own.name);
            self.world.fail("recovery", detail);
        }
        self.excuse(node, now_ms);
        self.kill(sim, node, false, now_ms + 100);
        self.world.nodes[node].wipe();
    }
}
