//! Flow control towards a client: the deliveries that it has not acknowledged, and the window that it has
//! granted.
//!
//! Each delivery uses credit of the window; the protocol defines how much. Deliveries in flight are stored
//! run-length encoded, as runs of equal credit. All clients of a shard share one pool of runs, so that idle
//! clients need no memory. If a client has too many runs, further deliveries share one mixed run, whose
//! credit counts until all of them are acknowledged. So the credit in flight is never underestimated.

use crate::numbers::DeliveryNumber;
use multibeam_model::Time;
use std::ops::{Index, IndexMut};

/// Maximum number of runs per client, 1 KiB.
pub const RUNS_MAX: u16 = 64;

/// Size of a run.
pub const RUN_BYTES: usize = size_of::<Run>();

const NONE: u32 = u32::MAX;

/// Consecutive deliveries with the same credit, which is 0 for gaps.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Run {
    deliveries: u32,
    bytes: u32,
    next: u32,
    /// Serial number among the runs of its client, with wrap-around.
    number: u16,
    /// Whether the deliveries have different credits.
    is_mixed: bool,
}

/// Runs in a chunk of the pool. A broadcast needs a run for each subscriber, and one large vector would stall
/// a turn when it grows.
const CHUNK: u32 = 4096;

/// Pool of the runs of all clients of a shard.
#[derive(Debug)]
pub(crate) struct Runs {
    chunks: Vec<Vec<Run>>,
    /// The runs from this index on are unused, and are not in the list that begins at `free`.
    end: u32,
    free: u32,
    used: usize,
}

impl Default for Runs {
    fn default() -> Self {
        Self { chunks: Vec::new(), end: 0, free: NONE, used: 0 }
    }
}

impl Index<u32> for Runs {
    type Output = Run;

    #[inline]
    fn index(&self, at: u32) -> &Run {
        &self.chunks[(at / CHUNK) as usize][(at % CHUNK) as usize]
    }
}

impl IndexMut<u32> for Runs {
    #[inline]
    fn index_mut(&mut self, at: u32) -> &mut Run {
        &mut self.chunks[(at / CHUNK) as usize][(at % CHUNK) as usize]
    }
}

impl Runs {
    #[inline]
    fn at(&self, at: u32) -> Option<&Run> {
        (at != NONE).then(|| &self[at])
    }

    /// Stores a run in a free entry, or else in a new one, and returns its index.
    fn allocate(&mut self, run: Run) -> u32 {
        self.used += 1;
        let at = if self.free == NONE { self.extend(run) } else { self.free };
        self.free = self.at(self.free).map_or(NONE, |free| free.next);
        self[at] = run;
        at
    }

    /// Makes the run at `end` exist, and returns its index.
    fn extend(&mut self, run: Run) -> u32 {
        let chunk = (self.end / CHUNK) as usize;
        let index = (self.end % CHUNK) as usize;
        if chunk == self.chunks.len() {
            self.chunks.push(Vec::new());
        }
        if index == self.chunks[chunk].len() {
            self.chunks[chunk].push(run);
        }
        self.end += 1;
        self.end - 1
    }

    fn free_run(&mut self, at: u32) {
        self.used -= 1;
        self[at].next = self.free;
        // An empty pool drops its free list and starts again at index 0. `shrink` relies on that when it
        // frees the chunks.
        if self.used == 0 {
            self.free = NONE;
            self.end = 0;
        } else {
            self.free = at;
        }
    }

    /// Frees the memory of the pool if it is unused.
    pub(crate) fn shrink(&mut self) {
        if self.used == 0 {
            self.chunks = Vec::new();
        }
    }
}

/// The deliveries in flight to one client, and the window that it has granted.
#[derive(Debug)]
pub(crate) struct Window {
    /// Last delivery that the socket has accepted, at least in part.
    sent: DeliveryNumber,
    deliveries: u32,
    bytes: u32,
    /// The bytes in flight that the client allows.
    window: u32,
    /// When the first delivery in flight was sent, or the last acknowledgement received.
    since: Time,
    /// Linked list of runs, oldest first.
    first: u32,
    last: u32,
}

