//! [`Reading`]: reads one page of history through a temporary subscription.

use super::page::{Page, Part};
use crate::broker::base::work;
use crate::broker::clients::Phase;
use crate::broker::clients::requests::Answer;
use crate::broker::interface::Broker;
use crate::broker::mail::call::{CallResult, HistoryRange, HistoryRequest};
use crate::broker::subscription::delivery::{Gap, Next, Outgoing};
use crate::http::Message;
use crate::ids::ConnectionId;
use crate::time::Time;
use multibeam_wire::limits::RECENT_MAX;
use multibeam_wire::{
    CloseCode, Cursor, Cursors, ErrorCode, GapReason, Offset, Position, Replay, SavedCursor, Start,
    Subscribe, SubscriptionId, TopicFilter,
};

const SUBSCRIPTION: SubscriptionId = SubscriptionId(1);

#[derive(Debug, Default)]
pub(super) struct Reading {
    has_subscribed: bool,
    /// `None` until the subscription has started.
    page: Option<Page>,
}

impl Reading {
    /// Returns the result once there is one. A client that is closing has none.
    pub(super) fn advance(
        &mut self,
        broker: &mut Broker<'_>,
        id: ConnectionId,
        request: &HistoryRequest,
        is_late: bool,
        now: Time,
    ) -> Option<CallResult> {
        let out = broker.outgoing(id, now);
        if out.client.phase() != Phase::Open {
            return None;
        }
        let result = if out.redirects.is_isolated() {
            CallResult::Isolated
        } else {
            match self.read(broker, id, request, now) {
                Ok(true) => CallResult::Page(self.page.take()?.finish(&request.topic)),
                Ok(false) if is_late => CallResult::Refused(ErrorCode::Deadline),
                Ok(false) => return None,
                Err(code) => CallResult::Refused(code),
            }
        };
        if broker.outgoing(id, now).client.cursors.iter().next().is_some() {
            broker.unsubscribe(id, SUBSCRIPTION);
        }
        Some(result)
    }

    /// Does what the client's share of the turn allows. Returns whether the page is complete.
    fn read(
        &mut self,
        broker: &mut Broker<'_>,
        id: ConnectionId,
        request: &HistoryRequest,
        now: Time,
    ) -> Result<bool, ErrorCode> {
        self.receive_answers(broker, id, request, now)?;
        if !self.has_subscribed {
            let is_stalled = broker.outgoing(id, now).client.stalled().is_some();
            if is_stalled
                || broker.check_share(id, true).and_then(|()| broker.check_request(id, now)).is_err()
            {
                return Ok(false);
            }
            self.has_subscribed = true;
            subscribe(broker, id, request)?;
            self.receive_answers(broker, id, request, now)?;
        }
        let Some(page) = &mut self.page else { return Ok(false) };
        let (work_max, mut out) = (broker.turn().end_of_share(), broker.outgoing(id, now));
        let mut step = Ok(true);
        while step == Ok(true) && !page.is_complete() && out.turn.work < work_max {
            step = receive_delivery(&mut out, page);
        }
        let in_flight = out.client.window.acked().distance(out.client.window.sent());
        broker.acknowledge(id, in_flight.cast_unsigned(), 0, now);
        broker.end_output(id, now);
        match step {
            Ok(true) if !page.is_complete() => broker.touch(id),
            Ok(_) => {}
            Err(code) => broker.close(id, code),
        }
        Ok(page.is_complete())
    }

    fn receive_answers(
        &mut self,
        broker: &mut Broker<'_>,
        id: ConnectionId,
        request: &HistoryRequest,
        now: Time,
    ) -> Result<(), ErrorCode> {
        let out = broker.outgoing(id, now);
        while let Some(answer) = { out.client.requests.answers().next() } {
            out.client.requests.answer_sent();
            match answer {
                Answer::Refused { code, .. } => return Err(code),
                Answer::Subscribed { .. } if self.page.is_none() => {
                    // A partition that has not started is out of reach.
                    let parts = out.client.cursors.iter().map(|(index, sub)| {
                        let started = out.started(index).ok_or(ErrorCode::Offline)?;
                        Ok(Part {
                            partition: out.logs[sub.log].partition,
                            from: started.from,
                            head: started.head,
                        })
                    });
                    self.page = Some(Page::new(request, &parts.collect::<Result<Vec<_>, _>>()?));
                }
                Answer::Subscribed { .. }
                | Answer::Connected { .. }
                | Answer::Authorized
                | Answer::SubscriptionAuthorized { .. }
                | Answer::Unsubscribed { .. }
                | Answer::Results { .. } => {}
            }
        }
        broker.end_output(id, now);
        Ok(())
    }
}

