//! Tests of batches, by hand and against a model of processes and disks.

use super::*;
use multibeam_model::class::{Class, ClassId, Pattern, Storage, built_in};
use proptest::prelude::*;
use std::collections::BTreeSet;

const P: PartitionId = PartitionId { class: ClassId(0), index: 0 };

fn node(id: u64) -> NodeId {
    NodeId(id)
}

fn join(id: u64, incarnation: u64, disk: u64) -> Op {
    Op::Join {
        node: node(id),
        incarnation: Incarnation(incarnation),
        disk: DiskId(disk),
        address: "10.0.0.1:7500".into(),
        clients: "10.0.0.1:7400".into(),
        weight: 1,
        store: Default::default(),
        zone: "".into(),
        feature_level: 1,
    }
}

fn remove(id: u64, incarnation: u64) -> Op {
    Op::Remove { node: node(id), incarnation: Incarnation(incarnation), reason: Departure::Failed }
}

fn replica(id: u64, incarnation: u64) -> Replica {
    Replica { node: node(id), incarnation: Incarnation(incarnation) }
}

fn create(in_sync: &[Replica]) -> Op {
    Op::Create { partition: P, leader: in_sync[0].node, in_sync: in_sync.to_vec() }
}

fn elect(if_epoch: u64, leader: u64) -> Op {
    Op::Elect { partition: P, if_epoch, leader: node(leader) }
}

/// A change by node `proposer`.
fn change(if_epoch: u64, proposer: u64, leader: u64, in_sync: &[Replica]) -> Op {
    let proposer = node(proposer);
    let leader = node(leader);
    Op::Change {
        partition: P,
        if_epoch,
        proposer,
        leader,
        in_sync: in_sync.to_vec(),
        split: Default::default(),
    }
}

/// Applies one operation and returns the refusal, if any.
fn apply(metadata: &mut ClusterMetadata, op: Op) -> Option<Refusal> {
    let outcome = metadata.apply(&Batch { if_epoch: None, ops: vec![op] });
    outcome.refused.first().map(|(_, refusal)| *refusal)
}

/// Three members, all in sync; node 1 is leader.
fn three() -> ClusterMetadata {
    let mut metadata = ClusterMetadata::default();
    let all = [replica(1, 1), replica(2, 1), replica(3, 1)];
    let ops = vec![join(1, 1, 11), join(2, 1, 12), join(3, 1, 13), create(&all)];
    let outcome = metadata.apply(&Batch { if_epoch: Some(0), ops });
    assert_eq!(outcome, Outcome { epoch: 1, changed: true, refused: vec![] });
    metadata
}

#[test]
fn batch_makes_one_epoch_if_it_changes_anything() {
    let mut metadata = three();
    let again = Batch { if_epoch: None, ops: vec![join(1, 1, 11), join(2, 1, 12)] };
    assert_eq!(metadata.apply(&again), Outcome { epoch: 1, changed: false, refused: vec![] });
    let late = Batch { if_epoch: Some(0), ops: vec![remove(3, 1)] };
    assert_eq!(metadata.apply(&late).refused, [(0, Refusal::OtherEpoch(1))]);
}

/// Only a new incarnation, or a removal in between, begins another membership.
#[test]
fn epoch_advances_to_the_time_of_a_batch_and_never_goes_back() {
    let mut metadata = ClusterMetadata::default();
    let mut epoch_after = |node, to| {
        let ops = vec![crate::assignment::tests::join(node), Op::AdvanceEpoch { to }];
        metadata.apply(&Batch { if_epoch: None, ops }).epoch
    };
    assert_eq!([epoch_after(1, 5_000), epoch_after(2, 9_000), epoch_after(3, 7_000)], [5_000, 9_000, 9_001]);
    assert_eq!(epoch_after(3, 20_000), 9_001, "the time alone makes no epoch");
    epoch_after(4, u64::MAX);
    epoch_after(5, u64::MAX);
    assert_eq!(ClusterMetadata::decode(&metadata.encode()), Ok(metadata));
}

#[test]
fn late_proposal_does_not_add_a_replica_on_a_stopping_member() {
    let mut metadata = three();
    let epoch = |metadata: &ClusterMetadata| metadata.records()[&P].partition_epoch;
    let [first, second, third] = [1, 2, 3].map(|id| replica(id, 1));
    let drop_two = change(epoch(&metadata), 1, 1, &[first]);
    assert_eq!(apply(&mut metadata, drop_two), None);
    let before = epoch(&metadata);
    let stop = Op::Drain { node: node(3), incarnation: Incarnation(1), for_good: false };
    assert_eq!(apply(&mut metadata, stop), None);
    assert_eq!(apply(&mut metadata, change(before, 1, 1, &[first, second, third])), None);
    assert_eq!(metadata.records()[&P].in_sync, [first, second]);
    assert!(epoch(&metadata) > before, "the proposal is not settled");
}

