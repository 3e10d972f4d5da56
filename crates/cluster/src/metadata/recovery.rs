//! Metadata that does not come from the log: that of a cluster which is recovered from a lost quorum, or
//! created from a backup.
//!
//! A backup leaves out the keys of TLS session tickets, with which its readers could decrypt resumed
//! sessions.

use super::apply::advanced;
use super::codec::EPOCH_MAX;
use super::{Batch, ClusterMetadata, Departure, FEATURE_LEVEL, NO_LINKS, Op};
use multibeam_model::Replica;
use multibeam_model::ancestors::Ancestors;
use multibeam_model::class::{Class, ClassError, ClassSet, PartitionId, SetHistory, stable_hash};
use multibeam_token::Revocations;
use multibeam_wire::Generation;
use multibeam_wire::link::{ClusterId, DiskId, Identity, Incarnation, NodeId, StoreId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// A recovery raises each partition epoch by this amount, so that it exceeds any epoch that a replica has
/// seen from the lost majority.
const PARTITION_EPOCHS_SKIPPED: u64 = 1 << 20;

/// Format of a [`Backup`]. A cluster keeps the earlier one until feature level 2, so that a rollback can read
/// its backups.
const BACKUP_FORMAT: u32 = 5;
const BACKUP_FORMAT_OF_LEVEL_1: u32 = 4;

/// The last recovery of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Recovered {
    /// The id that it gave the cluster.
    cluster: ClusterId,
    /// The epoch that it started from.
    from_epoch: u64,
}

/// How to recover a cluster.
#[derive(Clone, Debug)]
pub struct Recovery {
    /// The new id.
    pub cluster: ClusterId,
    /// Disks of the nodes that go on. All others are declared lost.
    pub survivors: BTreeSet<DiskId>,
    /// Whether the partitions in memory begin a new, empty generation even if a survivor has them in sync.
    pub discards_messages: bool,
    /// Milliseconds since 1970 (R13).
    pub time_ms: u64,
}

/// A backup of the metadata: classes, revocations and epoch. It contains no keys. It has no members,
/// partition states or messages either, and no pending plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Backup {
    pub format: u32,
    /// Id of the cluster, 32 hexadecimal digits. A restore ignores it.
    pub cluster: String,
    /// No generation was higher (R13).
    pub epoch: u64,
    pub classes: Vec<Class>,
    /// The partition sets and seals of these classes, which the cursors of clients refer to.
    pub sets: SetHistory,
    /// Subjects are named by a hash.
    pub revocations: Revocations,
    /// See [`Backup::expected_checksum`].
    pub checksum: String,
}

impl Backup {
    /// A backup without revocations, for the messages of a store whose cluster metadata is lost.
    #[must_use]
    pub fn of_classes(origin: u64, epoch: u64, classes: &ClassSet) -> Self {
        let backup = Self {
            format: if classes.needs_level_2() { BACKUP_FORMAT } else { BACKUP_FORMAT_OF_LEVEL_1 },
            cluster: format!("{origin:032x}"),
            epoch,
            classes: classes.configured().to_vec(),
            sets: classes.history(),
            revocations: Revocations::default(),
            checksum: String::new(),
        };
        Self { checksum: backup.expected_checksum(), ..backup }
    }

    /// A hash of the epoch, the classes with their sets, and the revocations, as 16 hexadecimal digits. It
    /// detects damage, not forgery.
    ///
    /// # Panics
    /// Never: all sequences have a known length.
    #[must_use]
    pub fn expected_checksum(&self) -> String {
        let bytes = postcard::to_vec(&(self.epoch, &self.classes, &self.sets, &self.revocations));
        format!("{:016x}", stable_hash(&bytes.expect("all sequences have a known length")))
    }

    /// Whether it may have something that feature level 1 does not know.
    #[must_use]
    pub const fn needs_level_2(&self) -> bool {
        self.format > BACKUP_FORMAT_OF_LEVEL_1
    }

