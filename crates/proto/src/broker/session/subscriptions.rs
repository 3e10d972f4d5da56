//! Subscriptions of a session: a cursor into a topic log each, and a round-robin queue of those with pending
//! messages.
//!
//! A subscription to a filter has one entry per partition, all with the same id. Entries keep their index,
//! because topic logs refer to it.

use multibeam_wire::{ChannelId, Position, Seq, SubscriptionId};
use smallvec::SmallVec;

const NONE: u32 = u32::MAX;

/// Subscription to one topic log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sub {
    /// Chosen by the client.
    pub(crate) id: SubscriptionId,
    /// Slot of its topic log; [`NONE`] for a free entry.
    pub(crate) topic_log: u32,
    /// Index in the topic log's list of members.
    pub(crate) member: u32,
    /// Next entry in the queue of pending subscriptions.
    next: u32,
    /// While it waits: sequence number of its SUBSCRIBE, if `requested`. Then: its channel.
    number: u32,
    /// False for the system subscription.
    requested: bool,
    pub(crate) state: SubState,
    /// Is in the queue of pending subscriptions.
    pending: bool,
    /// Last position sent to the client; while waiting, the requested cursor.
    pub(crate) cursor: Position,
    /// Index of the next message in the topic log.
    pub(crate) index: u64,
}

// Each session has space for two of them.
const _: () = assert!(size_of::<Sub>() == 48);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubState {
    /// Waits for the home shard of the topic log.
    Waiting(StartKind),
    /// Waits until the partition can be reached. Its SUBSCRIBE is answered.
    OutOfReach(StartKind),
    /// Active; nothing was delivered yet.
    Fresh,
    /// Active.
    Live,
}

/// Requested start of a waiting subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StartKind {
    New,
    Last,
    First,
    After,
}

impl Sub {
    pub(crate) fn new(id: SubscriptionId, request: Option<Seq>, start: StartKind, cursor: Position) -> Self {
        let state = SubState::Waiting(start);
        Self {
            id,
            topic_log: NONE,
            member: 0,
            next: NONE,
            number: request.unwrap_or_default().0,
            requested: request.is_some(),
            state,
            pending: false,
            cursor,
            index: 0,
        }
    }

    /// The SUBSCRIBE of a waiting subscription; `None` for the system subscription.
    pub(crate) fn request(&self) -> Option<Seq> {
        (self.requested && self.is_waiting()).then_some(Seq(self.number))
    }

    /// Where a waiting subscription has to start.
    pub(crate) fn start(&self) -> Option<StartKind> {
        match self.state {
            SubState::Waiting(start) | SubState::OutOfReach(start) => Some(start),
            SubState::Fresh | SubState::Live => None,
        }
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.start().is_some()
    }

    /// Whether the stored frames of the topic log can be sent unchanged.
    pub(crate) fn shares_channel(&self) -> bool {
        self.number == self.topic_log
    }

    pub(crate) fn is_pending(&self) -> bool {
        self.pending
    }

    fn is_free(&self) -> bool {
        self.topic_log == NONE
    }
}

/// All subscriptions of a session.
#[derive(Debug)]
pub(crate) struct Subscriptions {
    places: SmallVec<[Sub; 2]>,
    /// Queue of pending subscriptions.
    first: u32,
    last: u32,
}

impl Default for Subscriptions {
    fn default() -> Self {
        Self { places: SmallVec::new(), first: NONE, last: NONE }
    }
}

impl Subscriptions {
    /// Upper bound of the number of subscriptions, in constant time.
    pub(crate) fn places(&self) -> usize {
        self.places.len()
    }

