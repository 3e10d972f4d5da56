//! Input of clients: handles each complete frame, or leaves it for later if the session stalls.

use super::{Farewell, Received, Shard, session_mut};
use crate::broker::command::Redirect;
use crate::broker::latency::Tracing;
use crate::broker::session::{Answer, Phase, Stall};
use crate::broker::stats::Stat;
use crate::broker::work;
use crate::ids::ConnectionId;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_token::TokenError;
use multibeam_wire::{
    CloseCode, ErrorCode, Features, Frame, FrameType, Hello, Incompatible, Outcome, Payload, Rejection, Seq,
    Step, TopicFilter, WindowUnit, flow,
};

/// Result of handling a frame.
pub(super) enum Handled {
    Done,
    Stall(Stall),
    Close(CloseCode),
    Reject(Rejection),
    BeforeHello(FrameType),
    Deny(Box<TokenError>),
}

/// Optional features that this node supports.
const FEATURES: Features = Features::COMPACT.with(Features::RECEIPTS).with(Features::NODES);

impl<R: Into<Rejection>> From<R> for Handled {
    fn from(rejection: R) -> Self {
        Self::Reject(rejection.into())
    }
}

impl Shard {
    /// Handles the complete frames at the start of `bytes`. Stops early if the session stalls or closes; see
    /// [`Shard::stalled`], [`Shard::closing`].
    pub fn received(&mut self, id: ConnectionId, bytes: &[u8], now: Time) -> Received {
        debug_assert!(self.stalled(id).is_none(), "{id:?} was read while it was stalled");
        let mut used = 0;
        // Input that comes in many pieces has one share in a turn, and at least one frame of it is handled.
        let is_first = self.reading.is_none_or(|(reading, _)| reading != id);
        if is_first {
            let work_max = (self.work + self.config.connection_work_max).min(self.config.turn_work_max);
            self.reading = Some((id, work_max));
        }
        let work_max = self.reading.map_or(0, |(_, work_max)| work_max);
        while let Some(session) = session_mut(&mut self.sessions, id)
            && session.accepts_frames()
        {
            if self.work >= work_max
                && (used > 0 || !is_first)
                && used < bytes.len()
                && !mutations::on(Mutation::WorkUnlimited)
            {
                self.stall(id, Stall::Turn, now);
                return Received { used, needed: 0 };
            }
            // The frame is borrowed: a copy would wait until the stores for the previous frame are done.
            let step = session.decoder.step(&bytes[used..]);
            let (handled, length) = match step {
                Ok(Step::Partial(needed)) => {
                    self.touch(id);
                    return Received { used, needed };
                }
                Ok(Step::Frame(ref frame, length)) => {
                    let handled = self.frame(id, frame, now);
                    let done =
                        matches!(handled, Handled::Done) || mutations::on(Mutation::StalledFrameCounts);
                    if done && let Some(session) = session_mut(&mut self.sessions, id) {
                        session.decoder.advance(&frame.header);
                    }
                    (handled, length)
                }
                Err(rejection) => (rejection.into(), 0),
            };
            match handled {
                Handled::Done => used += length,
                Handled::Close(code) => self.close(id, code),
                Handled::Reject(rejection) => self.reject(id, &rejection),
                Handled::Deny(error) => self.deny(id, &error),
                Handled::BeforeHello(frame_type) => {
                    self.close(id, CloseCode::HelloExpected);
                    self.farewells
                        .insert(id.slot, Farewell::Bye(format!("{} came before HELLO", frame_type.label())));
                }
                Handled::Stall(stall) => {
                    self.stall(id, stall, now);
                    return Received { used, needed: 0 };
                }
            }
        }
        Received { used: bytes.len(), needed: 0 }
    }

    fn stall(&mut self, id: ConnectionId, stall: Stall, now: Time) {
        if let Stall::RingFull(to) = stall {
            self.stats.add(Stat::RingFull, 1);
            self.stalled[usize::from(to.0)].push_back(id);
        }
        if stall == Stall::Turn {
            self.stats.add(Stat::TurnFull, 1);
            self.next_turn.push(id);
        }
        if let Some(session) = session_mut(&mut self.sessions, id) {
            session.stalled = Some(stall);
            session.hasten_heartbeat(now);
        }
        self.touch(id);
    }