    /// Checks the field `format` alone, because a backup of another format may have other fields.
    ///
    /// # Errors
    /// [`BadBackup::Newer`] or [`BadBackup::Format`].
    pub const fn check_format(format: u32) -> Result<(), BadBackup> {
        match format {
            BACKUP_FORMAT_OF_LEVEL_1..=BACKUP_FORMAT => Ok(()),
            ..BACKUP_FORMAT_OF_LEVEL_1 => Err(BadBackup::Format(format)),
            _ => Err(BadBackup::Newer(format)),
        }
    }

    /// Checks that this build can read the backup, and that it is as it was written.
    ///
    /// # Errors
    /// Those of [`Backup::check_format`], or [`BadBackup::Damaged`].
    pub fn verify(&self) -> Result<(), BadBackup> {
        Self::check_format(self.format)?;
        let is_in_range = self.epoch < EPOCH_MAX / 2 && self.revocations.is_within_limits();
        if is_in_range && self.checksum == self.expected_checksum() {
            Ok(())
        } else {
            Err(BadBackup::Damaged)
        }
    }
}

/// Why a backup can't be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadBackup {
    #[error(
        "the backup has format {0}, and this build reads format {BACKUP_FORMAT}; use the build that wrote it"
    )]
    Format(u32),
    #[error("the backup has format {0} and was written by a newer version of Multibeam; use that version")]
    Newer(u32),
    #[error("the topic classes of the backup are invalid: {0}")]
    Classes(#[from] ClassError),
    #[error("the backup is damaged, or was edited; use another one")]
    Damaged,
}

impl ClusterMetadata {
    /// Gives up all nodes but the survivors. No partition has a leader afterwards.
    ///
    /// Each partition then begins a new generation, with the log of a survivor (D19). A survivor cannot know
    /// whether the lost nodes went on without it, and would otherwise give their offsets to other messages.
    pub fn recover(&mut self, recovery: &Recovery) {
        let from_epoch = self.epoch;
        // The lost nodes may have switched already, so the children of the survivors prove nothing.
        if let Some(plan) = self.classes.as_ref().and_then(|classes| classes.plan()) {
            self.drop_plan(plan.id(), super::DropReason::Cancelled);
        }
        self.skip_class_ids();
        let is_lost = |disk: &DiskId| !recovery.survivors.contains(disk);
        let members = self.members.iter().filter(|(_, member)| is_lost(&member.disk));
        let ops = members
            .map(|(node, member)| Op::Remove {
                node: *node,
                incarnation: member.incarnation,
                reason: Departure::Failed,
            })
            .collect();
        self.apply(&Batch { if_epoch: None, ops });
        let departed = self.departed.iter().filter(|(_, gone)| is_lost(&gone.disk));
        let (lost, ops): (BTreeSet<NodeId>, _) = departed
            .map(|(&node, gone)| (node, Op::DeclareLost { node, incarnation: gone.incarnation }))
            .unzip();
        self.apply(&Batch { if_epoch: None, ops });
        for (partition, record) in &mut self.records {
            record.partition_epoch += PARTITION_EPOCHS_SKIPPED;
            record.leader = None;
            record.leader_epoch = record.partition_epoch;
            // An in-sync set is never empty, so the lost replicas stay in it if no other one is left.
            if record.in_sync.iter().any(|replica| !lost.contains(&replica.node)) {
                record.in_sync.retain(|replica| !lost.contains(&replica.node));
            }
            let is_on_disk = self.classes.as_ref().is_some_and(|classes| classes.is_on_disk(partition.class));
            if is_on_disk || recovery.discards_messages {
                // Replicas of earlier incarnations are dead.
                record.in_sync.iter_mut().for_each(|replica| replica.incarnation = Incarnation(0));
            }
        }
        self.epoch = advanced(self.epoch, recovery.time_ms);
        self.recovered = Some(Recovered { cluster: recovery.cluster, from_epoch });
    }

    /// Whether a generation began before the last recovery, so that it must not get further messages.
    #[must_use]
    pub fn predates_recovery(&self, generation: Generation) -> bool {
        self.recovered.is_some_and(|recovered| generation.0 <= recovered.from_epoch)
    }

