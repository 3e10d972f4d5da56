//! Benchmarks of the MPSC ring beside the queues of two other crates. Run them with `just bench-rings`.
//!
//! Each producer has a thread of its own, and the benchmark's thread is the consumer. All of them spin while
//! they wait, so the figures are only meaningful if each thread has an idle processor.

use crossbeam_queue::ArrayQueue;
use disruptor::{BusySpin, Producer as _};
use divan::Bencher;
use divan::counter::ItemsCount;
use multibeam_rings::mpsc::{self, Lane, Quota};
use std::hint::{black_box, spin_loop};
use std::ops::Range;
use std::thread;

/// Slots of each queue.
const CAPACITY: usize = 1024;

/// Messages that the consumer takes before it releases their slots.
const DRAIN_MAX: usize = 256;

/// Messages of one sample. They are so many that starting the threads hardly counts.
const MESSAGES: u64 = 1 << 18;

#[derive(Clone, Copy, Debug)]
struct Load {
    producers: usize,
    /// Messages that a producer sends at once.
    batch: u64,
}

const LOADS: [Load; 4] = [
    Load { producers: 1, batch: 1 },
    Load { producers: 1, batch: 16 },
    Load { producers: 2, batch: 1 },
    Load { producers: 2, batch: 16 },
];

fn main() {
    divan::main();
}

#[divan::bench(args = LOADS, max_time = 5)]
fn multibeam_ring(bencher: Bencher<'_, '_>, load: Load) {
    let quota = Quota { commands: CAPACITY / load.producers, replies: 0 };
    let (producers, mut consumer) = mpsc::ring::<u64>(&vec![quota; load.producers]);
    let sender = |mut producer: mpsc::Producer<u64>| {
        let mut batch = Vec::new();
        move |messages: Range<u64>| {
            while !producer.has_capacity(load.batch as usize) {
                spin_loop();
            }
            if load.batch == 1 {
                producer.push(Lane::Command, messages.start);
            } else {
                batch.extend(messages);
                producer.push_all(Lane::Command, &mut batch);
            }
        }
    };
    let drain = || {
        let count = std::iter::from_fn(|| consumer.pop()).take(DRAIN_MAX).map(black_box).count();
        consumer.release(|_| {});
        count
    };
    measure(bencher, load, producers.into_iter().map(sender).collect(), drain);
}

#[divan::bench(args = LOADS, max_time = 5)]
fn disruptor_ring(bencher: Bencher<'_, '_>, load: Load) {
    let (mut poller, builder) =
        disruptor::build_multi_producer(CAPACITY, || 0_u64, BusySpin).new_event_poller();
    let producer = builder.build();
    let sender = |_| {
        let mut producer = producer.clone();
        move |messages: Range<u64>| {
            if load.batch == 1 {
                producer.publish(|event| *event = messages.start);
            } else {
                producer.batch_publish(load.batch as usize, |events| {
                    for (event, message) in events.zip(messages) {
                        *event = message;
                    }
                });
            }
        }
    };
    let drain = || {
        let Ok(mut events) = poller.take(DRAIN_MAX as u64) else { return 0 };
        let mut count = 0;
        for event in &mut events {
            black_box(*event);
            count += 1;
        }
        count
    };
    measure(bencher, load, (0..load.producers).map(sender).collect(), drain);
}

/// This queue has no batches, so its producers send each message by itself.
#[divan::bench(args = LOADS, max_time = 5)]
fn array_queue(bencher: Bencher<'_, '_>, load: Load) {
    let queue = ArrayQueue::new(CAPACITY);
    let send = |messages: Range<u64>| {
        for message in messages {
            while queue.push(message).is_err() {
                spin_loop();
            }
        }
    };
    let drain = || std::iter::from_fn(|| queue.pop()).take(DRAIN_MAX).map(black_box).count();
    measure(bencher, load, vec![send; load.producers], drain);
}

/// Measures the time until [`MESSAGES`] messages have arrived. Each sender sends one batch per call, and
/// `drain` returns the number of messages that it has taken.
fn measure(
    bencher: Bencher<'_, '_>,
    load: Load,
    mut senders: Vec<impl FnMut(Range<u64>) + Send>,
    mut drain: impl FnMut() -> usize,
) {
    let messages_per_sender = MESSAGES / load.producers as u64;
    bencher.counter(ItemsCount::new(MESSAGES)).bench_local(|| {
        thread::scope(|scope| {
            for send in &mut senders {
                scope.spawn(move || {
                    for first in (0..messages_per_sender).step_by(load.batch as usize) {
                        send(first..first + load.batch);
                    }
                });
            }
            let mut arrived = 0;
            while arrived < MESSAGES {
                match drain() {
                    0 => spin_loop(),
                    count => arrived += count as u64,
                }
            }
        });
    });
}
