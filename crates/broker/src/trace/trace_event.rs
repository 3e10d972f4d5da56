//! Trace events of one message: when each node accepted, forwarded, stored and sent it.
//! `multibeam why --message` prints them.

use multibeam_model::Time;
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
    /// Adds an event. Of the sends of all shards, only the first and the last one are kept.
    pub(crate) fn add(&mut self, event: TraceEvent, at: Time) {
        let has_capacity = self.events.len() < EVENTS_MAX;
        let earlier = self.events.iter_mut().find(|(other, _)| *other == event);
        match (event, earlier) {
            (TraceEvent::FirstSent, Some((_, first_at))) => *first_at = at.min(*first_at),
            (TraceEvent::LastSent, Some((_, last_at))) => *last_at = at.max(*last_at),
            _ if has_capacity => self.events.push((event, at)),
            _ => {}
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

    /// Each node with its trace, and the time in microseconds that its clock showed when the first node
    /// answered.
    fn aligned_traces(&self) -> impl Iterator<Item = (NodeId, &NodeTrace, i64)> {
        let first_now_us = self.nodes.values().next().map_or(0, |first| first.now.0.cast_signed());
        self.nodes.iter().map(move |(node, trace)| {
            let now_us = trace.now.0.cast_signed();
            // Clocks that agree differ by whole minutes, so the rest of the difference is how much later this
            // node has answered.
            let difference_us = now_us.wrapping_sub(first_now_us);
            let later_us = difference_us.wrapping_add(MINUTE_US / 2).rem_euclid(MINUTE_US) - MINUTE_US / 2;
            // If the clocks do not agree, it is closer to the truth that both nodes have answered at the same
            // time.
            let correction_us = if later_us.abs() <= ANSWERS_WITHIN_US { later_us } else { 0 };
            (*node, trace, now_us.wrapping_sub(correction_us))
        })
    }

    /// The events of all nodes, oldest first.
    #[must_use]
    pub fn timeline(&self) -> Vec<TimelineEntry> {
        let mut timeline = Vec::new();
        for (node, trace, now_us) in self.aligned_traces() {
            for &(event, at) in &trace.events {
                // With a single subscription, the last send is the same as the first.
                if event != TraceEvent::LastSent || trace.sent > 1 {
                    timeline.push(TimelineEntry {
                        ago_us: now_us.wrapping_sub(at.0.cast_signed()),
                        event,
                        node,
                    });
                }
            }
        }
        timeline.sort_by_key(|entry| (std::cmp::Reverse(entry.ago_us), entry.event));
        timeline
    }

    /// Nodes whose delivery history does not go back `ago_us`.
    pub fn incomplete(&self, ago_us: i64) -> impl Iterator<Item = NodeId> {
        self.aligned_traces().filter_map(move |(node, trace, now_us)| {
            // The time is 0 if the history has never overwritten anything.
            let has_overwritten = trace.complete_since > Time(0);
            let reach_us = now_us.wrapping_sub(trace.complete_since.0.cast_signed());
            (has_overwritten && reach_us <= ago_us).then_some(node)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clocks_are_aligned_by_the_minute_unless_they_differ() {
        // The second node answers 5 ms later. Its clock is three minutes ahead, and in the second case one
        // more second.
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
