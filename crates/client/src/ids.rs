//! Identifiers of partitions, publishes and messages to acknowledge.

pub use multibeam_wire::PartitionId;

/// Identifies a publish within its client, in the order of the calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PublishId(pub(crate) u64);

/// Identifies an event within its subscription, in the order in which the application received them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AckId(pub(crate) u64);
