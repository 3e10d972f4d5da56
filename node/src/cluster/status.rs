//! Status of the cluster as one node sees it, for `multibeam cluster status`; and the removal of nodes.

use super::Cluster;
use crate::platform::Platform;
use multibeam_consensus::{Role, Status};
use multibeam_proto::cluster::Contact;
use multibeam_proto::cluster::metadata::{Batch, MemberState, Op, Refusal};
use multibeam_proto::replication::PartitionFacts;
use multibeam_proto::{PartitionId, Replica};
use multibeam_wire::link::{DiskId, NodeId};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The cluster as one node sees it. Ids are 16 hexadecimal digits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// Id of the cluster, 32 digits; empty before the bootstrap.
    pub cluster: String,
    /// Id of this node.
    pub node: String,
    /// Disk id of this node.
    pub disk: String,
    pub incarnation: u64,
    /// Epoch of the metadata on this node.
    pub epoch: u64,
    /// Digest of the metadata, 16 digits: equal on all nodes with the same epoch.
    pub metadata: String,
    /// Size of the metadata, as a node that joins gets it.
    pub metadata_bytes: usize,
    /// Feature level that all nodes use.
    pub feature_level: u16,
    /// Milliseconds until the lease ends; 0 without one.
    pub lease_ms: u64,
    /// The node has been without a lease for `isolated_after_ms`.
    pub isolated: bool,
    /// Role in the consensus: leader, follower, candidate, learner or stopped.
    pub role: String,
    /// Term of the consensus.
    pub term: u64,
    /// Id of the node that leads the consensus; empty if unknown.
    pub leader: String,
    /// Term of the newest applied entry. It equals `term` once the leader of that term has committed an
    /// entry.
    pub applied_term: u64,
    /// Log entries that are not applied to the metadata yet.
    pub lag: u64,
    pub voters: Vec<VoterStatus>,
    pub members: Vec<MemberStatus>,
    pub partitions: PartitionCounts,
    /// Each partition.
    pub records: Vec<PartitionStatus>,
    pub links: Vec<LinkStatus>,
    /// Addresses without a working link and the reason, and the last peer rejected within a minute.
    pub link_errors: Vec<(String, String)>,
    /// Why the last proposal was rejected; empty if it was not.
    pub proposal_error: String,
    /// What an operator should attend to, as full sentences with a remedy.
    pub warnings: Vec<String>,
}

/// A voter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterStatus {
    /// Disk id.
    pub disk: String,
    /// Id of its node; empty if that is not a member.
    pub node: String,
    /// It votes only until the current change of voters is complete.
    pub leaving: bool,
    /// Log entries it is missing, on the leader of the consensus.
    pub lag: Option<u64>,
}

/// A member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberStatus {
    /// Node id.
    pub node: String,
    /// Address for links.
    pub address: String,
    /// Address for clients.
    pub clients: String,
    pub incarnation: u64,
    /// Disk id.
    pub disk: String,
    /// Relative share of the partitions.
    pub weight: u8,
    /// Highest feature level that its build supports.
    pub feature_level: u16,
    /// up, stopping, or draining: it leaves for good.
    pub state: String,
    /// Partitions led by this member.
    pub leader_of: usize,
    /// Partitions with an in-sync replica on this member.
    pub in_sync: usize,
    /// alive, degraded or silent, as seen from this node.
    pub contact: String,
}

/// Partition counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionCounts {
    /// Partitions with a record.
    pub total: usize,
    /// Partitions with a leader.
    pub with_leader: usize,
    /// Partitions without a leader and without a live in-sync replica (R3).
    pub offline: usize,
    /// Partitions that accept no publishes, since fewer than `min_in_sync` replicas are in sync.
    pub below_min_in_sync: usize,
    /// Partitions whose replicas are not those that they should have: messages are being copied, or will be.
    pub moving: usize,
}

/// A partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionStatus {
    /// Class id and index.
    pub partition: String,
    /// served, moving, below_min_in_sync, offline, or electing: it gets another leader.
    pub state: String,
    /// Node id; empty without a leader.
    pub leader: String,
    /// Nodes with an in-sync replica.
    pub in_sync: Vec<String>,
    /// Nodes that should have one, first the one that should lead.
    pub placed: Vec<String>,
    pub min_in_sync: usize,
}

