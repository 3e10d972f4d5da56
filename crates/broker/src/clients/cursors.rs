//! The subscriptions of a client: one cursor into a topic log for each, and a round-robin queue of those that
//! have something to deliver.
//!
//! A subscription to a filter has one [`Sub`] for each partition, all with the same id. A `Sub` keeps its
//! index, because its topic log refers to it.
//!
//! The queue of pending cursors is a linked list through the entries themselves, so it needs no memory of its
//! own.

mod entries;

pub(crate) use entries::INDEXED_BYTES;

use crate::numbers::RequestNumber;
use entries::{Entries, SEARCHED_MAX};
use multibeam_model::ids::{LogSlot, SubIndex};
use multibeam_wire::{ChannelId, Position, SubscriptionId};
use std::collections::BTreeSet;
use std::ops::{Index, IndexMut};

/// In [`Sub::next`], the end of the queue. In [`Sub::log`], a free entry.
const NONE: u32 = u32::MAX;

/// In [`Sub::next`], a subscription that is not in the queue.
const UNQUEUED: u32 = u32::MAX - 1;

/// A subscription to one topic log.
#[derive(Clone, Copy, Debug)]
pub struct Sub {
    /// Chosen by the client.
    pub(crate) id: SubscriptionId,
    pub(crate) log: LogSlot,
    /// Its index among the subscribers of that log.
    pub(crate) subscriber: u32,
    /// The next entry in the queue of pending subscriptions.
    next: SubIndex,
    /// The last position that was sent to the client. While it waits, the position at which it is to resume.
    pub cursor: Position,
    pub(crate) state: SubState,
}

// Each client has space for two of them.
const _: () = assert!(size_of::<Sub>() == 48);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubState {
    Waiting(Waiting),
    Active {
        /// Tells its deliveries from those of the client's other subscriptions.
        channel: ChannelId,
        /// Index of the next message in the topic log. It is not used while the subscription reads pages.
        next_index: u64,
        /// It has sent a message or a gap. A gap before that does not show that the client is slow.
        has_delivered: bool,
        /// It catches up by pages instead of reading its topic log.
        reads_pages: bool,
        reports: Reported,
    },
}

/// What the answer to a subscription has as the end offset of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reported {
    Head,
    ReplayEnd,
    /// The replay ends before the requested offset, because a new generation has lost the rest.
    ShortenedReplayEnd,
}

/// A subscription that waits for the state of its topic log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Waiting {
    pub(crate) start: StartKind,
    /// `None` for the system subscription, and for one that waits again after a split.
    pub(crate) request: Option<RequestNumber>,
    /// The request was answered without this partition, which starts later.
    pub(crate) is_answered: bool,
    /// The client does not learn of this partition before it has started, unless it turns out to be out of
    /// reach. That is so for the lanes of a member of a group, and after a split.
    pub(crate) is_hidden: bool,
    /// Replies of the home shard that have to arrive before the state is newer than the subscription.
    pub(crate) replies_needed: u8,
}

impl Waiting {
    /// Whether an answer to the client is due, which has to list this partition.
    pub(crate) const fn is_answer_owed(self) -> bool {
        !self.is_answered && (self.request.is_some() || self.is_hidden)
    }
}

/// Where a subscription is to start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StartKind {
    /// With the next message that is stored.
    New,
    /// With the last message of each topic.
    Last,
    /// With the oldest retained message, after a gap if earlier ones are known to be gone.
    First,
    /// With the oldest retained message, without such a gap.
    Oldest,
    /// After the position that the client has named.
    After,
    /// After the position that the client has in an ancestor of the partition (G6).
    Inherited,
}

impl Sub {
    const FREE: Self = Self {
        id: SubscriptionId(0),
        log: NONE,
        subscriber: 0,
        next: UNQUEUED,
        cursor: Position::new(0, 0),
        state: SubState::Active {
            channel: ChannelId(0),
            next_index: 0,
            has_delivered: false,
            reads_pages: false,
            reports: Reported::Head,
        },
    };

    pub(crate) const fn new(
        id: SubscriptionId,
        log: LogSlot,
        subscriber: u32,
        cursor: Position,
        waiting: Waiting,
    ) -> Self {
        Self { id, log, subscriber, next: UNQUEUED, cursor, state: SubState::Waiting(waiting) }
    }

