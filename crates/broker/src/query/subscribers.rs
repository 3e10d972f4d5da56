//! The subscribers of a topic on a shard, for `GET /v1/presence` and `multibeam presence`.

use super::{LISTED_MAX, OpenQuery, Queries, Worked};
use crate::commands::query::{QueryResult, Subscriber};
use crate::log::topic_log::SubscriberRef;
use crate::turn::work;
use multibeam_model::identity::ClientInfo;
use multibeam_model::ids::LogSlot;
use smallvec::SmallVec;
use smol_str::SmolStr;
use std::mem::take;

impl Queries<'_> {
    /// Counts the subscribers of a topic on this shard, and describes at most `listed` of them. Subscriptions
    /// to filters and those without presence are not included. Passing many of the latter takes several
    /// turns.
    pub(super) fn find_subscribers(
        &mut self,
        topic: &SmolStr,
        listed: usize,
        query: &mut OpenQuery,
    ) -> Worked {
        let slots: SmallVec<LogSlot, 2> = self.logs_of(topic).collect();
        let unlisted = self.shard.subscriptions.unlisted();
        let lengths = slots.iter().map(|slot| self.shard.logs[*slot].subscribers.len());
        let unlisted_count: usize = slots.iter().map(|slot| unlisted.count_in(*slot)).sum();
        let count = lengths.clone().sum::<usize>() - unlisted_count;
        let wanted = listed.min(LISTED_MAX).min(count);
        // The last subscriber takes the index of one that leaves, so a search downwards misses none.
        query.unchecked = query.unchecked.min(lengths.max().unwrap_or(0) as u32);
        let work_max = self.shard.turn.end_of_share();
        while query.subscribers.len() < wanted && query.unchecked > 0 {
            if self.shard.turn.work >= work_max {
                return Worked::Unfinished;
            }
            query.unchecked -= 1;
            for slot in &slots {
                self.shard.turn.work += work::MATCH;
                let found = self.shard.logs[*slot].subscribers.get(query.unchecked as usize).copied();
                if let Some(found) = found.filter(|found| !unlisted.contains(*found)) {
                    query.subscribers.insert(found, self.describe_subscriber(found));
                }
            }
        }
        let own = self.shard.turn.routes().own;
        let found = take(&mut query.subscribers).into_values().take(wanted);
        let subscribers = found.map(|subscriber| (own, subscriber)).collect();
        Worked::Complete(QueryResult::Presence { count: count as u64, subscribers })
    }

    fn describe_subscriber(&self, subscriber: SubscriberRef) -> Subscriber {
        let connection = self.shard.clients.id(subscriber.client);
        let client = &self.shard.clients[subscriber.client];
        let id = self.shard.turn.subscription_number(connection, client.cursors[subscriber.sub].id);
        let info = client.authorization().and_then(|token| token.info.as_deref()).map(SmolStr::new);
        let ClientInfo { id: client, subject, .. } = client.info();
        Subscriber { id, client, subject, info }
    }
}
