//! [`PublishOrder`]: keeps the messages of a publisher from overtaking one that will be retried.
//!
//! If a partition refused a message and stored the next, the retry would be stored out of order, or not at
//! all if it has the same sequence number. So each message names the one before it in its partition, and the
//! leader refuses it unless that one is stored.

use crate::commands::command::Predecessor;
use crate::numbers::RequestNumber;
use multibeam_model::class::{ClassSet, PartitionId};
use multibeam_wire::ProducerId;
use std::sync::Arc;

/// The last message of a publisher in each partition.
#[derive(Debug)]
pub struct PublishOrder {
    /// The classes that have assigned the partitions.
    classes: Arc<ClassSet>,
    /// Sorted by partition.
    last_messages: Vec<LastMessage>,
}

#[derive(Debug)]
struct LastMessage {
    partition: PartitionId,
    request: RequestNumber,
    message: Predecessor,
}

/// When a publisher sends a message again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    Never,
    /// After any failure except a refusal for lack of capacity.
    UnlessFull,
    Always,
}

/// A message that takes part in the order of its publisher.
pub struct Ordered<'a> {
    pub order: &'a mut PublishOrder,
    pub retry: Retry,
}

impl PublishOrder {
    pub fn new(classes: &Arc<ClassSet>) -> Self {
        Self { classes: Arc::clone(classes), last_messages: Vec::new() }
    }

    /// Whether the classes have changed. The next message could then go to another partition than its
    /// predecessor, and overtake it.
    pub fn is_outdated(&self, classes: &Arc<ClassSet>) -> bool {
        !Arc::ptr_eq(&self.classes, classes)
    }

    /// Lets later messages go ahead without those whose requests are done.
    pub fn remove_done(&mut self, is_done: impl Fn(RequestNumber) -> bool) {
        self.last_messages.retain(|last| !is_done(last.request));
    }

    pub fn is_empty(&self) -> bool {
        self.last_messages.is_empty()
    }

    /// Its memory.
    pub fn bytes(&self) -> usize {
        self.last_messages.capacity() * size_of::<LastMessage>()
    }
}

impl Ordered<'_> {
    /// Adds a message that is passed on to its partition, and returns its predecessor.
    pub(super) fn push(
        &mut self,
        partition: PartitionId,
        request: RequestNumber,
        producer: ProducerId,
        number: u64,
    ) -> Option<Predecessor> {
        let last_messages = &mut self.order.last_messages;
        let found = last_messages.binary_search_by_key(&partition, |last| last.partition);
        let predecessor = found.ok().map(|index| last_messages[index].message);
        // A message that is never sent again can't be overtaken, so later ones need not depend on it.
        if self.retry == Retry::Never {
            return predecessor;
        }
        let message = Predecessor { producer, number, is_dropped_if_full: self.retry == Retry::UnlessFull };
        let last = LastMessage { partition, request, message };
        match found {
            Ok(index) => last_messages[index] = last,
            Err(index) => last_messages.insert(index, last),
        }
        predecessor
    }
}
