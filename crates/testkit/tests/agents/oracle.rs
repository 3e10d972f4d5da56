//! Oracles: invariants that are checked after each event, and the state that must hold after recovery.

use super::log::{Entry, LogEntry};
use super::world::{MS, Machine, Reached, World};
use multibeam_cluster::metadata::{Batch, ClusterMetadata, Op, Outcome};
use multibeam_cluster::{FenceRequest, FenceTarget};
use multibeam_model::class::PartitionId;
use multibeam_wire::link::{Incarnation, Lease, NodeId, Voters};
use std::collections::{BTreeMap, BTreeSet};

pub(crate) struct Oracle {
    /// P6: digest of the metadata of each epoch.
    digests: BTreeMap<u64, u64>,
    /// Committed entries by index. If two differ, the Raft model is broken.
    committed: Vec<String>,
    /// For each machine, the incarnation and epoch that were checked last.
    seen: Vec<(Incarnation, u64)>,
    /// Partitions that each machine leads, by its own metadata.
    claims: Vec<Vec<PartitionId>>,
    last_epoch: (u64, u64),
    /// Voters by log index, as grants name them.
    voters: BTreeMap<u64, Voters>,
    /// The epochs in which each node joined, and the process that did.
    joins: BTreeMap<NodeId, BTreeMap<u64, Incarnation>>,
    /// Memberships (node and epoch in which it joined) that a controller has fenced without force.
    fenced: BTreeSet<(NodeId, u64)>,
}

impl Oracle {
    pub(crate) fn new(machines: usize) -> Self {
        Self {
            digests: BTreeMap::new(),
            committed: Vec::new(),
            seen: vec![Default::default(); machines],
            claims: vec![Vec::new(); machines],
            last_epoch: (0, 0),
            voters: BTreeMap::new(),
            joins: BTreeMap::new(),
            fenced: BTreeSet::new(),
        }
    }

    pub(crate) fn process_ended(&mut self, at: usize) {
        self.claims[at].clear();
        self.seen[at] = Default::default();
    }

    pub(crate) fn is_leader(&self, at: usize) -> bool {
        !self.claims[at].is_empty()
    }

    pub(crate) fn committed(&mut self, index: usize, entry: &LogEntry) -> Result<(), String> {
        let text = format!("{} {:?}", entry.term, entry.entry);
        match self.committed.get(index - 1) {
            None => self.committed.push(text),
            Some(known) if *known == text => {}
            Some(known) => return Err(format!("entry {index} is both {known} and {text}")),
        }
        if let Entry::Batch(batch) = &entry.entry
            && batch.ops.is_empty()
        {
            return Err(format!("entry {index} is an empty batch"));
        }
        Ok(())
    }

    /// Checks an applied batch: R1, R3, and epochs that only grow.
    pub(crate) fn applied(
        &mut self,
        before: &ClusterMetadata,
        batch: &Batch,
        outcome: &Outcome,
        after: &ClusterMetadata,
        index: usize,
        reached: &mut Reached,
    ) -> Result<(), String> {
        let newest = self.digests.last_key_value().map_or(0, |(epoch, _)| *epoch);
        let first = after.epoch() > newest;
        let digest = after.digest();
        if outcome.changed && before.epoch() > 0 && after.epoch() != before.epoch() + 1 {
            return Err(format!("entry {index} votes {} epochs", after.epoch() - before.epoch()));
        }
        let known = self.digests.entry(after.epoch()).or_insert(digest);
        if *known != digest {
            return Err(format!("P6: two metadata of epoch {}", after.epoch()));
        }
        if !first {
            return Ok(());
        }
        reached.epochs += 1;
        for (node, member) in after.members() {
            if before.members().get(node).is_none_or(|known| known.incarnation != member.incarnation) {
                self.joins.entry(*node).or_default().insert(after.epoch(), member.incarnation);
            }
        }
        let refused = |place: usize| outcome.refused.iter().any(|(at, _)| *at == place);
        let mut scratch = before.clone();
        for (place, op) in batch.ops.iter().enumerate() {
            if let Op::Elect { partition, if_epoch, .. }
            | Op::Change { partition, if_epoch, .. }
            | Op::Renew { partition, if_epoch, .. } = op
            {
                let is = scratch.records().get(partition).map(|record| record.partition_epoch);
                if is != Some(*if_epoch) {
                    reached.stale_changes += 1;
                }
                if is != Some(*if_epoch) && !refused(place) {
                    return Err(format!("R1: {op:?} was applied to a record at {is:?}"));
                }
            }
            scratch.apply(&Batch { if_epoch: None, ops: vec![op.clone()] });
        }
        for (partition, record) in after.records() {
            if record.in_sync.is_empty() {
                return Err(format!("R3: {partition:?} has no in-sync replica"));
            }
            let Some(old) = before.records().get(partition) else { continue };
            if record.partition_epoch < old.partition_epoch || record.leader_epoch < old.leader_epoch {
                return Err(format!("{old:?} became {record:?}"));
            }
            reached.renewed += u64::from(record.generation > old.generation);
            reached.offline += u64::from(record.leader.is_none() && old.leader.is_some());
            reached.taken_over += u64::from(record.leader != old.leader && record.leader.is_some());
        }
        Ok(())
    }