    pub(crate) const fn waiting(&self) -> Option<Waiting> {
        if let SubState::Waiting(waiting) = self.state { Some(waiting) } else { None }
    }

    pub(crate) const fn waiting_mut(&mut self) -> Option<&mut Waiting> {
        if let SubState::Waiting(waiting) = &mut self.state { Some(waiting) } else { None }
    }

    pub const fn is_waiting(&self) -> bool {
        self.waiting().is_some()
    }

    /// The request of a waiting subscription.
    pub(crate) fn request(&self) -> Option<RequestNumber> {
        self.waiting()?.request
    }

    /// The position at which a waiting subscription is to resume, if it was given one.
    pub(crate) fn resumes_at(&self) -> Option<Position> {
        matches!(self.waiting()?.start, StartKind::After | StartKind::Inherited).then_some(self.cursor)
    }

    /// Whether a waiting subscription resumes at a position that its client has for this very partition.
    pub(crate) fn has_own_position(&self) -> bool {
        self.waiting().is_some_and(|waiting| waiting.start == StartKind::After)
            && self.cursor != Position::default()
    }

    pub(crate) const fn reads_pages(&self) -> bool {
        matches!(self.state, SubState::Active { reads_pages: true, .. })
    }

    pub(crate) const fn is_pending(&self) -> bool {
        self.next != UNQUEUED
    }

    const fn is_free(&self) -> bool {
        self.log == NONE
    }
}

/// All subscriptions of a client. Indexing panics if there is no subscription at the index.
#[derive(Debug)]
pub struct Cursors {
    /// The last entry is never free.
    entries: Entries,
    /// The ends of the queue of pending subscriptions.
    first: SubIndex,
    last: SubIndex,
}

impl Default for Cursors {
    fn default() -> Self {
        Self { entries: Entries::EMPTY, first: NONE, last: NONE }
    }
}

impl Index<SubIndex> for Cursors {
    type Output = Sub;

    #[inline]
    #[track_caller]
    fn index(&self, index: SubIndex) -> &Sub {
        self.at(index).expect("the index has a subscription")
    }
}

impl IndexMut<SubIndex> for Cursors {
    #[inline]
    #[track_caller]
    fn index_mut(&mut self, index: SubIndex) -> &mut Sub {
        self.entries
            .get_mut(index as usize)
            .filter(|sub| !sub.is_free())
            .expect("the index has a subscription")
    }
}

impl Cursors {
    /// All indexes are below this, so it is an upper bound of the number of subscriptions.
    pub(crate) fn end(&self) -> SubIndex {
        self.entries.len() as SubIndex
    }

    /// The memory that it takes outside of the row of its client.
    pub(crate) fn memory(&self) -> usize {
        self.entries.heap_bytes()
    }

    /// The number of cursors.
    pub(crate) fn len(&self) -> usize {
        self.entries.index().map_or_else(|| self.iter().count(), |index| index.by_id.len())
    }

