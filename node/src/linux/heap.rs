//! The heap of the process: returns free memory to the operating system, and moves a large heap to huge
//! pages.

use std::fs::read_to_string;
use std::ops::Range;
use std::thread::sleep;
use std::time::Duration;

const HUGE_PAGE_BYTES: usize = 2 << 20;

/// Below this resident size, huge pages gain about 2 %. With a million topics, a publish takes a fifth less
/// time.
const LARGE_KIB: usize = 256 << 10;

const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// A shard that touches a page while it is copied has to wait. This pause lets it catch up before the next
/// one.
const COPY_PAUSE: Duration = Duration::from_millis(5);

/// From `linux/mman.h`, since Linux 6.1. Older kernels refuse it.
const MADV_COLLAPSE: libc::c_int = 25;

/// Trims the heap (glibc only).
///
/// By itself glibc keeps about half of the memory of a past peak of connections. Trimming takes time in
/// proportion to the heap and blocks other threads that allocate, so it is done only after such a peak.
pub(crate) fn trim() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    #[allow(unsafe_code, reason = "a call without arguments that refer to anything")]
    // SAFETY: malloc_trim(3) may be called at any time and from any thread; it releases only pages without
    // allocated blocks.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Starts a thread that moves the heap to huge pages while the process is large, unless the system's setting
/// for them is `never` or `always`.
///
/// The thread collapses memory that is in use already. With `MADV_HUGEPAGE`, a shard would wait for the
/// compaction of memory in its page faults, and the kernel would fill the holes that [`trim`] has made.
pub(crate) fn use_huge_pages() {
    let setting = read_to_string("/sys/kernel/mm/transparent_hugepage/enabled").unwrap_or_default();
    if !setting.contains("[madvise]") {
        return;
    }
    let spawned = std::thread::Builder::new().name("huge-pages".to_owned()).spawn(|| {
        loop {
            sleep(CHECK_INTERVAL);
            if kib(&read_to_string("/proc/self/status").unwrap_or_default(), "RssAnon:") >= LARGE_KIB {
                let mappings = dense_mappings(&read_to_string("/proc/self/smaps").unwrap_or_default());
                mappings.into_iter().for_each(collapse);
            }
        }
    });
    if let Err(error) = spawned {
        tracing::warn!(
            %error,
            "can't start the thread that manages huge pages; the node works, but uses more CPU time under \
             heavy load"
        );
    }
}

/// The resident memory of this process, or 0 if `/proc` can't be read.
pub(crate) fn resident_bytes() -> usize {
    kib(&read_to_string("/proc/self/status").unwrap_or_default(), "VmRSS:") << 10
}

/// The value of a line such as `Size:  64 kB`, or 0.
fn kib(lines: &str, name: &str) -> usize {
    let value = lines.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next());
    value.and_then(|value| value.parse().ok()).unwrap_or(0)
}

/// The mappings that are nearly all resident anonymous memory, and of which at least two more huge pages can
/// be made.
fn dense_mappings(smaps: &str) -> Vec<Range<usize>> {
    // The flags are the last line of each mapping.
    let mappings = smaps.split("VmFlags:").filter_map(|lines| {
        let (start, end) = lines.lines().find_map(|line| line.split(' ').next()?.split_once('-'))?;
        let [size, resident, huge] = ["Size:", "Anonymous:", "AnonHugePages:"].map(|name| kib(lines, name));
        let addresses = usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?;
        (resident >= size - size / 16 && (size - huge) << 10 >= 2 * HUGE_PAGE_BYTES).then_some(addresses)
    });
    mappings.collect()
}

/// A failure means that the mapping has changed, or that the kernel has no huge page; the next check tries
/// again.
fn collapse(mapping: Range<usize>) {
    for page in mapping.start.div_ceil(HUGE_PAGE_BYTES)..mapping.end / HUGE_PAGE_BYTES {
        let address = std::ptr::without_provenance_mut(page * HUGE_PAGE_BYTES);
        #[allow(unsafe_code, reason = "the kernel checks the addresses")]
        // SAFETY: MADV_COLLAPSE changes neither the contents nor the protection of memory, and fails for
        // addresses that are not mapped.
        if unsafe { libc::madvise(address, HUGE_PAGE_BYTES, MADV_COLLAPSE) } != 0 {
            return;
        }
        sleep(COPY_PAUSE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_memory_that_is_in_use_and_in_small_pages_is_collapsed() {
        let mapping = |(start, resident, huge): (usize, usize, usize)| {
            format!(
                "{start:x}-{:x} rw-p 00000000 00:00 0\nSize: 65536 kB\nKernelPageSize: 4 kB\nAnonymous: \
                 {resident} kB\nAnonHugePages: {huge} kB\nVmFlags: rd wr mr mw me ac\n",
                start + (64 << 20)
            )
        };
        let smaps =
            [(1 << 30, 65_536, 63_488), (2 << 30, 64_000, 0), (3 << 30, 32_000, 0)].map(mapping).concat();
        let starts: Vec<usize> = dense_mappings(&smaps).iter().map(|mapping| mapping.start).collect();
        assert_eq!(starts, [2 << 30]);
    }
}
