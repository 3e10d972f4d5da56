//! Prefetch: asks the processor to load memory that is needed soon.
//!
//! The system calls in each iteration of the event loop push a shard's data out of the caches, so the shard
//! loads the data for the next messages ahead of time. Prefetching affects only speed.

/// Size of a cache line.
pub const CACHE_LINE_BYTES: usize = 64;

/// Longer bodies are copied fast enough by the processor's own prefetching.
const BYTES_MAX: usize = 256;

#[inline]
pub fn prefetch<T>(value: &T) {
    prefetch_bytes(value, size_of::<T>());
}

/// Loads a range of memory, which does not have to be initialised.
#[inline]
pub fn prefetch_bytes<T>(start: *const T, bytes: usize) {
    // This crate has no `unsafe` code, and the safe function only takes a slice and an index. So the address
    // is expressed as its distance from an empty slice.
    let origin: &[u8] = &[];
    let first = start.addr().wrapping_sub(origin.as_ptr().addr());
    // The index may be outside of the slice.
    let load = |offset: usize| prefetch_index::prefetch_index(origin, first.wrapping_add(offset));
    let Some(last) = bytes.min(BYTES_MAX).checked_sub(1) else { return };
    // The bound of the loop is constant, so that it is unrolled for any length.
    for line in 0..BYTES_MAX / CACHE_LINE_BYTES {
        if line * CACHE_LINE_BYTES < last {
            load(line * CACHE_LINE_BYTES);
        }
    }
    // A range that is not aligned may reach into one more line.
    load(last);
}
