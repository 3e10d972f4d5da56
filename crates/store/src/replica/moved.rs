//! The topics that a change of the classes has taken from a replica on disk.
//!
//! A read hides them as soon as the shard that asks has switched. A topic that a child has taken over leaves
//! no gap, because the subscriber gets its messages from there.
//!
//! A compaction drops them, but only once the replica's home shard has asked for that (G5). The store may
//! learn of a switch from another shard first, and the readers on the home shard need the moved topics until
//! it has switched too.
//!
//! A checkpoint drops their last values too, so a later purge in the child leaves no copy behind. A pending
//! child does not count in the shares of users while its parent has the same messages in this store.

use super::block::Record;
use super::stored_log::StoredLog;
use super::summary::Head;
use multibeam_model::class::{ClassSet, PartitionId, Residence};
use multibeam_wire::{Offset, Position};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Tells which topics a partition still has.
#[derive(Clone, Debug, Default)]
pub(super) struct Residents {
    partition: PartitionId,
    /// `None` if no topic has ever left the partition, so that no name has to be compared with the classes.
    classes: Option<Arc<ClassSet>>,
}

/// What the home shard has said about the topics that have left a replica, and how far they are dropped.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct MovedTopics {
    /// The version of the classes in which topics have last left, or 0.
    pub(super) version: u32,
    /// Their last record is not after this offset.
    end: Offset,
    /// The last such version for which a compaction has dropped all of their records.
    pub(super) dropped_version: u32,
}

impl Residents {
    pub(super) fn new(partition: PartitionId, classes: &Arc<ClassSet>) -> Self {
        Self { partition, classes: classes.has_lost_topics_since(partition, 0).then(|| Arc::clone(classes)) }
    }

    /// Two [`Residents`] of a partition with the same version give the same answers.
    pub(super) fn version(&self) -> u32 {
        self.classes.as_ref().map_or(0, |classes| classes.version())
    }

    pub(super) fn residence(&self, topic: &str) -> Residence {
        self.classes.as_ref().map_or(Residence::Here, |classes| classes.residence(topic, self.partition))
    }

    pub(super) fn has_moved(&self, topic: &str) -> bool {
        self.residence(topic) == Residence::Moved
    }

    pub(super) fn is_discarded(&self, topic: &str) -> bool {
        self.residence(topic) == Residence::Discarded
    }
}

impl MovedTopics {
    /// Whether these classes take exactly those topics from the partition that its home shard has given up.
    /// They may be older after a restart, and newer if they are from another shard.
    pub(super) fn is_described_by(self, partition: PartitionId, classes: &ClassSet) -> bool {
        classes.version() >= self.version && !classes.has_lost_topics_since(partition, self.version)
    }
}

impl StoredLog {
    /// Applies [`Change::DropMoved`](multibeam_model::store::Change::DropMoved).
    pub(super) fn handle_moved(&mut self, version: u32, seal: Option<Position>) {
        // A replica that is behind still commits or copies records up to the seal.
        let seal = seal.filter(|seal| seal.generation == self.header.generation);
        self.header.moved.end = seal.map_or(self.header.commit, |seal| seal.offset);
        if std::mem::replace(&mut self.header.moved.version, version) != version {
            self.residents = Residents::default();
        }
    }

    /// Gives the replica of a partition the newest classes that the store has, before each step of a
    /// compaction.
    pub fn handle_classes(&mut self, partition: PartitionId, classes: &Arc<ClassSet>) {
        if self.header.moved.is_described_by(partition, classes) {
            self.residents = Residents::new(partition, classes);
        }
    }

    /// Whether the replica of a partition may still have records of topics that have left it.
    #[must_use]
    pub fn has_moved_records(&self, partition: PartitionId, classes: &ClassSet) -> bool {
        self.bytes() > 0 && classes.has_lost_topics_since(partition, self.header.moved.dropped_version)
    }

    /// The version of the classes whose moved topics a compaction would drop completely if it began now.
    /// `None` if they are dropped already. A compaction only rewrites blocks in the file, so it has to wait
    /// for their flush.
    pub(super) fn droppable_version(&self) -> Option<u32> {
        let MovedTopics { version, end, dropped_version } = self.header.moved;
        let is_ready = self.residents.version() >= version && self.flushed_to() >= end;
        (version != dropped_version && is_ready).then_some(version)
    }

    /// A compaction drops a record whose topic a child has taken over. `head` is that of the topic.
    pub(super) fn drop_moved(&mut self, record: &Record<'_>, head: Option<&Head>) {
        let user = self.cell_key.cells(record.properties.user());
        self.header.bytes_by_user.subtract(user, record.share_bytes());
        // Raising the log start offset would record a loss, and so would deleting the index entry later. So
        // the index entry becomes that of a topic which never had a message, and goes with a compaction of
        // the archive.
        if let Some(head) = head.filter(|head| head.last > Offset(0)) {
            self.load_head(record.topic, head.clone());
            self.set_head(record.topic.into(), Head { creator: head.creator, ..Head::default() });
        }
    }
}
