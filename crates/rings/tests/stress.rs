//! Stress test of all structures of this crate, for the thread sanitizer (`just tsan`) and, shortened, for
//! normal test runs. The argument multiplies the duration.
//!
//! The standard library is not instrumented, and the sanitizer does not understand fences. Therefore this
//! does not use libtest, whose channel would be reported, nor a `Mutex`. Shared values are dropped by `main`
//! after it has joined the threads, because the last drop of an `Arc` uses a fence.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use multibeam_rings::mpsc::{self, Lane, Quota};
use multibeam_rings::{CachePadded, Counter, Endpoint, Wake, mesh, snapshot};

/// Runs for a multiple of the shortest duration, and returns the number of items checked.
type Part = fn(u64) -> u64;

fn main() {
    let times = std::env::args().nth(1).and_then(|times| times.parse().ok()).unwrap_or(1);
    let parts: [(&str, Part); 4] =
        [("mpsc", of_mpsc), ("mailbox", of_mailbox), ("counter", of_counter), ("snapshot", of_snapshot)];
    for (name, part) in parts {
        println!("{name}: {} items", part(times));
    }
}

/// A payload on the heap, written by one thread and read by another without atomics.
fn item(producer: u16, number: u64) -> Box<(u16, u64)> {
    Box::new((producer, number))
}

/// Checks the order of each producer's items.
struct Arrivals(Vec<u64>);

impl Arrivals {
    fn of(producers: u16) -> Self {
        Self(vec![0; usize::from(producers)])
    }

    fn take(&mut self, (producer, number): (u16, u64)) {
        let next = &mut self.0[usize::from(producer)];
        assert_eq!(number, *next, "from {producer}");
        *next += 1;
    }

    fn count(&self) -> u64 {
        self.0.iter().sum()
    }
}

fn of_mpsc(times: u64) -> u64 {
    const PRODUCERS: u16 = 3;
    let items = 50_000 * times;
    let quota = Quota { commands: 5, replies: 0 };
    let (producers, mut consumer) = mpsc::ring(&[quota; PRODUCERS as usize]);
    let push = move |(index, mut producer): (u16, mpsc::Producer<Box<(u16, u64)>>)| {
        let (mut number, mut batch) = (0, Vec::new());
        while number < items {
            let free = producer.free_capacity() as u64;
            let size = (1 + number % 4).min(free).min(items - number);
            batch.extend((number..number + size).map(|number| (Lane::Command, item(index, number))));
            producer.push_batch(&mut batch);
            number += size;
            if size == 0 {
                thread::yield_now();
            }
        }
        producer
    };
    let pushing: Vec<_> =
        (0..).zip(producers).map(|producer| thread::spawn(move || push(producer))).collect();
    let mut arrivals = Arrivals::of(PRODUCERS);
    while arrivals.count() < u64::from(PRODUCERS) * items {
        match consumer.pop() {
            Some((from, item)) => {
                assert_eq!(from, item.0);
                arrivals.take(*item);
            }
            None => thread::yield_now(),
        }
        if arrivals.count().is_multiple_of(3) {
            consumer.release(|_| unreachable!("no producer waits for capacity"));
        }
    }
    let _producers: Vec<_> = pushing.into_iter().map(|pushing| pushing.join().expect("a producer")).collect();
    arrivals.count()
}

/// Stores one wake-up, like an eventfd.
#[derive(Debug, Default)]
struct Notifier(AtomicBool);

impl Notifier {
    fn wait(&self) {
        for tries in 0..60_000 {
            if self.0.swap(false, Ordering::Acquire) {
                return;
            }
            if tries < 100 {
                thread::yield_now();
            } else {
                thread::sleep(Duration::from_millis(1));
            }
        }
        panic!("a wake-up was lost");
    }
}

impl Wake for Notifier {
    fn wake(&self) {
        self.0.store(true, Ordering::Release);
    }
}

type Mailbox = Endpoint<Box<(u16, u64)>, Arc<Notifier>>;

