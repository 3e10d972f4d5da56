//! P8, dead peers are detected: a node closes a connection after three silent heartbeat intervals, or when
//! its frames are not acknowledged in time. A client leaves a silent node. Neither closes a connection to a
//! live peer.
//!
//! [`Liveness`] sees the frames of one end of a connection, where they enter and leave the network.

use crate::frames::{Frame, kind};
use crate::plan::NodeKnobs;
use std::time::Duration;

pub(crate) const ORACLE: &str = "P8";

/// Missed heartbeat intervals after which a connection is closed.
const INTERVALS: u64 = 3;

/// Time for the closing handshake with a peer that may be dead.
const LINGER_US: u64 = 1_000_000;

/// Tolerance for a slow thread, a retried call, and the clock resolution of both ends.
const SLACK_US: u64 = 300_000;

/// Clock resolution of both ends: a time-out may fire this much early.
const COARSE_US: u64 = 60_000;

/// Close codes for time-outs.
mod late {
    pub(super) const HELLO: u64 = 301;
    pub(super) const HEARTBEAT: u64 = 306;
    pub(super) const ACK: u64 = 307;
}

/// Times of the frames that one end of a connection sent and received.
#[derive(Debug)]
pub struct Liveness {
    opened_us: u64,
    /// Time of the last complete frame, and the longest pause between two.
    received_us: u64,
    pause_us: u64,
    /// Time of the last input of a client, which may be a part of a frame.
    bytes_us: u64,
    hello_us: Option<u64>,
    /// Time of the last new acknowledgement, and the longest pause between two.
    acked_us: u64,
    ack_pause_us: u64,
    /// Last numbers sent and acknowledged, in both directions.
    sent: u32,
    acked: u32,
    requested: u32,
    answered: u32,
    /// The last request that has come before `received_us`.
    requested_earlier: u32,
    /// When the node last acknowledged requests. It may read them late, if the client causes much work.
    answered_us: u64,
    /// The last request before the last new acknowledgement. The node may not read that before it has
    /// answered the request.
    requested_before_ack: u32,
    /// Since when a sent frame has been unacknowledged.
    unacked_since_us: Option<u64>,
    /// When the peer closed its half.
    ended_us: Option<u64>,
    /// When the node's process was last suspended. It reads what has arrived meanwhile only afterwards.
    suspended_us: u64,
    /// How much longer than its deadline a publish may take, because the plan changes the classes.
    allowance_us: u64,
}

impl Liveness {
    #[must_use]
    pub const fn new(now_us: u64) -> Self {
        Self {
            opened_us: now_us,
            received_us: now_us,
            pause_us: 0,
            bytes_us: now_us,
            hello_us: None,
            acked_us: now_us,
            ack_pause_us: 0,
            sent: 0,
            acked: 0,
            requested: 0,
            answered: 0,
            requested_earlier: 0,
            answered_us: now_us,
            requested_before_ack: 0,
            unacked_since_us: None,
            ended_us: None,
            suspended_us: 0,
            allowance_us: 0,
        }
    }

    pub const fn half_closed(&mut self, now_us: u64) {
        self.ended_us = Some(now_us);
    }

    pub const fn suspended(&mut self, now_us: u64) {
        self.suspended_us = now_us;
    }

    #[must_use]
    pub const fn with_allowance(self, allowance: Duration) -> Self {
        Self { allowance_us: allowance.as_micros() as u64, ..self }
    }

    /// Time-outs start when the connection is accepted.
    pub const fn accepted(&mut self, now_us: u64) {
        self.opened_us = now_us;
        if self.received_us < now_us {
            self.received_us = now_us;
        }
    }

    pub const fn bytes_received(&mut self, now_us: u64) {
        self.bytes_us = now_us;
    }

    pub fn received(&mut self, frame: &Frame, now_us: u64) {
        self.pause_us = self.pause_us.max(now_us - self.received_us.min(now_us));
        if now_us > self.received_us {
            self.requested_earlier = self.requested;
            self.received_us = now_us;
        }
        self.requested = frame.seq;
        if frame.kind == kind::HELLO {
            self.hello_us.get_or_insert(now_us);
        }
        if frame.ack.wrapping_sub(self.acked).cast_signed() > 0 {
            self.ack_pause_us = self.ack_pause_us.max(now_us - self.acked_us);
            self.acked = frame.ack;
            self.acked_us = now_us;
            self.requested_before_ack = frame.seq;
            self.unacked_since_us = (self.acked != self.sent).then_some(now_us);
        }
    }

