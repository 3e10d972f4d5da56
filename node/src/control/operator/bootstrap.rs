//! Bootstrap: creates a cluster, on one node and once.
//!
//! Without a section `[cluster]` a node creates a cluster of its own at its first start. With it, an operator
//! runs `multibeam cluster bootstrap` against one of the initial voters. That node checks that it is linked
//! with all of them, stores the new cluster id and the first voters, and initializes the consensus. All other
//! nodes join.

use super::Operator;
use crate::config::can_vote;
use crate::control::identity;
use crate::peer::links::LinkTable;
use crate::platform::Platform;
use multibeam_cluster::metadata::ClusterMetadata;
use multibeam_wire::limits::VOTERS_MAX;
use multibeam_wire::link::{ClusterId, DiskId, NodeId};
use std::collections::BTreeMap;

/// Why a bootstrap was rejected.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    #[error(
        "[cluster] initial_voters is empty: list the cluster addresses of the nodes that form the cluster"
    )]
    NoVoters,
    #[error(
        "this node ({0}) is not in initial_voters: run the command on one of those nodes, or add this one \
         to the list"
    )]
    NotInitialVoter(String),
    /// An initial voter is not linked.
    #[error("no link to {address}: {reason}")]
    NotLinked { address: String, reason: String },
    /// An initial voter belongs to another cluster.
    #[error(
        "{address} already belongs to cluster {:032x}: let this node join it, or empty the data directory \
         of {address}",
        .cluster.0
    )]
    InOtherCluster { address: String, cluster: ClusterId },
    /// Two addresses of one node.
    #[error(
        "{one} and {other} in initial_voters are the same node: list each node once, with its advertised \
         address"
    )]
    DuplicateVoter { one: String, other: String },
    /// Two nodes with one name, of which only one could become a member.
    #[error(
        "{one} and {other} in initial_voters have the same name: give each node its own name in [cluster] \
         and an empty data directory"
    )]
    DuplicateName { one: String, other: String },
    /// Too many, or an even number.
    #[error(
        "initial_voters lists {0} nodes: list an odd number, at most {VOTERS_MAX}; other nodes join later"
    )]
    VoterCount(usize),
    /// This node has joined a cluster that it did not bootstrap.
    #[error("this node already belongs to cluster {:032x}; 'multibeam cluster status' shows it", .0.0)]
    AlreadyJoined(ClusterId),
    #[error(
        "this node already belongs to cluster {:032x}, but can't reach a majority of its voters: start or \
         reconnect them; if their disks are permanently lost, run 'multibeam cluster recover' on a \
         surviving node",
        .0.0
    )]
    QuorumLost(ClusterId),
    /// An error of the store or of the consensus.
    #[error("{0}")]
    Failed(String),
}

/// Result of a bootstrap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bootstrapped {
    pub cluster: ClusterId,
    /// False if this node had created the cluster before.
    pub is_new: bool,
}

/// Completes a bootstrap, restore or recovery that was interrupted by a restart; bootstraps a node without
/// `[cluster]`.
pub(in crate::control) async fn resume<P: Platform>(operator: &Operator<P>) -> Result<(), BootstrapError> {
    let own = operator.base.own();
    let first = identity::first_voters(&operator.base.store).map_err(failed)?;
    if let Some(metadata) = identity::first_metadata(&operator.base.store).map_err(failed)? {
        // A recovery stores no first voters, because this node becomes the only one.
        let voters = first.unwrap_or_else(|| vec![own.disk]);
        operator.base.consensus.replace(&voters, &metadata).await.map_err(failed)?;
        identity::remove_first_metadata(&operator.base.store).map_err(failed)?;
        operator.membership.update_consensus();
        return Ok(());
    }
    match first {
        // The voters may have changed since.
        Some(_) if operator.base.consensus.is_initialized().await => Ok(()),
        Some(voters) => initialize(operator, &voters).await,
        None if own.cluster == ClusterId::default() && !operator.base.settings.is_configured() => {
            create(operator, &[own.disk]).await
        }
        // The node has joined a cluster that it did not bootstrap, or still waits for one.
        None => Ok(()),
    }
}

fn failed(error: impl ToString) -> BootstrapError {
    BootstrapError::Failed(error.to_string())
}

