//! [`Page`]: a page of history that is being read.
//!
//! Each partition delivers its messages oldest first, and the partitions arrive in any order. The page keeps the oldest or the newest
//! messages by time, and drops the others as they arrive, so it never holds more than its limits.

use crate::broker::mail::call::{HISTORY_BYTES_MAX, HistoryRange, HistoryRequest};
use crate::broker::subscription::delivery::Gap;
use crate::class::PartitionId;
use crate::http::{Event, Message, put};
use crate::mutations::{self, Mutation};
use multibeam_wire::limits::RECENT_MAX;
use multibeam_wire::{self as wire, GapReason, Offset, Position, SavedCursor, TopicFilter};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Where the subscription has started in a partition, and the last position there at that time.
pub(super) struct Part {
    pub(super) partition: PartitionId,
    pub(super) from: Position,
    pub(super) head: Position,
}

#[derive(Debug)]
pub(super) struct Page {
    is_backwards: bool,
    /// Older messages are left out. They can come if the node was lagging when the subscription began.
    since_ms: u64,
    limit: usize,
    partitions: BTreeMap<PartitionId, Partition>,
    /// Partitions that have not reached their end.
    reading: BTreeSet<PartitionId>,
    /// Time, partition and position of the messages in `partitions`, which is the order of the page, and their sizes.
    messages: BTreeMap<(u64, PartitionId, Position), usize>,
    bytes: usize,
    has_dropped: bool,
}

/// The share of one partition in a page.
#[derive(Debug)]
struct Partition {
    /// The last position that belongs to the page.
    end: Position,
    /// Messages and gaps with their times. A gap has the time of the item before it.
    items: VecDeque<(u64, Item)>,
}

#[derive(Debug)]
enum Item {
    /// As JSON.
    Message(Box<[u8]>),
    Gap(Gap),
}

const fn is_gap((_, item): &(u64, Item)) -> bool {
    matches!(item, Item::Gap(_))
}

/// A merged gap has the most severe reason of its parts, so that it never hides a loss.
const fn severity(reason: &GapReason) -> u8 {
    match reason {
        GapReason::Expired => 0,
        GapReason::Conflated => 1,
        GapReason::Uncertain => 2,
        GapReason::Overflow => 3,
        GapReason::Generation => 4,
    }
}

