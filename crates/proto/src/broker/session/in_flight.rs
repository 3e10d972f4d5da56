//! Flow control towards the client: sequenced frames in flight, and the client's window.
//!
//! Frames in flight are stored as *runs* of frames of equal size (run-length encoding). The runs of all
//! sessions of a shard share a pool, so that idle sessions need no memory. If a session has too many runs,
//! further frames share one mixed run, whose bytes count until all its frames are acknowledged. So the bytes
//! in flight are never underestimated.

use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::{Header, Rejection, Seq, flow};

/// Maximum number of runs per session, 1 KiB.
pub(crate) const RUNS_MAX: u16 = 64;

/// Size of a run.
pub(crate) const RUN_BYTES: usize = size_of::<Run>();

const NONE: u32 = u32::MAX;

/// Consecutive frames with the same [`flow::credit`], which is 0 for gaps.
#[derive(Clone, Copy, Debug)]
struct Run {
    frames: u32,
    bytes: u32,
    next: u32,
    /// Counts the runs of its session, with wrap-around.
    number: u16,
    /// The credits differ.
    is_mixed: bool,
}

/// Pool of the runs of all sessions of a shard.
#[derive(Debug)]
pub(crate) struct Runs {
    records: Vec<Run>,
    free: u32,
    used: usize,
}

impl Default for Runs {
    fn default() -> Self {
        Self { records: Vec::new(), free: NONE, used: 0 }
    }
}

impl Runs {
    fn take(&mut self, run: Run) -> u32 {
        self.used += 1;
        if self.free == NONE {
            self.records.push(run);
            return (self.records.len() - 1) as u32;
        }
        let at = self.free;
        self.free = self.records[at as usize].next;
        self.records[at as usize] = run;
        at
    }

    fn give(&mut self, at: u32) {
        self.used -= 1;
        self.records[at as usize].next = self.free;
        self.free = at;
        if self.used == 0 {
            *self = Self { records: std::mem::take(&mut self.records), ..Self::default() };
            self.records.clear();
        }
    }

    /// Frees the memory of the pool if it is unused.
    pub(crate) fn shrink(&mut self) {
        if self.used == 0 {
            self.records = Vec::new();
        }
    }
}

/// Frames in flight to one client, against the window it granted.
#[derive(Debug)]
pub(crate) struct Credit {
    /// Last sequenced frame that the kernel has accepted, at least in part.
    sent: Seq,
    frames: u32,
    bytes: u32,
    window: u32,
    /// When the first frame in flight was sent, or the last acknowledgement received.
    since: Time,
    /// Linked list of runs, oldest first.
    first: u32,
    last: u32,
}

impl Credit {
    pub(crate) fn new(now: Time) -> Self {
        Self { sent: Seq(0), frames: 0, bytes: 0, window: 0, since: now, first: NONE, last: NONE }
    }

    pub(crate) fn sent(&self) -> Seq {
        self.sent
    }

    /// Last frame that the client has acknowledged.
    pub(crate) fn acked(&self) -> Seq {
        Seq(self.sent.0.wrapping_sub(self.frames))
    }

    pub(crate) fn bytes(&self) -> u32 {
        self.bytes
    }

    /// Applies the acknowledgement in a header, and the window in bytes.
    pub(crate) fn acknowledged(
        &mut self,
        runs: &mut Runs,
        header: &Header,
        window: u32,
        now: Time,
    ) -> Result<(), Rejection> {
        let step = flow::newly_acked(self.acked(), header, self.sent)?;
        self.release(runs, step);
        if step > 0 {
            self.since = now;
        }
        self.window = window;
        Ok(())
    }

    fn release(&mut self, runs: &mut Runs, frames: u32) {
        let mut left = frames;
        self.frames -= frames;
        while left > 0 {
            let run = &mut runs.records[self.first as usize];
            if run.frames <= left {
                let (at, next) = (self.first, run.next);
                left -= run.frames;
                self.bytes -= run.bytes;
                self.first = next;
                runs.give(at);
                if next == NONE {
                    self.last = NONE;
                }
            } else {
                if !run.is_mixed {
                    let released = if mutations::on(Mutation::AckReleasesRun) { run.frames } else { left };
                    let bytes = run.bytes / run.frames * released;
                    run.bytes -= bytes;
                    self.bytes -= bytes;
                }
                run.frames -= left;
                left = 0;
            }
        }
        self.invariants();
    }

    /// Returns all runs to the pool when the session ends.
    pub(crate) fn end(&mut self, runs: &mut Runs) {
        self.release(runs, self.frames);
    }

    /// Whether the window allows a frame of this credit while `bytes` are in flight.
    pub(crate) fn allows(&self, bytes: u32, credit: u32) -> bool {
        if mutations::on(Mutation::WindowIgnored) {
            return true;
        }
        flow::fits_window(self.window.into(), bytes.into(), credit.into())
    }

    /// Records that the kernel has accepted so many frames of equal credit, the last one at least in part.
    #[inline]
    pub(crate) fn took(&mut self, runs: &mut Runs, frames: u32, each: u32, now: Time) {
        if self.frames == 0 {
            self.since = now;
        }
        let bytes = frames * each;
        self.sent = self.sent.plus(frames);
        self.frames += frames;
        self.bytes += bytes;
        let mut number = 0;
        if let Some(&run) = runs.records.get(self.last as usize) {
            let is_same = !run.is_mixed && u64::from(run.bytes) == u64::from(run.frames) * u64::from(each);
            if is_same || self.records(runs) >= RUNS_MAX {
                let last = &mut runs.records[self.last as usize];
                (last.frames, last.bytes, last.is_mixed) = (run.frames + frames, run.bytes + bytes, !is_same);
                return;
            }
            number = run.number.wrapping_add(1);
        }
        let at = runs.take(Run { frames, bytes, next: NONE, number, is_mixed: false });
        match self.last {
            NONE => self.first = at,
            last => runs.records[last as usize].next = at,
        }
        self.last = at;
        self.invariants();
    }

