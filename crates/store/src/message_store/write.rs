//! The write of a batch: it is synced in the journal, and then applied in memory.
//!
//! A standalone node defers the sync of some batches, see [`Deferral`](crate::replica::Deferral). The next
//! synced batch carries their changes.

use super::state::State;
use super::{MessageStore, lock};
use crate::error::StorageError;
use crate::journal::{Batch, Journal};
use crate::replica::HeadBlock;
use crate::tables::Key;
use multibeam_model::Time;
use multibeam_model::store::{Change, Space, Write};
use std::sync::Mutex;
use tracing::debug;

/// Writes check the free space whenever they have added this part of the journal.
const SPACE_CHECK_PART: usize = 16;

/// What a write has cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Written {
    Synced,
    /// It had no changes, or their sync is deferred.
    WithoutSync,
}

/// While it exists, nothing is deferred and no batch carries deferred changes, so a flush may begin (S3).
pub(super) struct DeferralPause<'a>(&'a Mutex<State>);

impl Drop for DeferralPause<'_> {
    fn drop(&mut self) {
        lock(self.0).deferral.resume();
    }
}

impl MessageStore {
    /// Stores the changes of several shards with at most one sync. Reads see them once this has returned. The
    /// repairs that they bring are only queued for the next maintenance. From time to time, this also
    /// measures the free space.
    ///
    /// # Errors
    /// See [`StorageError`]. The changes may be stored or not.
    pub fn write(&self, writes: Vec<Write>) -> Result<Written, StorageError> {
        let mut journal = lock(&self.journal);
        let mut batch = Batch::default();
        let mut state = lock(&self.state);
        for Write { context, changes, repairs } in writes {
            batch.origin = context.origin;
            batch.changes.extend(changes);
            state.repairs.extend(repairs);
            state.set_context(context);
        }
        let needs_flush = state.needs_flush_before(&batch, self.settings.defers_syncs);
        let is_deferred = self.settings.defers_syncs && !needs_flush && state.may_defer(&batch);
        drop(state);
        if needs_flush {
            self.sync_deferred(&mut journal)?;
            self.flush_now(&mut lock(&self.catalog))?;
        }
        let written = if batch.changes.is_empty() {
            // The write only brings repairs or a context.
            Written::WithoutSync
        } else if is_deferred {
            let mut state = self.lock_with_heads(&batch)?;
            state.apply(&batch, self.settings.compactions.block_bytes);
            state.deferral.push(batch.changes);
            Written::WithoutSync
        } else {
            self.store_batch(&mut journal, batch)?;
            Written::Synced
        };
        let state = lock(&self.state);
        let now = state.context.as_ref().map_or(Time(0), |context| context.clock.now);
        let unchecked_bytes = (state.metrics.written_bytes - state.checked_bytes) as usize;
        let is_due =
            now >= state.next_space_check || unchecked_bytes >= state.journal_bytes_max / SPACE_CHECK_PART;
        drop(state);
        if is_due {
            self.check_space(now)?;
        }
        Ok(written)
    }