impl Page {
    pub(super) fn new(request: &HistoryRequest, parts: &[Part]) -> Self {
        // The head of a lagging replica may be before the bound. The subscription gets the rest when it has caught up.
        let up_to = |bound: Position, part: &Part| {
            if bound.generation == part.head.generation { bound } else { bound.min(part.head) }
        };
        let end = |part: &Part| match &request.range {
            HistoryRange::Before(SavedCursor::Topic(bound)) => up_to(*bound, part),
            // A partition that the cursor does not have was added later, so it has no older messages.
            HistoryRange::Before(SavedCursor::Filter(bounds)) => {
                up_to(*bounds.get(&wire::PartitionId(part.partition.number())).unwrap_or(&part.from), part)
            }
            HistoryRange::Newest | HistoryRange::Oldest | HistoryRange::Since(_) | HistoryRange::After(_) => {
                part.head
            }
        };
        let partition = |part: &Part| (part.partition, Partition { end: end(part), items: VecDeque::new() });
        Self {
            is_backwards: matches!(request.range, HistoryRange::Newest | HistoryRange::Before(_)),
            since_ms: if let HistoryRange::Since(time_ms) = request.range { time_ms } else { 0 },
            limit: request.limit as usize,
            partitions: parts.iter().map(partition).collect(),
            reading: parts.iter().filter(|part| part.from < end(part)).map(|part| part.partition).collect(),
            messages: BTreeMap::new(),
            bytes: 0,
            has_dropped: false,
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.reading.is_empty()
    }

    pub(super) fn handle_progress(&mut self, id: PartitionId, reached: Position) {
        self.reach(id, reached);
    }

    /// A partition has reached this position. Returns that partition unless it had reached its end before.
    fn reach(&mut self, id: PartitionId, reached: Position) -> Option<&mut Partition> {
        let partition = self.partitions.get_mut(&id).filter(|_| self.reading.contains(&id))?;
        if reached >= partition.end {
            self.reading.remove(&id);
        }
        Some(partition)
    }

    pub(super) fn handle_gap(&mut self, id: PartitionId, gap: Gap) {
        let is_backwards = self.is_backwards;
        let Some(Partition { end, items }) = self.reach(id, gap.to) else { return };
        // The partition has begun a new generation since the page began. The page goes on to its start, so that there is only one gap.
        if gap.to.generation > end.generation && !is_backwards {
            *end = gap.to;
        }
        let (to, is_third) =
            (gap.to.min(*end), items.iter().rev().take_while(|item| is_gap(item)).count() == 2);
        match items.back_mut() {
            // Further gaps in a row are merged, so that the limit of messages also limits the gaps.
            Some((_, Item::Gap(last))) if is_third => {
                (last.to, last.reason) = (to, std::cmp::max_by_key(last.reason, gap.reason, severity));
            }
            last => {
                let time_ms = last.map_or(0, |(time_ms, _)| *time_ms);
                items.push_back((time_ms, Item::Gap(Gap { to, ..gap })));
            }
        }
    }

    /// Returns the number of bytes that it has encoded.
    pub(super) fn handle_message(&mut self, message: Message<'_>) -> usize {
        let Message { partition: id, position, .. } = message;
        let (time_ms, since_ms) = (message.metadata.time_ms, self.since_ms);
        let is_wanted = |partition: &&mut Partition| position <= partition.end && time_ms >= since_ms;
        let Some(partition) = self.reach(id, position).filter(is_wanted) else { return 0 };
        let mut json = Vec::new();
        Event::Message(message).write(&mut json);
        let bytes = json.len();
        partition.items.push_back((time_ms, Item::Message(json.into())));
        self.messages.insert((time_ms, id, position), bytes);
        self.bytes += bytes;
        self.drop_excess();
        bytes
    }

    /// Drops the messages at the far end of the page that exceed its limits, and the gaps beyond them.
    fn drop_excess(&mut self) {
        let bytes_max =
            if mutations::on(Mutation::HistoryUnbounded) { usize::MAX } else { HISTORY_BYTES_MAX };
        loop {
            let count = self.messages.len();
            let farthest =
                if self.is_backwards { self.messages.first_entry() } else { self.messages.last_entry() };
            let farthest = farthest.filter(|it| count > self.limit || self.bytes - it.get() > bytes_max);
            let Some(((_, id, position), bytes)) = farthest.map(|it| it.remove_entry()) else { return };
            let partition = self.partitions.get_mut(&id).expect("each message has a partition");
            self.bytes -= bytes;
            self.has_dropped = true;
            if self.is_backwards {
                while partition.items.pop_front().as_ref().is_some_and(is_gap) {}
            } else {
                while partition.items.pop_back().as_ref().is_some_and(is_gap) {}
                partition.end = just_before(position);
                self.reading.remove(&id);
            }
            if partition.items.len() < partition.items.capacity() / 4 {
                partition.items.shrink_to(2 * partition.items.len());
            }
        }
    }

    /// The page as JSON. `topic` is the topic or filter that was read.
    pub(super) fn finish(mut self, topic: &str) -> Vec<u8> {
        // A replay has at most `RECENT_MAX` messages of a partition, so it can't show that there is one more.
        let more = self.has_dropped || self.is_backwards && self.messages.len() == RECENT_MAX as usize;
        let cursor = self.cursor(topic);
        if self.is_backwards && more {
            // The gaps before the oldest message of a partition belong to the next page.
            for Partition { items, .. } in self.partitions.values_mut() {
                items.drain(..items.iter().take_while(|item| is_gap(item)).count());
            }
        }
        let of_partitions =
            self.partitions.iter().flat_map(|(&id, it)| it.items.iter().map(move |item| (id, item)));
        let mut items: Vec<_> = of_partitions.collect();
        items.sort_by_key(|(_, (time_ms, _))| *time_ms);
        let mut json = br#"{"events":["#.to_vec();
        json.reserve(self.bytes + items.len());
        for (at, (partition, (_, item))) in items.into_iter().enumerate() {
            json.extend((at > 0).then_some(b','));
            match *item {
                Item::Message(ref message) => json.extend_from_slice(message),
                Item::Gap(Gap { from, to, reason }) => {
                    Event::Gap { topic, partition, from, to, reason: reason.label() }.write(&mut json);
                }
            }
        }
        let cursor = cursor.map_or_else(|| "null".to_owned(), |cursor| format!("\"{cursor}\""));
        put(&mut json, format_args!("],\"cursor\":{cursor},\"more\":{more}}}\n"));
        json.shrink_to_fit();
        json
    }

    /// Where the next page begins.
    fn cursor(&self, topic: &str) -> Option<SavedCursor> {
        let mut positions: BTreeMap<_, _> = self.partitions.iter().map(|(&id, it)| (id, it.end)).collect();
        if self.is_backwards {
            positions
                .extend(self.messages.keys().rev().map(|&(_, id, position)| (id, just_before(position))));
        }
        if TopicFilter::has_wildcard(topic) {
            SavedCursor::of_filter(positions.into_iter().map(|(id, at)| (wire::PartitionId(id.number()), at)))
                .ok()
        } else {
            positions.into_values().next().map(SavedCursor::Topic)
        }
    }
}

/// The position before that of a message, whose offset is at least 1.
const fn just_before(position: Position) -> Position {
    Position { offset: Offset(position.offset.0 - 1), ..position }
}