    /// All subscriptions with their index.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, &Sub)> {
        self.places.iter().enumerate().filter(|(_, sub)| !sub.is_free()).map(|(at, sub)| (at as u32, sub))
    }

    /// Subscriptions with this id.
    pub(crate) fn named(&self, id: SubscriptionId) -> impl Iterator<Item = (u32, &Sub)> {
        self.iter().filter(move |(_, sub)| sub.id == id)
    }

    /// Number of topic logs whose state its SUBSCRIBEs wait for.
    pub(crate) fn waiting(&self) -> usize {
        self.iter().filter(|(_, sub)| sub.requested && matches!(sub.state, SubState::Waiting(_))).count()
    }

    /// Index of the first subscription with this id.
    pub(crate) fn first_named(&self, id: SubscriptionId) -> Option<u32> {
        self.named(id).next().map(|(place, _)| place)
    }

    /// Any subscription, with its index.
    pub(crate) fn any(&self) -> Option<(u32, Sub)> {
        // The last place is never free.
        let place = self.places.len().checked_sub(1)?;
        Some((place as u32, self.places[place]))
    }

    pub(crate) fn at(&self, place: u32) -> Option<&Sub> {
        self.places.get(place as usize).filter(|sub| !sub.is_free())
    }

    pub(crate) fn at_mut(&mut self, place: u32) -> Option<&mut Sub> {
        self.places.get_mut(place as usize).filter(|sub| !sub.is_free())
    }

    /// The channel of its deliveries. While it waits, it has one that no other subscription uses.
    pub(crate) fn channel(&self, place: u32) -> ChannelId {
        ChannelId(self.at(place).filter(|sub| !sub.is_waiting()).map_or(u32::MAX - place, |sub| sub.number))
    }

    /// Adds a subscription to `topic_log` and returns its index.
    pub(crate) fn add(&mut self, sub: Sub, topic_log: u32, member: u32) -> u32 {
        let sub = Sub { topic_log, member, ..sub };
        match self.places.iter().position(Sub::is_free) {
            Some(at) => {
                self.places[at] = sub;
                at as u32
            }
            None => {
                self.places.push(sub);
                (self.places.len() - 1) as u32
            }
        }
    }

    /// Lets a waiting subscription begin behind `cursor`. Its channel is that of the topic log, or a number that no
    /// topic log has if another subscription uses that one. It keeps it if it moves to another log.
    pub(crate) fn begin(&mut self, place: u32, cursor: Position, index: u64) {
        let Some(topic_log) = self.at(place).map(|sub| sub.topic_log) else { return };
        let is_taken = self.iter().any(|(_, other)| !other.is_waiting() && other.number == topic_log);
        let channel = if is_taken { u32::MAX - place } else { topic_log };
        if let Some(sub) = self.at_mut(place) {
            (sub.cursor, sub.index, sub.state, sub.number) = (cursor, index, SubState::Fresh, channel);
        }
    }

    /// Removes a subscription.
    pub(crate) fn remove(&mut self, place: u32) -> Option<Sub> {
        let sub = *self.at(place)?;
        if sub.pending {
            self.unlink(place);
        }
        self.places[place as usize].topic_log = NONE;
        while self.places.last().is_some_and(Sub::is_free) {
            self.places.pop();
        }
        if self.places.is_empty() {
            self.places = SmallVec::new();
        }
        Some(sub)
    }

    pub(crate) fn has_pending(&self) -> bool {
        self.first != NONE
    }

    /// The first pending subscription.
    pub(crate) fn first_pending(&self) -> Option<u32> {
        (self.first != NONE).then_some(self.first)
    }

    /// The pending subscription after `place`.
    pub(crate) fn pending_after(&self, place: u32) -> Option<u32> {
        self.at(place).map(|sub| sub.next).filter(|next| *next != NONE)
    }

    /// Appends a subscription to the pending ones. Returns false if it is already pending.
    pub(crate) fn push_pending(&mut self, place: u32) -> bool {
        let Some(sub) = self.at_mut(place) else { return false };
        if sub.pending {
            return false;
        }
        (sub.pending, sub.next) = (true, NONE);
        match self.last {
            NONE => self.first = place,
            last => self.places[last as usize].next = place,
        }
        self.last = place;
        true
    }

    /// Removes all subscriptions from the pending ones.
    pub(crate) fn unlink_all(&mut self) {
        while self.first != NONE {
            self.unlink(self.first);
        }
    }

    /// Removes a subscription from the pending ones.
    pub(crate) fn unlink(&mut self, place: u32) {
        let Some(sub) = self.at(place).copied().filter(|sub| sub.pending) else { return };
        if self.first == place {
            self.first = sub.next;
            if self.last == place {
                self.last = NONE;
            }
        } else {
            let mut before = self.first;
            while self.places[before as usize].next != place {
                before = self.places[before as usize].next;
            }
            self.places[before as usize].next = sub.next;
            if self.last == place {
                self.last = before;
            }
        }
        if let Some(sub) = self.at_mut(place) {
            (sub.pending, sub.next) = (false, NONE);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::{BTreeSet, VecDeque};

    proptest! {
        #[test]
        fn queue_agrees_with_a_list(steps in proptest::collection::vec((0u8..4, 0u32..8), 0..200)) {
            let mut subs = Subscriptions::default();
            let mut taken = BTreeSet::new();
            let mut queue = VecDeque::new();
            for (kind, place) in steps {
                match kind {
                    0 if taken.len() < 8 => {
                        let sub = Sub::new(SubscriptionId(1), None, StartKind::New, Position::default());
                        let at = subs.add(sub, place, 0);
                        prop_assert_eq!(Some(at), (0..).find(|at| !taken.contains(at)));
                        subs.begin(at, Position::default(), 0);
                        taken.insert(at);
                    }
                    1 => {
                        prop_assert_eq!(subs.remove(place).is_some(), taken.remove(&place));
                        queue.retain(|other| *other != place);
                    }
                    2 => {
                        let fresh = taken.contains(&place) && !queue.contains(&place);
                        prop_assert_eq!(subs.push_pending(place), fresh);
                        if fresh {
                            queue.push_back(place);
                        }
                    }
                    _ => {
                        subs.unlink(place);
                        queue.retain(|other| *other != place);
                    }
                }
                let mut walked = VecDeque::new();
                let mut at = subs.first_pending();
                while let Some(place) = at {
                    walked.push_back(place);
                    at = subs.pending_after(place);
                }
                prop_assert_eq!(&walked, &queue);
                prop_assert_eq!(subs.iter().count(), taken.len());
                let channels: BTreeSet<_> = taken.iter().map(|place| subs.channel(*place)).collect();
                prop_assert_eq!(channels.len(), taken.len(), "duplicate channel");
            }
        }
    }
}
