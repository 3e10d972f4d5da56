//! Snapshot cell: a value that one thread replaces and all others read without a lock.
//!
//! For state that is read often and rarely replaced: metadata, a placement, a set of keys. A value is never
//! changed in place. One [`Publisher`] replaces it, and each thread reads the current one through its own
//! [`Reader`], without writing to a cache line that other threads write.
//!
//! ```text
//!  Publisher ──swap──► │ version │ pointer ──┼──► value 7 ◄── load ── Reader, pinned while it reads
//!      └─ replaced: value 6 ──► waits until every reader that may have seen it has unpinned ──► dropped
//! ```
//!
//! As usual in epoch-based reclamation (`crossbeam-epoch`), a replaced value is retired, and dropped two
//! epochs later. An epoch ends when all readers have released what they loaded in it or before, so one reader
//! that holds a value keeps everything retired since then alive. That is bounded: while [`RETIRED_MAX`]
//! values are retired, publishing fails. Values are dropped by the thread that ends an epoch: mostly the
//! publisher, otherwise a reader, in one of 128 loads. Dropping the last handle of the cell drops all values.
#![allow(
    unsafe_code,
    reason = "dereferences and frees what an epoch protects; each access says why it is safe"
)]

use std::fmt;
use std::marker::PhantomData;
use std::mem::replace;
use std::ops::Deref;
use std::ptr::NonNull;

use crossbeam_epoch::{Atomic, Collector, Guard, LocalHandle, Owned};

use crate::sync::{Arc, AtomicU64, Ordering, UnsafeCell, defer, ord, panicking};

/// Limit for retired values that are not dropped yet. Two are usual. Sixteen mean that a reader has held a
/// value during that many publications; a larger limit lets such a reader keep more memory.
pub const RETIRED_MAX: u64 = 16;

/// Attempts of the publisher to end an epoch. Two drop the value retired last. The others are for epochs that
/// a reader delays, and for a backlog, of which each attempt drops eight values.
const ROUNDS_MAX: usize = 5;
const _: () = assert!(RETIRED_MAX <= 8 * (ROUNDS_MAX as u64 - 2));

/// Creates a cell. The first value has version 0.
#[must_use]
pub fn cell<T: Send + Sync + 'static>(value: T) -> (Publisher<T>, Readers<T>) {
    let shared = Arc::new(Shared {
        value: Atomic::new(Versioned { version: UnsafeCell::new(0), value }),
        version: AtomicU64::new(0),
        dropped: Arc::new(AtomicU64::new(0)),
        collector: Collector::new(),
    });
    let participant = shared.collector.register();
    (Publisher { shared: Arc::clone(&shared), participant, version: 0 }, Readers { shared })
}

/// The only writer of a cell. It cannot be moved to another thread.
///
/// When it is dropped, readers keep the last value.
#[derive(Debug)]
pub struct Publisher<T> {
    shared: Arc<Shared<T>>,
    participant: LocalHandle,
    version: u64,
}

impl<T: Send + Sync + 'static> Publisher<T> {
    /// Replaces the value, and drops retired values that no reader can see any more.
    ///
    /// # Errors
    /// Returns the value and changes nothing if [`RETIRED_MAX`] values are retired. A later attempt succeeds
    /// once the reader that delays them has released its value.
    pub fn publish(&mut self, value: T) -> Result<(), T> {
        if self.retired() >= RETIRED_MAX {
            self.reclaim();
            if self.retired() >= RETIRED_MAX {
                return Err(value);
            }
        }
        let guard = self.participant.pin();
        self.version += 1;
        let next = Owned::new(Versioned { version: UnsafeCell::new(self.version), value });
        // Partner: the load in `Reader::load`.
        let old = self.shared.value.swap(next, ord("snapshot.value.swap", Ordering::Release), &guard);
        // Partner: the load in `Reader::version`. A reader that sees the version sees the pointer too.
        self.shared.version.store(self.version, ord("snapshot.version.store", Ordering::Release));
        let dropped = Arc::clone(&self.shared.dropped);
        let drop_old = move || {
            // SAFETY: it was allocated by an `Owned`, the swap removed it from the cell, and there is only
            // one publisher, so it is freed once. Every reader that loaded it was pinned then, and has
            // unpinned since: `defer` waited for that.
            drop(unsafe { old.into_owned() });
            dropped.fetch_add(1, Ordering::Relaxed); // Relaxed: orders nothing else.
        };
        // SAFETY: `T: Send`, so another thread may drop it. The closure borrows only from the cell's
        // allocations, and runs at the latest when the last handle drops the collector.
        unsafe { defer("snapshot.defer", &guard, drop_old) };
        drop(guard);
        self.reclaim();
        debug_assert!(self.retired() <= RETIRED_MAX);
        Ok(())
    }

    /// Publishes the result of `next`, which gets the current value.
    ///
    /// # Errors
    /// As [`publish`](Self::publish).
    pub fn update(&mut self, next: impl FnOnce(&T) -> T) -> Result<(), T> {
        let value = next(self.current());
        self.publish(value)
    }

    /// The value that was published last.
    #[must_use]
    pub fn current(&self) -> &T {
        // SAFETY: only `publish` retires the current value, and it cannot run during this borrow, so pinning
        // is not needed.
        let guard = unsafe { crossbeam_epoch::unprotected() };
        // Relaxed: this thread wrote it.
        let node = self.shared.value.load(Ordering::Relaxed, guard);
        // SAFETY: the cell is never null; see above.
        unsafe { &node.deref().value }
    }

    /// Number of values that were replaced and are not dropped yet.
    #[must_use]
    pub fn retired(&self) -> u64 {
        // Relaxed: orders nothing else. An old `dropped` makes the result too large for a moment.
        self.version - self.shared.dropped.load(Ordering::Relaxed)
    }

    /// Drops retired values that no reader can see any more. Each publication does this too; call it now and
    /// then while values are [retired](Self::retired), since the next publication may be far away.
    pub fn reclaim(&mut self) {
        let mut guard = self.participant.pin();
        for _ in 0..ROUNDS_MAX {
            if self.retired() == 0 {
                break;
            }
            // Submits this thread's deferred drops, tries to end an epoch, and runs the drops that are due.
            guard.flush();
            // An epoch can end only after this thread has entered it.
            guard.repin();
        }
    }
}