    fn frame(&mut self, id: ConnectionId, frame: &Frame<'_>, now: Time) -> Handled {
        self.work += work::FRAME;
        let searches_max = self.searches_max().div_ceil(2);
        let Some(session) = session_mut(&mut self.sessions, id) else { return Handled::Done };
        if session.phase == Phase::Hello {
            return match &frame.payload {
                Payload::Hello(hello) => self.hello(id, frame, hello, now),
                Payload::Bye(_) => Handled::Close(CloseCode::Normal),
                Payload::Publish(_)
                | Payload::Delivery(_)
                | Payload::Heartbeat
                | Payload::Ack
                | Payload::WindowUpdate
                | Payload::Welcome(_)
                | Payload::Subscribe(_)
                | Payload::Subscribed(_)
                | Payload::Unsubscribe(_)
                | Payload::Gap(_)
                | Payload::Error(_)
                | Payload::GoAway(_)
                | Payload::Reject(_)
                | Payload::Results(_)
                | Payload::Receipts(_)
                | Payload::Ping
                | Payload::Token(_)
                | Payload::Authorized(_) => Handled::BeforeHello(frame.header.frame_type),
            };
        }
        // A filter waits for a search for its history. One client may only have half of the searches that a shard requests
        // from another at once, so that it does not delay the filters of others.
        let is_filter =
            matches!(&frame.payload, Payload::Subscribe(it) if TopicFilter::has_wildcard(it.topic));
        let waits = is_filter
            && session.subscriptions.waiting() >= searches_max
            && !mutations::on(Mutation::WorkUnlimited);
        // Before any effect: a frame that has to wait is decoded again later.
        if waits || (frame.header.frame_type.sequenced() && session.requests.are_full(&self.config)) {
            return Handled::Stall(Stall::Requests);
        }
        // Its timer may be late, as after a stop of the process.
        if frame.header.frame_type.sequenced()
            && let Err(error) = session.check_expiry(&self.config, now)
        {
            return Handled::Deny(Box::new(error));
        }
        if let Err(rejection) = session.apply_header(&mut self.runs, &frame.header, now) {
            return rejection.into();
        }
        if session.tracing == Tracing::Ack && self.latencies.handle_ack(id, session.credit.acked(), now) {
            session.tracing = Tracing::None;
        }
        match &frame.payload {
            Payload::Publish(publish) => {
                self.publish(id, publish, flow::credit(frame.header.len.into()), now)
            }
            Payload::Subscribe(subscribe) => self.subscribe(id, subscribe),
            Payload::Unsubscribe(subscription) => self.unsubscribe(id, *subscription),
            Payload::Ack | Payload::WindowUpdate => Handled::Done,
            Payload::Heartbeat => {
                session.answer_heartbeat(&self.config, now);
                Handled::Done
            }
            Payload::Ping => {
                self.stats.add(Stat::Pings, 1);
                session.answer_ping(&self.config, now);
                Handled::Done
            }
            Payload::Bye(_) => Handled::Close(CloseCode::Normal),
            Payload::Token(token) => match self.renew(id, token, now) {
                Ok(()) => Handled::Done,
                Err(error) => Handled::Deny(Box::new(error)),
            },
            Payload::Hello(_) => Handled::Close(CloseCode::HelloTwice),
            // The decoder rejects these in this direction.
            Payload::Delivery(_)
            | Payload::Welcome(_)
            | Payload::Subscribed(_)
            | Payload::Gap(_)
            | Payload::Error(_)
            | Payload::GoAway(_)
            | Payload::Reject(_)
            | Payload::Results(_)
            | Payload::Receipts(_)
            | Payload::Authorized(_) => Handled::Close(CloseCode::WrongDirection),
        }
    }

    fn hello(&mut self, id: ConnectionId, frame: &Frame<'_>, hello: &Hello<'_>, now: Time) -> Handled {
        let Some(unit) = WindowUnit::from_number(hello.window_unit_log2) else {
            return Incompatible::WindowUnit(hello.window_unit_log2).into();
        };
        if self.redirects.all == Redirect::Closed {
            return Handled::Close(CloseCode::Excluded);
        }
        if let Some(handled) = self.admit(id, hello.features.has(Features::RETURNING), now) {
            return handled;
        }
        let authorization = match self.authenticate(hello.token, now) {
            Ok(authorization) => authorization.map(Box::new),
            Err(error) => return Handled::Deny(Box::new(error)),
        };
        let heartbeat_in = self.heartbeat_in();
        let Some(session) = session_mut(&mut self.sessions, id) else { return Handled::Done };
        session.unit = unit;
        if let Err(rejection) = session.apply_header(&mut self.runs, &frame.header, now) {
            return rejection.into();
        }
        session.set_producer(hello.producer);
        if let Some(handled) = self.count_client(id, authorization.as_deref(), now) {
            return handled;
        }
        let Some(session) = session_mut(&mut self.sessions, id) else { return Handled::Done };
        let features = hello.features.both(FEATURES);
        session.receipts = features.has(Features::RECEIPTS);
        session.compact = features.has(Features::COMPACT);
        if session.compact {
            session.decoder.agree_compact();
        }
        session.phase = Phase::Open;
        session.welcomed = true;
        session.decoder.established();
        session.heartbeat_at = now + heartbeat_in;
        if self.redirects.all == Redirect::None {
            session.mark_redirect_seen(self.status);
        }
        session.requests.answer(Answer::Welcome { names_nodes: features.has(Features::NODES) });
        if authorization.is_some() {
            session.requests.answer_token();
        }
        session.authorization = authorization;
        self.stats.add(Stat::Sessions, 1);
        self.subscribe_system(id, hello.system);
        self.touch(id);
        Handled::Done
    }

    pub(super) fn refuse(&mut self, id: ConnectionId, request: Seq, code: ErrorCode, outcome: Outcome) {
        let Some(session) = session_mut(&mut self.sessions, id) else { return };
        session.requests.answer(Answer::Refused { request, code, outcome });
        self.touch(id);
    }
}
