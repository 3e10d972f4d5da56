//! Presence: keeps one last value for each user who subscribes to a topic on this shard.
//!
//! ```text
//!  $presence.TOPIC.USER-NODE-JOINED-SHARD-PAYER    {"sub": "42", "info": {"name": "Ann"}}
//! ```
//!
//! So a client gets the exact list like any other state: it replays the values of `$presence.TOPIC.*`,
//! follows their changes, and begins again after a gap. A user with connections on several shards has several
//! values. The shard publishes all its values again when a partition has lost its messages, or when the node
//! has joined the cluster anew. The leaders of the partitions delete the values of nodes that have left it.
//!
//! That list costs each of its readers as much as the topic has users. In large topics, clients read the
//! `summary` instead.

mod summary;

pub(crate) use summary::Summaries;

use crate::clients::Client;
use crate::collections::fair_queue::{FairQueue, UserKey};
use crate::log::topic_log::TopicLog;
use crate::log::values::Values;
use crate::services::lost_values::LostValues;
use crate::services::orphans::{Orphans, Rules, Scanned};
use crate::services::topics::{Kind, ServiceTopics};
use crate::turn::wake::Wake;
use crate::turn::{Turn, work};
use multibeam_model::identity::UserId;
use multibeam_model::ids::ClientSlot;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::routes::{Membership, Routes};
use multibeam_model::{ConnectionId, Time};
use multibeam_token::digest;
use multibeam_wire::limits::TOPIC_BYTES_MAX;
use multibeam_wire::link::NodeId;
use multibeam_wire::{PRESENCE_PREFIX, SubscriptionId, TopicFilter};
use serde_json::json;
use smol_str::{SmolStr, format_smolstr};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;
use tracing::debug;

/// A user who stays for less than this, for example to read a page of history, is not shown.
const JOIN_DELAY: Duration = Duration::from_millis(100);

/// A user who returns within this time, at any node, does not leave. That covers a reconnect and the reload
/// of a page.
const LEAVE_DELAY: Duration = Duration::from_secs(2);

/// Pause before a value is published again for which the cluster had no capacity.
const FULL_PAUSE: Duration = Duration::from_secs(10);

/// The charge for a subscription with presence, besides its value.
const SUBSCRIPTION_BYTES: usize = 512;

/// The longest topic with presence, in bytes and in segments. The name of a value has two more segments.
const TEXT_BYTES_MAX: usize = TOPIC_BYTES_MAX - PRESENCE_PREFIX.len() - 60;
const TEXT_SEGMENTS_MAX: usize = 14;

/// Stands in the place of the user in the values of those who subscribe to the summary of a topic. Each of
/// them pays for a value of its own, so that a user whose share is full keeps the summary from nobody else.
const SUMMARY_READERS: u64 = 0;

/// A user in a topic.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    /// The user in whose share the value is stored.
    payer: UserId,
    /// A hash of the subject, the id of a client without a token, or [`SUMMARY_READERS`].
    user: u64,
    topic: SmolStr,
}

#[derive(Debug, Default)]
struct Entry {
    subscriptions: u32,
    /// The value of its newest subscription, and the number of that.
    body: Box<str>,
    number: u64,
    /// The same for its other subscriptions, the oldest first.
    earlier: Vec<(u64, Box<str>)>,
    /// A value may have been stored, so that it has to be deleted in the end.
    is_published: bool,
    /// The stored value may differ from `body`.
    is_outdated: bool,
    /// Its time in [`Presence::delayed`].
    due_at: Option<Time>,
    /// Set while it is in [`Presence::queue`]. An item there with another ticket is obsolete.
    ticket: Option<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct Presence {
    /// The subscriptions that count, each with its number and the bytes that are charged for it.
    subscriptions: BTreeMap<(ClientSlot, SubscriptionId), (Key, u64, usize)>,
    entries: BTreeMap<Key, Entry>,
    delayed: BTreeSet<(Time, Key)>,
    /// Entries whose delay is over, with their tickets.
    queue: FairQueue<(u64, Key)>,
    last_ticket: u64,
    /// While all entries are published again: the last one that was queued for that.
    repeated_to: Option<Key>,
    /// Values that the internal client has not stored yet.
    storing: Vec<(SmolStr, Key)>,
    orphans: Orphans,
}

impl Presence {
    pub(crate) fn wake(&self) -> Wake {
        self.next_step().min(Wake::at(self.orphans.next_tick()))
    }

