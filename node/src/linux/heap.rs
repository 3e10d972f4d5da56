//! Returns free heap memory to the operating system.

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