impl Window {
    pub(crate) fn new(now: Time) -> Self {
        Self {
            sent: DeliveryNumber(0),
            deliveries: 0,
            bytes: 0,
            window: 0,
            since: now,
            first: NONE,
            last: NONE,
        }
    }

    pub(crate) fn sent(&self) -> DeliveryNumber {
        self.sent
    }

    /// Last delivery that the client has acknowledged.
    pub(crate) fn acked(&self) -> DeliveryNumber {
        DeliveryNumber(self.sent.0.wrapping_sub(self.deliveries))
    }

    pub(crate) fn bytes(&self) -> u32 {
        self.bytes
    }

    /// The size of the window in bytes.
    pub(crate) const fn size(&self) -> u32 {
        self.window
    }

    /// Applies an acknowledgement of `count` more deliveries, which must be in flight, and sets the size of
    /// the window.
    #[inline]
    pub(super) fn acknowledge(&mut self, runs: &mut Runs, count: u32, window: u32, now: Time) {
        // A frame that acknowledges nothing new must not put off the timeout.
        if count > 0 {
            self.release(runs, count);
            self.since = now;
        }
        self.window = window;
    }

    /// Removes the oldest `deliveries` from those in flight, and frees their credit and their runs.
    fn release(&mut self, runs: &mut Runs, deliveries: u32) {
        let mut left = deliveries;
        self.deliveries -= deliveries;
        while left > 0 {
            let run = &mut runs[self.first];
            if run.deliveries <= left {
                let at = self.first;
                let next = run.next;
                left -= run.deliveries;
                self.bytes -= run.bytes;
                self.first = next;
                runs.free_run(at);
                if next == NONE {
                    self.last = NONE;
                }
            } else {
                // The credits within a mixed run are unknown, so they are only released with its last
                // delivery.
                if !run.is_mixed {
                    let bytes = run.bytes / run.deliveries * left;
                    run.bytes -= bytes;
                    self.bytes -= bytes;
                }
                run.deliveries -= left;
                left = 0;
            }
        }
        self.invariants();
    }

    /// Returns all runs to the pool when the client ends.
    pub(crate) fn release_all(&mut self, runs: &mut Runs) {
        self.release(runs, self.deliveries);
    }

    /// Records that the socket has accepted this many deliveries of equal credit, the last one at least in
    /// part.
    #[inline(always)]
    pub(crate) fn add(&mut self, runs: &mut Runs, deliveries: u32, credit_each: u32, now: Time) {
        if self.deliveries == 0 {
            self.since = now;
        }
        let bytes = deliveries * credit_each;
        self.sent = self.sent.plus(deliveries);
        self.deliveries += deliveries;
        self.bytes += bytes;
        let mut number = 0;
        if let Some(&run) = runs.at(self.last) {
            let is_same =
                !run.is_mixed && u64::from(run.bytes) == u64::from(run.deliveries) * u64::from(credit_each);
            // At the limit of runs, the last one takes deliveries of any credit, and becomes mixed.
            if is_same || self.run_count(runs) >= RUNS_MAX {
                let last = &mut runs[self.last];
                last.deliveries = run.deliveries + deliveries;
                last.bytes = run.bytes + bytes;
                last.is_mixed = !is_same;
                return;
            }
            number = run.number.wrapping_add(1);
        }
        let at = runs.allocate(Run { deliveries, bytes, next: NONE, number, is_mixed: false });
        match self.last {
            NONE => self.first = at,
            last => runs[last].next = at,
        }
        self.last = at;
        self.invariants();
    }

    /// The time since which the shard has been waiting for an acknowledgement.
    pub(crate) fn waits_since(&self) -> Option<Time> {
        if self.deliveries == 0 { None } else { Some(self.since) }
    }

    pub(crate) const fn restart_wait(&mut self, now: Time) {
        self.since = now;
    }

    /// Number of runs, in constant time: it is needed for each delivery whose size differs from that of the
    /// last one.
    fn run_count(&self, runs: &Runs) -> u16 {
        let number = |at: u32| runs.at(at).map(|run| run.number);
        number(self.first).zip(number(self.last)).map_or(0, |(first, last)| last.wrapping_sub(first) + 1)
    }