    /// R7: a grant is for the incarnation that is a member, and all grants that name a log index name the
    /// same voters.
    pub(crate) fn granted(&mut self, voter: &Machine, to: NodeId, lease: &Lease) -> Result<(), String> {
        let Some(process) = &voter.process else { return Ok(()) };
        let member = process.agent.metadata().members().get(&to).map(|member| member.incarnation);
        if lease.granted && member != Some(lease.incarnation) {
            return Err(format!(
                "R7: {:?} grants a lease to {:?} of {to:?}, and the member is {member:?}",
                voter.node, lease.incarnation
            ));
        }
        let known = lease.granted.then(|| *self.voters.entry(lease.voters.index).or_insert(lease.voters));
        if known.is_some_and(|known| known != lease.voters) {
            return Err(format!("R7: grants name {known:?} and {:?}", lease.voters));
        }
        Ok(())
    }

    /// R7: a fence ends with the membership that it is about. A node that is heard is fenced only if some
    /// voter has fenced that membership before, or if the same process keeps leaving and joining (R12).
    pub(crate) fn fences_requested(&mut self, epoch: u64, requests: &[FenceRequest]) -> Result<(), String> {
        for FenceRequest { target: FenceTarget { node, joined: says, .. }, forced } in requests {
            let joins = self.joins.get(node).and_then(|joins| joins.range(..=epoch).next_back());
            let Some((&joined, process)) = joins else {
                return Err(format!("R7: {node:?} is fenced, and is not a member in epoch {epoch}"));
            };
            if joined != *says {
                return Err(format!("{node:?} joined in epoch {joined}, and the metadata says {says}"));
            }
            let memberships = self.joins[node].range(..=epoch).filter(|(_, other)| *other == process);
            let is_flapping = memberships.count() > 3;
            if !forced || is_flapping {
                self.fenced.insert((*node, joined));
            } else if !self.fenced.contains(&(*node, joined)) {
                return Err(format!(
                    "R7: {node:?} joined in epoch {joined}, and is removed for a fence from before"
                ));
            }
        }
        Ok(())
    }

    /// P6: checks the metadata of a process if it has changed.
    pub(crate) fn check_metadata(&mut self, machine: &Machine, at: usize) -> Result<(), String> {
        let Some(process) = &machine.process else { return Ok(()) };
        let metadata = process.agent.metadata();
        let own = process.agent.node_identity();
        let seen = (own.incarnation, metadata.epoch());
        if self.seen[at] == seen {
            return Ok(());
        }
        if self.seen[at].0 == own.incarnation && self.seen[at].1 > metadata.epoch() {
            return Err(format!("{at} went back from epoch {} to {}", self.seen[at].1, metadata.epoch()));
        }
        self.seen[at] = seen;
        self.last_epoch = self.last_epoch.max((metadata.epoch(), 0));
        let digest = metadata.digest();
        if self.digests.get(&metadata.epoch()).is_some_and(|known| *known != digest) {
            return Err(format!("P6: {at} has another metadata of epoch {}", metadata.epoch()));
        }
        let current = metadata
            .members()
            .get(&own.node)
            .is_some_and(|member| (member.incarnation, member.disk) == (own.incarnation, own.disk));
        let led = metadata.records().iter().filter(|(_, record)| current && record.leader == Some(own.node));
        self.claims[at] = led.map(|(partition, _)| *partition).collect();
        Ok(())
    }