    /// Whether a node of an earlier cluster may join the recovered cluster `own` as it is. `None` if this
    /// metadata is from before that recovery.
    pub(crate) fn has_survived(&self, own: ClusterId, peer: &Identity) -> Option<bool> {
        let recovered = self.recovered.filter(|recovered| recovered.cluster == own)?;
        let is_member = self.members.get(&peer.node).is_some_and(|member| member.disk == peer.disk);
        let is_away = self
            .departed
            .get(&peer.node)
            .is_some_and(|gone| gone.disk == peer.disk && gone.reason != Departure::Lost);
        // With a later epoch it has followed the former majority since.
        Some((is_member || is_away) && peer.epoch.0 <= recovered.from_epoch)
    }

    /// The later of two versions of the metadata, with the revocations of both.
    #[must_use]
    pub fn later_of(one: &Self, other: &Self) -> Self {
        let (mut later, earlier) =
            if one.epoch >= other.epoch { (one.clone(), other) } else { (other.clone(), one) };
        Arc::make_mut(&mut later.revoked).merge(&earlier.revoked);
        later
    }

    /// `None` before the cluster has topic classes.
    #[must_use]
    pub fn backup(&self, cluster: ClusterId) -> Option<Backup> {
        let classes = self.classes.as_ref()?;
        let backup = Backup {
            format: if self.feature_level() >= 2 { BACKUP_FORMAT } else { BACKUP_FORMAT_OF_LEVEL_1 },
            cluster: format!("{:032x}", cluster.0),
            epoch: self.epoch,
            classes: classes.configured().to_vec(),
            sets: classes.history(),
            revocations: Revocations::clone(&self.revoked),
            checksum: String::new(),
        };
        Some(Backup { checksum: backup.expected_checksum(), ..backup })
    }

    /// The first metadata of a cluster that is created from a backup. Its generations will be later than
    /// those of the backup, whatever the clocks show.
    ///
    /// # Errors
    /// See [`BadBackup`].
    pub fn restored(backup: &Backup) -> Result<Self, BadBackup> {
        backup.verify()?;
        let classes = ClassSet::restored(backup.classes.clone(), backup.sets.clone())?;
        Ok(Self {
            epoch: backup.epoch + 1,
            feature_level: if backup.needs_level_2() || classes.needs_level_2() { 2 } else { 0 },
            has_lost_progress: true,
            classes: Some(Arc::new(classes.with_ids_skipped())),
            revoked: Arc::new(backup.revocations.clone()),
            ..Self::default()
        })
    }

    /// As [`ClusterMetadata::restored`], for a cluster that begins with one node, which has the messages of
    /// these `partitions` in its store. They begin a new generation, because the former cluster may have used
    /// later offsets. `time_ms` counts from 1970.
    ///
    /// # Errors
    /// See [`BadBackup`].
    pub fn restored_with_messages(
        backup: &Backup,
        own: Replica,
        disk: DiskId,
        store: StoreId,
        partitions: impl Iterator<Item = PartitionId>,
        time_ms: u64,
    ) -> Result<Self, BadBackup> {
        let mut metadata = Self::restored(backup)?;
        metadata.epoch = advanced(metadata.epoch, time_ms);
        let Replica { node, incarnation } = own;
        // The node states its addresses when it starts and joins again.
        let join = Op::Join {
            node,
            incarnation,
            disk,
            store,
            address: NO_LINKS.into(),
            clients: "".into(),
            weight: 1,
            zone: "".into(),
            feature_level: FEATURE_LEVEL,
        };
        let create = partitions.map(|partition| Op::Create { partition, leader: node, in_sync: vec![own] });
        let outcome =
            metadata.apply(&Batch { if_epoch: None, ops: std::iter::once(join).chain(create).collect() });
        if outcome.refused.is_empty() { Ok(metadata) } else { Err(BadBackup::Damaged) }
    }

    /// Lets a partition of [`ClusterMetadata::restored_with_messages`] go on in its former generation. That
    /// is only safe if the former cluster has stopped, and has stored nothing that the backup lacks.
    pub fn continue_generation(&mut self, partition: PartitionId, generation: Generation) {
        self.has_lost_progress = false;
        if let Some(record) = self.records.get_mut(&partition) {
            record.generation = generation;
            record.first_generation = generation;
            record.is_renewed = false;
        }
    }

