//! [`SessionList`]: the stored sessions of MQTT, as the result of a query.
//!
//! The list has the cursors of each session. A second query counts the messages after them, because other
//! shards have those.

use super::call::CallMessage;
use super::groups::NAMED_ENTRIES;
use super::lag::{Lag, PartLag};
use multibeam_model::class::{ClassSet, PartitionId};
use multibeam_wire::link::NodeId;
use multibeam_wire::{Position, TopicFilter};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

/// The most sessions in a list.
const SESSIONS_LISTED_MAX: usize = 100;

/// The most subscriptions and cursors in a list. One session has fewer.
const ENTRIES_MAX: usize = 4096;

/// The time to live of the message that closes the connection of a deleted session.
const EVICTION_TTL_MS: u64 = 60_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SessionList {
    /// The first ones in the order of their names.
    pub rows: Vec<StoredSessionRow>,
    /// The number of all sessions that match the query.
    pub count: u64,
    /// The first name that was left out, if any.
    left_out: Option<SmolStr>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct StoredSessionRow {
    /// The client id, after the subject and a slash if there is a subject. A long client id is cut.
    pub name: SmolStr,
    /// The key of the session in hexadecimal. Unlike the name, it is unique.
    pub id: SmolStr,
    /// The node that its client is connected to.
    pub node: Option<NodeId>,
    /// The time until it ends, unless its client is connected.
    pub expires_in_s: Option<u64>,
    pub has_will: bool,
    /// Messages that were sent and not acknowledged. The cursors are past them.
    pub in_flight: usize,
    pub subscriptions: Vec<StoredSubscription>,
    /// The topic of its owned value.
    pub topic: SmolStr,
    /// The topics of the owned values that keep its shared subscriptions alive.
    pub holds: Vec<SmolStr>,
    /// The topic and the body of the message that closes its connection.
    pub eviction: Option<(SmolStr, Vec<u8>)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct StoredSubscription {
    /// As the client has written it.
    pub filter: SmolStr,
    pub qos: u8,
    /// There are none at QoS 0, and for a shared subscription.
    pub cursors: Vec<StoredCursor>,
}

/// How far a session has read a topic or filter in one partition.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct StoredCursor {
    pub text: SmolStr,
    pub partition: PartitionId,
    pub position: Position,
}

impl StoredSubscription {
    /// Adds up the lags of its cursors, which `parts` has in the same order.
    #[must_use]
    pub fn lag(&self, parts: Vec<PartLag>, classes: Option<&ClassSet>) -> Lag {
        Lag::of_parts(self.cursors.iter().map(|cursor| cursor.partition).zip(parts), classes)
    }
}

impl SessionList {
    /// Whether a session of this name could still be listed. No row may follow one that was left out, because
    /// the next page begins after the last row.
    pub(crate) fn has_room_for(&self, name: &str) -> bool {
        self.left_out.as_deref().is_none_or(|left_out| name < left_out)
    }

    /// Adds a session that has been counted, and leaves out the last ones if the list gets too large.
    pub(crate) fn insert(&mut self, row: StoredSessionRow) {
        if self.has_room_for(&row.name) {
            let index = self.rows.partition_point(|other| (&other.name, &other.id) < (&row.name, &row.id));
            self.rows.insert(index, row);
        }
        while self.is_too_large() {
            self.left_out = self.rows.pop().map(|row| row.name);
        }
    }

    /// A single row is never too large, so that each page has at least one.
    fn is_too_large(&self) -> bool {
        let entries = || self.rows.iter().map(StoredSessionRow::entries).sum::<usize>();
        self.rows.len() > SESSIONS_LISTED_MAX || (self.rows.len() > 1 && entries() > ENTRIES_MAX)
    }

    /// Adds the list of another shard or node, and keeps the first rows of both that fit.
    pub(super) fn merge(&mut self, other: Self) {
        self.count += other.count;
        // The merged list is complete only up to the first name that either list has left out.
        if let Some(name) = other.left_out.filter(|name| self.has_room_for(name)) {
            self.rows.retain(|row| row.name < name);
            self.left_out = Some(name);
        }
        other.rows.into_iter().for_each(|row| self.insert(row));
    }
}

impl StoredSessionRow {
    /// Whether its client is away, and will get this message when it returns.
    #[must_use]
    pub fn awaits(&self, topic: &str, partition: PartitionId, position: Position) -> bool {
        let mut cursors = self.subscriptions.iter().flat_map(|subscription| &subscription.cursors);
        let is_before = |cursor: &StoredCursor| {
            cursor.partition == partition
                && cursor.position < position
                && TopicFilter::selects(&cursor.text, topic)
        };
        self.node.is_none() && cursors.any(is_before)
    }

    /// What the row counts against [`ENTRIES_MAX`].
    fn entries(&self) -> usize {
        self.subscriptions.iter().map(|subscription| 1 + subscription.cursors.len()).sum::<usize>()
            + NAMED_ENTRIES * self.holds.len()
    }

    /// The messages that delete the session and then close its connection. The node itself has to publish
    /// them, one after the other.
    pub fn deletion(&self) -> impl Iterator<Item = CallMessage> + use<> {
        let eviction = self.eviction.clone().map(|(topic, body)| CallMessage {
            topic: topic.into(),
            body,
            ttl_ms: Some(EVICTION_TTL_MS),
            ..CallMessage::default()
        });
        let records = std::iter::once(self.topic.clone()).chain(self.holds.clone());
        records.map(|topic| CallMessage::deletion(topic.to_string())).chain(eviction)
    }
}
