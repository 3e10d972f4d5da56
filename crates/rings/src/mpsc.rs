//! MPSC ring: bounded, lock-free, with a quota for each producer, so that a push cannot fail.
//!
//! The ring has at least as many slots as the sum of all quotas. A producer within its quota therefore
//! finds free slots, and claims them with one `fetch_add`.
//!
//! ```text
//!   credits, one per producer      slots, a power of two of them
//!  ┌──────────────────────┐      ┌─────────┬────────┬────────┬─────────┬───
//!  │ released commands    │      │ no. 17, │ no. 17 │ no. 17 │ no. 4,  │
//!  │ released replies     │      │ 3 items │        │        │ 1 item  │ ...
//!  │ wants capacity?      │      │ item    │ item   │ item   │ (empty) │
//!  └──────────────────────┘      └─────────┴────────┴────────┴─────────┴───
//!                                  ▲ head                      ▲ tail: next position to claim
//!                                  └ private to the consumer
//! ```
//!
//! **Publishing.** A producer claims a batch by advancing `tail` once, writes it, and publishes it as one
//! `Range` with a release store to the word of its first slot. That word contains the range's number (its
//! position + 1), producer, slot class ([`Lane`]) and number of items. The consumer loads it once and then
//! takes the items without reading shared words. The other slots of the range get the same number, so that no
//! word is older than one lap.
//!
//! **Writers.** Producers write `tail`, slots and their own `wants_capacity`. The consumer writes the
//! released counters, once per drain, and clears `wants_capacity`. It never writes to a slot.
//!
//! **Reservation** needs no call. Capacity that a producer has seen stays available until it pushes, because
//! no other thread uses its quota. A reply slot is reserved by having at most [`Quota::replies`] requests
//! open at a time.
//!
//! **Why a claimed slot is free.** Producer `j` has claimed at most `released[j] + quota[j]` items, by the
//! counter that it loaded before its claim. (Any earlier value is a valid bound too, so it caches the value
//! and reloads it only when the cached one leaves no free capacity.) Summed over all claims before mine,
//! position `tail - capacity` was popped before one of these counters was stored. Each claim is an
//! acquire-release operation on `tail`, so my claim has seen everything that the claims before it had seen:
//! the pop of the item whose slot I overwrite happened before my write.
#![allow(
    unsafe_code,
    reason = "slots are written and read through raw cells; each access says why it is exclusive"
)]

use crate::slots::{Credit, Range, Shared, at, publish_range};
use crate::sync::{Arc, AtomicUsize, Ordering, fence, ord, panicking, swap};

/// Limit for the producers of one ring, far above one per thread. A mesh has `participants²` credits, so
/// this bounds memory only.
pub const PRODUCERS_MAX: usize = 1024;

/// Limit for the slots of one ring. Bounds what a wrong quota in the settings can allocate.
pub const CAPACITY_MAX: usize = 1 << 22;

// Positions never wrap.
const _: () = assert!(usize::BITS == 64);
// A range has 16 bits for its producer.
const _: () = assert!(PRODUCERS_MAX <= 1 << 16);

/// The slot class: the part of its producer's quota that an entry uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// May be pushed whenever the producer has [`free_capacity`](Producer::free_capacity).
    Command,
    /// The answer to a request of the consumer, which reserved a reply slot before it sent the request. It
    /// may reuse the slot once the reply is popped and [released](Consumer::release).
    Reply,
}

/// How many entries a producer may have in the ring that are not released yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quota {
    /// At least one.
    pub commands: usize,
    /// How many requests the consumer may have open with this producer.
    pub replies: usize,
}

