//! Output: writes pings, replies and publications, and moves the cursors at once.
//!
//! Each send makes one WebSocket frame. The SDKs need whole records in each message, so a large record is a
//! message of its own, whose pieces are continuation frames.

use super::Centrifuge;
use super::connection::{Rare, Step};
use super::deliveries::{Deliveries, NextAction};
use super::tasks::Task;
use crate::driver::long_body::LongBody;
use crate::driver::protocol::{Control, Encode};
use crate::driver::writer::Writer;
use multibeam_broker::clients::{Phase, Stall};
use multibeam_broker::subscription::delivery::Stop;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::centrifuge::PING;
use multibeam_wire::limits::PIECE_BYTES;
use multibeam_wire::{CloseCode, ErrorCode, GapReason, SubscriptionId};
use std::sync::Arc;

impl<'a> Encode<'a> for Centrifuge<'a> {
    const NEEDS_WHOLE_RECORDS: bool = true;

    #[inline]
    fn write_control(&mut self, id: ConnectionId, out: &mut Writer<'_>) -> Control {
        let client = self.broker.client(id);
        let connection = &mut self.state.connections[id.slot];
        if client.phase() == Phase::Open && std::mem::take(&mut connection.is_ping_owed) {
            out.bytes.extend_from_slice(&PING);
        }
        if let Some(rare) = &mut connection.rare
            && let Some(record) = rare.replies.first()
        {
            if record.len() <= PIECE_BYTES {
                out.bytes.extend_from_slice(record);
                rare.replies.pop();
            } else if out.is_empty() {
                out.append_long(LongBody::new(Arc::new(rare.replies.pop().expect("it has a first one"))));
            } else {
                return Control::EndsSend;
            }
            return Control::Wrote;
        }
        // No reply may follow the error of a connect.
        if connection.step == Step::Refused || !client.has_answers() {
            return Control::Empty;
        }
        self.handle_answer(id, out.now);
        self.leave_if_ready(id);
        Control::Wrote
    }

    /// Takes one step of the next subscription that has any.
    #[inline]
    fn write_deliveries(&mut self, id: ConnectionId, out: &mut Writer<'_>) -> Stop {
        let now = out.now;
        let connection = &mut self.state.connections[id.slot];
        let mut sink = Deliveries {
            connection,
            encoded: &mut self.state.encoded,
            out,
            next_action: NextAction::Nothing,
        };
        if self.broker.outgoing(id, now).deliver(&mut sink) == Stop::TooSlow {
            if let NextAction::Advance(subscription) = sink.next_action {
                self.settle_before_close(id, subscription, now);
            }
            return Stop::TooSlow;
        }
        match sink.next_action {
            NextAction::Nothing => {}
            NextAction::Advance(subscription) => self.advance(id, subscription, now),
            NextAction::Gap(subscription, reason) => self.handle_gap(id, subscription, reason, now),
            NextAction::EndFrame => return Stop::Blocked,
        }
        // The action may have queued a reply.
        Stop::Full
    }

    /// The transport writes the close frame.
    fn write_close(&mut self, id: ConnectionId, _code: CloseCode, _out: &mut Writer<'_>) {
        self.connection(id).step = Step::Ended;
    }

    fn handle_sent(&mut self, id: ConnectionId, _now: Time) {
        self.resume_unless_paused(id);
        self.update_charge(id);
    }
}

impl Centrifuge<'_> {
    #[inline]
    pub(super) fn resume_unless_paused(&mut self, id: ConnectionId) {
        let is_paused = self.state[id.slot].rare.as_deref().is_some_and(Rare::pauses_input);
        if !is_paused && self.client(id).stalled() == Some(Stall::Protocol) {
            self.broker.resume(id);
        }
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
}
