//! Presence: the list of the users who subscribe to a topic.
//!
//! Nodes keep a last value under `$presence.TOPIC` for each user and shard. [`Presence`] replays these
//! values, follows their changes, and replays them again after a gap. The application only sees how the list
//! of users changes.

use crate::cursor::Start;
use crate::error::{RefusalError, SubscribeError};
use crate::event::{Event, Message};
use crate::ids::PartitionId;
use crate::status::SubscriptionState;
use crate::subscription::{Subscriber, Subscription};
use multibeam_wire::{PRESENCE_PREFIX, Position, TopicName};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// A user who subscribes to a topic, with any number of connections.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// The subject of the user's token. A client without a token has none, and counts as a separate member.
    pub sub: Option<String>,
    /// The id of a client without a token.
    pub client: Option<String>,
    /// The claim `info` of its token, or null. If its connections have different ones, this is the one that
    /// was published last.
    pub info: Value,
}

/// A change of [`Presence::members`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PresenceEvent {
    /// The list is complete for the first time. This is the first event, and those who are in the list have
    /// no event `Joined`.
    Ready,
    /// A user has subscribed with its first connection.
    Joined(Member),
    /// The `info` of a user has changed.
    Updated(Member),
    /// The last subscription of a user has ended, or its node is gone.
    Left(Member),
    /// The node has refused or ended the subscription. This is the last event.
    Ended(RefusalError),
}

/// The subject of a member, or else its client id.
type MemberId = (Option<String>, Option<String>);

/// The users who subscribe to a topic; see [`Client::presence`](crate::Client::presence). Dropping it
/// unsubscribes.
#[derive(Debug)]
pub struct Presence {
    subscriber: Subscriber,
    subscription: Subscription,
    /// While the values are replayed, the position at which that ends in each unfinished partition. `None`
    /// before it has begun.
    replay: Option<BTreeMap<PartitionId, Position>>,
    /// The member of each value, and the values of each member, oldest first.
    owners: BTreeMap<String, MemberId>,
    values: BTreeMap<MemberId, Vec<(String, Member)>>,
    /// Members whose values may differ from `members`.
    changed: BTreeSet<MemberId>,
    /// The list as the application knows it. `None` before [`PresenceEvent::Ready`].
    members: Option<BTreeMap<MemberId, Member>>,
}

impl Presence {
    pub(crate) fn new(subscriber: Subscriber, topic: &str) -> Result<Self, SubscribeError> {
        TopicName::check(topic)?;
        let subscription = replay_values(&subscriber, &format!("{PRESENCE_PREFIX}{topic}.*"))?;
        let (owners, values, changed) = Default::default();
        Ok(Self { subscriber, subscription, replay: None, owners, values, changed, members: None })
    }

    /// The members as of the last event, each once.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().flat_map(BTreeMap::values)
    }

    /// Whether the list is kept up to date. It is not live while the members are being read.
    #[must_use]
    pub fn state(&self) -> SubscriptionState {
        let state = self.subscription.state();
        let is_complete = self.replay.as_ref().is_some_and(BTreeMap::is_empty);
        if state.is_final() || state == SubscriptionState::Live && is_complete {
            state
        } else if self.members.is_some() {
            SubscriptionState::Interrupted
        } else {
            SubscriptionState::Loading
        }
    }

    /// Waits for the next change. Returns `None` after [`PresenceEvent::Ended`], and when the client is
    /// closed. Cancel-safe.
    pub async fn next(&mut self) -> Option<PresenceEvent> {
        loop {
            if self.replay.as_ref().is_some_and(BTreeMap::is_empty)
                && let Some(event) = self.next_change()
            {
                return Some(event);
            }
            match self.subscription.next().await? {
                Event::Subscribed { parts } if self.replay.is_none() => {
                    let unfinished = parts.iter().filter(|part| part.from < part.head);
                    self.replay = Some(unfinished.map(|part| (part.partition, part.head)).collect());
                }
                Event::Message(message) => self.handle_value(&message),
                Event::Progress { partition, to } => self.advance(partition, to),
                Event::Unreachable { .. } => {}
                // Changes are missing, or the values have moved to another partition.
                Event::Gap { .. } | Event::Subscribed { .. } => {
                    self.subscription = replay_values(&self.subscriber, self.subscription.topic()).ok()?;
                    self.changed.extend(std::mem::take(&mut self.values).into_keys());
                    self.replay = None;
                    self.owners = BTreeMap::new();
                }
                Event::Ended(error) => return Some(PresenceEvent::Ended(error)),
            }
        }
    }

    fn handle_value(&mut self, message: &Message) {
        let name = message.topic.as_str();
        if let Some(id) = self.owners.remove(name) {
            let mut values = self.values.remove(&id).unwrap_or_default();
            values.retain(|(topic, _)| topic != name);
            self.values.extend((!values.is_empty()).then(|| (id.clone(), values)));
            self.changed.insert(id);
        }
        // An empty message deletes the value. The values for the summary name no member.
        if let Ok(value) = serde_json::from_slice::<Value>(&message.body)
            && (value["sub"].is_string() || value["client"].is_string())
        {
            let [sub, client] = ["sub", "client"].map(|key| value[key].as_str().map(str::to_owned));
            let id = (sub.clone(), client.clone());
            let member = Member { sub, client, info: value["info"].clone() };
            self.values.entry(id.clone()).or_default().push((name.to_owned(), member));
            self.owners.insert(name.to_owned(), id.clone());
            self.changed.insert(id);
        }
        self.advance(message.partition, message.position);
    }

    fn advance(&mut self, partition: PartitionId, to: Position) {
        if let Some(ends) = &mut self.replay {
            ends.retain(|of, end| *of != partition || to < *end);
        }
    }

    /// Applies the next change to the list of the application.
    fn next_change(&mut self) -> Option<PresenceEvent> {
        let newest = |id: &MemberId| Some(self.values.get(id)?.last()?.1.clone());
        let Some(members) = &mut self.members else {
            self.members =
                Some(self.values.keys().filter_map(|id| Some((id.clone(), newest(id)?))).collect());
            return Some(PresenceEvent::Ready);
        };
        loop {
            let id = self.changed.pop_first()?;
            let Some(member) = newest(&id) else {
                let Some(left) = members.remove(&id) else { continue };
                return Some(PresenceEvent::Left(left));
            };
            match members.insert(id, member.clone()) {
                None => return Some(PresenceEvent::Joined(member)),
                Some(before) if before != member => return Some(PresenceEvent::Updated(member)),
                Some(_) => {}
            }
        }
    }
}

fn replay_values(subscriber: &Subscriber, filter: &str) -> Result<Subscription, SubscribeError> {
    Ok(subscriber.open(filter, |session| session.subscribe(filter, Start::Values))?.with_progress())
}
