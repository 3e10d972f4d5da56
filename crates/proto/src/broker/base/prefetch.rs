//! Prefetch: asks the processor to load memory that is needed soon.
//!
//! The system calls of a turn displace a shard's data from the caches. So the shard loads what the next
//! messages need ahead of time. That has no effect besides the time it saves.

/// Size of a cache line.
pub const CACHE_LINE_BYTES: usize = 64;

/// Longer bodies are copied fast enough by the processor's own prefetching.
const BYTES_MAX: usize = 256;

#[inline]
pub(crate) fn prefetch<T>(value: &T) {
    prefetch_bytes(value, size_of::<T>());
}

/// Loads a range of memory, which does not have to be initialised.
#[inline]
pub(crate) fn prefetch_bytes<T>(start: *const T, bytes: usize) {
    let origin: &[u8] = &[];
    let first = start.addr().wrapping_sub(origin.as_ptr().addr());
    // The index may be outside of the slice.
    let load = |offset: usize| prefetch_index::prefetch_index(origin, first.wrapping_add(offset));
    // Independent of the address, so that the loop is unrolled for a constant length.
    let Some(last) = bytes.min(BYTES_MAX).checked_sub(1) else { return };
    (0..last.div_ceil(CACHE_LINE_BYTES)).for_each(|line| load(line * CACHE_LINE_BYTES));
    load(last);
}
