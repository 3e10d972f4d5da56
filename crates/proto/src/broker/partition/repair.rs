//! Repairs: a replica whose block is damaged gets the messages of that block from another replica (D16).
//!
//! Committed messages are the same on all replicas, so the replica stays in sync, and readers of the block wait. Its messages are
//! given up only when all other in-sync replicas have said that they have no intact copy either.

use super::Partitions;
use super::storage::{AT_ONCE, Reader};
use crate::broker::mail::peer_message::PeerMessage;
use crate::broker::mail::replica_message::{EntryId, SnapshotChunk};
use crate::broker::mail::store::{Damage, ReadKind, ReadResult};
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::Position;
use multibeam_wire::link::NodeId;
use std::collections::BTreeMap;
use std::time::Duration;

/// Time after which other replicas are asked again.
const RETRY: Duration = Duration::from_millis(500);

/// The damaged blocks of this home shard.
#[derive(Debug, Default)]
pub(super) struct Repairs(BTreeMap<Damage, Repair>);

#[derive(Debug, Default)]
struct Repair {
    next_request: Time,
    /// The nodes that have no intact copy either.
    refused_by: Vec<NodeId>,
}

impl Repairs {
    pub(super) fn next_tick(&self) -> Option<Time> {
        self.0.values().map(|repair| repair.next_request).min()
    }
}

impl Partitions<'_> {
    /// Asks the other in-sync replicas for the blocks that the store reports as damaged.
    pub(super) fn request_repairs(&mut self, now: Time) {
        let state = &mut *self.state;
        if state.storage.status.damaged.is_empty() && state.repairs.0.is_empty() {
            return;
        }
        let status = std::sync::Arc::clone(&state.storage.status);
        let routes = self.turn.routes();
        state.repairs.0.retain(|damage, _| status.damaged.contains(damage));
        for damage in status
            .damaged
            .iter()
            .filter(|damage| damage.partition.home(self.turn.setup.shards) == self.turn.setup.id)
        {
            let repair = state.repairs.0.entry(*damage).or_default();
            if now < repair.next_request {
                continue;
            }
            repair.next_request = now + RETRY;
            let Some(record) =
                routes.record(damage.partition).filter(|record| record.generation == damage.generation)
            else {
                continue;
            };
            let others =
                record.in_sync.iter().map(|replica| replica.node).filter(|node| *node != routes.own.node);
            let others: Vec<NodeId> = others.filter(|node| !repair.refused_by.contains(node)).collect();
            if others.len() <= record.dead || mutations::on(Mutation::DamageNotRepaired) {
                let lost = SnapshotChunk {
                    from: damage.from,
                    to: damage.to,
                    evicted_to: damage.to,
                    ..SnapshotChunk::default()
                };
                state.storage.repairs.push((*damage, lost));
                state.storage.write_by(AT_ONCE);
            }
            let committed =
                state.table.get(damage.partition).and_then(|known| known.replication.last_committed());
            for node in others {
                self.outbox.answer(node, damage.partition, PeerMessage::ReadRepair(*damage, committed));
            }
        }
    }

    /// Reads the messages of a block that is damaged on another node. `committed` is the last entry that the other node has committed.
    pub(crate) fn handle_read_repair(&mut self, from: NodeId, damage: Damage, committed: Option<EntryId>) {
        let replication = &mut self.state.known(damage.partition).replication;
        if !replication.is_on_disk() || replication.generation() != damage.generation {
            return;
        }
        if replication.applied() >= damage.to {
            let needs = Position { generation: damage.generation, offset: damage.to };
            let kind = ReadKind::Repair(damage.from);
            self.state.storage.read(Reader::Repair(from, damage), damage.partition, needs, damage.to, kind);
        } else if replication.leader_epoch().is_none() {
            // If this replica or its leader has just started, it learns of earlier commits only by copying the messages (D8, D10).
            // The leader can't read them if it is the one that asks. If they are in the tail, they can be read for the next request.
            let has_messages = committed.is_some_and(|committed| replication.commit_up_to(committed));
            let leader = self.turn.routes().record(damage.partition).and_then(|record| record.leader);
            if !has_messages && leader == Some(from) {
                self.outbox.answer(from, damage.partition, PeerMessage::Repair(damage, None));
            }
        }
    }

    pub(super) fn answer_repair(&mut self, to: NodeId, damage: Damage, result: ReadResult) {
        let chunk = match result {
            ReadResult::Chunk(chunk) => Some(chunk),
            ReadResult::Damaged => None,
            ReadResult::Page(_) | ReadResult::Trim(_) | ReadResult::Missing => return,
        };
        self.outbox.answer(to, damage.partition, PeerMessage::Repair(damage, chunk));
    }

    /// Handles the answer of another replica. It has no chunk if it has no intact copy either.
    pub(crate) fn handle_repair(&mut self, from: NodeId, damage: Damage, chunk: Option<Box<SnapshotChunk>>) {
        let Some(repair) = self.state.repairs.0.get_mut(&damage) else { return };
        // That replica may have given the block up, while a third one still has it.
        let is_lost = |chunk: &SnapshotChunk| chunk.evicted_to > chunk.from && chunk.retained.is_empty();
        match chunk.filter(|chunk| {
            chunk.from == damage.from && chunk.to <= damage.to && chunk.is_ordered() && !is_lost(chunk)
        }) {
            Some(chunk) => {
                self.state.storage.repairs.push((damage, *chunk));
                self.state.storage.write_by(AT_ONCE);
            }
            None if repair.refused_by.contains(&from) => {}
            None => repair.refused_by.push(from),
        }
    }
}
