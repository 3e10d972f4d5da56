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

/// Slot of a topic log in its shard. A [`crate::ids::TopicLogId`] also tells whether the log still exists.
pub type LogSlot = u32;

/// Slot of a client in its shard. A [`crate::ids::ConnectionId`] also tells whether the client still exists.
pub type ClientSlot = u32;

/// Index of a cursor among those of its client.
pub type SubIndex = u32;

/// The slot of the internal client.
pub const EXTRA_SLOT: u32 = u32::MAX;

/// Slots from this one on are for clients without a socket. They are used from the highest downwards.
pub const SOCKETLESS_MIN: u32 = 1 << 31;

/// The slot of a client of the HTTP API, from its index among these clients.
pub const fn socketless_slot(index: u32) -> u32 {
    EXTRA_SLOT - 1 - index
}

/// The inverse of [`socketless_slot`].
pub const fn socketless_index(slot: u32) -> u32 {
    EXTRA_SLOT - 1 - slot
}

pub const fn has_socket(slot: u32) -> bool {
    slot < SOCKETLESS_MIN
}

impl ConnectionId {
    /// Whether this is the internal client of the shard, which has no socket.
    pub const fn is_internal(self) -> bool {
        self.slot == EXTRA_SLOT
    }

    /// False for the internal client, and for those of the HTTP API.
    pub const fn has_socket(self) -> bool {
        has_socket(self.slot)
    }
}
