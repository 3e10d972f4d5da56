//! A shard's report for `multibeam why`: what a client's open and recently closed sessions got of one topic.

use super::{OpenQuery, Queries};
use crate::clients::Client;
use crate::numbers::DeliveryNumber;
use crate::trace::history::{Acknowledges, Event, Extent, Recorded, Send};
use crate::trace::why::{
    Coverage, Ending, MESSAGES_MAX, Outcome, Report, SESSIONS_MAX, Sent, SessionReport, Span, SpanDetail,
};
use crate::turn::work;
use multibeam_model::class::{Lane, LaneId, PartitionId};
use multibeam_model::identity::{ClientInfo, ClientName};
use multibeam_model::ids::SubIndex;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::{ErrorCode, Offset, Position, TopicFilter};
use smol_str::SmolStr;
use std::collections::BTreeMap;

/// A report has at most this many gaps and sends of each kind per subscription: the newest.
const ITEMS_MAX: usize = 16;

/// The same for the subscriptions of a session. A member of a group has one for each lane.
const SPANS_MAX: usize = 64;

/// Nodes measure their ages at times that differ by up to this much.
const SKEW_MS: u64 = 2000;

/// The report on one session, while it is built from the delivery history.
struct Draft {
    report: SessionReport,
    acked: DeliveryNumber,
    acknowledges: Acknowledges,
    /// Subscriptions whose topic is not known yet, by their index.
    begun: BTreeMap<SubIndex, Begun>,
    /// For each span of the report: the index of its subscription, and the last delivery that can belong to
    /// it.
    indexes: Vec<(SubIndex, Option<DeliveryNumber>)>,
}

#[derive(Default)]
struct Begun {
    span: Span,
    has_replay: bool,
    /// `None` if the delivery history does not go back that far.
    age_ms: Option<u64>,
}

/// Appends an item, and drops the oldest one beyond [`ITEMS_MAX`].
fn push_last<T>(items: &mut Vec<T>, item: T) {
    if items.len() == ITEMS_MAX {
        items.remove(0);
    }
    items.push(item);
}

impl Draft {
    /// Adds the subscription at an index. `end` has what is known only of its end or its present state, and
    /// `last` is the last delivery that can belong to it.
    fn add_span(&mut self, index: SubIndex, end: Span, lane: Lane, last: Option<DeliveryNumber>) {
        let Begun { span, has_replay, age_ms } = self.begun.remove(&index).unwrap_or_default();
        let (_, sends_reach_ms) = self.report.reach_ms;
        let detail = SpanDetail {
            lane,
            has_replay,
            has_qos: self.acknowledges == Acknowledges::ByQos,
            sends: Vec::new(),
            reach_ms: Some(sends_reach_ms).filter(|reach_ms| age_ms.unwrap_or(u64::MAX - 1) >= *reach_ms),
        };
        if self.indexes.len() == SPANS_MAX {
            // The dropped one may have got any message.
            self.report.reach_ms.0 = 0;
            self.report.spans.remove(0);
            self.indexes.remove(0);
        }
        self.report.spans.push(Span { from: span.from, gaps: span.gaps, span_detail: Some(detail), ..end });
        self.indexes.push((index, last));
    }

    /// Notes where the acknowledgements of a subscription end, and which of its sends are exceptions.
    fn handle_send(&mut self, send: &Send, age_ms: u64) {
        let is_of = |(index, last): &(SubIndex, Option<DeliveryNumber>)| {
            *index == send.sub && last.is_none_or(|last| send.number.distance(last) >= 0)
        };
        let Some(span) = self.indexes.iter().position(is_of).map(|at| &mut self.report.spans[at]) else {
            return;
        };
        // A subscription to another topic may have had the index before.
        let Some(detail) = span.span_detail.as_mut().filter(|_| Some(send.to) <= span.to) else { return };
        // The send comes this many deliveries after the last acknowledged one.
        let unacked = u32::try_from(self.acked.distance(send.number)).unwrap_or(0);
        let exception = match send.extent {
            Extent::AT_MOST_ONCE => Some(Outcome::AtMostOnce),
            Extent::OWN => Some(Outcome::Own),
            Extent::TOO_LARGE => Some(Outcome::TooLarge),
            _ => None,
        };
        let is_replayed = Some(send.to) <= span.from;
        if !is_replayed && unacked > 0 {
            push_last(&mut span.unacked, (send.to, unacked));
        } else if !is_replayed {
            span.acked_to = Some(send.to);
        }
        if (is_replayed && detail.has_replay) || (!is_replayed && exception.is_some()) {
            let first = Position { offset: Offset(send.to.offset.0 - send.extent.span()), ..send.to };
            let outcome = exception.unwrap_or(Outcome::AwaitsAck { is_acknowledged: unacked == 0 });
            if detail.sends.len() == ITEMS_MAX {
                detail.reach_ms = Some(detail.sends.remove(0).age_ms);
            }
            detail.sends.push(Sent { first, last: send.to, age_ms, outcome });
        }
    }

