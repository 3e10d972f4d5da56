//! Silence detector: decides when to send PING to a quiet node, and when that node counts as silent.
//!
//! ```text
//!   Heard ──PING is sent──► Asked ──time-out──► Overdue ──input was read once more──► Silent
//!     ▲───────────────────────┴─── any received byte ──┴────────────────────────────────┘
//! ```
//!
//! A pause alone never makes a node silent: it may have no messages, the window may be full, or this process
//! may have stood still. The rules are those of "Silent nodes" in `docs/reference/protocol.md`.

use multibeam_random::Random;

/// Input within this time counts as one burst.
const BURST_MS: u64 = 500;

/// This many bursts in a row count as a steady stream.
const STEADY_BURSTS: u8 = 3;

/// Longest time between two bursts of a steady stream: 5 s, and some jitter.
const STEADY_GAP_MS_MAX: u64 = 5_250;

/// A pause of a steady stream causes a PING after a random time in this range. With the default time-out,
/// almost a second of the promised ten is left to connect to another node.
const PAUSE_MS_MIN: u64 = 2_000;
const PAUSE_MS_MAX: u64 = 6_000;
const _: () = assert!(STEADY_GAP_MS_MAX + BURST_MS < PAUSE_MS_MAX);

/// Time for the driver to read an answer that arrived while this process stood still.
const LAST_READ_MS: u64 = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Contact {
    Heard,
    Asked { until_ms: u64 },
    Overdue { until_ms: u64 },
    Silent,
}

#[derive(Debug)]
pub(super) struct Silence {
    answer_timeout_ms: u64,
    contact: Contact,
    has_received: bool,
    received_ms: u64,
    /// When the last burst began, and the number of bursts in a row.
    burst_ms: u64,
    bursts: u8,
    /// The pause that causes a PING if the stream is steady.
    pause_ms: u64,
}

impl Silence {
    pub(super) const fn new(answer_timeout_ms: u64, now_ms: u64) -> Self {
        let contact = Contact::Heard;
        Self {
            answer_timeout_ms,
            contact,
            has_received: false,
            received_ms: now_ms,
            burst_ms: now_ms,
            bursts: 0,
            pause_ms: 0,
        }
    }

    /// Bytes count rather than frames, because a long frame can take seconds on a slow network.
    ///
    /// `is_stream_steady` belongs to the session, so that a stream still counts as steady on the next
    /// connection.
    pub(super) fn bytes_received(&mut self, is_stream_steady: &mut bool, now_ms: u64, random: &mut Random) {
        if !self.has_received && *is_stream_steady {
            self.bursts = STEADY_BURSTS;
            self.pause_ms = PAUSE_MS_MAX;
        }
        self.contact = Contact::Heard;
        self.has_received = true;
        self.received_ms = now_ms;
        self.count_burst(now_ms, random);
        *is_stream_steady = self.bursts >= STEADY_BURSTS;
    }

    fn count_burst(&mut self, now_ms: u64, random: &mut Random) {
        let gap_ms = now_ms - self.burst_ms;
        if gap_ms < BURST_MS {
            return;
        }
        self.burst_ms = now_ms;
        if gap_ms > STEADY_GAP_MS_MAX {
            self.bursts = 1;
        } else {
            self.bursts = self.bursts.saturating_add(1);
            self.pause_ms = random.between(PAUSE_MS_MIN.max(gap_ms + BURST_MS), PAUSE_MS_MAX);
        }
    }

    /// When the node has been quiet for so long that a PING is due. `waits_since_ms`: since when it has
    /// answered no request, if one is open.
    pub(super) fn ping_at_ms(&self, interval_ms: u64, waits_since_ms: Option<u64>) -> Option<u64> {
        let of_request = waits_since_ms.map(|ms| ms.max(self.received_ms) + self.answer_timeout_ms * 2 / 3);
        let times = [Some(self.received_ms + interval_ms), self.stream_paused_at_ms(), of_request];
        times.into_iter().flatten().min().filter(|_| self.contact == Contact::Heard)
    }

    pub(super) fn ping_sent(&mut self, interval_ms: u64, now_ms: u64) {
        if self.stream_paused_at_ms().is_some_and(|at_ms| at_ms <= now_ms) {
            self.bursts = 0;
        }
        if self.contact == Contact::Heard {
            self.contact = Contact::Asked { until_ms: now_ms + self.answer_timeout_ms.min(interval_ms) };
        }
    }

    pub(super) const fn handle_timeout(&mut self, now_ms: u64) {
        self.contact = match self.contact {
            Contact::Asked { until_ms } if until_ms <= now_ms => {
                Contact::Overdue { until_ms: now_ms + LAST_READ_MS }
            }
            Contact::Overdue { until_ms } if until_ms <= now_ms => Contact::Silent,
            Contact::Heard | Contact::Asked { .. } | Contact::Overdue { .. } | Contact::Silent => return,
        };
    }

    /// When to call [`Self::handle_timeout`].
    pub(super) const fn next_deadline_ms(&self) -> Option<u64> {
        match self.contact {
            Contact::Asked { until_ms } | Contact::Overdue { until_ms } => Some(until_ms),
            Contact::Heard | Contact::Silent => None,
        }
    }

    /// When the node was last heard, if it is silent.
    pub(super) fn silent_since_ms(&self) -> Option<u64> {
        (self.contact == Contact::Silent).then_some(self.received_ms)
    }

    fn stream_paused_at_ms(&self) -> Option<u64> {
        (self.bursts >= STEADY_BURSTS).then_some(self.received_ms + self.pause_ms)
    }
}
