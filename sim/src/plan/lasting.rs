//! Faults that stay, and commands of an operator: the plan of the availability phase.

use super::{ClassPlan, OverflowPlan, Plan};
use crate::random::Random;
use serde::{Deserialize, Serialize};

/// Class of the topics with which the oracle of P12 tries the nodes.
pub(crate) const PROBE_PATTERN: &str = "probe.{id}.x";
pub(crate) const PROBE_PARTITIONS: u16 = 6;

/// One step of the availability phase. Its nodes are chosen when it begins, since they depend on the voters of that time.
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

impl Plan {
    /// Whether the seed's plan has an availability phase: half of the clusters have, except for scenarios.
    #[must_use]
    pub fn has_lasting_faults(seed: u64) -> bool {
        Self::is_cluster(seed) && Random::new(seed, "availability").chance(50)
    }

    pub(super) fn add_lasting_faults(&mut self, random: &mut Random) {
        use LastingKind::*;
        let faults = [
            Dead,
            Dead,
            DeadZone,
            CutOff,
            BrokenLink,
            BrokenLink,
            OneWayLink,
            BrokenLinks,
            Stutter,
            StalledDisk,
            NameLookups,
        ];
        let commands = [Stop, Drain, Drain, Remove, Replace];
        let command_percent = random.pick(&[0, 0, 50, 100]);
        let step = |random: &mut Random| LastingFault {
            kind: if random.chance(command_percent) { random.pick(&commands) } else { random.pick(&faults) },
            after_ms: random.pick(&[0, 0, 300, 2_000]),
            seed: random.number(),
        };
        let count = random.length(1..=3) + usize::from(command_percent > 0);
        self.lasting = (0..count).map(|_| step(random)).collect();
        let class = ClassPlan {
            pattern: PROBE_PATTERN.to_owned(),
            partitions: PROBE_PARTITIONS,
            overflow: OverflowPlan::Gap,
            on_connect: false,
            age_ms: None,
            ..self.node.classes[0].clone()
        };
        self.node.classes.insert(self.node.classes.len() - 1, class);
    }
}
