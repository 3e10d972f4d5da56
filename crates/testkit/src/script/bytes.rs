//! Reads the bytes of a script, and implements [`Chooser`] with them.

use crate::chooser::{Chooser, Fault};

/// Number of fault-free decisions for a byte of 0.
const FAULT_FREE_MAX: u32 = 1024;

/// The bytes of a script, followed by endless zeros.
///
/// For faults, one byte is the number of decisions until the next fault. So a script uses most of its bytes
/// for clients and threads, and not for the thousands of kernel calls between.
#[derive(Debug)]
pub(super) struct Bytes {
    bytes: Vec<u8>,
    at: usize,
    /// Decisions until the next fault.
    fault_free: u32,
}

impl Bytes {
    pub(super) fn new(bytes: &[u8]) -> Self {
        Self { bytes: bytes.to_vec(), at: 0, fault_free: 1 }
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.at >= self.bytes.len()
    }

    pub(super) fn next(&mut self) -> u8 {
        let byte = self.bytes.get(self.at).copied().unwrap_or(0);
        self.at += 1;
        byte
    }

    /// A number below `n`; 0 is the friendly alternative.
    pub(super) fn pick(&mut self, n: usize) -> usize {
        usize::from(self.next()) % n
    }

    /// One of the choices; the first is the friendly alternative.
    pub(super) fn of<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.pick(choices.len())]
    }
}

impl Chooser for Bytes {
    fn injects(&mut self, fault: Fault) -> bool {
        // Preemption finds races, so it is four times as frequent.
        let step = if fault == Fault::Preempted { 4 } else { 1 };
        if self.is_at_end() {
            return false;
        }
        if self.fault_free > step {
            self.fault_free -= step;
            return false;
        }
        self.fault_free = match self.next() {
            0 => FAULT_FREE_MAX,
            byte => 1 + u32::from(byte) / 8,
        };
        true
    }

    fn below(&mut self, n: usize) -> usize {
        n - 1 - self.pick(n)
    }
}