#[test]
fn last_member_cannot_be_drained_but_may_stop() {
    let mut metadata = three();
    let drain = |id, for_good| Op::Drain { node: node(id), incarnation: Incarnation(1), for_good };
    assert_eq!(apply(&mut metadata, drain(1, true)), None);
    assert_eq!(apply(&mut metadata, drain(2, true)), None);
    assert_eq!(apply(&mut metadata, drain(3, true)), Some(Refusal::LastMember(node(3))));
    assert_eq!(apply(&mut metadata, drain(3, false)), None);
}

#[test]
fn member_records_the_epoch_in_which_it_joined() {
    let mut metadata = three();
    assert_eq!(apply(&mut metadata, remove(2, 1)), None);
    assert_eq!(apply(&mut metadata, join(1, 1, 11)), None);
    assert_eq!(
        apply(&mut metadata, Op::Drain { node: node(3), incarnation: Incarnation(1), for_good: false }),
        None
    );
    let joined = |metadata: &ClusterMetadata| {
        metadata.members.values().map(|member| member.joined).collect::<Vec<_>>()
    };
    assert_eq!((metadata.epoch, joined(&metadata)), (3, vec![1, 1]));
    assert_eq!(apply(&mut metadata, join(2, 1, 12)), None);
    assert_eq!(apply(&mut metadata, join(1, 2, 11)), None);
    assert_eq!(joined(&metadata), [5, 4, 1]);
    let decided = |id, joined| metadata.has_decided(node(id), joined);
    assert_eq!([decided(2, 1), decided(2, 4), decided(2, 6)], [true, false, false]);
    assert_eq!([decided(4, 5), decided(4, 6)], [true, false], "metadata from before decides nothing");
}

#[test]
fn earlier_incarnation_does_not_join() {
    let mut metadata = three();
    assert_eq!(apply(&mut metadata, join(1, 5, 11)), None);
    assert_eq!(
        apply(&mut metadata, join(1, 4, 11)),
        Some(Refusal::StaleIncarnation(node(1), Incarnation(5)))
    );
    assert_eq!(
        apply(&mut metadata, join(1, 5, 99)),
        Some(Refusal::StaleIncarnation(node(1), Incarnation(5)))
    );
    assert_eq!(apply(&mut metadata, join(4, 1, 12)), Some(Refusal::DiskTaken(node(2))));
    // The same holds for a former member, but the incarnation that was removed may return.
    assert_eq!(apply(&mut metadata, remove(1, 5)), None);
    assert_eq!(
        apply(&mut metadata, join(1, 4, 11)),
        Some(Refusal::StaleIncarnation(node(1), Incarnation(5)))
    );
    assert_eq!(apply(&mut metadata, join(1, 5, 11)), None);
}

#[test]
fn restarted_leader_loses_leadership_and_replicas() {
    let mut metadata = three();
    assert_eq!(apply(&mut metadata, join(1, 2, 11)), None);
    let record = &metadata.records()[&P];
    assert_eq!((record.leader, record.partition_epoch, record.leader_epoch), (None, 3, 2));
    assert_eq!(record.in_sync, [replica(2, 1), replica(3, 1)]);
    assert_eq!(apply(&mut metadata, elect(2, 2)), Some(Refusal::StaleEpoch(3)));
    assert_eq!(apply(&mut metadata, elect(3, 1)), Some(Refusal::NotInSync(node(1))));
    assert_eq!(apply(&mut metadata, elect(3, 2)), None);
    assert_eq!(apply(&mut metadata, elect(4, 3)), Some(Refusal::HasLeader(node(2))));
    let back = [replica(1, 2), replica(2, 1)];
    assert_eq!(apply(&mut metadata, change(4, 2, 1, &back)), Some(Refusal::NotInSync(node(1))));
    assert_eq!(apply(&mut metadata, change(4, 3, 2, &back)), Some(Refusal::NotLeader(node(3))));
    assert_eq!(apply(&mut metadata, change(4, 2, 2, &back)), None);
    assert_eq!(metadata.records()[&P].leader_epoch, 4);
    assert_eq!(apply(&mut metadata, change(5, 2, 1, &back)), None);
    assert_eq!(metadata.records()[&P].leader_epoch, 6);
}

