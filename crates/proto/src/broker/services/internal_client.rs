//! Own client: a session without a socket, through which the shard itself publishes and subscribes.
//!
//! Groups, presence and the probe of readiness use topics to reach other nodes. Their frames take the path of those of any
//! client, so they get the order, replication and failover of partitions, and need no messages of their own between nodes.
//!
//! It offers two operations. *Put* stores the latest value of a topic, and repeats that until it has succeeded. *Watch*
//! delivers the retained and new messages of a topic or filter, and subscribes again after an error. Each user bounds
//! the number of its logs.

use super::groups::GroupKey;
use crate::class::PartitionId;
use crate::time::Time;
use multibeam_wire::{ChannelId, Payload, Position, Publish, Seq, Start, Subscribe, SubscriptionId};
use smol_str::SmolStr;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Pause before a request is repeated that was refused.
const RETRY: Duration = Duration::from_millis(200);

/// What a watch is for.
#[derive(Clone, Debug)]
pub(crate) enum Watcher {
    Members(GroupKey),
    Progress(GroupKey, PartitionId),
    Probe,
}

/// What a watcher is told.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Watched<'a> {
    Message(&'a [u8]),
    /// The watch has delivered all messages that were retained when it began.
    Current,
    /// Messages were replaced by later ones of their topics before the watch got them.
    Skipped,
    /// The partition has lost its messages, or the watch begins again.
    Lost,
}

#[derive(Debug)]
pub(crate) struct Watch {
    pub(crate) text: SmolStr,
    pub(crate) watcher: Watcher,
    pub(crate) channel: Option<ChannelId>,
    /// The last message to replay, until it was delivered.
    pub(crate) head: Option<Position>,
}

#[derive(Debug)]
pub(crate) struct Value {
    pub(crate) body: Vec<u8>,
    /// The body has changed since the publish in flight was sent.
    pub(crate) is_newer: bool,
}

#[derive(Debug)]
pub(crate) enum Request {
    Publish(SmolStr),
    Subscribe(SubscriptionId),
    Unsubscribe(SubscriptionId),
}

#[derive(Debug, Default)]
pub(crate) struct OwnClient {
    /// It has to run in the next turn.
    pub(crate) is_due: bool,
    pub(crate) generation: u32,
    /// Number of the last message, and of the last watch.
    pub(crate) numbers: (u64, u32),
    /// Each has one request: queued, in flight or refused.
    pub(crate) values: BTreeMap<SmolStr, Value>,
    pub(crate) watches: BTreeMap<SubscriptionId, Watch>,
    pub(crate) queued: VecDeque<Request>,
    pub(crate) refused: VecDeque<(Time, Request)>,
    pub(crate) link: Option<Box<Link>>,
}

/// State of the present session.
#[derive(Debug, Default)]
pub(crate) struct Link {
    /// A frame that the session has not taken yet.
    pub(crate) input: Vec<u8>,
    pub(crate) sent: Seq,
    pub(crate) received: Seq,
    pub(crate) acked: Seq,
    pub(crate) in_flight: VecDeque<(Seq, Request)>,
    pub(crate) channels: BTreeMap<ChannelId, SubscriptionId>,
    /// By the sequence number of their SUBSCRIBE, to which a later ERROR refers.
    pub(crate) subscribes: BTreeMap<u32, SubscriptionId>,
}

impl OwnClient {
    pub(crate) fn put(&mut self, topic: &SmolStr, body: Vec<u8>) {
        if self.values.insert(topic.clone(), Value { body, is_newer: true }).is_none() {
            self.request(Request::Publish(topic.clone()));
        }
    }

    /// Whether the last value that was put there is stored.
    pub(crate) fn is_stored(&self, topic: &str) -> bool {
        !self.values.contains_key(topic)
    }

    /// Values that are not stored yet.
    pub(crate) fn unstored(&self) -> usize {
        self.values.len()
    }

    /// `text` has to be in one partition.
    pub(crate) fn watch(&mut self, text: SmolStr, watcher: Watcher) -> SubscriptionId {
        let id = loop {
            self.numbers.1 = (self.numbers.1 + 1) % SubscriptionId::SYSTEM.0;
            let id = SubscriptionId(self.numbers.1);
            if !self.watches.contains_key(&id) {
                break id;
            }
        };
        self.watches.insert(id, Watch { text, watcher, channel: None, head: None });
        self.request(Request::Subscribe(id));
        id
    }

