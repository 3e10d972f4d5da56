//! Classes on disk: the settings of the store.

use super::{FaultEvent, NodeFault, Plan};
use multibeam_store::StoreSettings;

use multibeam_store::replica::CompactionLimits;
use serde::{Deserialize, Serialize};
use std::time::Duration;

const HEAD_BYTES: usize = 256;

/// Settings of the message store, and the speed of its disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreKnobs {
    /// Each job of the store waits for a random time up to this.
    pub delay_ms_max: u64,
    pub journal_bytes: usize,
    pub block_bytes: usize,
    pub flush_interval_ms: u64,
    pub summary_bytes_min: usize,
    pub compaction_bytes: usize,
    pub check_interval_ms: u64,
    /// The index entries of about this many topics fit into memory, and the others are archived. `None` for
    /// the default.
    pub topics_max: Option<usize>,
}

impl StoreKnobs {
    /// The default settings, on a disk with this delay.
    pub(crate) fn with_defaults(delay_ms_max: u64) -> Self {
        let default = StoreSettings::default();
        Self {
            delay_ms_max,
            journal_bytes: default.journal_bytes,
            block_bytes: default.compactions.block_bytes,
            flush_interval_ms: default.flush_interval.as_millis() as u64,
            summary_bytes_min: default.summary_bytes_min,
            compaction_bytes: default.compactions.step_bytes,
            check_interval_ms: default.compactions.check_interval.as_millis() as u64,
            topics_max: None,
        }
    }

    pub(super) fn settings(&self) -> StoreSettings {
        let default = StoreSettings::default();
        StoreSettings {
            topics_bytes_max: self.topics_max.map_or(default.topics_bytes_max, |topics| topics * HEAD_BYTES),
            journal_bytes: self.journal_bytes,
            flush_interval: Duration::from_millis(self.flush_interval_ms),
            summary_bytes_min: self.summary_bytes_min,
            compactions: CompactionLimits {
                block_bytes: self.block_bytes,
                step_bytes: self.compaction_bytes,
                displaced_bytes_min: self.block_bytes as u64,
                check_interval: Duration::from_millis(self.check_interval_ms),
                purge_interval: Duration::from_millis(self.check_interval_ms),
            },
            ..default
        }
    }
}

impl Plan {
    #[must_use]
    pub fn changes_classes(&self) -> bool {
        self.has_fault(|fault| matches!(fault, NodeFault::Classes { .. }))
    }

    /// Whether each message of a backlog needs its own read from the disk. Users cannot make the step so
    /// small.
    pub(crate) const fn has_tiny_pages(&self) -> bool {
        self.node.store.is_some() && self.node.scan_step <= 16
    }

    pub(crate) fn has_fault(&self, matches: impl Fn(&NodeFault) -> bool) -> bool {
        self.faults.iter().any(|(_, fault)| matches!(fault, FaultEvent::Node(fault) if matches(fault)))
    }

    pub(crate) fn has_class_change(&self, wanted: super::ClassChange) -> bool {
        self.has_fault(|fault| matches!(fault, NodeFault::Classes { change, .. } if *change == wanted))
    }

    /// Whether the operator changes the retention while nodes are down.
    pub(crate) fn varies_retention(&self) -> bool {
        self.may_vary_retention && self.cluster.nodes > 1 && self.node.store.is_some()
    }
}
