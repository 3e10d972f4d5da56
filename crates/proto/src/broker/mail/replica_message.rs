//! Messages between the replicas of a partition.
//!
//! They are ordered: those that a replica has not read when its link ends are lost, and none of them is read
//! after a message of the next link.

use crate::broker::base::entry::Entry;
use crate::time::Time;
use multibeam_wire::{Generation, Offset, ProducerId};
use std::sync::Arc;

/// An entry in the buffer in which it arrived.
#[derive(Debug, serde::Deserialize)]
pub(crate) struct ReceivedEntry<'a> {
    pub(crate) producer: ProducerId,
    pub(crate) number: u64,
    pub(crate) topic: &'a str,
    pub(crate) ttl_ms: u32,
    pub(crate) ingress: Time,
    pub(crate) body: &'a [u8],
}

/// A retained message of the committed state.
#[derive(Clone, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct Retained<E = Arc<Entry>> {
    pub offset: Offset,
    /// The message before it in its topic. Those between were evicted.
    pub prev: Offset,
    /// Without the number of its producer.
    pub entry: E,
}

/// A part of the committed state of a partition, for a replica that misses it: what came after `from`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct SnapshotChunk<E = Arc<Entry>> {
    pub from: Offset,
    /// The replica has everything up to here afterwards.
    pub to: Offset,
    /// By ascending offset.
    pub retained: Vec<Retained<E>>,
    /// Logs without retained messages, and the last one of each.
    pub emptied: Vec<(String, Offset)>,
    /// Up to here topics were forgotten.
    pub evicted_to: Offset,
    /// Numbers of producers, also those of evicted messages, by ascending offset.
    pub numbers: Vec<(ProducerId, u64, Offset)>,
    /// Producers were forgotten, with their numbers.
    pub has_evicted_producers: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub enum ReplicaMessage<E = Arc<Entry>> {
    /// Leader → replica outside of the in-sync set: how much does it have?
    Ask { generation: Generation, leader_epoch: u64 },
    /// Replica → leader: it has everything of that generation up to `commit`.
    Have { generation: Generation, commit: Offset },
    /// Leader → replica: committed state that it misses. Answered by HAVE.
    Snapshot { generation: Generation, leader_epoch: u64, chunk: SnapshotChunk<E> },
    /// Leader → replica: all entries after `commit`. They replace what the replica has there.
    Open { generation: Generation, leader_epoch: u64, commit: Offset, entries: Vec<E> },
    /// Leader → replica: the next entries, and the new commit offset.
    Entries { commit: Offset, entries: Vec<E> },
    /// Replica → leader: it has all entries up to `last`.
    Ack { leader_epoch: u64, last: Offset },
    /// Replica → leader: it has accepted a later leader.
    Refused { accepted_epoch: u64 },
}

impl<E> ReplicaMessage<E> {
    /// The same message with other entries.
    pub(crate) fn with_entries<F>(self, mut entry: impl FnMut(E) -> F) -> ReplicaMessage<F> {
        match self {
            Self::Ask { generation, leader_epoch } => ReplicaMessage::Ask { generation, leader_epoch },
            Self::Have { generation, commit } => ReplicaMessage::Have { generation, commit },
            Self::Snapshot { generation, leader_epoch, chunk } => {
                let SnapshotChunk { from, to, retained, emptied, evicted_to, numbers, has_evicted_producers } =
                    chunk;
                let retained = retained.into_iter().map(|known| Retained {
                    offset: known.offset,
                    prev: known.prev,
                    entry: entry(known.entry),
                });
                let retained = retained.collect();
                let chunk =
                    SnapshotChunk { from, to, retained, emptied, evicted_to, numbers, has_evicted_producers };
                ReplicaMessage::Snapshot { generation, leader_epoch, chunk }
            }
            Self::Open { generation, leader_epoch, commit, entries } => {
                let entries = entries.into_iter().map(entry).collect();
                ReplicaMessage::Open { generation, leader_epoch, commit, entries }
            }
            Self::Entries { commit, entries } => {
                ReplicaMessage::Entries { commit, entries: entries.into_iter().map(entry).collect() }
            }
            Self::Ack { leader_epoch, last } => ReplicaMessage::Ack { leader_epoch, last },
            Self::Refused { accepted_epoch } => ReplicaMessage::Refused { accepted_epoch },
        }
    }
}