    /// Whether the watch has delivered all messages that were retained when it began.
    pub(crate) fn is_current(&self, id: SubscriptionId) -> bool {
        self.watches.get(&id).is_some_and(|watch| watch.channel.is_some() && watch.head.is_none())
    }

    pub(crate) fn unwatch(&mut self, id: SubscriptionId) {
        let Some(watch) = self.watches.remove(&id) else { return };
        let Some(link) = &mut self.link else { return };
        link.channels.retain(|channel, known| Some(*channel) != watch.channel || *known != id);
        let before = link.subscribes.len();
        link.subscribes.retain(|_, known| *known != id);
        if link.subscribes.len() < before {
            self.request(Request::Unsubscribe(id));
        }
    }

    pub(crate) fn request(&mut self, request: Request) {
        self.queued.push_back(request);
        self.is_due = true;
    }

    /// Encodes the next request, or an acknowledgement.
    pub(crate) fn encode_next(&mut self) -> Option<Vec<u8>> {
        let link = self.link.as_mut()?;
        let mut out = std::mem::take(&mut link.input);
        while out.is_empty()
            && let Some(request) = self.queued.pop_front()
        {
            let seq = link.sent.next();
            let payload = match &request {
                Request::Publish(topic) => {
                    let Some(value) = self.values.get_mut(topic) else { continue };
                    (value.is_newer, self.numbers.0) = (false, self.numbers.0 + 1);
                    Payload::Publish(Publish::new(self.numbers.0, topic, &value.body))
                }
                Request::Subscribe(id) => {
                    let Some(Watch { text, .. }) = self.watches.get(id) else { continue };
                    link.subscribes.insert(seq.0, *id);
                    Payload::Subscribe(Subscribe { subscription: *id, topic: text, start: Start::First })
                }
                Request::Unsubscribe(id) => Payload::Unsubscribe(*id),
            };
            payload.encode(seq, link.received, u16::MAX, &mut out);
            (link.sent, link.acked) = (seq, link.received);
            link.in_flight.push_back((seq, request));
        }
        if out.is_empty() && link.acked != link.received {
            Payload::Ack.encode(link.sent, link.received, u16::MAX, &mut out);
            link.acked = link.received;
        }
        (!out.is_empty()).then_some(out)
    }

    /// Handles an ERROR. Returns the watcher whose watch has ended.
    pub(crate) fn handle_refusal(&mut self, seq: Seq, now: Time) -> Option<Watcher> {
        let link = self.link.as_mut()?;
        let at = link.in_flight.iter().position(|(known, _)| *known == seq);
        if let Some((_, request @ Request::Publish(_))) = at.and_then(|at| link.in_flight.remove(at)) {
            self.refused.push_back((now + RETRY, request));
        }
        let id = link.subscribes.remove(&seq.0)?;
        self.refused.push_back((now + RETRY, Request::Subscribe(id)));
        self.watches.get(&id).map(|watch| watch.watcher.clone())
    }

    /// Completes the requests up to `ack`.
    pub(crate) fn handle_ack(&mut self, ack: Seq) {
        while let Some(link) = &mut self.link
            && let Some((_, request)) = link.in_flight.pop_front_if(|(seq, _)| seq.distance(ack) >= 0)
        {
            let Request::Publish(topic) = request else { continue };
            if self.values.get(&topic).is_some_and(|value| value.is_newer) {
                self.queued.push_back(Request::Publish(topic));
            } else {
                self.values.remove(&topic);
            }
        }
    }

    /// The watch of a channel has reached `position`. Returns its watcher, and whether it has become current.
    pub(crate) fn advance(&mut self, channel: ChannelId, position: Position) -> Option<(Watcher, bool)> {
        let watch = self.watches.get_mut(self.link.as_ref()?.channels.get(&channel)?)?;
        Some((watch.watcher.clone(), watch.head.take_if(|head| *head <= position).is_some()))
    }
}
