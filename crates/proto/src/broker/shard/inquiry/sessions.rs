//! Report of a shard for `multibeam why`: the open and the remembered sessions of a client, as far as they concern a topic.

use super::super::Shard;
use super::Inquiry;
use crate::broker::client::{ClientInfo, ClientName};
use crate::broker::record::{Entry, Event};
use crate::broker::session::Session;
use crate::broker::why::{Ending, MESSAGES_MAX, Report, SESSIONS_MAX, SessionReport, Span};
use crate::broker::work;
use crate::class::PartitionId;
use crate::ids::ConnectionId;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::{ErrorCode, Seq, TopicFilter};
use smol_str::SmolStr;
use std::collections::BTreeMap;

/// Subscriptions of a session in a report, and gaps and unacknowledged sends of each: the last ones.
const ITEMS_MAX: usize = 16;

/// A session while its entries are read.
struct Draft {
    report: SessionReport,
    acked: Seq,
    /// What is known of the subscription at each place, before its topic is.
    begun: BTreeMap<u32, Span>,
    /// For each span of the report: its place, and the last frame that it may have sent.
    places: Vec<(u32, Option<Seq>)>,
}

fn push_last<T>(items: &mut Vec<T>, item: T) {
    if items.len() == ITEMS_MAX {
        items.remove(0);
    }
    items.push(item);
}

impl Draft {
    fn add_span(&mut self, span: Span, place: u32, last: Option<Seq>) {
        push_last(&mut self.report.spans, span);
        push_last(&mut self.places, (place, last));
    }

