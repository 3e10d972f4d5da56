//! Export: reads the pages of a backup while the node runs.
//!
//! The store reads them like the chunks for a replica that catches up, so a slow client holds up no flush.
//! Only the compactions of the partition that is being read wait, because they would remove messages whose
//! replacements come after the end of the backup.

use super::source::ReplicaSource;
use super::{MessageStore, lock};
use crate::backup::{Cursor, Page, Section};
use crate::error::StorageError;
use crate::replica::{Source, StoredLog, Summary};
use multibeam_model::Time;
use multibeam_model::class::{PartitionId, Residence};
use multibeam_model::entry::{Clock, Entry};
use multibeam_model::replica_message::SnapshotChunk;
use multibeam_model::store::{Change, Context, Damage, Read, ReadKind, ReadResult, Write};
use multibeam_wire::{Generation, Offset, Position};
use redb::ReadableDatabase;
use std::sync::Arc;
use std::time::Duration;
use tracing::debug;

/// A page ends after this many bytes. It may share a link between two nodes with the consensus.
const PAGE_BYTES_MAX: usize = 2 << 20;

/// Compactions take a backup for abandoned if it has asked for no page for this long.
const NEXT_PAGE_MAX: Duration = Duration::from_mins(2);

/// A page of messages has up to this many chunks.
const CHUNKS_MAX: usize = 16;

/// See [`Read::step`]. It limits a chunk to about 256 KiB.
const READ_STEP: u32 = 4096;

type Values = Vec<(Offset, Arc<Entry>)>;

/// Keeps the compactions of a replica waiting while a backup reads it.
#[derive(Debug)]
pub(super) struct CompactionPause {
    /// The commit offset when it began. No compaction has removed a message for the sake of a later one.
    since: Offset,
    /// `None` after each page, until the next maintenance, which knows the time.
    until: Option<Time>,
}

impl CompactionPause {
    /// Whether the pause still holds. The first call after each page starts its timeout.
    pub(super) fn poll_is_active(&mut self, now: Time) -> bool {
        now < *self.until.get_or_insert(now + NEXT_PAGE_MAX)
    }
}

/// Why a page of a backup can't be read.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    #[error("the replica is behind, has moved to another node, or has begun a new generation")]
    Gone,
    #[error(
        "a block of messages is damaged, and is being repaired or given up; repeat the command in a few \
         seconds"
    )]
    Damaged,
    #[error(transparent)]
    Failed(#[from] StorageError),
}

impl MessageStore {
    /// The commit offset of a replica, if the store has that generation of it.
    #[must_use]
    pub fn commit(&self, partition: PartitionId, generation: Generation) -> Option<Offset> {
        let state = lock(&self.state);
        let log = &state.replicas.get(&partition)?.log;
        (log.generation() == generation).then(|| log.commit())
    }

    /// The end of each replica, also of those that have never had a message.
    #[must_use]
    pub fn ends(&self) -> Vec<(PartitionId, Position)> {
        let end = |log: &StoredLog| Position { generation: log.generation(), offset: log.extent().end };
        lock(&self.state).logs().map(|(partition, log)| (partition, end(log))).collect()
    }

    /// Prepares a store that no node runs for [`MessageStore::export_offline`], with the classes that it has
    /// seen last. Returns `None` if it was never part of a cluster.
    ///
    /// It commits the tails, because they may have acknowledged messages (D5). A restore begins a new
    /// generation, so it may keep all.
    ///
    /// # Errors
    /// See [`StorageError`].
    pub fn begin_offline_export(&self, clock: Clock) -> Result<Option<Context>, StorageError> {
        let Some((epoch, classes)) = lock(&self.catalog).classes.clone() else { return Ok(None) };
        // The children of a pending plan only repeat what their parents have.
        let classes = Arc::new(classes.without_plan());
        let context = Context { epoch, origin: lock(&self.state).origin, classes, clock };
        let extents = self.extents().into_iter().filter(|(id, _)| context.classes.contains(*id));
        let changes = extents.map(|(id, log)| (id, Change::Commit(log.end))).collect();
        self.write(vec![Write { context: context.clone(), changes, repairs: Vec::new() }])?;
        Ok(Some(context))
    }

