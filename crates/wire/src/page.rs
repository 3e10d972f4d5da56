//! [`Page`]: assembles a page of history from what a temporary subscription delivers. The HTTP API and the
//! Rust SDK both use it.
//!
//! Each partition delivers its messages oldest first, and the partitions arrive in any order. The page keeps
//! the oldest or the newest messages by time, and drops the others as they arrive, so it never holds more
//! than its limits.

use crate::limits::RECENT_MAX;
use crate::{GapReason, Generation, Offset, PartitionId, Position};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Which end of the history a page keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// The oldest messages.
    Forwards,
    /// The newest messages.
    Backwards,
}

/// Which messages a page takes. `T` is the type of their times.
#[derive(Clone, Copy, Debug)]
pub struct Limits<T> {
    /// Older messages are left out. They can come if the node was lagging when the subscription began.
    pub since: T,
    /// The most messages in the page.
    pub messages_max: usize,
    /// The page takes no further message once its messages have more bytes than this.
    pub bytes_max: usize,
}

/// The range of one partition that a page is read from.
#[derive(Clone, Copy, Debug)]
pub struct Source {
    /// The partition.
    pub partition: PartitionId,
    /// The position after which the subscription has started.
    pub from: Position,
    /// The last position that belongs to the page. Without a bound, it is the head of the partition at the
    /// start.
    pub end: Position,
    /// The generation of the partition at the start.
    pub generation: Generation,
    /// The generation of the bound, if the partition has lost messages between `end` and that bound.
    lost_in: Option<Generation>,
}

impl Source {
    /// The range of a subscription that has started after `from`, while the partition ended at `head`.
    #[must_use]
    pub fn new(partition: PartitionId, from: Position, head: Position) -> Self {
        Self { partition, from, end: head.max(from), generation: head.generation, lost_in: None }
    }

    /// Lets the range end at a bound.
    #[must_use]
    pub fn up_to(self, bound: Position) -> Self {
        // The head of a lagging node may be before the bound. The subscription gets the rest when that node
        // has caught up.
        let end = if bound.generation == self.end.generation { bound } else { bound.min(self.end) };
        Self { end, ..self }
    }

    /// The range of a page before a cursor, which has the position `own` in this partition, and `all` these
    /// positions. `has_gap` is that flag of the node's answer.
    #[must_use]
    pub fn before(self, own: Option<Position>, all: impl Iterator<Item = Position>, has_gap: bool) -> Self {
        if let Some(bound) = own.filter(|bound| bound.generation >= self.from.generation) {
            return self.up_to(bound);
        }
        // The node has reported as the head how much of the range a child or a later generation has. If that
        // is nothing, no later page has a message of the partition either.
        let end = if self.from < self.end { self.end } else { Position { offset: Offset(0), ..self.end } };
        let earlier = all.filter(|position| position.generation < end.generation);
        let lost = has_gap.then(|| own.or_else(|| earlier.max())).flatten();
        Self { end, lost_in: lost.map(|bound| bound.generation), ..self }
    }
}

/// The reason of a gap. A merged gap has the most severe reason of its parts, so that it never hides a loss.
pub trait Reason: Copy + From<GapReason> + PartialEq {
    /// A higher number is more severe.
    fn severity(self) -> u8;
}

impl Reason for GapReason {
    fn severity(self) -> u8 {
        match self {
            Self::Expired => 0,
            Self::Conflated => 1,
            Self::Uncertain => 2,
            Self::Overflow => 3,
            Self::Generation => 4,
        }
    }
}

/// Messages of a partition that are missing from a page.
#[derive(Clone, Copy, Debug)]
pub struct Gap<R> {
    /// The last position before the gap.
    pub from: Position,
    /// The last position in the gap.
    pub to: Position,
    /// Why the messages are missing.
    pub reason: R,
}