    /// Adds an event of the delivery history. `is_wanted` tells whether a subscription gets the topic of the
    /// report.
    fn handle_event(&mut self, event: &Event, age_ms: u64, is_wanted: impl Fn(&str, Option<LaneId>) -> bool) {
        match *event {
            Event::Began { sub: index, from, has_replay } => {
                let span = Span { from: Some(from), ..Span::default() };
                self.begun.insert(index, Begun { span, has_replay, age_ms: Some(age_ms) });
            }
            Event::Gap { sub: index, from, to, reason } => {
                let span = &mut self.begun.entry(index).or_default().span;
                if span.gaps.len() == ITEMS_MAX {
                    // Messages before the dropped gap can no longer get a verdict.
                    span.from = None;
                    self.report.reach_ms.0 = 0;
                }
                push_last(&mut span.gaps, (from, to, reason.number()));
            }
            Event::Left { sub: index, ref text, lane, to, last_sent, is_by_close } => {
                if is_wanted(text, Some(lane)) {
                    let end =
                        Span { text: text.clone(), is_open: is_by_close, to: Some(to), ..Span::default() };
                    self.add_span(index, end, lane.lane, Some(last_sent));
                }
                self.begun.remove(&index);
            }
            Event::Refused { ref text, code } if is_wanted(text, None) => {
                self.report.refusal = Some(code as u16);
                self.report.lacks_right |= code == ErrorCode::Forbidden && self.report.ended.is_some();
            }
            Event::Refused { .. } | Event::Closed { .. } => {}
        }
    }
}

