//! Mesh of mailboxes: every thread of a group can send to every other, and to itself.
//!
//! Each thread owns one [`Endpoint`]: the consumer of its own ring, and a producer for the ring of each
//! participant. Pushed items are collected per destination and published in batches. A push cannot fail: the
//! caller checks [`free_capacity`](Endpoint::free_capacity) before it builds a command, and postpones the
//! work if there is none.
//!
//! One turn of a thread:
//!
//! ```text
//!  pop() until None          handle each item, push() what follows from it
//!  granted() until None      continue the work that waited for capacity
//!  flush()                   publish, release what was popped, ring sleeping receivers
//!  arm();  if is_empty() { sleep until woken };  disarm()
//! ```

use crate::doorbell::{Doorbell, Wake};
use crate::mpsc::{Consumer, Lane, Producer, Quota, ring};
use crate::sync::{Arc, CachePadded};

/// Items collected for one destination before they are published without a flush. Claiming 16 slots costs
/// about as much as claiming one; a larger batch gains little and delays its first item.
pub const FLUSH_ITEMS_MAX: usize = 16;

/// Creates a mesh with one endpoint for each of `wakes`, in the same order. `quota(from, to)` is the quota of
/// `from` in the ring of `to`.
///
/// # Panics
/// If a quota allows no command or no reply, or a ring cannot be built ([`ring`]).
#[must_use]
pub fn mesh<T, W: Wake>(quota: impl Fn(u16, u16) -> Quota, wakes: Vec<W>) -> Vec<Endpoint<T, W>> {
    let participants = u16::try_from(wakes.len()).expect("participants are numbered in 16 bits");
    let alarm = |wake| Arc::new(Alarm { bell: CachePadded::new(Doorbell::new()), wake });
    let mut endpoints: Vec<_> = (0..participants).map(|_| Vec::new()).collect();
    let mut inboxes = Vec::new();
    for (to, alarm) in (0..participants).zip(wakes.into_iter().map(alarm)) {
        let quotas: Vec<_> = (0..participants).map(|from| quota(from, to)).collect();
        assert!(
            quotas.iter().all(|quota| quota.replies > 0),
            "a quota between two participants allows no reply"
        );
        let (producers, consumer) = ring(&quotas);
        for (outboxes, producer) in endpoints.iter_mut().zip(producers) {
            outboxes.push(Outbox::new(producer, Arc::clone(&alarm)));
        }
        inboxes.push(consumer);
    }
    let parts = (0..).zip(inboxes).zip(endpoints);
    parts
        .map(|((index, inbox), outboxes)| Endpoint { index, inbox, outboxes, collected: 0, waiting: 0 })
        .collect()
}

/// One participant's access to a mesh, for one thread. Participants are identified by their index.
#[derive(Debug)]
pub struct Endpoint<T, W> {
    index: u16,
    inbox: Consumer<T>,
    outboxes: Vec<Outbox<T, W>>,
    /// Items in all outboxes.
    collected: usize,
    /// Outboxes that wait for capacity.
    waiting: usize,
}

impl<T, W: Wake> Endpoint<T, W> {
    /// The index of this participant.
    #[must_use]
    pub fn index(&self) -> u16 {
        self.index
    }

    /// Number of participants, including this one.
    #[must_use]
    pub fn participants(&self) -> u16 {
        u16::try_from(self.outboxes.len()).expect("numbered in 16 bits")
    }

    /// The wake-up of this participant, on which its thread sleeps.
    #[must_use]
    pub fn wake(&self) -> &W {
        &self.outboxes[usize::from(self.index)].alarm.wake
    }

    /// How many more commands may be pushed to `to`. Items that are collected and not yet flushed count as
    /// pushed.
    #[must_use]
    #[inline]
    pub fn free_capacity(&self, to: u16) -> usize {
        self.outboxes[usize::from(to)].free_capacity()
    }

    /// Requests a wake-up when there is free capacity for a command to `to`, after flushing what was
    /// collected for it.
    ///
    /// True: there is free capacity already. False: as soon as `to` has released slots, this endpoint is
    /// rung, is not [empty](Self::is_empty), and returns `to` from [`granted`](Self::granted).
    #[must_use]
    pub fn want_capacity(&mut self, to: u16) -> bool {
        self.flush_to(to);
        let outbox = &mut self.outboxes[usize::from(to)];
        if outbox.producer.want_capacity() {
            self.stop_waiting(to);
            return true;
        }
        self.waiting += usize::from(!outbox.waiting);
        outbox.waiting = true;
        self.invariants();
        false
    }

    /// A destination that has free capacity after [`want_capacity`](Self::want_capacity) returned false. Each
    /// request is granted once.
    pub fn granted(&mut self) -> Option<u16> {
        for to in 0..self.participants() {
            if self.waiting == 0 {
                break;
            }
            // The answer may belong to an earlier request whose free capacity is used up. Then the request is
            // repeated.
            if self.outboxes[usize::from(to)].is_answered()
                && (self.free_capacity(to) > 0 || self.want_capacity(to))
            {
                self.stop_waiting(to);
                return Some(to);
            }
        }
        None
    }