    /// When [`Presence::step`] has something to do.
    fn next_step(&self) -> Wake {
        let has_work = !self.queue.is_empty() || self.repeated_to.is_some();
        Wake::now_if(has_work).min(Wake::at(self.delayed.first().map(|(at, _)| *at)))
    }

    /// Looks at one value, and deletes it if its node has left the cluster. Returns false if no scan is in
    /// progress.
    ///
    /// The scan also finds the summaries that a former leader has left outdated.
    pub(crate) fn clean(
        &mut self,
        values: &Values,
        summaries: &mut Summaries,
        topics: &mut ServiceTopics,
        turn: &mut Turn,
        now: Time,
    ) -> bool {
        let rules = Rules {
            prefix: PRESENCE_PREFIX,
            owner_of: |value| membership_in(value.topic()),
            delay: LEAVE_DELAY,
            unused_pause_max: if turn.config.presence.is_empty() { Duration::ZERO } else { Duration::MAX },
        };
        match self.orphans.step(&rules, values, turn, now) {
            Scanned::Nothing => return false,
            Scanned::Orphan(value) => {
                debug!(topic = value.topic(), "deleting the presence of a node that has left the cluster");
                topics.put(value.user(), &value.topic().into(), Vec::new(), Kind::LastValue(None));
            }
            Scanned::Kept(value) => summaries.handle_scanned(value.topic(), values, turn),
        }
        true
    }

    /// The subscription `id` of a client to `log` begins or ends, as `is_subscribed` says. One without
    /// presence never begins here. It may be called again for a subscription that stays. Only the
    /// subscription of a socket to a single topic with presence, or to its summary, counts. Returns the bytes
    /// that the caller has to release and those that it has to charge.
    pub(crate) fn handle_subscription(
        &mut self,
        turn: &mut Turn,
        log: &TopicLog,
        connection: ConnectionId,
        client: &Client,
        id: SubscriptionId,
        is_subscribed: bool,
    ) -> (usize, usize) {
        // A subscription that stays joins before it leaves, so that its user is never without one.
        let former = self.subscriptions.remove(&(connection.slot, id));
        let mut charged = 0;
        if is_subscribed
            && connection.has_socket()
            && !log.filter
            && let Some((key, body)) = Self::entry_for(&log.text, client, &turn.config.presence)
        {
            turn.work += work::FRAME;
            charged = SUBSCRIPTION_BYTES + body.len();
            let number = self.join(&key, body, turn.now);
            self.subscriptions.insert((connection.slot, id), (key, number, charged));
        }
        let released = former.map_or(0, |(key, number, bytes)| {
            self.leave(&key, number, turn.now);
            bytes
        });
        (released, charged)
    }

    /// The key and the value for a subscription to a topic, if it counts. `filters` is the setting
    /// `presence`.
    fn entry_for(text: &SmolStr, client: &Client, filters: &[SmolStr]) -> Option<(Key, Box<str>)> {
        if has_presence(filters, text) {
            let (user, body) = describe(client);
            // No user may have the number that stands for the readers of the summary.
            let user = user.max(SUMMARY_READERS + 1);
            return Some((Key { payer: client.user_id(), user, topic: text.clone() }, body));
        }
        let topic: SmolStr = summary::topic_in(text).filter(|topic| has_presence(filters, topic))?.into();
        Some((Key { payer: client.user_id(), user: SUMMARY_READERS, topic }, "{}".into()))
    }

    /// Counts a subscription of a user, whose value counts from now on. Returns its number.
    fn join(&mut self, key: &Key, body: Box<str>, now: Time) -> u64 {
        self.last_ticket += 1;
        let entry = self.entries.entry(key.clone()).or_default();
        if entry.subscriptions > 0 {
            entry.earlier.push((entry.number, entry.body.clone()));
        }
        entry.subscriptions += 1;
        self.set_body(key, self.last_ticket, body, now);
        self.last_ticket
    }

    /// Makes the value of a subscription that of its user, and schedules it if it has changed.
    fn set_body(&mut self, key: &Key, number: u64, body: Box<str>, now: Time) {
        let entry = self.entries.get_mut(key).expect("a subscription has its entry");
        entry.is_outdated |= entry.body != body;
        entry.body = body;
        entry.number = number;
        // An entry with a ticket is queued already, and will publish its latest body.
        if entry.is_outdated && entry.ticket.is_none() {
            let at = entry.due_at.map_or(now + JOIN_DELAY, |at| at.min(now + JOIN_DELAY));
            self.delay(key, Some(at));
        }
    }

