//! A shard's report for `multibeam why`: what a client's open and recently closed sessions got of one topic.

use super::{OpenQuery, Queries};
use crate::broker::base::identity::{ClientInfo, ClientName};
use crate::broker::base::numbers::DeliveryNumber;
use crate::broker::base::{SubIndex, work};
use crate::broker::clients::{Abilities, Client};
use crate::broker::trace::history::{Event, Recorded};
use crate::broker::trace::why::{Ending, MESSAGES_MAX, Report, SESSIONS_MAX, SessionReport, Span};
use crate::class::LaneId;
use crate::ids::ConnectionId;
use crate::time::Time;
use multibeam_wire::{ErrorCode, TopicFilter};
use smol_str::SmolStr;
use std::collections::BTreeMap;

/// A report has at most this many subscriptions per session, and gaps and unacknowledged sends per
/// subscription: the newest.
const ITEMS_MAX: usize = 16;

/// The report on one session, while it is built from the delivery history.
struct Draft {
    report: SessionReport,
    acked: DeliveryNumber,
    /// Subscriptions whose topic is not known yet, by their index.
    begun: BTreeMap<SubIndex, Span>,
    /// For each span of the report: the index of its subscription, and the last delivery that can belong to
    /// it.
    indexes: Vec<(SubIndex, Option<DeliveryNumber>)>,
}

/// Appends an item, and drops the oldest one beyond [`ITEMS_MAX`].
fn push_last<T>(items: &mut Vec<T>, item: T) {
    if items.len() == ITEMS_MAX {
        items.remove(0);
    }
    items.push(item);
}

impl Draft {
    fn add_span(&mut self, span: Span, index: SubIndex, last: Option<DeliveryNumber>) {
        push_last(&mut self.report.spans, span);
        push_last(&mut self.indexes, (index, last));
    }

    /// Adds an event of the delivery history. `is_wanted` tells whether a subscription gets the topic of the
    /// report.
    fn handle_event(&mut self, event: &Event, is_wanted: impl Fn(&str, Option<LaneId>) -> bool) {
        match *event {
            Event::Began { sub: index, from } => {
                self.begun.insert(index, Span { from: Some(from), ..Span::default() });
            }
            Event::Gap { sub: index, from, to, reason } => {
                let span = self.begun.entry(index).or_default();
                if span.gaps.len() == ITEMS_MAX {
                    // Messages before the dropped gap can no longer get a verdict.
                    span.from = None;
                    self.report.reach_ms.0 = 0;
                }
                push_last(&mut span.gaps, (from, to, reason.number()));
            }
            Event::Left { sub: index, ref text, lane, to, last_sent, is_by_close } => {
                let span = self.begun.remove(&index).unwrap_or_default();
                if is_wanted(text, Some(lane)) {
                    let span = Span { text: text.clone(), is_open: is_by_close, to: Some(to), ..span };
                    self.add_span(span, index, Some(last_sent));
                }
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
    /// It works for one share of the turn, and adds them to `query.found`. A *session* is an admitted
    /// connection here.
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
    /// `open` are the connections that [`Queries::find_sessions`] has found. The report has one *span* for
    /// each subscription that gets the topic, with the positions that it has covered.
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
        for Recorded { connection, what, .. } in self.shard.trace.history().events.iter() {
            if let Some(draft) = drafts.get_mut(connection) {
                draft.handle_event(what, is_wanted);
            }
        }
        for (id, draft) in &mut drafts {
            for (index, sub) in self.shard.clients.get(*id).iter().flat_map(|session| session.cursors.iter())
            {
                let log = &self.shard.logs[sub.log];
                if is_wanted(&log.text, Some(log.lane_id())) {
                    let span = draft.begun.remove(&index).unwrap_or_default();
                    // A subscription that has not started has no position yet.
                    let to = (!sub.is_waiting()).then_some(sub.cursor);
                    let last_delivery = None;
                    draft.add_span(
                        Span { text: log.text.clone(), is_open: true, to, ..span },
                        index,
                        last_delivery,
                    );
                }
            }
        }
        // The sends only tell where the acknowledgements end, so they are not searched without need.
        if drafts.values().any(|draft| !draft.report.is_all_acked) {
            self.add_sends(&mut drafts);
        }
        self.shard.turn.work += work::of_subscribers(self.shard.trace.history().events.len());
        let mut messages = BTreeMap::new();
        for log in self.logs_of(topic).map(|slot| &self.shard.logs[slot]) {
            let retained = (0..log.next_index()).rev().take(last.min(MESSAGES_MAX));
            let entries = retained.map_while(|index| log.entry(index));
            messages.extend(entries.map(|entry| (log.position(entry.offset), entry.ingress.age_ms(now))));
        }
        let sessions = drafts.into_values().map(|draft| draft.report).collect();
        // Merging into an empty report applies its limits.
        let mut report = Report::default();
        report.merge(Report { messages, sessions, is_cut: false }, last);
        report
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
                     acknowledges: bool| Draft {
            report: SessionReport {
                node: self.shard.turn.routes().own.node,
                client,
                ended,
                lacks_right: false,
                refusal: None,
                is_blocked: false,
                is_all_acked: sent == acked,
                acknowledges,
                reach_ms: (
                    self.shard.trace.history().events.reach_ms(now),
                    self.shard.trace.history().sends.reach_ms(now),
                ),
                spans: Vec::new(),
            },
            acked,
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
                session.abilities == Abilities::Full,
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

    /// Notes for each subscription in the drafts which of its sends are acknowledged.
    fn add_sends(&mut self, drafts: &mut BTreeMap<ConnectionId, Draft>) {
        self.shard.turn.work += work::of_subscribers(self.shard.trace.history().sends.len());
        for Recorded { connection, what: send, .. } in self.shard.trace.history().sends.iter() {
            let Some(draft) = drafts.get_mut(connection) else { continue };
            let is_of = |(index, last): &(SubIndex, Option<DeliveryNumber>)| {
                *index == send.sub && last.is_none_or(|last| send.number.distance(last) >= 0)
            };
            let Some(span) = draft.indexes.iter().position(is_of).map(|at| &mut draft.report.spans[at])
            else {
                continue;
            };
            // A subscription to another topic may have had the index before.
            if span.from < Some(send.to) && Some(send.to) <= span.to {
                match u32::try_from(draft.acked.distance(send.number)) {
                    // The send comes this many deliveries after the last acknowledged one.
                    Ok(frames @ 1..) => push_last(&mut span.unacked, (send.to, frames)),
                    Ok(0) | Err(_) => span.acked_to = Some(send.to),
                }
            }
        }
    }
}