    fn handle_event(&mut self, event: &Event, is_wanted: impl Fn(&str, Option<PartitionId>) -> bool) {
        match *event {
            Event::Began { place, from } => {
                drop(self.begun.insert(place, Span { from: Some(from), ..Span::default() }))
            }
            Event::Gap { place, from, to, reason } => {
                let span = self.begun.entry(place).or_default();
                if span.gaps.len() == ITEMS_MAX {
                    // What is before the dropped gap can't be judged any more.
                    (span.from, self.report.reach_ms.0) = (None, 0);
                }
                push_last(&mut span.gaps, (from, to, reason.number()));
            }
            Event::Left { place, ref text, partition, to, seq, is_by_close } => {
                let span = self.begun.remove(&place).unwrap_or_default();
                if is_wanted(text, Some(partition)) {
                    let span = Span { text: text.clone(), is_open: is_by_close, to: Some(to), ..span };
                    self.add_span(span, place, Some(seq));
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

impl Shard {
    /// Continues the search for the open sessions of a client. Returns whether it is complete.
    pub(super) fn find_sessions(&mut self, client: &ClientName, inquiry: &mut Inquiry) -> bool {
        let work_max = self.work + self.config.connection_work_max;
        while self.work < work_max
            && inquiry.found.len() <= SESSIONS_MAX
            && let Some(slot) = inquiry.unchecked.checked_sub(1)
        {
            inquiry.unchecked = slot;
            let Some(session) = self.sessions.at(slot).filter(|session| session.welcomed) else { continue };
            self.work += work::MATCH;
            if client.matches(&session.client()) {
                inquiry.found.push(ConnectionId { slot, generation: session.generation });
            }
        }
        inquiry.unchecked == 0 || inquiry.found.len() > SESSIONS_MAX
    }

    pub(super) fn report(
        &mut self,
        client: &ClientName,
        topic: &SmolStr,
        last: usize,
        open: &[ConnectionId],
        now: Time,
    ) -> Report {
        let partition = self.config.classes.partition_of(topic);
        let is_wanted = |text: &str, of: Option<PartitionId>| {
            of.is_none_or(|of| of == partition) && TopicFilter::matches(text, topic)
        };
        let mut drafts = self.drafts(client, topic, open, now);
        for Entry { connection, what, .. } in self.record.events.iter() {
            if let Some(draft) = drafts.get_mut(connection) {
                draft.handle_event(what, is_wanted);
            }
        }
        for (id, draft) in &mut drafts {
            for (place, sub) in self.session(*id).iter().flat_map(|session| session.subscriptions.iter()) {
                if let Some(log) =
                    self.topics.at(sub.topic_log).filter(|log| is_wanted(&log.text, Some(log.partition)))
                {
                    let (span, to) = (draft.begun.remove(&place).unwrap_or_default(), Some(sub.cursor));
                    let to = to.filter(|_| !sub.is_waiting());
                    draft.add_span(Span { text: log.text.clone(), is_open: true, to, ..span }, place, None);
                }
            }
        }
        if drafts.values().any(|draft| !draft.report.is_all_acked) {
            self.add_sends(&mut drafts);
        }
        self.work += work::of_members(self.record.events.len());
        let mut messages = BTreeMap::new();
        for log in self.logs_of(topic) {
            let retained = (log.first_index()..log.next_index()).rev().take(last.min(MESSAGES_MAX));
            let entries = retained.filter_map(|index| log.entry(index));
            messages.extend(entries.map(|entry| (log.position(entry.offset), now.ms_since(entry.ingress))));
        }
        let sessions = drafts.into_values().map(|draft| draft.report).collect();
        let mut report = Report::default();
        report.merge(Report { messages, sessions, is_cut: false }, last);
        report
    }

    /// The open sessions, and those of the client that ended last.
    fn drafts(
        &self,
        name: &ClientName,
        topic: &str,
        open: &[ConnectionId],
        now: Time,
    ) -> BTreeMap<ConnectionId, Draft> {
        let draft = |client: ClientInfo, ended: Option<(Ending, u64)>, sent: Seq, acked: Seq| Draft {
            report: SessionReport {
                node: self.topics.routes().own.node,
                client,
                ended,
                lacks_right: false,
                refusal: None,
                is_blocked: false,
                is_all_acked: sent == acked || mutations::on(Mutation::SentCalledAcknowledged),
                reach_ms: (self.record.events.reach_ms(now), self.record.sends.reach_ms(now)),
                spans: Vec::new(),
            },
            acked,
            begun: BTreeMap::new(),
            places: Vec::new(),
        };
        let of_open = |session: &Session| {
            let ended = session.ending().map(|ending| (ending, 0));
            let mut draft = draft(session.client(), ended, session.credit.sent(), session.credit.acked());
            let (policy, authorization) = (&self.config.access.policy, session.authorization.as_deref());
            draft.report.lacks_right = !policy.allows(authorization, |rights| rights.subscribe.allow(topic));
            draft.report.is_blocked = session.blocked;
            draft
        };
        let ended = self.record.events.iter().rev().filter_map(|entry| match &entry.what {
            Event::Closed { client, ending, sent, acked } if name.matches(client) => {
                let ended = Some((*ending, now.ms_since(entry.at)));
                Some((entry.connection, draft(client.clone(), ended, *sent, *acked)))
            }
            Event::Closed { .. }
            | Event::Began { .. }
            | Event::Gap { .. }
            | Event::Left { .. }
            | Event::Refused { .. } => None,
        });
        let open = open.iter().filter_map(|id| Some((*id, of_open(self.session(*id)?))));
        open.chain(ended).take(SESSIONS_MAX + 1).collect()
    }

    fn add_sends(&mut self, drafts: &mut BTreeMap<ConnectionId, Draft>) {
        self.work += work::of_members(self.record.sends.len());
        for Entry { connection, what: send, .. } in self.record.sends.iter() {
            let Some(draft) = drafts.get_mut(connection) else { continue };
            let is_of = |(place, last): &(u32, Option<Seq>)| {
                *place == send.place && last.is_none_or(|last| send.seq.distance(last) >= 0)
            };
            let Some(span) = draft.places.iter().position(is_of).map(|at| &mut draft.report.spans[at]) else {
                continue;
            };
            // A subscription to another topic may have had the place before.
            if span.from < Some(send.to) && Some(send.to) <= span.to {
                match u32::try_from(draft.acked.distance(send.seq)) {
                    Ok(frames @ 1..) => push_last(&mut span.unacked, (send.to, frames)),
                    Ok(0) | Err(_) => span.acked_to = Some(send.to),
                }
            }
        }
    }
}