    /// Ends a subscription of a user. After the last one, its value is deleted unless it returns within
    /// [`LEAVE_DELAY`].
    fn leave(&mut self, key: &Key, number: u64, now: Time) {
        let entry = self.entries.get_mut(key).expect("a subscription has its entry");
        entry.subscriptions -= 1;
        if let Ok(at) = entry.earlier.binary_search_by_key(&number, |(number, _)| *number) {
            entry.earlier.remove(at);
            return;
        }
        if let Some((number, body)) = entry.earlier.pop() {
            return self.set_body(key, number, body, now);
        }
        // If it stayed in the queue, the value would be deleted without the delay.
        entry.ticket = None;
        if entry.is_published {
            self.delay(key, Some(now + LEAVE_DELAY));
        } else {
            self.cancel_delay(key);
            self.entries.remove(key);
        }
    }

    fn cancel_delay(&mut self, key: &Key) {
        self.delay(key, None);
    }

    /// Replaces the time at which an entry is queued.
    fn delay(&mut self, key: &Key, until: Option<Time>) {
        let entry = self.entries.get_mut(key).expect("only entries are delayed");
        if let Some(at) = std::mem::replace(&mut entry.due_at, until) {
            self.delayed.remove(&(at, key.clone()));
        }
        self.delayed.extend(until.map(|at| (at, key.clone())));
    }

    /// The routes are about to change from `before` to `after`.
    pub(crate) fn handle_routes(&mut self, before: &Routes, after: &Routes, now: Time) {
        self.orphans.handle_routes(before, after, now);
        let mut lost = LostValues::default();
        lost.add(before, after, "$presence.>");
        if !self.entries.is_empty() && !lost.is_empty() {
            debug!("publishing all presence again after a rejoin or a loss of values");
            self.repeated_to = Some(Key::default());
        }
    }

    /// Takes note of the values whose publish has ended. One that was refused for lack of capacity is
    /// published again after [`FULL_PAUSE`].
    pub(crate) fn handle_results(&mut self, topics: &mut ServiceTopics, now: Time) {
        // `is_stored` is also true for a value that was given up.
        let ended: Vec<_> = self.storing.extract_if(.., |(name, _)| topics.is_stored(name)).collect();
        for (name, key) in ended {
            if topics.take_refusal(&name).is_some()
                && let Some(entry) = self.entries.get_mut(&key)
            {
                debug!(topic = %name, "presence is refused for lack of capacity");
                entry.is_outdated = true;
                self.delay(&key, Some(now + FULL_PAUSE));
            }
        }
    }

    /// Publishes at most one value. Returns false if nothing was due.
    pub(crate) fn step(&mut self, topics: &mut ServiceTopics, turn: &mut Turn, now: Time) -> bool {
        if !self.next_step().is_due(now) {
            return false;
        }
        turn.work += work::SUBSCRIPTION;
        // All that is due enters the queue first, so that the entries of one user do not delay those of the
        // others.
        if let Some((_, key)) = self.delayed.first().filter(|(at, _)| *at <= now).cloned() {
            self.cancel_delay(&key);
            self.enqueue(key, turn);
        } else if let Some(after) = self.repeated_to.take() {
            self.repeat_next(after, turn);
        } else if let Some((_, (ticket, key))) = self.queue.pop_and_postpone() {
            let entry = self.entries.get_mut(&key);
            if entry.and_then(|entry| entry.ticket.take_if(|own| *own == ticket)).is_some() {
                self.publish(key, topics, turn);
            }
            self.queue.release_memory();
        }
        true
    }

    /// Queues the entry after a key for being published again.
    fn repeat_next(&mut self, after: Key, turn: &Turn) {
        let mut rest = self.entries.range_mut((Bound::Excluded(after), Bound::Unbounded));
        let Some((key, entry)) = rest.next() else { return };
        entry.is_outdated = true;
        let key = key.clone();
        // A user who has left keeps its delay, and is published again only if it returns.
        if entry.subscriptions > 0 {
            self.enqueue(key.clone(), turn);
        }
        self.repeated_to = Some(key);
    }

    /// Queues an entry for being published, round-robin by user, unless it is queued already.
    fn enqueue(&mut self, key: Key, turn: &Turn) {
        let entry = self.entries.get_mut(&key).expect("only entries are queued");
        if entry.ticket.is_none() {
            self.last_ticket += 1;
            entry.ticket = Some(self.last_ticket);
            self.queue.push(UserKey::of(key.payer, turn.setup.seed), (self.last_ticket, key));
            let is_valid = |(ticket, key): &(u64, Key)| {
                self.entries.get(key).is_some_and(|entry| entry.ticket == Some(*ticket))
            };
            self.queue.tidy(is_valid);
        }
    }

