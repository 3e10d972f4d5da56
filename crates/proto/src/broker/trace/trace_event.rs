//! Trace events of one message: when each node accepted, forwarded, stored and sent it. `multibeam why --message` prints them.

use crate::time::Time;
use multibeam_wire::link::NodeId;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use std::collections::BTreeMap;

/// Maximum number of events per node. A message that was published again has some events twice.
const EVENTS_MAX: usize = 64;

/// Clocks of nodes differ by whole minutes if their wall clocks agree.
const MINUTE_US: i64 = 60_000_000;

/// Nodes answer a query within this time of each other. A larger difference means that their clocks differ.
const ANSWERS_WITHIN_US: i64 = 20_000;

/// A step on the way of a message. The variants are in their usual order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum TraceEvent {
    /// The publisher's shard has read the message.
    Accepted,
    /// The message has reached the home shard of its partition on the publisher's node.
    AtHomeShard,
    Forwarded,
    /// The leader has received the message from another node.
    AtLeader,
    Appended,
    /// A replica has appended the message to its tail.
    Replicated,
    /// The leader has committed it.
    Committed,
    /// A replica has learned of the commit, and may deliver it.
    CommitKnown,
    /// The publisher's node has received the result from the leader.
    Answered,
    FirstSent,
    LastSent,
}

/// What one node remembers of a message.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NodeTrace {
    pub now: Time,
    pub events: Vec<(TraceEvent, Time)>,
    /// Number of subscriptions that the message was sent to.
    pub sent: u64,
    /// The delivery history has all sends since this time.
    pub complete_since: Time,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct MessageReport {
    pub topic: Option<SmolStr>,
    pub nodes: BTreeMap<NodeId, NodeTrace>,
}

/// A trace event on the timeline that all nodes share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimelineEntry {
    /// Microseconds before the query was answered.
    pub ago_us: i64,
    pub event: TraceEvent,
    pub node: NodeId,
}

impl NodeTrace {
    pub(crate) fn add(&mut self, event: TraceEvent, at: Time) {
        let has_capacity = self.events.len() < EVENTS_MAX;
        match (event, self.events.iter_mut().find(|(known, _)| *known == event)) {
            (TraceEvent::FirstSent, Some((_, known))) => *known = at.min(*known),
            (TraceEvent::LastSent, Some((_, known))) => *known = at.max(*known),
            _ => self.events.extend(has_capacity.then_some((event, at))),
        }
    }
}

impl MessageReport {
    pub(crate) fn merge(&mut self, other: Self) {
        self.topic = self.topic.take().or(other.topic);
        for (node, other) in other.nodes {
            let own = self.nodes.entry(node).or_default();
            other.events.into_iter().for_each(|(event, at)| own.add(event, at));
            own.now = own.now.max(other.now);
            own.sent = own.sent.saturating_add(other.sent);
            own.complete_since = own.complete_since.max(other.complete_since);
        }
    }

    /// The time that each node's clock showed when the first node answered.
    fn nows(&self) -> impl Iterator<Item = (NodeId, &NodeTrace, i64)> {
        let first = self.nodes.values().next().map_or(0, |first| first.now.0.cast_signed());
        self.nodes.iter().map(move |(node, known)| {
            let now = known.now.0.cast_signed();
            let later =
                now.wrapping_sub(first).wrapping_add(MINUTE_US / 2).rem_euclid(MINUTE_US) - MINUTE_US / 2;
            (*node, known, now.wrapping_sub(if later.abs() <= ANSWERS_WITHIN_US { later } else { 0 }))
        })
    }

    /// The events of all nodes, oldest first.
    #[must_use]
    pub fn timeline(&self) -> Vec<TimelineEntry> {
        let mut timeline = Vec::new();
        for (node, known, now) in self.nows() {
            let entry = |&(event, at): &(TraceEvent, Time)| TimelineEntry {
                ago_us: now.wrapping_sub(at.0.cast_signed()),
                event,
                node,
            };
            timeline.extend(
                known
                    .events
                    .iter()
                    .map(entry)
                    .filter(|it| it.event != TraceEvent::LastSent || known.sent > 1),
            );
        }
        timeline.sort_by_key(|entry| (std::cmp::Reverse(entry.ago_us), entry.event));
        timeline
    }

    /// Nodes whose delivery history does not go back `ago_us`.
    pub fn incomplete(&self, ago_us: i64) -> impl Iterator<Item = NodeId> {
        let is_short = move |(node, known, now): (NodeId, &NodeTrace, i64)| {
            (known.complete_since > Time(0)
                && now.wrapping_sub(known.complete_since.0.cast_signed()) <= ago_us)
                .then_some(node)
        };
        self.nows().filter_map(is_short)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clocks_are_aligned_by_the_minute_unless_they_differ() {
        // The second node answers 5 ms later. Its clock is three minutes ahead, and in the second case one more second.
        for (ahead, expected) in [(180_000_000, 900), (181_000_000, 5900)] {
            let node = |now, event, at| NodeTrace {
                now: Time(now),
                events: vec![(event, Time(at))],
                ..NodeTrace::default()
            };
            let first = (NodeId(1), node(10_000, TraceEvent::Forwarded, 9000));
            let second = (NodeId(2), node(ahead + 15_000, TraceEvent::AtLeader, ahead + 9100));
            let timeline = MessageReport { topic: None, nodes: [first, second].into() }.timeline();
            assert_eq!(timeline.iter().find(|entry| entry.node == NodeId(2)).unwrap().ago_us, expected);
        }
    }
}
