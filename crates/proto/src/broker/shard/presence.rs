//! Presence: lists the subscribers of a topic on this shard, and publishes their joins and leaves.
//!
//! For the topics in [`crate::ShardConfig::presence`], the shard collects changes and publishes them as one JSON message to
//! `$presence.TOPIC`. A node that dies can't do that, so others say on `$presence` that it is gone.

use super::Shard;
use crate::broker::client::ClientId;
use crate::broker::routes::Routes;
use crate::broker::topic_log::{Member, TopicLog};
use crate::broker::work;
use crate::ids::{ConnectionId, Replica};
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_random::mix;
use multibeam_wire::limits::BODY_BYTES_MAX;
use multibeam_wire::{SubscriptionId, TopicFilter, TopicName};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use smol_str::{SmolStr, format_smolstr};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Changes within this time become one message.
const MERGED_WITHIN: Duration = Duration::from_millis(250);

/// Subscribers that a message names. Further ones are only counted.
const NAMED_MAX: usize = 100;

/// Topics with changes that are not published. Beyond that, `$presence` says that changes were lost.
const TOPICS_MAX: usize = 16 * 1024;

/// The shard publishes changes while the own client has fewer values to store, so that groups and probes do not wait long.
const UNSTORED_MAX: usize = 128;

/// Members of the cluster that report the loss of another one.
const REPORTERS: usize = 3;

/// Topic for what concerns all topics.
const NODES_TOPIC: SmolStr = SmolStr::new_static("$presence");

/// One subscription to a topic.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Subscriber {
    /// Differs for each subscription, and after each reconnect.
    pub id: u64,
    pub client: ClientId,
    pub subject: Option<SmolStr>,
}

impl Subscriber {
    /// Its form in the stream and in the HTTP API.
    #[must_use]
    pub fn to_json(&self) -> Value {
        json!({ "id": format!("{:016x}", self.id), "client": self.client.to_string(), "sub": self.subject })
    }
}

#[derive(Debug, Default)]
pub(super) struct Presence {
    /// By the topic of the stream.
    changes: BTreeMap<SmolStr, Changes>,
    /// The topic that was published last. The next ones follow it, so that each has its turn.
    last: SmolStr,
    /// Topics that were looked at since the pause.
    looked_at: usize,
    gone: BTreeSet<Replica>,
    /// Changes that found no room.
    lost: u64,
    due_at: Option<Time>,
}

#[derive(Debug, Default)]
struct Changes {
    joined: Vec<Subscriber>,
    left: Vec<Subscriber>,
    more_joined: usize,
    more_left: usize,
}

impl Presence {
    pub(super) const fn next_tick(&self) -> Option<Time> {
        self.due_at
    }
}

impl Changes {
    fn add(&mut self, subscriber: Subscriber, has_joined: bool) {
        let has_room = self.joined.len() + self.left.len() < NAMED_MAX;
        let (same, opposite, more) = if has_joined {
            (&mut self.joined, &mut self.left, &mut self.more_joined)
        } else {
            (&mut self.left, &mut self.joined, &mut self.more_left)
        };
        match opposite.iter().position(|known| known.id == subscriber.id) {
            Some(at) if !mutations::on(Mutation::LeaveNotMerged) => drop(opposite.swap_remove(at)),
            Some(_) => {}
            None if has_room => same.push(subscriber),
            None => *more += 1,
        }
    }

    /// `None` if the changes have cancelled each other.
    fn encode(mut self, node: &str) -> Option<Vec<u8>> {
        let list =
            |subscribers: &[Subscriber]| subscribers.iter().map(Subscriber::to_json).collect::<Value>();
        let Self { joined, left, more_joined, more_left } = &self;
        if joined.len() + left.len() + more_joined + more_left == 0 {
            return None;
        }
        let body = json!({
            "node": node, "joined": list(joined), "left": list(left), "more_joined": more_joined, "more_left": more_left,
        });
        let body = body.to_string().into_bytes();
        if body.len() <= BODY_BYTES_MAX {
            return Some(body);
        }
        self.more_joined += std::mem::take(&mut self.joined).len();
        self.more_left += std::mem::take(&mut self.left).len();
        self.encode(node)
    }
}

impl Shard {
    /// A number for a subscription that no other one in the cluster has.
    pub(super) fn subscription_id(&self, id: ConnectionId, subscription: SubscriptionId) -> u64 {
        let shard = mix(self.setup.seed ^ mix(self.setup.id.0.into()));
        mix(shard) ^ mix(shard ^ (u64::from(id.generation) << 32 | u64::from(subscription.0)))
    }

