//! Routine operation: what an operator does to a healthy cluster, and the faults of one disk.

use serde::{Deserialize, Serialize};

/// One procedure. The next one begins as soon as the documents allow it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Procedure {
    /// Restarts all nodes in turn, beginning with `first`.
    RollingRestart { first: usize },
    /// Stops all nodes, beginning with `first`, and starts all but `missing`. That one returns later, with an
    /// empty disk.
    StopAll { first: usize, in_turn: bool, missing: usize },
    /// Replaces all machines by ones with empty disks, and waits only until each is ready.
    ReplaceAll { first: usize, is_orderly: bool },
    /// Drains a node while the disk of the next one is too slow to take its messages, and then deletes its
    /// disk.
    Drain { node: usize },
    /// Starts a second process with the name of a node, and either a copy of its disk or an empty one.
    Duplicate { node: usize, with_disk: bool },
    /// The volume of a node fills up.
    FillDisk { node: usize },
    /// The disk of a node hangs, or only its file of messages does.
    StallDisk { node: usize, only_messages: bool },
}
