//! Snapshot cell: versions, the limit for retired values, and that each value is dropped once.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use multibeam_rings::snapshot::{Guarded, Publisher, RETIRED_MAX, Readers, cell};
use proptest::prelude::*;

/// Numbers of the dropped values, in order.
type DropLog = Arc<Mutex<Vec<u64>>>;

/// Number and complement match only while the value is alive.
#[derive(Debug)]
struct Value {
    number: u64,
    complement: u64,
    drops: DropLog,
}

impl Value {
    fn new(number: u64, drops: &DropLog) -> Self {
        Self { number, complement: !number, drops: Arc::clone(drops) }
    }

    /// Checks that the value is alive.
    fn number(&self) -> u64 {
        assert_eq!(self.number, !self.complement);
        self.number
    }
}

impl Drop for Value {
    fn drop(&mut self) {
        self.drops.lock().expect("not poisoned").push(self.number());
        self.complement = self.number;
    }
}

fn cell_of_zero() -> (Publisher<Value>, Readers<Value>, DropLog) {
    let drops = DropLog::default();
    let (publisher, readers) = cell(Value::new(0, &drops));
    (publisher, readers, drops)
}

fn dropped(drops: &DropLog) -> Vec<u64> {
    let mut dropped = drops.lock().expect("not poisoned").clone();
    dropped.sort_unstable();
    dropped
}

#[test]
fn version_grows_with_each_publication() {
    let (mut publisher, readers) = cell("a".to_owned());
    let reader = readers.register();
    let seen = reader.load().version();
    assert_eq!((seen, reader.version()), (0, 0));
    publisher.publish("b".to_owned()).expect("free capacity");
    assert!(reader.version() > seen);
    let now = reader.load();
    assert_eq!((now.as_str(), now.version()), ("b", 1));
    publisher.update(|value| format!("{value}c")).expect("free capacity");
    assert_eq!((publisher.current().as_str(), reader.version()), ("bc", 2));
    assert_eq!(format!("{now:?}"), "Guarded { version: 1, value: \"b\" }");
    assert_eq!((readers.clone().register().load().as_str(), now.as_str()), ("bc", "b"));
}

#[test]
fn reader_holding_a_value_delays_a_bounded_number_of_drops() {
    let (mut publisher, readers, drops) = cell_of_zero();
    let reader = readers.register();
    let held = reader.load();
    let mut number = 1;
    let refused = loop {
        match publisher.publish(Value::new(number, &drops)) {
            Ok(()) => number += 1,
            Err(refused) => break refused,
        }
        assert_eq!(held.number(), 0);
    };
    assert_eq!((number, publisher.retired()), (RETIRED_MAX + 1, RETIRED_MAX));
    assert_eq!((refused.number(), publisher.current().number()), (number, RETIRED_MAX));
    assert_eq!(dropped(&drops), []);
    drop(held);
    publisher.publish(refused).expect("the reader released its value");
    assert_eq!(publisher.retired(), 0);
    assert_eq!(dropped(&drops), (0..number).collect::<Vec<_>>());
    assert_eq!(reader.load().number(), number);
}

/// Loads values until `over`, and returns how often they changed.
fn read_until(readers: &Readers<Value>, over: &AtomicBool) -> u64 {
    let reader = readers.register();
    let (mut seen, mut changes) = (0, 0);
    while !over.load(Ordering::Acquire) {
        let version = reader.version();
        let value = reader.load();
        assert_eq!(value.number(), value.version());
        assert!(value.version() >= version.max(seen), "older than what was seen before");
        changes += u64::from(value.version() > seen);
        seen = value.version();
        assert!(reader.load().version() >= seen);
        assert_eq!(value.number(), seen);
    }
    changes
}