    pub(super) fn subscriber(&self, member: Member) -> Option<Subscriber> {
        let session = self.sessions.at(member.slot)?;
        let connection = ConnectionId { slot: member.slot, generation: session.generation };
        let id = self.subscription_id(connection, session.subscriptions.at(member.sub)?.id);
        let client = session.client();
        (!connection.is_own()).then_some(Subscriber { id, client: client.id, subject: client.subject })
    }

    /// A subscription has joined the topic log in `slot`, or is about to leave it.
    pub(super) fn note_presence(&mut self, slot: u32, member: Member, has_joined: bool) {
        let is_wanted =
            |log: &&TopicLog| !self.config.presence.is_empty() && !log.filter && !log.text.starts_with('$');
        let Some(topic_log) = self.topics.at(slot).filter(is_wanted) else {
            return;
        };
        if !self.config.presence.iter().any(|filter| TopicFilter::matches(filter, &topic_log.text))
            || (!has_joined && mutations::on(Mutation::LeaveOmitted))
        {
            return;
        }
        let topic = format_smolstr!("{NODES_TOPIC}.{}", topic_log.text);
        let Some(subscriber) = self.subscriber(member).filter(|_| TopicName::check(&topic).is_ok()) else {
            return;
        };
        self.work += work::SUBSCRIPTION;
        let presence = &mut self.presence;
        presence.due_at.get_or_insert(self.now + MERGED_WITHIN);
        if presence.changes.len() < TOPICS_MAX || presence.changes.contains_key(&topic) {
            presence.changes.entry(topic).or_default().add(subscriber, has_joined);
        } else {
            presence.lost += 1;
        }
    }

    /// Notes the members of the cluster that `routes` no longer has.
    pub(super) fn note_gone_nodes(&mut self, routes: &Routes, now: Time) {
        let is_reporter =
            self.setup.id.0 == 0 && routes.members.iter().take(REPORTERS).any(|it| *it == routes.own);
        if !is_reporter || self.config.presence.is_empty() || mutations::on(Mutation::GoneNodeOmitted) {
            return;
        }
        for gone in self.topics.routes().members.iter().filter(|member| !routes.is_member(**member)) {
            self.presence.gone.insert(*gone);
            self.presence.due_at = Some(now);
        }
    }

    pub(super) fn publish_presence(&mut self, now: Time) {
        if self.presence.due_at.is_none_or(|at| now < at) {
            return;
        }
        let node = self.topics.routes().own.label();
        let presence = &mut self.presence;
        let has_news = !presence.gone.is_empty() || presence.lost > 0;
        if has_news && self.own.is_stored(&NODES_TOPIC) {
            let gone: Value = presence.gone.iter().map(Replica::label).collect();
            let body = json!({ "node": node, "gone": gone, "lost": presence.lost });
            self.own.put(&NODES_TOPIC, body.to_string().into_bytes());
            (presence.gone, presence.lost) = (BTreeSet::new(), 0);
        }
        let work_max = self.work + self.config.connection_work_max;
        while presence.looked_at < presence.changes.len() {
            if self.work >= work_max || self.own.unstored() >= UNSTORED_MAX {
                let pause = if self.work >= work_max { Duration::ZERO } else { MERGED_WITHIN / 25 };
                presence.due_at = Some(now + pause);
                return;
            }
            let behind = (std::ops::Bound::Excluded(presence.last.clone()), std::ops::Bound::Unbounded);
            let next = presence.changes.range(behind).next().or_else(|| presence.changes.first_key_value());
            presence.last = next.map(|(topic, _)| topic.clone()).unwrap_or_default();
            self.work += work::FRAME;
            // Until the last message is stored, changes are merged, so that none replaces it.
            if !self.own.is_stored(&presence.last) && !mutations::on(Mutation::UnstoredChangesReplaced) {
                presence.looked_at += 1;
            } else if let Some(body) = presence.changes.remove(&presence.last).and_then(|it| it.encode(&node))
            {
                self.work += work::of_parsed(body.len());
                self.own.put(&presence.last, body);
            }
        }
        presence.looked_at = 0;
        let has_more = !presence.changes.is_empty() || !presence.gone.is_empty() || presence.lost > 0;
        presence.due_at = has_more.then_some(now + MERGED_WITHIN);
    }
}