/// Creates a ring with one producer for each quota, in the same order. Its capacity is the sum of the quotas,
/// rounded up to a power of two.
///
/// # Panics
/// If there is no quota or more than [`PRODUCERS_MAX`], if a quota allows no command, or if the sum is above
/// [`CAPACITY_MAX`].
#[must_use]
pub fn ring<T>(quotas: &[Quota]) -> (Vec<Producer<T>>, Consumer<T>) {
    assert!((1..=PRODUCERS_MAX).contains(&quotas.len()), "{} producers", quotas.len());
    assert!(quotas.iter().all(|quota| quota.commands > 0), "a quota allows no command");
    let sum = quotas
        .iter()
        .fold(0_usize, |sum, quota| sum.saturating_add(quota.commands).saturating_add(quota.replies));
    assert!(sum <= CAPACITY_MAX, "ring quotas sum up to {sum}, more than {CAPACITY_MAX}");
    let shared = Arc::new(Shared::new(quotas.len(), sum.next_power_of_two()));
    let producers = quotas.iter().zip(0_u16..).map(|(&quota, index)| Producer {
        shared: Arc::clone(&shared),
        index,
        quota,
        pushed: LaneCounts::default(),
        limit: LaneCounts { commands: quota.commands, replies: quota.replies },
    });
    let producers = producers.collect();
    let consumer = Consumer {
        head: 0,
        range: Range { producer: 0, lane: Lane::Command, items: 0 },
        range_end: 0,
        counted: 0,
        popped: vec![Popped::default(); quotas.len()].into_boxed_slice(),
        unreleased: Vec::with_capacity(quotas.len()),
        shared,
    };
    (producers, consumer)
}

/// One producer of a ring. It may be moved to another thread.
#[derive(Debug)]
pub struct Producer<T> {
    shared: Arc<Shared<T>>,
    index: u16,
    quota: Quota,
    pushed: LaneCounts,
    /// Upper limit for `pushed`: the released counters as last loaded, plus the quota.
    limit: LaneCounts,
}

impl<T> Producer<T> {
    /// How many commands this producer may push: its quota minus the commands that are not released. Grows
    /// when the consumer releases; may be too low for a moment, never too high.
    #[must_use]
    #[inline]
    pub fn free_capacity(&self) -> usize {
        let outstanding = self.pushed.commands - released(&self.credit().commands);
        debug_assert!(outstanding <= self.quota.commands);
        self.quota.commands - outstanding
    }

    /// Requests a wake-up when there is free capacity.
    ///
    /// True: there is free capacity already, and the request is withdrawn. False: a later release passes this
    /// producer to its `wake` callback. The producer then checks [`free_capacity`](Self::free_capacity) and,
    /// if there is none, calls this again: the release may have answered an earlier request, with free
    /// capacity that was used since.
    #[must_use]
    pub fn want_capacity(&self) -> bool {
        let wants = &self.credit().wants_capacity;
        // Partner: the swap in `Consumer::release`.
        swap("mpsc.want.swap", wants, true);
        // Partner: the fence in `Consumer::release`. Orders the flag before the second check.
        fence("mpsc.want.fence", Ordering::SeqCst);
        if self.free_capacity() == 0 {
            return false;
        }
        // Relaxed: a release that has already seen the request may still answer it.
        wants.store(false, Ordering::Relaxed);
        true
    }

