//! Begins faults of wall clocks, restores from a backup, and the loss of a quorum.

use super::{Schedule, Undo};
use crate::history::{Fact, Period};
use crate::plan::Disaster;
use crate::plan::START_S;
use crate::plan::tokens::revoked_subject;
use std::rc::Rc;
use turmoil::Sim;

/// Time for which a voter of the former majority runs with its old disk.
const RETURNED_MS: u64 = 1_500;

/// A batch that was proposed this long after the backup is certainly not in it.
const DECIDED_MS: u64 = 50;

/// The disks of all nodes at one moment.
pub(super) struct Backup {
    /// The files of each node.
    files: Vec<[Vec<u8>; 3]>,
    taken_ms: u64,
}

impl Schedule {
    /// Returns whether the fault had an effect.
    pub(super) fn begin_disaster(&mut self, sim: &mut Sim<'_>, disaster: Disaster, now_ms: u64) -> bool {
        let world = Rc::clone(&self.world);
        let all = 0..world.plan.cluster.nodes;

        match disaster {
            // With fewer than three voters no majority can outvote a clock, and there is no minority to
            // recover.
            Disaster::ClockJump { .. } | Disaster::LoseQuorum { .. } if self.voters().len() < 3 => false,
            Disaster::ClockJump { node, by_s, for_ms } => {
                world.nodes[node].wall_error_s.set(by_s);
                self.note_until(Fact::ClockWrong { node }, now_ms + for_ms);
                self.later(now_ms + for_ms, Undo::SetClock(node));
                true
            }
            Disaster::Revoke { node } => {
                let is_request = |fact| matches!(fact, Fact::RevocationRequested { .. });
                let number = 1 + world.history.facts.count(Period::since(0), is_request);
                world.history.note(Fact::RevocationRequested { number });
                world.nodes[node].revoke(&revoked_subject(number));
                self.is_up(node)
            }
            Disaster::Backup => {
                let has_formed = self.voters().len() >= 3;
                let disks = all.map(|node| world.nodes[node].disks().map(|disk| disk.file.copy()));
                self.backup = has_formed.then(|| Backup { files: disks.collect(), taken_ms: now_ms });
                has_formed
            }
            Disaster::RollBack { node, for_ms } => {
                if self.voters().contains(&node)
                    && let Some(cluster) = &*world.nodes[node].cluster.borrow()
                    && let Some(backup) = &self.backup
                    && cluster.metadata().epoch() > START_S * 1000 + backup.taken_ms + DECIDED_MS
                {
                    world.history.note(Fact::VoterRolledBack {
                        disk: cluster.own().disk,
                        last: cluster.own().incarnation,
                    });
                }
                // With a single replica, nothing could tell that the message store has gone back.
                let with_messages = world.plan.cluster.replicas >= 2 || world.plan.node.store.is_none();
                self.restore(sim, node, with_messages, now_ms + for_ms)
            }
            Disaster::RestoreAll { .. } if self.backup.is_none() => false,
            Disaster::RestoreAll { for_ms } => {
                for node in all {
                    self.restore(sim, node, true, now_ms + for_ms);
                    world.nodes[node].needs_restore_mark.set(world.plan.node.store.is_some());
                }
                world.history.note(Fact::DisksRestored);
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
                        world.wipe(node);
                    }
                }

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
        let Some(copy) = self.backup.as_ref().map(|backup| backup.files[node].clone()) else { return false };
        self.world.history.note(Fact::DiskRolledBack { node });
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
        self.note_disturbed(node, now_ms);
        self.kill(sim, node, false, now_ms + 100);
        self.world.wipe(node);
    }
}