#[test]
fn invalid_members_and_replicas_are_refused() {
    let mut metadata = ClusterMetadata::default();
    let invalid = |address: &str, weight| Op::Join {
        node: node(1),
        incarnation: Incarnation(1),
        disk: DiskId(1),
        address: address.into(),
        clients: "".into(),
        weight,
        store: Default::default(),
        zone: "".into(),
        feature_level: 1,
    };
    for op in [invalid("", 1), invalid(&"x".repeat(256), 1), invalid("a:1", 0), invalid("a:1", 9)] {
        assert_eq!(apply(&mut metadata, op), Some(Refusal::BadMember));
    }
    for id in 0..100 {
        assert_eq!(apply(&mut metadata, join(id, 1, id)), None);
    }
    assert_eq!(apply(&mut metadata, join(100, 1, 100)), Some(Refusal::TooManyMembers));
    assert_eq!(apply(&mut metadata, remove(100, 1)), Some(Refusal::NoSuchMember(node(100))));
    assert_eq!(
        apply(&mut metadata, create(&[replica(1, 1), replica(1, 1)])),
        Some(Refusal::NotCurrent(node(1)))
    );
    assert_eq!(apply(&mut metadata, change(1, 1, 1, &[replica(1, 1)])), Some(Refusal::NoSuchPartition));
}

#[test]
fn disk_is_lost_when_node_joins_with_another_or_operator_declares_it() {
    let mut metadata = three();
    assert_eq!(apply(&mut metadata, remove(1, 1)), None);
    assert_eq!(apply(&mut metadata, join(1, 2, 21)), None);
    assert!(metadata.is_lost(DiskId(11)));
    assert!(!metadata.is_lost(DiskId(21)));
    assert_eq!(
        apply(&mut metadata, Op::DeclareLost { node: node(2), incarnation: Incarnation(1) }),
        Some(Refusal::NotFormerMember(node(2)))
    );
    assert_eq!(apply(&mut metadata, remove(2, 1)), None);
    let of_another_process = Op::DeclareLost { node: node(2), incarnation: Incarnation(0) };
    assert_eq!(apply(&mut metadata, of_another_process), Some(Refusal::NotFormerMember(node(2))));
    assert_eq!(apply(&mut metadata, Op::DeclareLost { node: node(2), incarnation: Incarnation(1) }), None);
    assert!(metadata.is_lost(DiskId(12)));
    // The disk has returned.
    assert_eq!(apply(&mut metadata, join(2, 2, 12)), None);
    assert!(!metadata.is_lost(DiskId(12)));
    for id in 0..2 * LOST_MAX as u64 {
        assert_eq!(apply(&mut metadata, remove(3, 1 + id)), None);
        assert_eq!(apply(&mut metadata, join(3, 2 + id, 100 + id)), None);
    }
    assert_eq!(metadata.lost.len(), LOST_MAX);
    assert!(metadata.is_lost(DiskId(98 + 2 * LOST_MAX as u64)));
}

/// Two processes have one node id. The first may still run and hold a lease, since it is not fenced.
#[test]
fn member_must_be_removed_before_it_joins_with_another_disk() {
    let mut metadata = three();
    let before = metadata.clone();
    assert_eq!(apply(&mut metadata, join(1, 2, 21)), Some(Refusal::OtherDisk(node(1))));
    assert_eq!(metadata, before);
    assert_eq!(metadata.records()[&P].leader, Some(node(1)));
    assert_eq!(apply(&mut metadata, remove(1, 1)), None);
    assert_eq!(apply(&mut metadata, join(1, 2, 21)), None);
}

/// A node was renamed, and another disk has its old name.
#[test]
fn disk_of_a_renamed_node_is_not_lost() {
    let mut metadata = three();
    assert_eq!(apply(&mut metadata, remove(1, 1)), None);
    assert_eq!(apply(&mut metadata, join(9, 1, 11)), None);
    assert_eq!(apply(&mut metadata, join(1, 2, 21)), None);
    assert!(!metadata.is_lost(DiskId(11)));
}

#[test]
fn number_of_former_members_is_limited() {
    let mut metadata = ClusterMetadata::default();
    for id in 0..2 * DEPARTED_MAX as u64 {
        metadata.apply(&Batch { if_epoch: None, ops: vec![join(id, 1, id)] });
        metadata.apply(&Batch { if_epoch: None, ops: vec![remove(id, 1)] });
    }
    assert_eq!(metadata.departed.len(), DEPARTED_MAX);
    assert!(metadata.departed.contains_key(&node(2 * DEPARTED_MAX as u64 - 1)));
}