/// An element of a page.
#[derive(Debug)]
pub enum Item<M, R> {
    /// A message, in the form that was given to [`Page::add_message`].
    Message(M),
    /// Missing messages.
    Gap(Gap<R>),
}

/// A page that is being read. Its messages have the type `M` and times of type `T`, and its gaps have reasons
/// of type `R`.
#[derive(Debug)]
pub struct Page<T, M, R> {
    direction: Direction,
    limits: Limits<T>,
    partitions: BTreeMap<PartitionId, Partition<T, M, R>>,
    /// Partitions that have not reached their end.
    reading: BTreeSet<PartitionId>,
    /// Time, partition and position of the messages in `partitions`, which is the order of the page, and
    /// their sizes.
    messages: BTreeMap<(T, PartitionId, Position), usize>,
    bytes: usize,
    has_dropped: bool,
    generation: Generation,
}

/// The share of one partition in a page.
#[derive(Debug)]
struct Partition<T, M, R> {
    /// The last position that belongs to the page.
    end: Position,
    /// The last item, which stands for [`Source::lost_in`].
    lost: Option<Gap<R>>,
    items: VecDeque<Timed<T, M, R>>,
    /// One of its messages was beyond the far end of the page.
    has_dropped: bool,
}

#[derive(Debug)]
struct Timed<T, M, R> {
    /// A gap has the time of the item before it, and none if it is the first.
    time: Option<T>,
    item: Item<M, R>,
}

/// The result of [`Page::finish`].
#[derive(Debug)]
pub struct Finished<M, R> {
    /// Messages and gaps, oldest first in both directions: by time, then partition, then position.
    pub items: Vec<(PartitionId, Item<M, R>)>,
    /// The sum of the sizes of the messages.
    pub bytes: usize,
    /// Where the next page begins in each partition.
    pub next: BTreeMap<PartitionId, Position>,
    /// Whether there are further messages in this direction.
    pub has_more: bool,
    /// The latest generation of the partitions. Earlier generations have left no messages.
    pub generation: Generation,
}

impl<M, R: Reason> Finished<M, R> {
    /// Lets the first uncertain gap of each partition stand for the later ones, as it does for a filter.
    #[must_use]
    pub fn with_ranges(self) -> Self {
        let mut items = Vec::with_capacity(self.items.len());
        let mut first_gaps = BTreeMap::new();
        for (id, item) in self.items {
            if let Item::Gap(gap) = &item
                && gap.reason == GapReason::Uncertain.into()
                && let first = *first_gaps.entry((id, gap.to.generation)).or_insert(items.len())
                && let Some((_, Item::Gap(first))) = items.get_mut(first)
            {
                first.to = first.to.max(gap.to);
            } else {
                items.push((id, item));
            }
        }
        Self { items, ..self }
    }
}

impl<T, M, R> Timed<T, M, R> {
    const fn is_gap(&self) -> bool {
        matches!(self.item, Item::Gap(_))
    }
}

impl<T: Copy + Ord, M, R: Reason> Page<T, M, R> {
    /// An empty page that reads these partitions.
    #[must_use]
    pub fn new(direction: Direction, limits: Limits<T>, sources: &[Source]) -> Self {
        let mut page = Self {
            direction,
            limits,
            partitions: BTreeMap::new(),
            reading: BTreeSet::new(),
            messages: BTreeMap::new(),
            bytes: 0,
            has_dropped: false,
            generation: Generation::default(),
        };
        page.read_anew(sources);
        page
    }

    /// Begins to read these partitions, in place of what the page has of them.
    pub fn read_anew(&mut self, sources: &[Source]) {
        for &Source { partition, from, end, generation, lost_in } in sources {
            let reason = GapReason::Generation.into();
            let lost =
                lost_in.map(|generation| Gap { from: Position { generation, ..end }, to: end, reason });
            self.partitions
                .insert(partition, Partition { end, lost, items: VecDeque::new(), has_dropped: false });
            self.reading.extend((from < end).then_some(partition));
            self.generation = self.generation.max(generation);
        }
        let anew: BTreeSet<PartitionId> = sources.iter().map(|source| source.partition).collect();
        let former = self.messages.extract_if(.., |(_, partition, _), _| anew.contains(partition));
        self.bytes -= former.map(|(_, bytes)| bytes).sum::<usize>();
    }

