//! [`Seal`]: takes the leader of a parent through the stages of a change of the classes (G4).
//!
//! ```text
//!            the copies have      all parents        the tail is committed,        the last seal
//!            almost caught up     are near           and all copies have it
//!  Copying ─────────────────► Near ───────► paused ──────────────────────► Sealed ─────────────► switch
//!     ▲                                       │                              │
//!     └──────── too slow, or another parent has given up ────────────────────┘
//! ```
//!
//! The switch needs all parents to be sealed at the same time. A leader that gives up therefore goes back to
//! `Copying`. That ends the attempts of all others, and they begin the next one together.

use super::join_wait::has_almost_caught_up;
use crate::transfer::Transfer;
use multibeam_model::Time;
use multibeam_model::class::{PartitionId, PlanId};
use multibeam_model::limits::{LEADER_WAIT_MAX, SPLIT_ALLOWANCE};
use multibeam_model::routes::{SplitInfo, SplitStage};
use multibeam_wire::Offset;
use std::time::Duration;
use tracing::debug;

/// How long the first attempt may pause the publishes.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// The limit doubles with each failed attempt, because slow disks and a slow consensus might never finish
/// within [`PAUSE_MIN`]. The longest pause leaves a publish two seconds for the consensus and for its commit.
const PAUSE_MAX: Duration = Duration::from_secs(6);
const _: () = assert!(PAUSE_MAX.as_secs() + 2 <= LEADER_WAIT_MAX.as_secs() + SPLIT_ALLOWANCE.as_secs());

/// The time from a failed attempt to the next one, in which publishers make progress. It doubles with each
/// failure.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(16);

/// The copies are near if they get a message within this time of its commit.
const NEAR_WITHIN: Duration = Duration::from_millis(400);

/// As [`NEAR_WITHIN`], for copies that lack only a few messages.
const SHORT_NEAR_WITHIN: Duration = Duration::from_millis(2500);

/// The offsets from which the next stage follows.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    /// The children are complete up to here on all in-sync replicas, if all of those have reported.
    pub(super) copied: Option<Offset>,
    pub(super) applied: Offset,
    /// The end of the log, if the leader knows that nothing after it was ever committed.
    pub(super) end: Option<Offset>,
}

/// The state of one leader in one plan.
#[derive(Debug)]
pub(super) struct Seal {
    /// Only for the debug log.
    partition: PartitionId,
    plan: PlanId,
    lag: Lag,
    /// Set while the leader appends nothing.
    pause: Option<Pause>,
    failures: u32,
    /// After a failed attempt, the parent is not near before this time.
    retry_at: Option<Time>,
    /// Whether a pause has ended and the waiting publishes have not been looked at since.
    has_resumed: bool,
    /// Slows the publishers down if the slowest copy does not gain on them.
    throttle: Transfer,
}

/// What is known of how far the slowest copy is behind.
#[derive(Clone, Copy, Debug)]
enum Lag {
    Unknown,
    /// The leader measures the time until all copies have reached `target`, its commit offset at `began_at`.
    /// `is_short` says that only a few messages were missing then.
    Measuring {
        target: Offset,
        began_at: Time,
        is_short: bool,
    },
    Near,
}

#[derive(Clone, Copy, Debug)]
struct Pause {
    /// The leader gives up at this time.
    until: Time,
    /// Whether a seal is in the partition state, or may still get there. The switch can then happen at any
    /// moment, so only a later partition state ends the pause.
    is_binding: bool,
}

impl Seal {
    pub(super) fn new(partition: PartitionId, plan: PlanId) -> Self {
        Self {
            partition,
            plan,
            lag: Lag::Unknown,
            pause: None,
            failures: 0,
            retry_at: None,
            has_resumed: false,
            throttle: Transfer::default(),
        }
    }

    pub(super) const fn plan(&self) -> PlanId {
        self.plan
    }

