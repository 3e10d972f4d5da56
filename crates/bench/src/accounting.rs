//! CPU time, memory and descriptors of a process, from `/proc`.

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, setpriority_process};
use std::path::PathBuf;
use std::time::Duration;

/// A process is idle if it used no CPU time for this long.
const QUIET: Duration = Duration::from_millis(2);

/// Checks for idleness, at most. No timer of a node is due this often.
const QUIET_TRIES: u32 = 100;

#[derive(Clone, Debug)]
pub(crate) struct Accounts {
    pid: u32,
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
        Self { pid, proc: PathBuf::from(format!("/proc/{pid}")) }
    }

    /// CPU time so far in nanoseconds: user and system time of all threads, also of those that have ended.
    ///
    /// # Errors
    /// The process has ended, and its parent has waited for it.
    #[allow(unsafe_code, reason = "rustix has no clocks of other processes")]
    pub(crate) fn cpu_ns(&self) -> Result<u64> {
        let (mut clock, mut time) = (0, libc::timespec::default());
        // SAFETY: each call only writes to the variable that it is given.
        let is_read = unsafe {
            libc::clock_getcpuclockid(self.pid.cast_signed(), &raw mut clock) == 0
                && libc::clock_gettime(clock, &raw mut time) == 0
        };
        ensure!(is_read, "can't read the CPU time of process {}", self.pid);
        Ok((time.tv_sec * 1_000_000_000 + time.tv_nsec).cast_unsigned())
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

    /// The bytes that the process has caused to be written to disks.
    ///
    /// # Errors
    /// The process has ended.
    pub(crate) fn written_bytes(&self) -> Result<u64> {
        let text = std::fs::read_to_string(self.proc.join("io")).context("can't read what a server wrote")?;
        Ok(number(&text, "write_bytes:"))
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

fn kibibytes(status: &str, label: &str) -> u64 {
    number(status, label) * 1024
}

fn number(text: &str, label: &str) -> u64 {
    let line = text.lines().find_map(|line| line.strip_prefix(label)).unwrap_or_default();
    line.split_whitespace().next().and_then(|number| number.parse().ok()).unwrap_or(0)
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
    }

    #[test]
    fn cpu_time_of_an_ended_thread_is_kept() {
        let accounts = Accounts::of(std::process::id());
        let own_ns = || rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime).tv_nsec;
        let before_ns = accounts.cpu_ns().unwrap();
        std::thread::spawn(move || while own_ns() < 50_000_000 {}).join().unwrap();
        assert!(accounts.cpu_ns().unwrap() >= before_ns + 50_000_000);
    }

    #[test]
    fn ended_process_is_an_error() {
        let accounts = Accounts::of(1 << 23);
        assert!(accounts.cpu_ns().is_err());
        assert!(accounts.resident_bytes().is_err());
    }
}
