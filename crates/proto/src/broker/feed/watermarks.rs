//! [`Watermarks`]: for each partition, the position before which the topic logs of this shard have received
//! all their messages.
//!
//! Each copy of a topic log is fed separately, so one copy can get a message while an earlier message for
//! another copy still waits for a ring or a link. A client that reads several logs in one order may therefore
//! only go as far as the watermark.
//!
//! * On the home shard of a replica, the watermark is the last committed message.
//! * On the home shard of a proxy, it comes with the last message that the upstream node had to send.
//! * On any other shard, it is a message that the home shard has marked, or a command that follows the
//!   unmarked ones.
//!
//! A watermark stands still for as long as any log lags, and another user can cause that. A client that has
//! waited for some time therefore requests the progress of its own logs instead, see
//! `subscription/order_waits.rs`.

use super::{Feeds, FeedsState};
use crate::broker::base::LogSlot;
use crate::broker::base::console::topic_for_log;
use crate::broker::mail::command::ShardCommand;
use crate::broker::mail::peer_message::PeerMessage;
use crate::broker::partition::PartitionsState;
use crate::class::{ClassSet, PartitionId};
use crate::ids::ShardId;
use multibeam_wire::Position;
use std::collections::{BTreeMap, BTreeSet};
use tracing::debug;

/// Requests for progress are dropped while this many messages wait for the link. Their clients repeat them.
const QUEUED_FOR_LINK_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Watermarks {
    /// The watermarks that other shards and nodes have sent.
    received: BTreeMap<PartitionId, Position>,
    /// The partitions whose logs are moving to another source one after the other. Their watermarks stand
    /// still meanwhile.
    rerouted: BTreeSet<PartitionId>,
    /// The last message that each shard has got without a watermark, sorted by shard and partition. Unlike a
    /// tree, the list keeps its memory between bursts.
    owed: Vec<((ShardId, PartitionId), Position)>,
}

impl Watermarks {
    /// The watermark of a partition on this shard, or the default position if none is known yet.
    #[inline]
    pub(super) fn of(&self, partition: PartitionId, partitions: &PartitionsState) -> Position {
        // While logs are rerouted, some still follow the former source, so the end of the replica says
        // nothing about them.
        let committed = partitions.end_of_replica(partition).filter(|_| !self.rerouted.contains(&partition));
        committed.or_else(|| self.received.get(&partition).copied()).unwrap_or_default()
    }

    /// Notes that a shard has got a message that may have overtaken others, and so needs a watermark of at
    /// least `position`.
    pub(super) fn owe(&mut self, to: ShardId, partition: PartitionId, position: Position) {
        match self.owed.binary_search_by_key(&(to, partition), |(key, _)| *key) {
            Ok(index) => self.owed[index].1 = position.max(self.owed[index].1),
            Err(index) => self.owed.insert(index, ((to, partition), position)),
        }
    }

    pub(super) fn remove_unknown(&mut self, classes: &ClassSet) {
        self.received.retain(|partition, _| classes.contains(*partition));
        self.rerouted.retain(|partition| classes.contains(*partition));
        self.owed.retain(|((_, partition), _)| classes.contains(*partition));
    }
}

impl FeedsState {
    /// No topic log of this shard will receive a further message of the partition that lies before the
    /// result.
    #[inline]
    pub(crate) fn watermark(&self, partition: PartitionId, partitions: &PartitionsState) -> Position {
        self.watermarks.of(partition, partitions)
    }

    /// Applies a watermark that the home shard or the upstream node has sent.
    #[inline]
    pub(crate) fn raise_watermark(&mut self, partition: PartitionId, to: Position) {
        // The sender only speaks for the logs that follow it already.
        if !self.watermarks.rerouted.contains(&partition) {
            let watermark = self.watermarks.received.entry(partition).or_default();
            *watermark = to.max(*watermark);
        }
    }

    /// Takes the watermark back to `to`, because a new copy has still to receive the messages from there on.
    pub(crate) fn lower_watermark(&mut self, partition: PartitionId, to: Position) {
        self.watermarks.received.entry(partition).and_modify(|watermark| *watermark = to.min(*watermark));
    }

    /// Stops the watermark of a partition until all its logs follow their new source.
    pub(crate) fn note_rerouted(&mut self, partition: PartitionId) {
        if self.watermarks.rerouted.insert(partition) {
            debug!(%partition, "watermark stands still while topic logs change their source");
        }
    }
}

impl Feeds<'_> {
    /// Sends the watermarks that are owed to the shards that have got all their messages. Called once per
    /// turn.
    pub(crate) fn send_watermarks(&mut self) {
        self.end_finished_reroutes();
        let FeedsState { watermarks, lagging, .. } = &mut *self.state;
        let mut owed = std::mem::take(&mut watermarks.owed);
        owed.retain(|&((shard, partition), needed)| {
            let to = watermarks.of(partition, self.partitions);
            // A watermark must not overtake the messages that wait for the same ring. The slot is only taken
            // if all else holds.
            let is_sent = needed <= to
                && lagging[usize::from(shard.0)].is_empty()
                && self.outbox.quotas_mut().take(shard);
            if is_sent {
                self.outbox.send_to_shard(shard, ShardCommand::Watermark { partition, to });
            }
            !is_sent
        });
        watermarks.owed = owed;
    }

    /// Lets the watermarks of the partitions move again whose logs all follow their new source.
    fn end_finished_reroutes(&mut self) {
        let FeedsState { watermarks, scans, upstreams, .. } = &mut *self.state;
        watermarks.rerouted.retain(|partition| {
            let awaits_upstream = self.partitions.is_proxy(*partition)
                && upstreams.get(partition).is_some_and(|upstream| upstream.is_waiting());
            let is_rerouting = awaits_upstream || scans.has_scan_of(*partition);
            if !is_rerouting {
                debug!(%partition, "watermark moves again");
            }
            is_rerouting
        });
    }

    /// Asks the source of a copy for its progress. Returns false if the ring has no free slot, so that the
    /// caller has to try again. A request for another node is dropped if it cannot be sent, because its
    /// client repeats it. The *progress* of a log is a position up to which it has no further message.
    pub(crate) fn request_progress(&mut self, slot: LogSlot) -> bool {
        let log = &self.logs[slot];
        if log.is_proxied() {
            if let Some(node) = self.state.upstream_node(log.partition)
                && self.outbox.queued_answers(node) < QUEUED_FOR_LINK_MAX
            {
                self.outbox.answer(node, log.partition, PeerMessage::RequestProgress(log.name()));
            } else {
                debug!(
                    partition = %log.partition, topic = topic_for_log(&log.text),
                    "dropping a request for progress that cannot be sent upstream"
                );
            }
            return true;
        }
        let has_slot = self.outbox.quotas_mut().take(log.home);
        if has_slot {
            self.outbox.send_to_shard(log.home, ShardCommand::RequestProgress(log.name()));
        }
        has_slot
    }
}
