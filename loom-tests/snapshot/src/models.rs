//! Models of the snapshot cell.
//!
//! Each has one reader and one or two publications. A second reader would only exercise `crossbeam-epoch`,
//! and is more than loom can explore. A value is dropped two epochs after it was replaced, so the models must
//! force epochs to end.

use std::sync::atomic::{AtomicUsize, Ordering};

use loom::cell::UnsafeCell;
use loom::sync::Arc;
use loom::thread;

use crate::model::Model;
use crate::snapshot::{Reader, cell};

pub const MODELS: &[Model] = &[
    Model { name: "freed", preemptions_max: Some(2), body: freed_in_time },
    Model { name: "two", preemptions_max: Some(2), body: two_publications },
    Model { name: "version", preemptions_max: Some(2), body: version_first },
    Model { name: "end", preemptions_max: Some(2), body: dropped_once },
];

/// Executions of the model `freed` in which the old value was dropped before the reader was joined. The model
/// proves something only if this happens in some executions, but not in all.
pub static FREED_IN_TIME: AtomicUsize = AtomicUsize::new(0);

/// A value for which loom detects reads during or after its drop.
#[derive(Debug)]
struct Watched {
    number: UnsafeCell<u64>,
    /// Loom reports an `Arc` that is never dropped.
    _alive: Arc<()>,
}

impl Watched {
    fn new(number: u64, alive: &Arc<()>) -> Self {
        Self { number: UnsafeCell::new(number), _alive: Arc::clone(alive) }
    }

    #[allow(unsafe_code, reason = "loom checks accesses to the cell")]
    fn number(&self) -> u64 {
        self.number.with(|number| {
            // SAFETY: loom fails the execution if a thread writes meanwhile.
            unsafe { *number }
        })
    }
}

impl Drop for Watched {
    #[allow(unsafe_code, reason = "loom checks accesses to the cell")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            return;
        }
        self.number.with_mut(|number| {
            // SAFETY: loom fails the execution if a thread reads meanwhile.
            unsafe { *number = u64::MAX };
        });
    }
}

// SAFETY: shared only between the threads of a model, whose accesses loom checks.
#[allow(unsafe_code, reason = "loom checks accesses to the cell")]
unsafe impl Sync for Watched {}

/// Loads the current value, checks that it belongs to its version, and returns the version.
fn load_version(reader: &Reader<Watched>) -> u64 {
    let value = reader.load();
    assert_eq!(value.number(), value.version());
    value.version()
}

/// A reader loads while the value is replaced and the old one dropped.
fn freed_in_time() {
    let alive = Arc::new(());
    let (mut publisher, readers) = cell(Watched::new(0, &alive));
    let reading = thread::spawn(move || assert!(load_version(&readers.register()) <= 1));
    publisher.publish(Watched::new(1, &alive)).expect("none retired");
    FREED_IN_TIME.fetch_add(usize::from(publisher.retired() == 0), Ordering::Relaxed);
    reading.join().expect("reader");
    publisher.reclaim();
    assert_eq!((publisher.retired(), publisher.current().number()), (0, 1));
}

/// A second load never returns an older value than the first.
fn two_publications() {
    let alive = Arc::new(());
    let (mut publisher, readers) = cell(Watched::new(0, &alive));
    let reading = thread::spawn(move || {
        let reader = readers.register();
        let first = load_version(&reader);
        let second = load_version(&reader);
        assert!(first <= second, "{first}, then {second}");
        assert!(second <= 2, "{first}, then {second}");
    });
    publisher.publish(Watched::new(1, &alive)).expect("none retired");
    publisher.publish(Watched::new(2, &alive)).expect("one retired");
    reading.join().expect("reader");
}

/// A load returns at least the version that the reader saw before, even if the reader is pinned already, so
/// that the fence of pinning has no effect.
fn version_first() {
    let (mut publisher, readers) = cell(0);
    let reading = thread::spawn(move || {
        let reader = readers.register();
        let held = reader.load();
        let version = reader.version();
        let next = reader.load();
        assert!(held.version() <= next.version());
        assert!(version <= next.version());
        assert_eq!((*held, *next), (held.version(), next.version()));
    });
    publisher.publish(1).expect("none retired");
    reading.join().expect("reader");
}

/// Publisher and reader are dropped in any order: each value is dropped once.
fn dropped_once() {
    let alive = Arc::new(());
    let (mut publisher, readers) = cell(Watched::new(0, &alive));
    let reading = thread::spawn(move || {
        let reader = readers.register();
        drop(readers);
        load_version(&reader)
    });
    publisher.publish(Watched::new(1, &alive)).expect("none retired");
    drop(publisher);
    assert!(reading.join().expect("reader") <= 1);
    assert_eq!(Arc::strong_count(&alive), 1);
}
