//! Repairs: a replica whose block is damaged gets the messages of that block from another replica (D16).
//!
//! Committed messages are the same on all replicas, so the replica stays in sync, and readers of the block
//! wait. A message is given up only when all other in-sync replicas have said that they have no intact copy
//! of it either. An answer may cover only a first part of the block. The rest is then a new damaged block.

use super::Partitions;
use super::storage::{AT_ONCE, Reader};
use crate::commands::peer_message::PeerMessage;
use multibeam_model::Time;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::replica_message::{EntryId, Retained, SnapshotChunk};
use multibeam_model::store::{Damage, ReadKind, ReadResult};
use multibeam_wire::link::NodeId;
use multibeam_wire::{Offset, Position};
use std::collections::BTreeMap;
use std::time::Duration;
use tracing::debug;

/// Time after which other replicas are asked again.
const RETRY: Duration = Duration::from_millis(500);

/// The damaged blocks of this home shard.
#[derive(Debug, Default)]
pub(super) struct Repairs {
    by_damage: BTreeMap<Damage, Repair>,
}

#[derive(Debug, Default)]
struct Repair {
    next_request: Time,
    /// The nodes that have no intact copy either, each with the offset up to which it has none.
    refused_by: BTreeMap<NodeId, Offset>,
    /// The messages from the incomplete copies of the nodes in `refused_by`.
    surviving: BTreeMap<Offset, Retained>,
}

impl Repair {
    /// Returns the chunk in the answer of another replica, or records the answer as a refusal. An incomplete
    /// copy is a refusal too, but its messages are kept.
    fn handle_answer(
        &mut self,
        peer: NodeId,
        damage: Damage,
        chunk: Option<Box<SnapshotChunk>>,
    ) -> Option<Box<SnapshotChunk>> {
        // The store relies on the order and the range of the messages, and they come from another node.
        let chunk =
            chunk.filter(|chunk| chunk.from == damage.from && chunk.to <= damage.to && chunk.is_ordered());
        let refused_to = match chunk {
            // That replica has lost these messages too, while a third one may still have them.
            Some(chunk) if chunk.evicted_to > chunk.from && chunk.retained.is_empty() => chunk.to,
            // It has lost some of them, so its copy counts only if no other replica has a complete one.
            Some(chunk) if chunk.is_incomplete => {
                chunk.retained.into_iter().for_each(|message| self.add_survivor(message));
                chunk.to
            }
            Some(chunk) => return Some(chunk),
            None => damage.to,
        };
        self.refused_by.insert(peer, refused_to);
        None
    }

    /// A replica that lacks the predecessor of a message states an earlier one, so the latest is kept.
    fn add_survivor(&mut self, message: Retained) {
        let prev = message.prev;
        let kept = self.surviving.entry(message.offset).or_insert(message);
        kept.prev = kept.prev.max(prev);
    }

    /// Builds the replacement for the part of the block of which no node that has answered has a complete
    /// copy. It contains the surviving messages.
    fn merged_chunk(&self, damage: Damage) -> SnapshotChunk {
        let lost_to = self.refused_by.values().copied().fold(damage.to, Offset::min);
        let mut last_offsets = BTreeMap::new();
        let mut surviving = Vec::new();
        for (offset, message) in self.surviving.range(..=lost_to) {
            // A message must not skip one that another replica has contributed. Otherwise compaction could
            // take the later message for the first of its topic, and remove both when that message expires.
            let last_of_topic = last_offsets.insert(&message.entry.topic, *offset).unwrap_or_default();
            surviving.push(Retained { prev: message.prev.max(last_of_topic), ..message.clone() });
        }
        SnapshotChunk::lost_except(damage.from, lost_to, surviving)
    }
}

impl Repairs {
    pub(super) fn next_tick(&self) -> Option<Time> {
        self.by_damage.values().map(|repair| repair.next_request).min()
    }
}