/// Each participant sends to all with a small quota, and sleeps when it is idle.
fn of_mailbox(times: u64) -> u64 {
    const PARTICIPANTS: u16 = 3;
    let items = 10_000 * times;
    let quota = |_, _| Quota { commands: 3, replies: 1 };
    let ends: Vec<Mailbox> = mesh(quota, (0..PARTICIPANTS).map(|_| Arc::default()).collect());
    let threads: Vec<_> =
        ends.into_iter().map(|end| thread::spawn(move || exchange_items(end, items))).collect();
    let ends: Vec<_> = threads.into_iter().map(|thread| thread.join().expect("a participant")).collect();
    ends.iter().map(|(_, count)| count).sum()
}

/// Exchanges `items` items with each participant. Returns how many arrived.
fn exchange_items(mut end: Mailbox, items: u64) -> (Mailbox, u64) {
    let participants = end.participants();
    let mut arrivals = Arrivals::of(participants);
    let mut sent = vec![0; usize::from(participants)];
    let expected = u64::from(participants) * items;
    while arrivals.count() < expected || sent.iter().any(|sent| *sent < items) {
        let mut is_idle = true;
        while let Some((from, item)) = end.pop() {
            assert_eq!(from, item.0);
            arrivals.take(*item);
            is_idle = false;
        }
        while end.granted().is_some() {}
        for to in 0..participants {
            let sent = &mut sent[usize::from(to)];
            while *sent < items && end.free_capacity(to) > 0 {
                end.push(to, Lane::Command, item(end.index(), *sent));
                *sent += 1;
                is_idle = false;
            }
            if *sent < items && end.free_capacity(to) == 0 && end.want_capacity(to) {
                is_idle = false;
            }
        }
        end.flush();
        if is_idle {
            end.arm();
            if end.is_empty() {
                end.wake().wait();
            }
            end.disarm();
        }
    }
    end.flush();
    (end, arrivals.count())
}

fn of_counter(times: u64) -> u64 {
    let counts = 500_000 * times;
    let counters = Arc::new(CachePadded::new([Counter::new(), Counter::new()]));
    let (adding, setting) = (Arc::clone(&counters), Arc::clone(&counters));
    let adding = thread::spawn(move || (0..counts).for_each(|_| adding[0].add(1)));
    let setting = thread::spawn(move || (0..counts).for_each(|count| setting[1].set(count + 1)));
    let mut seen = [0; 2];
    while seen != [counts; 2] {
        let now = [counters[0].load(), counters[1].load()];
        assert!(seen[0] <= now[0], "{now:?} after {seen:?}");
        assert!(seen[1] <= now[1], "{now:?} after {seen:?}");
        seen = now;
        thread::yield_now();
    }
    adding.join().expect("adding thread");
    setting.join().expect("setting thread");
    counters[0].load() + counters[1].load()
}

/// A value on the heap, read without atomics and freed by any thread.
struct Value(Box<[u64; 4]>);

impl Value {
    fn new(number: u64) -> Self {
        Self(Box::new([number; 4]))
    }

    fn number(&self) -> u64 {
        assert!(self.0.iter().all(|number| *number == self.0[0]), "a torn value");
        self.0[0]
    }
}

fn of_snapshot(times: u64) -> u64 {
    const READERS: usize = 2;
    let values = 5_000 * times;
    let (mut publisher, readers) = snapshot::cell(Value::new(0));
    let over = Arc::new(AtomicBool::new(false));
    let read = {
        let over = Arc::clone(&over);
        move |readers: snapshot::Readers<Value>| {
            let (reader, mut seen) = (readers.register(), 0);
            while !over.load(Ordering::Relaxed) {
                let version = reader.version();
                let value = reader.load();
                assert_eq!(value.number(), value.version());
                assert!(value.version() >= version.max(seen));
                seen = value.version();
            }
        }
    };
    let reading: Vec<_> = (0..READERS)
        .map(|_| {
            let (read, readers) = (read.clone(), readers.clone());
            thread::spawn(move || read(readers))
        })
        .collect();
    for number in 1..=values {
        let mut value = Value::new(number);
        while let Err(refused) = publisher.publish(value) {
            thread::yield_now();
            value = refused;
        }
        if number % 16 == 0 {
            // Readers may register and leave at any time.
            drop(readers.register());
        }
    }
    over.store(true, Ordering::Relaxed);
    reading.into_iter().for_each(|reading| reading.join().expect("a reader"));
    publisher.reclaim();
    assert_eq!((publisher.retired(), publisher.current().number()), (0, values));
    values
}