    /// Syncs what is deferred, and defers nothing more for now. The catalog must not be locked.
    pub(super) fn pause_deferral(&self) -> Result<Option<DeferralPause<'_>>, StorageError> {
        if !self.settings.defers_syncs {
            return Ok(None);
        }
        // This waits for a batch that is in flight, which may carry deferred changes.
        let mut journal = lock(&self.journal);
        self.sync_deferred(&mut journal)?;
        lock(&self.state).deferral.pause();
        Ok(Some(DeferralPause(&self.state)))
    }

    fn sync_deferred(&self, journal: &mut Journal) -> Result<(), StorageError> {
        let state = lock(&self.state);
        let batch = (state.deferral.bytes() > 0).then(|| Batch { origin: state.origin, changes: Vec::new() });
        drop(state);
        batch.map_or(Ok(()), |batch| self.store_batch(journal, batch))
    }

    /// Makes a batch durable together with all deferred changes, and applies it in memory.
    fn store_batch(&self, journal: &mut Journal, mut batch: Batch) -> Result<(), StorageError> {
        let carried = if self.settings.defers_syncs { lock(&self.state).complete(&mut batch) } else { 0 };
        let encoded = batch.encode();
        // These are applied already.
        batch.changes.drain(..carried);
        let fits = |journal: &Journal| journal.has_capacity(&encoded, lock(&self.state).flushed);
        let mut catalog_for_flush = None;
        if !fits(journal) {
            // This waits for a flush that is running, which may free enough of the ring.
            let catalog = lock(&self.catalog);
            if !fits(journal) {
                debug!(bytes = encoded.len(), "flushing a batch directly, because the journal has no space");
                catalog_for_flush = Some(catalog);
            }
        }
        if catalog_for_flush.is_none() {
            journal.append(&encoded)?;
        }
        // This first reads the archived index entries of the batch's topics from the file.
        let mut state = self.lock_with_heads(&batch)?;
        state.apply(&batch, self.settings.compactions.block_bytes);
        state.applied = journal.end();
        state.unflushed_bytes += encoded.len();
        state.metrics.written_bytes += encoded.len() as u64;
        drop(state);
        // A batch for which the ring has no space becomes durable with a flush.
        if let Some(mut catalog) = catalog_for_flush {
            self.flush_now(&mut catalog)?;
        }
        Ok(())
    }
}

impl State {
    /// Whether the file has to learn something before the journal gets this batch.
    fn needs_flush_before(&mut self, batch: &Batch, defers_syncs: bool) -> bool {
        let changes = || batch.changes.iter().map(|(_, change)| change);
        // A salvage without the cluster's metadata takes the classes from the file. If those were from before
        // the switch, it would leave out the children of a parent that this batch deletes.
        let needs_classes = self.has_unstored_switch() && changes().any(|it| matches!(it, Change::Delete));
        // An earlier version would take a batch that it can't read for damage, so the file has to say first
        // that it has a newer format.
        self.needs_level_2 = self.needs_level_2
            || changes().any(|it| it.needs_level_2() || (defers_syncs && it.wants_reservation()));
        (needs_classes || (self.needs_level_2 && !self.has_level_2_format)) && self.can_flush()
    }

    fn may_defer(&self, batch: &Batch) -> bool {
        let log_of = |partition| self.replicas.get(&partition).map(|replica| &replica.log);
        self.status.space == Space::Enough
            && self.can_flush()
            && self.repairs.is_empty()
            && self.deferral.allows(&batch.changes, self.journal_bytes_max, log_of)
    }

    /// Puts the deferred changes before those of a batch, and reservations after them (S2). Returns the
    /// number of the deferred ones.
    fn complete(&mut self, batch: &mut Batch) -> usize {
        let deferred = self.deferral.take();
        let carried = deferred.len();
        batch.changes.splice(..0, deferred);
        if let Some(context) = self.context.as_ref().filter(|_| self.has_level_2_format) {
            self.deferral.reserve(&mut batch.changes, &context.classes);
        }
        carried
    }

    /// Commits the tail of each replica for which the replayed journal has a reservation, and skips its
    /// offsets (S4). The parameters are those of [`State::replay`].
    pub(super) fn skip_reservations(
        &mut self,
        block_bytes: usize,
        read: impl Fn(Key) -> Result<HeadBlock, StorageError>,
    ) -> Result<(), StorageError> {
        let reserved = self.logs().filter(|(_, log)| log.has_reservation());
        let changes =
            reserved.map(|(partition, log)| (partition, Change::Commit(log.extent().end))).collect();
        self.replay(&Batch { origin: self.origin, changes }, block_bytes, read)?;
        self.replicas.values_mut().for_each(|replica| replica.log.skip_reservation());
        Ok(())
    }
}
