//! Profile: the stack samples and the durations of the turns of all shards, for the last minute.
//!
//! A shard handles requests in batches, so the time of a request on a shard is that of its turn (decision
//! 28). Each sample carries the duration of its turn, and the P99 flame graph has those whose turn was slower
//! than 99 % of all.

use super::lock;
use crate::config::MonitorSettings;
use crate::linux::clock::Clock;
use multibeam_model::Time;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;
use std::time::Duration;

pub const WINDOW: Duration = Duration::from_secs(60);

/// Waits are sampled for at most this long after a request or a slow second: it costs microseconds for each
/// one.
pub const OFF_CPU_MAX: Duration = WINDOW;

/// The limit of samples per second, for all shards together; one takes about 300 bytes. Beyond it, the
/// samples of the shortest turns are dropped.
const SECOND_SAMPLES_MAX: usize = 4096;

/// Four buckets for each doubling, up to a minute.
const BUCKETS: usize = 100;

/// Durations of turns.
#[derive(Clone, Debug)]
pub(super) struct Turns {
    buckets: [u32; BUCKETS],
}

impl Default for Turns {
    fn default() -> Self {
        Self { buckets: [0; BUCKETS] }
    }
}

impl Turns {
    #[inline]
    pub(super) fn record(&mut self, us: u64) {
        // The three highest bits choose the bucket: `us >> shift` is 4 to 7, except for durations below 4.
        let shift = (us | 4).ilog2() - 2;
        let count = &mut self.buckets[((u64::from(shift) * 4 + (us >> shift)) as usize).min(BUCKETS - 1)];
        *count = count.saturating_add(1);
    }

    fn merge(&mut self, other: &Self) {
        self.buckets.iter_mut().zip(other.buckets).for_each(|(own, other)| *own = own.saturating_add(other));
    }

    fn count(&self) -> u64 {
        self.buckets.iter().copied().map(u64::from).sum()
    }

    /// The largest duration of the bucket of the 99th percentile.
    fn p99_us(&self) -> u64 {
        let mut slower = self.count();
        let slower_max = self.count() / 100;
        let is_reached = |count: &u32| {
            slower -= u64::from(*count);
            slower <= slower_max
        };
        let next = self.buckets.iter().position(is_reached).unwrap_or(0) as u64 + 1;
        // This inverts `record`: it is the first duration of the next bucket, minus one.
        if next < 4 { next - 1 } else { ((next % 4 + 4) << (next / 4 - 1)) - 1 }
    }
}

/// Where the time of a sample went.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    User,
    Kernel,
    OffCpu,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Stack {
    /// In the node's own code, innermost first.
    pub(super) addresses: Box<[u64]>,
    pub(super) place: Place,
}

#[derive(Debug)]
pub(super) struct Sample {
    pub(super) stack: Stack,
    pub(super) weight_us: u64,
    /// 0 between two turns.
    pub(super) turn_us: u64,
}

#[derive(Debug, Default)]
struct Second {
    number: u64,
    turns: Turns,
    samples: Vec<Sample>,
}

/// Which kind of sampling the system permits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Sampling {
    #[default]
    Off,
    Complete,
    UserOnly,
    Refused(String),
}

impl Sampling {
    /// What is missing, and the remedy.
    #[must_use]
    pub fn shortcoming(&self) -> Option<String> {
        match self {
            Self::Complete => None,
            Self::Off => Some("stacks are not sampled; set sample_interval_ms".to_owned()),
            Self::UserOnly => {
                Some("flame graphs omit system calls and waits: the process lacks CAP_PERFMON".to_owned())
            }
            Self::Refused(error) => {
                Some(format!("no flame graphs: perf_event_open failed ({error}); allow it with CAP_PERFMON"))
            }
        }
    }
}

#[derive(Debug, Default)]
struct Shared {
    sampling: Sampling,
    off_cpu_until: Time,
    seconds: VecDeque<Second>,
}

#[derive(Debug)]
pub struct Profile {
    clock: Clock,
    shared: Mutex<Shared>,
}

/// What a sampler has to do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SamplingPlan {
    pub(super) interval: Option<Duration>,
    pub(super) samples_waits: bool,
}

/// The samples of some seconds.
#[derive(Debug)]
pub struct Window {
    pub sampling: Sampling,
    pub turns: u64,
    pub p99_us: u64,
    /// The number of stack samples.
    pub samples: usize,
    /// Microseconds of each stack.
    pub(super) stacks: BTreeMap<Stack, u64>,
}