/// Creates a cluster with a new id and these voters. Both are stored first, so that [`resume`] can finish
/// after a crash.
async fn create<P: Platform>(operator: &Operator<P>, voters: &[DiskId]) -> Result<(), BootstrapError> {
    let id = identity::new_cluster_id(&operator.base.platform);
    identity::store_cluster(&operator.base.store, id, Some(voters)).map_err(failed)?;
    operator.base.enter_cluster(id);
    tracing::info!(
        node = %operator.base.id(),
        cluster = %format_args!("{:032x}", id.0),
        voters = voters.len(),
        "cluster bootstrapped"
    );
    initialize(operator, voters).await
}

async fn initialize<P: Platform>(operator: &Operator<P>, voters: &[DiskId]) -> Result<(), BootstrapError> {
    let initialized = operator.base.consensus.initialize(voters).await;
    initialized.map_err(failed)?;
    operator.membership.update_consensus();
    Ok(())
}

impl<P: Platform> Operator<P> {
    /// Creates the cluster of the configured initial voters and returns its id. Has no effect if this node
    /// has done so before.
    ///
    /// # Errors
    /// See [`BootstrapError`]. Nothing was changed, except with [`BootstrapError::Failed`].
    pub async fn bootstrap(&self) -> Result<Bootstrapped, BootstrapError> {
        let own = self.base.own();
        if self.base.has_lost_quorum() {
            return Err(BootstrapError::QuorumLost(own.cluster));
        }
        self.check_initial_voter()?;
        if own.cluster != ClusterId::default() {
            let is_creator = identity::first_voters(&self.base.store);
            let is_creator = is_creator.map_err(failed)?.is_some();
            if !is_creator {
                return Err(BootstrapError::AlreadyJoined(own.cluster));
            }
            resume(self).await?;
            return Ok(Bootstrapped { cluster: own.cluster, is_new: false });
        }
        let voters = self.first_voters()?;
        create(self, &voters).await?;
        Ok(Bootstrapped { cluster: self.base.own().cluster, is_new: true })
    }

    /// As [`Operator::bootstrap`] on a node without a cluster, but the cluster begins with `metadata`.
    pub(super) async fn bootstrap_from(&self, metadata: &ClusterMetadata) -> Result<(), BootstrapError> {
        self.check_initial_voter()?;
        let voters = self.first_voters()?;
        self.begin_with(identity::new_cluster_id(&self.base.platform), Some(&voters), metadata).await
    }

    /// Takes the cluster id `id`, and replaces the log by `metadata`. Without `first_voters`, this node is
    /// the only voter.
    ///
    /// The id comes first, so that no node of another cluster ever meets the new log. The metadata is stored
    /// with it, so that [`resume`] can finish after a crash.
    pub(super) async fn begin_with(
        &self,
        id: ClusterId,
        first_voters: Option<&[DiskId]>,
        metadata: &ClusterMetadata,
    ) -> Result<(), BootstrapError> {
        identity::store_beginning(&self.base.store, id, first_voters, metadata).map_err(failed)?;
        self.base.enter_cluster(id);
        resume(self).await
    }

    fn check_initial_voter(&self) -> Result<(), BootstrapError> {
        let voters = &self.base.settings.initial_voters;
        if voters.is_empty() {
            return Err(BootstrapError::NoVoters);
        }
        if !voters.iter().any(|address| self.is_own(address)) {
            return Err(BootstrapError::NotInitialVoter(self.base.own().address.to_string()));
        }
        Ok(())
    }

    /// The disks of the configured initial voters, none of which belongs to a cluster.
    fn first_voters(&self) -> Result<Vec<DiskId>, BootstrapError> {
        let own = self.base.own();
        let links = self.base.links.table.borrow();
        let mut voters: BTreeMap<DiskId, &String> = BTreeMap::new();
        let mut nodes: BTreeMap<NodeId, &String> = BTreeMap::new();
        for address in &self.base.settings.initial_voters {
            let (node, disk) = if self.is_own(address) {
                (own.node, own.disk)
            } else {
                self.clusterless_node_at(address, &links)?
            };
            if let Some(one) = voters.insert(disk, address) {
                return Err(BootstrapError::DuplicateVoter { one: one.clone(), other: address.clone() });
            }
            if let Some(one) = nodes.insert(node, address) {
                return Err(BootstrapError::DuplicateName { one: one.clone(), other: address.clone() });
            }
        }
        if !can_vote(voters.len()) {
            return Err(BootstrapError::VoterCount(voters.len()));
        }
        Ok(voters.into_keys().collect())
    }