    /// Collects an item for `to`. It is published by the next [`flush`](Self::flush), or as soon as
    /// [`FLUSH_ITEMS_MAX`] items are collected for `to`.
    ///
    /// A reply may be pushed only to a participant that reserved a reply slot before it sent the request.
    /// That slot may be used for another request as soon as the reply is popped.
    ///
    /// # Panics
    /// If a command is pushed without [`free_capacity`](Self::free_capacity); at the flush, if a reply has no
    /// reserved slot.
    #[inline]
    pub fn push(&mut self, to: u16, lane: Lane, item: T) {
        let outbox = &mut self.outboxes[usize::from(to)];
        match lane {
            Lane::Command => {
                assert!(
                    outbox.producer.has_capacity(outbox.commands + 1),
                    "{} has no free capacity for a command to {to}",
                    self.index
                );
                outbox.commands += 1;
            }
            Lane::Reply => {}
        }
        outbox.items.push((lane, item));
        let is_full = outbox.items.len() == FLUSH_ITEMS_MAX;
        self.collected += 1;
        self.invariants();
        if is_full {
            self.flush_to(to);
        }
    }

    /// Publishes all collected items, with one claim per destination, and rings receivers that sleep.
    /// Includes [`released`](Self::released).
    pub fn flush(&mut self) {
        self.released();
        for to in 0..self.outboxes.len() {
            if self.collected == 0 {
                break;
            }
            self.publish(to);
        }
        debug_assert_eq!(self.collected, 0);
        self.invariants();
    }

    /// Takes the next item from this participant's ring, with the index of its sender. Items of one sender
    /// arrive in the order in which they were pushed.
    #[inline]
    pub fn pop(&mut self) -> Option<(u16, T)> {
        self.inbox.pop()
    }

    /// Releases the slots of all popped items, and rings the participants that wait for capacity. To be
    /// called after a drain; free if nothing was popped.
    pub fn released(&mut self) {
        let Self { index, inbox, outboxes, .. } = self;
        inbox.release(|from| {
            // This thread is awake.
            if from != *index {
                outboxes[usize::from(from)].alarm.ring();
            }
        });
    }

    /// Whether there is nothing to pop and no answered request for capacity.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.inbox.is_empty() && (self.waiting == 0 || !self.outboxes.iter().any(Outbox::is_answered))
    }

    /// Announces sleep. Afterwards the thread must check [`is_empty`](Self::is_empty), and may sleep only if
    /// that is true.
    ///
    /// # Panics
    /// If an item is collected and not flushed, or popped and not released: other threads may be waiting for
    /// it.
    pub fn arm(&mut self) {
        assert!(self.collected == 0, "asleep with {} items collected", self.collected);
        assert!(!self.inbox.has_unreleased(), "asleep with popped items that were not released");
        self.own_alarm().bell.arm();
    }

    /// Withdraws the announcement, after the sleep or instead of it.
    pub fn disarm(&mut self) {
        self.own_alarm().bell.disarm();
    }

    fn stop_waiting(&mut self, to: u16) {
        let outbox = &mut self.outboxes[usize::from(to)];
        self.waiting -= usize::from(outbox.waiting);
        outbox.waiting = false;
        self.invariants();
    }

    /// Publishes for one destination. Popped items are released first: a request flushed here may reuse
    /// the slot of a reply popped before, and the responder must see that slot free.
    fn flush_to(&mut self, to: u16) {
        self.released();
        self.publish(usize::from(to));
        self.invariants();
    }

    fn publish(&mut self, to: usize) {
        let outbox = &mut self.outboxes[to];
        if outbox.items.is_empty() {
            return;
        }
        self.collected -= outbox.items.len();
        outbox.producer.push_batch(&mut outbox.items);
        outbox.commands = 0;
        // A thread that sends to itself is awake.
        if to != usize::from(self.index) {
            outbox.alarm.ring();
        }
    }

    fn own_alarm(&self) -> &Alarm<W> {
        &self.outboxes[usize::from(self.index)].alarm
    }

    fn invariants(&self) {
        debug_assert_eq!(
            self.collected,
            self.outboxes.iter().map(|outbox| outbox.items.len()).sum::<usize>()
        );
        debug_assert_eq!(self.waiting, self.outboxes.iter().filter(|outbox| outbox.waiting).count());
        debug_assert!(self.outboxes.iter().all(|outbox| outbox.commands <= outbox.items.len()));
    }
}

/// Items for one destination, and the producer of its ring.
#[derive(Debug)]
struct Outbox<T, W> {
    producer: Producer<T>,
    /// Wakes the destination.
    alarm: Arc<Alarm<W>>,
    items: Vec<(Lane, T)>,
    /// How many of `items` are commands.
    commands: usize,
    /// Whether the endpoint waits for capacity here.
    waiting: bool,
}

impl<T, W> Outbox<T, W> {
    fn new(producer: Producer<T>, alarm: Arc<Alarm<W>>) -> Self {
        Self { producer, alarm, items: Vec::with_capacity(FLUSH_ITEMS_MAX), commands: 0, waiting: false }
    }

    #[inline]
    fn free_capacity(&self) -> usize {
        let free = self.producer.free_capacity();
        debug_assert!(self.commands <= free, "collected more commands than there was free capacity for");
        free - self.commands
    }

    /// Whether the destination has answered the request for capacity. It answers before it rings, so the
    /// fences of the doorbell order this check like the check of the ring.
    fn is_answered(&self) -> bool {
        self.waiting && !self.producer.is_waiting()
    }
}

/// Wakes one participant; shared by all senders.
#[derive(Debug)]
struct Alarm<W> {
    bell: CachePadded<Doorbell>,
    wake: W,
}

impl<W: Wake> Alarm<W> {
    fn ring(&self) {
        if self.bell.ring() {
            self.wake.wake();
        }
    }
}
