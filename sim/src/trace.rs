//! Trace of a run, reduced to a hash: runs with equal hashes are identical. Readable lines are kept on
//! request.
//!
//! A run has two traces. The full one includes the statistics of each turn of a shard. The [`ExternalTrace`]
//! has only what can be seen from outside the nodes, so it stays the same when a change affects only their
//! internals.
//!
//! TLS takes its random numbers from the operating system, so the trace has only the number of encrypted
//! bytes.

use std::fmt::Write as _;
use std::sync::{Arc, Mutex, PoisonError};

/// Prime of FNV-1a, here applied to words, with a shift that spreads the high bits.
const PRIME: u64 = 0x0000_0100_0000_01b3;

#[derive(Debug)]
pub struct Trace {
    hash: u64,
    events: u64,
    lines: Option<Vec<String>>,
}

impl Trace {
    /// `keep`: keep the lines.
    #[must_use]
    pub fn new(keep: bool) -> Self {
        Self { hash: 0xcbf2_9ce4_8422_2325, events: 0, lines: keep.then(Vec::new) }
    }

    #[must_use]
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// Number of events.
    #[must_use]
    pub fn events(&self) -> u64 {
        self.events
    }

    /// Empty unless the lines were kept.
    pub fn take_lines(&mut self) -> Vec<String> {
        self.lines.take().unwrap_or_default()
    }

    fn word(&mut self, word: u64) {
        self.hash = (self.hash ^ word).wrapping_mul(PRIME);
        self.hash ^= self.hash >> 32;
    }

    fn bytes(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.word(u64::from_le_bytes(word));
        }
        self.word(bytes.len() as u64);
    }

    /// Adds an event with numbers and bytes.
    pub fn record(&mut self, time_us: u64, what: &str, numbers: &[u64], bytes: &[u8]) {
        self.events += 1;
        self.word(time_us);
        self.bytes(what.as_bytes());
        for number in numbers {
            self.word(*number);
        }
        self.bytes(bytes);
        let hash = self.hash;
        if let Some(lines) = &mut self.lines {
            let mut line = format!("{hash:016x} {time_us:>9} {what}");
            for number in numbers {
                let _ = write!(line, " {number}");
            }
            if !bytes.is_empty() {
                line.push(' ');
                for byte in bytes {
                    let _ = write!(line, "{byte:02x}");
                }
            }
            lines.push(line);
        }
    }

    /// Adds an event with a text.
    pub fn text(&mut self, time_us: u64, text: &str) {
        self.events += 1;
        self.word(time_us);
        self.bytes(text.as_bytes());
        let hash = self.hash;
        if let Some(lines) = &mut self.lines {
            lines.push(format!("{hash:016x} {time_us:>9} {text}"));
        }
    }
}

/// Times and bytes on the sockets of clients and on the links between nodes. Clones add to the same trace.
#[derive(Clone, Debug)]
pub struct ExternalTrace(Arc<Mutex<Trace>>);

impl Default for ExternalTrace {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Trace::new(false))))
    }
}

impl ExternalTrace {
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).hash()
    }

    pub fn record(&self, time_us: u64, what: &str, numbers: &[u64], bytes: &[u8]) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).record(time_us, what, numbers, bytes);
    }
}