#[test]
fn feature_level_rises_once_all_members_support_it() {
    let join_with = |id, level| {
        let mut op = join(id, 1, id);
        if let Op::Join { feature_level, .. } = &mut op {
            *feature_level = level;
        }
        op
    };
    let mut metadata = ClusterMetadata::default();
    assert_eq!(apply(&mut metadata, join_with(1, 2)), None);
    assert_eq!(apply(&mut metadata, join_with(2, 1)), None);
    let raise = Op::RaiseFeatureLevel { to: 2 };
    assert_eq!(apply(&mut metadata, raise.clone()), Some(Refusal::TooOld(node(2), 2)));
    assert_eq!(apply(&mut metadata, remove(2, 1)), None);
    assert_eq!((metadata.feature_level(), apply(&mut metadata, raise)), (1, None));
    assert_eq!(metadata.feature_level(), 2);
    // It was upgraded in vain, or not at all.
    assert_eq!(apply(&mut metadata, join_with(2, 1)), Some(Refusal::TooOld(node(2), 2)));
}

#[test]
fn record_of_two_nodes_is_outdated_once_there_are_three() {
    let mut metadata = ClusterMetadata::default();
    let both = [replica(1, 1), replica(2, 1)];
    for op in [join(1, 1, 11), join(2, 1, 12), create(&both)] {
        assert_eq!(apply(&mut metadata, op), None);
    }
    let state = |metadata: &ClusterMetadata| {
        let record = &metadata.records[&P];
        (record.min_in_sync, metadata.is_outdated(P, record))
    };
    assert_eq!(state(&metadata), (1, false));
    assert_eq!(apply(&mut metadata, join(3, 1, 13)), None);
    assert_eq!(state(&metadata), (1, true));
    let epoch = metadata.records[&P].partition_epoch;
    assert_eq!(apply(&mut metadata, change(epoch, 1, 1, &both)), None);
    assert_eq!(state(&metadata), (2, false));
}

/// A group without stored progress gets a gap if the partition of its progress is renewed.
#[test]
fn partitions_count_as_renewed_once_the_progress_of_groups_was_lost() {
    let creates_renewed = |mut metadata: ClusterMetadata| {
        let partition =
            PartitionId { class: metadata.classes().unwrap().internal_class().unwrap(), index: 0 };
        assert_eq!(apply(&mut metadata, join(1, 1, 11)), None);
        assert_eq!(
            apply(&mut metadata, Op::Create { partition, leader: node(1), in_sync: vec![replica(1, 1)] }),
            None
        );
        metadata.records[&partition].is_renewed
    };
    let mut metadata = ClusterMetadata::default();
    let mut classes = built_in();
    assert_eq!(apply(&mut metadata, Op::SetClasses { classes: classes.clone(), discard: Vec::new() }), None);
    assert!(!creates_renewed(metadata.clone()));
    let backup = metadata.backup(multibeam_wire::link::ClusterId::new(1)).unwrap();
    assert!(creates_renewed(ClusterMetadata::restored(&backup).unwrap()));
    // The progress is lost when its class moves from disk to memory.
    let mut on_disk = classes.clone();
    on_disk.iter_mut().for_each(|class| class.storage = Storage::Disk);
    classes.iter_mut().for_each(|class| class.storage = Storage::Memory);
    let discard = classes.iter().map(|class| class.pattern.clone()).collect();
    let mut metadata = ClusterMetadata::default();
    assert_eq!(apply(&mut metadata, Op::SetClasses { classes: on_disk, discard: Vec::new() }), None);
    assert_eq!(apply(&mut metadata, Op::SetClasses { classes, discard }), None);
    assert!(creates_renewed(metadata));
}

