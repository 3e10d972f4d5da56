//! The part of [`Replication`] that lets a log continue in a new generation, instead of being discarded (D19,
//! D21).
//!
//! When a partition has lost its in-sync replicas, the controller begins a new generation with the best copy
//! that is left. That log keeps its messages and offsets under the new generation.
//!
//! The partition state allows the chosen replica to do so only until the in-sync set changes, so a disk that
//! goes back later cannot pass its old log off as the new one. The state also has the tail epoch of the
//! chosen log. A replica that has committed less than the state says discards its tail if its tail epoch is
//! lower, or if the state has none because a snapshot was being copied. An ordinary crash discards nothing.

use crate::{Committed, Replication};
use multibeam_model::ancestors::Ancestors;
use multibeam_model::replica_message::SnapshotChunk;
use multibeam_model::routes::PartitionInfo;
use multibeam_model::store::Change;
use multibeam_wire::link::NodeId;
use multibeam_wire::{Generation, Offset, Position};
use tracing::debug;

impl Replication {
    /// Whether the log has to be synced before it continues in the new generation. That is the case if it has
    /// unsynced writes and is committed beyond the offset in the partition state, because the former leader
    /// has sent more messages after the controller asked for the log. Readers must not get those in the new
    /// generation yet, since other messages would take their offsets after a crash.
    pub(crate) fn must_sync_before_relabel(&self, info: &PartitionInfo) -> bool {
        let kept = info.ancestors.parent().filter(|_| info.keeps_log && info.generation > self.generation);
        kept.is_some_and(|kept| kept.generation == self.generation && kept.offset < self.commit)
            && self.unsynced_bytes() > 0
    }

    /// Leaves the log as it is until its writes are synced. It takes nothing more from the former leader.
    pub(crate) fn defer_record(&mut self, info: &PartitionInfo) {
        debug!(
            partition = %self.partition,
            generation = info.generation.0,
            commit = self.commit.0,
            "waiting for a sync before relabelling the log"
        );
        self.stop_leading("a new generation begins");
        self.raise_accepted_epoch(info.leader_epoch);
        self.disk.as_mut().expect("only a replica on disk has unsynced messages").has_deferred_record = true;
    }

    /// Whether the last partition state makes this replica the leader of a new generation, which can't begin
    /// before the log is synced. The caller has to call [`Replication::update`] again after each write.
    #[must_use]
    pub fn has_deferred_record(&self) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.has_deferred_record)
    }

    /// Begins a generation with the log of this replica, which the partition state says is committed up to
    /// `kept`. The rest of the tail stays uncommitted. For `tail_epoch_min`, see
    /// [`PartitionInfo::kept_tail_epoch`].
    pub(crate) fn relabel_as_leader(
        &mut self,
        generation: Generation,
        kept: Position,
        tail_epoch_min: Option<u64>,
    ) {
        // This replica has led the generation before, and has moved its log to it then.
        if generation <= self.generation {
            return;
        }
        if self.generation == kept.generation {
            let is_tail_trusted = tail_epoch_min.is_some_and(|epoch| self.log_end().tail_epoch >= epoch);
            if self.commit < kept.offset && !is_tail_trusted {
                self.discard_tail();
            }
            self.relabel_unless_empty(generation);
        }
        // This discards the log only if it has not moved to the new generation, because it is not the one
        // that was chosen.
        self.discard_if_new_generation(generation);
        if self.end() >= kept.offset {
            self.commit = self.commit.max(kept.offset);
        } else {
            self.skip_to(kept.offset);
        }
    }

    /// Discards the uncommitted entries, because the disk has gone back since the controller asked for the
    /// log. They may come from a deposed leader, and differ from what other replicas have committed.
    fn discard_tail(&mut self) {
        let epoch = self.log_end().tail_epoch;
        debug!(
            partition = %self.partition,
            tail_epoch = epoch,
            commit = self.commit.0,
            end = self.end().0,
            "discarding a tail that is older than that of the chosen log"
        );
        self.truncate_tail(self.commit);
        self.queue_for_store(Change::Open { epoch, after: self.commit, entries: Vec::new() });
    }

    /// Treats the messages up to an offset as lost, because this log has become shorter since the controller
    /// asked for it. Cursors and other replicas rely on the partition state, so these offsets must not be
    /// used for new messages.
    fn skip_to(&mut self, to: Offset) {
        debug!(
            partition = %self.partition,
            from = self.applied.0,
            to = to.0,
            "skipping offsets that the log has lost"
        );
        // A chunk without messages commits the range. Readers get a gap for it, and retries of its messages
        // are uncertain.
        self.store_chunk(SnapshotChunk {
            from: self.applied,
            to,
            evicted_to: to,
            is_incomplete: self.is_on_disk(),
            has_evicted_producers: true,
            ..SnapshotChunk::default()
        });
    }

    /// Follows the leader of a later generation with the present log, if that generation has all that is
    /// committed here. The leader replaces the tail, as it does for any replica that is not in sync.
    /// `ancestors` tells up to which offset each earlier generation has the same messages as the leader's.
    /// Called for each ASK.
    pub(crate) fn relabel_as_follower(
        &mut self,
        leader: NodeId,
        generation: Generation,
        leader_epoch: u64,
        ancestors: &Ancestors,
    ) {
        let common = ancestors.common_offset(self.generation);
        // This is the usual case: the replica is in the leader's generation already, or in an unrelated one.
        if common == Offset(0) {
            return;
        }
        // After `common`, the new generation has other messages, and committed ones cannot be replaced.
        if self.commit > common {
            debug!(
                partition = %self.partition,
                %leader,
                commit = self.commit.0,
                common = common.0,
                "not relabelling a log that has diverged from the new generation"
            );
            return;
        }
        self.accept_leader(leader, leader_epoch);
        self.relabel_unless_empty(generation);
    }

    /// Moves the log to a generation, and lets the store and the home shard do the same. An empty log has
    /// nothing to keep, and begins the generation in the usual way.
    fn relabel_unless_empty(&mut self, generation: Generation) {
        if self.end() == Offset(0) {
            return;
        }
        debug!(
            partition = %self.partition,
            from = self.generation.0,
            generation = generation.0,
            commit = self.commit.0,
            end = self.end().0,
            "relabelling the log"
        );
        self.generation = generation;
        self.queue_for_store(Change::Relabel(generation));
        self.changes.push_back(Committed::Relabelled(Position { generation, offset: self.applied }));
    }

    /// Whether [`Replication::poll_commit`] has still to return [`Committed::Relabelled`].
    pub fn has_unpolled_relabel(&self) -> bool {
        self.changes.iter().any(|change| matches!(change, Committed::Relabelled(_)))
    }
}
