//! Output: writes the response and its events, and moves the cursors at once.

use super::encoded::{Encoded, Pieces};
use super::id::{self, Moved};
use super::response::{LAST_CHUNK, StreamError, make_chunk, write_preflight, write_stream_head};
use super::{Sse, Step, Stream};
use crate::broker::base::stats::Stat;
use crate::broker::base::work;
use crate::broker::clients::requests::Answer;
use crate::broker::clients::{CloseDetail, Phase};
use crate::broker::interface::encoded::EncodedMessages;
use crate::broker::interface::socket::SocketState;
use crate::broker::subscription::delivery::{Blocked, Offered, Sink, Stop};
use crate::broker::subscription::lookahead::Gap;
use crate::broker::subscription::outgoing::{CursorView, Departure, Outgoing};
use crate::http::{Event, put};
use crate::ids::ConnectionId;
use crate::time::Time;
use multibeam_wire::{CloseCode, GoAwayReason, Position, SubscriptionId};

/// A client whose stream has ended returns after this time, and a random part of the spread.
const RETRY_MS: u32 = 1000;
const RETRY_SPREAD_MS: u64 = 4000;

/// A stream whose output is being written.
struct Writer<'a> {
    stream: &'a mut Stream,
    encoded: &'a mut EncodedMessages<Encoded>,
    pieces: &'a mut Pieces,
    from: Outgoing<'a>,
    out: &'a mut Vec<u8>,
    /// Where the events in `out` begin. `None` as long as the response has no body with events.
    events_at: &'a mut Option<usize>,
}

impl Sse<'_> {
    /// Appends the next output of a stream to `out`, and returns its length. Called when the socket is
    /// writable. All of it counts as sent at once. It exceeds `bytes_max` by at most one step: the start of
    /// the stream, a short message with its gaps, or one piece of a long message.
    pub(crate) fn stage(
        &mut self,
        id: ConnectionId,
        bytes_max: usize,
        out: &mut Vec<u8>,
        now: Time,
    ) -> usize {
        let start = out.len();
        let work_max = self.broker.turn().end_of_share();
        let mut events_at = (self.state[id.slot].step == Step::Streaming).then_some(start);
        loop {
            let mut writer = Writer {
                stream: &mut self.state.streams[id.slot],
                encoded: &mut self.state.encoded,
                pieces: &mut self.state.pieces,
                from: self.broker.outgoing(id, now),
                out,
                events_at: &mut events_at,
            };
            // After a problem the stream is closing, and the next iteration writes the end of its response.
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
        let turn = self.broker.turn();
        let bytes = out.len() - start;
        turn.work += work::of_bytes(bytes);
        // The jitter keeps the receivers of a broadcast from having their heartbeats at the same time.
        let interval = turn.config.heartbeat_interval;
        let heartbeat_at = now + (interval - interval / 4 * turn.random.below(256) as u32 / 256);
        let stream = &mut self.state.streams[id.slot];
        // Any output counts as a heartbeat.
        if bytes > 0 {
            stream.is_heartbeat_owed = false;
            stream.timer = heartbeat_at;
        }
        stream.free_unused();
        let long = stream.rare.as_ref().and_then(|rare| rare.long.as_ref());
        // A long body stays charged to the user while the stream holds it. That may close the client.
        self.broker.set_unsent_body(id, long.map(|long| long.body.whole()));
        // The client sends no acknowledgements, so all that was written counts as acknowledged.
        self.broker.acknowledge_all(id, now);
        self.broker.end_output(id, now);
        bytes
    }
}

