//! Lets the oracles judge subscribers with Centrifugo's SDKs like all others.
//!
//! [`translate`] gives their events the partitions that other clients have seen. A failed recovery becomes a
//! gap, whose reason is unknown unless the generation has changed. The pages of history become a second
//! subscription, which begins anew with each page.

use crate::history::{ChannelEvent, Entry, Places, Received, What};
use crate::plan::{StartPlan, Target};
use multibeam_wire::{GapReason, Position};
use std::borrow::Cow;
use std::collections::BTreeMap;

/// The pages that the client of subscription `n` reads have the number `PAGES + n`.
const PAGES: usize = 1_000_000;

/// The subscription of the plan that a number in the translated history belongs to.
pub(super) const fn planned(subscription: usize) -> usize {
    subscription % PAGES
}

/// `history` has to be in terms of the last partitions.
pub(super) fn translate(history: &[Entry]) -> Cow<'_, [Entry]> {
    if !history.iter().any(|entry| matches!(entry.what, What::Channel { .. })) {
        return Cow::Borrowed(history);
    }
    let partitions = Partitions::of(history);
    let mut translated = Vec::with_capacity(history.len());
    for entry in history {
        let What::Channel { subscription, topic, event } = &entry.what else {
            translated.push(entry.clone());
            continue;
        };
        let channel = Channel { partitions: &partitions, subscription: *subscription, topic: *topic };
        let events = channel.translate(event).into_iter();
        translated.extend(events.map(|what| Entry { time_us: entry.time_us, what }));
    }
    Cow::Owned(translated)
}

/// The partition of each message that other clients have seen, by its topic and position.
struct Partitions(BTreeMap<(usize, Position), u32>);

impl Partitions {
    fn of(history: &[Entry]) -> Self {
        let mut topics_of = BTreeMap::new();
        let mut known = BTreeMap::new();
        for Entry { what, .. } in history {
            if let What::Invoke { publish, topics, .. } = what {
                topics_of.insert(*publish, topics);
            } else if let What::Ended { publish, receipts, .. } = what {
                let topics = topics_of.get(publish).copied().into_iter().flatten();
                for (topic, (partition, position)) in topics.zip(receipts) {
                    known.insert((*topic, *position), *partition);
                }
            } else if let What::Delivered { topic: Some(topic), partition, position, .. } = *what {
                known.insert((topic, position), partition);
            }
        }
        Self(known)
    }

    /// A topic changes its partition only together with its generation, so any message of that generation
    /// tells it. If no other client has seen one, nothing can contradict the partition of a neighbour.
    fn at(&self, topic: usize, position: Position) -> u32 {
        let before = self.0.range(..=(topic, position)).next_back();
        let after = self.0.range((topic, position)..).next();
        let neighbours = before.into_iter().chain(after).filter(|((own, _), _)| *own == topic);
        let nearest = neighbours.min_by_key(|((_, own), _)| own.generation != position.generation);
        nearest.map_or(0, |(_, partition)| *partition)
    }
}

#[derive(Clone, Copy)]
struct Channel<'a> {
    partitions: &'a Partitions,
    subscription: usize,
    topic: usize,
}

impl Channel<'_> {
    fn translate(self, event: &ChannelEvent) -> Vec<What> {
        let subscription = self.subscription;
        match *event {
            ChannelEvent::Began(position) => {
                let from = self.places(position);
                vec![self.subscribe(None), What::Subscribed { subscription, head: from.clone(), from }]
            }
            // Only conflation may cause a gap that does not end the subscription.
            ChannelEvent::Received(message) => self.deliver(message, GapReason::Conflated),
            ChannelEvent::RecoveryFailed { from, to } if from.generation == to.generation => {
                vec![self.gap(from, to, GapReason::Overflow)]
            }
            ChannelEvent::RecoveryFailed { from, to } => vec![self.gap(from, to, GapReason::Generation)],
            ChannelEvent::Moved(to) => {
                vec![What::Progress { subscription, partition: self.partition(to), to }]
            }
            ChannelEvent::Page { since, ref messages } => {
                Self { subscription: PAGES + subscription, ..self }.read_page(since, messages)
            }
            // P14 judges it.
            ChannelEvent::PageLost => {
                vec![What::Channel { subscription, topic: self.topic, event: event.clone() }]
            }
        }
    }

    fn read_page(self, since: Option<Position>, messages: &[Received]) -> Vec<What> {
        let mut events = Vec::new();
        // The first of these two lets the oracles forget the page before.
        if since.is_some() {
            events.extend([self.subscribe(None), self.subscribe(since)]);
        }
        for message in messages {
            // Such a page has what is retained, and need not say what is not.
            if since.is_none() {
                events.push(self.subscribe(None));
            }
            events.extend(self.deliver(*message, GapReason::Overflow));
        }
        events
    }

    fn subscribe(self, after: Option<Position>) -> What {
        What::Subscribe {
            subscription: self.subscription,
            target: Target::Topic(self.topic),
            after: after.map(|position| self.places(position)),
            start: StartPlan::New,
        }
    }

    /// A message, after a gap with this reason if it has the tag for one.
    fn deliver(self, message: Received, reason: GapReason) -> Vec<What> {
        let Received { position, publish, gap_from } = message;
        let previous = Position::new(position.generation.0, position.offset.0.saturating_sub(1));
        let delivered = What::Delivered {
            subscription: self.subscription,
            topic: Some(self.topic),
            partition: self.partition(position),
            position,
            publish,
        };
        gap_from.map(|from| self.gap(from, previous, reason)).into_iter().chain([delivered]).collect()
    }

    fn gap(self, from: Position, to: Position, reason: GapReason) -> What {
        let partition = self.partition(to);
        What::Gap { subscription: self.subscription, partition, from, to, reason: Some(reason) }
    }

    fn partition(self, position: Position) -> u32 {
        self.partitions.at(self.topic, position)
    }

    fn places(self, position: Position) -> Places {
        Places::from([(self.partition(position), position)])
    }
}

#[cfg(test)]
mod tests;
