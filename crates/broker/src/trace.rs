//! [`Trace`]: the recent delivery history of a shard, and the latencies of its messages.
//!
//! All owners write here, and `query/` reads it for `multibeam why` and the metrics. Nothing else depends on
//! its content.

pub mod history;
pub mod latency;
pub mod trace_event;
pub mod why;

use history::{Event, History, MessageEvent, Send};
use latency::Latencies;
use multibeam_model::class::{PartitionId, is_internal};
use multibeam_model::routes::Routes;
use multibeam_model::{ConnectionId, Replica, Time};
use multibeam_wire::Position;

/// See the module's documentation.
#[derive(Debug)]
pub struct Trace {
    history: History,
    latencies: Latencies,
    /// As of the last routes.
    members: Vec<Replica>,
    classes_version: Option<u32>,
}

impl Trace {
    /// `entries` is the number of sends that the history keeps.
    pub fn new(entries: usize) -> Self {
        Self {
            history: History::new(entries),
            latencies: Latencies::default(),
            members: Vec::new(),
            classes_version: None,
        }
    }

    /// Whether the messages of a topic are traced. Those of groups, probes and the console are not, so that
    /// an idle node shows none.
    pub(crate) fn includes(&self, topic: &str) -> bool {
        !self.history.is_off() && !is_internal(topic)
    }

    #[inline]
    pub(crate) fn record_send(&mut self, client: ConnectionId, now: Time, send: Send) {
        self.history.sends.push(client, now, send);
    }

    /// Notes whether new routes make the past deliveries harder to find.
    pub(crate) fn handle_routes(&mut self, routes: &Routes, now: Time) {
        let version = routes.classes.as_ref().map(|classes| classes.version());
        let has_switched = std::mem::replace(&mut self.classes_version, version) != version;
        let before = std::mem::replace(&mut self.members, routes.members.clone());
        let has_lost_member = before.iter().any(|member| !routes.members.contains(member));
        if has_lost_member || has_switched || self.history.broken_at.is_none() {
            self.history.broken_at = Some(now);
        }
    }

    pub(crate) fn record_event(&mut self, client: ConnectionId, now: Time, event: Event) {
        self.history.events.push(client, now, event);
    }

    /// `position` is that of the last message that the event concerns.
    #[inline]
    pub(crate) fn record_message(
        &mut self,
        partition: PartitionId,
        position: Position,
        now: Time,
        event: MessageEvent,
    ) {
        self.history.messages.push(ConnectionId::default(), now, (partition, position, event));
    }

    pub(crate) const fn history(&self) -> &History {
        &self.history
    }

    pub(crate) const fn latencies(&mut self) -> &mut Latencies {
        &mut self.latencies
    }
}