impl Partitions<'_> {
    /// Asks the other in-sync replicas for the blocks that the store reports as damaged, and gives up those
    /// that none of them has.
    pub(super) fn request_repairs(&mut self, now: Time) {
        if self.state.storage.status.damaged.is_empty() && self.state.repairs.by_damage.is_empty() {
            return;
        }
        let status = std::sync::Arc::clone(&self.state.storage.status);
        // A repair ends only when the store no longer reports the damage.
        self.state.repairs.by_damage.retain(|damage, _| status.damaged.contains(damage));
        for damage in &status.damaged {
            // The status is that of the whole store, which all shards share.
            if damage.partition.home(self.turn.setup.shards) == self.turn.setup.id {
                self.request_repair(*damage, now);
            }
        }
    }

    /// Sends the requests for one block if they are due. If no living in-sync replica is left to ask, it lets
    /// the store replace the part that none has by an incomplete block, for which readers get a gap. Both are
    /// repeated until the store no longer reports the damage.
    fn request_repair(&mut self, damage: Damage, now: Time) {
        let state = &mut *self.state;
        let routes = self.turn.routes();
        let partition = damage.partition;
        let repair = state.repairs.by_damage.entry(damage).or_default();
        if now < repair.next_request {
            return;
        }
        repair.next_request = now + RETRY;
        // Only a partition state of the block's generation says which replicas have the same messages.
        let Some(record) = routes.record(partition).filter(|record| record.generation == damage.generation)
        else {
            return;
        };
        let may_have_copy = |node: &NodeId| *node != routes.own.node && !repair.refused_by.contains_key(node);
        let others: Vec<NodeId> =
            record.in_sync.iter().map(|replica| replica.node).filter(may_have_copy).collect();
        // Dead replicas never answer, so the block is lost once no others are left.
        if others.len() <= record.dead || mutations::on(Mutation::DamageNotRepaired) {
            let lost = repair.merged_chunk(damage);
            debug!(
                %partition,
                from = lost.from.0,
                to = lost.to.0,
                "giving up the messages of a damaged block"
            );
            state.storage.repairs.push((damage, lost));
            state.storage.write_by(AT_ONCE);
        }
        // A replica that has just started may have these messages only in its tail. This entry lets it commit
        // them, so that it can answer the next request.
        let committed =
            state.table.get(partition).and_then(|partition| partition.replication.last_committed());
        for peer in others {
            debug!(
                %partition,
                %peer,
                from = damage.from.0,
                to = damage.to.0,
                "asking for a copy of a damaged block"
            );
            // The request uses the queue for answers. It is dropped if there is no link.
            self.outbox.answer(peer, partition, PeerMessage::ReadRepair(damage, committed));
        }
    }

    /// Reads the messages of a block that is damaged on another node. `committed` is the last entry that the
    /// other node has committed.
    ///
    /// That node repeats its request, so one that cannot be served now gets no answer. A refusal would count
    /// towards giving the block up.
    pub fn handle_read_repair(&mut self, peer: NodeId, damage: Damage, committed: Option<EntryId>) {
        let partition = damage.partition;
        let replication = &mut self.state.partition_mut(partition).replication;
        if !replication.is_on_disk() || replication.generation() != damage.generation {
            debug!(%partition, %peer, "ignoring a request to repair a generation that is not on this disk");
            return;
        }
        // The store reads the messages, and `answer_repair` sends them. If this replica has only the first
        // ones, a refusal would let the other node give those up too.
        let end = replication.applied().min(damage.to);
        if end > damage.from {
            let needs = Position { generation: damage.generation, offset: end };
            let kind = ReadKind::Repair(damage.from);
            self.state.storage.queue_read(Reader::Repair(peer, damage), partition, needs, end, kind);
            return;
        }
        debug!(%partition, %peer, to = damage.to.0, "cannot repair messages that are not committed here");
        // A leader decides its commits itself, and does not take them from the node that asks.
        if replication.leader_epoch().is_some() {
            return;
        }
        // If this replica or its leader has just started, it learns of earlier commits only by copying the
        // messages (D8, D10). The leader can't read them if it is the one that asks. If they are in the tail,
        // they can be read for the next request.
        let has_messages = committed.is_some_and(|committed| replication.commit_up_to(committed));
        let leader = self.turn.routes().record(partition).and_then(|record| record.leader);
        // Otherwise this replica and its leader would wait for each other for ever.
        if !has_messages && leader == Some(peer) {
            // An answer without a chunk says that this replica has no copy.
            self.outbox.answer(peer, partition, PeerMessage::Repair(damage, None));
        }
    }

    /// Sends what the store has read for a repair to the node that has asked for it.
    pub(super) fn answer_repair(&mut self, peer: NodeId, damage: Damage, result: ReadResult) {
        let partition = damage.partition;
        let chunk = match result {
            ReadResult::Chunk(chunk) => chunk,
            // `Missing` means that the replica was reset or deleted since the request. The other node will
            // ask again if it has to. The store gives none of the other results for a repair.
            ReadResult::Missing | ReadResult::Damaged | ReadResult::Page(_) | ReadResult::Trim(_) => {
                debug!(
                    %partition,
                    %peer,
                    "dropping a request to repair a generation that the store does not have"
                );
                return;
            }
        };
        self.outbox.answer(peer, partition, PeerMessage::Repair(damage, Some(chunk)));
    }

    /// Handles the answer of another replica. A complete copy goes to the store with the next write. After
    /// any other answer, that node is not asked again for this block.
    pub fn handle_repair(&mut self, peer: NodeId, damage: Damage, chunk: Option<Box<SnapshotChunk>>) {
        let partition = damage.partition;
        // All other replicas were asked at once, so another answer may have repaired the block already.
        let Some(repair) = self.state.repairs.by_damage.get_mut(&damage) else {
            debug!(%partition, %peer, "ignoring a repair of a block that is not damaged");
            return;
        };
        let Some(chunk) = repair.handle_answer(peer, damage, chunk) else {
            debug!(
                %partition,
                %peer,
                to = damage.to.0,
                "another replica has no complete copy of a damaged block"
            );
            return;
        };
        debug!(%partition, %peer, from = chunk.from.0, to = chunk.to.0, "repairing a damaged block");
        self.state.storage.repairs.push((damage, *chunk));
        self.state.storage.write_by(AT_ONCE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_model::class::PartitionId;
    use multibeam_model::entry::Entry;
    use multibeam_wire::Generation;
    use std::sync::Arc;

    fn damage() -> Damage {
        let partition = PartitionId::from_number(0);
        Damage { partition, generation: Generation(1), from: Offset(1), to: Offset(9) }
    }

    #[test]
    fn only_the_messages_that_all_replicas_lack_are_given_up() {
        let damage = damage();
        let mut repair = Repair::default();
        assert_eq!(repair.handle_answer(NodeId(1), damage, None), None);
        assert_eq!(repair.merged_chunk(damage), SnapshotChunk::lost(damage.from, damage.to));

        for (peer, to) in [(NodeId(2), Offset(3)), (NodeId(3), Offset(5))] {
            let lost = Box::new(SnapshotChunk::lost(damage.from, to));
            assert_eq!(repair.handle_answer(peer, damage, Some(lost)), None);
        }
        assert_eq!(repair.merged_chunk(damage), SnapshotChunk::lost(damage.from, Offset(3)));
    }

    /// A message of a topic, with the predecessor that a replica states for it.
    fn message(topic: &str, offset: u64, prev: u64) -> Retained {
        let entry = Arc::new(Entry { topic: topic.into(), ..Entry::default() });
        Retained { offset: Offset(offset), prev: Offset(prev), entry }
    }

    fn answer_with_incomplete_copy(repair: &mut Repair, peer: NodeId, to: Offset, messages: Vec<Retained>) {
        let chunk = SnapshotChunk::lost_except(damage().from, to, messages);
        assert_eq!(repair.handle_answer(peer, damage(), Some(Box::new(chunk))), None);
    }

    #[test]
    fn complete_copy_is_used_after_an_incomplete_one() {
        let mut repair = Repair::default();
        answer_with_incomplete_copy(&mut repair, NodeId(1), Offset(9), vec![message("a", 2, 0)]);

        let retained = vec![message("a", 2, 0), message("a", 9, 2)];
        let complete = SnapshotChunk { from: Offset(1), to: Offset(9), retained, ..SnapshotChunk::default() };
        let answer = Some(Box::new(complete));
        assert_eq!(repair.handle_answer(NodeId(2), damage(), answer.clone()), answer);
    }

    #[test]
    fn incomplete_copies_are_merged_up_to_the_end_of_the_shortest() {
        let mut repair = Repair::default();
        let longer = vec![message("a", 2, 0), message("a", 6, 2)];
        answer_with_incomplete_copy(&mut repair, NodeId(1), Offset(9), longer);
        answer_with_incomplete_copy(&mut repair, NodeId(2), Offset(5), vec![message("b", 4, 0)]);

        // The second node may have an intact copy of the rest.
        let merged = repair.merged_chunk(damage());
        assert_eq!((merged.to, merged.is_incomplete), (Offset(5), true));
        assert_eq!(merged.retained, [message("a", 2, 0), message("b", 4, 0)]);
    }

    #[test]
    fn merged_message_skips_no_predecessor_that_another_replica_knows() {
        let mut repair = Repair::default();
        let first = vec![message("a", 2, 1), message("b", 6, 3)];
        answer_with_incomplete_copy(&mut repair, NodeId(1), Offset(9), first);
        let second = vec![message("a", 4, 1), message("b", 6, 1)];
        answer_with_incomplete_copy(&mut repair, NodeId(2), Offset(9), second);

        let merged = repair.merged_chunk(damage());
        assert_eq!(merged.retained, [message("a", 2, 1), message("a", 4, 2), message("b", 6, 3)]);
    }
}