    /// Stores the value of an entry if that is outdated, or deletes it and the entry if its user has left.
    fn publish(&mut self, key: Key, topics: &mut ServiceTopics, turn: &mut Turn) {
        let entry = self.entries.get_mut(&key).expect("only entries are queued");
        let body = if entry.subscriptions == 0 {
            self.cancel_delay(&key);
            self.entries.remove(&key);
            if mutations::on(Mutation::LeaveOmitted) {
                return;
            }
            // An empty last value deletes the stored one.
            Vec::new()
        } else {
            entry.is_published = true;
            if !std::mem::take(&mut entry.is_outdated) {
                return;
            }
            entry.body.as_bytes().to_vec()
        };
        // A node that is no member publishes all values when it has joined again.
        let Some(Membership { joined, .. }) = turn.routes().own_membership() else { return };
        let node = turn.routes().own.node.0;
        let shard = turn.setup.id.0;
        // A client without a token may have two addresses for a moment, which other clients must not learn.
        let secret = turn.setup.seed.to_be_bytes();
        let payer = digest(&[&key.user.to_be_bytes(), &key.payer.bits().to_be_bytes(), &secret]) as u32;
        let Key { topic, user, .. } = &key;
        let name =
            format_smolstr!("{PRESENCE_PREFIX}{topic}.{user:016x}-{node:x}-{joined:x}-{shard:x}-{payer:x}");
        turn.work += work::FRAME;
        topics.put(key.payer, &name, body, Kind::LastValue(None));
        if !self.storing.iter().any(|(stored, _)| *stored == name) {
            self.storing.push((name, key));
        }
    }

    pub(crate) fn invariants(&self) {
        let counted: usize = self.entries.values().map(|entry| entry.subscriptions as usize).sum();
        assert_eq!(counted, self.subscriptions.len(), "the subscriptions with presence are miscounted");
        assert!(self.delayed.iter().all(|(at, key)| self.entries[key].due_at == Some(*at)));
        let is_pending = |entry: &Entry| entry.due_at.is_some() || entry.ticket.is_some();
        assert!(
            self.entries.values().all(|entry| entry.subscriptions > 0 || is_pending(entry)),
            "a user who has left is never deleted"
        );
    }
}

/// The membership in the name of a value.
fn membership_in(name: &str) -> Option<Membership> {
    let source = name.rsplit('.').next().unwrap_or_default();
    let mut numbers = source.split('-').skip(1).map_while(|number| u64::from_str_radix(number, 16).ok());
    Some(Membership { node: NodeId(numbers.next()?), joined: numbers.next()? })
}

/// The number of the user in the name of a value, if that is the value of a user.
pub fn user_in_presence(name: &str) -> Option<u64> {
    summary::parse(name).map(|(_, user)| user).filter(|user| *user != SUMMARY_READERS)
}

fn has_presence(filters: &[SmolStr], topic: &str) -> bool {
    filters.iter().any(|filter| TopicFilter::matches(filter, topic))
        && !topic.starts_with('$')
        && topic.len() <= TEXT_BYTES_MAX
        && topic.split('.').count() <= TEXT_SEGMENTS_MAX
}

/// Whether a subscription is below `$presence`, and would never get a value. `filters` is the setting
/// `presence`.
pub(crate) fn is_without_presence(filters: &[SmolStr], text: &str) -> bool {
    let Some(rest) = text.strip_prefix(PRESENCE_PREFIX).filter(|rest| *rest != ">") else { return false };
    if let Some(topic) = summary::topic_in(text) {
        return TopicFilter::has_wildcard(topic) || !has_presence(filters, topic);
    }
    // Any other form would get no messages, or those of more topics than its right names.
    rest.strip_suffix(".*")
        .is_none_or(|topic| !TopicFilter::has_wildcard(topic) && !has_presence(filters, topic))
}

/// The number and the value of the user of a client. Without a token, each client is a user of its own.
fn describe(client: &Client) -> (u64, Box<str>) {
    let Some(token) = client.authorization() else {
        let id = client.info().id;
        return (id.0, json!({ "client": id.to_string() }).to_string().into());
    };
    let info = token.info.as_deref().unwrap_or("null");
    (token.subject_id(), format!(r#"{{"sub":{},"info":{info}}}"#, json!(token.subject)).into())
}
