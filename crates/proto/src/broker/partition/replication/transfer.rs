//! [`Transfer`]: the flow control of a snapshot for a replica on disk.
//!
//! The leader keeps several chunks in flight, so that each sync of the replica stores more than one sync of the leader can add. If the
//! replica still does not catch up, the leader first lifts the rate limit of snapshots, and then slows its publishers down.

use super::TAIL_BYTES_MAX;
use super::durability::UNSYNCED_BYTES_MAX;
use crate::time::Time;
use multibeam_wire::Offset;
use std::collections::VecDeque;
use std::time::Duration;

/// A chunk counts for at least this many bytes, which limits the number of those in flight.
const CHUNK_BYTES_MIN: usize = 4096;

/// Interval in which the progress of the replica is compared with that of the leader.
const REVIEW_INTERVAL: Duration = Duration::from_secs(10);

/// The brake ends by itself after this time without a review, because then the replica has stopped making progress.
const BRAKE_MAX: Duration = Duration::from_secs(12);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Pace {
    /// The rate limit of snapshots applies.
    #[default]
    Limited,
    Unlimited,
    /// The leader appends at most this many entries per second, which is half of what it did before.
    Braking(u64),
    /// The replica copies less than half of what is published, so the brake would not help.
    FallingBehind,
}

/// The offsets at the last review.
#[derive(Clone, Copy, Debug)]
struct Review {
    at: Time,
    copied: Offset,
    applied: Offset,
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct Transfer {
    /// The end and the size of each chunk that the replica has not synced yet.
    in_flight: VecDeque<(Offset, usize)>,
    bytes: usize,
    review: Option<Review>,
    pace: Pace,
}

impl Transfer {
    /// The size of the chunks in flight.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) const fn may_send_chunk(&self) -> bool {
        self.bytes < UNSYNCED_BYTES_MAX
    }

    /// Whether the replica can take the leader's tail and the next entries, beside the chunks in flight.
    pub(super) const fn may_send_tail(&self) -> bool {
        self.bytes <= TAIL_BYTES_MAX
    }

    pub(super) fn handle_sent(&mut self, to: Offset, bytes: usize) {
        let bytes = bytes.max(CHUNK_BYTES_MIN);
        self.in_flight.push_back((to, bytes));
        self.bytes += bytes;
    }

    /// The replica has said where the leader has to continue, and will not confirm the chunks in flight.
    pub(super) fn go_back(&mut self) {
        self.in_flight.clear();
        self.bytes = 0;
    }

    /// The replica has synced everything up to `copied`. `applied` is the commit offset of the leader.
    pub(super) fn handle_copied(&mut self, copied: Offset, applied: Offset, now: Time) {
        while let Some((_, bytes)) = self.in_flight.pop_front_if(|(to, _)| *to <= copied) {
            self.bytes -= bytes;
        }
        let present = Review { at: now, copied, applied };
        let last = *self.review.get_or_insert(present);
        let elapsed = now.since(last.at);
        if elapsed < REVIEW_INTERVAL {
            return;
        }
        self.review = Some(present);
        let copied_since = copied.0.saturating_sub(last.copied.0);
        let published = applied.0.saturating_sub(last.applied.0);
        self.pace = match self.pace {
            Pace::FallingBehind if copied_since > published => Pace::Unlimited,
            pace if copied_since > published => pace,
            Pace::Limited => Pace::Unlimited,
            Pace::Unlimited | Pace::FallingBehind if 2 * copied_since > published => {
                Pace::Braking(published.div_ceil(2 * elapsed.as_secs()))
            }
            Pace::Unlimited | Pace::FallingBehind | Pace::Braking(_) => Pace::FallingBehind,
        };
    }

    /// Whether the rate limit of snapshots is lifted.
    pub(super) fn is_urgent(&self) -> bool {
        self.pace != Pace::Limited
    }

    pub(super) const fn is_braking(&self) -> bool {
        matches!(self.pace, Pace::Braking(_))
    }

    pub(super) fn is_falling_behind(&self) -> bool {
        self.pace == Pace::FallingBehind
    }

    /// The offset up to which the leader may append now; `None` if it need not hold back.
    pub(super) fn append_limit(&self, now: Time) -> Option<Offset> {
        let (Pace::Braking(per_second), Some(review)) = (self.pace, self.review) else { return None };
        let elapsed = now.since(review.at);
        let allowed = per_second.saturating_mul(elapsed.as_millis() as u64) / 1000;
        (elapsed < BRAKE_MAX).then_some(Offset(review.applied.0 + allowed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Publishers offer 1,000 entries per second to a leader that is 20,000 ahead of a replica with this rate. Returns the transfer, the
    /// rate that the publishers have got, and whether the replica has caught up within 100 s.
    fn copy_at(per_second: u64) -> (Transfer, u64, bool) {
        let mut transfer = Transfer::default();
        let mut applied = 20_000;
        for second in 1..=100 {
            let now = Time(second * 1_000_000);
            applied = (applied + 1_000).min(transfer.append_limit(now).map_or(u64::MAX, |limit| limit.0));
            if second * per_second >= applied {
                return (transfer, (applied - 20_000) / second, true);
            }
            transfer.handle_copied(Offset(second * per_second), Offset(applied), now);
        }
        (transfer, (applied - 20_000) / 100, false)
    }

    #[test]
    fn publishers_are_slowed_down_by_at_most_half_and_only_if_that_helps() {
        let (fast, rate, has_caught_up) = copy_at(1_500);
        assert!(has_caught_up && rate == 1_000 && !fast.is_urgent());
        let (_, rate, has_caught_up) = copy_at(900);
        assert!(has_caught_up && (500..1_000).contains(&rate));
        let (slow, rate, has_caught_up) = copy_at(400);
        assert!(!has_caught_up && rate == 1_000 && slow.is_falling_behind());
    }
}
