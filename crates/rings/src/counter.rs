//! Single-writer counter for metrics; any thread may read it.
//!
//! A write is a plain load and store, not a locked instruction. Readers see a recent value, without any
//! ordering relative to other memory, so values of two counters need not be consistent. Put the counters of
//! one writer into one [`CachePadded`](crossbeam_utils::CachePadded) block, apart from those of other
//! writers.

use crate::sync::{AtomicU64, Ordering};

/// Only one thread may call [`add`](Self::add) and [`set`](Self::set); any thread may call
/// [`load`](Self::load). With a second writer counts get lost, but memory stays safe.
#[derive(Debug)]
pub struct Counter {
    value: AtomicU64,
}

impl Counter {
    #[must_use]
    pub fn new() -> Self {
        Self { value: AtomicU64::new(0) }
    }

    /// Adds `n`, wrapping at the end of `u64`. Writer only.
    #[inline]
    pub fn add(&self, n: u64) {
        // Relaxed: the value orders nothing else. Not a read-modify-write: there is only one writer.
        self.value.store(self.value.load(Ordering::Relaxed).wrapping_add(n), Ordering::Relaxed);
    }

    /// Replaces the value, for gauges. Writer only.
    #[inline]
    pub fn set(&self, n: u64) {
        self.value.store(n, Ordering::Relaxed); // Relaxed: as in `add`.
    }

    #[must_use]
    #[inline]
    pub fn load(&self) -> u64 {
        self.value.load(Ordering::Relaxed) // Relaxed: as in `add`.
    }
}

impl Default for Counter {
    fn default() -> Self {
        Self::new()
    }
}
