//! The trace of one message on this shard, for `multibeam why --message`.

use super::Queries;
use crate::trace::history::{Event, MessageEvent, Recorded, Send};
use crate::trace::trace_event::{MessageReport, NodeTrace, TraceEvent};
use crate::turn::work;
use multibeam_model::Time;
use multibeam_model::class::{Lane, PartitionId};
use multibeam_wire::{Position, TopicFilter};
use smol_str::SmolStr;
use std::collections::BTreeMap;

impl Queries<'_> {
    /// Collects from the delivery history when the message at a position has passed each step on this shard.
    /// Sends are only counted if the `topic` is known, because a subscription also passes the positions of
    /// other topics.
    pub(super) fn trace_message(
        &mut self,
        partition: PartitionId,
        position: Position,
        topic: Option<&str>,
        now: Time,
    ) -> MessageReport {
        let mut found = NodeTrace { now, ..NodeTrace::default() };
        let mut recorded_topic = None;
        for Recorded { at, what: (of, to, event), .. } in self.shard.trace.history().messages.iter() {
            if (*of, to.generation) != (partition, position.generation) || to.offset < position.offset {
                continue;
            }
            match *event {
                // The event covers the offsets after `before` and up to `to`.
                MessageEvent::Range { before, event } if before < position.offset => found.add(event, *at),
                MessageEvent::Publish { ref topic, accepted, received, progressed, is_forwarded }
                    if *to == position =>
                {
                    recorded_topic = Some(topic.clone());
                    if let Some(accepted) = accepted {
                        found.add(TraceEvent::Accepted, accepted);
                    }
                    // Only the node of the publisher has accepted it. Any other node has got it as the
                    // leader.
                    if accepted != Some(received) {
                        let event =
                            if accepted.is_some() { TraceEvent::AtHomeShard } else { TraceEvent::AtLeader };
                        found.add(event, received);
                    }
                    found.add(
                        if is_forwarded { TraceEvent::Forwarded } else { TraceEvent::Appended },
                        progressed,
                    );
                    found.add(if is_forwarded { TraceEvent::Answered } else { TraceEvent::Committed }, *at);
                }
                MessageEvent::Range { .. } | MessageEvent::Publish { .. } => {}
            }
        }
        self.shard.turn.work += work::of_subscribers(self.shard.trace.history().messages.len());
        if let Some(topic) = topic {
            self.count_sends(partition, position, topic, &mut found);
        }
        found.complete_since = self.shard.trace.history().complete_since();
        MessageReport { topic: recorded_topic, nodes: [(self.shard.turn.routes().own.node, found)].into() }
    }

    /// Counts the sends in the delivery history that have included the message.
    ///
    /// It adds their number to `found`, with the times of the first and the last one.
    fn count_sends(
        &mut self,
        partition: PartitionId,
        position: Position,
        topic: &str,
        found: &mut NodeTrace,
    ) {
        // The subscriptions to the partition that have ended after the message.
        let mut ended = BTreeMap::<_, Vec<(Time, &SmolStr, Lane)>>::new();
        for Recorded { connection, at, what } in self.shard.trace.history().events.iter() {
            if let Event::Left { sub, text, lane: of, to, .. } = what
                && (of.partition == partition && *to >= position)
            {
                ended.entry((*connection, *sub)).or_default().push((*at, text, of.lane));
            }
        }
        // A send covers the offsets from `span` before its end up to that end.
        let includes = |send: &Send| {
            let to_end = send.to.offset.0.checked_sub(position.offset.0);
            (send.partition, send.to.generation) == (partition, position.generation)
                && to_end.is_some_and(|to_end| to_end <= send.extent.span())
        };
        let sends = self.shard.trace.history().sends.iter();
        for Recorded { connection, at, what: send } in sends.filter(|recorded| includes(&recorded.what)) {
            // A send only names the index of its subscription, and indexes are reused. It belongs to the
            // first subscription with that index that has ended since, or else to the open one.
            let ends = ended.get(&(*connection, send.sub));
            let left = ends.and_then(|ends| ends.iter().find(|(left_at, ..)| left_at >= at));
            let open = || {
                let log = &self.shard.logs[self.shard.clients.get(*connection)?.cursors.at(send.sub)?.log];
                Some((&log.text, log.lane))
            };
            let source = left.map(|(_, text, lane)| (*text, *lane)).or_else(open);
            let selects_message = |(text, lane): (&SmolStr, Lane)| {
                lane.has_topic(topic) && lane.has_offset(position.offset) && TopicFilter::selects(text, topic)
            };
            if source.is_some_and(selects_message) {
                found.sent += 1;
                found.add(TraceEvent::FirstSent, *at);
                found.add(TraceEvent::LastSent, *at);
            }
        }
        self.shard.turn.work += work::of_subscribers(
            self.shard.trace.history().sends.len() + self.shard.trace.history().events.len(),
        );
    }
}
