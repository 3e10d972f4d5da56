//! How a session follows a split of its partitions. A stored session needs no work until its client returns.
//!
//! Each child inherits the cursor of its parent (G6). A packet in flight has no topic, so the session can't
//! tell which child has its message. So `is_shared` is set for the packet, and each partition that may have
//! its message (an [`Heir`]) resumes before it. Only one of them has a message at that position (G2), and
//! adopts the packet when it comes there. The packet is given up once all of them have passed it.

use super::{Cursor, Packet, Place, Session, Subscription};
use multibeam_broker::subscription::partitions_of;
use multibeam_model::class::{ClassSet, PartitionId};
use multibeam_model::limits::weight_of;
use multibeam_wire::Position;
use smallvec::SmallVec;

/// A partition that may have the messages of packets from before a split.
pub(in super::super) struct Heir {
    /// See [`ClassSet::sources_of`].
    sources: SmallVec<(PartitionId, u32), 2>,
}

impl Heir {
    pub(in super::super) fn new(partition: PartitionId, classes: &ClassSet) -> Self {
        Self { sources: classes.sources_of(partition).collect() }
    }

    /// Whether a packet is shared, and its message may be in this partition.
    pub(in super::super) fn may_have(&self, packet: &Packet) -> bool {
        let is_source = |(partition, last): &(PartitionId, u32)| {
            partition.number() == packet.place.partition && u32::from(packet.classes_version) <= *last
        };
        packet.is_shared && self.sources.iter().any(is_source)
    }
}

impl Session {
    /// Whether the cursors and packets may refer to partitions from before a switch.
    #[inline]
    pub(in super::super) fn is_before_switch(&self, classes: &ClassSet) -> bool {
        u32::from(self.classes_version) != classes.version()
    }

    /// Moves the session to the partitions of these classes, and returns the number of its cursors. This has
    /// to come before any delivery from after the switch, because a child can't inherit a cursor that has
    /// passed the seal. It needs no save, because the stored state leads to the same result.
    pub(in super::super) fn follow_switches(&mut self, classes: &ClassSet) -> usize {
        // Each switch uses up the id of a partition set, which has 16 bits too.
        self.classes_version = classes.version() as u16;
        self.in_flight.share(|packet| {
            classes.has_lost_topics_since(packet.place.partition_id(), packet.classes_version.into())
        });
        let mut count = 0;
        for index in 0..self.subscriptions.len() {
            let subscription = &mut self.subscriptions[index];
            subscription.inherit_cursors(classes);
            let Subscription { options, weight, .. } = *subscription;
            let needed = weight_of(&subscription.filter, subscription.cursors.len());
            count += subscription.cursors.len();
            // One that is not restored yet gets its weight then.
            if weight > 0 {
                self.configure(index, options, needed.max(weight as usize));
            }
        }
        count
    }
}

impl Subscription {
    /// Gives each child the cursor of its parent, and drops those of the partitions that have ended.
    pub(in super::super) fn inherit_cursors(&mut self, classes: &ClassSet) {
        if self.cursors.is_empty() {
            return;
        }
        let mut cursors = Vec::new();
        for (source, text) in self.sources() {
            let place = |partition: PartitionId| Place { source: source.0, partition: partition.number() };
            let stored = |partition| {
                let index = self.cursors.binary_search_by_key(&place(partition), |cursor| cursor.place);
                Some(self.cursors[index.ok()?])
            };
            let inherited = |child| {
                let parent = classes.inherited(child, |ancestor| Some(stored(ancestor)?.sent))?;
                let Cursor { sent, replay_to, .. } = stored(parent.partition)?;
                let replay_to = replay_to.map(|end| end.min(parent.seal.offset));
                Some(Cursor { place: place(child), sent, replay_to })
            };
            let partitions = partitions_of(classes, &text).unwrap_or_default();
            cursors.extend(partitions.into_iter().filter_map(|id| stored(id).or_else(|| inherited(id))));
        }
        cursors.sort_by_key(|cursor| cursor.place);
        self.cursors = cursors.into();
    }

    /// Whether one of its cursors may come to the message of a packet.
    pub(in super::super) fn may_find(&self, packet: &Packet, classes: &ClassSet) -> bool {
        self.cursors.iter().any(|cursor| {
            cursor.place == packet.place
                || (packet.is_shared
                    && cursor.place.source == packet.place.source
                    && Heir::new(cursor.place.partition_id(), classes).may_have(packet))
        })
    }
}

impl Packet {
    /// The position of its message, or the end of the gap that it reports.
    pub(in super::super) fn end(&self) -> Position {
        self.gap_end.unwrap_or_else(|| self.after.next())
    }
}
