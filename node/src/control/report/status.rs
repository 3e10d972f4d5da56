//! Status of the cluster as one node sees it, for `multibeam cluster status`.

use super::Reporter;
use super::health::{self, AbsentStatus};
use crate::control::base::millis;
use crate::control::routes::{PartitionCounts, PartitionStatus};
use crate::peer::hex;
use crate::platform::Platform;
use multibeam_broker::stats::Stat;
use multibeam_cluster::Contact;
use multibeam_cluster::metadata::MemberState;
use multibeam_consensus::{Role, Status};
use multibeam_model::Replica;
use multibeam_model::store::Space;
use multibeam_wire::link::{DiskId, NodeId};
use serde::{Deserialize, Serialize};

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
    /// The node has been without a lease for `ClusterConfig::isolated_after`.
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
    /// How many more voters may fail before the cluster stops; `None` if this node finds no majority.
    pub failures_tolerated: Option<usize>,
    pub members: Vec<MemberStatus>,
    pub absent: Vec<AbsentStatus>,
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
    /// Address for links of its node, also if that is not a member.
    pub address: String,
    /// Its node is not a member, or this node does not hear it.
    pub missing: bool,
    /// It votes only until the current change of voters is complete.
    pub leaving: bool,
    /// Log entries it lacks; `None` if it is not heard.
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
    /// Empty if it has none.
    pub zone: String,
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

impl<P: Platform> Reporter<P> {
    pub(crate) fn status(&self) -> ClusterStatus {
        let now = self.base.now();
        let status = self.base.consensus.status();
        let agent = self.base.agent.borrow();
        let own = agent.node_identity();
        let metadata = agent.metadata();
        let node_of = |disk: DiskId| {
            let member = metadata.members().iter().find(|(_, member)| member.disk == disk);
            member.map_or_else(String::new, |(node, _)| hex(node.0))
        };
        let voters = agent.voters();
        let health = agent.health(now);
        let last_index = |disk| agent.report_of(disk, now).map(|report| report.last_entry.index);
        let newest = voters.all().filter_map(last_index).max().unwrap_or(0);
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
            lease_ms: millis(self.lease.until().since(now)),
            isolated: agent.is_isolated(),
            role: role(status.role).to_owned(),
            term: status.term,
            leader: agent.leader(now).map(node_of).unwrap_or_default(),
            applied_term: status.applied_term,
            lag: lag(&status),
            voters: voters
                .all()
                .map(|disk| VoterStatus {
                    disk: hex(disk.0),
                    node: node_of(disk),
                    leaving: !voters.present.contains(disk),
                    address: metadata.address_of(disk).unwrap_or_default().to_owned(),
                    missing: health.missing_voters.contains(&disk),
                    lag: last_index(disk).map(|index| newest - index),
                })
                .collect(),
            failures_tolerated: health.failures_tolerated,
            members: self.members(&agent),
            absent: health::absent(&agent, now),
            partitions: self.routes.partition_counts(),
            records: self.routes.partitions(),
            links: agent
                .peers(now)
                .filter(|peer| peer.peer.is_linked() || metadata.member_with(peer.disk).is_some())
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
                let links = self.base.links.table.borrow();
                let dialled =
                    links.connection_errors().filter_map(|(address, error)| Some((address.clone(), error?)));
                // The configuration may still name a node that has left for good.
                let has_left = |address: &str| {
                    metadata
                        .departed()
                        .values()
                        .any(|gone| gone.address == address && !gone.reason.may_return())
                        && metadata.members().values().all(|member| member.address != address)
                };
                dialled.filter(|(address, _)| !has_left(address)).chain(links.last_rejected(now)).collect()
            },
            proposal_error: agent
                .controller()
                .last_refusal()
                .map_or_else(String::new, |refusal| refusal.to_string()),
            warnings: self.warnings(),
        }
    }

    /// All warnings for the status. If the cluster was recovered without this node, that is the only one.
    fn warnings(&self) -> Vec<String> {
        if let Some(superseded) = self.rollback_check.superseded() {
            return vec![superseded];
        }
        let mut warnings =
            health::warnings(&self.base.agent.borrow(), &self.base.settings.times, self.base.now());
        if self.base.settings.is_configured() {
            let under_replicated = self.routes.partition_counts().under_replicated;
            warnings.extend(health::shortages(
                &self.base.agent.borrow(),
                &self.base.settings.times,
                under_replicated,
            ));
        }
        warnings.extend(self.reloader.warning());
        warnings.extend(self.reloader.certificates().warnings());
        warnings.extend(self.base.links.table.borrow().names.warning());
        warnings.extend(
            self.base
                .control
                .slow_replicas(self.base.now())
                .iter()
                .filter_map(|slow| self.slow_warning(slow)),
        );
        warnings.extend(self.disk_warnings());
        warnings.extend(self.recovery_warning());
        warnings.extend(health::class_change(&self.base.metadata()));
        warnings.extend(self.class_states.warnings());
        warnings.extend(self.clock.warnings());
        warnings
    }

    fn disk_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let takeover = "Other replicas take over its partitions on disk if they can.";
        if self.storage.is_stalled() {
            warnings.push(format!("Writes to this node's disk are stalled. {takeover} Check the disk."));
        } else if self.storage.metrics().space > Space::Enough {
            warnings.push(format!(
                "This node's disk is almost full. {takeover} Free some space, or enlarge the volume."
            ));
        }
        let behind = self.base.total(Stat::ReplicasFallingBehind);
        if behind > 0 {
            warnings.push(format!(
                "{behind} replicas of partitions that this node leads cannot catch up, because they copy \
                 more slowly than messages are published. Check the disks and the network of the nodes with \
                 fewer in-sync replicas."
            ));
        }
        warnings
    }

    /// The warning about a slow replica. Returns `None` if its process is no longer a member.
    fn slow_warning(&self, replica: &Replica) -> Option<String> {
        let metadata = self.base.metadata();
        let member = metadata.members().get(&replica.node).filter(|_| metadata.is_current(replica))?;
        Some(format!(
            "Node {} keeps delaying publishes, so partitions that have enough other in-sync replicas \
             no longer wait for it. Check its CPU and its network, or drain it.",
            member.address
        ))
    }

    fn members(&self, agent: &multibeam_cluster::Agent) -> Vec<MemberStatus> {
        let metadata = agent.metadata();
        let now = self.base.now();
        let contact = |node: NodeId, disk: DiskId| {
            if node == agent.node_identity().node {
                return Contact::Alive;
            }
            let peer = agent.peers(now).find(|status| status.disk == disk);
            peer.map_or(Contact::Silent, |status| status.contact)
        };
        let members = metadata.members().iter().map(|(node, member)| {
            let leader_of = metadata.records().values().filter(|record| record.leader == Some(*node)).count();
            let has = |replica: &multibeam_model::Replica| replica.node == *node;
            let in_sync = metadata.records().values().filter(|record| record.in_sync.iter().any(has)).count();
            MemberStatus {
                node: hex(node.0),
                address: member.address.to_string(),
                clients: member.clients.to_string(),
                incarnation: member.incarnation.0,
                disk: hex(member.disk.0),
                weight: member.weight,
                zone: member.zone.to_string(),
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

    /// What an operator has to do if this node is cut off from its cluster for good.
    fn recovery_warning(&self) -> Option<String> {
        let lost = "Run 'multibeam cluster recover' on this node only if the disks of the missing voters are \
             permanently lost.";
        self.base.has_lost_quorum().then(|| lost.to_owned())
    }
}
