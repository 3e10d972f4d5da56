//! Output: writes the response and its events, and moves the cursors at once.

use super::encoded::EncodedMessages;
use super::response::{LAST_CHUNK, StreamError, make_chunk, write_stream_head};
use super::{Sse, Step, Stream, id};
use crate::broker::base::stats::Stat;
use crate::broker::base::{SubIndex, work};
use crate::broker::clients::requests::Answer;
use crate::broker::clients::{CloseDetail, Phase};
use crate::broker::subscription::delivery::{Lookahead, Next, Outgoing};
use crate::http::{Event, put};
use crate::ids::ConnectionId;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::{CloseCode, GapReason, GoAwayReason, Position, SubscriptionId};
use std::time::Duration;

/// A client whose stream has ended returns after this time, and a random part of the spread.
const RETRY_MS: u32 = 1000;
const RETRY_SPREAD_MS: u64 = 4000;

/// A stream whose output is being written.
struct Writer<'a> {
    stream: &'a mut Stream,
    encoded: &'a mut EncodedMessages,
    from: Outgoing<'a>,
    out: &'a mut Vec<u8>,
    /// Where the events in `out` begin. `None` as long as the response has no body with events.
    events_at: &'a mut Option<usize>,
}

impl Sse<'_> {
    /// See [`crate::Shard::stage`]. It exceeds `bytes_max` by at most one step: the start of the stream, a short message with its gaps,
    /// or one piece of a long message.
    pub(crate) fn stage(
        &mut self,
        id: ConnectionId,
        bytes_max: usize,
        out: &mut Vec<u8>,
        now: Time,
    ) -> usize {
        let (start, work_max) = (out.len(), self.broker.turn().end_of_share());
        let mut events_at = (self.state[id.slot].step == Step::Streaming).then_some(start);
        loop {
            let mut writer = Writer {
                stream: &mut self.state.streams[id.slot],
                encoded: &mut self.state.encoded,
                from: self.broker.outgoing(id, now),
                out,
                events_at: &mut events_at,
            };
            match writer.write(start + bytes_max, work_max) {
                Ok(()) => break,
                Err(problem) => self.end(id, problem),
            }
        }
        if let Some(events_at) = events_at.filter(|_| self.state[id.slot].is_chunked) {
            make_chunk(events_at, out);
            if self.state[id.slot].is_ended() {
                out.extend_from_slice(LAST_CHUNK);
            }
        }
        let (turn, bytes) = (self.broker.turn(), out.len() - start);
        turn.work += work::of_bytes(bytes);
        // The jitter keeps the receivers of a broadcast from having their heartbeats at the same time.
        let interval = turn.config.heartbeat_interval;
        let heartbeat_at = now + (interval - interval / 4 * turn.random.below(256) as u32 / 256);
        let (stream, client) = self.stream(id);
        if bytes > 0 {
            (stream.is_heartbeat_owed, stream.timer) = (false, heartbeat_at);
        }
        stream.free_unused();
        let in_flight = client.window.acked().distance(client.window.sent());
        self.broker.acknowledge(id, in_flight.cast_unsigned(), 0, now);
        self.broker.end_output(id, now);
        bytes
    }
}

