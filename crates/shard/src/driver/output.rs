//! The order of the output of a connection, and the calls that have to follow it.
//!
//! ```text
//!  the rest of a long body ─► pings and answers ─┬─ open ────► gaps and messages
//!                                                └─ closing ─► the close
//! ```
//!
//! The order begins again after each step, until there is nothing more or the send is full. The native
//! protocol has an order of its own, because it only counts what the socket has accepted. It shares
//! [`end_output`] and [`close_slow_client`].

use super::Driver;
use super::long_body::LongBody;
use super::protocol::{ConnectionState, Control, Encode};
use super::writer::{Boundary, Output, Staging, Writer};
use multibeam_broker::clients::Phase;
use multibeam_broker::interface::Broker;
use multibeam_broker::stats::Stat;
use multibeam_broker::subscription::delivery::Stop;
use multibeam_broker::turn::work;
use multibeam_model::body::SharedBody;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::CloseCode;
use tracing::debug;

/// What follows a step of the output.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Next {
    Step,
    End,
    /// The end, and the client has to be closed.
    TooSlow,
}

impl<'a, P: Encode<'a>> Driver<'_, P> {
    /// Writes the next output of a connection. All of it counts as sent at once.
    pub(crate) fn write(&mut self, id: ConnectionId, staging: Staging<'_>, now: Time) -> Output {
        let long_body = self.state.long_bodies.remove(&id.slot);
        let had_long_body = long_body.is_some();
        let mut out = Writer {
            start: staging.bytes.len(),
            bytes: staging.bytes,
            now,
            is_leaving: self.state.departures.contains_key(&id.slot),
            bytes_max: staging.bytes_max,
            work_max: self.protocol.broker().turn().end_of_share(),
            splice_bytes: staging.splice_bytes,
            splice: None,
            long_body,
        };
        self.protocol.begin_output(id, &mut out);
        let mut next = self.step(id, &mut out);
        while next == Next::Step {
            let turn = self.protocol.broker().turn();
            turn.work += work::FRAME;
            next = if out.is_full(turn) { Next::End } else { self.step(id, &mut out) };
        }
        self.protocol.end_output(id, &mut out);

        let bytes = out.len_from(out.start);
        let broker = self.protocol.broker();
        broker.turn().work += work::of_bytes(bytes);
        if !P::HAS_ACKNOWLEDGEMENTS {
            broker.acknowledge_all(id, now);
        }
        end_output(broker, id, had_long_body, out.long_body.as_ref().map(LongBody::whole), now);
        // A close ends the cursors, so it waits until the groups know what their member was sent.
        if next == Next::TooSlow {
            close_slow_client(broker, id);
        }
        let boundary = match out.long_body {
            _ if !P::NEEDS_WHOLE_RECORDS => Boundary::Any,
            Some(_) => Boundary::WithinMessage,
            None => Boundary::EndOfMessage,
        };
        staging.splices.extend(out.splice);
        if let Some(long_body) = out.long_body {
            self.state.long_bodies.insert(id.slot, long_body);
        }
        self.protocol.handle_sent(id, now);
        Output { bytes, range: None, boundary }
    }

    #[inline]
    fn step(&mut self, id: ConnectionId, out: &mut Writer<'_>) -> Next {
        if let Some(mut body) = out.long_body.take() {
            let is_complete = body.write_piece(&mut self.state.pieces, out, self.protocol.broker().turn());
            out.long_body = (!is_complete).then_some(body);
            return if is_complete && P::NEEDS_WHOLE_RECORDS { Next::End } else { Next::Step };
        }
        let (connection, client) = self.protocol.connection_and_client(id);
        if connection.is_ended() || matches!(client.phase(), Phase::Connecting | Phase::Ending) {
            return Next::End;
        }
        match self.protocol.write_control(id, out) {
            Control::Wrote => return Next::Step,
            Control::EndsSend => return Next::End,
            Control::Empty => {}
        }
        let (connection, client) = self.protocol.connection_and_client(id);
        match client.phase() {
            Phase::Open if client.first_pending().is_some() && connection.may_deliver(client) => {
                match self.protocol.write_deliveries(id, out) {
                    Stop::TooSlow => Next::TooSlow,
                    Stop::Full => Next::Step,
                    Stop::Exhausted | Stop::Blocked if out.is_within_body() => Next::Step,
                    Stop::Exhausted | Stop::Blocked => Next::End,
                }
            }
            Phase::Closing(code) if connection.has_last_output() => {
                self.protocol.write_close(id, code, out);
                Next::End
            }
            Phase::Connecting | Phase::Open | Phase::Ending | Phase::Closing(_) => Next::End,
        }
    }
}

/// Tells the broker that all sent output has been reported. `body` is the one that is now sent in part, and
/// `had_body` says whether there was one before this send. The charge for it may close the client.
#[inline]
pub(crate) fn end_output(
    broker: &mut Broker<'_>,
    id: ConnectionId,
    had_body: bool,
    body: Option<&SharedBody>,
    now: Time,
) {
    broker.end_output(id, now);
    // The client can't acknowledge a large message before its end, and its user pays for the body until then.
    if had_body || body.is_some() {
        broker.note_piece_sent(id, now);
        broker.set_unsent_body(id, body);
    }
}

/// Messages were evicted before the client got them, and their class says to disconnect it.
#[cold]
pub(crate) fn close_slow_client(broker: &mut Broker<'_>, id: ConnectionId) {
    debug!(client = ?id, "closing a connection that reads too slowly");
    broker.turn().stats.add(Stat::TooSlow, 1);
    broker.close(id, CloseCode::TooSlow);
}
