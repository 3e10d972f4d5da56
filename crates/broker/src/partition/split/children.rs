//! [`Children`]: gives the pieces of their parents' chunks to the pending children on this home shard, and
//! confirms them once they are stored.
//!
//! A child gets each piece as a snapshot chunk, so the commits of the next turn apply it and queue its write,
//! exactly as for a replica that catches up.
//!
//! A child in memory reports no gap that its parent would not report. A snapshot only says up to which offset
//! whole topics were evicted, which would make all quiet topics uncertain. The parent therefore names each
//! topic that it still has, and the child takes over that offset only when it has reached the parent's end.

use crate::commands::pieces::{Common, CopyCommand, Piece, Pieces};
use crate::partition::Partitions;
use crate::turn::work;
use multibeam_model::class::{DropReason, PartitionId, PlanId};
use multibeam_model::replica_message::SnapshotChunk;
use multibeam_model::routes::Routes;
use multibeam_model::{ShardId, Time};
use multibeam_replication::Replication;
use multibeam_wire::{Offset, Position};
use std::collections::VecDeque;
use std::sync::Arc;
use tracing::debug;

/// The pieces that this shard has not confirmed yet. Their senders limit them.
#[derive(Debug, Default)]
pub(super) struct Children {
    /// Pieces that have still to be given to their children, in the order of their arrival.
    arrived: VecDeque<Arrived>,
    /// Pieces that their children have still to apply or to sync, in the same order.
    given: Vec<Confirmation>,
    /// Whether a child of the plan has been opened here.
    has_any: bool,
    has_any_on_disk: bool,
}

#[derive(Debug)]
struct Arrived {
    pieces: Pieces,
    confirmation: Confirmation,
}

/// What is needed to confirm the pieces of one chunk.
#[derive(Debug)]
struct Confirmation {
    sender: ShardId,
    parent: PartitionId,
    serial: u64,
    end: Position,
    /// The children that are not known to have stored the chunk.
    awaited: Vec<PartitionId>,
}

impl Children {
    pub(super) fn push(&mut self, sender: ShardId, pieces: Pieces) {
        let confirmation = Confirmation {
            sender,
            parent: pieces.parent,
            serial: pieces.serial,
            end: pieces.common.end(),
            awaited: pieces.children.iter().map(|(child, _)| *child).collect(),
        };
        self.arrived.push_back(Arrived { pieces, confirmation });
    }

    /// Forgets the plan. The pieces of the next one may have arrived already.
    pub(super) fn end_plan(&mut self) {
        *self = Self { arrived: std::mem::take(&mut self.arrived), ..Self::default() };
    }

    /// Drops the pieces of plans that have ended. After a switch, only its leader may change a child. Pieces
    /// of a plan that this shard does not know yet wait for the routes.
    #[inline]
    pub(super) fn discard_outdated(&mut self, routes: &Routes) {
        // The classes in the node's configuration say nothing about the ids of the cluster.
        let Some(classes) = &routes.classes else { return };
        self.arrived.retain(|Arrived { pieces, .. }| {
            let is_pending = classes.is_later(pieces.plan.0);
            if !is_pending {
                debug!(parent = %pieces.parent, plan = ?pieces.plan, "dropping pieces of a plan that has ended");
            }
            is_pending
        });
    }
}

