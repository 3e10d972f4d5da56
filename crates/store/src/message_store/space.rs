//! Derives from the space on the volume what the shards have to know.
//!
//! Publishes are refused once the free space on the volume falls below a reserve. Long before that, the store
//! reports that it is short of space (`is_crowded`), and asks for lower limits.

use super::state::State;
use crate::disk::Usage;
use crate::replica::{Fill, plan_shortening};
use crate::settings::StoreSettings;
use multibeam_model::Time;
use multibeam_model::class::PartitionId;
use multibeam_model::store::{Context, RefusedUsers, Space};
use std::sync::Arc;
use tracing::debug;

/// The reserve is at most this part of the volume.
const RESERVE_PART: u64 = 10;

/// The journal is flushed when its batches reach this part of the reserve, so that a small volume always has
/// space for the flush.
const JOURNAL_PART: u64 = 16;

/// A disk is nearly full when its messages can grow by less than this part, or by less than the reserve.
const GROWTH_PART: u64 = 8;

impl State {
    pub(super) fn reserve_of(&self, usage: Usage) -> u64 {
        self.reserve_bytes.min(usage.volume_bytes / RESERVE_PART)
    }

    /// The content that copies may add before the disk lacks headroom, and their plan is dropped (G10).
    pub(super) fn room_for_copies(&self, usage: Usage) -> u64 {
        let margin_bytes = self.reserve_of(usage).max(self.content_bytes() / GROWTH_PART);
        let room_bytes = self.metrics.capacity_bytes.saturating_sub(self.metrics.used_bytes + margin_bytes);
        // A copy takes as much of the file as the present content does, and raises the margin.
        const SAMPLE: u64 = 1 << 10;
        let taken = self.file_use.space_of(SAMPLE).clamp(SAMPLE / 4 * 5, 2 * SAMPLE) + SAMPLE / GROWTH_PART;
        room_bytes / taken * SAMPLE
    }

    /// The size of all records, index entries and summaries.
    fn content_bytes(&self) -> u64 {
        self.logs().map(|(_, log)| log.bytes() + log.archive_bytes()).sum::<u64>() + self.summary_bytes
    }

    fn measure_fill(&mut self, usage: Usage) -> Fill {
        let used_bytes = self.file_use.update(usage.file_bytes, self.content_bytes());
        let passing_bytes = self.file_use.space_of(self.logs().map(|(_, log)| log.passing_bytes()).sum());
        let capacity_bytes = (usage.file_bytes + usage.free_bytes).saturating_sub(self.reserve_of(usage));
        self.metrics.used_bytes = used_bytes;
        self.metrics.capacity_bytes = capacity_bytes;
        Fill { used_bytes, passing_bytes, capacity_bytes }
    }

    /// Tells the shards which limits are due (F3).
    fn plan_shortening(&mut self, fill: Fill, now: Time) {
        // Copies go with their originals or with their plan, and must not cost any topic its messages (P16).
        let used_bytes = fill.used_bytes.saturating_sub(self.file_use.space_of(self.copied_bytes()));
        let fill = Fill { used_bytes, ..fill };
        let now_ms = self.retention_clock.trusted_ms().unwrap_or(0);
        // Without a flush, no compaction would follow a step.
        let can_compact = self.status.space < Space::Full && self.can_flush();
        let logs = self.replicas.iter_mut().map(|(partition, replica)| (*partition, &mut replica.log));
        let shortened = plan_shortening(logs, can_compact.then_some(fill), now, now_ms);
        match (self.status.shortened.is_empty(), shortened.is_empty()) {
            (true, false) => tracing::warn!(
                "the messages have taken half of the space on the disk, so the largest topics lose their \
                 oldest ones; enlarge the volume to keep more"
            ),
            (false, true) => tracing::info!("the topics on this disk have the limits of their classes again"),
            (true, true) | (false, false) => {}
        }
        if (fill.is_crowded(), &shortened) != (self.status.is_crowded, &self.status.shortened) {
            let status = Arc::make_mut(&mut self.status);
            status.is_crowded = fill.is_crowded();
            status.shortened = shortened;
        }
    }

