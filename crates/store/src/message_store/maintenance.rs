//! Maintenance: all that changes the file of messages. Each step is one transaction of a bounded size.
//!
//! A flush stores what the batches of the journal have changed: new blocks, and a summary of each replica's
//! state. A checkpoint merges the summaries of a replica. A compaction rewrites blocks without the messages
//! that are no longer retained, and a repair replaces a block whose checksum is wrong. Ages are measured by
//! the retention clock.

use super::flush::{Changes, Rewrites};
use super::heads::Pressure;
use super::source::{ReplicaSource, Unreadable};
use super::{MessageStore, SPACE_INTERVAL, lock};
use crate::catalog::Catalog;
use crate::error::StorageError;
use crate::replica::{self, CompactionLimits, Rewrite, Source};
use crate::settings::{COMPACTED_PER_FLUSHED, StoreSettings};
use multibeam_model::Time;
use multibeam_model::class::PartitionId;
use multibeam_model::store::{Context, Damage, Space};
use multibeam_wire::Offset;
use multibeam_wire::link::{Incarnation, StoreId};
use redb::{ReadableDatabase, WriteTransaction};
use std::time::Duration;
use tracing::debug;

/// Pause between the steps of long work, which leaves the disk to the journal and to readers.
const STEP_PAUSE: Duration = Duration::from_millis(50);

/// A standalone node flushes small amounts only after so many intervals (S3).
const STANDALONE_FLUSH_INTERVALS: u32 = 6;

/// The repairs of one step.
#[derive(Default)]
struct Repairs {
    rewrites: Rewrites,
    /// The damaged blocks, each with the offset up to which the rewrites replace it.
    replaced: Vec<(Damage, Offset)>,
}

impl MessageStore {
    /// Does one step of the work that is due: repairs, compactions, checkpoints, and a flush of the journal.
    /// It also advances the retention clock, and sets the time of the next call. If the volume has no space
    /// for a flush, it changes nothing in the file.
    ///
    /// # Errors
    /// See [`StorageError`].
    pub fn maintain(&self, now: Time) -> Result<(), StorageError> {
        self.check_failure()?;
        let _pause = self.pause_deferral()?;
        let mut catalog = lock(&self.catalog);
        self.check_space(now)?;
        let mut state = lock(&self.state);
        // Before the first write, the store knows neither the classes nor the wall clock.
        let Some(context) = state.context.clone() else { return Ok(()) };
        let wall_ms = context.clock.wall_ms + now.since(context.clock.now).as_millis() as u64;
        let is_empty = state.logs().all(|(_, log)| log.is_empty());
        let is_full = state.status.space > Space::Enough;
        // A disk that refused publishes before the stop may have space for a few more after the start.
        if is_full || state.status.is_nearly_full {
            // At the first maintenance after a start, this believes a long downtime at once, so that old
            // messages can be removed.
            state.retention_clock.handle_full_disk(now, wall_ms);
        }
        let retention_clock_ms = state.retention_clock.advance(now, wall_ms, is_empty);
        catalog.retention_clock = state.retention_clock.stored();
        // Leaders use the retention clock, in the status of the store, to tell when a wrong clock has dated a
        // message.
        state.announce_retention_clock();
        // Free space matters more than the fixed end of a backup.
        state.exported.retain(|partition, pause| {
            let continues = pause.poll_is_active(now) && !is_full;
            if !continues {
                debug!(
                    %partition,
                    is_full,
                    "resuming sweeps before the end of a backup"
                );
            }
            continues
        });
        state.last_flush_bytes = 0;
        let can_flush = state.can_flush();
        drop(state);
        let has_more = can_flush && self.step(&mut catalog, &context, now, retention_clock_ms, wall_ms)?;
        self.check_space(now)?;
        let mut state = lock(&self.state);
        let pause = match state.status.space {
            _ if has_more => STEP_PAUSE,
            Space::Enough if !state.status.is_crowded => self.settings.flush_interval,
            Space::Enough | Space::Low | Space::Full => SPACE_INTERVAL,
        };
        state.next_maintenance = now + pause.min(self.settings.flush_interval);
        Ok(())
    }

