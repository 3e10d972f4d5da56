//! [`Transfer`]: the flow control of a snapshot for a replica on disk.
//!
//! The leader keeps several chunks in flight, so that each sync of the replica stores more than one sync of
//! the leader can add. If the replica still does not catch up, the leader first lifts the rate limit of
//! snapshots, and then slows its publishers down. The copy of a parent to its children takes the same steps.

use crate::TAIL_BYTES_MAX;
use crate::durability::UNSYNCED_BYTES_MAX;
use multibeam_model::Time;
use multibeam_wire::Offset;
use std::collections::VecDeque;
use std::time::Duration;

/// A chunk counts for at least this many bytes, which limits the number of those in flight.
const CHUNK_BYTES_MIN: usize = 4096;

/// Interval in which the progress of the replica is compared with that of the leader.
const REVIEW_INTERVAL: Duration = Duration::from_secs(10);

/// The throttle ends by itself after this time without a review, because then the replica has stopped making
/// progress.
const THROTTLE_MAX: Duration = Duration::from_secs(12);

/// What the leader does to let the replica catch up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Mode {
    /// The rate limit of snapshots applies.
    #[default]
    Limited,
    /// The rate limit is lifted.
    Unlimited,
    /// The leader also limits its appends to half of their earlier rate.
    Braking { entries_per_second: u64 },
    /// The replica copies less than half of what is published, so the throttle would not help.
    FallingBehind,
}

/// The offsets at the last review.
#[derive(Clone, Copy, Debug)]
struct Review {
    at: Time,
    copied: Offset,
    applied: Offset,
}

/// A chunk that the replica has not synced yet.
#[derive(Clone, Copy, Debug)]
struct ChunkInFlight {
    to: Offset,
    bytes: usize,
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub(crate) struct Transfer {
    in_flight: VecDeque<ChunkInFlight>,
    /// The size of the chunks in flight.
    bytes: usize,
    review: Option<Review>,
    mode: Mode,
}

impl Transfer {
    /// The size of the chunks in flight.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) const fn mode(&self) -> Mode {
        self.mode
    }

    /// Whether the replica has space for another chunk. It would refuse one if more waited for its disk.
    pub(crate) const fn may_send_chunk(&self) -> bool {
        self.bytes < UNSYNCED_BYTES_MAX
    }

    /// Whether the replica can take the leader's tail and the next entries, beside the chunks in flight.
    pub(crate) const fn may_send_tail(&self) -> bool {
        self.bytes <= TAIL_BYTES_MAX
    }

    pub(crate) fn handle_sent(&mut self, to: Offset, bytes: usize) {
        let bytes = bytes.max(CHUNK_BYTES_MIN);
        self.in_flight.push_back(ChunkInFlight { to, bytes });
        self.bytes += bytes;
    }

    /// The replica has said where the leader has to continue, and will not confirm the chunks in flight.
    pub(crate) fn forget_chunks_in_flight(&mut self) {
        self.in_flight.clear();
        self.bytes = 0;
    }

    /// The replica has synced everything up to `copied`. `applied` is the commit offset of the leader.
    pub(crate) fn handle_copied(&mut self, copied: Offset, applied: Offset, now: Time) {
        while let Some(chunk) = self.in_flight.pop_front_if(|chunk| chunk.to <= copied) {
            self.bytes -= chunk.bytes;
        }
        self.review_if_due(Review { at: now, copied, applied });
    }

    /// Compares the progress of the replica with that of the leader, and helps the replica by one more step
    /// if it has not gained. The first call only starts the interval.
    fn review_if_due(&mut self, present: Review) {
        let last = *self.review.get_or_insert(present);
        let elapsed = present.at.since(last.at);
        if elapsed < REVIEW_INTERVAL {
            return;
        }
        self.review = Some(present);
        let copied = present.copied.0.saturating_sub(last.copied.0);
        let published = present.applied.0.saturating_sub(last.applied.0);
        let has_gained = copied > published;
        self.mode = match self.mode {
            Mode::FallingBehind if has_gained => Mode::Unlimited,
            // The present mode works, and stays until the transfer ends.
            mode if has_gained => mode,
            Mode::Limited => Mode::Unlimited,
            // Publishers are only slowed down if half of their rate lets the replica gain.
            Mode::Unlimited | Mode::FallingBehind if 2 * copied > published => {
                Mode::Braking { entries_per_second: published.div_ceil(2 * elapsed.as_secs()) }
            }
            Mode::Unlimited | Mode::FallingBehind | Mode::Braking { .. } => Mode::FallingBehind,
        };
    }

    /// Whether the rate limit of snapshots is lifted.
    pub(crate) fn is_urgent(&self) -> bool {
        self.mode != Mode::Limited
    }

    pub(crate) const fn is_braking(&self) -> bool {
        matches!(self.mode, Mode::Braking { .. })
    }

    pub(crate) fn is_falling_behind(&self) -> bool {
        self.mode == Mode::FallingBehind
    }

    /// The offset up to which the leader may append now; `None` if it need not hold back.
    pub(crate) fn append_limit(&self, now: Time) -> Option<Offset> {
        let Mode::Braking { entries_per_second } = self.mode else { return None };
        let review = self.review.expect("only a review starts the brake");
        let elapsed = now.since(review.at);
        let allowed = entries_per_second.saturating_mul(elapsed.as_millis() as u64) / 1000;
        (elapsed < THROTTLE_MAX).then_some(Offset(review.applied.0 + allowed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Publishers offer 1,000 entries per second to a leader that is 20,000 ahead of a replica with this
    /// rate. Returns the transfer, the rate that the publishers have got, and whether the replica has caught
    /// up within 100 s.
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
        assert_eq!((has_caught_up, rate, fast.mode()), (true, 1_000, Mode::Limited));
        let (_, rate, has_caught_up) = copy_at(900);
        assert!(has_caught_up);
        assert!((500..1_000).contains(&rate), "{rate}");
        let (slow, rate, has_caught_up) = copy_at(400);
        assert_eq!((has_caught_up, rate, slow.mode()), (false, 1_000, Mode::FallingBehind));
    }
}
