//! Cluster metadata: the members, the topic classes, and the state of each partition. It is the state machine
//! of the Raft log.
//!
//! It changes only by batches, one log entry each. Applying is a pure function, so two nodes at the same
//! epoch have the same metadata (P6). It refuses operations that would break a rule, whichever node proposes
//! them. The controller decides when an operation is safe, and which fencing votes it needs.
//!
//! ```text
//!  batch ─► op ─► members ──► a removed member leads no more; an earlier incarnation's replicas are deleted
//!           op ─► partition state ──► compare-and-set on its partition_epoch (R1)
//!           ...             the epoch grows if anything changed, up to the agreed time (R13)
//! ```
//!
//! One feature level covers all formats, because separate numbers would allow more combinations than can be
//! tested. The controller raises it by itself, or clusters would stay at old levels for years.

mod apply;
mod changes;
mod classes;
mod codec;
mod configured;
mod recovery;
mod revocations;
#[cfg(test)]
mod tests;
mod tickets;

pub use apply::{Batch, KeptLog, Op, Outcome, Refusal, RenewReason};
pub use changes::RecentChanges;
pub use classes::PlanState;
pub use codec::{BATCH_BYTES_MAX, Undecodable};
pub use configured::{ConfiguredClasses, hash_of_file};
use multibeam_model::class::DropReason;
pub use recovery::{Backup, BadBackup, Recovery};
pub use revocations::REVOKED_BYTES_MAX;
pub use tickets::TicketKey;

use multibeam_model::Replica;
use multibeam_model::ancestors::Ancestors;
use multibeam_model::class::{ClassSet, PartitionId, PlanId, stable_hash};
use multibeam_model::routes::{PartitionInfo, SplitInfo, SplitStage};
use multibeam_model::store::DiskState;
use multibeam_token::Revocations;
use multibeam_wire::Generation;
use multibeam_wire::link::{DiskId, Incarnation, NodeId, StoreId};
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Most bytes of a member's address.
pub const ADDRESS_BYTES_MAX: usize = 255;

/// Stands in for the address of a member that accepts no links.
pub const NO_LINKS: &str = "-";

/// Former members whose last incarnation is remembered, so that no earlier one joins after it.
pub const DEPARTED_MAX: usize = 1024;

/// Lost disks that are remembered. Their votes are given away long before the list is full.
pub const LOST_MAX: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
pub enum MemberState {
    Up,
    /// The member stops, and is expected back. It gets no partitions any more, and keeps its vote if the
    /// others have a majority without it.
    Stopping,
    /// The member leaves for good. Other members take over its replicas and its vote (R11).
    Draining,
}

/// Why a node is not a member any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub enum Departure {
    /// It stopped responding. Its process may still run.
    Failed,
    /// It runs, but could not exchange data with some members (R12).
    Excluded,
    /// Its process stopped in order, and is expected to start again.
    Stopped,
    /// It was drained, and its process stopped in order.
    Drained,
    /// An operator has declared it lost, with its disk.
    Lost,
}

