//! Output: writes pings, replies and publications, and moves the cursors at once.
//!
//! Each call of [`Centrifuge::stage`] makes one WebSocket frame. The SDKs need whole records in each message,
//! so a large record is a message of its own, whose pieces are continuation frames.

use super::Centrifuge;
use super::connection::{Leaving, Rare, Step};
use super::deliveries::{Deliveries, NextAction};
use super::tasks::Task;
use crate::broker::base::body::UnsentBody;
use crate::broker::base::stats::Stat;
use crate::broker::base::work;
use crate::broker::clients::{Phase, Stall};
use crate::broker::interface::socket::Boundary;
use crate::broker::subscription::delivery::Stop;
use crate::ids::ConnectionId;
use crate::time::Time;
use multibeam_wire::centrifuge::PING;
use multibeam_wire::limits::PIECE_BYTES;
use multibeam_wire::{CloseCode, ErrorCode, GapReason, GoAwayReason, SubscriptionId};
use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;

/// The smallest piece of a large record, which is written even if the frame has less space.
const PIECE_BYTES_MIN: usize = 1024;

/// The payload of the frame that is being written, at the end of a buffer.
pub(super) struct FrameBuilder<'a> {
    pub(super) out: &'a mut Vec<u8>,
    start: usize,
    /// No further step begins at this length of the buffer.
    end: usize,
}

impl FrameBuilder<'_> {
    pub(super) const fn is_empty(&self) -> bool {
        self.out.len() == self.start
    }

    const fn space(&self) -> usize {
        self.end.saturating_sub(self.out.len())
    }
}

impl Centrifuge<'_> {
    /// Appends the next output of a connection to `out`, and returns its length and where it ends. Called
    /// when the socket is writable. All of it counts as sent at once. It exceeds `bytes_max` by at most one
    /// record that is not large.
    pub(crate) fn stage(
        &mut self,
        id: ConnectionId,
        bytes_max: usize,
        out: &mut Vec<u8>,
        now: Time,
    ) -> (usize, Boundary) {
        let start = out.len();
        let work_max = self.broker.turn().end_of_share();
        let mut frame = FrameBuilder { out, start, end: start + bytes_max };
        while self.write_next(id, &mut frame, now).is_continue() {
            let turn = self.broker.turn();
            turn.work += work::FRAME;
            if frame.space() == 0 || turn.work >= work_max {
                break;
            }
        }
        let bytes = out.len() - start;
        self.broker.turn().work += work::of_bytes(bytes);
        let rare = self.state[id.slot].rare.as_deref();
        let unsent = rare.and_then(|rare| rare.unsent.as_ref());
        let boundary = if unsent.is_some() { Boundary::WithinMessage } else { Boundary::EndOfMessage };
        let is_paused = rare.is_some_and(Rare::pauses_input);
        // A large body stays charged to the user while the connection holds it. That may close the client.
        self.broker.set_unsent_body(id, unsent.map(UnsentBody::whole));
        if !is_paused && self.client(id).stalled() == Some(Stall::Protocol) {
            self.broker.resume(id);
        }
        self.update_charge(id);
        self.broker.acknowledge_all(id, now);
        self.broker.end_output(id, now);
        (bytes, boundary)
    }

    /// Takes one step. Breaks if there is nothing to do, or if the frame has to end.
    fn write_next(&mut self, id: ConnectionId, frame: &mut FrameBuilder<'_>, now: Time) -> ControlFlow<()> {
        let client = self.broker.client(id);
        let connection = &mut self.state.connections[id.slot];
        if let Some(rare) = &mut connection.rare
            && let Some(unsent) = &mut rare.unsent
        {
            frame.out.extend_from_slice(unsent.take_piece(frame.space().max(PIECE_BYTES_MIN)));
            rare.unsent.take_if(|unsent| unsent.rest().is_empty());
            return Break(());
        }
        if client.phase() == Phase::Open && std::mem::take(&mut connection.is_ping_owed) {
            frame.out.extend_from_slice(&PING);
        }
        if let Some(rare) = &mut connection.rare
            && let Some(record) = rare.replies.first()
        {
            if record.len() <= PIECE_BYTES {
                frame.out.extend_from_slice(record);
                rare.replies.pop();
            } else if frame.is_empty() {
                rare.unsent = rare.replies.pop().map(|record| UnsentBody::new(Arc::new(record)));
            } else {
                return Break(());
            }
            return Continue(());
        }
        match client.phase() {
            Phase::Connecting | Phase::Ending => return Break(()),
            // The connect has had its error, and no reply may follow that.
            Phase::Closing(_) if connection.step == Step::Refused => return Break(()),
            Phase::Open | Phase::Closing(_) if client.has_answers() => {
                self.handle_answer(id, now);
                self.leave_if_ready(id);
            }
            Phase::Closing(_) => {
                connection.step = Step::Ended;
                return Break(());
            }
            Phase::Open if client.is_redirect_owed() => self.handle_redirect(id, now),
            Phase::Open if client.first_pending().is_some() => return self.write_delivery(id, frame, now),
            Phase::Open => return Break(()),
        }
        Continue(())
    }

    /// Takes one step of the next subscription that has any.
    #[inline]
    fn write_delivery(
        &mut self,
        id: ConnectionId,
        frame: &mut FrameBuilder<'_>,
        now: Time,
    ) -> ControlFlow<()> {
        let connection = &mut self.state.connections[id.slot];
        let mut sink = Deliveries {
            connection,
            encoded: &mut self.state.encoded,
            frame,
            next_action: NextAction::Nothing,
        };
        let mut from = self.broker.outgoing(id, now);
        if from.deliver(&mut sink) == Stop::TooSlow {
            from.count(Stat::TooSlow, 1);
            if let NextAction::Advance(subscription) = sink.next_action {
                self.settle_before_close(id, subscription, now);
            }
            self.broker.close(id, CloseCode::TooSlow);
            return Continue(());
        }
        match sink.next_action {
            NextAction::Nothing => {}
            NextAction::Advance(subscription) => self.advance(id, subscription, now),
            NextAction::Gap(subscription, reason) => self.handle_gap(id, subscription, reason, now),
            NextAction::EndFrame => return Break(()),
        }
        Continue(())
    }

    /// A subscription has come to a gap that it can't pass.
    fn handle_gap(&mut self, id: ConnectionId, subscription: SubscriptionId, reason: GapReason, now: Time) {
        match self.state[id.slot].task(subscription) {
            Some(Task::Watch(_)) => self.reload_watch(id, subscription, now),
            Some(Task::Query(_)) => self.fail(id, subscription, ErrorCode::Offline, now),
            Some(Task::Opening(_)) => unreachable!("an opening channel passes its gaps"),
            Some(Task::Conflated) | None => self.end_at_gap(id, subscription, reason.label()),
        }
    }

    /// Handles the node's request that its clients move elsewhere, for which a native client gets GOAWAY.
    fn handle_redirect(&mut self, id: ConnectionId, now: Time) {
        let departure = self.broker.outgoing(id, now).take_departure().expect("a redirect is owed");
        match departure.reason {
            GoAwayReason::Isolated => self.broker.close(id, CloseCode::Excluded),
            // The node still delivers, so the client stays until the time at which a native one would leave.
            GoAwayReason::Drain => self.connection(id).rare().leaving = Some(Leaving::At(departure.at)),
            // These SDKs can't choose their node, so they do not move for the sake of balance. That request
            // is only made while the node does not drain.
            GoAwayReason::Withdrawn | GoAwayReason::Balance => self.connection(id).rare().leaving = None,
        }
    }
}
