//! [`TopicList`]: the subscribers and retained messages of topics, as the result of a query.
//!
//! A topic has its subscribers on any shard of any node, and its messages on a few. A list of the largest
//! topics therefore takes two queries. The first one finds candidates on each shard, and the second one gets
//! their complete numbers from all shards.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use std::cmp::Reverse;

/// Maximum number of topics in a result.
pub const TOPICS_LISTED_MAX: usize = 50;

/// What makes a topic large.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TopicOrder {
    #[default]
    Subscribers,
    Memory,
}

/// A topic, or a filter that has subscribers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TopicRow {
    pub name: SmolStr,
    pub subscribers: u64,
    /// Messages that one replica retains. A filter has none of its own.
    pub messages: u64,
    /// Memory of these messages.
    pub bytes: u64,
    /// Age of the newest of these messages.
    pub newest_age_ms: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TopicList {
    pub rows: Vec<TopicRow>,
    /// Whether further topics were left out.
    pub is_truncated: bool,
}

impl TopicList {
    pub(crate) fn merge(&mut self, other: Self, order: TopicOrder) {
        self.rows.extend(other.rows);
        self.is_truncated |= other.is_truncated;
        self.keep_largest(order);
    }

    /// Combines the rows of each topic, sorts them with the largest first, and keeps at most
    /// [`TOPICS_LISTED_MAX`].
    pub fn keep_largest(&mut self, order: TopicOrder) {
        self.rows.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        self.rows.dedup_by(|row, kept| {
            let is_same_topic = row.name == kept.name;
            if is_same_topic {
                kept.add(row);
            }
            is_same_topic
        });
        // The sort is stable, so topics of the same size stay in the order of their names.
        self.rows.sort_by_key(|row| match order {
            TopicOrder::Subscribers => Reverse((row.subscribers, row.bytes)),
            TopicOrder::Memory => Reverse((row.bytes, row.subscribers)),
        });
        self.is_truncated |= self.rows.len() > TOPICS_LISTED_MAX;
        self.rows.truncate(TOPICS_LISTED_MAX);
    }
}

impl TopicRow {
    /// Subscribers add up, whereas all replicas have the same messages.
    fn add(&mut self, other: &Self) {
        self.subscribers = self.subscribers.saturating_add(other.subscribers);
        self.messages = self.messages.max(other.messages);
        self.bytes = self.bytes.max(other.bytes);
        self.newest_age_ms = self.newest_age_ms.into_iter().chain(other.newest_age_ms).min();
    }
}
