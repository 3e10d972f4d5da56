//! Checks of all nodes of a cluster at each step: complete in-sync replicas (P1), one leader (P5), one
//! metadata per epoch (P6), silent nodes removed and isolated nodes aware of it (P8), recovery after the last
//! fault (P10).
//!
//! They read the state of each node, so they see what a node would do before it does it.

use super::generations::Processes;
use super::{Monitors, class_changes, disasters, partitions, replicas};
use crate::history::{Fact, Period};
use crate::oracles::anomalies::{Anomaly, SERVED_WITHIN_MS, is_disturbed};
use crate::plan::PlanKind;
use crate::platform::{Node, SimPlatform, World};
use multibeam_cluster::metadata::{ClusterMetadata, Member, PartitionRecord};
use multibeam_model::Replica;
use multibeam_model::class::{DropReason, PartitionId};
use multibeam_node::control::Cluster;
use multibeam_wire::link::{Incarnation, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

/// A node without contact is isolated at the first heartbeat 2 s after the end of its lease (R8): after 2.5 s
/// on a clock that is 10 % slow.
pub(crate) const ISOLATED_WITHIN_MS: u64 = 2_800;

/// How long a cluster must stay healthy to count as recovered.
const STEADY_MS: u64 = 1_000;

/// Interval of looks at leader and voters of the consensus, for the log. Each takes a full status of the
/// nodes.
const CONSENSUS_EACH_MS: u64 = 200;

/// Last observed state of one node.
#[derive(Clone, Default)]
struct NodeState {
    incarnation: Incarnation,
    metadata: Option<Arc<ClusterMetadata>>,
    /// Partitions that it leads, with the leader_epoch.
    leads: Rc<BTreeMap<PartitionId, u64>>,
    leased: bool,
    leased_ever: bool,
    /// When the lease was last gained or lost.
    since_ms: u64,
}

pub struct ClusterMonitor {
    pub(super) world: Rc<World>,
    monitors: Rc<Monitors>,
    states: Vec<NodeState>,
    processes: Processes,
    /// How often all disks had been restored at the last step.
    restores: usize,
    /// The metadata before the last restore, until a node shows that of the backup.
    before_restore: Option<Arc<ClusterMetadata>>,
    /// Newest metadata seen on any node.
    newest: Option<Arc<ClusterMetadata>>,
    /// When that metadata last got a revocation.
    revoked_ms: u64,
    /// Digest of the metadata of each epoch, with the first node that had it. The flag marks the foreign
    /// node's cluster apart.
    metadata: BTreeMap<(bool, u64), (u64, usize)>,
    /// Members that a voter has fenced, by node and epoch of joining, and whether a fault explains it.
    pub(super) fenced: BTreeMap<(NodeId, u64), bool>,
    /// Leaderships that ended with a hand-over. Such a leader commits nothing more, although its metadata may
    /// still name it.
    handed_over: BTreeSet<(PartitionId, u64)>,
    steady_since_ms: Option<u64>,
    /// Leader and voters of the consensus.
    consensus: (String, Vec<String>),
    consensus_due_ms: u64,
    isolated: BTreeSet<usize>,

    /// Occurrences of the states in [`RARE`].
    pub rare: BTreeMap<&'static str, u64>,
}

/// States that a sweep must reach.
pub const RARE: &[&str] = &[
    "cluster_epochs",
    "cluster_takeover",
    "cluster_hand_over",
    "cluster_new_generation",
    "cluster_lease_lost",
    "cluster_isolated",
    "cluster_voters_changed",
    "cluster_consensus_leader_changed",
    "cluster_offline_record",
    "cluster_drained",
    "cluster_excluded",
    "lasting_fault",
    "lasting_command",
    "served_during_lasting_fault",
    "client_redirected",
    "client_redirected_in_time",
    "classes_switched",
    "classes_switched_again",
    "switch_with_full_budget",
    "switch_during_fault",
    "sessions_split",
    "class_moved_to_disk",
    "class_removed",
    "class_change_dropped",
    "client_moved",
    "client_moved_by_drain",
    "client_moved_by_balance",
    "client_moved_in_time",
    "client_answered_in_time",
];

impl ClusterMonitor {
    pub(crate) fn new(world: &Rc<World>, monitors: &Rc<Monitors>) -> Self {
        let rare = RARE.iter().map(|name| (*name, 0)).collect();
        Self {
            world: Rc::clone(world),
            states: vec![NodeState::default(); world.nodes.len()],
            monitors: Rc::clone(monitors),
            processes: Processes::default(),
            restores: 0,
            before_restore: None,
            newest: None,
            revoked_ms: 0,
            metadata: BTreeMap::new(),
            fenced: BTreeMap::new(),
            handed_over: BTreeSet::new(),
            steady_since_ms: None,
            consensus: Default::default(),
            consensus_due_ms: 0,
            isolated: BTreeSet::new(),

            rare,
        }
    }

    pub(crate) fn count(&mut self, name: &'static str) {
        *self.rare.entry(name).or_default() += 1;
    }

    /// Since when the node has held its lease without interruption.
    pub(crate) fn leased_since_ms(&self, node: usize) -> Option<u64> {
        self.states[node].leased.then_some(self.states[node].since_ms)
    }

    /// Checks all nodes.
    pub(crate) fn observe(&mut self, now_ms: u64) {
        self.processes.observe(&self.world);
        let restores =
            self.world.history.facts.find(|fact| (fact == Fact::DisksRestored).then_some(())).len();
        if std::mem::replace(&mut self.restores, restores) != restores {
            self.before_restore = self.newest.take();
            self.monitors.replicas.borrow_mut().rewind();
            // Whether epochs repeat after a restore is judged by what clients see (R13).
            self.metadata.retain(|(is_foreign_node, _), _| *is_foreign_node);
        }
        for node in 0..self.world.nodes.len() {
            let cluster = self.world.nodes[node].cluster.borrow().clone();
            match cluster {
                Some(cluster) => {
                    // It may have restarted since the last step.
                    let incarnation = cluster.own().incarnation;
                    if self.states[node].incarnation != incarnation {
                        self.states[node] = NodeState { incarnation, ..NodeState::default() };
                    }
                    self.observe_node(node, &cluster, now_ms);
                }
                None => self.states[node] = NodeState::default(),
            }
            self.note_lease(node, now_ms);
        }
        self.check_one_leader(now_ms);
        if let Some(newest) = &self.newest {
            // Without a majority, the metadata can't show that the partitions have lost their replicas.
            if !self.world.has_majority(|node| self.world.nodes[node].is_up()) {
                self.world.history.note(Fact::MajorityDown);
            }
            let living: Vec<Replica> =
                self.world.nodes.iter().filter(|node| node.is_up()).filter_map(Node::process).collect();
            if let Err(detail) = self.monitors.replicas.borrow().check_in_sync(newest, &living) {
                self.world.fail(replicas::ORACLE, detail);
            }
            let seen = self.world.nodes[..self.world.plan.cluster.nodes].iter().map(|node| node.seen.get().1);
            let voters = seen.max_by_key(|voters| voters.index).unwrap_or_default();
            // A change that is still in progress may be undone by the next controller.
            if voters.before.is_empty() {
                self.monitors.copies.borrow_mut().check_votes(
                    &self.world,
                    newest,
                    voters.present.disks().len(),
                );
            }
        }
    }

    /// A node has not got over a fault until it has a lease again. How long that takes depends on the network
    /// and the disks.
    fn note_lease(&self, node: usize, now_ms: u64) {
        if self.states[node].leased {
            return;
        }
        let facts = &self.world.history.facts;
        let now_us = now_ms * 1000;
        let next_step = Period::new(now_us, now_us + self.world.plan.network.tick_ms * 1000);
        facts.record(Fact::NodeWithoutLease { node }, next_step);
        // The loss of a quorum takes the leases of all nodes, and not only of those that have failed.
        let causes = [Fact::NodeDisturbed { node }, Fact::RecoveryRequested];
        if now_ms == 0 || causes.into_iter().any(|cause| facts.holds(cause, Period::at(now_us))) {
            facts.record(Fact::NodeDisturbed { node }, next_step);
        }
    }

    fn observe_node(&mut self, node: usize, cluster: &Cluster<SimPlatform>, now_ms: u64) {
        self.world.nodes[node].seen.set((cluster.own().disk, cluster.voters()));
        let now = self.world.nodes[node].host.clock(now_ms * 1000);
        let leased = cluster.lease_until() > now;
        let metadata = cluster.metadata();
        let name = self.world.name(node);
        if leased != self.states[node].leased {
            self.world.log(now_ms, &format!("{name} {} a lease", if leased { "has" } else { "is without" }));
            if !leased {
                self.count("cluster_lease_lost");
            }
            self.states[node].leased = leased;
            self.states[node].since_ms = now_ms;
            self.states[node].leased_ever |= leased;
        }
        self.note_fences(cluster, &metadata, now_ms);
        let before = self.states[node].metadata.clone();
        if before.as_ref().is_some_and(|before| before.epoch() == metadata.epoch()) {
            return;
        }
        self.check_metadata(node, before.as_deref(), &metadata, now_ms);
        let is_event = self.newest.as_ref().is_none_or(|newest| newest.epoch() < metadata.epoch());
        if is_event && !self.world.is_foreign_node(node) {
            self.check_revocations(node, &metadata, now_ms);
            self.observe_newest(&metadata, now_ms);
        }
        let own = cluster.own();
        let member = metadata.members().get(&own.node);
        let current = member.is_some_and(|member| member.incarnation == own.incarnation);
        let leads = |record: &PartitionRecord| current && record.leader == Some(own.node);
        let leads = metadata.records().iter().filter(|(_, record)| leads(record));
        self.states[node].leads = Rc::new(leads.map(|(id, record)| (*id, record.leader_epoch)).collect());
        self.states[node].metadata = Some(metadata);
    }

    /// P13: the next metadata, which `node` is the first to have, keeps all revocations. No run lasts as long
    /// as a token may.
    fn check_revocations(&mut self, node: usize, metadata: &ClusterMetadata, now_ms: u64) {
        let Some(before) = &self.newest else { return };
        let keeps_all = |earlier: &ClusterMetadata, later: &ClusterMetadata| {
            earlier.revoked().iter().all(|revocation| later.revoked().has(&revocation))
        };
        let facts = &self.world.history.facts;
        let last_step = Period::since(now_ms.saturating_sub(self.world.plan.network.tick_ms) * 1000);
        // A recovery can keep only the revocations that have reached the survivor.
        let was_missed_by_survivor = || {
            self.states[node].metadata.as_ref().is_some_and(|own| keeps_all(own, metadata))
                && facts.holds(Fact::NodeDisturbed { node }, Period::at(self.revoked_ms * 1000))
                && Anomaly::ClusterRebuilt { period: last_step }.applies(facts)
        };
        if !keeps_all(before, metadata) && !was_missed_by_survivor() {
            self.world.fail("revocations", format!("epoch {} has forgotten a revocation", metadata.epoch()));
        }
        if !keeps_all(metadata, before) {
            self.revoked_ms = now_ms;
        }
    }

    /// Checks metadata that no node has had before.
    fn observe_newest(&mut self, metadata: &Arc<ClusterMetadata>, now_ms: u64) {
        // A node that has not applied its log yet does not show what a restore has taken back.
        if self.before_restore.is_some() && metadata.classes().is_none() {
            return;
        }
        let Some(before) = self.newest.replace(Arc::clone(metadata)) else {
            // A restore takes the classes back too.
            if let Some(before) = self.before_restore.take() {
                partitions::note_changes(&self.world, &before, metadata);
            }
            return;
        };
        // The timeouts of a rehearsal may be too short to keep healthy nodes, or to finish a stop.
        if self.world.plan.rehearsal.is_none() {
            self.check_removals(&before, metadata, now_ms);
            self.check_drains(&before, metadata, now_ms);
        }
        self.note_hand_overs(&before, metadata);
        self.check_class_change(&before, metadata);
        self.processes.check_generations(&self.world, &before, metadata);
        partitions::note_changes(&self.world, &before, metadata);
        disasters::check(&self.world, metadata, now_ms);
    }

    /// P16: with the settings of production, a change of the classes fails only if a disk has no space for
    /// it.
    fn check_class_change(&mut self, before: &ClusterMetadata, metadata: &ClusterMetadata) {
        if let Some((old, new)) = before.classes().zip(metadata.classes()) {
            for name in class_changes::reached(old, new, &self.world.history.facts, self.world.time_us()) {
                self.count(name);
            }
        }
        let Some((_, reason)) = metadata.dropped_plan().filter(|plan| Some(*plan) != before.dropped_plan())
        else {
            return;
        };
        self.count("class_change_dropped");
        let plan = &self.world.plan;
        if matches!(reason, DropReason::Memory(_)) && plan.kind() == PlanKind::Production {
            self.world.fail("P16", format!("a change of the classes was dropped: {reason:?}"));
        }
    }

    /// The change of the classes that is still pending, if there is one.
    fn pending_class_change(&self) -> Option<String> {
        let metadata = self.newest.as_ref()?;
        let parents = metadata.classes()?.plan()?.parents().iter();
        let stages: Vec<_> =
            parents.map(|id| (id, metadata.records().get(id).map(|it| it.split))).take(8).collect();
        Some(format!("a change of the classes is pending, with the parents {stages:?}"))
    }

    /// P6, R3, and the separation of clusters.
    fn check_metadata(
        &mut self,
        node: usize,
        before: Option<&ClusterMetadata>,
        metadata: &ClusterMetadata,
        now_ms: u64,
    ) {
        let name = self.world.name(node);
        let epoch = metadata.epoch();
        let digest = metadata.digest();
        if before.is_some_and(|before| epoch < before.epoch()) {
            self.world.fail("P6", format!("{name} went back to epoch {epoch}"));
        }
        let foreign_node = self.world.is_foreign_node(node);
        match self.metadata.get(&(foreign_node, epoch)).copied() {
            None => {
                self.metadata.insert((foreign_node, epoch), (digest, node));
                if !foreign_node {
                    self.count("cluster_epochs");
                    self.log_metadata(before, metadata, now_ms);
                }
            }
            Some((known, first)) if known != digest => {
                let first = self.world.name(first);
                let detail = format!(
                    "metadata of epoch {epoch} differs: {known:016x} on {first}, {digest:016x} on {name}"
                );
                self.world.fail("P6", detail);
            }
            Some(_) => {}
        }
        for member in metadata.members().values() {
            let others = if foreign_node {
                !member.address.starts_with("stranger")
            } else {
                member.address.starts_with("stranger")
            };
            if others {
                self.world
                    .fail("clusters", format!("{name} has a member of another cluster: {}", member.address));
            }
        }
        if let Some((id, _)) = metadata.records().iter().find(|(_, record)| record.in_sync.is_empty()) {
            self.world.fail("R3", format!("{id:?} has no in-sync replica at epoch {epoch}"));
        }
    }

    /// Only a leader can name another one while it is a member.
    fn note_hand_overs(&mut self, before: &ClusterMetadata, metadata: &ClusterMetadata) {
        for (id, old) in before.records() {
            let Some(record) = metadata.records().get(id) else { continue };
            let stays = |node: NodeId| {
                let joined = |metadata: &ClusterMetadata| metadata.members().get(&node).map(|it| it.joined);
                joined(before) == joined(metadata)
            };
            // One batch may name a successor and remove its node, which takes two epochs of the partition.
            let has_lost_successor = record.leader_epoch > old.partition_epoch + 1
                && old.in_sync.iter().any(|replica| !stays(replica.node));
            let had_successor = record.leader.is_some() || has_lost_successor;
            if had_successor && record.leader != old.leader && old.leader.is_none_or(stays) {
                self.count("cluster_hand_over");
                self.handed_over.insert((*id, old.leader_epoch));
            }
        }
    }

    fn note_fences(&mut self, cluster: &Cluster<SimPlatform>, metadata: &ClusterMetadata, now_ms: u64) {
        for target in cluster.pending_fences() {
            let about = metadata.members().get(&target.node).and_then(|member| self.node_of(member));
            if let Some(node) = about {
                let involved = is_disturbed(&self.world.history.facts, node, now_ms * 1000);
                self.fenced.entry((target.node, target.joined)).or_insert(involved);
            }
        }
    }

    /// Index of the node in the plan.
    fn node_of(&self, member: &Member) -> Option<usize> {
        (0..self.world.plan.cluster.nodes)
            .find(|node| member.address == self.world.link_address(*node).as_str())
    }

    /// P8: no healthy node is removed. A node that was fenced during a fault may still be removed later, by
    /// the next controller.
    fn check_removals(&self, before: &ClusterMetadata, metadata: &ClusterMetadata, now_ms: u64) {
        for (id, member) in before.members() {
            let stays = metadata
                .members()
                .get(id)
                .is_some_and(|now| now.incarnation != member.incarnation || now.joined == member.joined);
            let node = self.node_of(member);
            let facts = &self.world.history.facts;
            let process = Replica { node: *id, incarnation: member.incarnation };
            // An earlier process of a node may be removed at any time.
            let runs = |node: usize| {
                self.world.nodes[node]
                    .cluster
                    .borrow()
                    .as_ref()
                    .map(|it| (it.own().disk, it.own().incarnation))
            };
            if let Some(node) = node
                && !stays
                && runs(node).is_none_or(|process| process == (member.disk, member.incarnation))
                && !facts.holds(Fact::StopRequested { process }, Period::since(0))
                && !(Anomaly::NodeDisturbed { node, at_us: now_ms * 1000 }).applies(facts)
                && self.fenced.get(&(*id, member.joined)) != Some(&true)
            {
                let name = self.world.name(node);
                self.world.fail("P8", format!("{name} was removed at {now_ms} ms without a fault"));
            }
        }
    }

    fn log_metadata(&mut self, before: Option<&ClusterMetadata>, metadata: &ClusterMetadata, now_ms: u64) {
        let empty = ClusterMetadata::default();
        let before = before.unwrap_or(&empty);
        let node_of = |node: &NodeId, metadata: &ClusterMetadata| {
            metadata.members().get(node).map_or_else(|| "?".to_owned(), |member| member.address.to_string())
        };
        let mut parts = Vec::new();
        for (node, member) in metadata.members() {
            if before.members().get(node) != Some(member) {
                parts.push(format!("{} joins (run {})", member.address, member.incarnation.0 % 1_000_000));
            }
        }
        for node in before.members().keys().filter(|node| !metadata.members().contains_key(node)) {
            let reason = metadata.departed().get(node).map(|gone| format!(" ({:?})", gone.reason));
            parts.push(format!("{} is out{}", node_of(node, before), reason.unwrap_or_default()));
            if metadata.is_excluded(*node) {
                self.count("cluster_excluded");
            }
        }
        let mut taken = 0;
        let mut renewed = 0;
        let mut offline = 0;
        for (id, record) in metadata.records() {
            let Some(old) = before.records().get(id) else { continue };
            taken += u64::from(record.leader.is_some() && record.leader != old.leader);
            renewed += u64::from(record.generation != old.generation);
            offline += u64::from(record.leader.is_none());
        }
        for (name, many) in [
            ("cluster_takeover", taken),
            ("cluster_new_generation", renewed),
            ("cluster_offline_record", offline),
        ] {
            *self.rare.entry(name).or_default() += many;
        }
        if taken + renewed + offline > 0 {
            parts.push(format!(
                "{taken} partitions have another leader, {renewed} begin again, {offline} have none"
            ));
        }
        self.world.log(now_ms, &format!("epoch {}: {}", metadata.epoch(), parts.join("; ")));
    }

    /// P5: two nodes would both order messages of a partition, by their own metadata and lease.
    fn check_one_leader(&self, now_ms: u64) {
        let leaders: Vec<usize> =
            (0..self.world.plan.cluster.nodes).filter(|node| self.states[*node].leased).collect();
        for (at, a) in leaders.iter().enumerate() {
            for b in &leaders[at + 1..] {
                let first = &self.states[*a];
                let second = &self.states[*b];
                let same = |one: &NodeState, other: &NodeState| {
                    one.metadata.as_ref().map(|metadata| metadata.epoch())
                        == other.metadata.as_ref().map(|metadata| metadata.epoch())
                };
                // Equal metadata names one leader.
                if same(first, second) {
                    continue;
                }
                let earlier = |(id, leader_epoch): (&PartitionId, &u64)| {
                    second.leads.get(id).map(|other| (*id, *leader_epoch.min(other)))
                };
                let mut both = first.leads.iter().filter_map(earlier);
                if let Some((id, _)) = both.find(|earlier| !self.handed_over.contains(earlier)) {
                    let epoch =
                        |state: &NodeState| state.metadata.as_ref().map_or(0, |metadata| metadata.epoch());
                    self.world.fail(
                        "P5",
                        format!(
                            "at {now_ms} ms {} (epoch {}) and {} (epoch {}) are both leader of {id:?}",
                            self.world.name(*a),
                            epoch(first),
                            self.world.name(*b),
                            epoch(second),
                        ),
                    );
                }
            }
        }
    }

    /// P8. `since_ms`: the last time a fault began or ended.
    pub(crate) fn check_silence(&self, cut_off: Option<usize>, since_ms: u64, now_ms: u64) {
        let Some(cut_off) = cut_off else { return };
        let lasted = now_ms - since_ms;
        let name = self.world.name(cut_off);
        if lasted >= ISOLATED_WITHIN_MS
            && let Some(cluster) = &*self.world.nodes[cut_off].cluster.borrow()
            && !cluster.is_isolated()
        {
            self.world.fail("P8", format!("{name} has been cut off for {lasted} ms and is not isolated"));
        }
        if lasted < SERVED_WITHIN_MS {
            return;
        }
        let address = self.world.link_address(cut_off);
        for (node, state) in self.states.iter().enumerate().take(self.world.plan.cluster.nodes) {
            let has = |metadata: &Arc<ClusterMetadata>| {
                metadata.members().values().any(|member| member.address == address)
            };
            if node != cut_off && state.leased && state.metadata.as_ref().is_some_and(has) {
                let by = self.world.name(node);
                self.world.fail(
                    "P8",
                    format!("{name} has been silent for {lasted} ms and is still a member on {by}"),
                );
            }
        }
    }

    /// What is missing until all nodes are members with a lease, and no other disk has a vote. Returns a
    /// number that shrinks as the cluster gets closer to that, and a description.
    pub(crate) fn steps_to_regroup(&self) -> Option<(u64, String)> {
        self.not_regrouped()
            .map(|missing| self.with_steps(3, missing))
            .or_else(|| self.at_other_epoch().map(|missing| self.with_steps(2, missing)))
            .or_else(|| self.unknown_voter().map(|missing| self.with_steps(1, missing)))
    }

    /// The same until the cluster has been healthy for [`STEADY_MS`], with all its replicas and voters in
    /// their places.
    pub(crate) fn steps_to_recover(&mut self, now_ms: u64) -> Option<(u64, String)> {
        // A healthy cluster changes its metadata too, for example for new ticket keys, and the nodes do not
        // learn that at the same time.
        let is_steady = self.steady_since_ms.is_some_and(|since_ms| now_ms - since_ms >= STEADY_MS);
        let missing = self
            .not_regrouped()
            .map(|missing| self.with_steps(4, missing))
            .or_else(|| {
                self.at_other_epoch().filter(|_| !is_steady).map(|missing| self.with_steps(3, missing))
            })
            .or_else(|| self.pending_class_change().map(|missing| self.with_steps(3, missing)))
            .or_else(|| self.moving().map(|missing| self.with_steps(3, missing)))
            .or_else(|| self.not_settled().map(|missing| self.with_steps(2, missing)))
            .or_else(|| {
                is_steady.then(|| self.unknown_voter()).flatten().map(|missing| self.with_steps(1, missing))
            });
        if missing.is_some() {
            self.steady_since_ms = None;
            return missing;
        }
        self.steady_since_ms.get_or_insert(now_ms);
        (!is_steady).then(|| self.with_steps(1, "it does not stay healthy".to_owned()))
    }

    /// Adds a measure of what is left: first the stages, then the nodes without a lease, and then the
    /// partitions that still move.
    fn with_steps(&self, stages: u64, missing: String) -> (u64, String) {
        let without_lease =
            self.states[..self.world.plan.cluster.nodes].iter().filter(|state| !state.leased).count();
        (stages << 40 | (without_lease as u64) << 32 | self.moving_partitions() as u64, missing)
    }

    fn moving_partitions(&self) -> usize {
        self.world.nodes[0].cluster.borrow().as_ref().map_or(0, |cluster| cluster.partition_counts().moving)
    }

    /// The newest metadata that any node has had.
    pub(crate) fn metadata(&self) -> Option<&Arc<ClusterMetadata>> {
        self.newest.as_ref()
    }

    /// A voter whose disk no member has.
    fn unknown_voter(&self) -> Option<String> {
        (0..self.world.plan.cluster.nodes).find_map(|node| {
            let cluster = self.world.nodes[node].cluster.borrow().clone()?;
            let metadata = cluster.metadata();
            let lost = cluster.voters().all().find(|disk| metadata.member_with(*disk).is_none())?;
            Some(format!("{} has a voter with the unknown disk {:016x}", self.world.name(node), lost.0))
        })
    }

    /// Status of all nodes, for failures.
    pub(crate) fn status_line(&self) -> String {
        let nodes = (0..self.world.plan.cluster.nodes).map(|node| {
            let name = self.world.name(node);
            let Some(cluster) = self.world.nodes[node].cluster.borrow().clone() else {
                return format!("{name}: down");
            };
            let status = cluster.status();
            let links: Vec<String> = status
                .links
                .iter()
                .map(|link| {
                    let arrows = (if link.dialled { ">" } else { "" }, if link.accepted { "<" } else { "" });
                    format!("{}{}{} {}", arrows.0, arrows.1, link.address, link.contact)
                })
                .collect();
            format!(
                "{name}: {} of term {}, epoch {}, lease {} ms, links [{}], link errors {:?}, proposal error \
                 {:?}",
                status.role,
                status.term,
                status.epoch,
                status.lease_ms,
                links.join(", "),
                status.link_errors,
                status.proposal_error
            )
        });
        nodes.collect::<Vec<_>>().join("; ")
    }

    /// Why the nodes are not one cluster with a leader for each partition; `None` if they are.
    fn not_regrouped(&self) -> Option<String> {
        let own = 0..self.world.plan.cluster.nodes;
        let mut first: Option<&Arc<ClusterMetadata>> = None;
        for node in own.clone() {
            let name = self.world.name(node);
            let cluster = self.world.nodes[node].cluster.borrow();
            let (Some(cluster), Some(metadata)) = (&*cluster, &self.states[node].metadata) else {
                return Some(format!("{name} is down"));
            };
            if self.world.nodes[node].incarnation().is_some_and(|process| process.is_stopping.get()) {
                return Some(format!("{name} is still stopping"));
            }
            if !self.states[node].leased {
                return Some(format!("{name} has no lease"));
            }
            first.get_or_insert(metadata);
            let own = cluster.own();
            if metadata.members().get(&own.node).is_none_or(|member| member.incarnation != own.incarnation) {
                return Some(format!("{name} is not a member"));
            }
            if cluster.is_isolated() {
                return Some(format!("{name} is isolated"));
            }
        }
        let metadata = first?;
        if metadata.members().len() != self.world.plan.cluster.nodes {
            return Some(format!(
                "{} members in place of {}",
                metadata.members().len(),
                self.world.plan.cluster.nodes
            ));
        }
        let expected = metadata.members().len();
        if metadata.records().is_empty() && expected > 0 {
            return Some("there is no partition".to_owned());
        }
        let leaderless = metadata.records().iter().find(|(_, record)| record.leader.is_none());
        leaderless.map(|(id, record)| format!("{id:?} has no leader: {record:?}"))
    }

    /// A node whose metadata differs from that of the first one.
    fn at_other_epoch(&self) -> Option<String> {
        let epoch_of = |node: usize| self.states[node].metadata.as_ref().map(|metadata| metadata.epoch());
        let node = (1..self.world.plan.cluster.nodes).find(|node| epoch_of(*node) != epoch_of(0))?;
        Some(format!(
            "{} is at epoch {:?}, another at {:?}",
            self.world.name(node),
            epoch_of(node),
            epoch_of(0)
        ))
    }

    /// What an operator would still wait for: the end of an upgrade, and replicas and voters in as many zones
    /// as possible.
    fn not_settled(&self) -> Option<String> {
        let metadata = self.states[0].metadata.as_ref()?;
        let plan = &self.world.plan.cluster;
        if Some(metadata.feature_level()) != (0..plan.nodes).map(|node| self.world.feature_level(node)).min()
        {
            return Some(format!("the feature level is {}", metadata.feature_level()));
        }
        let is_crowded = |zones: Vec<&str>| BTreeSet::from_iter(&zones).len() < zones.len().min(plan.zones);
        let voters = self.world.nodes[0].seen.get().1;
        if is_crowded(voters.all().map(|disk| metadata.zone_of(disk)).collect()) {
            return Some("the voters are not spread over the zones".to_owned());
        }
        let zones = |record: &PartitionRecord| {
            let members = record.in_sync.iter().filter_map(|replica| metadata.members().get(&replica.node));
            members.map(|member| member.zone.as_str()).collect()
        };
        let crowded = metadata.records().iter().find(|(_, record)| is_crowded(zones(record)));
        crowded.map(|(id, _)| format!("the replicas of {id:?} are not spread over the zones"))
    }

    /// Partitions whose replicas are not those that they should have.
    fn moving(&self) -> Option<String> {
        let moving = self.moving_partitions();
        (moving > 0).then(|| format!("{moving} partitions are still moving"))
    }

    /// Checks what needs a full status of each node.
    pub(crate) fn observe_status(&mut self, now_ms: u64) {
        if now_ms >= self.consensus_due_ms {
            self.consensus_due_ms = now_ms + CONSENSUS_EACH_MS;
            self.log_consensus(now_ms);
        }
        self.count_isolated();
    }

    /// Logs changes of the consensus' leader and voters.
    fn log_consensus(&mut self, now_ms: u64) {
        let leader = self.world.nodes.iter().take(self.world.plan.cluster.nodes).find_map(|node| {
            let cluster = node.cluster.borrow();
            let status = cluster.as_ref()?.status();
            (status.role == "leader" && status.lease_ms > 0).then_some(status)
        });
        let Some(status) = leader else { return };
        if status.node != self.consensus.0 {
            if !self.consensus.0.is_empty() {
                self.count("cluster_consensus_leader_changed");
            }
            self.consensus.0.clone_from(&status.node);
            let address = status.members.iter().find(|member| member.node == status.node);
            let address = address.map_or_else(|| status.node.clone(), |member| member.address.clone());
            self.world.log(now_ms, &format!("{address} leads the consensus in term {}", status.term));
        }
        let voters: Vec<String> = status.voters.iter().map(|voter| voter.disk.clone()).collect();
        if voters != self.consensus.1 {
            if !self.consensus.1.is_empty() {
                self.count("cluster_voters_changed");
            }
            self.world.log(now_ms, &format!("voters are {}", voters.join(", ")));
            self.consensus.1 = voters;
        }
    }

    /// Counts transitions to isolation.
    fn count_isolated(&mut self) {
        for node in 0..self.world.plan.cluster.nodes {
            let is =
                self.world.nodes[node].cluster.borrow().as_ref().is_some_and(|cluster| cluster.is_isolated());
            if !is {
                self.isolated.remove(&node);
            } else if self.isolated.insert(node) && self.states[node].leased_ever {
                self.count("cluster_isolated");
            }
        }
    }
}
