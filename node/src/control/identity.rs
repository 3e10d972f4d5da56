//! Identity of a node: ids of node, disk, incarnation and cluster, made durable before the first link.

use crate::config::ClusterSettings;
use crate::platform::Platform;
use crate::storage::CONSENSUS_FILE;
use multibeam_cluster::metadata::ClusterMetadata;
use multibeam_consensus::{Store, StoreError};
use multibeam_model::class::stable_hash;
use multibeam_wire::link::{ClusterId, DiskId, Incarnation, NodeId};
use std::io;

const DISK: &str = "store";
const NODE: &str = "node";
const INCARNATION: &str = "incarnation";
const CLUSTER: &str = "cluster";
/// Hash of the configured name, if there ever was one.
const NAME_HASH: &str = "name_hash";
/// The first voters, on the node that bootstrapped the cluster.
pub(super) const FIRST_VOTERS: &str = "first-voters";
/// The metadata of a restore or a recovery, until it has replaced the log.
const FIRST_METADATA: &str = "first-metadata";
/// Fencing votes of this voter.
pub(super) const FENCES: &str = "fences";
/// The numbers of durable writes that other nodes have reported.
pub(super) const WRITE_COUNTERS: &str = "witness";
/// The highest feature level that this node has used, if that is above 1. Only voters store the metadata,
/// which also has it.
pub(super) const USED_LEVEL: &str = "feature-level";
/// The id of the cluster that was recovered without this node.
const SUPERSEDED: &str = "superseded";
/// Set while a backup is loaded into the data directory.
const RESTORING: &str = "restoring";
/// If it is set, the next start empties the store and draws a new disk id.
const GIVEN_UP: &str = "given-up";

/// The largest random step of an incarnation, which is used when the wall clock has not advanced.
const INCARNATION_STEP_MAX: u64 = 1 << 24;

/// The identity of a node, read from its store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredIdentity {
    /// 0 without a cluster.
    pub cluster: ClusterId,
    pub node: NodeId,
    pub disk: DiskId,
    pub incarnation: Incarnation,
    /// Fencing votes of this voter, encoded.
    pub fences: Option<Vec<u8>>,
}

/// Why the identity can't be determined.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("{0}")]
    Disk(io::Error),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(
        "a restore into the data directory did not finish; empty the directory, and run 'multibeam \
         restore' again"
    )]
    RestoreUnfinished,
    /// The configured name differs from the stored one.
    #[error(
        "the data directory belongs to a node that is not named {name}: restore the previous cluster.name, \
         or start with an empty data directory (name hashes: stored {stored:016x}, configured \
         {configured:016x})"
    )]
    Renamed {
        /// Hash of the stored name.
        stored: u64,
        /// Hash of the configured name.
        configured: u64,
        /// The configured name.
        name: String,
    },
}

impl IdentityError {
    /// What is damaged, if the store is.
    #[must_use]
    pub fn damage(&self) -> Option<&str> {
        if let Self::Store(StoreError::Damaged(damage)) = self { Some(damage) } else { None }
    }
}

/// Opens the store and starts a new incarnation.
pub(super) fn open<P: Platform>(
    platform: &P,
    settings: &ClusterSettings,
) -> Result<(Store, StoredIdentity), IdentityError> {
    let store = Store::open(platform.open_disk(CONSENSUS_FILE).map_err(IdentityError::Disk)?)?;
    if store.property(RESTORING)?.is_some() {
        return Err(IdentityError::RestoreUnfinished);
    }
    // The node keeps its name and its incarnations. The rest goes, including the disk id and its votes.
    if store.property(GIVEN_UP)?.is_some() {
        store.clear(&[NODE, NAME_HASH, INCARNATION, CLUSTER, USED_LEVEL])?;
    }
    let identity = identify(platform, settings, &store)?;
    Ok((store, identity))
}