    /// Tells the store how long the last call of [`MessageStore::maintain`] has taken, so that it can adapt
    /// the size of the next steps.
    pub fn handle_maintenance_time(&self, time: Duration) {
        let state = &mut *lock(&self.state);
        let pace = state.pace.get_or_insert_default();
        pace.handle_flush(state.last_flush_bytes, time);
        self.journal_disk.set_unsynced_bytes_max(pace.unsynced_bytes_max());
        self.messages_disk.set_unsynced_bytes_max(pace.unsynced_bytes_max());
    }

    /// Flushes the journal if the last write has brought other classes. The journal does not have them, and a
    /// salvage without the cluster's metadata needs them for each message that was acknowledged.
    ///
    /// # Errors
    /// See [`StorageError`].
    pub fn store_new_classes(&self) -> Result<(), StorageError> {
        let state = lock(&self.state);
        let classes = state.context.as_ref().map(|context| &context.classes);
        let is_due = classes != state.stored_classes.as_ref() && classes.is_some() && state.can_flush();
        drop(state);
        if !is_due {
            return Ok(());
        }
        let _pause = self.pause_deferral()?;
        self.flush_now(&mut lock(&self.catalog)).map(drop)
    }

    /// Replaces the reserve by that of `settings`.
    pub fn set_limits(&self, settings: &StoreSettings) {
        lock(&self.state).reserve_bytes = settings.reserve_bytes;
    }

    /// Flushes the journal for the last time, so that the next start does not depend on it. No later write
    /// may be acknowledged.
    ///
    /// # Errors
    /// See [`StorageError`].
    pub fn flush_journal(&self) -> Result<(), StorageError> {
        let _pause = self.pause_deferral()?;
        self.finish(&mut lock(&self.catalog))
    }

    /// Flushes the journal for the last time, and records that `process` has closed its validated replicas in
    /// order, so that the next process can trust them at once (D18). No later write may be acknowledged.
    ///
    /// # Errors
    /// See [`StorageError`].
    pub fn close(&self, process: Incarnation) -> Result<(), StorageError> {
        let _pause = self.pause_deferral()?;
        let mut catalog = lock(&self.catalog);
        // Only a replica that has accepted a leader's tail in this process is known to be current. If the
        // others were listed too, a disk that went back to a snapshot would be trusted after one start and
        // one stop.
        let validated = lock(&self.state).validated.clone();
        debug!(validated = validated.len(), "closing the store");
        // A process that has never joined has no validated replica, and leaves the record of its predecessor.
        if !validated.is_empty() {
            catalog.closed = Some((process, validated));
        }
        self.finish(&mut catalog)
    }

    /// Gives the store another id from its next start on. The cluster then takes its replicas for lost, and
    /// uses their logs only to begin new generations (D7, D19).
    ///
    /// # Errors
    /// See [`StorageError`].
    pub fn replace_id(&self, new_id: StoreId) -> Result<(), StorageError> {
        let _pause = self.pause_deferral()?;
        let mut catalog = lock(&self.catalog);
        catalog.store_id = new_id.0;
        catalog.closed = None;
        self.flush_now(&mut catalog).map(drop)
    }

    /// Returns the error that a backup has met, if there is one.
    fn check_failure(&self) -> Result<(), StorageError> {
        lock(&self.state).failure.clone().map_or(Ok(()), Err)
    }

    /// Flushes for the last time. If the volume has no space for that, the next start replays the journal
    /// instead.
    fn finish(&self, catalog: &mut Catalog) -> Result<(), StorageError> {
        self.check_failure()?;
        if lock(&self.state).can_flush() {
            catalog.is_journal_obsolete = true;
            self.flush_now(catalog)?;
        }
        Ok(())
    }