    /// P5: of the nodes that lead a partition by their own metadata, at most one has a lease.
    pub(crate) fn check_one_leader(world: &mut World) -> Result<(), String> {
        for one in 0..world.machines.len() {
            for other in 0..one {
                let claims = &world.oracle.claims;
                let Some(partition) = claims[one].iter().find(|id| claims[other].contains(id)).copied()
                else {
                    continue;
                };
                if world.has_lease(one) && world.has_lease(other) {
                    let epochs = [one, other].map(|at| world.oracle.seen[at].1);
                    return Err(format!(
                        "P5: {one} and {other} lead {partition:?}, by metadata of {epochs:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// P10: checks that the cluster has recovered.
    pub(crate) fn check_recovered(world: &mut World) -> Result<(), String> {
        let alive: Vec<usize> =
            (0..world.machines.len()).filter(|at| world.machines[*at].process.is_some()).collect();
        let mut others = alive
            .iter()
            .filter_map(|at| Some(world.machines[*at].process.as_ref()?.agent.metadata().clone()));
        let Some(metadata) = others.next() else { return Err("P10: no process is running".into()) };
        if let Some(other) = others.find(|other| other.epoch() != metadata.epoch()) {
            return Err(format!("P10: metadata of epochs {} and {}", metadata.epoch(), other.epoch()));
        }
        let mut running: BTreeMap<NodeId, Incarnation> = BTreeMap::new();
        let mut isolated = Vec::new();
        for at in &alive {
            if let Some(process) = &world.machines[*at].process {
                running.insert(process.agent.node_identity().node, process.agent.node_identity().incarnation);
                if process.agent.is_isolated() {
                    isolated.push(*at);
                }
            }
        }
        let members: BTreeMap<_, _> =
            metadata.members().iter().map(|(node, member)| (*node, member.incarnation)).collect();
        if members != running {
            return Err(format!("P10: the members are {members:?}, and {running:?} are running"));
        }
        if !isolated.is_empty() {
            return Err(format!("P10: {isolated:?} are isolated"));
        }
        for (partition, record) in metadata.records() {
            let offline = !record.in_sync.iter().any(|replica| metadata.is_current(replica))
                && !record.in_sync.iter().all(|replica| metadata.is_dead(*partition, replica));
            let leader = alive.iter().find(|at| Some(world.machines[**at].node) == record.leader).copied();
            let is_led = leader.is_some_and(|leader| world.has_lease(leader));
            if !is_led && !offline {
                return Err(format!("P10: {partition:?} has no leader with a lease: {record:?}"));
            }
        }
        if metadata.records().len() != 4 {
            return Err(format!("P10: {} records", metadata.records().len()));
        }
        let voters = alive.iter().filter_map(|at| Some(world.machines[*at].process.as_ref()?.agent.voters()));
        let Some(voters) = voters.max_by_key(|voters| voters.index) else { return Ok(()) };
        let vote = voters.present.disks().len();
        let wanted = world.config.voters;
        let odd = if alive.len().is_multiple_of(2) { alive.len() - 1 } else { alive.len() };
        let too_few = vote < wanted.min(odd);
        let dead = voters
            .all()
            .filter(|disk_id| alive.iter().all(|at| world.machines[*at].disk.id != *disk_id))
            .count();
        if !voters.before.is_empty() || too_few || vote > wanted.max(3) {
            return Err(format!(
                "P10: {wanted} voters are configured, and {voters:?} vote, with {} nodes running",
                alive.len()
            ));
        }
        if dead > 0 && alive.len() >= vote {
            return Err(format!("P10: {dead} of {voters:?} are dead, and other members could replace them"));
        }
        Ok(())
    }
}

impl World {
    pub(crate) fn has_lease(&mut self, at: usize) -> bool {
        let now = self.clock(at);
        self.process(at).is_some_and(|process| process.agent.lease_until(now).is_some())
    }

    pub(crate) fn newest_epoch(&self) -> u64 {
        self.oracle.last_epoch.0
    }
}

/// Time for recovery after the last fault.
pub(crate) const SETTLED_AFTER: u64 = 9000 * MS;

/// Time after recovery during which the epoch must not change.
pub(crate) const STILL_FOR: u64 = 1500 * MS;
