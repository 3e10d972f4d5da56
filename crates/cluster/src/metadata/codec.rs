//! Encoding of batches and metadata in the Raft log, in snapshots and between nodes.
//!
//! A version byte, then the fields as `postcard` writes them: in order, integers as varints. A new
//! field needs the next version, and new operations go to the end of [`super::Op`].

use super::tickets::KEYS_MAX;
use super::{Batch, ClusterMetadata};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const VERSION: u8 = 14;

/// Most bytes of an encoded batch, far below the limit of a Raft message. 4,096 partition states with three
/// replicas each have 37 KB.
pub const BATCH_BYTES_MAX: usize = 64 * 1024;

/// Highest epoch or generation that is accepted: far below what 64 bits hold, so that counting on cannot
/// overflow, and enough for a thousand changes per second during 285,000 years.
pub(super) const EPOCH_MAX: u64 = 1 << 53;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Undecodable {
    #[error(
        "cluster metadata has version {0}, and this build supports version {VERSION}; use the build that \
         wrote it"
    )]
    Version(u8),
    #[error("cluster metadata is damaged")]
    Damaged,
}

impl Undecodable {
    /// Whether a newer version has written the bytes.
    #[must_use]
    pub const fn is_newer(self) -> bool {
        matches!(self, Self::Version(version) if version > VERSION)
    }
}

pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = vec![VERSION];
    postcard::to_extend(value, &mut bytes)
        .expect("postcard fails only for sequences of unknown length, and ours have one");
    bytes
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Undecodable> {
    let (&version, fields) = bytes.split_first().ok_or(Undecodable::Damaged)?;
    if version != VERSION {
        return Err(Undecodable::Version(version));
    }
    postcard::from_bytes_exact(fields).map_err(|_| Undecodable::Damaged)
}

impl Batch {
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// # Errors
    /// The bytes are damaged or of another version.
    pub fn decode(bytes: &[u8]) -> Result<Self, Undecodable> {
        decode(bytes)
    }
}

impl ClusterMetadata {
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// # Errors
    /// The bytes are damaged or of another version.
    pub fn decode(bytes: &[u8]) -> Result<Self, Undecodable> {
        let metadata: Self = decode(bytes)?;
        let fits = metadata.ticket_keys.len() <= KEYS_MAX && metadata.revoked.is_within_limits();
        let joined = metadata.members.values().all(|member| member.joined <= metadata.epoch);
        let records = metadata.records.values().all(|record| {
            record.generation.0 <= EPOCH_MAX
                && record.partition_epoch <= EPOCH_MAX
                && record.leader_epoch <= record.partition_epoch
        });
        if metadata.epoch <= EPOCH_MAX && joined && records && fits {
            Ok(metadata)
        } else {
            Err(Undecodable::Damaged)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::Op;
    use multibeam_model::Replica;
    use multibeam_model::class::{ClassId, PartitionId};
    use multibeam_wire::link::{DiskId, Incarnation, NodeId};
    use proptest::prelude::*;

    fn joined(nodes: u64, partitions: u16) -> ClusterMetadata {
        let mut metadata = ClusterMetadata::default();
        let join = |node| Op::Join {
            node: NodeId(node),
            incarnation: Incarnation(1_700_000_000_000),
            disk: DiskId(u64::MAX / (node + 1)),
            address: "10.20.30.40:7500".into(),
            clients: "10.20.30.40:7400".into(),
            weight: 1,
            store: Default::default(),
            zone: "".into(),
            feature_level: 1,
        };
        metadata.apply(&Batch { if_epoch: None, ops: (0..nodes).map(join).collect() });
        let replica = |node: u64| Replica { node: NodeId(node), incarnation: Incarnation(1_700_000_000_000) };
        let create = |index| Op::Create {
            partition: PartitionId { class: ClassId(0), index },
            leader: NodeId(u64::from(index) % nodes),
            in_sync: (0..nodes.min(3)).map(|at| replica((u64::from(index) + at) % nodes)).collect(),
        };
        let outcome = metadata.apply(&Batch { if_epoch: None, ops: (0..partitions).map(create).collect() });
        assert_eq!(outcome.refused, []);
        metadata
    }

    #[test]
    fn metadata_survives_encoding_and_decoding() {
        for metadata in [ClusterMetadata::default(), joined(1, 0), joined(5, 100)] {
            assert_eq!(ClusterMetadata::decode(&metadata.encode()), Ok(metadata));
        }
    }

    #[test]
    fn other_versions_and_trailing_bytes_are_rejected() {
        let mut bytes = joined(2, 3).encode();
        bytes.push(0);
        assert_eq!(ClusterMetadata::decode(&bytes), Err(Undecodable::Damaged));
        assert_eq!(ClusterMetadata::decode(&bytes[..bytes.len() - 2]), Err(Undecodable::Damaged));
        bytes[0] = 2;
        assert_eq!(ClusterMetadata::decode(&bytes), Err(Undecodable::Version(2)));
        assert_eq!(Batch::decode(&[]), Err(Undecodable::Damaged));
    }

    #[test]
    fn epochs_near_overflow_are_rejected() {
        let wrong: [fn(&mut ClusterMetadata); 5] = [
            |metadata| metadata.epoch = EPOCH_MAX + 1,
            |metadata| metadata.members.values_mut().for_each(|member| member.joined = u64::MAX),
            |metadata| metadata.records.values_mut().for_each(|record| record.generation.0 = EPOCH_MAX + 1),
            |metadata| metadata.records.values_mut().for_each(|record| record.partition_epoch = u64::MAX),
            |metadata| metadata.records.values_mut().for_each(|record| record.leader_epoch = u64::MAX),
        ];
        for (at, wrong) in wrong.into_iter().enumerate() {
            let mut metadata = joined(2, 1);
            wrong(&mut metadata);
            assert_eq!(ClusterMetadata::decode(&metadata.encode()), Err(Undecodable::Damaged), "{at}");
        }
        let mut last = joined(2, 1);
        last.epoch = EPOCH_MAX;
        assert_eq!(ClusterMetadata::decode(&last.encode()), Ok(last));
    }

    proptest! {
        #[test]
        fn decoding_any_bytes_does_not_panic(
            mut bytes in proptest::collection::vec(any::<u8>(), 0..200),
            flips in 0..20_usize
        ) {
            let _ = (ClusterMetadata::decode(&bytes), Batch::decode(&bytes));
            let mut whole = joined(3, 5).encode();
            for _ in 0..flips.min(bytes.len()) {
                let at = bytes.pop().map_or(0, usize::from) % whole.len();
                whole[at] ^= bytes.last().copied().unwrap_or(1);
            }
            let _ = ClusterMetadata::decode(&whole);
        }
    }

    #[test]
    fn fixtures_of_the_metadata_keep_their_meaning() {
        multibeam_fixtures::check_samples_with("metadata-batch", Batch::encode, |bytes| {
            Batch::decode(bytes).ok()
        });
        // The made-up epochs of the samples would not pass the checks of `ClusterMetadata::decode`.
        multibeam_fixtures::check_samples_with("metadata", ClusterMetadata::encode, |bytes| {
            decode(bytes).ok()
        });
    }
}