    /// Whether a request for capacity is not answered yet. To be checked between arming a doorbell and
    /// sleeping. Once this is false, [`free_capacity`](Self::free_capacity) includes the slots of the release
    /// that answered.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        // Partner: the swap in `Consumer::release`, which follows the stores of the released counters.
        self.credit().wants_capacity.load(ord("mpsc.waiting.load", Ordering::Acquire))
    }

    /// Whether there is [`free_capacity`](Self::free_capacity) for this many commands. Reloads the released
    /// counters only if the cached ones leave too little.
    #[must_use]
    #[inline]
    pub fn has_capacity(&mut self, commands: usize) -> bool {
        self.pushed.commands + commands <= self.limit.commands || {
            self.reload_limit();
            self.pushed.commands + commands <= self.limit.commands
        }
    }

    /// Pushes one item. Does not wake the consumer; the caller must do that afterwards.
    ///
    /// # Panics
    /// If the item exceeds the quota of its slot class; nothing is pushed then.
    #[inline]
    pub fn push(&mut self, lane: Lane, item: T) {
        self.claim_quota(lane, 1);
        let slots = &*self.shared.slots;
        let start = self.claim(1);
        let slot = at(slots, start);
        // SAFETY: `start` is claimed by this producer, and written only here.
        unsafe { slot.write(item) };
        slot.publish(start, Range { producer: self.index, lane, items: 1 });
    }

    /// Pushes all items with one claim, in order and without items of other producers in between, and leaves
    /// the vector empty. They become visible together, or one part after the other where the slot class
    /// changes. Does not wake the consumer; the caller must do that afterwards.
    ///
    /// # Panics
    /// If the items exceed the quota of a slot class; nothing is pushed then.
    pub fn push_batch(&mut self, items: &mut Vec<(Lane, T)>) {
        if items.is_empty() {
            return;
        }
        let replies = items.iter().filter(|(lane, _)| *lane == Lane::Reply).count();
        self.check_quota(Lane::Command, items.len() - replies);
        self.check_quota(Lane::Reply, replies);
        self.pushed.commands += items.len() - replies;
        self.pushed.replies += replies;
        let mut start = self.claim(items.len());
        let mut items = items.drain(..);
        // From here on nothing may panic: a claimed slot that stays empty would block the ring for ever.
        while let Some(&(lane, _)) = items.as_slice().first() {
            let count = items.as_slice().iter().take_while(|(other, _)| *other == lane).count();
            start += self.write_range(start, lane, count, items.by_ref().map(|(_, item)| item));
        }
    }

    /// Like [`push_batch`](Self::push_batch), for items of one slot class.
    ///
    /// # Panics
    /// If the items exceed the quota of their slot class; nothing is pushed then.
    #[inline]
    pub fn push_all(&mut self, lane: Lane, items: &mut Vec<T>) {
        if items.is_empty() {
            return;
        }
        self.claim_quota(lane, items.len());
        let mut start = self.claim(items.len());
        let mut items = items.drain(..);
        // From here on nothing may panic, as above.
        while items.len() > 0 {
            start += self.write_range(start, lane, items.len(), items.by_ref());
        }
    }

    /// Writes and publishes a range of `count` items, but at most [`Range::ITEMS_MAX`], and returns how many.
    /// The caller has claimed the positions and provides at least `count` items.
    #[inline]
    fn write_range(
        &self,
        start: usize,
        lane: Lane,
        count: usize,
        mut items: impl Iterator<Item = T>,
    ) -> usize {
        let count = count.min(Range::ITEMS_MAX);
        let range = Range { producer: self.index, lane, items: count as u16 };
        // SAFETY: the positions are claimed, and there are enough items.
        unsafe { publish_range(&self.shared.slots, start, range, &mut items) };
        count
    }

    /// Claims the next `count` positions and returns the first. They must be within the quota.
    #[inline]
    fn claim(&self, count: usize) -> usize {
        // Partner: the same operation of the other producers. Acquire: this producer sees the releases that
        // they saw. Release: the reverse. The module doc explains why both are needed.
        self.shared.tail.fetch_add(count, ord("mpsc.tail.claim", Ordering::AcqRel))
    }

    #[inline]
    fn claim_quota(&mut self, lane: Lane, items: usize) {
        self.check_quota(lane, items);
        match lane {
            Lane::Command => self.pushed.commands += items,
            Lane::Reply => self.pushed.replies += items,
        }
    }

    /// The memory safety of the slots depends on this check, so release builds have it too.
    #[inline]
    fn check_quota(&mut self, lane: Lane, items: usize) {
        let fits = |producer: &Self| match lane {
            Lane::Command => producer.pushed.commands + items <= producer.limit.commands,
            Lane::Reply => producer.pushed.replies + items <= producer.limit.replies,
        };
        if fits(self) {
            return;
        }
        self.reload_limit();
        assert!(
            fits(self),
            "producer {} pushes {items} items of lane {lane:?} without free capacity",
            self.index
        );
    }

    #[cold]
    fn reload_limit(&mut self) {
        let commands = released(&self.credit().commands) + self.quota.commands;
        let replies = released(&self.credit().replies) + self.quota.replies;
        debug_assert!(commands >= self.limit.commands);
        debug_assert!(replies >= self.limit.replies);
        self.limit = LaneCounts { commands, replies };
    }

    fn credit(&self) -> &Credit {
        &self.shared.credits[usize::from(self.index)]
    }
}

/// Loads a released counter: items popped before it was stored may be overwritten.
#[inline]
fn released(counter: &AtomicUsize) -> usize {
    // Partner: the store in `Consumer::release`.
    counter.load(ord("mpsc.released.load", Ordering::Acquire))
}

/// The consumer of a ring. It may be moved to another thread.
///
/// When it is dropped, producers keep their remaining free capacity and get no more.
#[derive(Debug)]
pub struct Consumer<T> {
    shared: Arc<Shared<T>>,
    /// The next position to pop.
    head: usize,
    /// The range that contains `head`, or that ends at it.
    range: Range,
    range_end: usize,
    /// Pops before this position are counted in `popped`; those from here to `head` belong to `range`.
    counted: usize,
    popped: Box<[Popped]>,
    /// Producers with pops in `popped` that are not released yet, each once.
    unreleased: Vec<u16>,
}

