//! Output: writes the response and its events, and moves the cursors at once.

use super::encoded::Encoded;
use super::id::{self, Moved};
use super::response::{LAST_CHUNK, StreamError, make_chunk, write_preflight, write_stream_head};
use super::{Sse, Step, Stream};
use crate::driver::encoded::EncodedMessages;
use crate::driver::protocol::{ConnectionState, Control, Encode};
use crate::driver::writer::Writer;
use multibeam_broker::clients::requests::Answer;
use multibeam_broker::clients::{CloseDetail, Phase};
use multibeam_broker::http::{Event, put};
use multibeam_broker::subscription::delivery::{Blocked, Offered, Sink, Stop};
use multibeam_broker::subscription::lookahead::Gap;
use multibeam_broker::subscription::outgoing::{CursorView, Outgoing};
use multibeam_model::ConnectionId;
use multibeam_wire::{CloseCode, Position, SubscriptionId};

/// A client whose stream has ended returns after this time, and a random part of the spread.
pub(super) const RETRY_MS: u32 = 1000;
const RETRY_SPREAD_MS: u64 = 4000;

/// A stream that gets anything but deliveries.
struct Response<'a> {
    stream: &'a mut Stream,
    from: Outgoing<'a>,
    out: &'a mut Vec<u8>,
    events_at: &'a mut Option<usize>,
}

impl<'a> Encode<'a> for Sse<'a> {
    fn begin_output(&mut self, id: ConnectionId, out: &mut Writer<'_>) {
        self.state.events_at = (self.state[id.slot].step == Step::Streaming).then_some(out.start());
    }

    fn write_control(&mut self, id: ConnectionId, out: &mut Writer<'_>) -> Control {
        let client = self.broker.client(id);
        if client.phase() != Phase::Open || !client.has_answers() {
            return Control::Empty;
        }
        let mut response = self.response(id, out);
        let answer = response.from.take_answer().expect("it has answers");
        if let Err(problem) = response.handle_answer(answer) {
            self.end(id, problem);
        }
        Control::Wrote
    }

    fn write_deliveries(&mut self, id: ConnectionId, out: &mut Writer<'_>) -> Stop {
        let mut from = self.broker.outgoing(id, out.now);
        from.deliver(&mut Events {
            stream: &mut self.state.streams[id.slot],
            encoded: &mut self.state.encoded,
            out,
        })
    }

    fn write_close(&mut self, id: ConnectionId, code: CloseCode, out: &mut Writer<'_>) {
        self.response(id, out).write_end(code);
    }

    /// Writes an overdue heartbeat if there was nothing else, and makes a chunk of the events.
    fn end_output(&mut self, id: ConnectionId, out: &mut Writer<'_>) {
        if out.is_empty() && !out.is_within_body() && self.broker.client(id).phase() == Phase::Open {
            let is_leaving = out.is_leaving;
            self.response(id, out).write_heartbeat(is_leaving);
        }
        let stream = &mut self.state.streams[id.slot];
        if let Some(events_at) = self.state.events_at.filter(|_| stream.is_chunked) {
            make_chunk(events_at, out);
            if stream.is_ended() {
                out.bytes.extend_from_slice(LAST_CHUNK);
            }
        }
        // Any output counts as a heartbeat. The jitter keeps the receivers of a broadcast from having theirs
        // at the same time.
        if !out.is_empty() {
            let turn = self.broker.turn();
            let interval = turn.config.heartbeat_interval;
            stream.is_heartbeat_owed = false;
            stream.timer = out.now + (interval - interval / 4 * turn.random.below(256) as u32 / 256);
        }
        stream.free_unused();
    }
}

impl Sse<'_> {
    fn response<'a>(&'a mut self, id: ConnectionId, out: &'a mut Writer<'_>) -> Response<'a> {
        Response {
            stream: &mut self.state.streams[id.slot],
            from: self.broker.outgoing(id, out.now),
            out: out.bytes,
            events_at: &mut self.state.events_at,
        }
    }
}

impl Response<'_> {
    /// A stream that `is_leaving` may end before its next heartbeat, so it gets a pending id at once.
    fn write_heartbeat(&mut self, is_leaving: bool) {
        // Some libraries report each blank line as an event, so one follows only data. The cursor has moved
        // without an event. A new id saves the client from reading that range again when it resumes.
        if self.stream.is_id_owed && (self.stream.is_heartbeat_owed || is_leaving) {
            self.out.extend_from_slice(b"event: progress\ndata: {\"type\":\"progress\"}\n");
            self.write_id();
            self.out.push(b'\n');
        } else if self.stream.is_heartbeat_owed {
            self.out.extend_from_slice(b":\n");
        }
    }

    /// Writes the id of an event that moves no cursor.
    fn write_id(&mut self) {
        let moved = None;
        id::write(self.stream, &mut self.from, moved, self.out);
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

    /// Writes the response header, and the time after which the client is to reconnect. Unless the node has
    /// planned that time, it is random, so that clients do not return together.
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
struct Events<'a, 'b> {
    stream: &'a mut Stream,
    encoded: &'a mut EncodedMessages<Encoded>,
    out: &'a mut Writer<'b>,
}

impl Sink for Events<'_, '_> {
    fn gap(&mut self, from: &mut Outgoing<'_>, source: &CursorView<'_>, gap: Gap) -> Result<(), Blocked> {
        let event = Event::Gap {
            topic: &source.log.text,
            partition: source.log.partition,
            from: gap.from,
            to: gap.through,
            reason: gap.reason.label(),
        };
        write_event(event, self.out.bytes);
        id::write(self.stream, from, Some(Moved { sub: source.sub, to: gap.to }), self.out.bytes);
        self.out.bytes.push(b'\n');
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
        self.out.bytes.extend_from_slice(&encoded.lines);
        let mut long = encoded.long_body(log, index);
        // The id follows the data, because some clients use it before the event is complete.
        let out = long.as_mut().map_or(&mut *self.out.bytes, |long| &mut long.suffix);
        id::write(self.stream, from, Some(Moved { sub: source.sub, to: message.position() }), out);
        out.push(b'\n');
        if let Some(long) = long {
            self.out.append_long(long);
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
