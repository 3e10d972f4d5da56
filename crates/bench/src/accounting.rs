//! CPU time, memory and descriptors of a process, from `/proc`.

use anyhow::{Context as _, Result, anyhow};
use rustix::process::{Pid, setpriority_process};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Ticks per second in `/proc/PID/stat`; the same on every Linux that Rust runs on.
const NS_PER_TICK: u64 = 10_000_000;

/// A process is idle if it used no CPU time for this long.
const QUIET: Duration = Duration::from_millis(2);

/// Checks for idleness, at most. No timer of a node is due this often.
const QUIET_TRIES: u32 = 100;

#[derive(Clone, Debug)]
pub(crate) struct Accounts {
    proc: PathBuf,
}

/// CPU time so far in nanoseconds of several processes.
///
/// # Errors
/// One has ended.
pub(crate) fn cpu_ns_of(processes: &[Accounts]) -> Result<u64> {
    processes.iter().map(Accounts::cpu_ns).sum()
}

impl Accounts {
    pub(crate) fn of(pid: u32) -> Self {
        Self { proc: PathBuf::from(format!("/proc/{pid}")) }
    }

    /// CPU time so far in nanoseconds: all threads, user and system. Exact while the process sleeps; the
    /// scheduler updates a running thread at its ticks.
    ///
    /// # Errors
    /// The process has ended.
    pub(crate) fn cpu_ns(&self) -> Result<u64> {
        let gone = |error: std::io::Error| anyhow!("can't read the CPU time of the server: {error}");
        let tasks = std::fs::read_dir(self.proc.join("task")).map_err(gone)?;
        // The time of a thread that ends meanwhile is lost; no thread of a node does.
        let times = tasks.filter_map(Result::ok).map(|task| thread_ns(&task.path()));
        times.sum::<Option<u64>>().map_or_else(|| self.ticks_ns().map_err(gone), Ok)
    }

    /// [`Accounts::cpu_ns`] as soon as the process is idle.
    ///
    /// # Errors
    /// The process has ended.
    pub(crate) fn settled_cpu_ns(&self) -> Result<u64> {
        let mut last = self.cpu_ns()?;
        for _ in 0..QUIET_TRIES {
            std::thread::sleep(QUIET);
            let now = self.cpu_ns()?;
            if now == last {
                break;
            }
            last = now;
        }
        Ok(last)
    }

    /// CPU time on a kernel without scheduler statistics, in steps of 10 ms.
    fn ticks_ns(&self) -> std::io::Result<u64> {
        let text = std::fs::read_to_string(self.proc.join("stat"))?;
        // The name in parentheses may contain spaces; utime and stime are the 12th and 13th field after it.
        let fields: Vec<&str> = text.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
        let ticks = |at: usize| fields.get(at).and_then(|ticks| ticks.parse::<u64>().ok()).unwrap_or(0);
        Ok((ticks(11) + ticks(12)) * NS_PER_TICK)
    }

    /// Lowers the priority of the threads whose names are chosen.
    pub(crate) fn renice(&self, niceness: i32, is_chosen: impl Fn(&str) -> bool) {
        for task in std::fs::read_dir(self.proc.join("task")).into_iter().flatten().flatten() {
            let name = std::fs::read_to_string(task.path().join("comm")).unwrap_or_default();
            let id = task.file_name().to_str().and_then(|id| Pid::from_raw(id.parse().ok()?));
            if id.is_some() && is_chosen(name.trim_end()) {
                let _ = setpriority_process(id, niceness);
            }
        }
    }

    /// Open descriptors.
    ///
    /// # Errors
    /// The process has ended.
    pub(crate) fn descriptors(&self) -> Result<usize> {
        let entries =
            std::fs::read_dir(self.proc.join("fd")).context("can't count the descriptors of the server")?;
        Ok(entries.count())
    }

    /// Resident bytes without pages of files: RssAnon and RssShmem.
    ///
    /// # Errors
    /// The process has ended.
    pub(crate) fn resident_bytes(&self) -> Result<u64> {
        let text = std::fs::read_to_string(self.proc.join("status"))
            .context("can't read the memory of the server")?;
        Ok(kibibytes(&text, "RssAnon:") + kibibytes(&text, "RssShmem:"))
    }
}

/// Memory of the objects of the kernel, such as sockets, of the whole machine.
pub(crate) fn kernel_bytes() -> u64 {
    kibibytes(&std::fs::read_to_string("/proc/meminfo").unwrap_or_default(), "Slab:")
}

/// CPU time of a thread; `None`: the kernel has no scheduler statistics.
fn thread_ns(task: &Path) -> Option<u64> {
    let text = std::fs::read_to_string(task.join("schedstat")).ok()?;
    text.split_whitespace().next()?.parse().ok()
}

fn kibibytes(status: &str, label: &str) -> u64 {
    let line = status.lines().find_map(|line| line.strip_prefix(label)).unwrap_or_default();
    line.split_whitespace().next().and_then(|kib| kib.parse::<u64>().ok()).unwrap_or(0) * 1024
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_and_memory_of_this_process_grow() {
        let accounts = Accounts::of(std::process::id());
        let cpu_ns = accounts.cpu_ns().unwrap();
        let mut block = Vec::new();
        // Other tests of this process free memory meanwhile.
        let grows = |block: &mut Vec<u8>| {
            let bytes = accounts.resident_bytes().unwrap();
            *block = vec![1_u8; 32 << 20];
            let grown = accounts.resident_bytes().unwrap();
            grown > bytes + (16 << 20)
        };
        assert!((0..20).any(|_| {
            block = Vec::new();
            grows(&mut block)
        }));
        while accounts.cpu_ns().unwrap() < cpu_ns + 20_000_000 {
            std::hint::black_box(&block);
        }
        assert!(accounts.ticks_ns().is_ok());
    }

    #[test]
    fn ended_process_is_an_error() {
        let accounts = Accounts::of(0);
        assert!(accounts.cpu_ns().is_err());
        assert!(accounts.resident_bytes().is_err());
    }
}