#[test]
fn parallel_readers_never_see_older_or_dropped_values() {
    const READERS: u64 = 3;
    const VALUES: u64 = 20_000;
    let (mut publisher, readers, drops) = cell_of_zero();
    let over = AtomicBool::new(false);
    let (changes, refusals) = (AtomicU64::new(0), AtomicU64::new(0));
    thread::scope(|scope| {
        for _ in 0..READERS {
            scope.spawn(|| changes.fetch_add(read_until(&readers, &over), Ordering::Relaxed));
        }
        for number in 1..=VALUES {
            let mut value = Value::new(number, &drops);
            while let Err(refused) = publisher.publish(value) {
                refusals.fetch_add(1, Ordering::Relaxed);
                thread::yield_now();
                value = refused;
            }
            assert!(publisher.retired() <= RETIRED_MAX);
        }
        over.store(true, Ordering::Release);
    });
    assert!(changes.into_inner() > 0, "no reader saw a change, so the test proves nothing");
    drop(readers);
    assert!(dropped(&drops).len() as u64 >= VALUES - RETIRED_MAX, "values are dropped while the cell exists");
    drop(publisher);
    assert_eq!(dropped(&drops), (0..=VALUES).collect::<Vec<_>>());
}

/// Indexes are taken modulo the number of readers or held values.
#[derive(Debug, Clone, Copy)]
enum Operation {
    Publish,
    Update,
    Reclaim,
    Register,
    Load(usize),
    Release(usize),
}

fn operations() -> impl Strategy<Value = Vec<Operation>> {
    let operation = prop_oneof![
        3 => Just(Operation::Publish),
        1 => Just(Operation::Update),
        1 => Just(Operation::Reclaim),
        1 => Just(Operation::Register),
        3 => (0..8_usize).prop_map(Operation::Load),
        3 => (0..8_usize).prop_map(Operation::Release),
    ];
    proptest::collection::vec(operation, 0..200)
}

/// Held values borrow their readers, so four readers are created in advance.
fn run(operations: &[Operation]) {
    let (mut publisher, readers, drops) = cell_of_zero();
    let mut current = 0;
    {
        let all: Vec<_> = (0..4).map(|_| readers.register()).collect();
        let mut in_use = 1;
        let mut held: Vec<(u64, Guarded<'_, Value>)> = Vec::new();
        for operation in operations {
            match operation {
                Operation::Publish | Operation::Update => {
                    let next = Value::new(current + 1, &drops);
                    let published = if matches!(operation, Operation::Publish) {
                        publisher.publish(next)
                    } else {
                        publisher.update(|value| {
                            assert_eq!(value.number(), current);
                            next
                        })
                    };
                    match published {
                        Ok(()) => current += 1,
                        // Dropped here; its number is used again.
                        Err(refused) => {
                            assert!(!held.is_empty(), "refused although no reader holds a value");
                            drop(refused);
                            assert_eq!(drops.lock().expect("one thread").pop(), Some(current + 1));
                        }
                    }
                }
                Operation::Reclaim => publisher.reclaim(),
                Operation::Register => in_use = (in_use + 1).min(all.len()),
                Operation::Load(index) => {
                    let value = all[index % in_use].load();
                    assert_eq!((value.number(), value.version()), (current, current));
                    held.push((current, value));
                }
                Operation::Release(index) if !held.is_empty() => drop(held.swap_remove(index % held.len())),
                Operation::Release(_) => {}
            }
            assert!(held.iter().all(|(number, value)| value.number() == *number));
            let dropped = drops.lock().expect("one thread").len() as u64;
            assert_eq!(publisher.retired(), current - dropped);
            assert!(publisher.retired() <= RETIRED_MAX);
            assert_eq!(all[0].version(), current);
            if held.is_empty()
                && matches!(operation, Operation::Publish | Operation::Update | Operation::Reclaim)
            {
                assert_eq!(publisher.retired(), 0);
            }
        }
    }
    drop((publisher, readers));
    assert_eq!(dropped(&drops), (0..=current).collect::<Vec<_>>());
}

proptest! {
    #[test]
    fn values_live_while_held_and_are_dropped_once(operations in operations()) {
        run(&operations);
    }
}