fn subscribe(broker: &mut Broker<'_>, id: ConnectionId, request: &HistoryRequest) -> Result<(), ErrorCode> {
    let HistoryRequest { topic, range, limit } = request;
    let positions: Vec<(u32, Position)> = match range {
        HistoryRange::Newest | HistoryRange::Oldest | HistoryRange::Since(_) => Vec::new(),
        HistoryRange::Before(cursor) | HistoryRange::After(cursor) => {
            match (cursor, TopicFilter::has_wildcard(topic)) {
                (SavedCursor::Topic(position), false) => vec![(0, *position)],
                (SavedCursor::Filter(positions), true) => {
                    positions.iter().map(|(partition, position)| (partition.0, *position)).collect()
                }
                _ => return Err(ErrorCode::CursorMismatch),
            }
        }
    };
    let cursor = |(partition, position): (u32, Position)| {
        if let HistoryRange::Before(_) = range {
            let replay_to = Some(position.offset).filter(|to| to.0 > 0);
            Cursor { partition, position: Position { offset: Offset(0), ..position }, replay_to }
        } else {
            Cursor { partition, position, replay_to: None }
        }
    };
    let cursors: Vec<Cursor> = positions.into_iter().map(cursor).collect();
    let start = match range {
        // One more message than the limit tells whether there is an older page.
        HistoryRange::Newest | HistoryRange::Before(_) => {
            Start::Replay(Replay::Recent(RECENT_MAX.min(limit + 1)), Cursors::new(&[]))
        }
        HistoryRange::Oldest => Start::First,
        HistoryRange::Since(time_ms) => Start::Replay(Replay::Since(*time_ms), Cursors::new(&[])),
        HistoryRange::After(SavedCursor::Topic(position)) => Start::After(*position),
        HistoryRange::After(SavedCursor::Filter(_)) => Start::AfterEach(Cursors::new(&[])),
    };
    broker.turn().work += cursors.len() as u64;
    broker.subscribe(id, &Subscribe { subscription: SUBSCRIPTION, topic, start }, &cursors);
    Ok(())
}

/// Gives the page the next gaps and message of the first pending partition. Returns false if none is pending.
fn receive_delivery(out: &mut Outgoing<'_>, page: &mut Page) -> Result<bool, CloseCode> {
    let Some(sub) = out.client.cursors.first_pending() else { return Ok(false) };
    let mut ahead = out.lookahead(sub).expect("a pending subscription has started");
    let (log, from) = (ahead.log, out.client.cursors[sub].cursor);
    out.turn.work += work::FRAME;
    match ahead.next() {
        None => {}
        Some(Next::Progress(to)) => {
            out.progress_sent(sub, to);
            page.handle_progress(log.partition, to);
        }
        Some(Next::Deliver { gaps, message, is_conflated }) => {
            for gap in gaps.into_iter().flatten() {
                out.gap_sent(sub, gap.to, gap.reason);
                page.handle_gap(log.partition, gap);
            }
            if let Some((_, delivery)) = message.and_then(|index| log.message(index)) {
                let batch = ahead.take(1, is_conflated);
                let previous = Position { offset: delivery.prev, ..batch.to };
                if is_conflated && previous > from {
                    page.handle_gap(log.partition, Gap { from, to: previous, reason: GapReason::Conflated });
                }
                let bytes = page.handle_message(Message {
                    topic: delivery.topic.unwrap_or(&log.text),
                    partition: log.partition,
                    position: batch.to,
                    metadata: delivery.metadata,
                    body: delivery.body,
                });
                out.turn.work += work::of_parsed(bytes);
                out.charge_one(sub, batch.to, 0);
                out.messages_sent(sub, &batch);
            }
        }
        Some(Next::Pause | Next::TooSlow) => return Err(CloseCode::TooSlow),
    }
    out.requeue(sub, !ahead.is_at_end());
    Ok(true)
}
