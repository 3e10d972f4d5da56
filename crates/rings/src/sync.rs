//! All atomics, fences and shared cells of this crate come from here; this version uses `std`.
//!
//! The model checker includes the same sources with its own `sync` module. Every ordering stronger than
//! `Relaxed` goes through [`ord`] or [`fence`] with the name of its site, and every swap through [`swap`].
//! Here they cost nothing; under the model checker, one site at a time is weakened to prove that a model
//! fails.

pub(crate) use std::sync::Arc;
pub(crate) use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

/// Imported here so that a benchmark can include the sources without padding.
pub(crate) use crossbeam_utils::CachePadded;

/// Returns `ordering`. The model checker may weaken it.
#[inline(always)]
pub(crate) const fn ord(_site: &'static str, ordering: Ordering) -> Ordering {
    ordering
}

/// Atomic swap; relaxed, since a fence next to each call orders it. The model checker may split it into a
/// load and a store.
#[inline(always)]
pub(crate) fn swap(_site: &'static str, flag: &AtomicBool, value: bool) -> bool {
    flag.swap(value, Ordering::Relaxed)
}

/// Memory fence. The model checker may remove it.
#[inline(always)]
pub(crate) fn fence(_site: &'static str, ordering: Ordering) {
    std::sync::atomic::fence(ordering);
}

/// Runs `then` once all participants that are pinned now have unpinned.
///
/// # Safety
/// As for `Guard::defer_unchecked`: any thread may run `then`.
#[inline(always)]
#[allow(unsafe_code, reason = "forwards its caller's guarantee")]
pub(crate) unsafe fn defer(_site: &'static str, guard: &crossbeam_epoch::Guard, then: impl FnOnce()) {
    // SAFETY: guaranteed by the caller.
    unsafe { guard.defer_unchecked(then) };
}

/// Whether a `Drop` must not access shared state. True only under a model checker, which aborts the process
/// if its atomics are used during unwinding.
#[inline(always)]
pub(crate) const fn panicking() -> bool {
    false
}

/// A shared cell whose accesses the model checker can track.
#[derive(Debug)]
#[repr(transparent)]
pub(crate) struct UnsafeCell<T> {
    cell: std::cell::UnsafeCell<T>,
}

impl<T> UnsafeCell<T> {
    pub(crate) const fn new(value: T) -> Self {
        Self { cell: std::cell::UnsafeCell::new(value) }
    }

    /// Read access. The caller ensures that no other thread writes meanwhile.
    #[inline(always)]
    pub(crate) fn with<R>(&self, read: impl FnOnce(*const T) -> R) -> R {
        read(self.cell.get())
    }

    /// Write access. The caller ensures that no other thread accesses the cell meanwhile.
    #[inline(always)]
    pub(crate) fn with_mut<R>(&self, write: impl FnOnce(*mut T) -> R) -> R {
        write(self.cell.get())
    }
}