impl Departure {
    /// Name in status output, logs and metrics.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Failed => "failed",
            Self::Excluded => "excluded",
            Self::Stopped => "stopped",
            Self::Drained => "drained",
            Self::Lost => "lost",
        }
    }

    /// Whether the cluster expects the node back, and keeps its vote and its share of the replicas for some
    /// time.
    #[must_use]
    pub const fn may_return(self) -> bool {
        matches!(self, Self::Failed | Self::Excluded | Self::Stopped)
    }

    /// Whether the process counts as ended. Its replicas are dead then, and only a later incarnation may
    /// join.
    #[must_use]
    pub const fn ends_process(self) -> bool {
        matches!(self, Self::Stopped | Self::Drained | Self::Lost)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct Member {
    pub incarnation: Incarnation,
    pub disk: DiskId,
    pub store: StoreId,
    /// Where other nodes connect to it.
    pub address: SmolStr,
    /// Where clients connect to it.
    pub clients: SmolStr,
    /// Its share of the partitions; see [`crate::Placement`].
    pub weight: u8,
    /// The group of nodes that may fail together, such as an availability zone. Empty if it is not set.
    pub zone: SmolStr,
    pub state: MemberState,
    pub disk_state: DiskState,
    /// Highest [feature level](FEATURE_LEVEL) that it supports.
    pub feature_level: u16,
    /// The epoch in which it joined. Fencing votes about an earlier membership are decided.
    pub joined: u64,
    /// The incarnation of the node that was a member before this one, if it had the same store (D18).
    pub predecessor: Option<Incarnation>,
}

impl Member {
    /// Whether a later process with this disk and address shows that the member has ended, because it has the
    /// lock of the same data directory. A copy of the directory has a lock of its own.
    #[must_use]
    pub fn is_restarted_as(&self, disk: DiskId, address: &str) -> bool {
        self.disk == disk && (self.address == address || self.address == NO_LINKS || address == NO_LINKS)
    }
}

/// Formats and rules that this build supports: of messages between nodes, of the metadata, and of what
/// applying a batch does. A change needs the next level, and is only used once the cluster has that level.
pub const FEATURE_LEVEL: u16 = 2;

/// The agreed state of one partition.
#[derive(Clone, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct PartitionRecord {
    /// The epoch in which the history began. It grows when the history could not be kept.
    pub generation: Generation,
    /// Whether the partition has had an earlier generation, or may replace one whose messages are lost.
    pub is_renewed: bool,
    /// Grows with each change of the partition state, except when an operator lowers `min_in_sync`.
    pub partition_epoch: u64,
    /// The partition_epoch at which the leader was installed or taken away.
    pub leader_epoch: u64,
    /// The node that orders the partition; `None` while it is offline or between two leaders.
    pub leader: Option<NodeId>,
    /// Replicas that are complete, sorted by node. Never empty (R3). Only the leader drops one that may be
    /// alive, so those of removed nodes stay until then.
    pub in_sync: Vec<Replica>,
    /// With fewer in-sync replicas than this, no publish is acknowledged. It is raised to the value of the
    /// class when the in-sync set first reaches that size in a cluster of at least three nodes. Only the
    /// commands of an operator lower it.
    pub min_in_sync: u8,
    /// Whether the only in-sync replica keeps the log that it has from an earlier generation (D19). This ends
    /// when the set changes.
    pub keeps_log: bool,
    /// See [`KeptLog::tail_epoch`]. It counts only while `keeps_log` is set.
    pub kept_tail_epoch: Option<u64>,
    /// The last generation that began empty. The logs of all later ones are copies of it with the same
    /// offsets (D19).
    pub first_generation: Generation,
    pub ancestors: Ancestors,
    pub split: SplitStage,
}

/// A former member.
#[derive(Clone, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct Departed {
    pub incarnation: Incarnation,
    pub disk: DiskId,
    pub store: StoreId,
    /// Its address is kept because it may still be a voter that others have to reach.
    pub address: SmolStr,
    pub zone: SmolStr,
    /// Highest [feature level](FEATURE_LEVEL) that it supports.
    pub feature_level: u16,
    /// The epoch in which it was removed.
    pub at: u64,
    /// See [`Member::predecessor`].
    pub predecessor: Option<Incarnation>,
    pub reason: Departure,
}

/// A member or former member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ListedNode<'a> {
    pub(crate) node: NodeId,
    pub(crate) disk: DiskId,
    pub(crate) incarnation: Incarnation,
    pub(crate) address: &'a str,
}

/// See the module's documentation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct ClusterMetadata {
    epoch: u64,
    origin: u64,
    /// 0 until it is raised for the first time.
    feature_level: u16,
    members: BTreeMap<NodeId, Member>,
    /// `None` until the first controller has set them.
    classes: Option<Arc<ClassSet>>,
    dropped_plan: Option<(PlanId, DropReason)>,
    /// The hash of the last configuration whose classes were in force, or that a command has overruled.
    configured_hash: Option<u64>,
    records: BTreeMap<PartitionId, PartitionRecord>,
    departed: BTreeMap<NodeId, Departed>,
    /// Whether the progress of groups was lost by a restore, or with their class. New partitions then count
    /// as renewed.
    has_lost_progress: bool,
    /// Disks that will not return, the newest last.
    lost: Vec<DiskId>,
    recovered: Option<recovery::Recovered>,
    ticket_keys: Vec<TicketKey>,
    revoked: Arc<Revocations>,
}

impl ClusterMetadata {
    /// Grows with each batch that changes anything; 0 before the first.
    #[must_use]
    pub const fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The epoch in which the first node joined, or 0 before that. It tells this cluster from any other, also
    /// from one that was created from a backup. Unlike the id of the cluster, it stays the same in a
    /// recovery, as do the messages of the survivors.
    #[must_use]
    pub const fn origin(&self) -> u64 {
        self.origin
    }

    /// Whether the replicas of a partition are on disk.
    #[must_use]
    pub fn is_on_disk(&self, partition: PartitionId) -> bool {
        self.classes.as_ref().is_some_and(|classes| classes.is_on_disk(partition.class))
    }

    #[must_use]
    pub const fn members(&self) -> &BTreeMap<NodeId, Member> {
        &self.members
    }

    /// The last [`DEPARTED_MAX`] former members that have not joined again.
    #[must_use]
    pub const fn departed(&self) -> &BTreeMap<NodeId, Departed> {
        &self.departed
    }