    /// Handles a partition state with a later partition_epoch, after which no earlier proposal can be
    /// applied.
    pub(super) fn handle_new_record(&mut self, stage: SplitStage, now: Time) {
        self.lag = Lag::Unknown;
        match stage {
            SplitStage::Sealed(_) => {
                let until = self.pause.map_or(now, |pause| pause.until);
                self.pause = Some(Pause { until, is_binding: true });
            }
            SplitStage::Copying | SplitStage::Near => self.resume("the record has no seal", now),
        }
    }

    /// Returns the stage that the partition state should have. This begins a pause, or ends one that is not
    /// binding.
    pub(super) fn wanted_stage(&mut self, split: SplitInfo, progress: Progress, now: Time) -> SplitStage {
        self.retry_at.take_if(|at| *at <= now);
        if self.retry_at.is_some() {
            return SplitStage::Copying;
        }
        if split.stage == SplitStage::Copying {
            return if self.is_near(progress, now) { SplitStage::Near } else { SplitStage::Copying };
        }
        if self.pause.is_none() && split.is_switch_near {
            let length = PAUSE_MIN.saturating_mul(2u32.saturating_pow(self.failures)).min(PAUSE_MAX);
            debug!(partition = %self.partition, ?length, "pausing publishes for a seal");
            self.pause = Some(Pause { until: now + length, is_binding: false });
        }
        let Some(pause) = self.pause else { return SplitStage::Near };
        if now >= pause.until || !split.is_switch_near {
            if !pause.is_binding {
                self.resume("the copies are not complete, or another parent is not near", now);
            }
            return SplitStage::Copying;
        }
        // The leader's own copy has only committed messages, so this also shows that the tail is empty.
        match progress.end.filter(|end| progress.copied == Some(*end)) {
            Some(end) => SplitStage::Sealed(end),
            None => split.stage,
        }
    }

    /// Whether the rest of the copies would fit into a pause. Neither offsets nor bytes can tell that for all
    /// sizes of messages and speeds of disks, so the leader measures the time.
    fn is_near(&mut self, Progress { copied, applied, .. }: Progress, now: Time) -> bool {
        let Some(copied) = copied else { return matches!(self.lag, Lag::Near) };
        let next = Lag::Measuring {
            target: applied,
            began_at: now,
            is_short: has_almost_caught_up(copied, applied),
        };
        self.lag = match self.lag {
            _ if copied >= applied => Lag::Near,
            Lag::Unknown => next,
            Lag::Measuring { target, began_at, is_short } if copied >= target => {
                // With slow disks, even a few messages take long, and waiting would not make them fewer.
                let limit = if is_short { SHORT_NEAR_WITHIN } else { NEAR_WITHIN };
                if now.since(began_at) <= limit { Lag::Near } else { next }
            }
            lag @ (Lag::Measuring { .. } | Lag::Near) => lag,
        };
        let is_near = matches!(self.lag, Lag::Near);
        if is_near {
            self.throttle = Transfer::default();
        } else {
            self.throttle.handle_copied(copied, applied, now);
        }
        is_near
    }

    /// Ends the pause, if there is one, and counts the attempt as failed.
    fn resume(&mut self, reason: &'static str, now: Time) {
        if self.pause.take().is_some() {
            let wait = RETRY_MIN.saturating_mul(2u32.saturating_pow(self.failures)).min(RETRY_MAX);
            debug!(partition = %self.partition, reason, ?wait, "resuming publishes without a switch");
            self.failures = self.failures.saturating_add(1);
            self.retry_at = Some(now + wait);
            self.has_resumed = true;
        }
    }

    /// The leader has proposed this stage.
    pub(super) fn handle_proposed(&mut self, stage: SplitStage) {
        if let SplitStage::Sealed(offset) = stage {
            debug!(partition = %self.partition, offset = offset.0, "proposing a seal");
            self.pause.as_mut().expect("only a paused leader proposes a seal").is_binding = true;
        }
    }

