//! [`BusyThreads`]: finds the threads that limit a node, which may happen while most of its cores are idle.

use multibeam_model::Time;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use std::collections::VecDeque;
use std::time::Duration;

/// For the alert, the load is averaged over this time, so that a short pause does not end it.
const SPAN: Duration = Duration::from_secs(60);

/// A thread is saturated if it uses more than this part of a core.
const SATURATED_PERCENT: u8 = 80;

/// The CPU time that a thread has used since it started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ThreadTime {
    pub name: SmolStr,
    pub cpu_time: Duration,
}

/// How much of one core a thread has used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ThreadLoad {
    pub name: SmolStr,
    pub percent: u8,
}

type Reading = (Time, Vec<ThreadTime>);

#[derive(Debug, Default)]
pub(super) struct BusyThreads {
    /// The readings of the last [`SPAN`], oldest first.
    readings: VecDeque<Reading>,
}

impl BusyThreads {
    pub(super) fn push(&mut self, threads: &[ThreadTime], now: Time) {
        while self.readings.pop_front_if(|(at, _)| now.since(*at) > SPAN).is_some() {}
        self.readings.push_back((now, threads.to_vec()));
    }

    /// The thread that has used the most CPU time between the last two readings.
    pub(super) fn busiest(&self) -> Option<ThreadLoad> {
        let mut latest = self.readings.iter().rev();
        let (after, before) = latest.next().zip(latest.next())?;
        loads(before, after).max_by_key(|load| load.percent)
    }

    pub(super) fn saturated(&self) -> Vec<SmolStr> {
        let span = self.readings.front().zip(self.readings.back());
        let all = span.into_iter().flat_map(|(before, after)| loads(before, after));
        all.filter(|load| load.percent > SATURATED_PERCENT).map(|load| load.name).collect()
    }
}

/// The loads of the threads that are in both readings.
fn loads<'a>((from, before): &'a Reading, (to, after): &'a Reading) -> impl Iterator<Item = ThreadLoad> + 'a {
    let elapsed_us = to.since(*from).as_micros();
    after.iter().filter_map(move |thread| {
        let earlier = before.iter().find(|earlier| earlier.name == thread.name)?;
        let used_us = thread.cpu_time.saturating_sub(earlier.cpu_time).as_micros();
        let percent = (100 * used_us).checked_div(elapsed_us)?.min(100) as u8;
        Some(ThreadLoad { name: thread.name.clone(), percent })
    })
}