    /// Reads a page of a backup like [`MessageStore::export`], from a store that no node runs. `context` is
    /// the result of [`MessageStore::begin_offline_export`]. No other replica can repair a damaged block, so
    /// this replaces it in the store by an empty one, and its messages are lost.
    ///
    /// # Errors
    /// See [`ExportError`].
    pub fn export_offline(&self, context: &Context, cursor: &Cursor) -> Result<Page, ExportError> {
        loop {
            match self.export(cursor) {
                Err(ExportError::Damaged) => {}
                result => return result,
            }
            // A repair without messages replaces the block by an empty one, which readers report as a gap.
            let give_up = |damage: &Damage| (*damage, SnapshotChunk::lost(damage.from, damage.to));
            let repairs = self.status().damaged.iter().map(give_up).collect();
            self.write(vec![Write { context: context.clone(), changes: Vec::new(), repairs }])?;
            self.maintain(context.clock.now)?;
            // The repair was not stored, for example for lack of space, so another attempt would loop for
            // ever.
            if !self.status().damaged.is_empty() {
                return Err(ExportError::Damaged);
            }
        }
    }

    /// Reads a page of a backup. After [`ExportError::Failed`], the next maintenance fails too, so that the
    /// node stops. The compactions of the partition, which remove old messages, pause until its last page is
    /// read or the backup is abandoned.
    ///
    /// # Errors
    /// See [`ExportError`].
    pub fn export(&self, cursor: &Cursor) -> Result<Page, ExportError> {
        let page = self.read_page(cursor);
        // This is checked afterwards, because a switch during the read may have dropped the moved topics, or
        // deleted the whole replica.
        let mut state = lock(&self.state);
        if state.context.as_ref().is_some_and(|context| context.classes.version() > cursor.classes_version) {
            debug!(partition = %cursor.partition, "ending a backup that has begun before a switch");
            state.exported.remove(&cursor.partition);
            return Ok(Page::after_switch());
        }
        page
    }

    fn read_page(&self, cursor: &Cursor) -> Result<Page, ExportError> {
        // A replica that is no longer needed here is emptied, and keeps its generation.
        let has_all = || self.commit(cursor.partition, cursor.generation) >= Some(cursor.end);
        let context = lock(&self.state).context.clone().ok_or(ExportError::Gone)?;
        if !has_all() {
            return Err(ExportError::Gone);
        }
        self.pause_compactions(cursor)?;
        let page = match &cursor.section {
            Section::Start => self.export_values(&context, cursor, "", None),
            Section::Values { after, last } => self.export_values(&context, cursor, after, Some(last)),
            Section::Messages { after } => self.export_messages(&context, cursor, *after),
        };
        if let Err(ExportError::Failed(error)) = &page {
            lock(&self.state).failure.get_or_insert_with(|| error.clone());
        }
        if page.as_ref().is_ok_and(|page| page.next.is_none()) {
            debug!(partition = %cursor.partition, "resuming sweeps after the last page of a backup");
            lock(&self.state).exported.remove(&cursor.partition);
        }
        // The replica may have been emptied during the read, and the page would then silently lack messages.
        if has_all() { page } else { Err(ExportError::Gone) }
    }

    /// Begins or renews the pause of a replica's compactions, and returns [`CompactionPause::since`].
    fn pause_compactions(&self, cursor: &Cursor) -> Result<Offset, ExportError> {
        if let Some(pause) = lock(&self.state).exported.get_mut(&cursor.partition) {
            pause.until = None;
            return Ok(pause.since);
        }
        // A step of a compaction that is running holds this lock.
        let _catalog = lock(&self.catalog);
        let since = self.commit(cursor.partition, cursor.generation).ok_or(ExportError::Gone)?;
        debug!(partition = %cursor.partition, since = since.0, "pausing sweeps for a backup");
        lock(&self.state).exported.insert(cursor.partition, CompactionPause { since, until: None });
        Ok(since)
    }