    pub const fn sent(&mut self, frame: &Frame, now_us: u64) {
        self.sent = frame.seq;
        if self.answered != frame.ack {
            // While a request waits, the node does not read the acknowledgements after it, and so begins its
            // wait anew.
            let has_waited = now_us > self.received_us
                || self.requested_earlier.wrapping_sub(self.answered).cast_signed() > 0;
            if has_waited || self.requested_before_ack.wrapping_sub(self.answered).cast_signed() > 0 {
                self.unacked_since_us = None;
            }
            self.answered = frame.ack;
            self.answered_us = now_us;
        }
        if self.acked != self.sent && self.unacked_since_us.is_none() {
            self.unacked_since_us = Some(now_us);
        }
    }

    /// Whether the client has sent requests that the node has not answered.
    #[must_use]
    pub const fn awaits_answers(&self) -> bool {
        self.requested != self.answered
    }

    /// At the node's end, with the connection open.
    ///
    /// # Errors
    /// The node should have closed it.
    pub fn check_node_keeps(&self, knobs: &NodeKnobs, now_us: u64) -> Result<(), String> {
        let ms = 1000;
        let patience = (INTERVALS * knobs.heartbeat_ms).max(knobs.hello_timeout_ms) * ms;
        // The node need not read on while a request is unanswered, and answers a half-closed client first,
        // for which the deadline starts when it reads the end.
        let waits = self.ended_us.is_some() || self.awaits_answers();
        let stalled = if waits { knobs.publish_deadline_ms * ms + self.allowance_us } else { 0 };
        let heard_us = self.received_us.max(self.answered_us).max(self.ended_us.unwrap_or_default());
        let silent_us = now_us.saturating_sub(heard_us.max(self.suspended_us));
        // Subscriptions to an offline partition have no deadline. If they fill the window, the node can't
        // read the heartbeats.
        let is_unread = self.requested.wrapping_sub(self.answered) as usize >= knobs.requests_in_flight_max;
        if silent_us > patience + stalled + LINGER_US + SLACK_US && !is_unread {
            return Err(format!("keeps a connection open after {silent_us} us of silence"));
        }
        let unacked_us = self
            .unacked_since_us
            .map_or(0, |since_us| now_us.saturating_sub(since_us.max(self.suspended_us)));
        if unacked_us > knobs.ack_timeout_ms * ms + stalled + LINGER_US + SLACK_US {
            return Err(format!("keeps a connection open after {unacked_us} us without an acknowledgement"));
        }
        Ok(())
    }

    /// At the node's end, when it sends BYE.
    ///
    /// # Errors
    /// BYE reports a time-out, and the client was in time.
    pub fn check_node_closes(&self, bye: &Frame, knobs: &NodeKnobs, now_us: u64) -> Result<(), String> {
        let Some([code]) = bye.numbers() else { return Ok(()) };
        let (pause_us, allowed_ms) = match code {
            late::HELLO => {
                (self.hello_us.map_or(u64::MAX, |at| at - self.opened_us.min(at)), knobs.hello_timeout_ms)
            }
            late::HEARTBEAT => (self.pause_us.max(now_us - self.received_us), INTERVALS * knobs.heartbeat_ms),
            late::ACK => (self.ack_pause_us.max(now_us - self.acked_us), knobs.ack_timeout_ms),
            _ => return Ok(()),
        };
        if pause_us.saturating_add(COARSE_US) < allowed_ms * 1000 {
            return Err(format!(
                "closed a connection with code {code}, but the longest pause was {pause_us} us"
            ));
        }
        Ok(())
    }

    /// At the client's end, with the connection open. `interval_ms`: heartbeat interval from WELCOME, if it
    /// has arrived.
    ///
    /// # Errors
    /// The client should have left the node.
    pub fn check_client_keeps(
        &self,
        interval_ms: Option<u64>,
        handshake_ms: u64,
        now_us: u64,
    ) -> Result<(), String> {
        let (since_us, patience_ms) = match interval_ms {
            Some(interval_ms) => (self.received_us.max(self.bytes_us), INTERVALS * interval_ms),
            None => (self.opened_us, handshake_ms),
        };
        let silent_us = now_us.saturating_sub(since_us);
        if silent_us > patience_ms * 1000 + LINGER_US + SLACK_US {
            return Err(format!("keeps a connection open after {silent_us} us of silence"));
        }
        Ok(())
    }