/// Reads the ids from the store, chooses those that are missing and the next incarnation, and makes them
/// durable. Fails if the configured name differs from the stored one.
fn identify<P: Platform>(
    platform: &P,
    settings: &ClusterSettings,
    store: &Store,
) -> Result<StoredIdentity, IdentityError> {
    let name = settings.name.as_deref().filter(|_| settings.is_configured());
    let name_hash = read_u64(store, NAME_HASH)?;
    let configured = name.map(hash_of);
    if let (Some(stored), Some(configured), Some(name)) = (name_hash, configured, name)
        && stored != configured
    {
        return Err(IdentityError::Renamed { stored, configured, name: name.to_owned() });
    }
    // A node that ran without a name keeps its id: other nodes may know it.
    let node =
        NodeId(read_u64(store, NODE)?.unwrap_or_else(|| {
            settings.node_name().map_or_else(|| platform.random(), |name| hash_of(&name))
        }));
    let disk = match read_u64(store, DISK)? {
        Some(stored) => DiskId(stored),
        // A wiped disk has forgotten its votes. With a new id, Raft does not take it for the same voter.
        None => DiskId(platform.random()),
    };
    let incarnation =
        next_incarnation(read_u64(store, INCARNATION)?, platform.wall_ms(), || platform.random());
    let cluster = read_cluster(store, CLUSTER)?.unwrap_or_default();
    let name_hash = name_hash.or(configured).map(u64::to_be_bytes);
    store.put_properties(&[
        (NAME_HASH, name_hash.as_ref().map(<[u8; 8]>::as_slice)),
        (NODE, Some(&node.0.to_be_bytes())),
        (DISK, Some(&disk.0.to_be_bytes())),
        (INCARNATION, Some(&incarnation.0.to_be_bytes())),
    ])?;
    Ok(StoredIdentity { cluster, node, disk, incarnation, fences: store.property(FENCES)? })
}

/// Stores the cluster that this node belongs to and, on the node that bootstraps it, the first voters. Waits
/// for the disk, once in the life of a node and before it is a member.
pub(super) fn store_cluster(
    store: &Store,
    cluster: ClusterId,
    first_voters: Option<&[DiskId]>,
) -> Result<(), StoreError> {
    let cluster = cluster.0.to_be_bytes();
    match &first_voters.map(encode_voters) {
        None => store.put_properties(&[(CLUSTER, Some(&cluster))]),
        Some(voters) => store.put_properties(&[(CLUSTER, Some(&cluster)), (FIRST_VOTERS, Some(voters))]),
    }
}

/// Stores the id of a cluster that is restored or recovered here, with the metadata that it begins with.
pub(super) fn store_beginning(
    store: &Store,
    cluster: ClusterId,
    first_voters: Option<&[DiskId]>,
    metadata: &ClusterMetadata,
) -> Result<(), StoreError> {
    store.put_properties(&[
        (CLUSTER, Some(&cluster.0.to_be_bytes())),
        (FIRST_VOTERS, first_voters.map(encode_voters).as_deref()),
        (FIRST_METADATA, Some(&metadata.encode())),
        (RESTORING, None),
    ])
}

/// Keeps the node from starting until [`store_beginning`] is called.
pub(super) fn store_restoring(store: &Store) -> Result<(), StoreError> {
    store.put_properties(&[(RESTORING, Some(&[]))])
}

/// The metadata of [`store_beginning`], until [`remove_first_metadata`].
pub(super) fn first_metadata(store: &Store) -> Result<Option<ClusterMetadata>, IdentityError> {
    let decode = |bytes: Vec<u8>| ClusterMetadata::decode(&bytes).map_err(|_| damaged(FIRST_METADATA));
    store.property(FIRST_METADATA)?.map(decode).transpose()
}

pub(super) fn remove_first_metadata(store: &Store) -> Result<(), StoreError> {
    store.put_properties(&[(FIRST_METADATA, None)])
}

fn encode_voters(voters: &[DiskId]) -> Vec<u8> {
    voters.iter().flat_map(|disk| disk.0.to_be_bytes()).collect()
}

/// Lets the next start begin with an empty store, as a node of `cluster`.
pub(super) fn give_up_disk(store: &Store, cluster: ClusterId) -> Result<(), StoreError> {
    store.put_properties(&[(GIVEN_UP, Some(&[])), (CLUSTER, Some(&cluster.0.to_be_bytes()))])
}

/// Lets the next start have a higher incarnation than `highest`.
pub(super) fn skip_incarnations(store: &Store, highest: Incarnation) -> Result<(), StoreError> {
    store.put_properties(&[(INCARNATION, Some(&highest.0.to_be_bytes()))])
}

