//! Benchmark of encoding and decoding frames, relative to copying the same bytes.
//!
//! `cargo bench -p multibeam-wire --bench codec`, with `-- --quick` for a short run and `-- --json` for one
//! JSON document. The candidates of a table are measured in turn, in rounds, by the CPU time of the thread,
//! so that a busy machine distorts absolute times but not ratios.
//!
//! ```text
//!  load    frames of one kind: a few KiB (in the L1 cache), or 8 MiB
//!  turns   candidates: encode, decode, copy; one pass over a load
//!  report  medians, quartiles, ratios to the copy; text and JSON
//! ```

#![allow(clippy::unwrap_used, reason = "a benchmark fails by a panic")]

#[path = "codec/load.rs"]
mod load;
#[path = "codec/report.rs"]
mod report;
#[path = "codec/turns.rs"]
mod turns;

use load::{Kind, Load, WorkingSet};
use report::{Report, Row};
use turns::Candidate;

/// How much is measured.
#[derive(Clone, Copy, Debug)]
struct Effort {
    /// Measurements of each candidate in a table.
    rounds: usize,
    /// Minimum number of bytes per measurement.
    turn_bytes: usize,
    /// Minimum number of frames per measurement.
    turn_frames: usize,
}

const QUICK: Effort = Effort { rounds: 7, turn_bytes: 1 << 20, turn_frames: 10_000 };
const FULL: Effort = Effort { rounds: 41, turn_bytes: 4 << 20, turn_frames: 40_000 };

fn main() {
    let is_given = |flag: &str| std::env::args().any(|arg| arg == flag);
    let effort = if is_given("--quick") { QUICK } else { FULL };
    let mut report = Report::default();
    for working_set in [WorkingSet::Hot, WorkingSet::Stream] {
        for kind in Kind::ALL {
            let load = Load::new(*kind, working_set);
            report.add(kind, working_set, measure(&load, effort));
        }
    }
    if is_given("--json") {
        println!("{}", report.json());
    } else {
        println!("{}", report.text());
    }
}

/// Nanoseconds per frame, one sample per round. An untimed pass before each measurement fills the caches.
fn measure(load: &Load, effort: Effort) -> Vec<Row> {
    let mut rows: Vec<_> = Candidate::ALL.iter().map(|candidate| Row::new(*candidate)).collect();
    let mut buffer = load.buffer();
    let frames = load.frames();
    let passes =
        effort.turn_frames.div_ceil(frames).max(effort.turn_bytes.div_ceil(load.bytes(Candidate::CopyEach)));
    for _ in 0..effort.rounds {
        for row in &mut rows {
            turns::pass(row.candidate, load, &mut buffer);
            let began = turns::thread_ns();
            for _ in 0..passes {
                turns::pass(row.candidate, load, &mut buffer);
            }
            let ns = (turns::thread_ns() - began) as f64 / (passes * frames) as f64;
            row.samples.push(ns);
        }
    }
    rows
}
