//! Ids within one node, and of replicas.

use multibeam_wire::link::{Incarnation, NodeId};

/// A connection of a shard: a slot and the generation of its use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId {
    /// Index into the shard's columns.
    pub slot: u32,
    /// Counts the uses of the slot, so that an outdated id finds nothing.
    pub generation: u32,
}

/// A topic log of a shard: a slot and the generation of its use.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
pub struct TopicLogId {
    /// Index into the shard's topic logs.
    pub slot: u32,
    /// Counts the uses of the slot.
    pub generation: u32,
}

/// A thread of this node: the shards from 0, then the runtime, the link thread and the admin thread.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId(pub u16);

/// A copy of a partition in the memory of one process (R9).
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
pub struct Replica {
    pub node: NodeId,
    pub incarnation: Incarnation,
}

impl Replica {
    /// Id and incarnation of the node, as presence lists and connection events name it.
    #[must_use]
    pub fn label(&self) -> String {
        format!("{:016x}-{}", self.node.0, self.incarnation.0)
    }
}

/// Slot of a topic log in its shard. A [`crate::TopicLogId`] also tells whether the log still exists.
pub(crate) type LogSlot = u32;

/// Slot of a client in its shard. A [`crate::ConnectionId`] also tells whether the client still exists.
pub(crate) type ClientSlot = u32;

/// Index of a cursor among those of its client.
pub(crate) type SubIndex = u32;