impl Profile {
    #[must_use]
    pub fn new(clock: Clock) -> Self {
        Self { clock, shared: Mutex::default() }
    }

    /// Samples waits for this long from now.
    pub fn sample_waits(&self, duration: Duration) {
        let mut shared = lock(&self.shared);
        shared.off_cpu_until = shared.off_cpu_until.max(self.clock.now() + duration.min(OFF_CPU_MAX));
    }

    pub(super) fn set_sampling(&self, sampling: Sampling) {
        let before = std::mem::replace(&mut lock(&self.shared).sampling, sampling.clone());
        if let Some(shortcoming) = sampling.shortcoming().filter(|_| before != sampling) {
            tracing::info!("{shortcoming}");
        }
    }

    /// Takes what a shard has collected, and returns what it should sample next. Returns `None` if another
    /// thread holds the lock, because a shard must not wait.
    pub(super) fn exchange(
        &self,
        turns: &mut Turns,
        samples: &mut Vec<Sample>,
        settings: MonitorSettings,
        now: Time,
    ) -> Option<SamplingPlan> {
        let shared = &mut *self.shared.try_lock().ok()?;
        let number = now.0 / 1_000_000;
        if shared.seconds.back().is_none_or(|last| last.number < number) {
            // A new second begins. If the turns of the previous one were slow, waits are sampled too.
            let p99 = shared.seconds.back().map(|last| Duration::from_micros(last.turns.p99_us()));
            if settings.off_cpu_above.is_some_and(|limit| p99 > Some(limit)) {
                shared.off_cpu_until = now + OFF_CPU_MAX;
            }
            shared.seconds.retain(|second| second.number + WINDOW.as_secs() >= number);
            shared.seconds.push_back(Second { number, ..Second::default() });
        }
        let second = shared.seconds.back_mut()?;
        second.turns.merge(&std::mem::take(turns));
        second.samples.append(samples);
        if second.samples.len() > SECOND_SAMPLES_MAX {
            second.samples.select_nth_unstable_by_key(SECOND_SAMPLES_MAX * 3 / 4, |sample| {
                std::cmp::Reverse(sample.turn_us)
            });
            second.samples.truncate(SECOND_SAMPLES_MAX * 3 / 4);
        }
        let interval = settings.sample_interval;
        Some(SamplingPlan { interval, samples_waits: interval.is_some() && now < shared.off_cpu_until })
    }

    /// The samples of the last `duration`: all, or those of turns above the 99th percentile.
    #[must_use]
    pub fn window(&self, duration: Duration, is_p99: bool) -> Window {
        let shared = lock(&self.shared);
        let now = self.clock.now().0 / 1_000_000;
        let seconds = || shared.seconds.iter().filter(|second| second.number + duration.as_secs() >= now);
        let mut turns = Turns::default();
        seconds().for_each(|second| turns.merge(&second.turns));
        let p99_us = turns.p99_us();
        let mut stacks = BTreeMap::<&Stack, u64>::new();
        let mut samples = 0;
        for sample in
            seconds().flat_map(|second| &second.samples).filter(|sample| !is_p99 || sample.turn_us > p99_us)
        {
            samples += 1;
            *stacks.entry(&sample.stack).or_default() += sample.weight_us;
        }
        let stacks = stacks.into_iter().map(|(stack, us)| (stack.clone(), us)).collect();
        Window { sampling: shared.sampling.clone(), turns: turns.count(), p99_us, samples, stacks }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentile_is_at_most_a_quarter_too_high() {
        for us in [0, 1, 3, 4, 7, 8, 9, 1000, 1023, 1024, 5_000_000] {
            let mut turns = Turns::default();
            (0..200).for_each(|at| turns.record([u64::MAX, u64::MAX, us].get(at).copied().unwrap_or(0)));
            assert!((us..=us + us / 4).contains(&turns.p99_us()), "{} for {us}", turns.p99_us());
        }
    }

    #[test]
    fn waits_are_sampled_for_a_minute_after_a_slow_second() {
        let profile = Profile::new(Clock::start());
        let second = |number: u64, turn_us| {
            let mut turns = Turns::default();
            turns.record(turn_us);
            profile
                .exchange(&mut turns, &mut Vec::new(), MonitorSettings::default(), Time(number * 1_000_000))
                .unwrap()
                .samples_waits
        };
        let turns = [(0, 15_000), (1, 25_000), (2, 1), (61, 1), (62, 1)];
        assert_eq!(turns.map(|(number, us)| second(number, us)), [false, false, true, true, false]);
    }
}
