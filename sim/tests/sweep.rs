//! A short sweep passes, and its runs differ.

use multibeam_sim::commands::sweep_with;
use multibeam_sim::report::Summary;
use multibeam_sim::run::{Options, run_seed};
use std::collections::BTreeSet;

#[test]
fn short_sweep_passes() {
    let jobs = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let mut summary = Summary::default();
    let mut hashes = BTreeSet::new();
    let mut failed = Vec::new();
    sweep_with(0..24, jobs, Options::default(), |outcome| {
        summary.add(&outcome);
        hashes.insert(outcome.hash.clone());
        if !outcome.failures.is_empty() {
            failed.push(outcome.line());
        }
        true
    });
    assert!(failed.is_empty(), "{}", failed.join("\n"));
    assert_eq!(hashes.len(), 24, "two seeds made the same run");
    assert!(summary.hits.len() > 5, "hardly any faults: {:?}", summary.hits);
}

/// Seeds that once found a bug in a node or an oracle. Useful as long as plans are drawn in the same way.
const FOUND: &[u64] = &[
    40, 142, 182, 209, 333, 770, 904, 1075, 1315, 1337, 2042, 2215, 2285, 2583, 2793, 2813, 3047, 3698, 4177,
    4679, 4954,
];

#[test]
fn seeds_of_former_bugs_pass() {
    for &seed in FOUND {
        let outcome = run_seed(seed, Options::default());
        assert!(outcome.failures.is_empty(), "{}", outcome.line());
    }
}

#[test]
fn trace_does_not_change_run() {
    let traced = run_seed(3, Options { keep_trace: true, ..Options::default() });
    let plain = run_seed(3, Options::default());
    assert_eq!(traced.hash, plain.hash);
    assert_eq!(traced.trace.len() as u64, traced.events);
}
