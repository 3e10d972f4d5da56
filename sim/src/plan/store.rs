//! Classes on disk: which classes of a plan are, the settings of the store, and the faults of its disks.

use super::{FaultEvent, Flood, HostileKind, Interface, NodeFault, Plan, StartPlan};
use crate::random::Random;
use multibeam_store::StoreSettings;
use multibeam_testkit::core::LIVE_PATTERN;
use multibeam_testkit::core::store::SweepLimits;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Settings of the message store, and the speed of its disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreKnobs {
    /// Each job of the store waits for a random time up to this.
    pub delay_ms_max: u64,
    pub journal_bytes: usize,
    pub block_bytes: usize,
    pub flush_interval_ms: u64,
    pub summary_bytes_min: usize,
    pub sweep_bytes: usize,
    pub check_interval_ms: u64,
    /// `None` for the default.
    pub topics_max: Option<usize>,
}

/// Topics on disk in plans with a flood of topics. The flood reaches this limit, and the other users do not.
const FLOODED_TOPICS_MAX: usize = 400;

/// The same in plans with devices. The flood leaves an eighth of the limit, and the other users then need more than 50 topics: those of
/// groups, those of the sessions that exist, and a status topic for each of the many client ids.
const FLOODED_TOPICS_WITH_DEVICES_MAX: usize = 2_000;

impl StoreKnobs {
    /// The default settings, on a disk with this delay.
    pub(crate) fn with_defaults(delay_ms_max: u64) -> Self {
        let default = StoreSettings::default();
        Self {
            delay_ms_max,
            journal_bytes: default.journal_bytes,
            block_bytes: default.sweeps.block_bytes,
            flush_interval_ms: default.flush_interval.as_millis() as u64,
            summary_bytes_min: default.summary_bytes_min,
            sweep_bytes: default.sweeps.step_bytes,
            check_interval_ms: default.sweeps.check_interval.as_millis() as u64,
            topics_max: None,
        }
    }

    pub(super) fn settings(&self) -> StoreSettings {
        let default = StoreSettings::default();
        StoreSettings {
            topics_max: self.topics_max.unwrap_or(default.topics_max),
            // Otherwise reads would not meet flipped bits.
            cache_bytes: 0,
            journal_bytes: self.journal_bytes,
            flush_interval: Duration::from_millis(self.flush_interval_ms),
            summary_bytes_min: self.summary_bytes_min,
            sweeps: SweepLimits {
                block_bytes: self.block_bytes,
                step_bytes: self.sweep_bytes,
                displaced_bytes_min: self.block_bytes as u64,
                check_interval: Duration::from_millis(self.check_interval_ms),
                purge_interval: Duration::from_millis(self.check_interval_ms),
            },
            ..default
        }
    }
}

impl Plan {
    /// Whether the seed draws classes on disk: two of three do. Scenarios have none.
    #[must_use]
    pub fn has_store(seed: u64) -> bool {
        Random::new(seed, "has store").chance(67)
    }

    pub(super) fn add_store(&mut self, random: &mut Random) {
        let percent = random.pick(&[40, 80, 100]);
        self.node.classes.iter_mut().for_each(|class| class.is_on_disk = random.chance(percent));
        // The class of the console and the probes exists so that they need no disk.
        for class in self.node.classes.iter_mut().filter(|class| class.pattern == LIVE_PATTERN) {
            class.is_on_disk = false;
        }
        // An event stream does not say where the replay of a topic on disk ends, as for a filter.
        for subscriber in
            self.workload.subscribers.iter_mut().filter(|it| it.client.interface == Interface::EventStream)
        {
            subscriber.subscriptions.iter_mut().for_each(|subscription| subscription.start = StartPlan::New);
        }
        let has_topic_flood = self.hostile.iter().any(|it| it.kind == HostileKind::Flood(Flood::Topics));
        let topics_max = if self.has_devices { FLOODED_TOPICS_WITH_DEVICES_MAX } else { FLOODED_TOPICS_MAX };
        self.node.store = Some(StoreKnobs {
            delay_ms_max: random.pick(&[0, 2, 10]),
            journal_bytes: random.pick(&[4_000, 30_000, 1 << 20]),
            block_bytes: random.pick(&[100, 600, 4_000]),
            flush_interval_ms: random.pick(&[400, 1_500, 10_000]),
            summary_bytes_min: random.pick(&[300, 1 << 20]),
            sweep_bytes: random.pick(&[2_000, 1 << 20]),
            check_interval_ms: random.pick(&[2_000, 1 << 40]),
            topics_max: has_topic_flood.then_some(topics_max),
        });
        let nodes = self.cluster.nodes;
        let first_ms = self.faults.first().map_or(0, |(at_ms, _)| *at_ms);
        let is_calm = !self.has_fault(|fault| matches!(fault, NodeFault::Disaster(_)));
        let keeps_disks = is_calm
            && !self.has_fault(|fault| matches!(fault, NodeFault::Wipe { .. }))
            && self.lasting.is_empty();
        let node = random.length(0..=nodes - 1);
        let for_ms = random.pick(&[30, 300, 800]);
        let mut faults = Vec::new();
        faults.extend(random.chance(20).then_some(NodeFault::DiskFull { node, for_ms: 2 * for_ms }));
        faults.extend((is_calm && random.chance(20)).then_some(NodeFault::DiskFails { node, for_ms }));
        faults
            .extend((is_calm && random.chance(50)).then_some(NodeFault::RestartAll { power: true, for_ms }));
        // A damaged block is only repaired while another replica has it.
        if keeps_disks && nodes >= 3 && self.cluster.replicas >= 2 && random.chance(60) {
            faults.extend((0..3).map(|_| NodeFault::BitsFlip { node, seed: random.number() }));
        }
        for fault in faults {
            let at_ms = random.range(first_ms..=first_ms.max(self.heal_at_ms - 1_500));
            self.faults.push((at_ms, FaultEvent::Node(fault)));
        }
        self.faults.sort_by_key(|(at_ms, _)| *at_ms);
    }

    pub(crate) fn has_fault(&self, matches: impl Fn(&NodeFault) -> bool) -> bool {
        self.faults.iter().any(|(_, fault)| matches!(fault, FaultEvent::Node(fault) if matches(fault)))
    }
}
