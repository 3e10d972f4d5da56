//! The memory and CPU time that this process uses.

use crate::linux::heap;
use rustix::time::{ClockId, clock_gettime};
use std::time::Duration;

#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    pub resident_bytes: usize,
    /// The sum over all threads since the start, including their time in the kernel.
    pub cpu_time: Duration,
}

impl Usage {
    #[must_use]
    pub fn read() -> Self {
        let cpu_time = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default();
        Self { resident_bytes: heap::resident_bytes(), cpu_time }
    }
}