#[test]
fn partitions_of_discarded_classes_lose_their_records() {
    let everything = built_in().pop().unwrap();
    let class = |pattern, partitions| Class {
        pattern: Pattern::new(pattern).unwrap(),
        partitions,
        ..everything.clone()
    };
    let partition = |class, index| PartitionId { class: ClassId(class), index };
    let create = |partition| Op::Create { partition, leader: node(1), in_sync: vec![replica(1, 1)] };
    let set = |classes: &[Class]| Op::SetClasses { classes: classes.to_vec(), discard: Vec::new() };
    let mut metadata = ClusterMetadata::default();
    assert_eq!(apply(&mut metadata, join(1, 1, 11)), None);
    assert_eq!(apply(&mut metadata, set(&[class("a.*.{id}", 2)])), Some(Refusal::BadClasses));
    assert_eq!(apply(&mut metadata, set(&[class("a.*.{id}", 2), class(">", 1)])), None);
    assert_eq!(apply(&mut metadata, create(partition(0, 2))), Some(Refusal::NoSuchPartition));
    for id in [partition(0, 0), partition(0, 1), partition(1, 0)] {
        assert_eq!(apply(&mut metadata, create(id)), None);
    }
    let merged = vec![class("a.{id}.*", 2), class(">", 1)];
    let discard = vec![merged[0].pattern.clone()];
    assert_eq!(apply(&mut metadata, Op::SetClasses { classes: merged, discard }), None);
    assert_eq!(metadata.records.keys().copied().collect::<Vec<_>>(), [partition(1, 0)]);
    assert_eq!(apply(&mut metadata, create(partition(0, 0))), Some(Refusal::NoSuchPartition));
    assert_eq!(apply(&mut metadata, create(partition(2, 0))), None);
    assert!(metadata.records[&partition(2, 0)].generation > metadata.records[&partition(1, 0)].generation);
}

/// Reference model: which processes run, and which of them really have the history of each partition.
#[derive(Default)]
struct Model {
    holders: BTreeMap<PartitionId, BTreeSet<Replica>>,
}

impl Model {
    fn accepted(&mut self, op: &Op, before: &ClusterMetadata) {
        match op {
            // Its earlier process has ended.
            Op::Join { node, incarnation, .. } => {
                let dies = |replica: &Replica| replica.node == *node && replica.incarnation != *incarnation;
                self.holders.values_mut().for_each(|holders| holders.retain(|replica| !dies(replica)));
            }
            Op::Create { partition, in_sync, .. } | Op::Renew { partition, in_sync, .. } => {
                self.holders.insert(*partition, in_sync.iter().copied().collect());
            }
            // A replica is proposed once it has copied the history. One that was dropped misses later
            // messages.
            Op::Change { partition, in_sync, .. } => {
                let Some(holders) = self.holders.get_mut(partition) else { return };
                let old = &before.records[partition].in_sync;
                let is_added = |replica: &Replica| {
                    !old.contains(replica) && before.members[&replica.node].state == MemberState::Up
                };
                let holds = |replica: &&Replica| holders.contains(replica) || is_added(replica);
                *holders = in_sync.iter().filter(holds).copied().collect();
            }
            // Its process may still run, and never joins again.
            Op::DeclareLost { node, .. } => {
                self.holders.values_mut().for_each(|holders| holders.retain(|holder| holder.node != *node));
            }
            // A process that has announced its stop ends, whether or not it signs off.
            Op::Remove { node, .. }
                if before.members.get(node).is_some_and(|it| it.state == MemberState::Stopping) =>
            {
                self.holders.values_mut().for_each(|holders| holders.retain(|holder| holder.node != *node));
            }
            Op::Drain { .. }
            | Op::Remove { .. }
            | Op::Elect { .. }
            | Op::SetClasses { .. }
            | Op::RecordConfigured { .. }
            | Op::DropPlan { .. } => {}
            Op::SetDiskState { .. }
            | Op::RaiseFeatureLevel { .. }
            | Op::AddTicketKey(_)
            | Op::Revoke(_)
            | Op::ForgetRevocations { .. }
            | Op::AdvanceEpoch { .. } => {}
        }
    }
}

/// Offset from the right number, mostly 0, so that most operations are nearly right.
fn near() -> impl Strategy<Value = u64> {
    prop_oneof![6 => Just(0u64), 1 => Just(1u64), 1 => Just(u64::MAX)]
}

/// Random part of an operation. The rest is taken from the metadata, so that most operations are valid.
#[derive(Clone, Debug)]
struct Draw {
    what: u8,
    node: u64,
    off: u64,
    new_disk: bool,
    partition: u16,
    set: Vec<(u64, u64)>,
    leader: Option<usize>,
    from_leader: bool,
    reason: RenewReason,
}

fn draw() -> impl Strategy<Value = Draw> {
    let set = proptest::collection::vec((0u64..4, near()), 0..4);
    let leader = proptest::option::weighted(0.8, 0usize..3);
    (
        0u8..16,
        0u64..4,
        near(),
        any::<bool>(),
        0u16..2,
        set,
        leader,
        proptest::bool::weighted(0.9),
        prop_oneof![
            2 => Just(RenewReason::Dead),
            1 => Just(RenewReason::Away)
        ],
    )
        .prop_map(|(what, node, off, new_disk, partition, set, leader, from_leader, reason)| Draw {
            what,
            node,
            off,
            new_disk,
            partition,
            set,
            leader,
            from_leader,
            reason,
        })
}

