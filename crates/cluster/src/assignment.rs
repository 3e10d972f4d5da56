//! Assignment: the replicas that each partition should have now, by [`Placement`] and the state of the
//! members.
//!
//! ```text
//!  order of a partition:   A      B          C       D       E
//!                        leader  (away)             (no replica)
//!  placed, 3 replicas:     A                 C
//! ```
//!
//! A node that is away keeps its replicas for `replace_after`, so that a restart moves no messages; the same
//! applies to one that stops, and replicas on disk wait longer. Others replace it at once if it will not
//! return, or if fewer than `min_in_sync` replicas would be left.
//!
//! The order goes through all zones before it names a second node of any, so replicas are spread as evenly as
//! the zones allow.
//!
//! For a partition on disk, nodes whose disks cannot take it come last, whatever their zones are. So they get
//! a replica only if no other node can.
//!
//! The order begins with the leader. That is the first node by placement which does not lead more than its
//! share of all partitions already: by hashing alone, one of a few nodes often leads 1.3 times the mean.

mod zones;

use crate::metadata::{ClusterMetadata, Member, MemberState};
use crate::placement::{MEMBERS_MAX, Placement};
use multibeam_model::class::{ClassSet, PartitionId};
use multibeam_model::store::DiskState;
use multibeam_model::{Replica, Time};
use multibeam_wire::link::NodeId;
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use zones::Zones;

/// A node leads at most 6/5 of its share of the partitions, as far as placement decides.
const LEADS_MAX: (usize, usize) = (6, 5);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Candidate {
    weight: u8,
    zone: SmolStr,
    /// Since when the node is no member.
    away_since: Option<Time>,
}

/// The inputs from which the placement was computed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Basis {
    nodes: Vec<(NodeId, u8)>,
    zones: Zones,
    classes: Option<Arc<ClassSet>>,
}

/// Replicas on disk wait this many times as long for a node that is away. They survive a reboot, and copying
/// them takes long.
const DISK_PATIENCE: u32 = 15;

/// See the module's documentation. Each node has its own, so they may differ while a node is away.
#[derive(Clone, Debug, Default)]
pub struct Assignment {
    in_memory: Layout,
    on_disk: Layout,
}

impl Assignment {
    /// Grows whenever the result of [`Assignment::placed`] may have changed without a change of the metadata.
    #[must_use]
    pub const fn version(&self) -> u64 {
        self.in_memory.version + self.on_disk.version
    }

    /// Whether [`Assignment::update`] would change nothing, however much time has passed.
    #[must_use]
    pub fn is_settled(&self, metadata: &ClusterMetadata) -> bool {
        let is_settled = |layout: &Layout| layout.settled == Some(metadata.epoch());
        is_settled(&self.in_memory) && (is_settled(&self.on_disk) || !has_disk(metadata))
    }

    /// The metadata may have changed, or time has passed. `replace_after`: how long a node may be away before
    /// others get its replicas in memory.
    pub fn update(&mut self, metadata: &ClusterMetadata, replace_after: Duration, now: Time) {
        self.in_memory.update(metadata, replace_after, now);
        if has_disk(metadata) {
            self.on_disk.update(metadata, replace_after * DISK_PATIENCE, now);
        }
    }

    /// The replicas that a partition should have. The first one should lead. All are members.
    #[must_use]
    pub fn placed(&self, metadata: &ClusterMetadata, partition: PartitionId) -> Vec<Replica> {
        self.layout(metadata, partition).placed(metadata, partition)
    }

    /// The replica among these that should lead: not one on a draining node, if there is another.
    #[must_use]
    pub fn leader(
        &self,
        metadata: &ClusterMetadata,
        partition: PartitionId,
        in_sync: &[NodeId],
    ) -> Option<NodeId> {
        self.layout(metadata, partition).leader(metadata, partition, in_sync)
    }

    fn layout(&self, metadata: &ClusterMetadata, partition: PartitionId) -> &Layout {
        if metadata.is_on_disk(partition) { &self.on_disk } else { &self.in_memory }
    }
}

fn has_disk(metadata: &ClusterMetadata) -> bool {
    metadata.classes().is_some_and(|classes| classes.iter().any(|(id, _)| classes.is_on_disk(id)))
}