impl Writer<'_> {
    /// Writes until the output has reached `end`, or the work `work_max`. An error closes the stream.
    fn write(&mut self, end: usize, work_max: u64) -> Result<(), StreamError> {
        let start = self.out.len();
        while self.write_next()? {
            self.from.turn.work += work::FRAME;
            if self.out.len() >= end || self.from.turn.work >= work_max {
                break;
            }
        }
        let is_between_events = self.stream.rare.as_ref().is_none_or(|rare| rare.long.is_none());
        let is_quiet = self.out.len() == start && self.from.client.phase() == Phase::Open;
        if self.stream.is_heartbeat_owed && is_quiet && is_between_events {
            // Some libraries report each blank line as an event, so one follows only data.
            if self.stream.is_id_owed {
                self.out.extend_from_slice(b"event: progress\ndata: {\"type\":\"progress\"}\n");
                id::write(self.stream, &mut self.from, self.out);
                self.out.push(b'\n');
            } else {
                self.out.extend_from_slice(b":\n");
            }
        }
        Ok(())
    }

    /// Takes one step. Returns false if there is nothing to do.
    fn write_next(&mut self) -> Result<bool, StreamError> {
        if let Some(rare) = &mut self.stream.rare
            && let Some(long) = &mut rare.long
        {
            if long.write_piece(self.out, self.from.turn) {
                rare.long = None;
            }
            return Ok(true);
        }
        let client = &*self.from.client;
        let answer = client.requests.answers().next();
        match (client.phase(), answer) {
            (Phase::Closing(code), _) if !self.stream.is_ended() => self.write_end(code),
            (Phase::Connecting | Phase::Ending | Phase::Closing(_), _) => return Ok(false),
            (Phase::Open, Some(answer)) => self.handle_answer(answer)?,
            (Phase::Open, None) if self.stream.step != Step::Streaming => return Ok(false),
            (Phase::Open, None) if self.from.redirects.is_owed(client) => self.handle_redirect()?,
            (Phase::Open, None) => {
                let Some(sub) = client.cursors.first_pending() else { return Ok(false) };
                self.write_delivery(sub)?;
            }
        }
        Ok(true)
    }

    fn handle_answer(&mut self, answer: Answer) -> Result<(), StreamError> {
        self.from.client.requests.answer_sent();
        match (answer, self.stream.step) {
            (Answer::Refused { code, .. }, _) => return Err(StreamError::refused(code, code.sentence())),
            (Answer::Subscribed { request: Some(_), .. }, Step::Starting { unanswered: 1 }) => {
                self.write_head(None);
                self.write_started(0..self.stream.topics.into());
            }
            (Answer::Subscribed { request: Some(_), .. }, Step::Starting { unanswered }) => {
                self.stream.step = Step::Starting { unanswered: unanswered - 1 };
            }
            // More of its partitions have started.
            (Answer::Subscribed { subscription, .. }, Step::Streaming) => {
                self.write_started(subscription.0..subscription.0 + 1);
            }
            (
                Answer::Subscribed { .. }
                | Answer::Connected { .. }
                | Answer::Authorized
                | Answer::SubscriptionAuthorized { .. }
                | Answer::Unsubscribed { .. }
                | Answer::Results { .. },
                _,
            ) => {}
        }
        Ok(())
    }

    fn write_head(&mut self, retry_ms: Option<u32>) {
        let origin = self.stream.rare.as_mut().and_then(|rare| rare.origin.take());
        write_stream_head(origin.as_deref(), self.stream.is_chunked, self.out);
        *self.events_at = Some(self.out.len());
        let retry_ms = retry_ms.unwrap_or(RETRY_MS + self.from.turn.random.below(RETRY_SPREAD_MS) as u32);
        put(self.out, format_args!("retry: {retry_ms}\n"));
        self.stream.step = Step::Streaming;
    }

    /// Writes which partitions of these subscriptions are out of reach, and that the others have started.
    fn write_started(&mut self, subscriptions: std::ops::Range<u32>) {
        let logs = self.from.logs;
        for subscription in subscriptions {
            let subs = || self.from.client.cursors.with_id(SubscriptionId(subscription)).map(|(_, sub)| sub);
            // A subscription that has ended has its refusal in the queue.
            let Some(topic) = subs().next().map(|sub| logs[sub.log].text.as_str()) else { continue };
            let partitions: Vec<_> =
                subs().filter(|sub| sub.is_waiting()).map(|sub| logs[sub.log].partition).collect();
            let events = [
                (!partitions.is_empty()).then_some(Event::Unreachable { topic, partitions: &partitions }),
                subs().any(|sub| !sub.is_waiting()).then_some(Event::Subscribed { topic }),
            ];
            for event in events.into_iter().flatten() {
                write_event(event, self.out);
                // A client that breaks off after any of them has to resume where the stream began.
                id::write(self.stream, &mut self.from, self.out);
                self.out.push(b'\n');
            }
        }
    }

    fn handle_redirect(&mut self) -> Result<(), StreamError> {
        let Outgoing { id, client, redirects, turn, now, .. } = &mut self.from;
        let advice = redirects.advice(*id, client, turn, *now);
        let (reason, after_ms, deadline) = (advice.reason, advice.retry_after_ms, advice.deadline);
        drop(advice);
        redirects.mark_seen(client);
        match reason {
            GoAwayReason::Isolated => {
                let mut problem = StreamError::closed(
                    CloseCode::Excluded,
                    "this node is cut off from its cluster; connect to another node",
                );
                problem.retry_ms = Some(RETRY_MS.saturating_add(after_ms));
                return Err(problem);
            }
            GoAwayReason::Drain if mutations::on(Mutation::StreamNotDrained) => {}
            // The node still delivers, so the stream stays until the time at which a native client would leave.
            GoAwayReason::Drain => {
                self.stream.rare().leaves_at =
                    Some(*now + Duration::from_millis(after_ms.into()).min(deadline));
            }
            // A stream can't choose its node, so it does not move for the sake of balance.
            GoAwayReason::Withdrawn | GoAwayReason::Balance => self.stream.rare().leaves_at = None,
        }
        Ok(())
    }

    /// Writes the next gaps and message of a pending subscription.
    fn write_delivery(&mut self, sub: SubIndex) -> Result<(), StreamError> {
        let mut ahead = self.from.lookahead(sub).expect("only subscriptions that have started are pending");
        match ahead.next() {
            None => {}
            Some(Next::Pause | Next::TooSlow) => {
                self.from.count(Stat::TooSlow, 1);
                return Err(StreamError::closed(CloseCode::TooSlow, CloseCode::TooSlow.sentence()));
            }
            Some(Next::Progress(to)) => {
                self.from.progress_sent(sub, to);
                self.stream.is_id_owed = true;
            }
            Some(Next::Deliver { gaps, message, is_conflated }) => {
                gaps.into_iter().flatten().for_each(|gap| self.write_gap(sub, gap.to, gap.reason));
                if let Some(index) = message {
                    let before =
                        ahead.log.position(ahead.log.prev(index).expect("the message is in the log"));
                    if is_conflated && before > self.from.client.cursors[sub].cursor {
                        self.write_gap(sub, before, GapReason::Conflated);
                    }
                    self.write_message(sub, &mut ahead, index);
                }
            }
        }
        self.from.requeue(sub, !ahead.is_at_end());
        Ok(())
    }

    fn write_gap(&mut self, sub: SubIndex, to: Position, reason: GapReason) {
        let cursor = &self.from.client.cursors[sub];
        let (log, from) = (&self.from.logs[cursor.log], cursor.cursor);
        let gap = Event::Gap { topic: &log.text, partition: log.partition, from, to, reason: reason.label() };
        write_event(gap, self.out);
        self.from.gap_sent(sub, to, reason);
        id::write(self.stream, &mut self.from, self.out);
        self.out.push(b'\n');
    }

    fn write_message(&mut self, sub: SubIndex, ahead: &mut Lookahead<'_>, index: u64) {
        let encoded = self.encoded.get(ahead.log, index, self.from.turn);
        self.out.extend_from_slice(&encoded.lines);
        let (mut long, batch) = (encoded.long_body(), ahead.take(1, false));
        self.from.charge_one(sub, batch.to, 0);
        self.from.messages_sent(sub, &batch);
        // The id follows the data, because some clients use it before the event is complete.
        let out = long.as_mut().map_or(&mut *self.out, |long| &mut long.last_lines);
        id::write(self.stream, &mut self.from, out);
        out.push(b'\n');
        if long.is_some() {
            self.stream.rare().long = long;
        }
    }

    /// Completes the response of a client that is closing.
    fn write_end(&mut self, code: CloseCode) {
        let problem = self.stream.rare.as_mut().and_then(|rare| rare.problem.take());
        let problem = problem.unwrap_or_else(|| match self.from.close_detail {
            None => StreamError::closed(code, code.sentence()),
            Some(CloseDetail::Text(detail)) => StreamError::closed(code, detail),
            Some(CloseDetail::Retry { after_ms, .. }) => {
                let mut problem = StreamError::closed(code, code.sentence());
                // With 0 the client is to use a delay of its own.
                problem.retry_ms = Some(*after_ms).filter(|after_ms| *after_ms > 0);
                problem
            }
        });
        if self.stream.step == Step::Streaming {
            problem
                .retry_ms
                .into_iter()
                .for_each(|retry_ms| put(self.out, format_args!("retry: {retry_ms}\n")));
            problem.write_event(self.out);
        } else if problem.is_temporary() {
            self.write_head(problem.retry_ms);
            problem.write_event(self.out);
        } else {
            problem
                .write_response(self.stream.rare.as_ref().and_then(|rare| rare.origin.as_deref()), self.out);
        }
        self.stream.step = Step::Ended;
    }
}

/// Writes the lines `event` and `data`.
fn write_event(event: Event<'_>, out: &mut Vec<u8>) {
    put(out, format_args!("event: {}\ndata: ", event.name()));
    event.write(out);
    out.push(b'\n');
}