impl Draw {
    fn op(&self, metadata: &ClusterMetadata, disks: &mut u64) -> Op {
        let id = node(self.node);
        let last = metadata.members.get(&id).map(|member| (member.incarnation.0, member.disk.0));
        let last = last.or_else(|| metadata.departed.get(&id).map(|gone| (gone.incarnation.0, gone.disk.0)));
        let partition = PartitionId { class: ClassId(0), index: self.partition };
        let record = metadata.records.get(&partition);
        let epoch = record.map_or(0, |record| record.partition_epoch);
        let if_epoch = epoch.wrapping_add(self.off);
        let in_sync: Vec<Replica> = self
            .set
            .iter()
            .map(|(id, off)| {
                let member = metadata.members.get(&node(*id));
                let incarnation = member.map_or(1, |member| member.incarnation.0);
                replica(*id, incarnation.wrapping_add(*off))
            })
            .collect();
        let leader = self.leader.and_then(|at| in_sync.get(at)).map(|replica| replica.node);
        let some_leader = leader.unwrap_or(id);
        match self.what {
            0..=2 => {
                let (incarnation, disk) = last.unwrap_or((0, 0));
                // Rarely for a member: it would be refused.
                let new_disk = self.new_disk && (self.off != 0 || !metadata.members.contains_key(&id));
                let disk = if new_disk || disk == 0 {
                    *disks += 1;
                    *disks
                } else {
                    disk
                };
                join(self.node, incarnation.wrapping_add(1).wrapping_add(self.off), disk)
            }
            3 => match last {
                Some((incarnation, disk)) => join(self.node, incarnation.wrapping_add(self.off), disk),
                None => remove(self.node, 1),
            },
            4 => remove(self.node, last.map_or(1, |(incarnation, _)| incarnation.wrapping_add(self.off))),
            5 => Op::Drain {
                node: id,
                incarnation: Incarnation(last.map_or(1, |(incarnation, _)| incarnation)),
                for_good: false,
            },
            6 => Op::Create { partition, leader: some_leader, in_sync },
            7 => Op::DeclareLost {
                node: id,
                incarnation: Incarnation(last.map_or(1, |(incarnation, _)| incarnation)),
            },
            8 | 9 => {
                let replica = record.and_then(|record| record.in_sync.get(usize::from(self.new_disk)));
                Op::Elect { partition, if_epoch, leader: replica.map_or(id, |replica| replica.node) }
            }
            10..=13 => {
                let present = record.and_then(|record| record.leader).filter(|_| self.from_leader);
                let proposer = present.unwrap_or(id);
                let leader = leader.or(present).unwrap_or(id);
                Op::Change { partition, if_epoch, proposer, leader, in_sync, split: Default::default() }
            }
            _ => Op::Renew {
                partition,
                if_epoch,
                leader: some_leader,
                in_sync,
                kept: None,
                reason: self.reason,
            },
        }
    }
}