impl Queries<'_> {
    /// Continues the search for the open sessions of a client. Returns whether it is complete.
    ///
    /// It works for one share of the turn, and adds them to `query.found`. Here, "session" means an admitted
    /// connection.
    pub(super) fn find_sessions(&mut self, client: &ClientName, query: &mut OpenQuery) -> bool {
        let work_max = self.shard.turn.end_of_share();
        while self.shard.turn.work < work_max
            && let Some(slot) = query.unchecked.checked_sub(1)
        {
            query.unchecked = slot;
            self.shard.turn.work += work::MATCH;
            let Some((id, session)) =
                self.shard.clients.at(slot).filter(|(_, session)| session.was_connected())
            else {
                continue;
            };
            if client.matches(&session.info()) {
                query.found.push(id);
            }
            // One more than the limit is enough to show that the report is cut.
            if query.found.len() > SESSIONS_MAX {
                query.unchecked = 0;
            }
        }
        query.unchecked == 0
    }

    /// Builds the report from the delivery history, the open subscriptions, and the `last` retained messages
    /// of the topic.
    ///
    /// `open` are the connections that [`Queries::find_sessions`] has found. The report has the range of
    /// positions that each subscription to the topic has covered.
    pub(super) fn report(
        &mut self,
        client: &ClientName,
        topic: &SmolStr,
        last: usize,
        open: &[ConnectionId],
        now: Time,
    ) -> Report {
        let partition = self.shard.turn.config.classes.partition_of(topic);
        let is_wanted = |text: &str, of: Option<LaneId>| {
            of.is_none_or(|of| of.partition == partition && of.lane.has_topic(topic))
                && TopicFilter::selects(text, topic)
        };
        let mut drafts = self.drafts(client, topic, open, now);
        for Recorded { connection, what, at } in self.shard.trace.history().events.iter() {
            if let Some(draft) = drafts.get_mut(connection) {
                draft.handle_event(what, now.ms_since(*at), is_wanted);
            }
        }
        for (id, draft) in &mut drafts {
            for (index, sub) in self.shard.clients.get(*id).iter().flat_map(|session| session.cursors.iter())
            {
                let log = &self.shard.logs[sub.log];
                if is_wanted(&log.text, Some(log.lane_id())) {
                    // A subscription that has not started has no position yet.
                    let to = (!sub.is_waiting()).then_some(sub.cursor);
                    let end = Span { text: log.text.clone(), is_open: true, to, ..Span::default() };
                    let last_delivery = None;
                    draft.add_span(index, end, log.lane, last_delivery);
                }
            }
        }
        if drafts.values().any(|draft| !draft.indexes.is_empty()) {
            self.add_sends(&mut drafts, partition, now);
        }
        self.shard.turn.work += work::of_subscribers(self.shard.trace.history().events.len());
        let mut messages = BTreeMap::new();
        let mut coverage = self.coverage(partition, now);
        for log in self.logs_of(topic).map(|slot| &self.shard.logs[slot]) {
            let retained = (0..log.next_index()).rev().take(last.min(MESSAGES_MAX));
            for entry in retained.map_while(|index| log.entry(index)) {
                let position = log.position(entry.offset);
                messages.insert(position, entry.ingress.age_ms(now));
                coverage.expired.extend(entry.expired(now).then_some(position));
            }
        }
        let sessions = drafts.into_values().map(|draft| draft.report).collect();
        // Merging into an empty report applies its limits.
        let coverage = Some(Box::new(coverage));
        let mut report = Report { coverage: coverage.clone(), ..Report::default() };
        report.merge(Report { messages, sessions, is_cut: false, coverage }, last);
        if mutations::on(Mutation::WhyWithoutEvidence) {
            report.take_evidence();
        }
        report
    }

    fn coverage(&self, partition: PartitionId, now: Time) -> Coverage {
        let history = self.shard.trace.history();
        let routes = self.shard.turn.routes();
        // A message of the same millisecond counts as later.
        let unbroken_ms = history.broken_at.map_or(u64::MAX, |at| now.ms_since(at) + 1);
        // A node that was removed gets messages again before it has joined.
        let linked = self.shard.outbox.peers().iter().map(|peer| peer.replica().node);
        Coverage {
            partition,
            reach_ms: unbroken_ms.min(history.events.reach_ms(now).saturating_sub(SKEW_MS)),
            members: routes.members.iter().map(|member| member.node).chain(linked).collect(),
            answered: [routes.own.node].into(),
            expired: [].into(),
        }
    }

    /// Starts a report for each open session of the client, and for its most recently closed ones.
    ///
    /// It returns one more than a report may have, which shows that the report is cut.
    fn drafts(
        &self,
        name: &ClientName,
        topic: &str,
        open: &[ConnectionId],
        now: Time,
    ) -> BTreeMap<ConnectionId, Draft> {
        let draft = |client: ClientInfo,
                     ended: Option<(Ending, u64)>,
                     sent: DeliveryNumber,
                     acked: DeliveryNumber,
                     acknowledges: Acknowledges| Draft {
            report: SessionReport {
                node: self.shard.turn.routes().own.node,
                client,
                ended,
                lacks_right: false,
                refusal: None,
                is_blocked: false,
                is_all_acked: sent == acked,
                acknowledges: acknowledges != Acknowledges::None,
                reach_ms: (
                    self.shard.trace.history().events.reach_ms(now),
                    self.shard.trace.history().sends.reach_ms(now),
                ),
                spans: Vec::new(),
            },
            acked,
            acknowledges,
            begun: BTreeMap::new(),
            indexes: Vec::new(),
        };
        let of_open = |id: ConnectionId, session: &Client| {
            // The number is the time since the end in milliseconds, which is 0 for a connection that still
            // exists.
            let ended = session.ending().map(|ending| (ending, 0));
            let mut draft = draft(
                session.info(),
                ended,
                session.window.sent(),
                session.window.acked(),
                session.abilities.acknowledges(),
            );
            let policy = &self.shard.turn.config.access.policy;
            draft.report.lacks_right = !self.shard.clients.may_subscribe(id.slot, policy, topic);
            draft.report.is_blocked = session.is_blocked;
            draft
        };
        let ended = self.shard.trace.history().events.iter().rev().filter_map(|entry| match &entry.what {
            Event::Closed { client, ending, sent, acked, acknowledges } if name.matches(client) => {
                let ended = Some((*ending, now.ms_since(entry.at)));
                Some((entry.connection, draft(client.clone(), ended, *sent, *acked, *acknowledges)))
            }
            Event::Closed { .. }
            | Event::Began { .. }
            | Event::Gap { .. }
            | Event::Left { .. }
            | Event::Refused { .. } => None,
        });
        let open = open.iter().filter_map(|id| Some((*id, of_open(*id, self.shard.clients.get(*id)?))));
        open.chain(ended).take(SESSIONS_MAX + 1).collect()
    }

    fn add_sends(&mut self, drafts: &mut BTreeMap<ConnectionId, Draft>, partition: PartitionId, now: Time) {
        let sends = &self.shard.trace.history().sends;
        self.shard.turn.work += work::of_subscribers(sends.len());
        for Recorded { connection, what, at } in sends.iter().filter(|send| send.what.partition == partition)
        {
            if let Some(draft) = drafts.get_mut(connection) {
                draft.handle_send(what, now.ms_since(*at));
            }
        }
    }
}
