//! [`Watermarks`]: for each partition, the position before which the topic logs of this shard have received
//! all their messages.
//!
//! Each copy of a topic log is fed separately, so one copy can get a message while an earlier message for
//! another copy still waits for a ring or a link. A client that reads several logs in one order may therefore
//! only go as far as the watermark.
//!
//! * On the home shard of a replica, the watermark is the last committed message.
//! * On the home shard of a proxy, it comes with the last message that the upstream node had to send.
//! * On any other shard, it is a message that the home shard has flagged as such, or a command that follows
//!   the unflagged ones.
//!
//! A watermark stands still for as long as any log lags, and another user can cause that. A client that has
//! waited for some time therefore requests the progress of its own logs instead, see
//! `subscription/order_waits.rs`.
//!
//! A shard without recent messages has an old watermark. Shortly before a split, that of each parent is
//! therefore announced to all shards. It tells them that their quiet subscriptions lack nothing up to the
//! seal, so that those continue in the children without a page, see `subscription/migration.rs`.

use super::{Feeds, FeedsState};
use crate::commands::command::ShardCommand;
use crate::commands::peer_message::PeerMessage;
use crate::console::topic_for_log;
use crate::partition::PartitionsState;
use multibeam_model::ShardId;
use multibeam_model::class::{ClassSet, PartitionId};
use multibeam_model::ids::LogSlot;
use multibeam_model::routes::SplitStage;
use multibeam_wire::{Offset, Position};
use std::collections::{BTreeMap, BTreeSet};
use tracing::debug;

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
    /// The parents of the pending plan whose home is this shard.
    parents: BTreeMap<PartitionId, Announcement>,
}

/// The announcements of the watermark of one parent.
#[derive(Clone, Copy, Debug)]
struct Announcement {
    /// The watermark that was announced last.
    to: Position,
    /// Whether the next one is announced. While the copy is far from complete, that is only so after new
    /// routes.
    is_due: bool,
    is_seal_near: bool,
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

    /// As [`Watermarks::of`], but on the home shard of a replica it is past the last committed message.
    fn first_missing(&self, partition: PartitionId, partitions: &PartitionsState) -> Position {
        let committed = partitions.end_of_replica(partition).filter(|_| !self.rerouted.contains(&partition));
        committed.map_or_else(|| self.of(partition, partitions), Position::next)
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

    /// The topic logs of this shard have received all messages of a partition up to and including the result.
    pub(crate) fn received_to(&self, partition: PartitionId, partitions: &PartitionsState) -> Position {
        let Position { generation, offset } = self.watermarks.first_missing(partition, partitions);
        Position { generation, offset: Offset(offset.0.saturating_sub(1)) }
    }

    /// Applies a watermark that the home shard or the upstream node has sent.
    #[inline]
    pub fn raise_watermark(&mut self, partition: PartitionId, to: Position) {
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
    pub fn note_rerouted(&mut self, partition: PartitionId) {
        if self.watermarks.rerouted.insert(partition) {
            debug!(%partition, "watermark stands still while topic logs change their source");
        }
    }
}

impl Feeds<'_> {
    /// Sends the watermarks that are due for the shards that have got all their messages. Called once per
    /// turn.
    pub(crate) fn send_watermarks(&mut self) {
        self.end_finished_reroutes();
        if !self.state.watermarks.parents.is_empty() {
            self.announce_watermarks();
        }
        let FeedsState { watermarks, lagging, .. } = &mut *self.state;
        let mut owed = std::mem::take(&mut watermarks.owed);
        owed.retain(|&((shard, partition), needed)| {
            let to = if watermarks.parents.contains_key(&partition) {
                watermarks.first_missing(partition, self.partitions)
            } else {
                watermarks.of(partition, self.partitions)
            };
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

    /// Notes which partitions of this home shard are parents in the present routes.
    pub(crate) fn watch_parents(&mut self) {
        let setup = &self.turn.setup;
        let at_home = self.turn.routes().iter().filter(|(id, _)| id.home(setup.shards) == setup.id);
        let parents = at_home.filter_map(|(id, record)| {
            let is_seal_near = record.split?.stage != SplitStage::Copying;
            Some((id, Announcement { to: Position::default(), is_due: true, is_seal_near }))
        });
        self.state.watermarks.parents = parents.collect();
    }

    /// Queues each watermark of a parent that has moved, for all other shards and for the nodes that follow
    /// logs here.
    fn announce_watermarks(&mut self) {
        let mut parents = std::mem::take(&mut self.state.watermarks.parents);
        for (partition, announcement) in parents.iter_mut().filter(|(_, announcement)| announcement.is_due) {
            let to = self.state.watermarks.first_missing(*partition, self.partitions);
            announcement.is_due = announcement.is_seal_near;
            if to <= announcement.to {
                continue;
            }
            announcement.to = to;
            for shard in self.turn.setup.other_shards() {
                self.state.watermarks.owe(shard, *partition, Position::default());
            }
            if self.partitions.end_of_replica(*partition).is_some() {
                self.send_watermark_to_nodes(*partition, to);
            }
        }
        self.state.watermarks.parents = parents;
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

    /// Asks the source of a copy for its progress: a position up to which it has no further message. Returns
    /// false if the ring has no free slot, so that the caller has to try again. A request for another node is
    /// dropped if it cannot be sent, because its client repeats it.
    pub(crate) fn request_progress(&mut self, slot: LogSlot) -> bool {
        let log = &self.logs[slot];
        if log.is_proxied() {
            if let Some(node) = self.state.upstream_node(log.partition)
                && !self.outbox.is_link_congested(node)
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
