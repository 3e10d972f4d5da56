//! A short sweep passes, and its runs differ.

use multibeam_model::mutations::Mutation;
use multibeam_sim::commands::{Summary, in_parallel, run_seed};
use multibeam_sim::draw::plain_plan;
use multibeam_sim::plan::{ClusterPlan, FaultEvent};
use multibeam_sim::run::{Options, run_plan};
use std::collections::BTreeSet;

/// Plans of both kinds. `.ci/run` has a longer sweep.
const SEEDS: u64 = 3;

#[test]
fn short_sweep_passes() {
    let jobs = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let mut summary = Summary::default();
    let mut hashes = BTreeSet::new();
    let mut failed = Vec::new();
    let run = |seed| run_seed(seed, Options::default());
    in_parallel(0..SEEDS, jobs, run, |outcome| {
        summary.add(&multibeam_sim::draw::plan(outcome.seed), &outcome);
        hashes.insert((outcome.hash.clone(), outcome.external_hash));
        if !outcome.failures.is_empty() {
            failed.push(outcome.line());
        }
    });
    assert!(failed.is_empty(), "{}", failed.join("\n"));
    let (full, external): (BTreeSet<_>, BTreeSet<_>) = hashes.into_iter().unzip();
    assert_eq!([full.len() as u64, external.len() as u64], [SEEDS; 2], "two seeds made the same run");
    assert!(summary.hits.len() > 5, "hardly any faults: {:?}", summary.hits);
}

#[test]
fn trace_has_a_line_for_each_event() {
    let traced = run_seed(3, Options { keep_trace: true, ..Options::default() });
    assert_eq!(traced.trace.len() as u64, traced.events);
}

#[test]
fn watchdog_reports_a_shard_whose_internal_client_is_stuck() {
    let mut plan = plain_plan(0, ClusterPlan::single_node());
    // No restart may reset the watchdog.
    plan.faults.retain(|(_, fault)| matches!(fault, FaultEvent::Client(_)));
    plan.host.disk_fails_percent = 0;
    plan.heal_at_ms = 12_000;
    let outcome =
        run_plan(&plan, Options { mutation: Some(Mutation::InternalClientNotWoken), ..Options::default() });
    assert!(outcome.line().contains("the node is stuck; shard"), "{}", outcome.line());
}
