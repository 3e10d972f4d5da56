//! Where a message is stored.

use multibeam_wire::{PartitionId, Position};

/// Where a message is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// Partition that stores the topic.
    pub partition: PartitionId,
    /// Position in the partition.
    pub position: Position,
    /// Number of in-sync replicas that have the message.
    pub replicas: u32,
}