impl<T> Consumer<T> {
    /// Takes the next item, with the index of its producer. Items of one producer arrive in the order of its
    /// pushes.
    #[inline]
    pub fn pop(&mut self) -> Option<(u16, T)> {
        if self.head == self.range_end {
            let range = at(&self.shared.slots, self.head).published(self.head)?;
            self.count_pops();
            self.range_end = self.head + usize::from(range.items);
            self.range = range;
        }
        // SAFETY: the position is in a published range, and `head` advances past it.
        let item = unsafe { at(&self.shared.slots, self.head).read() };
        self.head += 1;
        Some((self.range.producer, item))
    }

    /// Adds the pops of the present range to `popped`.
    #[inline]
    fn count_pops(&mut self) {
        let count = self.head - self.counted;
        if count == 0 {
            return;
        }
        self.counted = self.head;
        let popped = &mut self.popped[usize::from(self.range.producer)];
        match self.range.lane {
            Lane::Command => {
                popped.counts.commands += count;
                popped.gives_capacity = true;
            }
            Lane::Reply => popped.counts.replies += count,
        }
        if !popped.unreleased {
            popped.unreleased = true;
            self.unreleased.push(self.range.producer);
        }
    }

    /// Whether there is nothing to pop. To be checked between arming a doorbell and sleeping.
    #[must_use]
    #[inline]
    pub fn is_empty(&self) -> bool {
        // Before a sleep, the doorbell's fence orders this load.
        self.head == self.range_end && !at(&self.shared.slots, self.head).has_published(self.head)
    }

    /// Whether there are pops that are not released. A consumer must not sleep then: its producers may be
    /// waiting for capacity, and would never wake it.
    #[must_use]
    #[inline]
    pub fn has_unreleased(&self) -> bool {
        self.head != self.counted || !self.unreleased.is_empty()
    }

    /// Returns the slots of popped items to their producers, and calls `wake` for each producer that
    /// [requested capacity](Producer::want_capacity) and now has some. To be called once after a drain: it
    /// costs two stores per producer and one fence.
    pub fn release(&mut self, mut wake: impl FnMut(u16)) {
        self.count_pops();
        if self.unreleased.is_empty() {
            return;
        }
        debug_assert_eq!(
            self.head,
            self.popped.iter().map(|p| p.counts.commands + p.counts.replies).sum::<usize>()
        );
        for &producer in &self.unreleased {
            let credit = &self.shared.credits[usize::from(producer)];
            let popped = &mut self.popped[usize::from(producer)];
            // Partner of both: the load in `released`.
            credit.commands.store(popped.counts.commands, ord("mpsc.released.store", Ordering::Release));
            credit.replies.store(popped.counts.replies, ord("mpsc.released.store", Ordering::Release));
            popped.unreleased = false;
        }
        // Partner: the fence in `want_capacity`. Orders the counters before the loads of the flags.
        fence("mpsc.release.fence", Ordering::SeqCst);
        for producer in self.unreleased.drain(..) {
            if !std::mem::take(&mut self.popped[usize::from(producer)].gives_capacity) {
                continue;
            }
            let wants = &self.shared.credits[usize::from(producer)].wants_capacity;
            // Relaxed: ordered by the fence. Partner of the swap: the one in `want_capacity`.
            if wants.load(Ordering::Relaxed) && swap("mpsc.grant.swap", wants, false) {
                wake(producer);
            }
        }
    }
}

impl<T> Drop for Consumer<T> {
    fn drop(&mut self) {
        if panicking() {
            return;
        }
        self.shared.head_at_drop.with_mut(|head_at_drop| {
            // SAFETY: the one consumer writes here once, and only the drop of `Shared` reads it, after the
            // consumer has dropped its reference.
            unsafe { *head_at_drop = self.head };
        });
    }
}

/// Number of entries by slot class, since the ring was created.
#[derive(Debug, Clone, Copy, Default)]
struct LaneCounts {
    commands: usize,
    replies: usize,
}

/// The consumer's record of one producer.
#[derive(Debug, Clone, Copy, Default)]
struct Popped {
    counts: LaneCounts,
    /// Whether the producer is in `Consumer::unreleased`.
    unreleased: bool,
    /// Whether the next release includes commands: released replies do not answer a request for capacity.
    gives_capacity: bool,
}