impl PartitionStatus {
    fn new(id: PartitionId, facts: &PartitionFacts) -> Self {
        let names = |replicas: &[Replica]| replicas.iter().map(|replica| hex(replica.node.0)).collect();
        Self {
            partition: format!("{}/{}", id.class.0, id.index),
            state: PartitionState::of(facts).label().to_owned(),
            leader: facts.leader.map_or_else(String::new, |leader| hex(leader.0)),
            in_sync: names(&facts.in_sync),
            placed: names(&facts.placed),
            min_in_sync: facts.min_in_sync,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PartitionState {
    Served,
    Moving,
    BelowMinInSync,
    Offline,
    Electing,
}

impl PartitionState {
    fn of(facts: &PartitionFacts) -> Self {
        let present = facts.in_sync.len() - facts.absent.len();
        if facts.leader.is_none() {
            return if present == 0 { Self::Offline } else { Self::Electing };
        }
        let is_complete = facts.in_sync.len() == facts.placed.len()
            && facts.placed.iter().all(|replica| facts.in_sync.contains(replica));
        match is_complete {
            _ if present < facts.min_in_sync => Self::BelowMinInSync,
            true => Self::Served,
            false => Self::Moving,
        }
    }

    const fn label(self) -> &'static str {
        match self {
            Self::Served => "served",
            Self::Moving => "moving",
            Self::BelowMinInSync => "below_min_in_sync",
            Self::Offline => "offline",
            Self::Electing => "electing",
        }
    }
}

/// A peer that is linked or a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkStatus {
    /// Node id.
    pub node: String,
    /// Disk id.
    pub disk: String,
    pub address: String,
    /// This node's control connection to the peer is established.
    pub dialled: bool,
    /// The peer's control connection to this node is established.
    pub accepted: bool,
    /// alive, degraded or silent.
    pub contact: String,
    /// Milliseconds since the last frame of the peer; 0 if the nodes exchange no heartbeats.
    pub silence_ms: u64,
    /// Microseconds from the last heartbeat to its answer.
    pub round_trip_us: Option<u64>,
    /// Epoch of the metadata on the peer.
    pub epoch: u64,
}

/// Why a command was not carried out that needs the controller.
#[derive(Debug, thiserror::Error)]
pub enum ControllerError {
    /// Names the client address: an admin server listens on its own machine only.
    #[error(
        "this node is not the controller: send the request to the admin server (--admin) of node {node}, whose clients connect to {clients}"
    )]
    NotLeader {
        node: String,
        /// Its address for clients.
        clients: String,
    },
    #[error("the controller is unknown: check 'multibeam cluster status' and retry")]
    NoLeader,
}

/// Why a node was not removed.
#[derive(Debug, thiserror::Error)]
pub enum RemoveError {
    #[error(transparent)]
    Controller(#[from] ControllerError),
    #[error("no current or former member has the id or address {0}: see 'multibeam cluster status'")]
    Unknown(String),
    #[error("node {0} is alive: stop it first, otherwise it joins again")]
    Alive(String),
    /// It is removed from the metadata within a second of its last heartbeat.
    #[error("node {0} is still a member: retry in a second")]
    Member(String),
    #[error("{0}")]
    Failed(String),
}

/// Why partitions were not given up.
#[derive(Debug, thiserror::Error)]
pub enum AbandonError {
    #[error(transparent)]
    Controller(#[from] ControllerError),
    #[error(
        "{count} partitions are still offline after {} s: see 'multibeam cluster status', and repeat the command",
        ABANDONED_MAX.as_secs()
    )]
    NotAgreed { count: usize },
}

/// Time for the cluster to agree on new generations.
const ABANDONED_MAX: Duration = Duration::from_secs(5);

/// Pause before another look at the partitions.
const RETRY: Duration = Duration::from_millis(100);

pub(super) fn hex(id: u64) -> String {
    format!("{id:016x}")
}

pub(super) fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

pub(super) const fn role(role: Role) -> &'static str {
    match role {
        Role::Leader => "leader",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Learner => "learner",
        Role::Stopped => "stopped",
    }
}

/// Log entries that are not applied to the metadata yet.
pub(super) fn lag(status: &Status) -> u64 {
    status.last_log.map_or(0, |last| last.saturating_sub(status.applied.unwrap_or(0)))
}

