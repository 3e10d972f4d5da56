//! The rings to compare: ours, padded and unpadded, and those of other crates, each with its fastest API.
//!
//! A message is a `u64` with the producer in the top byte and a count below. Publishing spins while the ring
//! is full. Draining takes available messages and releases their slots.

use std::hint::spin_loop;
use std::ops::Range;
use std::sync::Arc;

use crossbeam_queue::ArrayQueue;
use disruptor::{
    BusySpin, EventPoller, MultiProducer, MultiProducerBarrier, Producer as _, SingleConsumerBarrier,
};

/// Messages taken before their slots are released.
const DRAIN_MAX: usize = 256;

pub(crate) trait Publish: Send {
    /// Publishes the values as one batch, or a single value as a single message.
    fn publish(&mut self, values: Range<u64>);

    /// Only for a ring that counts its conflicts.
    fn conflicts(&self) -> Option<Conflicts> {
        None
    }
}

/// Claims that failed because another producer was faster.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Conflicts {
    pub(crate) attempts: u64,
    pub(crate) failed: u64,
}

pub(crate) trait Drain: Send {
    /// Takes available messages, maybe only some, and returns how many.
    fn drain(&mut self, sink: impl FnMut(u64)) -> usize;
}

/// A kind of ring. Each turn creates a new one.
pub(crate) trait Contender {
    const NAME: &'static str;
    type Publish: Publish;
    type Drain: Drain;

    /// Creates a ring with `capacity` slots for batches of `batch` messages.
    fn ring(producers: usize, capacity: usize, batch: u64) -> (Vec<Self::Publish>, Self::Drain);
}

/// Our ring, from either copy of its source.
macro_rules! ours {
    ($module:ident, $source:tt, $name:literal) => {
        pub(crate) mod $module {
            use $source::mpsc;

            use super::{Contender, DRAIN_MAX, Drain, Publish, Range, spin_loop};

            pub(crate) struct Mpsc;

            pub(crate) struct MpscPublish {
                ring: mpsc::Producer<u64>,
                batch: Vec<u64>,
            }

            pub(crate) struct MpscDrain(mpsc::Consumer<u64>);

            impl Contender for Mpsc {
                const NAME: &'static str = $name;
                type Publish = MpscPublish;
                type Drain = MpscDrain;

                fn ring(producers: usize, capacity: usize, _batch: u64) -> (Vec<MpscPublish>, MpscDrain) {
                    let quota = mpsc::Quota { commands: capacity / producers, replies: 0 };
                    let (producers, consumer) = mpsc::ring(&vec![quota; producers]);
                    let publish = |ring| MpscPublish { ring, batch: Vec::new() };
                    (producers.into_iter().map(publish).collect(), MpscDrain(consumer))
                }
            }

            impl Publish for MpscPublish {
                #[inline]
                fn publish(&mut self, values: Range<u64>) {
                    let count = values.end - values.start;
                    while !self.ring.has_capacity(count as usize) {
                        spin_loop();
                    }
                    if count == 1 {
                        self.ring.push(mpsc::Lane::Command, values.start);
                        return;
                    }
                    self.batch.extend(values);
                    self.ring.push_all(mpsc::Lane::Command, &mut self.batch);
                }
            }

            impl Drain for MpscDrain {
                #[inline]
                fn drain(&mut self, mut sink: impl FnMut(u64)) -> usize {
                    let items = std::iter::from_fn(|| self.0.pop()).take(DRAIN_MAX);
                    let count = items.map(|(_, value)| sink(value)).count();
                    self.0.release(|_| {});
                    count
                }
            }
        }
    };
}

ours!(padded, multibeam_rings, "ours mpsc");
ours!(unpadded, crate, "ours mpsc unpadded");

pub(crate) struct Queue;

impl Contender for Queue {
    const NAME: &'static str = "ArrayQueue";
    type Publish = Arc<ArrayQueue<u64>>;
    type Drain = Arc<ArrayQueue<u64>>;

    fn ring(producers: usize, capacity: usize, _batch: u64) -> (Vec<Self::Publish>, Self::Drain) {
        let queue = Arc::new(ArrayQueue::new(capacity));
        (vec![Arc::clone(&queue); producers], queue)
    }
}

impl Publish for Arc<ArrayQueue<u64>> {
    /// One by one: it has no batches.
    #[inline]
    fn publish(&mut self, values: Range<u64>) {
        for value in values {
            while self.push(value).is_err() {
                spin_loop();
            }
        }
    }
}

impl Drain for Arc<ArrayQueue<u64>> {
    #[inline]
    fn drain(&mut self, sink: impl FnMut(u64)) -> usize {
        std::iter::from_fn(|| self.pop()).take(DRAIN_MAX).map(sink).count()
    }
}

pub(crate) struct Disruptor;

pub(crate) struct DisruptorPublish(MultiProducer<u64, SingleConsumerBarrier>);

pub(crate) struct DisruptorDrain(EventPoller<u64, MultiProducerBarrier>);

impl Contender for Disruptor {
    const NAME: &'static str = "disruptor";
    type Publish = DisruptorPublish;
    type Drain = DisruptorDrain;

    fn ring(producers: usize, capacity: usize, _batch: u64) -> (Vec<DisruptorPublish>, DisruptorDrain) {
        let (poller, builder) = disruptor::build_multi_producer(capacity, || 0, BusySpin).new_event_poller();
        let producer = builder.build();
        ((0..producers).map(|_| DisruptorPublish(producer.clone())).collect(), DisruptorDrain(poller))
    }
}

impl Publish for DisruptorPublish {
    #[inline]
    fn publish(&mut self, values: Range<u64>) {
        if values.end - values.start == 1 {
            self.0.publish(|event| *event = values.start);
            return;
        }
        self.0.batch_publish((values.end - values.start) as usize, |events| {
            events.zip(values).for_each(|(event, value)| *event = value);
        });
    }
}

impl Drain for DisruptorDrain {
    #[inline]
    fn drain(&mut self, mut sink: impl FnMut(u64)) -> usize {
        let Ok(mut events) = self.0.take(DRAIN_MAX as u64) else { return 0 };
        (&mut events).map(|event| sink(*event)).count()
    }
}