    fn invariants(&self) {
        debug_assert_eq!(self.first == NONE, self.deliveries == 0);
        debug_assert!(self.deliveries > 0 || self.bytes == 0, "{} bytes without a delivery", self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::VecDeque;

    #[test]
    fn wait_for_an_acknowledgement_begins_anew_with_each_one() {
        let mut window = Window::new(Time(0));
        let mut runs = Runs::default();
        window.add(&mut runs, 1, 10, Time(1));
        window.add(&mut runs, 1, 0, Time(2));
        window.acknowledge(&mut runs, 0, 100, Time(3));
        assert_eq!((window.bytes(), window.waits_since()), (10, Some(Time(1))));
        window.acknowledge(&mut runs, 1, 100, Time(3));
        assert_eq!((window.bytes(), window.waits_since()), (0, Some(Time(3))));
        window.acknowledge(&mut runs, 1, 100, Time(4));
        assert_eq!((window.waits_since(), runs.used), (None, 0));
    }

    #[test]
    fn runs_are_counted_when_their_numbers_wrap_around() {
        let mut window = Window::new(Time(0));
        let mut runs = Runs::default();
        for delivery in 0..u32::from(u16::MAX) + 10 {
            window.add(&mut runs, 1, 20 + delivery % 2, Time(0));
            window.acknowledge(&mut runs, u32::from(delivery > 4), 1, Time(0));
            assert_eq!(usize::from(window.run_count(&runs)), runs.used);
        }
        assert_eq!(runs.used, 5);
    }

    proptest! {
        /// Compares the window with a plain list of deliveries. Only mixed runs may count more bytes.
        #[test]
        fn bytes_in_flight_are_never_underestimated(
            steps in proptest::collection::vec((0u32..3, 1u32..40, any::<bool>()), 1..400),
        ) {
            let mut runs = Runs::default();
            let mut windows = [Window::new(Time(0)), Window::new(Time(0))];
            let mut lists = [VecDeque::new(), VecDeque::new()];
            let mut sizes = [0; 2];
            for (kind, n, second) in steps {
                let window = &mut windows[usize::from(second)];
                let list = &mut lists[usize::from(second)];
                match kind {
                    0 => {
                        let acked = list.drain(..(n as usize).min(list.len())).count() as u32;
                        window.acknowledge(&mut runs, acked, 1, Time(0));
                    }
                    1 => {
                        list.push_back(n);
                        window.add(&mut runs, 1, n, Time(0));
                    }
                    _ => {
                        list.extend((0..n).map(|_| 100));
                        window.add(&mut runs, n, 100, Time(0));
                    }
                }
                let bytes: u32 = list.iter().sum();
                prop_assert_eq!(window.deliveries as usize, list.len());
                prop_assert!(window.bytes() >= bytes);
                sizes[usize::from(second)] = sizes[usize::from(second)].max(window.run_count(&runs));
                if sizes[usize::from(second)] < RUNS_MAX {
                    prop_assert_eq!(window.bytes(), bytes);
                }
                if list.is_empty() {
                    prop_assert_eq!((window.bytes(), window.run_count(&runs)), (0, 0));
                }
                let run_count = windows[0].run_count(&runs) + windows[1].run_count(&runs);
                prop_assert_eq!(runs.used, usize::from(run_count));
            }
            for window in &mut windows {
                window.release_all(&mut runs);
            }
            prop_assert_eq!(runs.used, 0);
        }
    }

    #[test]
    fn pool_reuses_the_runs_of_all_its_chunks() {
        let mut runs = Runs::default();
        let count = 2 * CHUNK + 1;
        for _ in 0..2 {
            let run = |deliveries| Run { deliveries, bytes: 0, next: NONE, number: 0, is_mixed: false };
            let taken: Vec<u32> = (0..count).map(|number| runs.allocate(run(number))).collect();
            assert!(taken.iter().map(|at| runs[*at].deliveries).eq(0..count));
            taken.into_iter().for_each(|at| runs.free_run(at));
            assert_eq!(
                runs.chunks.iter().map(Vec::len).collect::<Vec<_>>(),
                [CHUNK as usize, CHUNK as usize, 1]
            );
        }
    }
}