impl Partitions<'_> {
    /// What this node lacks for the children on this shard, if anything. They have to go before clients or
    /// publishes would be refused for their sake (G10).
    pub(super) fn shortage(&self) -> Option<DropReason> {
        let children = &self.state.splits.children;
        let node = self.turn.routes().own.node;
        if children.has_any && self.logs.is_loan_short_with(self.state.key_loan_bytes()) {
            Some(DropReason::Memory(node))
        } else if children.has_any_on_disk && self.state.storage.status.endangers_copy() {
            Some(DropReason::Disk(node))
        } else {
            None
        }
    }

    /// Confirms the chunks that all their children on this shard have stored.
    pub(super) fn confirm_pieces(&mut self) {
        let state = &mut *self.state;
        for mut confirmation in std::mem::take(&mut state.splits.children.given) {
            let end = confirmation.end;
            confirmation.awaited.retain(|child| !has_stored(&state.partition(*child).replication, end));
            if confirmation.awaited.is_empty() {
                state.splits.send(confirmation.sender, CopyCommand::Stored { serial: confirmation.serial });
            } else {
                state.splits.children.given.push(confirmation);
            }
        }
    }

    /// Gives the pieces that have arrived to their children, for as long as one connection may work in a
    /// turn.
    pub(super) fn give_pieces(&mut self, plan: PlanId, now: Time) {
        self.state.splits.children.discard_outdated(self.turn.routes());
        let work_max = self.turn.end_of_share();
        while let Some(Arrived { pieces, .. }) = self.state.splits.children.arrived.front_mut()
            && pieces.plan == plan
        {
            // Either the children have something to apply, or pieces are left.
            self.state.splits.needs_turn = true;
            let Some((child, _)) = pieces.children.last() else {
                self.finish_giving();
                continue;
            };
            // The chunk for a piece is composed from what the child has after the piece before it.
            let child = self.state.table.get(*child);
            if child.is_some_and(|child| child.replication.has_unpolled_changes()) {
                return;
            }
            let (child, piece) = pieces.children.pop().expect("a piece is left");
            let common = Arc::clone(&pieces.common);
            if common.is_first() {
                self.begin_child(child, &common, now);
            } else {
                self.give_piece(child, piece, common);
            }
            self.state.queue_commit(child);
            self.turn.work += work::FRAME;
            if self.turn.work >= work_max {
                return;
            }
        }
    }

    /// Begins to wait for the children of the first chunk, which all have got their pieces.
    fn finish_giving(&mut self) {
        let splits = &mut self.state.splits;
        let Arrived { pieces, confirmation } =
            splits.children.arrived.pop_front().expect("pieces have arrived");
        if pieces.common.is_first() {
            // The children have discarded the earlier chunks. Their sender only needs the memory back.
            let is_discarded = |earlier: &mut Confirmation| earlier.parent == confirmation.parent;
            let discarded: Vec<Confirmation> = splits.children.given.extract_if(.., is_discarded).collect();
            for Confirmation { sender, serial, .. } in discarded {
                splits.send(sender, CopyCommand::Stored { serial });
            }
        }
        splits.children.given.push(confirmation);
    }

    /// Opens a child, and lets it begin the generation of its parent with an empty log.
    fn begin_child(&mut self, id: PartitionId, common: &Common, now: Time) {
        debug!(partition = %id, generation = common.generation.0, "beginning to fill a child");
        // No seal counts on what an earlier process has copied, because this one is in the parent's in-sync
        // set, and the change of the partition state that has put it there has cleared any seal (G4).
        self.state.storage.restored.remove(&id);
        self.state.update(id, self.turn, now);
        self.state.dedup.keys.remove_partition(id);
        let replication = &mut self.state.partition_mut(id).replication;
        replication.begin_as_child(common.generation);
        let is_on_disk = replication.is_on_disk();
        let children = &mut self.state.splits.children;
        children.has_any = true;
        children.has_any_on_disk |= is_on_disk;
    }

    /// Composes the snapshot chunk of a child from its piece and the common part, and queues it.
    fn give_piece(&mut self, id: PartitionId, piece: Piece, common: Arc<Common>) {
        let Piece { retained, owed, emptied, starts, mut numbers, values } = piece;
        self.turn.work += common.numbers.len() as u64;
        numbers.extend(&common.numbers);
        numbers.sort_by_key(|stored| stored.offset);
        let mut chunk = SnapshotChunk {
            from: common.from,
            to: common.to,
            retained,
            emptied,
            numbers,
            has_evicted_producers: common.forgotten.has_any(),
            values,
            time_ms: common.time_ms,
            ..SnapshotChunk::default()
        };
        if let Some(kept) = &common.kept_values {
            chunk.kept_values = Some(self.kept_values_of(id, kept, &chunk));
        }
        if self.state.partition(id).replication.is_on_disk() {
            chunk.evicted_to = common.unnamed_to;
            chunk.inherited_to = common.evicted_to;
            chunk.is_incomplete = common.is_incomplete;
            chunk.trims.clone_from(&common.trims);
        } else {
            // The parent's `evicted_to` follows in `inherit`.
            chunk.owed = owed;
            chunk.starts = starts;
            if let Some(intact_heads) = &common.intact_heads {
                self.follow_evictions(id, intact_heads, &common.shortened);
            }
        }
        let child = self.state.partition_mut(id);
        child.replication.add_piece(chunk);
        child.inherited = Some(common);
    }

    /// The part of the parent's kept values that belongs to a child, as [`SnapshotChunk::kept_values`]. With
    /// the whole list, each of many children would write it to the disk.
    fn kept_values_of(&mut self, id: PartitionId, kept: &[Offset], chunk: &SnapshotChunk) -> Vec<u64> {
        let earlier = self.logs.values.after(id, Offset(0)).map(|value| value.offset());
        let offsets = earlier
            .filter(|offset| kept.binary_search(offset).is_ok())
            .chain(chunk.values.iter().map(|(offset, _)| *offset));
        let distances: Vec<u64> =
            offsets.scan(0, |before, offset| Some(offset.0 - std::mem::replace(before, offset.0))).collect();
        self.turn.work += work::MATCH * distances.len() as u64;
        distances
    }

    /// Removes the topics of which the parent no longer knows what the child has. They may have had further
    /// messages that are evicted. Later chunks bring back those that still exist, each with its exact losses.
    /// The other topics lose what the parent has evicted, because no budget evicts anything that is on loan.
    fn follow_evictions(&mut self, id: PartitionId, intact_heads: &[Offset], shortened: &[(Offset, Offset)]) {
        let slots: Vec<_> = self.logs.stored_logs(id).collect();
        self.turn.work += work::MATCH * slots.len() as u64;
        for slot in slots {
            let head = self.logs[slot].head().offset;
            if intact_heads.binary_search(&head).is_err() {
                self.logs.remove(slot);
            } else if let Ok(at) = shortened.binary_search_by_key(&head, |(head, _)| *head) {
                self.logs.follow_eviction(slot, shortened[at].1);
            }
        }
    }

    /// Gives a child that has just applied a piece what its parent knows beyond a snapshot, so that it
    /// reports no gap which the parent would not have reported.
    pub(in crate::partition) fn inherit(&mut self, id: PartitionId, common: &Common) {
        let child = self.state.partition_mut(id);
        child.applied_snapshot.uncertain_to = common.uncertain_to;
        if common.is_at_end {
            child.times.replace(&common.times);
        }
        if child.replication.is_on_disk() {
            // As after a restart, the topic logs begin after the messages that are on disk.
            self.logs.note_evicted(id, common.end());
        } else if common.is_at_end {
            // A log that is opened afterwards may lack messages up to there. Before the last chunk, that
            // would also apply to the intact topics in later ones.
            self.logs.note_evicted(id, Position { offset: common.evicted_to, ..common.end() });
        }
    }
}

/// Whether a child has applied everything up to a position, and would still have it after a power loss if it
/// is on disk.
fn has_stored(child: &Replication, end: Position) -> bool {
    let is_applied = child.generation() == end.generation
        && child.applied() >= end.offset
        && !child.has_unpolled_changes();
    is_applied && (!child.is_on_disk() || child.readable() >= end)
}
