//! Timers of one connection: handshake time-out, heartbeats to send, silence of the node.

use super::silence::Silence;
use crate::config::{Config, millis};
use multibeam_random::Random;

/// Heartbeat intervals without input after which the connection to a silent node is closed, even without a
/// replacement.
const SILENT_INTERVALS_MAX: u64 = 3;

/// Shortest accepted heartbeat interval, so that a node can't make a client busy.
const HEARTBEAT_INTERVAL_MS_MIN: u64 = 20;

/// The time-out that ends the connection.
#[derive(Debug)]
pub(super) enum Expired {
    Handshake { timeout_ms: u64 },
    Silent { silent_ms: u64 },
}

#[derive(Debug)]
pub(super) struct Timers {
    handshake_timeout_ms: u64,
    handshake_until_ms: u64,
    /// Heartbeat interval; `None` before WELCOME.
    interval_ms: Option<u64>,
    heartbeat_at_ms: u64,
    silence: Silence,
}

impl Timers {
    pub(super) fn new(config: &Config, now_ms: u64) -> Self {
        let handshake_timeout_ms = millis(config.handshake_timeout);
        Self {
            handshake_timeout_ms,
            handshake_until_ms: now_ms + handshake_timeout_ms,
            interval_ms: None,
            heartbeat_at_ms: u64::MAX,
            silence: Silence::new(millis(config.answer_timeout), now_ms),
        }
    }

    /// Starts the heartbeats after WELCOME, and returns their interval.
    pub(super) fn established(
        &mut self,
        heartbeat_interval_ms: u32,
        now_ms: u64,
        random: &mut Random,
    ) -> u64 {
        let interval_ms = u64::from(heartbeat_interval_ms).max(HEARTBEAT_INTERVAL_MS_MIN);
        self.interval_ms = Some(interval_ms);
        self.frame_sent(now_ms, random);
        interval_ms
    }

    pub(super) fn bytes_received(&mut self, is_stream_steady: &mut bool, now_ms: u64, random: &mut Random) {
        self.silence.bytes_received(is_stream_steady, now_ms, random);
    }

    /// Postpones the next heartbeat, with up to a quarter of the interval as jitter.
    pub(super) fn frame_sent(&mut self, now_ms: u64, random: &mut Random) {
        if let Some(interval_ms) = self.interval_ms {
            self.heartbeat_at_ms = now_ms + interval_ms - random.between(0, interval_ms / 4);
        }
    }

    /// When to send a PING: as this side's heartbeat, or because the node is quiet. `waits_since_ms`: since
    /// when the node has answered no request, if one is open.
    pub(super) fn ping_at_ms(&self, waits_since_ms: Option<u64>) -> u64 {
        let quiet =
            self.interval_ms.and_then(|interval_ms| self.silence.ping_at_ms(interval_ms, waits_since_ms));
        self.heartbeat_at_ms.min(quiet.unwrap_or(u64::MAX))
    }

    pub(super) fn ping_sent(&mut self, now_ms: u64) {
        if let Some(interval_ms) = self.interval_ms {
            self.silence.ping_sent(interval_ms, now_ms);
        }
    }

    /// When the node was last heard, if it is silent.
    pub(super) fn silent_since_ms(&self) -> Option<u64> {
        self.silence.silent_since_ms()
    }

    /// Returns the time-out that ends the connection, if it has passed.
    pub(super) fn handle_timeout(&mut self, now_ms: u64) -> Option<Expired> {
        self.silence.handle_timeout(now_ms);
        (self.expires_at_ms() <= now_ms).then(|| match self.silent_since_ms() {
            Some(since_ms) => Expired::Silent { silent_ms: now_ms - since_ms },
            None => Expired::Handshake { timeout_ms: self.handshake_timeout_ms },
        })
    }

    /// The next time at which a timer is due.
    pub(super) fn next_ms(&self, waits_since_ms: Option<u64>) -> u64 {
        let answer_ms = self.silence.next_deadline_ms().unwrap_or(u64::MAX);
        self.expires_at_ms().min(self.ping_at_ms(waits_since_ms)).min(answer_ms)
    }

    fn expires_at_ms(&self) -> u64 {
        let Some(interval_ms) = self.interval_ms else { return self.handshake_until_ms };
        self.silent_since_ms().map_or(u64::MAX, |since_ms| since_ms + SILENT_INTERVALS_MAX * interval_ms)
    }
}