    /// The partitions whose older messages may belong into a complete page of the newest ones, if each was
    /// only asked for so many. A gap may stand for some of those.
    pub fn too_short(&self, asked: usize) -> impl Iterator<Item = PartitionId> {
        let is_short = move |partition: &Partition<T, M, R>| {
            !partition.has_dropped
                && (partition.items.len() >= asked || partition.items.iter().any(Timed::is_gap))
        };
        self.partitions.iter().filter(move |(_, partition)| is_short(partition)).map(|(id, _)| *id)
    }

    /// The partitions that have not reached their end. The page is complete when there are none.
    pub fn reading(&self) -> impl Iterator<Item = PartitionId> {
        self.reading.iter().copied()
    }

    /// The sum of the sizes of the messages that it holds.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// A partition has no further message up to a position.
    pub fn add_progress(&mut self, partition: PartitionId, reached: Position) {
        self.reach(partition, reached);
    }

    /// Adds the part of a gap that belongs to the page. The partition has `reached` the end of the gap,
    /// unless that has retained messages in it.
    pub fn add_gap(&mut self, partition: PartitionId, gap: Gap<R>, reached: Position) {
        let is_forwards = self.direction == Direction::Forwards;
        let Some(Partition { end, items, .. }) = self.reach(partition, reached) else { return };
        // A gap into a new generation ends after the messages that this has kept from the earlier one. That
        // is past the end of the page if the generation has begun since, or if the node is still catching up.
        // The page goes on to there, so that there is only one gap and no message comes twice.
        if gap.to.generation > gap.from.generation && is_forwards {
            *end = gap.to.max(*end);
        }
        let to = gap.to.min(*end);
        let is_third = items.iter().rev().take_while(|item| item.is_gap()).count() == 2;
        match items.back_mut() {
            // Further gaps in a row are merged, so that the limit of messages also limits the gaps.
            Some(Timed { item: Item::Gap(last), .. }) if is_third => {
                last.to = to.max(last.to);
                last.reason = std::cmp::max_by_key(last.reason, gap.reason, |reason| reason.severity());
            }
            last => {
                let time = last.and_then(|last| last.time);
                items.push_back(Timed { time, item: Item::Gap(Gap { to, ..gap }) });
            }
        }
    }

    /// Adds a message if it belongs to the page. Only then is `make` called, which returns the message and
    /// its size in bytes.
    pub fn add_message(
        &mut self,
        partition: PartitionId,
        position: Position,
        time: T,
        make: impl FnOnce() -> (M, usize),
    ) {
        let is_too_old = time < self.limits.since;
        let Some(Partition { end, items, .. }) = self.reach(partition, position) else { return };
        if is_too_old || position > *end {
            return;
        }
        let (message, bytes) = make();
        // Times go back after a clock was far ahead, and the page has to keep the order of the partition.
        let time = items.back().and_then(|last| last.time).map_or(time, |last| last.max(time));
        items.push_back(Timed { time: Some(time), item: Item::Message(message) });
        self.messages.insert((time, partition, position), bytes);
        self.bytes += bytes;
        self.drop_excess();
    }

