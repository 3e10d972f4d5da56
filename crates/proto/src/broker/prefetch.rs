//! Prefetch: asks the processor to load memory that is needed soon.
//!
//! The system calls of a turn displace a shard's data from the caches. A turn reads all publishes before it commits them, so
//! what a commit needs is loaded while the next publishes are decoded. That has no effect besides the time it saves.

use super::command::CACHE_LINE_BYTES;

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
    let lines = (start.addr() % CACHE_LINE_BYTES + bytes.min(BYTES_MAX)).div_ceil(CACHE_LINE_BYTES);
    for line in 0..lines {
        // The index may be outside of the slice.
        prefetch_index::prefetch_index(origin, first.wrapping_add(line * CACHE_LINE_BYTES));
    }
}
