//! Retry-after state: when and where the client connects next, as nodes have asked in REJECT or GOAWAY. A
//! REJECT binds both reconnects and the replacement connections of redirects.

use super::connection::ReconnectHint;
use std::collections::VecDeque;

#[derive(Debug, Default)]
pub(super) struct RetryAfter {
    /// Servers to try before any other.
    named: VecDeque<String>,
    /// When the named servers may be tried, after a REJECT.
    named_at_ms: u64,
    /// When other servers may be tried, after a REJECT.
    others_at_ms: u64,
    /// Whether the client has gone to the servers named in a REJECT at once. Until the next WELCOME it pauses
    /// before it follows another one: otherwise two full nodes could send it back and forth without end.
    followed_reject: bool,
    /// No attempt has begun since the last REJECT.
    is_rejected: bool,
    is_returning: bool,
}

impl RetryAfter {
    /// Returns the time of the next attempt. `pause_ms` is the client's own pause, which a hint may replace.
    pub(super) fn schedule(&mut self, hint: Option<ReconnectHint>, mut pause_ms: u64, now_ms: u64) -> u64 {
        if let Some(hint) = hint.filter(|hint| hint.others_after_ms.is_some() || !self.is_ahead(now_ms)) {
            self.named = hint.addresses.into();
            pause_ms = hint.retry_after_ms.unwrap_or(pause_ms);
            if let Some(others_after_ms) = hint.others_after_ms {
                let names_others = hint.retry_after_ms.is_none() && !self.named.is_empty();
                if names_others && !std::mem::replace(&mut self.followed_reject, true) {
                    pause_ms = 0;
                }
                self.named_at_ms = now_ms + pause_ms;
                self.others_at_ms = now_ms + others_after_ms;
                self.is_rejected = true;
            }
        }
        let earliest_ms = if self.named.is_empty() { self.others_at_ms } else { self.named_at_ms };
        earliest_ms.max(now_ms + pause_ms)
    }

    /// Whether the retry-after time of a REJECT has not yet come.
    pub(super) const fn is_ahead(&self, now_ms: u64) -> bool {
        now_ms < self.others_at_ms
    }

    /// Begins an attempt. Returns its server, if a node has named one.
    pub(super) fn begin_attempt(&mut self) -> Option<String> {
        self.is_returning = std::mem::take(&mut self.is_rejected);
        self.named.pop_front()
    }

    /// Whether the present attempt is the first after a REJECT.
    pub(super) const fn is_returning(&self) -> bool {
        self.is_returning
    }

    pub(super) const fn handle_welcome(&mut self) {
        self.others_at_ms = 0;
        self.followed_reject = false;
    }
}
