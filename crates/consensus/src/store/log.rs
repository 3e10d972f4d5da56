//! Log and vote storage for openraft.

use super::{ENTRIES, STATE, Store, StoreError, encode, lock, synced};
use crate::types::{Entry, LogId, Types, Vote};
use multibeam_cluster::metadata::{Batch, ClusterMetadata};
use multibeam_wire::link::{DiskId, EntryId};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogState, RaftLogReader};
use redb::{Durability, ReadableTable};
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};

#[derive(Clone, Debug)]
pub(crate) struct Log {
    pub(crate) store: Store,
}

impl Log {
    fn entries(&self, range: (Bound<u64>, Bound<u64>)) -> Result<Vec<Entry>, StoreError> {
        let start = first(range.0);
        let end = past(range.1);
        if start > end {
            return Err(self.store.failed(StoreError::OtherLog(start, end)));
        }
        let bytes = self.store.read("reading the log", |transaction| {
            let table = transaction.open_table(ENTRIES)?;
            let values = table.range(range)?;
            values.map(|entry| Ok(entry?.1.value().to_vec())).collect::<Result<Vec<_>, redb::Error>>()
        })?;
        bytes.iter().map(|bytes| self.store.decode("log", bytes)).collect()
    }

    fn last(&self) -> Result<Option<LogId>, StoreError> {
        let bytes = self.store.read("reading the log", |transaction| {
            let table = transaction.open_table(ENTRIES)?;
            Ok(table.last()?.map(|(_, value)| value.value().to_vec()))
        })?;
        let entry: Option<Entry> = bytes.map(|bytes| self.store.decode("log", &bytes)).transpose()?;
        Ok(entry.map(|entry| entry.log_id))
    }

    /// Reads where the log begins and ends, and notes its end for [`Store::last_entry`].
    fn bounds(&self) -> Result<LogState<Types>, StoreError> {
        let last_purged_log_id = self.store.state("purged")?;
        let last_log_id = self.last()?.or(last_purged_log_id);
        *lock(&self.store.inner.last_entry) = last_log_id;
        Ok(LogState { last_purged_log_id, last_log_id })
    }

    /// Purges a log that ends before the snapshot, which a crash between storing that snapshot and purging
    /// leaves behind. openraft does so itself only if the last entry has no later term than the snapshot.
    pub(crate) async fn finish_purge(&mut self) -> io::Result<()> {
        let in_snapshot = self.store.snapshot().and_then(|stored| stored.meta.last_log_id);
        if let Some((in_snapshot, in_log)) = in_snapshot.zip(self.bounds()?.last_log_id)
            && in_log.index < in_snapshot.index
        {
            self.purge(in_snapshot).await?;
        }
        Ok(())
    }

    pub(super) fn write_entries(&self, entries: Vec<Entry>) -> Result<(), StoreError> {
        self.store.write_counted("writing the log", synced(), |transaction| {
            let mut table = transaction.open_table(ENTRIES)?;
            for entry in &entries {
                table.insert(entry.log_id.index, encode(entry).as_slice())?;
            }
            Ok(())
        })?;
        Ok(())
    }

    async fn cut(&self, range: (Bound<u64>, Bound<u64>), purged: Option<LogId>) -> io::Result<()> {
        let cut = move |transaction: &mut redb::WriteTransaction| {
            transaction.open_table(ENTRIES)?.retain_in(range, |_, _| false)?;
            if let Some(purged) = purged {
                transaction.open_table(STATE)?.insert("purged", encode(&purged).as_slice())?;
            }
            Ok(())
        };
        let cut = move |store: &Store| store.write("truncating the log", Durability::Immediate, cut);
        self.store.in_background(cut).await?;
        self.bounds()?;
        Ok(())
    }
}

/// The first index of a range with this start.
fn first(bound: Bound<u64>) -> u64 {
    match bound {
        Bound::Included(index) => index,
        Bound::Excluded(index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    }
}

/// The first index after a range with this end.
fn past(bound: Bound<u64>) -> u64 {
    match bound {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => index,
        Bound::Unbounded => u64::MAX,
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<Entry>>
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        Ok(self.entries((range.start_bound().cloned(), range.end_bound().cloned()))?)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.store.state("vote")?)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        Ok(self.bounds()?)
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let stored = self.read_vote().await?;
        let vote = *vote;
        // That the candidate of the stored vote has won need not be synced now. It becomes durable with the
        // leader's first entry, which follows at once. This saves two synced writes per election.
        let saved = if stored.is_some_and(|stored| stored.leader_id == vote.leader_id) {
            self.store.queue(move |store| store.put_state("vote", Durability::None, &vote)).await
        } else {
            let durability = synced();
            self.store.in_background(move |store| store.put_state("vote", durability, &vote)).await
        };
        Ok(saved?)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        *lock(&self.store.inner.committed) = committed.map(|id| id.index);
        let save = move |store: &Store| store.put_state("committed", Durability::None, &committed);
        Ok(self.store.queue(save).await?)
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        let committed: Option<Option<LogId>> = self.store.state("committed")?;
        Ok(committed.flatten())
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let write = move |store: &Store| Self { store: store.clone() }.write_entries(entries);
        self.store.in_background(write).await?;
        self.bounds()?;
        flushed.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let range = (last.map_or(Bound::Unbounded, |last| Bound::Excluded(last.index)), Bound::Unbounded);
        self.cut(range, None).await
    }

    async fn purge(&mut self, to: LogId) -> io::Result<()> {
        // openraft purges the log while another task still stores the leader's snapshot. A crash between the
        // two would leave neither.
        self.store.await_snapshot(to.index).await?;
        let range = (Bound::Unbounded, Bound::Included(to.index));
        self.cut(range, Some(to)).await
    }
}

impl Store {
    /// Checks that neither the snapshot nor any entry is from a newer version.
    ///
    /// # Errors
    /// [`StoreError::Later`] if one is, and others if the log can't be read.
    pub fn check_metadata_version(&self) -> Result<(), StoreError> {
        let entries = Log { store: self.clone() }.entries((Bound::Unbounded, Bound::Unbounded))?;
        let in_snapshot = self.snapshot().and_then(|stored| ClusterMetadata::decode(&stored.metadata).err());
        let in_entries = entries.iter().filter_map(|entry| match &entry.payload {
            EntryPayload::Normal(proposal) => Batch::decode(&proposal.batch).err(),
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        });
        let newer = in_entries.chain(in_snapshot).find(|error| error.is_newer());
        newer.map_or(Ok(()), |error| Err(StoreError::Later(error)))
    }

    pub(crate) fn last_entry(&self) -> EntryId {
        lock(&self.inner.last_entry).map_or_else(EntryId::default, |id| EntryId {
            term: id.leader_id.term,
            leader: DiskId(id.leader_id.node_id),
            index: id.index,
        })
    }

    /// Index of the last entry that is known to be committed.
    pub(crate) fn committed(&self) -> Option<u64> {
        *lock(&self.inner.committed)
    }
}