    /// Reads the page of messages that begins after an offset.
    fn export_messages(
        &self,
        context: &Context,
        cursor: &Cursor,
        mut after: Offset,
    ) -> Result<Page, ExportError> {
        let Cursor { partition, generation, end, .. } = *cursor;
        let mut chunks = Vec::new();
        let mut bytes = 0;
        while after < end && chunks.len() < CHUNKS_MAX && bytes < PAGE_BYTES_MAX {
            let kind = ReadKind::Backup(after);
            let read = Read { context: context.clone(), partition, generation, end, step: READ_STEP, kind };
            let chunk = match self.read(&read)? {
                ReadResult::Chunk(chunk) => *chunk,
                ReadResult::Damaged => return Err(ExportError::Damaged),
                ReadResult::Missing | ReadResult::Page(_) | ReadResult::Trim(_) => {
                    return Err(ExportError::Gone);
                }
            };
            after = chunk.to;
            bytes += chunk.retained.iter().map(|retained| retained.entry.bytes()).sum::<usize>();
            chunks.push(chunk);
        }
        // If the compactions have not waited all the time, the backup needs the messages that have displaced
        // those that it came for.
        let end = end.max(self.pause_compactions(cursor)?);
        let next = (after < end).then_some(Cursor { end, section: Section::Messages { after }, ..*cursor });
        Ok(Page { chunks, next, ..Page::default() })
    }

    /// Reads the values of the topics after one name, and up to `last` unless this is the first page. The
    /// next cursor continues with the values that did not fit, or else with the messages. The end of the
    /// backup moves to the commit offset at which the values were read.
    fn export_values(
        &self,
        context: &Context,
        cursor: &Cursor,
        after: &str,
        last: Option<&str>,
    ) -> Result<Page, ExportError> {
        let (mut values, values_at) = self.read_values(cursor.partition)?;
        values.retain(|(_, value)| {
            let topic = value.topic.as_str();
            // The summaries have the values of moved topics until the next checkpoint.
            let is_here = || context.classes.residence(topic, cursor.partition) == Residence::Here;
            after < topic && last.is_none_or(|last| topic <= last) && is_here()
        });
        values.sort_unstable_by(|(_, one), (_, other)| one.topic.cmp(&other.topic));
        let mut bytes = 0;
        // The value that exceeds the limit is still included, so that each page has at least one.
        let fitting = values.iter().take_while(|(_, value)| {
            let fits = bytes < PAGE_BYTES_MAX;
            bytes += value.bytes();
            fits
        });
        let later = values.split_off(fitting.count());
        let section = match values.last().zip(later.last()) {
            Some(((_, after), (_, last))) => {
                Section::Values { after: after.topic.to_string(), last: last.topic.to_string() }
            }
            None => Section::Messages { after: Offset(0) },
        };
        Ok(Page {
            chunks: vec![SnapshotChunk { values, ..SnapshotChunk::default() }],
            next: Some(Cursor { end: values_at, section, ..*cursor }),
            values_at,
            is_after_switch: false,
        })
    }

    /// All last values of a replica, and its commit offset at that moment.
    ///
    /// No flush runs meanwhile, so each value is either in the summaries or among the unflushed changes.
    fn read_values(&self, partition: PartitionId) -> Result<(Values, Offset), ExportError> {
        let mut catalog = lock(&self.catalog);
        let mut source = ReplicaSource::new(self, partition).ok_or(ExportError::Gone)?;
        let mut summary = match catalog.replicas.get_mut(&source.number) {
            Some(listed) => {
                listed.read(&self.messages.begin_read().map_err(StorageError::from)?, source.number)?
            }
            // The replica has not been flushed yet.
            None => Summary::default(),
        };
        let values_at = source
            .with_log(|log| {
                log.add_unflushed_values(&mut summary);
                log.commit()
            })
            .map_err(|_| ExportError::Gone)?;
        drop(catalog);
        Ok((summary.take_values(), values_at))
    }
}
