//! The part of [`Replication`] that lets a log continue in a new generation, instead of being discarded (D19, D21).

use super::{Ancestors, Committed, Replication, SnapshotChunk};
use crate::broker::mail::store::Change;
use crate::mutations::{self, Mutation};
use multibeam_wire::{Generation, Offset, Position};

impl Replication {
    /// Begins a generation with the log of this replica, which the record says is committed up to `kept`. The rest of the tail stays
    /// uncommitted.
    pub(super) fn relabel_as_leader(&mut self, generation: Generation, kept: Position) {
        if generation <= self.generation || mutations::on(Mutation::BestCopyDiscarded) {
            return;
        }
        if self.generation == kept.generation {
            self.relabel(generation);
        }
        self.begin(generation);
        if self.end() >= kept.offset {
            self.commit = self.commit.max(kept.offset);
        } else {
            self.skip_to(kept.offset);
        }
    }

    /// Treats the messages up to an offset as lost, because this log has become shorter since the controller asked for it. Cursors and other
    /// replicas rely on the record, so these offsets must not be used for new messages.
    fn skip_to(&mut self, to: Offset) {
        let is_incomplete = self.is_on_disk();
        self.store_chunk(SnapshotChunk {
            from: self.applied,
            to,
            evicted_to: to,
            is_incomplete,
            has_evicted_producers: true,
            ..SnapshotChunk::default()
        });
    }

    /// Follows the leader of a later generation with the present log, if that generation has all that is committed here. The leader replaces
    /// the tail, as it does for any replica that is not in sync.
    pub(super) fn relabel_as_follower(
        &mut self,
        generation: Generation,
        leader_epoch: u64,
        ancestors: &Ancestors,
    ) {
        let common = ancestors.common_offset(self.generation);
        let agrees = self.commit <= common || mutations::on(Mutation::DivergedLogKept);
        if common > Offset(0) && agrees && !mutations::on(Mutation::CommonLogDiscarded) {
            self.accepted_epoch = leader_epoch;
            self.leader = None;
            self.source = None;
            self.relabel(generation);
        }
    }

    fn relabel(&mut self, generation: Generation) {
        if self.end() > Offset(0) {
            self.generation = generation;
            self.record(|| Change::Relabel(generation));
            self.changes.push_back(Committed::Relabelled(Position { generation, offset: self.applied }));
        }
    }

    /// Whether [`Replication::poll_commit`] has still to return [`Committed::Relabelled`].
    pub(crate) fn has_unpolled_relabel(&self) -> bool {
        self.changes.iter().any(|change| matches!(change, Committed::Relabelled(_)))
    }
}