    /// Derives from the free space what the shards have to know: whether publishes are accepted, whether the
    /// node should get further replicas, which users have used up their share, and which limits are due. It
    /// also counts the memory of the index entries again. `usage` is `None` if the volume has no limit.
    pub(super) fn set_usage(&mut self, usage: Option<Usage>, settings: &StoreSettings, now: Time) {
        self.metrics.usage = usage;
        self.head_bytes = self.count_head_bytes(settings.topics_bytes_max);
        let mut space = Space::Enough;
        let mut is_nearly_full = false;
        let mut lacks_headroom = false;
        let mut refused = RefusedUsers::default();
        let fill = usage.map(|usage| self.measure_fill(usage)).unwrap_or_default();
        // A node without classes on disk needs no space.
        if let Some(usage @ Usage { file_bytes, free_bytes, .. }) = usage.filter(|_| self.context.is_some()) {
            let reserve = self.reserve_of(usage);
            self.journal_bytes_max = settings.journal_bytes.min((reserve / JOURNAL_PART).max(1) as usize);
            let used_bytes = self.content_bytes();
            // The file seldom shrinks, but the pages that compactions have freed are used again.
            let reusable_bytes = file_bytes.saturating_sub(fill.used_bytes);
            let needed_bytes = reserve + 2 * self.unflushed_bytes as u64;
            // Space inside the file counts for at most a third of the reserve, so publishes are refused
            // before the volume counts as full.
            if free_bytes < reserve / 2 {
                space = Space::Full;
            } else if free_bytes + reusable_bytes.min(reserve / 3) < needed_bytes {
                space = Space::Low;
            }
            // A disk counts as nearly full with less space than this, and until it has twice as much again.
            let margin_bytes = reserve.max(used_bytes / GROWTH_PART);
            is_nearly_full = self.headroom.update(
                free_bytes.saturating_sub(needed_bytes),
                reusable_bytes,
                margin_bytes,
                now,
            );
            lacks_headroom = free_bytes + reusable_bytes < needed_bytes + margin_bytes;
            let available_bytes =
                if space == Space::Enough { free_bytes + reusable_bytes - needed_bytes } else { 0 };
            // The copy of a message must not count against its user a second time (G10).
            let originals: Vec<_> = self.logs().filter(|(id, _)| !self.is_copy(*id)).collect();
            let copied_bytes = self.copied_bytes();
            refused = RefusedUsers::new(
                originals.iter().map(|(_, log)| log.bytes_by_user()),
                used_bytes - copied_bytes,
                available_bytes + copied_bytes,
            );
        }
        if (is_nearly_full, lacks_headroom) != (self.status.is_nearly_full, self.status.lacks_headroom) {
            debug!(is_nearly_full, lacks_headroom, "the headroom of the disk has changed");
            let status = Arc::make_mut(&mut self.status);
            status.is_nearly_full = is_nearly_full;
            status.lacks_headroom = lacks_headroom;
        }
        if refused != self.status.refused_bytes {
            if self.status.refused_bytes.is_empty() && !refused.is_empty() && space == Space::Enough {
                tracing::warn!(
                    "one user has filled most of the disk, so its publishes to classes on disk are \
                     refused; enlarge the volume, or lower the retention"
                );
            }
            Arc::make_mut(&mut self.status).refused_bytes = refused;
        }
        if space != self.status.space {
            let free_bytes = usage.map(|usage| usage.free_bytes);
            match (self.status.space, space) {
                (_, Space::Enough) => {
                    tracing::info!(free_bytes, "the disk has space again, and publishes are accepted")
                }
                (Space::Enough, _) => tracing::warn!(
                    free_bytes,
                    "the disk is almost full, so other replicas take over if they can, and otherwise \
                     publishes to classes on disk are refused; free some space, or lower the retention"
                ),
                (Space::Low | Space::Full, _) => {
                    debug!(free_bytes, ?space, "the disk is still short of space")
                }
            }
            Arc::make_mut(&mut self.status).space = space;
        }
        self.plan_shortening(fill, now);
    }

    fn copied_bytes(&self) -> u64 {
        let copies = self.logs().filter(|(id, _)| self.is_copy(*id));
        copies.map(|(_, log)| log.bytes() + log.archive_bytes()).sum()
    }

    /// Whether a partition is the child of a split, and its parent in this store still has the same messages.
    fn is_copy(&self, partition: PartitionId) -> bool {
        let Some(Context { classes, .. }) = &self.context else { return false };
        let has_originals = |id: PartitionId| {
            self.replicas.get(&id).is_some_and(|parent| parent.log.has_moved_records(id, classes))
        };
        match classes.plan().and_then(|plan| plan.parent_of(partition)) {
            Some(parent) => self.replicas.contains_key(&parent),
            None => classes.parent_of(partition).is_some_and(|parent| has_originals(parent.partition)),
        }
    }
}