    /// Prepares repairs, compactions and moves of index entries, and stores their results with a flush if
    /// there are any, or if a flush is due. Returns whether work is left.
    fn step(
        &self,
        catalog: &mut Catalog,
        context: &Context,
        now: Time,
        retention_clock_ms: u64,
        wall_ms: u64,
    ) -> Result<bool, StorageError> {
        let Repairs { mut rewrites, replaced } = self.build_repairs(wall_ms)?;
        let is_compacting = self.compact(context, retention_clock_ms, wall_ms, &mut rewrites)?;
        // The index entry of a topic names its last record. Idle index entries move from memory to the file
        // when their budget is short.
        let has_archived = self.archive_heads(context, retention_clock_ms)?;
        let has_chores = |catalog: &Catalog| {
            let mut replicas = catalog.replicas.values();
            !catalog.garbage.is_empty()
                || replicas.any(|listed| listed.needs_checkpoint(self.settings.summary_bytes_min))
        };
        let mut state = lock(&self.state);
        let has_changes = state.applied != state.flushed || state.logs().any(|(_, log)| log.has_changes());
        let is_due = state.is_flush_urgent() || (has_changes && now >= state.next_flush);
        if is_due || has_archived || has_chores(catalog) || !rewrites.is_empty() {
            // Even a small flush writes about 100 KB, which would be most of the wear of a quiet node.
            let saves_writes = self.settings.defers_syncs && !state.status.is_crowded;
            let intervals = if saves_writes { STANDALONE_FLUSH_INTERVALS } else { 1 };
            state.next_flush = now + self.settings.flush_interval * intervals;
            let priority = state.flush_priority(&rewrites);
            drop(state);
            self.flush(catalog, &rewrites, priority, |transaction, catalog, changes| {
                catalog.collect_garbage(transaction, self.settings.compactions.step_bytes)?;
                self.write_checkpoints(transaction, catalog, changes, context, retention_clock_ms)
            })?;
            state = lock(&self.state);
        }
        // This follows the flush, because a read would otherwise still find the damaged block.
        replaced.into_iter().for_each(|(damage, to)| state.end_repair(damage, to));
        Ok(is_compacting || has_chores(catalog))
    }

    /// Turns the messages that other replicas have sent into blocks. A repair that is no longer needed is
    /// dropped. One without any messages gives its range up. The damage stays listed until the caller has
    /// flushed the result.
    fn build_repairs(&self, wall_ms: u64) -> Result<Repairs, StorageError> {
        let received = std::mem::take(&mut lock(&self.state).repairs);
        let mut repairs = Repairs::default();
        for (damage @ Damage { partition, from, .. }, chunk) in received {
            let log_ignored = |reason: &str| {
                debug!(%partition, after = from.0, reason, "ignoring a repair");
            };
            // The source comes first, so that it is of the damaged generation if the damage is still listed
            // afterwards.
            let Some(mut source) = ReplicaSource::new(self, partition) else {
                log_ignored("the replica was deleted");
                continue;
            };
            // Several replicas may have answered.
            let is_replaced = repairs.replaced.iter().any(|(other, _)| other.partition == partition);
            if is_replaced || !lock(&self.state).status.damaged.contains(&damage) {
                log_ignored("the block is no longer damaged");
                continue;
            }
            match replica::repair(&mut source, &chunk, wall_ms) {
                Ok(rewrite) => repairs.rewrites.push((source.number, rewrite)),
                Err(error) => {
                    error.fail_if_fatal()?;
                    log_ignored("the replica was replaced meanwhile");
                    continue;
                }
            }
            let mut state = lock(&self.state);
            repairs.replaced.push((damage, chunk.to));
            let after = from.0;
            let to = chunk.to.0;
            if chunk.is_incomplete || (chunk.evicted_to > from && chunk.retained.is_empty()) {
                state.metrics.lost_blocks += 1;
                tracing::error!(
                    %partition,
                    after,
                    to,
                    "no in-sync replica has all messages of a damaged block, so subscribers get a gap for \
                     the missing ones; if a node is down, keep its data directory, which may still have them"
                );
            } else {
                state.metrics.repaired_blocks += 1;
                tracing::info!(%partition, after, to, "a damaged block was repaired from another replica");
            }
        }
        Ok(repairs)
    }

