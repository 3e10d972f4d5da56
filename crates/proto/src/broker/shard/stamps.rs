//! Stamps: notes when messages are stored, for the latencies and the record, and reads the stations of a message from it.

use super::Shard;
use crate::broker::client::ClientId;
use crate::broker::latency::{Stage, Timed, Trace, Tracing};
use crate::broker::partition::{Origin, Progress, Publish};
use crate::broker::record::{Entry, Event, Passage, Send};
use crate::broker::stations::{MessageReport, NodeStations, Station};
use crate::broker::work;
use crate::class::PartitionId;
use crate::ids::ConnectionId;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::{Offset, Position, TopicFilter};
use smol_str::SmolStr;
use std::collections::BTreeMap;

/// Messages of groups, probes and the console are not timed, so that an idle node shows none.
fn is_own(topic: &str) -> bool {
    topic.starts_with("$.")
}

impl Shard {
    /// This node has committed a publish as leader, or has the result of the leader.
    pub(super) fn stamp_stored(
        &mut self,
        partition: PartitionId,
        position: Position,
        publish: &Publish,
        now: Time,
    ) {
        let Publish { ref entry, origin, progress, accepted_at, received_at, progressed_at, .. } = *publish;
        if is_own(&entry.topic) || self.record.is_off() {
            return;
        }
        let accepted = (!matches!(origin, Origin::Peer { .. })).then_some(accepted_at);
        if let Some(accepted) = accepted.filter(|_| !mutations::on(Mutation::PublishNotTimed)) {
            let (stage, us) = (Stage::Stored, now.0.saturating_sub(accepted.0));
            self.latencies.record((partition.class, stage), us, now, || {
                let (topic, client) = (entry.topic.clone(), ClientId::from(entry.producer));
                Timed { stage, us, ended: now, partition, position, topic, client }
            });
        }
        let (topic, is_forwarded) = (entry.topic.clone(), progress == Progress::Forwarded);
        let passage = Passage::Publish {
            topic,
            accepted,
            received: received_at,
            progressed: progressed_at,
            is_forwarded,
        };
        self.record.passages.push(ConnectionId::default(), now, (partition, position, passage));
    }

    /// This replica has added the messages after `before` to its tail, or has applied them.
    pub(super) fn stamp_replica(
        &mut self,
        partition: PartitionId,
        station: Station,
        before: Offset,
        now: Time,
    ) {
        let Some(known) = self.topics.partition(partition) else { return };
        let offset = if station == Station::Replicated { known.replication.end() } else { known.last() };
        if offset > before && known.replication.leader_epoch().is_none() {
            let to = Position { generation: known.generation(), offset };
            self.record.passages.push(
                ConnectionId::default(),
                now,
                (partition, to, Passage::Range { before, station }),
            );
        }
    }

    /// Begins a trace of the last message of a topic log for one of its subscribers, each in turn. A filter needs `topic`.
    pub(super) fn begin_trace(&mut self, slot: u32, topic: Option<&str>, stored_at: Time) {
        if self.record.is_off() {
            return;
        }
        let Some(log) = self.topics.at(slot) else { return };
        let member = match log.members[..] {
            [] => return,
            [only] => only,
            ref members => members[log.next_index() as usize % members.len()],
        };
        if let Some(session) =
            self.sessions.at_mut(member.slot).filter(|session| session.tracing == Tracing::None)
            && !is_own(&log.text)
            && let (partition, position) = (log.partition, log.last())
            && session
                .subscriptions
                .at(member.sub)
                .is_some_and(|sub| !sub.is_waiting() && sub.cursor < position)
            && let Some(vacancy) = self.latencies.vacancy(member.slot)
        {
            session.tracing = Tracing::Send;
            let topic = topic.map_or_else(|| log.text.clone(), SmolStr::new);
            let client = ClientId::from(session.producer());
            let message =
                Timed { stage: Stage::Stored, us: 0, ended: stored_at, partition, position, topic, client };
            let connection = ConnectionId { slot: member.slot, generation: session.generation };
            *vacancy = Some(Trace { connection, place: member.sub, frame: None, message });
        }
    }

    /// Sends are counted only if `topic` is known: a subscription passes the positions of other topics too.
    pub(super) fn find_stations(
        &mut self,
        (partition, position): (PartitionId, Position),
        topic: Option<&str>,
        now: Time,
    ) -> MessageReport {
        let (mut found, mut known_topic) = (NodeStations { now, ..NodeStations::default() }, None);
        for Entry { at, what: (of, to, passage), .. } in self.record.passages.iter() {
            if (*of, to.generation) != (partition, position.generation) || to.offset < position.offset {
                continue;
            }
            match *passage {
                Passage::Range { before, station } if before < position.offset => found.add(station, *at),
                Passage::Publish { ref topic, accepted, received, progressed, is_forwarded }
                    if *to == position =>
                {
                    known_topic = Some(topic.clone());
                    accepted.into_iter().for_each(|accepted| found.add(Station::Accepted, accepted));
                    if accepted != Some(received) {
                        found.add(
                            if accepted.is_some() { Station::AtHomeShard } else { Station::AtLeader },
                            received,
                        );
                    }
                    found.add(if is_forwarded { Station::Forwarded } else { Station::Appended }, progressed);
                    found.add(if is_forwarded { Station::Answered } else { Station::Committed }, *at);
                }
                Passage::Range { .. } | Passage::Publish { .. } => {}
            }
        }
        self.work += work::of_members(self.record.passages.len());
        if let Some(topic) = topic {
            self.count_sends((partition, position), topic, &mut found);
        }
        found.complete_since = self.record.complete_since();
        MessageReport { topic: known_topic, nodes: [(self.topics.routes().own.node, found)].into() }
    }

    fn count_sends(
        &mut self,
        (partition, position): (PartitionId, Position),
        topic: &str,
        found: &mut NodeStations,
    ) {
        // The subscriptions to the partition that have ended behind the message.
        let mut ended = BTreeMap::<_, Vec<(Time, &SmolStr)>>::new();
        for Entry { connection, at, what } in self.record.events.iter() {
            if let Event::Left { place, text, partition: of, to, .. } = what
                && (*of == partition && *to >= position)
            {
                ended.entry((*connection, *place)).or_default().push((*at, text));
            }
        }
        let includes = |send: &Send| {
            (send.partition, send.to.generation) == (partition, position.generation)
                && send
                    .to
                    .offset
                    .0
                    .checked_sub(position.offset.0)
                    .is_some_and(|behind| behind <= send.span.into())
        };
        for Entry { connection, at, what: send } in self.record.sends.iter().filter(|it| includes(&it.what)) {
            let left =
                ended.get(&(*connection, send.place)).and_then(|it| it.iter().find(|(left, _)| left >= at));
            let open = || {
                Some(
                    &self.topics.at(self.session(*connection)?.subscriptions.at(send.place)?.topic_log)?.text,
                )
            };
            let text = left.map(|(_, text)| *text).or_else(open);
            if text.is_some_and(|text| {
                TopicFilter::matches(text, topic) || mutations::on(Mutation::OtherTopicsCounted)
            }) {
                found.sent += 1;
                found.add(Station::FirstSent, *at);
                found.add(Station::LastSent, *at);
            }
        }
        self.work += work::of_members(self.record.sends.len() + self.record.events.len());
    }
}