    /// What the search for one subscription costs, in entries.
    pub(crate) fn searched(&self) -> usize {
        self.entries.len().min(SEARCHED_MAX)
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (SubIndex, &Sub)> {
        (0..self.end()).zip(self.entries.iter()).filter(|(_, sub)| !sub.is_free())
    }

    pub fn with_id(&self, id: SubscriptionId) -> impl DoubleEndedIterator<Item = (SubIndex, &Sub)> {
        let indexed = self
            .entries
            .index()
            .into_iter()
            .flat_map(move |index| index.by_id.range((id, 0)..=(id, SubIndex::MAX)));
        indexed.map(|(_, at)| (*at, &self[*at])).chain(self.unindexed().filter(move |(_, sub)| sub.id == id))
    }

    pub(crate) fn waiting(&self) -> impl Iterator<Item = &Sub> {
        let indexed = self.entries.index().into_iter().flat_map(|index| &index.waiting).map(|at| &self[*at]);
        indexed.chain(self.unindexed().map(|(_, sub)| sub).filter(|sub| sub.is_waiting()))
    }

    /// All cursors if the table has no index, and otherwise none.
    fn unindexed(&self) -> impl DoubleEndedIterator<Item = (SubIndex, &Sub)> {
        let end = if self.entries.index().is_some() { 0 } else { self.end() };
        (0..end).zip(self.entries.iter()).filter(|(_, sub)| !sub.is_free())
    }

    #[inline]
    pub(crate) fn at(&self, index: SubIndex) -> Option<&Sub> {
        self.entries.get(index as usize).filter(|sub| !sub.is_free())
    }

    /// The channel of a subscription. While it waits, it has one that no other subscription uses.
    #[inline]
    pub(crate) fn channel(&self, index: SubIndex) -> ChannelId {
        match self[index].state {
            SubState::Active { channel, .. } => channel,
            // Channels of logs count up from 0, so these can't collide with them.
            SubState::Waiting(_) => ChannelId(u32::MAX - index),
        }
    }

    /// Adds a subscription in the first free entry from the index `from` on.
    pub(crate) fn add(&mut self, from: SubIndex, sub: Sub) -> SubIndex {
        let free = match self.entries.index() {
            Some(index) => index.free.range(from..).next().copied(),
            None => (from..self.end()).find(|at| self.at(*at).is_none()),
        };
        if let Some(at) = free {
            self.entries.replace(at, sub);
            return at;
        }
        self.entries.push(sub);
        self.end() - 1
    }

    /// The channels for waiting subscriptions to different topic logs. Each gets the channel of its log, so
    /// that stored frames can be sent to it unchanged, unless another subscription has that channel.
    pub(crate) fn free_channels(&self, waiting: &[SubIndex]) -> Vec<ChannelId> {
        let shared = |index: SubIndex| ChannelId(self[index].log);
        let mut free: BTreeSet<ChannelId> = waiting.iter().map(|index| shared(*index)).collect();
        free.retain(|channel| self.entries.index().is_none_or(|index| !index.channels.contains(channel)));
        self.unindexed().for_each(|(other, _)| _ = free.remove(&self.channel(other)));
        waiting
            .iter()
            .map(|index| free.take(&shared(*index)).unwrap_or_else(|| self.channel(*index)))
            .collect()
    }

    /// Starts a waiting subscription after `cursor`. It keeps its channel if it moves to another log.
    ///
    /// `next_index` is the index in the topic log of the message after `cursor`. The subscription does not
    /// become pending by this.
    pub(crate) fn start(
        &mut self,
        index: SubIndex,
        channel: ChannelId,
        cursor: Position,
        next_index: u64,
        reports: Reported,
    ) {
        let state =
            SubState::Active { channel, next_index, has_delivered: false, reads_pages: false, reports };
        self.entries.replace(index, Sub { cursor, state, ..self[index] });
    }

    /// Lets a subscription wait, which may have started before.
    pub(crate) fn suspend(&mut self, index: SubIndex, waiting: Waiting) {
        self.remove_pending(index);
        self.entries.replace(index, Sub { state: SubState::Waiting(waiting), ..self[index] });
    }

    /// Removes a subscription, also from the queue, and returns it. The caller removes it from its topic log.
    pub(crate) fn remove(&mut self, index: SubIndex) -> Sub {
        self.remove_pending(index);
        let sub = self.entries.replace(index, Sub::FREE);
        // Other entries can't move, because topic logs refer to their indexes. Only free ones at the end are
        // dropped.
        self.entries.trim();
        sub
    }

    pub(crate) const fn first_pending(&self) -> Option<SubIndex> {
        if self.first == NONE { None } else { Some(self.first) }
    }

    pub(crate) const fn last_pending(&self) -> Option<SubIndex> {
        if self.first == NONE { None } else { Some(self.last) }
    }

    /// The subscription after a pending one in the queue.
    #[inline]
    pub(crate) fn pending_after(&self, index: SubIndex) -> Option<SubIndex> {
        Some(self[index].next).filter(|next| *next != NONE)
    }

    /// Appends a subscription to the queue. Returns false if it is pending already.
    #[inline]
    pub(crate) fn push_pending(&mut self, index: SubIndex) -> bool {
        let sub = &mut self[index];
        if sub.is_pending() {
            return false;
        }
        sub.next = NONE;
        match std::mem::replace(&mut self.last, index) {
            NONE => self.first = index,
            last => self[last].next = index,
        }
        true
    }

    pub(crate) fn clear_pending(&mut self) {
        while let Some(first) = self.first_pending() {
            self.remove_pending(first);
        }
    }

    /// Removes a subscription from the queue, if it is there.
    #[inline]
    pub(crate) fn remove_pending(&mut self, index: SubIndex) {
        let next = std::mem::replace(&mut self[index].next, UNQUEUED);
        if next == UNQUEUED {
            return;
        }
        let mut before = NONE;
        if self.first == index {
            self.first = next;
        } else {
            // The list has only forward links. Usually the first entry is removed, so this search is rare.
            before = self.first;
            while self[before].next != index {
                before = self[before].next;
            }
            self[before].next = next;
        }
        if self.last == index {
            self.last = before;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::VecDeque;

    const WAITING: Waiting = Waiting {
        start: StartKind::New,
        request: None,
        is_answered: false,
        is_hidden: false,
        replies_needed: 0,
    };

    proptest! {
        #[test]
        fn index_agrees_with_a_search(steps in proptest::collection::vec((0u8..4, 0u32..16), 0..100)) {
            let mut subs = Cursors::default();
            let new = |number: u32| Sub::new(SubscriptionId(number % 5), number, 0, Position::default(), WAITING);
            (0..SEARCHED_MAX as u32 - 2).for_each(|number| _ = subs.add(0, new(number)));
            for (kind, number) in steps {
                let at = subs.end() - 1 - number;
                match (kind, subs.at(at).map(Sub::is_waiting)) {
                    (0, Some(_)) => _ = subs.remove(at),
                    (1, Some(true)) => {
                        subs.start(at, subs.free_channels(&[at])[0], Position::default(), 0, Reported::Head);
                    }
                    (1, Some(false)) => subs.suspend(at, WAITING),
                    _ => {
                        let first_free = (0..).find(|at| subs.at(*at).is_none());
                        prop_assert_eq!(Some(subs.add(0, new(number))), first_free);
                    }
                }
                prop_assert!(subs.entries.index().is_none_or(|index| *index == entries::TableIndex::of(&subs.entries)));
                let id = SubscriptionId(number % 5);
                let searched = subs.iter().filter(|(_, sub)| sub.id == id).map(|(at, _)| at);
                prop_assert!(subs.with_id(id).map(|(at, _)| at).eq(searched));
                prop_assert_eq!(subs.waiting().count(), subs.iter().filter(|(_, sub)| sub.is_waiting()).count());
                prop_assert_eq!(subs.iter().map(|(at, _)| subs.channel(at)).collect::<BTreeSet<_>>().len(), subs.len());
            }
        }

        #[test]
        fn queue_agrees_with_a_list(steps in proptest::collection::vec((0u8..4, 0u32..8), 0..200)) {
            let mut subs = Cursors::default();
            let mut taken = BTreeSet::new();
            let mut queue = VecDeque::new();
            for (kind, index) in steps {
                match kind {
                    0 if taken.len() < 8 => {
                        let sub = Sub::new(SubscriptionId(1), index, 0, Position::default(), WAITING);
                        let at = subs.add(0, sub);
                        prop_assert_eq!(Some(at), (0..).find(|at| !taken.contains(at)));
                        subs.start(at, subs.free_channels(&[at])[0], Position::default(), 0, Reported::Head);
                        taken.insert(at);
                    }
                    _ if !taken.contains(&index) => prop_assert!(subs.at(index).is_none()),
                    1 => {
                        subs.remove(index);
                        taken.remove(&index);
                        queue.retain(|other| *other != index);
                    }
                    2 => {
                        let fresh = !queue.contains(&index);
                        prop_assert_eq!(subs.push_pending(index), fresh);
                        if fresh {
                            queue.push_back(index);
                        }
                    }
                    _ => {
                        subs.remove_pending(index);
                        queue.retain(|other| *other != index);
                    }
                }
                let mut walked = VecDeque::new();
                let mut at = subs.first_pending();
                while let Some(index) = at {
                    walked.push_back(index);
                    at = subs.pending_after(index);
                }
                prop_assert_eq!(&walked, &queue);
                prop_assert_eq!(subs.iter().count(), taken.len());
                let channels: BTreeSet<_> = taken.iter().map(|index| subs.channel(*index)).collect();
                prop_assert_eq!(channels.len(), taken.len(), "duplicate channel");
            }
        }
    }
}
