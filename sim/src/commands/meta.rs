//! Command `meta`: checks that a run depends on its seed only, by comparing traces of several processes.

use super::child;
use super::sweep::{cpu_seconds, speed};
use crate::plan::Plan;
use anyhow::Result;
use std::ops::Range;

/// The number of processes that run each seed.
const RUNS: usize = 4;

/// Returns whether all runs of each seed were identical.
pub(super) fn meta(seeds: Range<u64>) -> Result<bool> {
    let mut hashes = std::collections::BTreeSet::new();
    let count = seeds.end - seeds.start;
    let mut same = true;
    let mut simulated_ms = 0;
    let before = cpu_seconds();
    for seed in seeds {
        let plan = crate::draw::plan(seed);
        let outcomes = [(); RUNS].map(|()| child::outcome(&plan, None));
        simulated_ms += outcomes.iter().map(|outcome| outcome.simulated_ms).sum::<u64>();
        let all = outcomes.each_ref().map(|outcome| &outcome.hash);
        if all[0].is_empty() {
            same = false;
            println!("{}", outcomes[0].line());
        } else if all.iter().any(|hash| *hash != all[0]) {
            same = false;
            println!("seed {seed}: DIFFERS: {all:?}");
            println!("{}", first_difference(&plan)?);
        }
        hashes.insert(all[0].clone());
    }
    println!("{count} seeds, each in {RUNS} processes: {}", if same { "identical" } else { "DIFFERENT" });
    let cpu = before.zip(cpu_seconds()).map(|(before, after)| after - before);
    let simulated = simulated_ms as f64 / 1000.0;
    let speed = speed(simulated, cpu);
    println!("{} distinct traces; {simulated:.0} simulated seconds{speed}", hashes.len());
    Ok(same && hashes.len() as u64 == count)
}

/// Repeats two runs with a trace and describes the first difference.
fn first_difference(plan: &Plan) -> Result<String> {
    let trace = || -> Result<Vec<String>> {
        let output = child::run(plan, None, &["--trace"])?;
        Ok(String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect())
    };
    let first = trace()?;
    let second = trace()?;
    Ok(match first.iter().zip(&second).position(|(a, b)| a != b) {
        None => format!("  both traces are equal when repeated ({} lines)", first.len()),
        Some(at) => {
            let before = &first[at.saturating_sub(5)..at];
            format!("  {}\n  first:  {}\n  second: {}", before.join("\n  "), first[at], second[at])
        }
    })
}