    /// At the client's end, when it sends BYE.
    ///
    /// # Errors
    /// BYE reports a time-out, and the node was in time.
    pub fn check_client_closes(
        &self,
        bye: &Frame,
        interval_ms: Option<u64>,
        now_us: u64,
    ) -> Result<(), String> {
        let (Some([late::HEARTBEAT]), Some(interval_ms)) = (bye.numbers(), interval_ms) else {
            return Ok(());
        };
        let pause_us = self.pause_us.max(now_us - self.received_us);
        if pause_us + COARSE_US < INTERVALS * interval_ms * 1000 {
            return Err(format!("closed a connection for silence, but the longest pause was {pause_us} us"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::oracles::fixture;

    const SECOND: u64 = 1_000_000;

    fn knobs() -> NodeKnobs {
        let mut knobs = fixture::plan().node;
        knobs.heartbeat_ms = 500;
        knobs.hello_timeout_ms = 1000;
        knobs.ack_timeout_ms = 3000;
        knobs.publish_deadline_ms = 2000;
        knobs
    }

    fn frame(kind: u8, seq: u32, ack: u32) -> Frame {
        Frame { kind, seq, ack, ..Frame::default() }
    }

    fn bye(code: u16) -> Frame {
        let payload = vec![(code & 0x7f) as u8 | 0x80, (code >> 7) as u8];
        Frame { kind: kind::BYE, payload, ..Frame::default() }
    }

    #[test]
    fn open_connection_to_silent_client_fails() {
        let mut liveness = Liveness::new(0);
        liveness.received(&frame(kind::HELLO, 0, 0), SECOND);
        assert!(liveness.check_node_keeps(&knobs(), 3 * SECOND).is_ok());
        assert!(liveness.check_node_keeps(&knobs(), 4 * SECOND).is_err());
        liveness.received(&frame(1, 1, 0), SECOND);
        assert!(
            liveness.check_node_keeps(&knobs(), 4 * SECOND).is_ok(),
            "its request may have held the rest up"
        );
        assert!(liveness.check_node_keeps(&knobs(), 6 * SECOND).is_err());
    }

    #[test]
    fn connection_that_stays_open_after_half_close_fails() {
        let mut liveness = Liveness::new(0);
        liveness.received(&frame(kind::HELLO, 0, 0), SECOND);
        liveness.half_closed(2 * SECOND);
        assert!(liveness.check_node_keeps(&knobs(), 6 * SECOND).is_ok());
        assert!(liveness.check_node_keeps(&knobs(), 7 * SECOND).is_err());
    }

    #[test]
    fn open_connection_without_acknowledgements_fails() {
        let mut liveness = Liveness::new(0);
        liveness.sent(&frame(kind::DATA, 1, 0), SECOND);
        for at in 1..=5 {
            liveness.received(&frame(1, 0, 0), at * SECOND);
            assert!(liveness.check_node_keeps(&knobs(), at * SECOND).is_ok());
        }
        liveness.received(&frame(1, 0, 0), 6 * SECOND);
        assert!(liveness.check_node_keeps(&knobs(), 6 * SECOND).is_err());
        liveness.received(&frame(2, 0, 1), 6 * SECOND);
        assert!(liveness.check_node_keeps(&knobs(), 6 * SECOND).is_ok());
    }

    #[test]
    fn premature_timeout_of_client_fails() {
        let mut liveness = Liveness::new(0);
        liveness.received(&frame(kind::HELLO, 0, 0), SECOND / 2);
        liveness.received(&frame(1, 0, 0), SECOND);
        for code in [301, 306, 307] {
            assert!(liveness.check_node_closes(&bye(code), &knobs(), SECOND * 3 / 2).is_err(), "{code}");
        }
        assert!(liveness.check_node_closes(&bye(300), &knobs(), SECOND * 3 / 2).is_ok());
        assert!(liveness.check_node_closes(&bye(306), &knobs(), SECOND * 5 / 2).is_ok());
        assert!(liveness.check_node_closes(&bye(307), &knobs(), SECOND * 3).is_ok());
        assert!(Liveness::new(0).check_node_closes(&bye(301), &knobs(), SECOND).is_ok());
    }

    #[test]
    fn client_leaves_only_silent_node() {
        let mut liveness = Liveness::new(0);
        assert!(liveness.check_client_keeps(None, 1000, 2 * SECOND).is_ok());
        assert!(liveness.check_client_keeps(None, 1000, 3 * SECOND).is_err());
        liveness.received(&frame(kind::WELCOME, 0, 0), SECOND);
        assert!(liveness.check_client_keeps(Some(500), 1000, 3 * SECOND).is_ok());
        assert!(liveness.check_client_keeps(Some(500), 1000, 4 * SECOND).is_err());
        assert!(liveness.check_client_closes(&bye(306), Some(500), 2 * SECOND).is_err());
        assert!(liveness.check_client_closes(&bye(306), Some(500), 3 * SECOND).is_ok());
    }
}
