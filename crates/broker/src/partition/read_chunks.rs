//! [`ReadChunks`]: the snapshot chunks that the store has read, and that are not sent yet.
//!
//! A node that returns needs a snapshot of all its partitions at once. The disk reads them faster than they
//! are sent, so reads wait while the chunks here fill their memory.

use multibeam_model::Time;
use multibeam_model::class::PartitionId;
use multibeam_model::replica_message::SnapshotChunk;
use multibeam_wire::Position;
use std::collections::VecDeque;
use std::time::Duration;
use tracing::debug;

/// No further read begins while the chunks of one shard have this size, including those that are being read.
const BYTES_MAX: usize = 1 << 20;

/// What a chunk counts for while it is being read. Only one with a large message is longer.
const READING_BYTES: usize = 256 << 10;

/// A chunk that has not been sent in this time makes room for others, because its replica is slow or gone. It
/// can be read again.
const UNSENT_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct ReadChunks {
    /// The oldest comes first.
    chunks: VecDeque<ReadChunk>,
    bytes: usize,
}

#[derive(Debug)]
struct ReadChunk {
    partition: PartitionId,
    /// The chunk begins after this position.
    from: Position,
    chunk: Box<SnapshotChunk>,
    read_at: Time,
}

impl ReadChunks {
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn contains(&self, partition: PartitionId, from: Position) -> bool {
        self.find(partition, from).is_some()
    }

    pub(super) fn push(
        &mut self,
        partition: PartitionId,
        from: Position,
        chunk: Box<SnapshotChunk>,
        now: Time,
    ) {
        self.bytes += chunk.bytes();
        self.chunks.push_back(ReadChunk { partition, from, chunk, read_at: now });
    }

    pub(super) fn take(&mut self, partition: PartitionId, from: Position) -> Option<SnapshotChunk> {
        let ReadChunk { chunk, .. } = self.chunks.remove(self.find(partition, from)?)?;
        self.bytes -= chunk.bytes();
        Some(*chunk)
    }

    /// Whether a chunk may be read before its replica can take it, beside `reading` others. The other half of
    /// the memory is for replicas that are waiting.
    pub(super) const fn may_read_ahead(&self, reading: usize) -> bool {
        self.bytes + reading * READING_BYTES < BYTES_MAX / 2
    }

    /// Whether one more chunk may be read, beside `reading` others.
    pub(super) const fn has_capacity(&self, reading: usize) -> bool {
        self.bytes + reading * READING_BYTES < BYTES_MAX
    }

    /// When [`ReadChunks::drop_unsent`] can free memory.
    pub(super) fn next_drop(&self) -> Option<Time> {
        self.chunks.front().map(|oldest| oldest.read_at + UNSENT_MAX)
    }

    /// Drops the chunks that have waited for [`UNSENT_MAX`].
    pub(super) fn drop_unsent(&mut self, now: Time) {
        while let Some(oldest) = self.chunks.pop_front_if(|oldest| oldest.read_at + UNSENT_MAX <= now) {
            debug!(
                partition = %oldest.partition,
                from = %oldest.from,
                "dropping a snapshot chunk that was not sent"
            );
            self.bytes -= oldest.chunk.bytes();
        }
    }

    fn find(&self, partition: PartitionId, from: Position) -> Option<usize> {
        self.chunks.iter().position(|read| (read.partition, read.from) == (partition, from))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_model::entry::Entry;
    use multibeam_model::replica_message::Retained;
    use multibeam_wire::Offset;

    #[test]
    fn reads_wait_for_memory_until_a_chunk_is_sent_or_given_up() {
        let entry = Entry { body: vec![0; READING_BYTES].into(), ..Entry::default() };
        let retained = vec![Retained { offset: Offset(1), prev: Offset(0), entry: entry.into() }];
        let chunk = Box::new(SnapshotChunk { retained, ..SnapshotChunk::default() });
        let mut chunks = ReadChunks::default();
        for index in 0..4 {
            assert!(chunks.has_capacity(0));
            chunks.push(PartitionId::from_number(index), Position::default(), chunk.clone(), Time(0));
        }
        assert!(!chunks.has_capacity(0));
        chunks.take(PartitionId::from_number(2), Position::default()).unwrap();
        assert!(chunks.has_capacity(0));
        assert!(!chunks.has_capacity(1));
        chunks.drop_unsent(chunks.next_drop().unwrap());
        assert_eq!(chunks.bytes(), 0);
    }
}