    /// Records what a partition of [`ClusterMetadata::restored_with_messages`] has in common with the former
    /// cluster, once it is loaded.
    pub fn set_restored_ancestors(&mut self, partition: PartitionId, ancestors: Ancestors) {
        self.records.entry(partition).and_modify(|record| record.ancestors = ancestors);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::assignment::tests::join;
    use multibeam_model::class::ClassId;
    use multibeam_wire::link::Epoch;

    const CLUSTER: ClusterId = ClusterId::new(5 << 64).recovered(0);

    fn replica(metadata: &ClusterMetadata, node: u64) -> Replica {
        Replica { node: NodeId(node), incarnation: metadata.members[&NodeId(node)].incarnation }
    }

    /// Three nodes, of which the first survives. It has a replica of the first of two partitions.
    fn before_and_after(discards_messages: bool) -> (ClusterMetadata, ClusterMetadata) {
        let mut before = ClusterMetadata::default();
        before.apply(&Batch { if_epoch: None, ops: (1..=3).map(join).collect() });
        let create = |(index, nodes): (u16, [u64; 2])| Op::Create {
            partition: PartitionId { class: ClassId(0), index },
            leader: NodeId(2),
            in_sync: nodes.map(|node| replica(&before, node)).into(),
        };
        let ops = [(0, [1, 2]), (1, [2, 3])].map(create).into();
        assert_eq!(before.apply(&Batch { if_epoch: None, ops }).refused, []);
        let mut after = before.clone();
        let survivors = [before.members[&NodeId(1)].disk].into();
        after.recover(&Recovery { cluster: CLUSTER, survivors, discards_messages, time_ms: 9_000 });
        (before, after)
    }

    fn dead(metadata: &ClusterMetadata) -> Vec<bool> {
        let records = metadata.records.iter();
        records
            .map(|(id, record)| record.in_sync.iter().all(|replica| metadata.is_dead(*id, replica)))
            .collect()
    }

    #[test]
    fn recovery_keeps_the_replicas_of_survivors_unless_messages_are_discarded() {
        let (before, after) = before_and_after(false);
        assert_eq!((after.epoch, after.members.len(), dead(&after)), (9_000, 1, vec![false, true]));
        assert_eq!(after.records.values().next().unwrap().in_sync, [replica(&before, 1)]);
        assert!(after.records.values().all(|record| record.leader.is_none()));
        assert_eq!(ClusterMetadata::decode(&after.encode()), Ok(after));
        assert_eq!(dead(&before_and_after(true).1), [true, true]);
    }

    #[test]
    fn backup_keeps_sets_and_seals_and_drops_a_pending_plan() {
        let classes = |partitions| vec![Class { partitions, ..multibeam_model::class::catch_all() }];
        let seals = [(PartitionId::default(), multibeam_wire::Position::new(1, 7))];
        let first = ClassSet::complete(classes(1)).unwrap();
        let switched = first.replaced_by(classes(2), &[]).unwrap().switched(seals.into());
        let pending = switched.replaced_by(classes(4), &[]).unwrap();
        let json = serde_json::to_string(&Backup::of_classes(1, 1, &pending)).unwrap();
        let restored = ClusterMetadata::restored(&serde_json::from_str(&json).unwrap()).unwrap();
        assert_eq!(restored.classes.as_deref(), Some(&pending.without_plan().with_ids_skipped()));
    }

    #[test]
    fn lost_nodes_and_those_that_followed_them_have_not_survived() {
        let (before, after) = before_and_after(false);
        let peer = |node, epoch| {
            let node = NodeId(node);
            let cluster = ClusterId::new(5 << 64);
            let disk = before.members[&node].disk;
            let incarnation = before.members[&node].incarnation;
            Identity { feature_level: 1, cluster, node, disk, incarnation, epoch: Epoch(epoch) }
        };
        assert_eq!(after.has_survived(CLUSTER, &peer(1, before.epoch)), Some(true));
        assert_eq!(after.has_survived(CLUSTER, &peer(1, before.epoch + 1)), Some(false));
        assert_eq!(after.has_survived(CLUSTER, &peer(2, before.epoch)), Some(false));
        assert_eq!(before.has_survived(CLUSTER, &peer(2, before.epoch)), None);
    }
}
