//! The memory and CPU time that this process uses.

use crate::linux::heap;
use crate::monitoring::ThreadTime;
use rustix::time::{ClockId, clock_gettime};
use std::fs;
use std::path::Path;
use std::time::Duration;

/// The unit of the times in `/proc/PID/stat`, which is the same on every Linux that Rust runs on.
const TICK: Duration = Duration::from_millis(10);

/// How the names of the threads begin that run as long as the node.
const LASTING_THREADS: [&str; 7] = ["admin", "api-", "links", "read-", "shard-", "store", "write-"];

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

/// The CPU times of the threads that run as long as the node, ordered by name. Threads that can't be read are
/// left out.
#[must_use]
pub fn thread_times() -> Vec<ThreadTime> {
    let tasks = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let mut threads: Vec<ThreadTime> = tasks.filter_map(|task| read_thread(&task.path())).collect();
    threads.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    // A test may run several nodes in one process.
    threads.dedup_by(|a, b| a.name == b.name);
    threads
}

fn read_thread(task: &Path) -> Option<ThreadTime> {
    let stat = fs::read_to_string(task.join("stat")).ok()?;
    let (id, rest) = stat.split_once(" (")?;
    let (name, fields) = rest.rsplit_once(") ")?;
    let is_lasting = LASTING_THREADS.iter().any(|prefix| name.starts_with(prefix));
    let name = if id.parse() == Ok(std::process::id()) { "control" } else { is_lasting.then_some(name)? };
    // The times in user space and in the kernel are the 12th and the 13th field after the name.
    let ticks: Option<u64> = fields.split(' ').skip(11).take(2).map(|ticks| ticks.parse::<u64>().ok()).sum();
    Some(ThreadTime { name: name.into(), cpu_time: Duration::from_millis(ticks? * TICK.as_millis() as u64) })
}