    /// The ids of the node at `address`. Fails unless that node is linked and belongs to no cluster.
    fn clusterless_node_at(
        &self,
        address: &str,
        links: &LinkTable,
    ) -> Result<(NodeId, DiskId), BootstrapError> {
        let Some(peer) = links.at(address) else {
            let reason =
                links.connection_errors().find(|(dialled, _)| *dialled == address).and_then(|(_, why)| why);
            let reason = reason.unwrap_or_else(|| "connecting".to_owned());
            return Err(BootstrapError::NotLinked { address: address.to_owned(), reason });
        };
        if peer.cluster == ClusterId::default() {
            Ok((peer.node, peer.disk))
        } else {
            Err(BootstrapError::InOtherCluster { address: address.to_owned(), cluster: peer.cluster })
        }
    }

    /// Whether `address` is the advertised address of this node, or a dial of it has led to this node.
    fn is_own(&self, address: &str) -> bool {
        self.base.agent.borrow().node_identity().address == address
            || self.base.links.table.borrow().is_own(address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ClusterSettings, Current, NodeConfig};
    use crate::control::{Addresses, Certificates, Cluster, OtherThreads, open};
    use crate::linux::os::OsPlatform;
    use crate::peer::link_thread::data_links;
    use crate::shard::lease::LeaseCell;
    use multibeam_cluster::metadata::{Batch, Op};
    use multibeam_model::class::built_in;
    use std::sync::Arc;
    use tokio::task::LocalSet;

    /// Runs `test` with a node that is the only initial voter and has no cluster yet.
    fn with_node(test: impl AsyncFnOnce(&Operator<OsPlatform>)) {
        let dir = tempfile::tempdir().unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        LocalSet::new().block_on(&runtime, async {
            let platform = OsPlatform::open(dir.path()).unwrap();
            let address = "127.0.0.1:7401".to_owned();
            let settings = ClusterSettings {
                listen: Some(address.parse().unwrap()),
                initial_voters: vec![address.clone()],
                ..ClusterSettings::default()
            };
            let opened = open(&platform, &settings).unwrap();
            let addresses = Addresses { links: address, clients: "127.0.0.1:7400".to_owned() };
            let (data_links, _new_links) = data_links();
            let (control, _requests, _from_shards) = crate::control::runtime::control();
            let config = NodeConfig { cluster: settings, ..NodeConfig::with_data_dir(dir.path().to_owned()) };
            let certificates = Certificates::load(&config, platform.certificate_clock()).unwrap();
            let (current, _) = Current::cell(config, Default::default());
            let threads = OtherThreads {
                current,
                monitor: None,
                store: std::sync::Weak::new(),
                storage: crate::storage::StorageWatch::default(),
                store_id: Default::default(),
                lease: LeaseCell::none(),
                data_links,
                control,
                metrics: Arc::default(),
            };
            let started = Cluster::start(platform, opened, certificates, threads, addresses).await;
            let (cluster, _rpcs) = started.unwrap();
            test(cluster.operator()).await;
            cluster.shutdown().await;
        });
    }

    #[test]
    fn interrupted_bootstrap_is_completed_by_repeating_it() {
        with_node(async |operator| {
            let id = ClusterId(9);
            identity::store_cluster(&operator.base.store, id, Some(&[operator.base.own().disk])).unwrap();
            operator.base.enter_cluster(id);
            assert!(!operator.base.consensus.is_initialized().await);
            for _ in 0..2 {
                assert_eq!(operator.bootstrap().await.unwrap().cluster, id);
                assert!(operator.base.consensus.is_initialized().await);
            }
        });
    }

    #[test]
    fn interrupted_recovery_is_completed_at_the_next_start() {
        with_node(async |operator| {
            let store = &operator.base.store;
            let mut metadata = ClusterMetadata::default();
            metadata.apply(&Batch {
                if_epoch: None,
                ops: vec![Op::SetClasses { classes: built_in(), discard: Vec::new() }],
            });
            identity::store_beginning(store, ClusterId(9), None, &metadata).unwrap();
            resume(operator).await.unwrap();
            let logged = operator.base.consensus.metadata_of_whole_log().await.unwrap();
            assert!(logged.classes().is_some());
            assert_eq!(
                identity::first_metadata(store).unwrap(),
                None,
                "a later start would replace the log again"
            );
        });
    }
}