    pub(super) const fn is_paused(&self) -> bool {
        self.pause.is_some()
    }

    /// Returns true once after each pause. No input may come that would make the shard look at the publishes
    /// that have waited.
    pub(super) fn take_resumed(&mut self) -> bool {
        std::mem::take(&mut self.has_resumed)
    }

    pub(super) const fn throttle(&self) -> &Transfer {
        &self.throttle
    }

    /// When [`Seal::wanted_stage`] has to be called again if nothing else happens.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.pause.map(|pause| pause.until).or(self.retry_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_model::class::ClassId;

    const PLAN: PlanId = PlanId(ClassId(9));
    const START: Time = Time(1_000_000);
    const ALL_NEAR: SplitInfo = SplitInfo { plan: PLAN, stage: SplitStage::Near, is_switch_near: true };
    const COPYING: SplitInfo = SplitInfo { plan: PLAN, stage: SplitStage::Copying, is_switch_near: false };

    fn seal() -> Seal {
        Seal::new(PartitionId::default(), PLAN)
    }

    fn progress(copied: u64, end: u64) -> Progress {
        Progress { copied: Some(Offset(copied)), applied: Offset(end), end: Some(Offset(end)) }
    }

    #[test]
    fn time_out_ends_a_pause_only_if_no_seal_was_proposed() {
        let is_paused_after_time_out = |copied| {
            let mut seal = seal();
            let stage = seal.wanted_stage(ALL_NEAR, progress(copied, 7), START);
            assert!(seal.is_paused());
            seal.handle_proposed(stage);
            assert_eq!(
                seal.wanted_stage(ALL_NEAR, progress(copied, 7), START + PAUSE_MIN),
                SplitStage::Copying
            );
            let is_paused = seal.is_paused();
            seal.handle_new_record(SplitStage::Copying, START + PAUSE_MIN);
            assert!(!seal.is_paused());
            is_paused
        };
        assert_eq!([6, 7].map(is_paused_after_time_out), [false, true]);
    }

    #[test]
    fn seal_that_takes_three_seconds_succeeds_at_the_third_attempt() {
        let mut seal = seal();
        let is_sealed = [0, 1, 2].map(|attempt| {
            let began_at = START + attempt * 2 * RETRY_MAX;
            seal.wanted_stage(ALL_NEAR, progress(6, 7), began_at);
            seal.wanted_stage(ALL_NEAR, progress(7, 7), began_at + Duration::from_secs(3))
                == SplitStage::Sealed(Offset(7))
        });
        assert_eq!(is_sealed, [false, false, true]);
    }

    #[test]
    fn publishers_get_time_between_two_attempts() {
        let mut seal = seal();
        seal.wanted_stage(ALL_NEAR, progress(6, 7), START);
        seal.handle_new_record(SplitStage::Copying, START);
        assert_eq!(seal.wanted_stage(COPYING, progress(7, 7), START), SplitStage::Copying);
        assert_eq!(seal.deadline(), Some(START + RETRY_MIN));
        assert_eq!(seal.wanted_stage(COPYING, progress(7, 7), START + RETRY_MIN), SplitStage::Near);
    }

    #[test]
    fn busy_parent_is_near_once_its_copies_lag_only_briefly() {
        let stage_after = |lag| {
            let mut seal = seal();
            seal.wanted_stage(COPYING, progress(0, 50_000), START);
            seal.wanted_stage(COPYING, progress(50_000, 100_000), START + lag)
        };
        assert_eq!([NEAR_WITHIN, 2 * NEAR_WITHIN].map(stage_after), [SplitStage::Near, SplitStage::Copying]);
    }

    #[test]
    fn copy_that_does_not_gain_slows_the_publishers() {
        let mut seal = seal();
        for second in 0..=25 {
            let progress = progress(900 * second, 50_000 + 1000 * second);
            seal.wanted_stage(COPYING, progress, START + Duration::from_secs(second));
        }
        assert!(seal.throttle().is_braking());
    }
}
