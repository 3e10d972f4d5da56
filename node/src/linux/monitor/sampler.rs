//! Sampler: reads the perf events of a shard's thread after each turn, so that it knows the turn of each
//! sample.

use super::profile::{Place, Profile, Sample, Sampling, SamplingPlan, Stack, Turns};
use crate::config::CurrentReader;
use crate::linux::clock::Clock;
use multibeam_model::Time;
use perf_event::data::Record;
use perf_event::events::Software;
use perf_event::{Builder, SampleFlag};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// The most that kernels allow by default (`kernel.perf_event_max_stack`).
const FRAMES_MAX: u16 = 127;

/// Holds the samples of a turn of about two seconds.
const RING_BYTES: usize = 64 * 1024;

/// Interval at which a shard passes its samples to the profile and gets a new plan. An idle shard does so in
/// its next turn.
const EXCHANGE_INTERVAL: Duration = Duration::from_millis(100);

/// The limit of samples that wait for the next exchange.
const PENDING_MAX: usize = 1024;

/// From `linux/perf_event.h`. Addresses from `CONTEXT_MIN` on are markers.
const RECORD_SWITCH: u32 = 14;
const SWITCH_OUT: u16 = 1 << 13;
const MODE_MASK: u16 = 7;
const MODE_KERNEL: u16 = 1;
const CONTEXT_MIN: u64 = -4095_i64 as u64;

pub struct Sampler {
    profile: Arc<Profile>,
    clock: Clock,
    plan: SamplingPlan,
    exchange_at: Time,
    on_cpu: Option<perf_event::Sampler>,
    /// Has a sample whenever the thread leaves the processor, and a record when it is back.
    off_cpu: Option<perf_event::Sampler>,
    turns: Turns,
    pending: Vec<Sample>,
}

/// Starts to sample the stack of the calling thread, once per `period` events. `with_kernel` also takes
/// samples while the thread is in the kernel.
fn open(event: Software, period: u64, with_kernel: bool) -> io::Result<perf_event::Sampler> {
    Builder::new(event)
        .sample_period(period)
        .sample(SampleFlag::TIME | SampleFlag::CALLCHAIN)
        .sample_max_stack(FRAMES_MAX)
        .sample_id_all(true)
        .context_switch(event == Software::CONTEXT_SWITCHES)
        .clockid(perf_event::Clock::BOOTTIME)
        .exclude_kernel(!with_kernel)
        .exclude_callchain_kernel(true)
        .enabled(true)
        .build()?
        .sampled(RING_BYTES)
}

/// The time of a sample in microseconds since the start of the machine, and its addresses.
fn parse(record: &perf_event::Record<'_>) -> Option<(u64, Box<[u64]>)> {
    let Ok(Record::Sample(sample)) = record.parse_record() else { return None };
    Some((
        sample.time()? / 1000,
        sample.callchain()?.iter().copied().filter(|address| *address < CONTEXT_MIN).collect(),
    ))
}

impl Sampler {
    /// Creates a sampler for the thread that calls [`Sampler::end_turn`].
    #[must_use]
    pub fn new(profile: Arc<Profile>, clock: Clock) -> Self {
        Self {
            profile,
            clock,
            plan: SamplingPlan::default(),
            exchange_at: Time::default(),
            on_cpu: None,
            off_cpu: None,
            turns: Default::default(),
            pending: Default::default(),
        }
    }

    /// Records the turn that began at `began`, with its samples. At intervals it passes them to the profile,
    /// and follows changes of `settings`. Without settings, nothing is sampled.
    pub fn end_turn(&mut self, began: Time, settings: Option<&CurrentReader>) {
        let now = self.clock.now();
        let began_us = self.clock.boot_us(began);
        let turn_us = now.0.saturating_sub(began.0);
        self.turns.record(turn_us);
        while let Some(record) = self.on_cpu.as_mut().and_then(perf_event::Sampler::next_record) {
            let Some((at_us, addresses)) = parse(&record) else { continue };
            let place = if record.misc() & MODE_MASK == MODE_KERNEL { Place::Kernel } else { Place::User };
            let weight_us = self.plan.interval.unwrap_or_default().as_micros() as u64;
            let turn_us = if at_us >= began_us { turn_us } else { 0 };
            self.pending.push(Sample { stack: Stack { addresses, place }, weight_us, turn_us });
        }
        // A sample marks where the thread left the processor, and the next switch record tells when it was
        // back.
        let mut left = None;
        while let Some(record) = self.off_cpu.as_mut().and_then(perf_event::Sampler::next_record) {
            if record.ty() != RECORD_SWITCH {
                // Before the turn, the thread has waited for work.
                left = parse(&record).filter(|(at_us, _)| *at_us >= began_us);
            } else if let Some((at_us, addresses)) = left.take_if(|_| record.misc() & SWITCH_OUT == 0)
                && let Some(back_ns) = record.to_contiguous().last_chunk().copied().map(u64::from_ne_bytes)
            {
                let stack = Stack { addresses, place: Place::OffCpu };
                let weight_us = (back_ns / 1000).saturating_sub(at_us);
                self.pending.push(Sample { stack, weight_us, turn_us });
            }
        }
        self.pending.truncate(PENDING_MAX);
        if now >= self.exchange_at
            && let Some(settings) = settings.map(|reader| reader.load().config.monitor)
            && let Some(plan) = self.profile.exchange(&mut self.turns, &mut self.pending, settings, now)
        {
            self.exchange_at = now + EXCHANGE_INTERVAL;
            self.apply(plan);
        }
    }

    /// Opens or closes the perf events for the parts of the plan that have changed.
    fn apply(&mut self, plan: SamplingPlan) {
        let before = std::mem::replace(&mut self.plan, plan);
        if plan.interval != before.interval {
            let open = |period: Duration| {
                let on_cpu = |with_kernel| open(Software::CPU_CLOCK, period.as_nanos() as u64, with_kernel);
                // Samples within system calls need CAP_PERFMON, so without it only user code is sampled.
                on_cpu(true)
                    .map(|sampler| (sampler, Sampling::Complete))
                    .or_else(|_| on_cpu(false).map(|sampler| (sampler, Sampling::UserOnly)))
            };
            let (on_cpu, sampling) = match plan.interval.map(open) {
                None => (None, Sampling::Off),
                Some(Ok((sampler, sampling))) => (Some(sampler), sampling),
                Some(Err(error)) => (None, Sampling::Refused(error.to_string())),
            };
            self.on_cpu = on_cpu;
            self.profile.set_sampling(sampling);
        }
        if plan.samples_waits != before.samples_waits {
            // Every context switch is sampled. If the system refuses that, waits are left out.
            self.off_cpu =
                plan.samples_waits.then(|| open(Software::CONTEXT_SWITCHES, 1, true).ok()).flatten();
        }
    }
}
