//! Presence: publishes the joins and leaves of the subscribers of a topic on this shard.
//!
//! For the topics in [`crate::ShardConfig::presence`], the shard collects changes and publishes them as one JSON message to
//! `$presence.TOPIC`. A node that dies can't do that, so other nodes report on `$presence` that it is gone.

use super::ServicesState;
use super::topics::ServiceTopics;
use crate::broker::base::routes::Routes;
use crate::broker::base::{Turn, work};
use crate::broker::clients::Client;
use crate::broker::log::topic_log::TopicLog;
use crate::broker::mail::query::Subscriber;
use crate::ids::{ConnectionId, Replica};
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::limits::BODY_BYTES_MAX;
use multibeam_wire::{SubscriptionId, TopicFilter, TopicName};
use serde_json::{Value, json};
use smol_str::{SmolStr, format_smolstr};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Changes within this time become one message.
const MERGED_WITHIN: Duration = Duration::from_millis(250);

/// Subscribers that a message names. Further ones are only counted.
const NAMED_MAX: usize = 100;

/// Logs with changes that are not published. Beyond that, `$presence` says that changes were lost.
const TOPICS_MAX: usize = 16 * 1024;

/// The shard publishes changes while the internal client has fewer values to store, so that groups and probes do not wait long.
const UNSTORED_MAX: usize = 128;

/// Members of the cluster that report the loss of another one.
const REPORTERS: usize = 3;

/// Topic for what concerns all logs.
const NODES_TOPIC: SmolStr = SmolStr::new_static("$presence");

#[derive(Debug, Default)]
pub(super) struct Presence {
    /// By the topic of the stream.
    changes: BTreeMap<SmolStr, Changes>,
    /// The topic that was published last. The next ones follow it, round-robin.
    last: SmolStr,
    /// Logs that were looked at since the pause.
    looked_at: usize,
    gone: BTreeSet<Replica>,
    /// Changes that were dropped at the limit of topics.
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

impl Changes {
    fn add(&mut self, subscriber: Subscriber, has_joined: bool) {
        let has_capacity = self.joined.len() + self.left.len() < NAMED_MAX;
        let (same, opposite, more) = if has_joined {
            (&mut self.joined, &mut self.left, &mut self.more_joined)
        } else {
            (&mut self.left, &mut self.joined, &mut self.more_left)
        };
        match opposite.iter().position(|known| known.id == subscriber.id) {
            Some(at) if !mutations::on(Mutation::LeaveNotMerged) => drop(opposite.swap_remove(at)),
            Some(_) => {}
            None if has_capacity => same.push(subscriber),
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

/// How a subscription is shown in presence. `None` for the internal client.
pub(crate) fn subscriber(
    turn: &Turn,
    (connection, client): (ConnectionId, &Client),
    id: SubscriptionId,
) -> Option<Subscriber> {
    let (id, client) = (turn.subscription_number(connection, id), client.info());
    (!connection.is_internal()).then_some(Subscriber { id, client: client.id, subject: client.subject })
}

impl ServicesState {
    /// The members of the cluster are about to change to those in `routes`.
    pub(crate) fn handle_members_changed(&mut self, turn: &Turn, routes: &Routes, now: Time) {
        self.reassign_groups(now);
        let is_reporter =
            turn.setup.id.0 == 0 && routes.members.iter().take(REPORTERS).any(|member| *member == routes.own);
        if is_reporter && !turn.config.presence.is_empty() {
            for gone in turn.routes().members.iter().filter(|member| !routes.is_member(**member)) {
                self.presence.gone.insert(*gone);
                self.presence.due_at = Some(now);
            }
        }
    }
}

impl Presence {
    pub(super) const fn next_tick(&self) -> Option<Time> {
        self.due_at
    }

    /// A subscription has joined a topic log, or leaves it.
    pub(super) fn handle_change(
        &mut self,
        turn: &mut Turn,
        log: &TopicLog,
        client: (ConnectionId, &Client),
        id: SubscriptionId,
        has_joined: bool,
    ) {
        let is_wanted = turn.config.presence.iter().any(|filter| TopicFilter::matches(filter, &log.text));
        if !is_wanted
            || log.filter
            || log.text.starts_with('$')
            || (!has_joined && mutations::on(Mutation::LeaveOmitted))
        {
            return;
        }
        let topic = format_smolstr!("{NODES_TOPIC}.{}", log.text);
        let Some(subscriber) = subscriber(turn, client, id).filter(|_| TopicName::check(&topic).is_ok())
        else {
            return;
        };
        turn.work += work::SUBSCRIPTION;
        self.due_at.get_or_insert(turn.now + MERGED_WITHIN);
        if self.changes.len() < TOPICS_MAX || self.changes.contains_key(&topic) {
            self.changes.entry(topic).or_default().add(subscriber, has_joined);
        } else {
            self.lost += 1;
        }
    }

    /// Publishes the changes if they are due, as far as the turn allows.
    pub(super) fn publish(&mut self, topics: &mut ServiceTopics, turn: &mut Turn, now: Time) {
        if self.due_at.is_none_or(|at| now < at) {
            return;
        }
        let node = turn.routes().own.label();
        if (!self.gone.is_empty() || self.lost > 0) && topics.is_stored(&NODES_TOPIC) {
            let gone: Value = self.gone.iter().map(Replica::label).collect();
            topics.put(
                &NODES_TOPIC,
                json!({ "node": node, "gone": gone, "lost": self.lost }).to_string().into_bytes(),
            );
            (self.gone, self.lost) = (BTreeSet::new(), 0);
        }
        let work_max = turn.end_of_share();
        while self.looked_at < self.changes.len() {
            if turn.work >= work_max || topics.unstored() >= UNSTORED_MAX {
                self.due_at =
                    Some(now + if turn.work >= work_max { Duration::ZERO } else { MERGED_WITHIN / 25 });
                return;
            }
            let after = (std::ops::Bound::Excluded(self.last.clone()), std::ops::Bound::Unbounded);
            let next = self.changes.range(after).next().or_else(|| self.changes.first_key_value());
            self.last = next.map(|(topic, _)| topic.clone()).unwrap_or_default();
            turn.work += work::FRAME;
            // Changes are merged until the last message is stored, so that they do not replace it.
            if !topics.is_stored(&self.last) && !mutations::on(Mutation::UnstoredChangesReplaced) {
                self.looked_at += 1;
            } else if let Some(body) =
                self.changes.remove(&self.last).and_then(|changes| changes.encode(&node))
            {
                turn.work += work::of_parsed(body.len());
                topics.put(&self.last, body);
            }
        }
        self.looked_at = 0;
        let has_more = !self.changes.is_empty() || !self.gone.is_empty() || self.lost > 0;
        self.due_at = has_more.then_some(now + MERGED_WITHIN);
    }
}