    /// Advances the compactions that are due, until it has read the bytes of one step. Returns whether it has
    /// done anything. The new blocks are added to `rewrites`, and have to be stored with the next flush.
    fn compact(
        &self,
        context: &Context,
        retention_clock_ms: u64,
        wall_ms: u64,
        rewrites: &mut Rewrites,
    ) -> Result<bool, StorageError> {
        let state = lock(&self.state);
        // While publishes are refused, the space of purged messages is freed at once.
        let is_scarce = !state.status.refused_bytes.is_empty();
        let purge_interval =
            if is_scarce { Duration::ZERO } else { self.settings.compactions.purge_interval };
        let step_bytes = state
            .paced(self.settings.compactions.step_bytes)
            .max(COMPACTED_PER_FLUSHED * state.unflushed_bytes);
        // A compaction would stop at a damaged block, and would remove messages that a running backup still
        // needs.
        let partitions = state.replicas.keys().filter(|id| {
            context.classes.has_replicas(**id) && !state.is_damaged(**id) && !state.exported.contains_key(*id)
        });
        let mut partitions: Vec<PartitionId> = partitions.copied().collect();
        // The partitions are served round-robin, so that a busy one does not keep the others from being
        // compacted.
        let first = partitions.partition_point(|id| *id < state.next_compacted);
        partitions.rotate_left(first);
        drop(state);
        let mut read_bytes = 0;
        for partition in partitions {
            // A compaction brings the index entries of what it removes into memory.
            if read_bytes >= step_bytes
                || lock(&self.state).head_pressure(self.settings.topics_bytes_max) == Pressure::Full
            {
                lock(&self.state).next_compacted = partition;
                break;
            }
            let limits = CompactionLimits {
                purge_interval,
                step_bytes: step_bytes - read_bytes,
                ..self.settings.compactions
            };
            // A write may delete or replace the replica at any time, and it then needs no compaction.
            let Some(mut source) = ReplicaSource::new(self, partition) else { continue };
            let is_due = source.with_log(|log| {
                log.handle_classes(partition, &context.classes);
                let was_compacting = log.is_compacting();
                let is_compacting = log.begin_compaction_if_due(retention_clock_ms, &limits);
                if is_compacting && !was_compacting {
                    debug!(%partition, bytes = log.bytes(), "beginning a sweep");
                }
                is_compacting
            });
            if !is_due.unwrap_or(false) {
                continue;
            }
            let mut rewrite = Rewrite::default();
            let result = replica::compact(&mut source, retention_clock_ms, wall_ms, &limits, &mut rewrite);
            let kept_bytes: usize = rewrite.blocks.iter().map(|block| block.bytes()).sum();
            match result {
                // The blocks before one that needs a repair are compacted, and their index entries already
                // say so.
                Ok(()) | Err(Unreadable::NeedsRepair(_)) if !rewrite.removed.is_empty() => {
                    debug!(
                        %partition,
                        blocks = rewrite.removed.len(),
                        to = rewrite.removed.last().map(|to| to.0),
                        kept_bytes,
                        "replacing swept blocks"
                    );
                    rewrites.push((source.number, rewrite))
                }
                Ok(()) | Err(Unreadable::NeedsRepair(_) | Unreadable::Gone) => {}
                Err(Unreadable::Fatal(error)) => return Err(error),
            }
            read_bytes += source.read_bytes.max(2 * kept_bytes);
        }
        Ok(read_bytes > 0)
    }

    /// Merges the summaries of the replicas that have many, until it has read the bytes of one step.
    fn write_checkpoints(
        &self,
        transaction: &WriteTransaction,
        catalog: &mut Catalog,
        changes: &Changes,
        context: &Context,
        retention_clock_ms: u64,
    ) -> Result<(), StorageError> {
        let committed = self.messages.begin_read()?;
        let mut read_bytes = 0;
        for (number, listed) in &mut catalog.replicas {
            if read_bytes < self.settings.compactions.step_bytes
                && listed.needs_checkpoint(self.settings.summary_bytes_min)
            {
                read_bytes += listed.bytes();
                let mut merged = listed.read(&committed, *number)?;
                let partitions = usize::from(context.classes.class(listed.partition.class).partitions);
                // This drops deleted and expired last values, and the sequence numbers beyond the partition's
                // part of the limit.
                merged.trim(
                    retention_clock_ms,
                    self.settings.numbers_max / partitions,
                    self.settings.idempotency_window,
                );
                merged.remove_moved_values(listed.partition, &context.classes);
                if changes.has_summary(*number) {
                    merged.remove_tail();
                }
                debug!(partition = %listed.partition, "writing a checkpoint");
                listed.set_checkpoint(transaction, *number, &merged)?;
            }
        }
        Ok(())
    }
}