    /// Since when an acknowledgement is outstanding.
    pub(crate) fn waits_since(&self) -> Option<Time> {
        if self.frames == 0 { None } else { Some(self.since) }
    }

    /// Number of runs, in constant time: it is needed for each frame whose size differs from that of the last one.
    fn records(&self, runs: &Runs) -> u16 {
        let number = |at: u32| runs.records.get(at as usize).map(|run| run.number);
        number(self.first).zip(number(self.last)).map_or(0, |(first, last)| last.wrapping_sub(first) + 1)
    }

    fn invariants(&self) {
        debug_assert_eq!(self.first == NONE, self.frames == 0);
        debug_assert!(self.frames > 0 || self.bytes == 0, "{} bytes without a frame", self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_wire::{FrameType, Misbehaved};
    use proptest::prelude::*;
    use std::collections::VecDeque;

    fn acking(ack_seq: Seq) -> Header {
        Header { frame_type: FrameType::Ack, seq: Seq(0), ack_seq, window: 0, len: 0 }
    }

    #[test]
    fn ack_outside_of_sent_frames_is_rejected() {
        let (mut credit, mut runs) = (Credit::new(Time(0)), Runs::default());
        credit.acknowledged(&mut runs, &acking(Seq(0)), 100, Time(0)).unwrap();
        credit.took(&mut runs, 1, 10, Time(1));
        credit.took(&mut runs, 1, 0, Time(2));
        let invalid =
            |acked, ack| Err(Misbehaved::AckInvalid { frame: "ACK", acked, ack, sent: Seq(2) }.into());
        assert_eq!(credit.acknowledged(&mut runs, &acking(Seq(3)), 100, Time(3)), invalid(Seq(0), Seq(3)));
        credit.acknowledged(&mut runs, &acking(Seq(1)), 100, Time(3)).unwrap();
        assert_eq!(credit.acknowledged(&mut runs, &acking(Seq(0)), 100, Time(3)), invalid(Seq(1), Seq(0)));
        assert_eq!((credit.bytes(), credit.waits_since()), (0, Some(Time(3))));
        credit.acknowledged(&mut runs, &acking(Seq(2)), 100, Time(4)).unwrap();
        assert_eq!((credit.waits_since(), runs.used), (None, 0));
    }

    #[test]
    fn one_frame_of_any_size_is_allowed_when_nothing_is_in_flight() {
        let (mut credit, mut runs) = (Credit::new(Time(0)), Runs::default());
        assert!(!credit.allows(0, 5), "no window was granted");
        credit.acknowledged(&mut runs, &acking(Seq(0)), 16, Time(0)).unwrap();
        assert!(credit.allows(0, 60_000));
        assert!(credit.allows(10, 6));
        assert!(!credit.allows(10, 7));
    }

    #[test]
    fn runs_are_counted_when_their_numbers_wrap_around() {
        let (mut credit, mut runs) = (Credit::new(Time(0)), Runs::default());
        for frame in 0..u32::from(u16::MAX) + 10 {
            credit.took(&mut runs, 1, 20 + frame % 2, Time(0));
            credit.acknowledged(&mut runs, &acking(Seq(frame.saturating_sub(4))), 1, Time(0)).unwrap();
            assert_eq!(usize::from(credit.records(&runs)), runs.used);
        }
        assert_eq!(runs.used, 5);
    }

    proptest! {
        /// Equal to a list of frames, except that mixed runs may count more bytes.
        #[test]
        fn bytes_in_flight_are_never_underestimated(steps in proptest::collection::vec((0u32..3, 1u32..40, any::<bool>()), 1..400)) {
            let mut runs = Runs::default();
            let mut credits = [Credit::new(Time(0)), Credit::new(Time(0))];
            let mut lists = [VecDeque::new(), VecDeque::new()];
            let mut sizes = [0; 2];
            for (kind, n, second) in steps {
                let (credit, list) = (&mut credits[usize::from(second)], &mut lists[usize::from(second)]);
                match kind {
                    0 => {
                        let acked = list.drain(..(n as usize).min(list.len())).count() as u32;
                        let ack = Seq(credit.sent().0.wrapping_sub(credit.frames).wrapping_add(acked));
                        credit.acknowledged(&mut runs, &acking(ack), 1, Time(0)).unwrap();
                    }
                    1 => {
                        list.push_back(n);
                        credit.took(&mut runs, 1, n, Time(0));
                    }
                    _ => {
                        list.extend((0..n).map(|_| 100));
                        credit.took(&mut runs, n, 100, Time(0));
                    }
                }
                let bytes: u32 = list.iter().sum();
                prop_assert_eq!(credit.frames as usize, list.len());
                prop_assert!(credit.bytes() >= bytes);
                sizes[usize::from(second)] = sizes[usize::from(second)].max(credit.records(&runs));
                if sizes[usize::from(second)] < RUNS_MAX {
                    prop_assert_eq!(credit.bytes(), bytes);
                }
                if list.is_empty() {
                    prop_assert_eq!((credit.bytes(), credit.records(&runs)), (0, 0));
                }
                prop_assert_eq!(runs.used, usize::from(credits[0].records(&runs) + credits[1].records(&runs)));
            }
            for credit in &mut credits {
                credit.end(&mut runs);
            }
            prop_assert_eq!(runs.used, 0);
        }
    }
}