    /// Puts the items in order, and tells where the next page begins.
    #[must_use]
    pub fn finish(mut self) -> Finished<M, R> {
        let is_backwards = self.direction == Direction::Backwards;
        // A replay has at most `RECENT_MAX` messages of a partition, so it can't show that there is one more.
        let has_more = self.has_dropped || (is_backwards && self.messages.len() == RECENT_MAX as usize);
        let mut next: BTreeMap<_, _> =
            self.partitions.iter().map(|(id, partition)| (*id, partition.end)).collect();
        if is_backwards {
            next.extend(self.messages.keys().rev().map(|&(_, id, position)| (id, position.previous())));
        }
        if is_backwards && has_more {
            // The gaps before the oldest message of a partition belong to the next page.
            for Partition { items, .. } in self.partitions.values_mut() {
                while items.pop_front_if(|item| item.is_gap()).is_some() {}
            }
        }
        let mut items = Vec::new();
        for (id, mut partition) in self.partitions {
            let time = partition.items.back().and_then(|last| last.time);
            partition.items.extend(partition.lost.map(|gap| Timed { time, item: Item::Gap(gap) }));
            items.extend(partition.items.into_iter().map(|timed| (id, timed)));
        }
        items.sort_by_key(|(_, timed)| timed.time);
        let items = items.into_iter().map(|(id, timed)| (id, timed.item)).collect();
        Finished { items, bytes: self.bytes, next, has_more, generation: self.generation }
    }

    /// A partition has reached this position. Returns that partition unless it had reached its end before.
    fn reach(&mut self, id: PartitionId, reached: Position) -> Option<&mut Partition<T, M, R>> {
        let partition = self.partitions.get_mut(&id).filter(|_| self.reading.contains(&id))?;
        if reached >= partition.end {
            self.reading.remove(&id);
        }
        Some(partition)
    }

    /// Drops the messages at the far end of the page that exceed its limits, and the gaps beyond them.
    fn drop_excess(&mut self) {
        loop {
            let has_too_many = self.messages.len() > self.limits.messages_max;
            let farthest = match self.direction {
                Direction::Forwards => self.messages.last_entry(),
                Direction::Backwards => self.messages.first_entry(),
            };
            let excess =
                farthest.filter(|entry| has_too_many || self.bytes - entry.get() > self.limits.bytes_max);
            let Some(((_, id, position), bytes)) = excess.map(|entry| entry.remove_entry()) else { return };
            let partition = self.partitions.get_mut(&id).expect("each message has a partition");
            self.bytes -= bytes;
            self.has_dropped = true;
            partition.has_dropped = true;
            match self.direction {
                Direction::Forwards => {
                    while partition.items.pop_back().is_some_and(|item| item.is_gap()) {}
                    partition.end = position.previous();
                    self.reading.remove(&id);
                }
                Direction::Backwards => {
                    while partition.items.pop_front().is_some_and(|item| item.is_gap()) {}
                }
            }
            if partition.items.len() < partition.items.capacity() / 4 {
                partition.items.shrink_to(2 * partition.items.len());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_keeps_its_order_if_its_times_go_back() {
        let partition = PartitionId(0);
        let limits = Limits { since: 0, messages_max: 2, bytes_max: 100 };
        let source = Source::new(partition, Position::new(1, 0), Position::new(1, 3));
        let mut page = Page::<u64, u64, GapReason>::new(Direction::Backwards, limits, &[source]);
        for (offset, time) in [(1, 900), (2, 901), (3, 5)] {
            page.add_message(partition, Position::new(1, offset), time, || (offset, 1));
        }
        assert!(matches!(page.finish().items[..], [(_, Item::Message(2)), (_, Item::Message(3))]));
    }

    #[test]
    fn gap_into_a_new_generation_is_not_cut_at_the_head_of_a_lagging_node() {
        let partition = PartitionId(0);
        let (from, head, kept) = (Position::new(1, 43), Position::new(2, 21), Position::new(2, 23));
        let limits = Limits { since: 0, messages_max: 10, bytes_max: 100 };
        let source = Source::new(partition, from, head);
        let mut page = Page::<u64, (), _>::new(Direction::Forwards, limits, &[source]);
        page.add_gap(partition, Gap { from, to: kept, reason: GapReason::Generation }, kept);
        assert_eq!(page.finish().next[&partition], kept);
    }
}