fn check(metadata: &ClusterMetadata, before: &ClusterMetadata, model: &Model) {
    for (partition, record) in &metadata.records {
        assert!(!record.in_sync.is_empty(), "{partition:?} has no in-sync replica");
        let nodes: BTreeSet<NodeId> = record.in_sync.iter().map(|replica| replica.node).collect();
        assert_eq!(nodes.len(), record.in_sync.len(), "{partition:?} has two replicas on a node");
        assert!(record.leader_epoch <= record.partition_epoch);
        if let Some(leader) = record.leader {
            let leads = |replica: &Replica| replica.node == leader && metadata.is_current(replica);
            assert!(record.in_sync.iter().any(leads), "{leader:?} leads {partition:?}");
        }
        let holders = &model.holders[partition];
        for replica in record.in_sync.iter().filter(|replica| metadata.is_current(replica)) {
            assert!(holders.contains(replica), "{replica:?} is in sync without the history");
        }
        assert!(
            holders.iter().all(|holder| record.in_sync.contains(holder)),
            "the record of {partition:?} misses some of {holders:?}"
        );
        let Some(old) = before.records.get(partition) else { continue };
        assert!(record.partition_epoch >= old.partition_epoch);
        let lowered = PartitionRecord { min_in_sync: old.min_in_sync.min(record.min_in_sync), ..old.clone() };
        let has_same_epoch = record.partition_epoch == old.partition_epoch;
        assert_eq!(*record == lowered, has_same_epoch, "{old:?} became {record:?}");
        if record.leader != old.leader && record.leader.is_some() {
            assert!(record.leader_epoch > old.leader_epoch, "two leaders of one epoch");
        }
    }
    for (id, member) in &metadata.members {
        let same = before.members.get(id).is_none_or(|old| old.disk == member.disk);
        assert!(same, "{id:?} has another disk, and was not removed before");
    }
    let newest = |metadata: &ClusterMetadata| -> BTreeMap<NodeId, Incarnation> {
        let gone = metadata.departed.iter().map(|(id, gone)| (*id, gone.incarnation));
        gone.chain(metadata.members.iter().map(|(id, member)| (*id, member.incarnation))).collect()
    };
    let now = newest(metadata);
    for (id, incarnation) in newest(before) {
        assert!(
            now.get(&id) >= Some(&incarnation),
            "{id:?} went back from {incarnation:?} to {:?}",
            now.get(&id)
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 2000,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn leader_always_has_the_history(
        batches in proptest::collection::vec(proptest::collection::vec(draw(), 1..4), 1..40)
    ) {
        let mut metadata = ClusterMetadata::default();
        let mut model = Model::default();
        let mut disks = 0;
        let mut log = Vec::new();
        for draws in batches {
            let before = metadata.clone();
            let ops: Vec<Op> = draws.iter().map(|draw| draw.op(&before, &mut disks)).collect();
            let batch = Batch { if_epoch: None, ops };
            let mut alone = before.clone();
            let outcome = metadata.apply(&batch);
            // One by one, the operations do the same, and refused ones change nothing.
            for (at, op) in batch.ops.iter().enumerate() {
                let was = alone.clone();
                let single = alone.apply(&Batch { if_epoch: None, ops: vec![op.clone()] });
                let refused = outcome.refused.iter().any(|(index, _)| *index == at);
                prop_assert_eq!(refused, !single.refused.is_empty());
                if refused {
                    prop_assert_eq!(&was, &alone);
                } else {
                    if let Op::Renew { partition, reason, .. } = op {
                        let is_in_the_way = |holder: &&Replica| match reason {
                            RenewReason::Dead | RenewReason::Recovered => true,
                            RenewReason::Away => was.is_current(holder),
                        };
                        let holder = model.holders[partition].iter().find(is_in_the_way);
                        prop_assert_eq!(holder, None, "{:?} begins a new generation", partition);
                        prop_assert_eq!(was.records[partition].leader, None);
                    }
                    if let Op::Elect { partition, if_epoch, .. }
                    | Op::Change { partition, if_epoch, .. }
                    | Op::Renew { partition, if_epoch, .. } = op
                    {
                        prop_assert_eq!(*if_epoch, was.records[partition].partition_epoch);
                        prop_assert!(alone.records[partition].partition_epoch > *if_epoch);
                    }
                    if let Op::Change { partition, proposer, .. } = op {
                        prop_assert_eq!(Some(*proposer), was.records[partition].leader);
                    }
                    model.accepted(op, &was);
                }
                check(&alone, &was, &model);
            }
            prop_assert_eq!(outcome.epoch, before.epoch + u64::from(outcome.changed));
            let mut same = metadata.clone();
            same.epoch = before.epoch;
            for departed in same.departed.values_mut() {
                departed.at = 0;
            }
            let mut old = before.clone();
            for departed in old.departed.values_mut() {
                departed.at = 0;
            }
            if !outcome.changed {
                prop_assert_eq!(same, old);
            }
            log.push(batch);
        }
        let mut again = ClusterMetadata::default();
        for batch in &log {
            again.apply(batch);
        }
        prop_assert_eq!(again, metadata);
    }
}

/// Nodes 1 and 2 have a partition on disk. Node 1 joins again with this store, and the in-sync set after that
/// is returned.
fn in_sync_after_restart(new_store: u64) -> Vec<Replica> {
    let classes = multibeam_model::class::built_in()
        .into_iter()
        .map(|class| multibeam_model::class::Class {
            storage: multibeam_model::class::Storage::Disk,
            ..class
        })
        .collect();
    let mut metadata = ClusterMetadata::default();
    let ops = vec![
        join(1, 1, 11),
        join(2, 1, 12),
        Op::SetClasses { classes, discard: Vec::new() },
        create(&[replica(1, 1), replica(2, 1)]),
    ];
    metadata.apply(&Batch { if_epoch: None, ops });
    apply(
        &mut metadata,
        Op::Remove { node: node(1), incarnation: Incarnation(1), reason: Departure::Stopped },
    );
    assert!(!metadata.is_dead(P, &replica(1, 1)));
    let mut again = join(1, 2, 11);
    let Op::Join { store, .. } = &mut again else { unreachable!() };
    store.0 = new_store;
    assert_eq!(apply(&mut metadata, again), None);
    metadata.records()[&P].in_sync.clone()
}

#[test]
fn replica_on_disk_passes_to_the_next_process_with_the_same_store() {
    assert_eq!(in_sync_after_restart(0), [replica(1, 2), replica(2, 1)]);
    assert_eq!(in_sync_after_restart(5), [replica(2, 1)]);
}

#[test]
fn log_may_be_relabelled_only_while_its_replica_is_the_only_one_in_sync() {
    let mut metadata = ClusterMetadata::default();
    let remove = Op::Remove { node: node(1), incarnation: Incarnation(1), reason: Departure::Failed };
    let ops = vec![join(1, 1, 11), join(2, 1, 12), join(3, 1, 13), create(&[replica(1, 1)]), remove];
    metadata.apply(&Batch { if_epoch: None, ops });
    let if_epoch = metadata.records()[&P].partition_epoch;
    let leader = node(2);
    let in_sync = vec![replica(2, 1)];
    let committed = multibeam_wire::Position::new(metadata.records()[&P].generation.0, 5);
    let kept = Some(KeptLog { committed, tail_epoch: Some(4) });
    let renew = Op::Renew { partition: P, if_epoch, leader, in_sync, kept, reason: RenewReason::Away };
    assert_eq!(apply(&mut metadata, renew), None);
    let info = metadata.partition_info(replica(2, 1), P, &metadata.records()[&P], Vec::new());
    assert_eq!((info.keeps_log, info.kept_tail_epoch), (true, Some(4)));
    let in_sync = vec![replica(2, 1), replica(3, 1)];
    let change = Op::Change {
        partition: P,
        if_epoch: if_epoch + 1,
        proposer: leader,
        leader,
        in_sync,
        split: Default::default(),
    };
    assert_eq!(apply(&mut metadata, change), None);
    assert!(!metadata.records()[&P].keeps_log);
}

/// A client may still have a cursor in a child that the lost state had.
#[test]
fn split_after_a_restore_uses_other_ids_than_the_one_that_was_undone() {
    let classes = |partitions| {
        vec![Class { partitions, storage: Storage::Disk, ..multibeam_model::class::catch_all() }]
    };
    let next_plan = |metadata: &ClusterMetadata| {
        metadata.classes().unwrap().replaced_by(classes(2), &[]).unwrap().plan().unwrap().id()
    };
    let first = multibeam_model::class::ClassSet::complete(classes(1)).unwrap();
    let mut metadata = ClusterMetadata { classes: Some(first.into()), ..ClusterMetadata::default() };
    let remove = Op::Remove { node: node(1), incarnation: Incarnation(1), reason: Departure::Failed };
    let ops = vec![join(1, 1, 11), join(2, 1, 12), create(&[replica(1, 1)]), remove];
    metadata.apply(&Batch { if_epoch: None, ops });
    let undone = next_plan(&metadata);
    let renew = Op::Renew {
        partition: P,
        if_epoch: metadata.records()[&P].partition_epoch,
        leader: node(2),
        in_sync: vec![replica(2, 1)],
        kept: None,
        reason: RenewReason::Away,
    };
    assert_eq!(apply(&mut metadata, renew), None);
    assert_ne!(next_plan(&metadata), undone);
}

#[test]
fn split_after_a_recovery_or_a_backup_uses_other_ids_than_the_one_that_was_undone() {
    let classes = |partitions| vec![Class { partitions, ..multibeam_model::class::catch_all() }];
    let next_plan = |metadata: &ClusterMetadata| {
        metadata.classes().unwrap().replaced_by(classes(2), &[]).unwrap().plan().unwrap().id()
    };
    let first = multibeam_model::class::ClassSet::complete(classes(1)).unwrap();
    let mut metadata = ClusterMetadata { classes: Some(first.into()), ..ClusterMetadata::default() };
    let undone = next_plan(&metadata);
    let cluster = multibeam_wire::link::ClusterId(1);
    let restored = ClusterMetadata::restored(&metadata.backup(cluster).unwrap()).unwrap();
    assert_ne!(next_plan(&restored), undone);
    metadata.recover(&Recovery { cluster, survivors: [].into(), discards_messages: false, time_ms: 1 });
    assert_ne!(next_plan(&metadata), undone);
}
