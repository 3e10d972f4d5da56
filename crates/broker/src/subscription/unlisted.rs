//! [`Unlisted`]: the cursors of a shard that do not make their users present.
//!
//! A client asks for that when it subscribes, for example to count unread messages. Reading history and being
//! a member of a group never make a user present.

use crate::log::topic_log::{SubscriberRef, TopicLog};
use multibeam_model::ids::LogSlot;
use multibeam_model::mutations::{self, Mutation};
use std::collections::{BTreeMap, BTreeSet};

/// The charge for an unlisted cursor: its entries in both tables, whose nodes are half full.
const UNLISTED_BYTES: usize = 48;

#[derive(Debug, Default)]
pub(crate) struct Unlisted {
    cursors: BTreeSet<SubscriberRef>,
    /// Their number in each topic log that has any, so that a count of the others needs no scan.
    counts: BTreeMap<LogSlot, usize>,
}

impl Unlisted {
    pub(crate) fn contains(&self, subscriber: SubscriberRef) -> bool {
        self.cursors.contains(&subscriber)
    }

    pub(crate) fn count_in(&self, slot: LogSlot) -> usize {
        self.counts.get(&slot).copied().unwrap_or(0)
    }

    /// Adds a cursor of the log at `slot`, and returns the bytes that the caller has to charge for it.
    pub(super) fn add(&mut self, subscriber: SubscriberRef, slot: LogSlot, log: &TopicLog) -> usize {
        // Filters and reserved topics have no presence anyway. A subscriber of a summary even has to stay
        // known to presence, which keeps the summary only for its subscribers.
        if log.filter || log.text.starts_with('$') || mutations::on(Mutation::UnlistedListed) {
            return 0;
        }
        self.cursors.insert(subscriber);
        *self.counts.entry(slot).or_default() += 1;
        UNLISTED_BYTES
    }

    /// Called for each cursor that leaves the log at `slot`. Returns the bytes to release.
    pub(super) fn remove(&mut self, subscriber: SubscriberRef, slot: LogSlot) -> usize {
        if !self.cursors.remove(&subscriber) {
            return 0;
        }
        self.decrement(slot);
        UNLISTED_BYTES
    }

    /// Called for each cursor that moves to another log of its topic.
    pub(super) fn handle_move(&mut self, subscriber: SubscriberRef, from: LogSlot, to: LogSlot) {
        if self.contains(subscriber) {
            self.decrement(from);
            *self.counts.entry(to).or_default() += 1;
        }
    }

    fn decrement(&mut self, slot: LogSlot) {
        let count = self.counts.get_mut(&slot).expect("an unlisted cursor is counted");
        *count -= 1;
        if *count == 0 {
            self.counts.remove(&slot);
        }
    }

    /// `log_of` returns the log of a cursor, if that exists.
    pub(super) fn invariants(&self, log_of: impl Fn(SubscriberRef) -> Option<LogSlot>) {
        let mut counts = BTreeMap::<LogSlot, usize>::new();
        for subscriber in &self.cursors {
            *counts.entry(log_of(*subscriber).expect("an unlisted cursor exists")).or_default() += 1;
        }
        assert_eq!(counts, self.counts, "the unlisted cursors are miscounted");
    }
}