/// Creates readers. It may be cloned and sent to other threads.
#[derive(Debug)]
pub struct Readers<T> {
    shared: Arc<Shared<T>>,
}

impl<T: Send + Sync + 'static> Readers<T> {
    /// Creates a reader for this thread. It cannot be moved to another one.
    #[must_use]
    pub fn register(&self) -> Reader<T> {
        Reader { shared: Arc::clone(&self.shared), participant: self.shared.collector.register() }
    }
}

impl<T> Clone for Readers<T> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared) }
    }
}

/// One thread's access to a cell.
#[derive(Debug)]
pub struct Reader<T> {
    shared: Arc<Shared<T>>,
    participant: LocalHandle,
}

impl<T: Send + Sync + 'static> Reader<T> {
    /// The current value, never older than one that this reader loaded before. Hold it only briefly: values
    /// retired meanwhile stay in memory. Nested loads are allowed; an inner one may return a newer value.
    #[inline]
    pub fn load(&self) -> Guarded<'_, T> {
        let guard = self.participant.pin();
        // Partner: the swap in `Publisher::publish`. The value is written before the pointer is followed.
        let node = self.shared.value.load(ord("snapshot.value.load", Ordering::Acquire), &guard);
        debug_assert!(!node.is_null());
        // SAFETY: the cell is never null.
        let node = unsafe { NonNull::new_unchecked(node.as_raw().cast_mut()) };
        Guarded { node, _guard: guard, _reader: PhantomData }
    }

    /// The version of the current value, without loading it. Later [loads](Self::load) return at least this
    /// version. It may lag behind a loaded value; so there is a new value if this is greater than the
    /// [`Guarded::version`] of the last load.
    #[must_use]
    #[inline]
    pub fn version(&self) -> u64 {
        // Partner: the store in `Publisher::publish`.
        self.shared.version.load(ord("snapshot.version.load", Ordering::Acquire))
    }
}

/// A loaded value. It is not dropped while this exists.
pub struct Guarded<'r, T> {
    node: NonNull<Versioned<T>>,
    _guard: Guard,
    /// The reader must outlive this.
    _reader: PhantomData<&'r Reader<T>>,
}

impl<T> Guarded<'_, T> {
    /// Number of values that were published before this one.
    #[must_use]
    #[inline]
    pub fn version(&self) -> u64 {
        self.node().version.with(|version| {
            // SAFETY: the version is not written after the node was created.
            unsafe { *version }
        })
    }

    #[inline]
    fn node(&self) -> &Versioned<T> {
        // SAFETY: the guard was pinned before the pointer was loaded, so the node lives as long as the guard,
        // and it is never written to.
        unsafe { self.node.as_ref() }
    }
}

impl<T> Deref for Guarded<'_, T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        &self.node().value
    }
}

impl<T: fmt::Debug> fmt::Debug for Guarded<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Guarded").field("version", &self.version()).field("value", &**self).finish()
    }
}

/// Shared by all handles. Publishing is rare, so the fields may share cache lines.
#[derive(Debug)]
struct Shared<T> {
    /// Never null.
    value: Atomic<Versioned<T>>,
    /// Version of the value that is in the cell, or of one shortly before.
    version: AtomicU64,
    /// Number of retired values that were dropped. Deferred drops share it, since they may outlive the
    /// handles.
    dropped: Arc<AtomicU64>,
    collector: Collector,
}

impl<T> Drop for Shared<T> {
    fn drop(&mut self) {
        if panicking() {
            return;
        }
        // SAFETY: no other reference is left, and the current value is not retired.
        drop(unsafe { replace(&mut self.value, Atomic::null()).into_owned() });
    }
}

#[derive(Debug)]
struct Versioned<T> {
    /// Never written again; the cell lets the model checker detect reads before publication.
    version: UnsafeCell<u64>,
    value: T,
}

// SAFETY: the version is only read after the node was created.
unsafe impl<T: Sync> Sync for Versioned<T> {}
