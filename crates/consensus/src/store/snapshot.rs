//! Storage of the newest snapshot.

use super::{STATE, Store, StoreError, encode, lock};
use crate::types::{Snapshot, SnapshotMeta};
use redb::Durability;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A snapshot in the store and in RPCs: the encoded metadata, the last entry it contains, and the voters.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StoredSnapshot {
    pub(crate) meta: SnapshotMeta,
    #[serde(with = "shared_bytes")]
    pub(crate) metadata: Arc<[u8]>,
}

impl StoredSnapshot {
    pub(crate) fn snapshot(&self) -> Snapshot {
        Snapshot { meta: self.meta.clone(), snapshot: Arc::clone(&self.metadata) }
    }
}

impl Store {
    pub(crate) fn snapshot(&self) -> Option<StoredSnapshot> {
        lock(&self.inner.snapshot).clone()
    }

    /// Stores a snapshot unless a newer one is stored already.
    pub(crate) fn put_snapshot(&self, snapshot: StoredSnapshot) -> Result<(), StoreError> {
        let newest = self.snapshot().map(|stored| stored.meta.last_log_id);
        // openraft builds a snapshot in one task, while another may install a later one from the leader.
        if newest.is_some_and(|newest| newest > snapshot.meta.last_log_id) {
            return Ok(());
        }
        let bytes = encode(&snapshot);
        self.write_counted("writing a snapshot", Durability::Immediate, |transaction| {
            transaction.open_table(STATE)?.insert("snapshot", bytes.as_slice())?;
            Ok(())
        })?;
        self.set_snapshot(Some(snapshot));
        Ok(())
    }

    /// Records which snapshot is on the disk.
    pub(super) fn set_snapshot(&self, snapshot: Option<StoredSnapshot>) {
        let count = |stored: &StoredSnapshot| stored.meta.last_log_id.map_or(0, |last| last.index + 1);
        let contained = snapshot.as_ref().map(count);
        *lock(&self.inner.snapshot) = snapshot;
        self.inner
            .snapshot_entries
            .send_modify(|entries| *entries = contained.map_or(0, |count| count.max(*entries)));
    }

    /// Waits until the stored snapshot contains the entry at this index.
    pub(super) async fn await_snapshot(&self, index: u64) -> Result<(), StoreError> {
        let mut entries = self.inner.snapshot_entries.subscribe();
        drop(entries.wait_for(|entries| *entries > index || self.fault().is_some()).await);
        self.fault().cloned().map_or(Ok(()), Err)
    }
}

/// Serde adapter: shared bytes as a list of bytes.
mod shared_bytes {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use std::sync::Arc;

    pub(super) fn serialize<S: Serializer>(bytes: &Arc<[u8]>, serializer: S) -> Result<S::Ok, S::Error> {
        bytes.as_ref().serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<[u8]>, D::Error> {
        Vec::deserialize(deserializer).map(Arc::from)
    }
}