fn is_in_sync(metadata: &ClusterMetadata, partition: PartitionId, node: NodeId) -> bool {
    let record = metadata.records().get(&partition);
    record.is_some_and(|record| record.in_sync.iter().any(|replica| replica.node == node))
}

/// Whether a drain or the publishers of a partition wait for another copy.
fn awaits_copy(metadata: &ClusterMetadata, partition: PartitionId) -> bool {
    let Some(record) = metadata.records().get(&partition) else { return true };
    let holders = || record.in_sync.iter().filter_map(|replica| metadata.members().get(&replica.node));
    holders().any(|member| member.state == MemberState::Draining)
        || holders().filter(|member| member.disk_state < DiskState::Full).count() < record.min_in_sync.into()
}

/// The in-sync replicas of a partition with the leader first, if a change of the classes is pending and at
/// least `count` of them are all healthy. Nothing is rebalanced meanwhile: a new replica needs the memory and
/// the disk that are lent to the children, and each change of a parent's partition state delays the switch.
fn kept_during_plan(
    metadata: &ClusterMetadata,
    partition: PartitionId,
    count: usize,
) -> Option<Vec<Replica>> {
    metadata.classes()?.plan()?;
    let record = metadata.records().get(&partition)?;
    let is_healthy = |replica: &Replica| {
        metadata.is_current(replica)
            && metadata.members().get(&replica.node).is_some_and(|member| member.state == MemberState::Up)
            && disk_state_for(metadata, partition, replica.node) == DiskState::Usable
    };
    if record.in_sync.len() < count || !record.in_sync.iter().all(is_healthy) {
        return None;
    }
    let mut kept = record.in_sync.clone();
    kept.sort_by_key(|replica| Some(replica.node) != record.leader);
    Some(kept)
}

/// The state of a node's disk, as far as it matters to a partition.
fn disk_state_for(metadata: &ClusterMetadata, partition: PartitionId, node: NodeId) -> DiskState {
    let member = metadata.members().get(&node).filter(|_| metadata.is_on_disk(partition));
    match member.map_or(DiskState::Usable, |member| member.disk_state) {
        // A nearly full disk keeps the replicas that it has, and only avoids new ones.
        DiskState::NearlyFull if is_in_sync(metadata, partition, node) => DiskState::Usable,
        // Equal disks fill together. If the others copied the partitions of the first full one, they would
        // all be full at once.
        DiskState::NearlyFull if !awaits_copy(metadata, partition) => DiskState::Full,
        state @ (DiskState::Usable | DiskState::NearlyFull | DiskState::Full | DiskState::Hanging) => state,
    }
}

/// The placement among the members and the nodes that are expected back.
#[derive(Clone, Debug, Default)]
struct Layout {
    candidates: BTreeMap<NodeId, Candidate>,
    basis: Basis,
    /// The epoch of the metadata that was last processed, if no node was away then.
    settled: Option<u64>,
    placement: Option<Placement>,
    leaders: BTreeMap<PartitionId, NodeId>,
    version: u64,
}

impl Layout {
    /// Updates the candidates for replicas: the members that do not drain, and the nodes that have been away
    /// for less than `replace_after`. If they, their zones or the classes have changed, it computes the
    /// leaders again and raises `version`.
    fn update(&mut self, metadata: &ClusterMetadata, replace_after: Duration, now: Time) {
        let members = metadata.members();
        for (node, Member { weight, zone, .. }) in members {
            self.candidates
                .insert(*node, Candidate { weight: *weight, zone: zone.clone(), away_since: None });
        }
        // A node that is expected back stays a candidate for `replace_after`, so that its restart moves no
        // replicas.
        self.candidates.retain(|node, candidate| match members.get(node) {
            Some(member) => member.state != MemberState::Draining,
            None => {
                metadata.departed().get(node).is_some_and(|gone| gone.reason.may_return())
                    && now.since(*candidate.away_since.get_or_insert(now)) < replace_after
            }
        });
        self.settled = self
            .candidates
            .values()
            .all(|candidate| candidate.away_since.is_none())
            .then_some(metadata.epoch());
        let mut nodes: Vec<_> =
            self.candidates.iter().map(|(node, candidate)| (*node, candidate.weight)).collect();
        // The hash ring has a limit, which members and absent nodes together can exceed.
        if nodes.len() > MEMBERS_MAX {
            nodes.retain(|(node, _)| members.contains_key(node));
        }
        let is_same = nodes == self.basis.nodes && metadata.classes() == self.basis.classes.as_ref();
        let zones = Zones::new(nodes.iter().map(|(node, _)| (*node, self.candidates[node].zone.as_str())));
        if is_same && zones == self.basis.zones {
            return;
        }
        // Building the hash ring is expensive, and it depends on neither zones nor classes.
        if nodes != self.basis.nodes {
            self.placement = Placement::among(&nodes).ok().filter(|_| !nodes.is_empty());
        }
        self.basis = Basis { nodes, zones, classes: metadata.classes().cloned() };
        self.leaders = self.balanced_leaders();
        self.version += 1;
    }