    /// The epoch in which a node last joined or was removed.
    #[must_use]
    pub fn members_changed_in(&self) -> u64 {
        let joins = self.members.values().map(|member| member.joined);
        joins.chain(self.departed.values().map(|gone| gone.at)).max().unwrap_or(0)
    }

    /// The [feature level](FEATURE_LEVEL) that all nodes use. A new cluster has level 1.
    #[must_use]
    pub const fn feature_level(&self) -> u16 {
        if self.feature_level == 0 { 1 } else { self.feature_level }
    }

    #[must_use]
    pub const fn classes(&self) -> Option<&Arc<ClassSet>> {
        self.classes.as_ref()
    }

    #[must_use]
    pub const fn records(&self) -> &BTreeMap<PartitionId, PartitionRecord> {
        &self.records
    }

    /// The newest incarnation of a member or of a former one that is still remembered.
    #[must_use]
    pub fn last_incarnation(&self, node: NodeId) -> Option<Incarnation> {
        let member = self.members.get(&node).map(|member| member.incarnation);
        member.or_else(|| self.departed.get(&node).map(|gone| gone.incarnation))
    }

    /// The member that has that disk.
    #[must_use]
    pub fn member_with(&self, disk: DiskId) -> Option<&Member> {
        self.members.values().find(|member| member.disk == disk)
    }

    /// The former member that had that disk.
    #[must_use]
    pub fn departed_with(&self, disk: DiskId) -> Option<&Departed> {
        self.departed.values().find(|gone| gone.disk == disk)
    }

    /// Zone of the node with that disk, also of a former member; empty if it has none or is unknown.
    #[must_use]
    pub fn zone_of(&self, disk: DiskId) -> &str {
        let member = self.member_with(disk).map(|member| &member.zone);
        member.or_else(|| self.departed_with(disk).map(|gone| &gone.zone)).map_or("", SmolStr::as_str)
    }

    /// Whether a member other than `node` is not about to stop.
    #[must_use]
    pub fn has_successor(&self, node: NodeId) -> bool {
        self.members.iter().any(|(other, member)| *other != node && member.state == MemberState::Up)
    }

    /// Whether a former member is expected back.
    #[must_use]
    pub fn has_absent_nodes(&self) -> bool {
        self.departed.values().any(|gone| gone.reason.may_return())
    }

    /// The number of members that do not leave for good, and of former members that are expected back.
    fn lasting_nodes(&self) -> usize {
        let staying = self.members.values().filter(|member| member.state != MemberState::Draining);
        staying.count() + self.departed.values().filter(|gone| gone.reason.may_return()).count()
    }

    /// The partition states whose in-sync set names a node.
    pub fn records_of(&self, node: NodeId) -> impl Iterator<Item = (&PartitionId, &PartitionRecord)> {
        self.records
            .iter()
            .filter(move |(_, record)| record.in_sync.iter().any(|replica| replica.node == node))
    }

    /// What the process `own` has to know of a partition. `placed` are the replicas that it should have.
    #[must_use]
    pub fn partition_info(
        &self,
        own: Replica,
        id: PartitionId,
        record: &PartitionRecord,
        placed: Vec<Replica>,
    ) -> PartitionInfo {
        self.info_of(own, id, record, placed, self.is_switch_near())
    }

    /// As [`ClusterMetadata::partition_info`], for all partitions. It visits the parents of a plan once, and
    /// not once for each of them.
    #[must_use]
    pub fn partition_infos(
        &self,
        own: Replica,
        placed: impl Fn(PartitionId) -> Vec<Replica>,
    ) -> BTreeMap<PartitionId, PartitionInfo> {
        let is_switch_near = self.is_switch_near();
        let info = |(id, record): (&PartitionId, _)| {
            (*id, self.info_of(own, *id, record, placed(*id), is_switch_near))
        };
        self.records.iter().map(info).collect()
    }

