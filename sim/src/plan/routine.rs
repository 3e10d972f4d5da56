//! Routine operation: what an operator does to a healthy cluster, and the faults of one disk.

use crate::random::Random;
use serde::{Deserialize, Serialize};

/// One procedure. The next one begins as soon as the documents allow it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Procedure {
    /// Stops all nodes, beginning with `first`, and starts all but `missing`. That one returns later, with an empty disk.
    StopAll { first: usize, in_turn: bool, missing: usize },
    /// Replaces all machines by ones with empty disks, and waits only until each is ready.
    ReplaceAll { first: usize, is_orderly: bool },
    /// Drains a node while the disk of the next one is too slow to take its messages, and then deletes its disk.
    Drain { node: usize },
    /// Starts a second process with the name of a node, and either a copy of its disk or an empty one.
    Duplicate { node: usize, with_disk: bool },
    /// The volume of a node fills up.
    FillDisk { node: usize },
    /// The disk of a node hangs, or only its file of messages does.
    StallDisk { node: usize, only_messages: bool },
}

impl Procedure {
    /// Number of kinds.
    pub(crate) const KINDS: u64 = 6;

    /// A procedure of this kind, for a cluster of three nodes.
    pub(crate) fn draw(kind: u64, random: &mut Random) -> Self {
        let node = random.length(0..=2);
        match kind % Self::KINDS {
            0 => Self::StopAll { first: node, in_turn: random.chance(60), missing: random.length(0..=2) },
            1 => Self::ReplaceAll { first: node, is_orderly: random.chance(50) },
            2 => Self::Drain { node },
            3 => Self::Duplicate { node, with_disk: random.chance(50) },
            4 => Self::FillDisk { node },
            _ => Self::StallDisk { node, only_messages: random.chance(50) },
        }
    }
}
