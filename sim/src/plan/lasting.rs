//! Faults that stay, and commands of an operator: the plan of the availability phase.

use serde::{Deserialize, Serialize};

/// Class of the topics with which the oracle of P12 tries the nodes.
pub(crate) const PROBE_PATTERN: &str = "probe.{id}.x";
pub(crate) const PROBE_PARTITIONS: u16 = 6;

/// One step of the availability phase. Its nodes are chosen when it begins, since they depend on the voters
/// of that time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastingFault {
    pub kind: LastingKind,
    /// Time since the step before it.
    pub after_ms: u64,
    /// Seed of the choice of nodes.
    pub seed: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LastingKind {
    /// A node is killed or loses its power.
    Dead,
    /// All nodes of a zone lose their power.
    DeadZone,
    /// A node is cut off from all others.
    CutOff,
    /// One link is broken.
    BrokenLink,
    /// One direction of one link is broken.
    OneWayLink,
    /// A node is cut off from each other one with a probability of one half.
    BrokenLinks,
    /// A node stands still for a part of every second.
    Stutter,
    /// The disk of a node hangs.
    StalledDisk,
    /// The name look-ups of a node fail, and its links close.
    NameLookups,
    /// A node gets SIGTERM, and is not started again.
    Stop,
    /// `cluster drain`.
    Drain,
    /// `cluster remove` of a node that is down.
    Remove,
    /// A node that is down starts with an empty disk.
    Replace,
}

impl LastingKind {
    /// Whether an operator does it, rather than a fault.
    #[must_use]
    pub const fn is_command(self) -> bool {
        matches!(self, Self::Stop | Self::Drain | Self::Remove | Self::Replace)
    }
}