    /// Chooses for each partition the first node in order of preference that does not lead [`LEADS_MAX`] of
    /// its share yet.
    fn balanced_leaders(&self) -> BTreeMap<PartitionId, NodeId> {
        let Basis { nodes, classes: Some(classes), .. } = &self.basis else {
            return BTreeMap::new();
        };
        let Some(placement) = &self.placement else { return BTreeMap::new() };
        let partitions = classes.partitions().count();
        let units: usize = nodes.iter().map(|(_, weight)| usize::from(*weight)).sum();
        let (numerator, denominator) = LEADS_MAX;
        let most = |weight: u8| (partitions * usize::from(weight) * numerator).div_ceil(units * denominator);
        let mut free: BTreeMap<NodeId, usize> =
            nodes.iter().map(|(node, weight)| (*node, most(*weight))).collect();
        let leader = |partition: PartitionId| {
            let leader = placement.preferred_nodes(partition).find(|node| free[node] > 0)?;
            *free.get_mut(&leader)? -= 1;
            Some((partition, leader))
        };
        classes.partitions().filter_map(leader).collect()
    }

    /// All nodes that may have replicas of a partition: the one that should lead, then in order of
    /// preference.
    fn order(&self, metadata: &ClusterMetadata, partition: PartitionId) -> impl Iterator<Item = NodeId> {
        let with_disk = move |state: DiskState| {
            let leader = self.leaders.get(&partition).copied();
            let preferred =
                self.placement.iter().flat_map(move |placement| placement.preferred_nodes(partition));
            let nodes = leader.into_iter().chain(preferred.filter(move |node| Some(*node) != leader));
            self.basis
                .zones
                .spread(nodes.filter(move |node| disk_state_for(metadata, partition, *node) == state))
        };
        [DiskState::Usable, DiskState::NearlyFull, DiskState::Full, DiskState::Hanging]
            .into_iter()
            .flat_map(with_disk)
    }

    /// The members that should have the replicas of a partition, with the leader first. A node that is away
    /// or stops is skipped without a replacement, unless fewer than `min_in_sync` replicas would be left.
    fn placed(&self, metadata: &ClusterMetadata, partition: PartitionId) -> Vec<Replica> {
        let classes = metadata.classes().filter(|classes| classes.contains(partition));
        let replicas = classes.map_or(1, |classes| classes.class(partition.class).replicas);
        // A partition keeps its `min_in_sync` when the cluster has fewer members again.
        let recorded = metadata.records().get(&partition).map_or(0, |record| record.min_in_sync);
        let replicas = usize::from(replicas);
        let least = usize::from(metadata.min_in_sync(partition).max(recorded));
        if let Some(kept) = kept_during_plan(metadata, partition, replicas.max(least)) {
            return kept;
        }
        let mut placed = Vec::new();
        for (at, node) in self.order(metadata, partition).enumerate() {
            // A node that is away keeps its place, but a copy on another disk is not given up for it.
            let has_copy = || metadata.is_on_disk(partition) && is_in_sync(metadata, partition, node);
            let is_wanted = at < replicas || placed.len() < least || has_copy();
            let member =
                metadata.members().get(&node).filter(|member| is_wanted && member.state == MemberState::Up);
            placed.extend(member.map(|member| Replica { node, incarnation: member.incarnation }));
            if placed.len() >= replicas.max(least) {
                break;
            }
        }
        placed
    }

