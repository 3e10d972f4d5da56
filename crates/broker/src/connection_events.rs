//! [`ConnectionEvents`]: publishes the connects and disconnects of the clients of this shard, if the settings
//! ask for that.
//!
//! ```text
//!  $connections.user.SUBJECT        {"type": "connect", …} and {"type": "disconnect", …}
//!  $connections.anonymous.ADDRESS   the same for clients without a token
//!  $connections.node.NODE           {"type": "node_gone", …} and {"type": "lost", …}
//! ```
//!
//! A topic has one event on its way at a time, which keeps its events in order.

use crate::clients::Client;
use crate::collections::fair_queue::{FairQueue, UserKey};
use crate::services::topics::{Kind, ServiceTopics};
use crate::stats::Stat;
use crate::trace::why::Ending;
use crate::turn::wake::Wake;
use crate::turn::{Turn, work};
use multibeam_model::budget::{Budget, Shares};
use multibeam_model::identity::UserId;
use multibeam_model::routes::Routes;
use multibeam_model::{ConnectionId, Replica};
use multibeam_wire::{TopicName, topic_segment};
use serde_json::{Value, json};
use smol_str::{SmolStr, format_smolstr};
use std::collections::{BTreeMap, VecDeque};
use tracing::debug;

/// Memory for events that wait, which is enough for about 30,000. Beyond it, those of the largest users are
/// dropped first.
const WAITING: Budget = Budget::lasting(16 << 20);

/// Memory of an event that waits, besides its body.
const EVENT_BYTES: usize = 256;

/// Members of the cluster that report the loss of another one.
const REPORTERS: usize = 3;

#[derive(Debug)]
struct WaitingEvent {
    /// The user that it is charged to.
    user: UserId,
    body: Box<[u8]>,
}

#[derive(Debug, Default)]
pub(crate) struct ConnectionEvents {
    /// Each of these topics is either in `queue` or in `storing`.
    waiting: BTreeMap<SmolStr, VecDeque<WaitingEvent>>,
    queue: FairQueue<SmolStr>,
    storing: Vec<SmolStr>,
    bytes: Shares<UserId>,
    /// Events that were dropped since the last report of that.
    lost: u64,
}

impl ConnectionEvents {
    pub(crate) fn wake(&self) -> Wake {
        Wake::now_if(!self.queue.is_empty())
    }

    pub(crate) fn waiting_bytes(&self) -> usize {
        self.bytes.total()
    }

    pub(crate) fn invariants(&self) {
        let events = self.waiting.values().flatten();
        self.bytes.invariants(events.map(|event| (event.user, EVENT_BYTES + event.body.len())));
    }

    /// A client has been admitted, or its connection has ended.
    ///
    /// `is_open` is true in the first case. This queues the event in the topic of the client's subject or
    /// address.
    pub(crate) fn handle_client(
        &mut self,
        turn: &mut Turn,
        id: ConnectionId,
        client: &Client,
        is_open: bool,
    ) {
        let info = client.info();
        let mut event = json!({
            "type": if is_open { "connect" } else { "disconnect" },
            "connection": format!("{:016x}", turn.session_number(id)),
            "client": info.id.to_string(),
            "sub": info.subject,
            "address": info.address.to_string(),
            "node": turn.routes().own.label(),
        });
        if !is_open {
            event["reason"] = client.ending().unwrap_or(Ending::Broken).label().into();
        }
        let topic = match &info.subject {
            Some(subject) => format_smolstr!("$connections.user.{}", topic_segment(subject)),
            None => format_smolstr!("$connections.anonymous.{}", topic_segment(&info.address.to_string())),
        };
        // `~~` cannot result from escaping, so it collides with no subject.
        let topic = if TopicName::check(&topic).is_ok() {
            topic
        } else {
            SmolStr::new_static("$connections.user.~~")
        };
        turn.work += 2 * work::FRAME;
        self.push(turn, client.user_id(), topic, &event);
    }

    /// The members of the cluster are about to change to those in `routes`. A node that dies reports no
    /// disconnects.
    pub(crate) fn handle_members(&mut self, turn: &mut Turn, routes: &Routes) {
        // Only one shard on each of a few nodes reports it, so that the event survives a further failure
        // without coming from every node.
        let is_reporter =
            turn.setup.id.0 == 0 && routes.members.iter().take(REPORTERS).any(|member| *member == routes.own);
        if is_reporter && turn.config.connection_events {
            let former_members = turn.routes().members.clone();
            for gone in former_members.into_iter().filter(|member| !routes.is_member(*member)) {
                let event = json!({ "type": "node_gone", "node": gone.label() });
                self.push(turn, UserId::default(), node_topic(gone), &event);
            }
        }
    }

    /// Queues an event after the earlier ones of its topic, or drops it if its user has no memory for it.
    fn push(&mut self, turn: &mut Turn, user: UserId, topic: SmolStr, event: &Value) {
        let body: Box<[u8]> = event.to_string().into_bytes().into();
        if !WAITING.admits(self.bytes.usage(user).with(EVENT_BYTES + body.len())) {
            debug!(%topic, "dropping a connection event for lack of memory");
            self.lost += 1;
            return turn.stats.add(Stat::ConnectionEventsLost, 1);
        }
        self.bytes.adjust(user, 0, EVENT_BYTES + body.len());
        let events = self.waiting.entry(topic.clone()).or_insert_with(|| {
            self.queue.push(UserKey::of(user, turn.setup.seed), topic);
            VecDeque::with_capacity(1)
        });
        events.push_back(WaitingEvent { user, body });
    }

    /// Lets the topics whose events are stored publish their next ones.
    pub(crate) fn handle_results(&mut self, topics: &ServiceTopics, turn: &Turn) {
        for topic in self.storing.extract_if(.., |topic| topics.is_stored(topic)) {
            match self.waiting[&topic].front() {
                Some(next) => self.queue.push(UserKey::of(next.user, turn.setup.seed), topic),
                None => _ = self.waiting.remove(&topic),
            }
        }
    }

    /// Publishes one event. Returns false if none can be published now.
    pub(crate) fn step(&mut self, topics: &mut ServiceTopics, turn: &mut Turn) -> bool {
        let Some((_, topic)) = self.queue.pop_and_postpone() else { return false };
        self.queue.release_memory();
        let events = self.waiting.get_mut(&topic);
        let WaitingEvent { user, body } =
            events.and_then(VecDeque::pop_front).expect("a topic in the queue has an event");
        self.bytes.adjust(user, EVENT_BYTES + body.len(), 0);
        turn.work += work::FRAME;
        // A put replaces an unstored body of its topic, which is why the next event waits until this is
        // stored.
        topics.put(user, &topic, body.into(), Kind::Message);
        self.storing.push(topic);
        // The report waits for the earlier ones, so that it sums up the losses of a burst.
        if self.lost > 0 && !self.waiting.contains_key(&node_topic(turn.routes().own)) {
            let own = turn.routes().own;
            let count = std::mem::take(&mut self.lost);
            let event = json!({ "type": "lost", "node": own.label(), "count": count });
            self.push(turn, UserId::default(), node_topic(own), &event);
        }
        true
    }
}

fn node_topic(node: Replica) -> SmolStr {
    format_smolstr!("$connections.node.{:016x}", node.node.0)
}
