//! Invariants of replicated partitions (P1), checked inside of the nodes: what clients see can hide a fault
//! for long.
//!
//! 1. Each living replica of the recorded in-sync set has every committed message, in its committed state or
//!    its tail.
//! 2. The committed messages of all replicas are parts of one history per generation.
//! 3. A leader that is ready has everything that was committed before.
//! 4. No leader commits after a later one has committed.
//!
//! The state of a replica changes only in turns of its home shard, after each of which it is read.

use multibeam_cluster::metadata::ClusterMetadata;
use multibeam_model::Replica;
use multibeam_model::class::{ClassSet, Parent, PartitionId};
use multibeam_replication::Replication;
use multibeam_shard::Shard;
use multibeam_wire::{Generation, Offset, ProducerId};
use std::collections::{BTreeMap, BTreeSet};

pub(super) const ORACLE: &str = "P1";

/// A message: its producer and number.
type Message = (ProducerId, u64);

/// What was committed in one generation of a partition.
#[derive(Debug, Default)]
struct History {
    messages: BTreeMap<Offset, Message>,
    /// The last message that a leader has committed.
    last: Offset,
    /// The latest leader_epoch of a leader that has committed.
    leader_epoch: u64,
}

/// A replica after the last turn that changed it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct State {
    generation: Generation,
    applied: Offset,
    /// Its messages up to here were compared with the history.
    compared: Offset,
    /// Messages that it has not committed.
    tail: Vec<Message>,
    leader_epoch: Option<u64>,
    is_ready: bool,
    /// Whether it is known that its disk has not gone back.
    is_validated: bool,
    /// How far its log is synced, if that is known.
    durable: Option<Offset>,
}

impl State {
    fn end(&self) -> Offset {
        Offset(self.applied.0 + self.tail.len() as u64)
    }

    /// Whether it has all messages that leaders have committed. What it has committed itself was compared
    /// before.
    fn has_all(&self, history: &History) -> bool {
        let is_same = |(offset, message): (u64, &Message)| {
            offset > history.last.0
                || history.messages.get(&Offset(offset)).is_none_or(|committed| committed == message)
        };
        self.durable.unwrap_or(self.end()) >= history.last
            && (self.applied.0 + 1..).zip(&self.tail).all(is_same)
    }
}

#[derive(Debug, Default)]
pub(super) struct Replicas {
    states: BTreeMap<(PartitionId, Replica), State>,
    histories: BTreeMap<(PartitionId, Generation), History>,
    /// The partitions of which some replica has had a message. The default classes have hundreds of others,
    /// which are not read.
    used: BTreeSet<PartitionId>,
    /// The generations up to here ended when all disks were restored. Their logs only serve to begin new
    /// ones.
    ended_to: Option<Generation>,
}

impl Replicas {
    /// All disks have gone back to an earlier state.
    pub(super) fn rewind(&mut self) {
        let latest = self.histories.keys().map(|(_, generation)| *generation).max();
        *self = Self { ended_to: self.ended_to.max(latest), ..Self::default() };
    }

    /// Whether a leader has committed a message in this generation of a partition.
    pub(super) fn has_messages(&self, id: PartitionId, generation: Generation) -> bool {
        self.histories.get(&(id, generation)).is_some_and(|history| history.last > Offset(0))
    }

    /// Reads the replicas of a shard after a turn. Returns the first violation.
    pub(super) fn observe(&mut self, shard: &Shard, is_standalone: bool) -> Result<(), String> {
        shard.replicas().try_for_each(|(id, replica)| {
            if is_standalone {
                self.accept_skipped(id, replica);
            }
            self.observe_one(shard, id, replica)
        })
    }

    /// After a crash, a standalone node begins at the end of its reserved offsets (S4).
    fn accept_skipped(&mut self, id: PartitionId, replica: &Replication) {
        if replica.is_on_disk()
            && replica.applied() > Offset(0)
            && !self.states.contains_key(&(id, replica.own()))
        {
            let history = self.histories.entry((id, replica.generation())).or_default();
            if replica.applied() > history.last && replica.leader_epoch().is_none() {
                history.last = replica.applied();
            }
        }
    }