    /// The first of `in_sync` in the order of the partition, preferring members that are not about to stop.
    /// If none of them is in that order, it is the first of `in_sync`. `None` only if that is empty.
    fn leader(
        &self,
        metadata: &ClusterMetadata,
        partition: PartitionId,
        in_sync: &[NodeId],
    ) -> Option<NodeId> {
        let is_up = |node: &NodeId| {
            metadata.members().get(node).is_some_and(|member| member.state == MemberState::Up)
        };
        let preferred = || self.order(metadata, partition).filter(|node| in_sync.contains(node));
        preferred().find(is_up).or_else(|| preferred().next()).or(in_sync.first().copied())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::metadata::{Batch, Departure, FEATURE_LEVEL, Op};
    use multibeam_model::class::{Class, built_in};
    use multibeam_random::Random;
    use multibeam_wire::link::{DiskId, Incarnation};

    const REPLACE_AFTER: Duration = Duration::from_secs(60);

    struct Cluster {
        metadata: ClusterMetadata,
        assignment: Assignment,
        now: Time,
    }

    impl Cluster {
        fn of(nodes: &[u64], replicas: u8) -> Self {
            let class = |class: Class| Class { replicas, min_in_sync: replicas.min(2), ..class };
            Self::with_classes(nodes, built_in().into_iter().map(class).collect())
        }

        fn with_classes(nodes: &[u64], classes: Vec<Class>) -> Self {
            let assignment = Assignment::default();
            let mut cluster = Self { metadata: ClusterMetadata::default(), assignment, now: Time(1_000_000) };
            cluster.apply(
                nodes.iter().map(|node| join(*node)).chain([Op::SetClasses { classes, discard: Vec::new() }]),
            );
            cluster
        }

        fn apply(&mut self, ops: impl IntoIterator<Item = Op>) {
            let outcome = self.metadata.apply(&Batch { if_epoch: None, ops: ops.into_iter().collect() });
            assert_eq!(outcome.refused, []);
            self.wait(Duration::ZERO);
        }

        fn wait(&mut self, time: Duration) {
            self.now = self.now + time;
            self.assignment.update(&self.metadata, REPLACE_AFTER, self.now);
        }

        fn placed(&self) -> BTreeMap<PartitionId, Vec<u64>> {
            let partitions = self.metadata.classes().unwrap().partitions();
            let placed = partitions.map(|partition| {
                let placed = self.assignment.placed(&self.metadata, partition);
                (partition, placed.iter().map(|replica| replica.node.0).collect())
            });
            placed.collect()
        }

        /// Partitions led by the node that leads most, relative to the mean.
        fn imbalance(&self) -> f64 {
            let mut leads = BTreeMap::new();
            let placed = self.placed();
            placed.values().for_each(|placed| *leads.entry(placed[0]).or_insert(0) += 1);
            let most = *leads.values().max().unwrap();
            f64::from(most) * self.metadata.members().len() as f64 / placed.len() as f64
        }
    }

    pub(crate) fn join(node: u64) -> Op {
        Op::Join {
            node: NodeId(node),
            incarnation: Incarnation(1),
            disk: DiskId(node),
            address: format!("n{node}:1").into(),
            clients: format!("n{node}:2").into(),
            weight: 1,
            store: Default::default(),
            zone: "".into(),
            feature_level: FEATURE_LEVEL,
        }
    }

    fn remove(node: u64) -> Op {
        Op::Remove { node: NodeId(node), incarnation: Incarnation(1), reason: Departure::Failed }
    }

    #[test]
    fn rebalancing_waits_for_a_change_of_the_classes() {
        let mut cluster = Cluster::of(&[1, 2, 3], 3);
        let partition = *cluster.placed().keys().next().unwrap();
        let in_sync = cluster.assignment.placed(&cluster.metadata, partition);
        cluster.apply([Op::Create { partition, leader: NodeId(3), in_sync }]);
        let mut classes = cluster.metadata.classes().unwrap().configured().to_vec();
        classes.last_mut().unwrap().partitions *= 2;
        cluster.apply([Op::SetClasses { classes, discard: Vec::new() }]);
        cluster.apply((4..=9).map(join));
        assert_eq!(cluster.placed()[&partition], [3, 1, 2]);
        cluster.apply([remove(3)]);
        assert!(!cluster.placed()[&partition].contains(&3), "a failure is still repaired");
    }

    #[test]
    fn disk_that_is_full_or_hangs_gets_replicas_only_if_no_other_one_can() {
        let mut cluster = Cluster::with_classes(&[1, 2, 3, 4], multibeam_model::class::built_in_with_disk());
        let on_disk_at_one = |cluster: &Cluster| {
            let mut placed = cluster.placed();
            assert!(placed.values().all(|nodes| nodes.len() == 3));
            assert!(placed.iter().any(|(id, nodes)| !cluster.metadata.is_on_disk(*id) && nodes.contains(&1)));
            placed.retain(|id, nodes| cluster.metadata.is_on_disk(*id) && nodes.contains(&1));
            Vec::from_iter(placed.into_keys())
        };
        let report =
            |node, state| Op::SetDiskState { node: NodeId(node), incarnation: Incarnation(1), state };
        let before = on_disk_at_one(&cluster);
        let in_sync = cluster.assignment.placed(&cluster.metadata, before[0]);
        cluster.apply([Op::Create { partition: before[0], leader: NodeId(1), in_sync }]);
        let cases = [
            (DiskState::Usable, before.len()),
            (DiskState::Hanging, 0),
            (DiskState::Full, 0),
            (DiskState::NearlyFull, 1),
        ];
        for (state, count) in cases {
            cluster.apply([report(1, state)]);
            assert_eq!(on_disk_at_one(&cluster), before[..count], "{state:?}");
        }
        cluster.apply([report(2, DiskState::Full)]);
        assert!(on_disk_at_one(&cluster).len() > before.len());
    }

    #[test]
    fn full_disk_is_not_replaced_by_a_nearly_full_one_and_its_replacement_outlasts_its_stop() {
        let mut cluster = Cluster::with_classes(&[1, 2, 3, 4], multibeam_model::class::built_in_with_disk());
        let mut placed = cluster.placed();
        placed.retain(|id, nodes| cluster.metadata.is_on_disk(*id) && !nodes.contains(&4));
        let [early, late] = [(); 2].map(|()| placed.pop_first().unwrap().0);
        let report =
            |node, state| Op::SetDiskState { node: NodeId(node), incarnation: Incarnation(1), state };
        for partition in [early, late] {
            let in_sync = cluster.assignment.placed(&cluster.metadata, partition);
            cluster.apply([Op::Create { partition, leader: NodeId(2), in_sync }, report(1, DiskState::Full)]);
        }
        cluster.apply([report(4, DiskState::NearlyFull)]);
        assert!(!cluster.placed()[&early].contains(&4));
        cluster.apply([Op::Remove {
            node: NodeId(1),
            incarnation: Incarnation(1),
            reason: Departure::Stopped,
        }]);
        assert!(cluster.placed()[&late].contains(&4));
    }

    #[test]
    fn no_node_leads_far_more_than_the_mean() {
        let mut random = Random::new(7);
        for _ in 0..30 {
            let nodes: Vec<u64> = (0..5).map(|_| random.below(u64::MAX)).collect();
            for (count, replicas) in [(3, 3), (5, 3), (5, 1)] {
                let imbalance = Cluster::of(&nodes[..count], replicas).imbalance();
                assert!(imbalance < 1.25, "{imbalance} with {count} nodes and {replicas} replicas");
            }
        }
    }

    #[test]
    fn node_that_is_away_keeps_its_replicas_for_a_minute() {
        let mut cluster = Cluster::of(&[1, 2, 3, 4, 5], 3);
        let before = cluster.placed();
        let version = cluster.assignment.version();
        cluster.apply([remove(2)]);
        let without = |placed: &Vec<u64>| placed.iter().copied().filter(|node| *node != 2).collect();
        let expected: Vec<Vec<u64>> = before.values().map(without).collect();
        assert!(cluster.placed().into_values().eq(expected.iter().cloned()));
        cluster.wait(REPLACE_AFTER - Duration::from_millis(1));
        assert!(cluster.placed().into_values().eq(expected));
        assert_eq!(cluster.assignment.version(), version);
        cluster.wait(Duration::from_millis(1));
        assert!(cluster.placed().values().all(|placed| placed.len() == 3 && !placed.contains(&2)));
        assert!(cluster.assignment.version() > version);
        assert!(cluster.imbalance() < 1.25);
    }

    #[test]
    fn replicas_on_disk_wait_for_a_node_that_is_away_for_a_quarter_of_an_hour() {
        let classes = built_in()
            .into_iter()
            .map(|class| Class { storage: multibeam_model::class::Storage::Disk, ..class })
            .collect();
        let mut cluster = Cluster::with_classes(&[1, 2, 3, 4, 5], classes);
        cluster.apply([remove(2)]);
        cluster.wait(14 * REPLACE_AFTER);
        assert!(cluster.placed().values().any(|placed| placed.len() == 2));
        cluster.wait(REPLACE_AFTER);
        assert!(cluster.placed().values().all(|placed| placed.len() == 3));
    }

    #[test]
    fn others_take_over_at_once_if_too_few_replicas_are_left() {
        for (replicas, away) in [(1, 1), (3, 2)] {
            let mut cluster = Cluster::of(&[1, 2, 3, 4, 5], replicas);
            cluster.apply((1..=away).map(remove));
            let least = usize::from(replicas.min(2));
            assert!(cluster.placed().values().all(|placed| placed.len() >= least), "{replicas} replicas");
        }
    }

    #[test]
    fn draining_member_gets_no_replicas_and_leads_only_alone() {
        let mut cluster = Cluster::of(&[1, 2, 3], 3);
        cluster.apply([Op::Drain { node: NodeId(2), incarnation: Incarnation(1), for_good: false }]);
        assert!(cluster.placed().values().all(|placed| placed.len() == 2 && !placed.contains(&2)));
        let leader = |in_sync: &[u64]| {
            let in_sync: Vec<NodeId> = in_sync.iter().copied().map(NodeId).collect();
            cluster.assignment.leader(&cluster.metadata, PartitionId::default(), &in_sync).map(|node| node.0)
        };
        assert_eq!(
            [leader(&[2, 3]), leader(&[1, 2]), leader(&[2]), leader(&[])],
            [Some(3), Some(1), Some(2), None]
        );
    }

    #[test]
    fn node_that_will_not_return_is_replaced_at_once() {
        let drained = vec![Op::Drain { node: NodeId(2), incarnation: Incarnation(1), for_good: true }];
        for ops in
            [drained, vec![remove(2), Op::DeclareLost { node: NodeId(2), incarnation: Incarnation(1) }]]
        {
            let mut cluster = Cluster::of(&[1, 2, 3, 4], 3);
            cluster.apply(ops);
            assert!(cluster.placed().values().all(|placed| placed.len() == 3 && !placed.contains(&2)));
        }
    }

    /// The zone of a node is its id modulo 3.
    #[test]
    fn replicas_stay_in_different_zones_when_nodes_are_replaced() {
        let in_zone = |node: u64| {
            let mut op = join(node);
            let Op::Join { zone, .. } = &mut op else { unreachable!() };
            *zone = (node % 3).to_string().into();
            op
        };
        let is_spread = |cluster: &Cluster| {
            let zones = |placed: &Vec<u64>| placed.iter().fold(0, |zones, node| zones | 1 << (node % 3));
            cluster.placed().values().all(|placed| placed.len() == 3 && zones(placed) == 0b111)
        };
        let mut cluster = Cluster::of(&[], 3);
        cluster.apply((1..=7).map(in_zone));
        assert!(is_spread(&cluster));
        assert!(cluster.imbalance() < 1.25);
        cluster.apply([remove(2)]);
        cluster.wait(REPLACE_AFTER);
        assert!(is_spread(&cluster));
        cluster.apply([in_zone(8), in_zone(10)]);
        assert!(is_spread(&cluster));
    }
}