    fn info_of(
        &self,
        own: Replica,
        id: PartitionId,
        record: &PartitionRecord,
        placed: Vec<Replica>,
        is_switch_near: bool,
    ) -> PartitionInfo {
        let member = self.members.get(&own.node).filter(|_| self.is_current(&own));
        let replicas =
            self.classes.as_ref().map_or(usize::MAX, |classes| classes.class(id.class).replicas.into());
        // The partition has all its replicas in sync on other nodes, and this process has none of them.
        let is_elsewhere = member.is_some_and(|member| member.state == MemberState::Up)
            && placed.len() >= replicas
            && !record.in_sync.contains(&own)
            && placed.iter().all(|replica| record.in_sync.contains(replica));
        let is_stopping = |replica: &&Replica| {
            self.members.get(&replica.node).is_some_and(|member| member.state == MemberState::Stopping)
        };
        PartitionInfo {
            generation: record.generation,
            partition_epoch: record.partition_epoch,
            leader_epoch: record.leader_epoch,
            leader: record.leader,
            in_sync: record.in_sync.clone(),
            absent: record.in_sync.iter().filter(|replica| !self.is_current(replica)).copied().collect(),
            stopping: record.in_sync.iter().filter(is_stopping).copied().collect(),
            placed,
            min_in_sync: record.min_in_sync.into(),
            is_outdated: self.is_outdated(id, record),
            is_renewed: record.is_renewed,
            dead: record.in_sync.iter().filter(|replica| self.is_dead(id, replica)).count(),
            is_elsewhere,
            keeps_log: record.keeps_log,
            kept_tail_epoch: record.kept_tail_epoch,
            ancestors: record.ancestors.clone(),
            predecessor: member.and_then(|member| member.predecessor),
            split: self.plan_of_parent(id).map(|plan| SplitInfo {
                plan,
                stage: record.split,
                is_switch_near,
            }),
        }
    }

    /// Whether the node was excluded (R12) and has not joined again.
    #[must_use]
    pub fn is_excluded(&self, node: NodeId) -> bool {
        self.departed.get(&node).is_some_and(|gone| gone.reason == Departure::Excluded)
    }

    /// Address of the node with that disk, also of a former member.
    #[must_use]
    pub fn address_of(&self, disk: DiskId) -> Option<&str> {
        let member = self.member_with(disk).map(|member| &member.address);
        member.or_else(|| self.departed_with(disk).map(|gone| &gone.address)).map(SmolStr::as_str)
    }

    /// Members and former members with that id or that disk.
    pub(crate) fn listed(&self, node: NodeId, disk: DiskId) -> impl Iterator<Item = ListedNode<'_>> {
        let members = self
            .members
            .iter()
            .map(|(node, member)| (node, member.disk, member.incarnation, &member.address));
        let departed =
            self.departed.iter().map(|(node, gone)| (node, gone.disk, gone.incarnation, &gone.address));
        let listed = members.chain(departed).map(|(node, disk, incarnation, address)| ListedNode {
            node: *node,
            disk,
            incarnation,
            address,
        });
        listed.filter(move |listed| listed.node == node || listed.disk == disk)
    }

    /// Whether nothing is known of a node with that id or disk at another address.
    pub(crate) fn expects(&self, node: NodeId, disk: DiskId, address: &str) -> bool {
        self.listed(node, disk).all(|listed| listed.address == address)
    }

    /// Whether a disk will not return: its node has joined with another one, or an operator has declared it
    /// lost.
    #[must_use]
    pub fn is_lost(&self, disk: DiskId) -> bool {
        self.lost.contains(&disk)
    }

    /// Whether a fencing vote about a node that joined in the epoch `joined` is decided: the node was
    /// removed, or has joined again since. Metadata from before that epoch decides nothing.
    #[must_use]
    pub fn has_decided(&self, node: NodeId, joined: u64) -> bool {
        self.epoch >= joined && self.members.get(&node).is_none_or(|member| member.joined > joined)
    }

    /// Hash of the metadata, to compare nodes.
    #[must_use]
    pub fn digest(&self) -> u64 {
        stable_hash(&self.encode())
    }

    /// Whether the process with that replica is a member.
    #[must_use]
    pub fn is_current(&self, replica: &Replica) -> bool {
        self.members.get(&replica.node).is_some_and(|member| member.incarnation == replica.incarnation)
    }

    /// Former members, each with the epoch in which it was removed.
    pub fn removed(&self) -> impl Iterator<Item = (Replica, u64)> {
        let replica =
            |node: &NodeId, departed: &Departed| Replica { node: *node, incarnation: departed.incarnation };
        let removed =
            self.departed.iter().map(move |(node, departed)| (replica(node, departed), departed.at));
        removed.filter(|(replica, _)| !self.is_current(replica))
    }

    /// Whether a replica is lost for good (R3): a later incarnation of its node has joined, its process has
    /// stopped in order, or an operator has declared the node lost. A node that is only away may return with
    /// it. A replica on disk also outlives a stop, and a join with the same store gives it the new
    /// incarnation.
    #[must_use]
    pub fn is_dead(&self, partition: PartitionId, replica: &Replica) -> bool {
        let has_ended = |reason: Departure| {
            if self.is_on_disk(partition) { reason == Departure::Lost } else { reason.ends_process() }
        };
        let is_lost = |gone: &Departed| has_ended(gone.reason) && gone.incarnation == replica.incarnation;
        self.last_incarnation(replica.node).is_some_and(|last| last > replica.incarnation)
            || self.departed.get(&replica.node).is_some_and(is_lost)
    }
}
