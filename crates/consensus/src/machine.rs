//! Raft state machine: applies the batches of the log to the metadata.
//!
//! It starts with the newest snapshot, and openraft replays the entries after that. If it meets an entry or
//! snapshot of a later build, which it can't read, it stops, since its metadata would differ from that of
//! other nodes.

use crate::store::{Store, StoreError, StoredSnapshot, lock};
use crate::types::{Applied, Entry, LogId, Snapshot, SnapshotMeta, StoredMembership, Types};
use futures_util::{Stream, TryStreamExt};
use multibeam_cluster::metadata::{Batch, ClusterMetadata, Outcome, RecentChanges, Undecodable};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, RaftSnapshotBuilder};
use std::io;
use std::sync::{Arc, Mutex};
use tokio::sync::Notify;

/// The newest metadata and its last changes for readers, with a notification for one waiting task.
#[derive(Debug, Default)]
pub(crate) struct Published {
    metadata: Mutex<(Arc<ClusterMetadata>, RecentChanges)>,
    pub(crate) changed: Notify,
}

impl Published {
    pub(crate) fn metadata(&self) -> Arc<ClusterMetadata> {
        let (metadata, _recent) = &*lock(&self.metadata);
        Arc::clone(metadata)
    }

    /// The changes since `epoch`, and the epoch that they lead to. `None` if they are not kept.
    pub(crate) fn changes_since(&self, epoch: u64) -> Option<(u64, Vec<u8>)> {
        let (metadata, recent) = &*lock(&self.metadata);
        recent.since(epoch).map(|changes| (metadata.epoch(), changes))
    }

    fn publish(&self, metadata: &Arc<ClusterMetadata>, recent: &RecentChanges) {
        *lock(&self.metadata) = (Arc::clone(metadata), recent.clone());
        self.changed.notify_one();
    }
}

/// See [the module](self).
#[derive(Clone, Debug)]
pub(crate) struct Machine {
    store: Store,
    published: Arc<Published>,
    metadata: Arc<ClusterMetadata>,
    recent: RecentChanges,
    applied: Option<LogId>,
    membership: StoredMembership,
}

impl Machine {
    /// Starts with the metadata of the newest snapshot.
    pub(crate) fn load(store: Store, published: Arc<Published>) -> Result<Self, StoreError> {
        let metadata = Arc::default();
        let recent = RecentChanges::default();
        let applied = None;
        let membership = StoredMembership::default();
        let mut machine = Self { store, published, metadata, recent, applied, membership };
        if let Some(stored) = machine.store.snapshot() {
            let metadata = machine.decode(&stored)?;
            machine.replace(metadata, stored.meta);
        }
        Ok(machine)
    }

    fn decode(&self, stored: &StoredSnapshot) -> Result<ClusterMetadata, StoreError> {
        ClusterMetadata::decode(&stored.metadata).map_err(|error| self.unreadable(error, "snapshot"))
    }

    fn replace(&mut self, metadata: ClusterMetadata, meta: SnapshotMeta) {
        debug_assert!(meta.last_log_id >= self.applied, "a snapshot of the past");
        self.recent = RecentChanges::default();
        self.metadata = Arc::new(metadata);
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership;
        self.published.publish(&self.metadata, &self.recent);
    }

    fn unreadable(&self, error: Undecodable, what: &'static str) -> StoreError {
        self.store.failed(match error {
            Undecodable::Version(_) => StoreError::Later(error),
            Undecodable::Damaged => StoreError::undecodable(what),
        })
    }

    /// Applies entries, publishes the resulting metadata, and returns the outcome of each entry.
    pub(crate) fn apply_entries(&mut self, entries: Vec<Entry>) -> Result<Vec<Applied>, StoreError> {
        let before = self.metadata.epoch();
        let apply = |entry| self.apply_entry(entry).map(Applied);
        let outcomes = entries.into_iter().map(apply).collect::<Result<_, _>>()?;
        if self.metadata.epoch() != before {
            self.published.publish(&self.metadata, &self.recent);
        }
        Ok(outcomes)
    }

    fn apply_entry(&mut self, entry: Entry) -> Result<Option<Outcome>, StoreError> {
        debug_assert!(
            self.applied < Some(entry.log_id),
            "{:?} is not after {:?}",
            entry.log_id,
            self.applied
        );
        let outcome = match &entry.payload {
            EntryPayload::Blank => None,
            EntryPayload::Normal(proposal) => {
                let batch = Batch::decode(&proposal.batch).map_err(|error| self.unreadable(error, "log"))?;
                let before = self.metadata.epoch();
                let outcome = Arc::make_mut(&mut self.metadata).apply(&batch);
                if outcome.changed {
                    self.recent.push(before, proposal.batch.as_slice().into());
                }
                Some(outcome)
            }
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                None
            }
        };
        self.applied = Some(entry.log_id);
        Ok(outcome)
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = Arc<[u8]>;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        let (entries, responders): (Vec<_>, Vec<_>) = entries.try_collect().await?;
        // A proposer expects to find its change in the metadata, so no answer may precede the publication.
        let outcomes = self.apply_entries(entries)?;
        for (responder, outcome) in responders.into_iter().zip(outcomes) {
            if let Some(responder) = responder {
                responder.send(outcome);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, metadata: Arc<[u8]>) -> io::Result<()> {
        let stored = StoredSnapshot { meta: meta.clone(), metadata };
        // Decoded before it is stored: with a snapshot of a later build on its disk, the node could never
        // start again.
        let metadata = self.decode(&stored)?;
        self.store.in_background(move |store| store.put_snapshot(stored)).await?;
        self.replace(metadata, meta.clone());
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.store.snapshot().map(|stored| stored.snapshot()))
    }
}

/// openraft builds a snapshot with a clone, while the original applies further entries.
impl RaftSnapshotBuilder<Types> for Machine {
    type SnapshotData = Arc<[u8]>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let meta = SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() };
        // With many revocations, encoding takes milliseconds, for which this thread would send no heartbeat.
        let metadata = Arc::clone(&self.metadata);
        let put = self.store.in_background(move |store| {
            let stored = StoredSnapshot { meta, metadata: metadata.encode().into() };
            let snapshot = stored.snapshot();
            store.put_snapshot(stored).map(|()| snapshot)
        });
        Ok(put.await?)
    }
}