impl<P: Platform> Cluster<P> {
    #[must_use]
    pub fn status(&self) -> ClusterStatus {
        let (now, status) = (self.now(), self.inner.consensus.status());
        let agent = self.inner.agent.borrow();
        let (own, metadata) = (agent.node_identity(), agent.metadata());
        let node_of = |disk: DiskId| {
            let member = metadata.members().iter().find(|(_, member)| member.disk == disk);
            member.map_or_else(String::new, |(node, _)| hex(node.0))
        };
        let last = status.last_log;
        let voters = agent.voters();
        let cluster = own.cluster.0;
        ClusterStatus {
            cluster: if cluster == 0 { String::new() } else { format!("{cluster:032x}") },
            node: hex(own.node.0),
            disk: hex(own.disk.0),
            incarnation: own.incarnation.0,
            epoch: metadata.epoch(),
            metadata: hex(metadata.digest()),
            metadata_bytes: metadata.encode().len(),
            feature_level: metadata.feature_level(),
            lease_ms: millis(self.inner.lease.until().since(now)),
            isolated: agent.is_isolated(),
            role: role(status.role).to_owned(),
            term: status.term,
            leader: status.leader.map(node_of).unwrap_or_default(),
            applied_term: status.applied_term,
            lag: lag(&status),
            voters: voters
                .all()
                .map(|disk| VoterStatus {
                    disk: hex(disk.0),
                    node: node_of(disk),
                    leaving: !voters.present.contains(disk),
                    lag: status.replication.get(&disk).map(|matched| {
                        let has = matched.map_or(0, |index| index + 1);
                        last.map_or(0, |index| index + 1).saturating_sub(has)
                    }),
                })
                .collect(),
            members: self.members(&agent),
            partitions: self.partition_counts(),
            records: {
                let routes = self.inner.control.routes();
                routes.iter().map(|(id, facts)| PartitionStatus::new(id, facts)).collect()
            },
            links: agent
                .peers(now)
                .filter(|peer| peer.peer.is_linked() || metadata.members().contains_key(&peer.peer.node))
                .map(|status| LinkStatus {
                    node: hex(status.peer.node.0),
                    disk: hex(status.disk.0),
                    address: status.peer.address.to_string(),
                    dialled: status.peer.dialled,
                    accepted: status.peer.accepted,
                    contact: status.contact.label().to_owned(),
                    silence_ms: millis(status.silence),
                    round_trip_us: status
                        .peer
                        .round_trip
                        .map(|trip| u64::try_from(trip.as_micros()).unwrap_or(u64::MAX)),
                    epoch: status.peer.epoch.0,
                })
                .collect(),
            link_errors: {
                let links = self.inner.links.borrow();
                let dialled =
                    links.connection_errors().filter_map(|(address, error)| Some((address.clone(), error?)));
                dialled.chain(links.last_rejected(now)).collect()
            },
            proposal_error: agent
                .controller()
                .last_refusal()
                .map_or_else(String::new, |refusal| refusal.to_string()),
            warnings: self.warnings(),
        }
    }

    fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        warnings.extend(self.inner.certificates.warnings());
        warnings.extend(self.inner.links.borrow().names.warning());
        warnings.extend(
            self.inner.control.slow_replicas(self.now()).iter().filter_map(|slow| self.slow_warning(slow)),
        );
        warnings
    }

    fn slow_warning(&self, replica: &Replica) -> Option<String> {
        let metadata = self.metadata();
        let member = metadata.members().get(&replica.node).filter(|_| metadata.is_current(replica))?;
        Some(format!(
            "Node {} ({}) keeps delaying commits, so its replicas are left out of the in-sync sets that have enough \
             others. Check its processor time and its network, or drain it.",
            hex(replica.node.0),
            member.address
        ))
    }

    fn members(&self, agent: &multibeam_proto::cluster::Agent) -> Vec<MemberStatus> {
        let (metadata, now) = (agent.metadata(), self.now());
        let contact = |node: NodeId, disk: DiskId| {
            if node == agent.node_identity().node {
                return Contact::Alive;
            }
            let peer = agent.peers(now).find(|status| status.disk == disk);
            peer.map_or(Contact::Silent, |status| status.contact)
        };
        let members = metadata.members().iter().map(|(node, member)| {
            let leader_of = metadata.records().values().filter(|record| record.leader == Some(*node)).count();
            let has = |replica: &multibeam_proto::Replica| replica.node == *node;
            let in_sync = metadata.records().values().filter(|record| record.in_sync.iter().any(has)).count();
            MemberStatus {
                node: hex(node.0),
                address: member.address.to_string(),
                clients: member.clients.to_string(),
                incarnation: member.incarnation.0,
                disk: hex(member.disk.0),
                weight: member.weight,
                feature_level: member.feature_level,
                state: match member.state {
                    MemberState::Up => "up",
                    MemberState::Stopping => "stopping",
                    MemberState::Draining => "draining",
                }
                .to_owned(),
                leader_of,
                in_sync,
                contact: contact(*node, member.disk).label().to_owned(),
            }
        });
        members.collect()
    }

    /// Counts partitions by their state.
    #[must_use]
    pub fn partition_counts(&self) -> PartitionCounts {
        let mut counts = PartitionCounts::default();
        for (_, facts) in self.inner.control.routes().iter() {
            counts.total += 1;
            counts.with_leader += usize::from(facts.leader.is_some());
            match PartitionState::of(facts) {
                PartitionState::Offline => counts.offline += 1,
                PartitionState::BelowMinInSync => counts.below_min_in_sync += 1,
                PartitionState::Moving => counts.moving += 1,
                PartitionState::Served | PartitionState::Electing => {}
            }
        }
        counts
    }

    /// Removes a node whose disk is lost for good: its vote goes to another member or is dropped.
    ///
    /// # Errors
    /// See [`RemoveError`]. Nothing was changed.
    pub async fn remove(&self, name: &str) -> Result<(), RemoveError> {
        let node = self.find_removed(name)?;
        let ops = vec![Op::DeclareLost { node }];
        let outcome = self.propose(Batch { if_epoch: None, ops }).await;
        let outcome = outcome.map_err(|error| RemoveError::Failed(error.to_string()))?;
        match outcome.refused.first() {
            None => Ok(()),
            Some((_, Refusal::NotFormerMember(_))) => Err(RemoveError::Unknown(name.to_owned())),
            Some((_, refusal)) => Err(RemoveError::Failed(refusal.to_string())),
        }
    }

    /// Gives up the messages of partitions without a replica among the members, so that they begin a new generation at
    /// once. Returns how many there were.
    ///
    /// # Errors
    /// See [`AbandonError`].
    pub async fn abandon_offline(&self) -> Result<usize, AbandonError> {
        self.check_controller()?;
        let deadline = self.now() + ABANDONED_MAX;
        let mut total = 0;
        loop {
            let count = self.inner.agent.borrow_mut().abandon_offline(self.now());
            self.process_outputs();
            total = total.max(count);
            match count {
                0 => return Ok(total),
                _ if self.now() >= deadline => return Err(AbandonError::NotAgreed { count }),
                _ => self.inner.platform.sleep(RETRY).await,
            }
        }
    }

    fn check_controller(&self) -> Result<(), ControllerError> {
        let agent = self.inner.agent.borrow();
        if agent.facts().is_controller {
            return Ok(());
        }
        let leader = agent.facts().leader;
        let leader = agent.metadata().members().iter().find(|(_, member)| Some(member.disk) == leader);
        Err(leader.map_or(ControllerError::NoLeader, |(node, member)| ControllerError::NotLeader {
            node: hex(node.0),
            clients: member.clients.to_string(),
        }))
    }

    /// Finds a node by id or address. It must not be a member any more.
    fn find_removed(&self, name: &str) -> Result<NodeId, RemoveError> {
        self.check_controller()?;
        let agent = self.inner.agent.borrow();
        let by_id = u64::from_str_radix(name, 16).ok().filter(|_| name.len() == 16).map(NodeId);
        let metadata = agent.metadata();
        let by_address = || {
            let member = metadata.members().iter().find(|(_, member)| member.address == name);
            let member = member.map(|(node, _)| *node);
            member.or_else(|| {
                agent.peers(self.now()).find(|peer| peer.peer.address == name).map(|peer| peer.peer.node)
            })
        };
        let node = by_id.or_else(by_address).ok_or_else(|| RemoveError::Unknown(name.to_owned()))?;
        let linked = agent
            .peers(self.now())
            .any(|peer| peer.peer.node == node && peer.peer.is_linked() && peer.contact != Contact::Silent);
        if linked || node == agent.node_identity().node {
            return Err(RemoveError::Alive(hex(node.0)));
        }
        if metadata.members().contains_key(&node) {
            return Err(RemoveError::Member(hex(node.0)));
        }
        Ok(node)
    }
}