/// Stores the id of a recovered cluster. This node does not count as the one that bootstrapped it.
pub(super) fn store_recovered(store: &Store, cluster: ClusterId) -> Result<(), StoreError> {
    store.put_properties(&[(CLUSTER, Some(&cluster.0.to_be_bytes())), (FIRST_VOTERS, None)])
}

/// Notes that `cluster` was recovered without this node, which must never serve with this disk again.
pub(super) fn store_superseded(store: &Store, cluster: ClusterId) -> Result<(), StoreError> {
    store.put_properties(&[(SUPERSEDED, Some(&cluster.0.to_be_bytes()))])
}

/// The cluster id that [`store_superseded`] has stored.
pub(super) fn superseded_by(store: &Store) -> Result<Option<ClusterId>, IdentityError> {
    read_cluster(store, SUPERSEDED)
}

/// Stores the fencing votes of a voter that starts, before it grants its first lease.
pub(super) fn store_fences(store: &Store, before: Option<&[u8]>, fences: &[u8]) -> Result<(), IdentityError> {
    if before != Some(fences) {
        store.put_properties(&[(FENCES, Some(fences))])?;
    }
    Ok(())
}

/// The first voters, if this node bootstrapped the cluster.
pub(super) fn first_voters(store: &Store) -> Result<Option<Vec<DiskId>>, IdentityError> {
    let Some(bytes) = store.property(FIRST_VOTERS)? else { return Ok(None) };
    let (ids, rest) = bytes.as_chunks::<8>();
    if ids.is_empty() || !rest.is_empty() {
        return Err(damaged(FIRST_VOTERS));
    }
    Ok(Some(ids.iter().map(|id| DiskId(u64::from_be_bytes(*id))).collect()))
}

/// The feature level that a build must support to use this data directory.
pub(crate) fn stored_feature_level(store: &Store) -> Result<u16, StoreError> {
    let Some(bytes) = store.property(USED_LEVEL)? else { return Ok(1) };
    let bytes = bytes.try_into().map_err(|_| StoreError::Damaged(format!("{USED_LEVEL} is not readable")))?;
    Ok(u16::from_be_bytes(bytes))
}

fn read_u64(store: &Store, name: &'static str) -> Result<Option<u64>, IdentityError> {
    let Some(bytes) = store.property(name)? else { return Ok(None) };
    let bytes = bytes.try_into().map_err(|_| damaged(name))?;
    Ok(Some(u64::from_be_bytes(bytes)))
}

fn read_cluster(store: &Store, name: &'static str) -> Result<Option<ClusterId>, IdentityError> {
    let Some(bytes) = store.property(name)? else { return Ok(None) };
    let bytes = bytes.try_into().map_err(|_| damaged(name))?;
    Ok(Some(ClusterId(u128::from_be_bytes(bytes))))
}

fn damaged(property: &str) -> IdentityError {
    StoreError::Damaged(format!("{property} is not readable")).into()
}

/// The incarnation grows with each start, even if the clock was set back. It follows the wall clock, which
/// usually saves a node with an empty disk one extra restart ([`skip_incarnations`]). If the clock has not
/// advanced, the step is random, so that copies of a disk do not produce the same numbers.
fn next_incarnation(last: Option<u64>, wall_ms: u64, random: impl FnOnce() -> u64) -> Incarnation {
    Incarnation(match last {
        Some(last) if last >= wall_ms => last.saturating_add(1 + random() % INCARNATION_STEP_MAX),
        Some(_) | None => wall_ms.max(1),
    })
}

/// Hash of a name, never 0.
fn hash_of(name: &str) -> u64 {
    stable_hash(name.as_bytes()).max(1)
}

pub(super) fn new_cluster_id(platform: &impl Platform) -> ClusterId {
    let mut bytes = [0; 16];
    platform.entropy(&mut bytes);
    ClusterId::new(u128::from_be_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incarnation_grows_when_the_clock_goes_back() {
        for (last, wall_ms, next) in [
            (None, 0, 1),
            (None, 1_790_000_000_000, 1_790_000_000_000),
            (Some(1_790_000_000_000), 1_790_000_000_001, 1_790_000_000_001),
            (Some(1_790_000_000_000), 1_790_000_000_000, 1_790_000_000_001),
            (Some(1_790_000_000_000), 0, 1_790_000_000_001),
        ] {
            assert_eq!(next_incarnation(last, wall_ms, || 0), Incarnation(next), "{last:?} {wall_ms}");
        }
    }
}