    fn observe_one(&mut self, shard: &Shard, id: PartitionId, replica: &Replication) -> Result<(), String> {
        let has_ended = replica.is_on_disk() && Some(replica.generation()) <= self.ended_to;
        if has_ended && replica.leader_epoch().is_none() {
            return Ok(());
        }
        if !self.used.contains(&id) {
            if replica.applied() == Offset(0) && replica.tail().next().is_none() {
                return Ok(());
            }
            self.used.insert(id);
        }
        let key = (id, replica.own());
        let unknown = State::default();
        let known = self.states.get(&key).unwrap_or(&unknown);
        let is_same = known.generation == replica.generation() && known.applied <= replica.applied();
        let state = State {
            generation: replica.generation(),
            applied: replica.applied(),
            compared: if is_same { known.compared } else { Offset(0) },
            tail: replica.tail().map(|entry| (entry.producer, entry.number)).collect(),
            leader_epoch: replica.leader_epoch(),
            is_ready: replica.is_ready(),
            is_validated: replica.is_validated(),
            durable: replica.durable(),
        };
        if state == *known && state.compared == replica.polled() {
            return Ok(());
        }
        let classes = &shard.config().classes;
        // A pending child has no leader. It may have only what the leaders of its parent have committed. That
        // also holds for one that a node finds on its disk, from a generation that ended before the switch.
        let is_stale = |parent: &Parent| state.generation < parent.seal.generation;
        let former_parent = || classes.parent_of(id).filter(is_stale).map(|parent| parent.partition);
        let pending_parent = classes.plan().and_then(|plan| plan.parent_of(id)).or_else(former_parent);
        self.inherit_history(classes, pending_parent.unwrap_or(id));
        let history = self.histories.entry((pending_parent.unwrap_or(id), state.generation)).or_default();
        let name =
            || format!("partition {id:?}, {:?}, replica on node {:016x}", state.generation, key.1.node.0);
        if state.applied > history.last {
            match state.leader_epoch {
                Some(epoch) if epoch >= history.leader_epoch => history.leader_epoch = epoch,
                Some(epoch) => {
                    let later = history.leader_epoch;
                    return Err(format!("{}: leader {epoch} commits after leader {later}", name()));
                }
                None => {
                    let applied = state.applied.0;
                    let last = history.last.0;
                    return Err(format!("{}: it has committed {applied}, leaders only {last}", name()));
                }
            }
            history.last = state.applied;
        }
        let leads = state.leader_epoch.is_some_and(|epoch| epoch >= history.leader_epoch);
        if leads && state.is_ready && state.end() < history.last {
            let end = state.end().0;
            let last = history.last.0;
            return Err(format!("{}: a ready leader has {end} of {last} committed messages", name()));
        }
        let is_new = replica.polled() > state.compared;
        for (producer, number, offset) in
            is_new.then(|| shard.committed_after(id, state.compared)).into_iter().flatten()
        {
            let message = (producer, number);
            let first = history.messages.entry(offset).or_insert(message);
            if *first != message {
                return Err(format!("{}: {message:?} at {offset:?}, elsewhere {first:?}", name()));
            }
        }
        self.states.insert(key, State { compared: replica.polled(), ..state });
        Ok(())
    }

    /// Begins the history of a child with that of its parent, unless it has one already.
    fn inherit_history(&mut self, classes: &ClassSet, id: PartitionId) {
        let Some(Parent { partition: parent, seal }) = classes.parent_of(id) else { return };
        if self.histories.contains_key(&(id, seal.generation)) {
            return;
        }
        let of_parent = self.histories.get(&(parent, seal.generation));
        let inherited = of_parent.into_iter().flat_map(|history| history.messages.range(..=seal.offset));
        let messages = inherited.map(|(offset, message)| (*offset, *message)).collect();
        self.histories
            .insert((id, seal.generation), History { messages, last: seal.offset, leader_epoch: 0 });
    }

    /// Whether the living replicas of the recorded in-sync sets have everything that was committed. Returns
    /// the first that does not.
    pub(super) fn check_in_sync(&self, metadata: &ClusterMetadata, living: &[Replica]) -> Result<(), String> {
        for id in &self.used {
            let Some(record) = metadata.records().get(id) else { continue };
            // The lost voters may have dropped the survivor from the in-sync set without its knowledge. This
            // is harmless while the generation has no leader.
            if record.leader.is_none() && metadata.predates_recovery(record.generation) {
                continue;
            }
            let Some(history) = self.histories.get(&(*id, record.generation)) else { continue };
            let is_checked = |replica: &&Replica| history.last > Offset(0) && living.contains(replica);
            for replica in record.in_sync.iter().filter(is_checked) {
                let state = self.states.get(&(*id, *replica));
                // It has not read its disk yet, or that may have gone back. The other replicas have to
                // notice.
                if metadata.is_on_disk(*id)
                    && state.is_none_or(|state| state.generation == Generation(0) || !state.is_validated)
                {
                    continue;
                }
                let state = state.filter(|state| state.generation == record.generation);
                if !state.is_some_and(|state| state.has_all(history)) {
                    let node = replica.node.0;
                    let last = history.last;
                    return Err(format!(
                        "{id:?}: in-sync replica of node {node:016x} has {state:?} of {last:?}"
                    ));
                }
            }
        }
        Ok(())
    }
}