impl Writer<'_> {
    /// Writes until the output has reached `end`, or the work `work_max`. An error closes the stream. If
    /// there was nothing to write and a heartbeat is owed, it writes that.
    fn write(&mut self, end: usize, work_max: u64) -> Result<(), StreamError> {
        let start = self.out.len();
        while self.write_next()? {
            self.from.turn_mut().work += work::FRAME;
            if self.out.len() >= end || self.from.turn().work >= work_max {
                break;
            }
        }
        let is_between_events = self.stream.rare.as_ref().is_none_or(|rare| rare.long.is_none());
        let is_quiet = self.out.len() == start && self.from.client().phase() == Phase::Open;
        // A stream that has to leave may end before its next heartbeat.
        let is_id_due = self.stream.is_id_owed && self.stream.leaves_at().is_some();
        if (self.stream.is_heartbeat_owed || is_id_due) && is_quiet && is_between_events {
            // Some libraries report each blank line as an event, so one follows only data. The cursor has
            // moved without an event. A new id saves the client from reading that range again when it
            // resumes.
            if self.stream.is_id_owed {
                self.out.extend_from_slice(b"event: progress\ndata: {\"type\":\"progress\"}\n");
                self.write_id();
                self.out.push(b'\n');
            } else {
                self.out.extend_from_slice(b":\n");
            }
        }
        Ok(())
    }

    /// Writes the id of an event that moves no cursor.
    fn write_id(&mut self) {
        let moved = None;
        id::write(self.stream, &mut self.from, moved, self.out);
    }

    /// Takes one step. Returns false if there is nothing to do.
    fn write_next(&mut self) -> Result<bool, StreamError> {
        // An event with a long body is completed before anything else, even before the end of the stream.
        if let Some(rare) = &mut self.stream.rare
            && let Some(long) = &mut rare.long
        {
            if long.write_piece(self.pieces, self.out, self.from.turn_mut()) {
                rare.long = None;
            }
            return Ok(true);
        }
        match self.from.client().phase() {
            Phase::Open => {}
            Phase::Closing(code) if !self.stream.is_ended() => {
                self.write_end(code);
                return Ok(true);
            }
            Phase::Connecting | Phase::Ending | Phase::Closing(_) => return Ok(false),
        }
        if let Some(answer) = self.from.take_answer() {
            self.handle_answer(answer)?;
        } else if self.stream.step != Step::Streaming {
            // No event can be written before the head of the response, which waits for further answers.
            return Ok(false);
        } else if let Some(departure) = self.from.take_departure() {
            self.handle_redirect(&departure)?;
        } else {
            return self.write_delivery();
        }
        Ok(true)
    }

    /// Handles an answer of the broker. A refused subscription ends the whole stream. The first answer of
    /// each subscription is counted, and the last of those begins the response.
    fn handle_answer(&mut self, answer: Answer) -> Result<(), StreamError> {
        match (answer, self.stream.step) {
            (Answer::Refused { code, .. }, _) => return Err(StreamError::refused(code, code.sentence())),
            // All subscriptions have started, so the status of the response is certain now.
            (Answer::Subscribed { request: Some(_), .. }, Step::Starting { unanswered: 1 }) => {
                let planned_retry_ms = None;
                self.write_head(planned_retry_ms);
                self.write_started(0..self.stream.topics.into());
            }
            (Answer::Subscribed { request: Some(_), .. }, Step::Starting { unanswered }) => {
                self.stream.step = Step::Starting { unanswered: unanswered - 1 };
            }
            // More of its partitions have started, or it has been migrated after a split.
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

    /// Writes the head of the response, and the time after which the client is to reconnect. Unless the node
    /// has planned that time, it is random, so that clients do not return together.
    fn write_head(&mut self, retry_ms: Option<u32>) {
        let origin = self.stream.rare.as_mut().and_then(|rare| rare.origin.take());
        write_stream_head(origin.as_deref(), self.stream.is_chunked, self.out);
        *self.events_at = Some(self.out.len());
        let retry_ms =
            retry_ms.unwrap_or(RETRY_MS + self.from.turn_mut().random.below(RETRY_SPREAD_MS) as u32);
        put(self.out, format_args!("retry: {retry_ms}\n"));
        self.stream.step = Step::Streaming;
    }

    /// Writes which partitions of these subscriptions are out of reach, and that the others have started.
    fn write_started(&mut self, subscriptions: std::ops::Range<u32>) {
        for subscription in subscriptions {
            let cursors = || self.from.cursors_of(SubscriptionId(subscription));
            // A subscription that has ended has its refusal in the queue.
            let Some(topic) = cursors().next().map(|cursor| cursor.log.text.as_str()) else { continue };
            // Hidden cursors are being migrated, and get an answer of their own.
            let unreachable = cursors().filter(|cursor| cursor.is_waiting && !cursor.is_hidden);
            let partitions: Vec<_> = unreachable.map(|cursor| cursor.log.partition).collect();
            let started = cursors().filter(|cursor| !cursor.is_waiting);
            let generation = started.map(|cursor| cursor.log.generation()).max();
            let events = [
                (!partitions.is_empty()).then_some(Event::Unreachable { topic, partitions: &partitions }),
                generation.is_some().then_some(Event::Subscribed { topic, generation }),
            ];
            for event in events.into_iter().flatten() {
                write_event(event, self.out);
                // A client that breaks off after any of them has to resume where the stream began.
                self.write_id();
                self.out.push(b'\n');
            }
        }
    }

    /// Handles the node's request that its clients move elsewhere, for which a native client gets GOAWAY. An
    /// isolated node ends the stream at once, by the error. A draining node sets `leaves_at`, at which the
    /// timer of the stream ends it.
    fn handle_redirect(&mut self, departure: &Departure) -> Result<(), StreamError> {
        match departure.reason {
            GoAwayReason::Isolated => {
                let mut problem = StreamError::closed(
                    CloseCode::Excluded,
                    "this node is cut off from its cluster; connect to another node",
                );
                problem.retry_ms = Some(RETRY_MS.saturating_add(departure.retry_after_ms));
                return Err(problem);
            }
            // The node still delivers, so the stream stays until the time at which a native client would
            // leave.
            GoAwayReason::Drain => self.stream.rare().leaves_at = Some(departure.at),
            // A stream can't choose its node, so it does not move for the sake of balance. `Withdrawn`
            // cancels an earlier redirect. `Balance` is only sent while the node is neither draining nor
            // isolated, so it cancels one too.
            GoAwayReason::Withdrawn | GoAwayReason::Balance => self.stream.rare().leaves_at = None,
        }
        Ok(())
    }

    /// Writes the next gaps and message of a pending subscription. Returns false if there is none.
    fn write_delivery(&mut self) -> Result<bool, StreamError> {
        let mut events = Events { stream: self.stream, encoded: self.encoded, out: self.out };
        match self.from.deliver(&mut events) {
            // `Full` only means that one step was taken, and that more may follow.
            Stop::Full => Ok(true),
            Stop::Exhausted | Stop::Blocked => Ok(false),
            Stop::TooSlow => {
                self.from.count(Stat::TooSlow, 1);
                Err(StreamError::closed(CloseCode::TooSlow, CloseCode::TooSlow.sentence()))
            }
        }
    }

    /// Completes the response of a client that is closing. That is the answer to a preflight request, the
    /// event `end`, or a response with an error status. `code` is only reported if the stream has no problem
    /// of its own.
    fn write_end(&mut self, code: CloseCode) {
        if let Some(rare) = &mut self.stream.rare
            && let Some(headers) = rare.preflight.take()
        {
            write_preflight(rare.origin.as_deref(), &headers, self.out);
            self.stream.step = Step::Ended;
            return;
        }
        let problem = self.stream.rare.as_mut().and_then(|rare| rare.problem.take());
        let problem = problem.unwrap_or_else(|| match self.from.close_detail() {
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
            if let Some(retry_ms) = problem.retry_ms {
                put(self.out, format_args!("retry: {retry_ms}\n"));
            }
            problem.write_event(self.out);
        } else if problem.is_temporary() {
            // `EventSource` gives up after any status but 200, so a temporary problem gets a stream that ends
            // at once.
            self.write_head(problem.retry_ms);
            problem.write_event(self.out);
        } else {
            problem
                .write_response(self.stream.rare.as_ref().and_then(|rare| rare.origin.as_deref()), self.out);
        }
        self.stream.step = Step::Ended;
    }
}

/// Writes the deliveries of a stream as events.
struct Events<'a> {
    stream: &'a mut Stream,
    encoded: &'a mut EncodedMessages<Encoded>,
    out: &'a mut Vec<u8>,
}

impl Sink for Events<'_> {
    fn gap(&mut self, from: &mut Outgoing<'_>, source: &CursorView<'_>, gap: Gap) -> Result<(), Blocked> {
        let event = Event::Gap {
            topic: &source.log.text,
            partition: source.log.partition,
            from: gap.from,
            to: gap.through,
            reason: gap.reason.label(),
        };
        write_event(event, self.out);
        id::write(self.stream, from, Some(Moved { sub: source.sub, to: gap.to }), self.out);
        self.out.push(b'\n');
        Ok(())
    }

    fn message(
        &mut self,
        from: &mut Outgoing<'_>,
        source: &CursorView<'_>,
        message: Offered<'_>,
    ) -> Result<(), Blocked> {
        let log = message.log();
        let index = message.index();
        let encoded = self.encoded.get(log, index, |encoded| encoded.set(log, index, from.turn_mut()));
        self.out.extend_from_slice(&encoded.lines);
        let mut long = encoded.long_body(log, index);
        // The id follows the data, because some clients use it before the event is complete.
        let out = long.as_mut().map_or(&mut *self.out, |long| &mut long.last_lines);
        id::write(self.stream, from, Some(Moved { sub: source.sub, to: message.position() }), out);
        out.push(b'\n');
        if long.is_some() {
            self.stream.rare().long = long;
        }
        Ok(())
    }

    fn progress(&mut self, _from: &mut Outgoing<'_>, _source: &CursorView<'_>, _to: Position) {
        self.stream.is_id_owed = true;
    }
}

/// Writes the lines `event` and `data`.
fn write_event(event: Event<'_>, out: &mut Vec<u8>) {
    put(out, format_args!("event: {}\ndata: ", event.name()));
    event.write(out);
    out.push(b'\n');
}
