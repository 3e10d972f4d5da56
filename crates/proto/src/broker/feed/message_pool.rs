//! Pool of the messages that a home shard sends to readers on other shards.

use crate::broker::base::prefetch::{prefetch, prefetch_bytes};
use crate::broker::base::work;
use crate::broker::log::frames::IndexEntry;
use crate::broker::mail::command::Message;
use crate::class::PartitionId;
use crate::time::Time;
use multibeam_wire::Delivery;
use std::collections::VecDeque;
use std::sync::Arc;

/// Reuses messages that other shards have released, so that sending one does not allocate.
#[derive(Debug, Default)]
pub(crate) struct MessagePool {
    lent: VecDeque<Arc<Message>>,
}

/// Size of the pool: as many messages as the rings to a few shards hold.
const POOLED_MESSAGES_MAX: usize = 1024;

impl MessagePool {
    /// Returns a message with this content: a recent one if it is the same, else one that is not in use.
    /// `with_topic` is set for filters.
    pub(crate) fn lend(
        &mut self,
        partition: PartitionId,
        with_topic: bool,
        entry: IndexEntry,
        delivery: &Delivery<'_>,
        now: Time,
    ) -> Arc<Message> {
        let is_same = |lent: &&Arc<Message>| {
            (lent.partition, lent.position) == (partition, delivery.position)
                && lent.topic.is_empty() != with_topic
        };
        // Filters that lag behind are at different messages.
        if let Some(lent) = self.lent.iter().rev().take(work::look_back(delivery.body.len())).find(is_same) {
            return Arc::clone(lent);
        }
        let fill = |message: &mut Message| {
            (message.partition, message.position) = (partition, delivery.position);
            (message.ingress, message.lent_at, message.ttl_ms) = (entry.ingress, now, entry.ttl_ms());
            message.topic.clear();
            message.topic.push_str(delivery.topic.unwrap_or_default());
            message.body.clear();
            message.body.extend_from_slice(delivery.body);
        };
        let mut message = self.lent.pop_front().unwrap_or_default();
        if let (Some(next), Some(second)) = (self.lent.front(), self.lent.get(1)) {
            prefetch_bytes(next.body.as_ptr(), next.body.len());
            prefetch(&**second);
        }
        match Arc::get_mut(&mut message) {
            Some(free) => fill(free),
            None => {
                // The oldest message is still in use, and so are all others.
                if self.lent.len() < POOLED_MESSAGES_MAX {
                    self.lent.push_front(message);
                }
                let mut fresh = Message::default();
                fill(&mut fresh);
                message = Arc::new(fresh);
            }
        }
        self.lent.push_back(Arc::clone(&message));
        if self.lent.len() > POOLED_MESSAGES_MAX {
            self.lent.pop_front();
        }
        message
    }
}
