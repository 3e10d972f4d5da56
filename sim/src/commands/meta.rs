//! Command `meta`: checks that a run depends on its seed only, by comparing traces of several processes.

use super::sweep::{cpu_seconds, speed};
use crate::commands::run_seed;
use crate::run::Options;
use crate::run::Outcome;
use anyhow::{Context as _, Result};
use std::ops::Range;
use std::process::Command;

/// Returns whether all runs of each seed were identical.
pub(super) fn meta(seeds: Range<u64>) -> Result<bool> {
    let mut hashes = std::collections::BTreeSet::new();
    let count = seeds.end - seeds.start;
    let mut same = true;
    let mut simulated_ms = 0;
    let before = cpu_seconds();
    for seed in seeds {
        let first = fresh(seed)?;
        let second = fresh(seed)?;
        let here = run_seed(seed, Options::default());
        let again = run_seed(seed, Options::default());
        simulated_ms += here.simulated_ms + again.simulated_ms;
        let all = [&first.hash, &second.hash, &here.hash, &again.hash];
        if all.iter().any(|hash| **hash != first.hash) {
            same = false;
            println!("seed {seed}: DIFFERS: {all:?}");
            println!("{}", first_difference(seed)?);
        }
        hashes.insert(first.hash);
    }
    println!(
        "{count} seeds, each in two fresh processes and twice in this one: {}",
        if same { "identical" } else { "DIFFERENT" }
    );
    let cpu = before.zip(cpu_seconds()).map(|(before, after)| after - before);
    let simulated = simulated_ms as f64 / 1000.0;
    let speed = speed(simulated, cpu);
    println!("{} distinct traces; in this process {simulated:.0} simulated seconds{speed}", hashes.len());
    Ok(same && hashes.len() as u64 == count)
}

fn child(seed: u64, flag: &str) -> Result<Vec<u8>> {
    let program = std::env::current_exe()?;
    let arguments = ["run", "--seed", &seed.to_string(), flag];
    let output = Command::new(program).args(arguments).output()?;
    Ok(output.stdout)
}

fn fresh(seed: u64) -> Result<Outcome> {
    serde_json::from_slice(&child(seed, "--json")?).with_context(|| format!("seed {seed} in a fresh process"))
}

/// Repeats both runs with a trace and describes the first difference.
fn first_difference(seed: u64) -> Result<String> {
    let child = String::from_utf8_lossy(&child(seed, "--trace")?).into_owned();
    let here = run_seed(seed, Options { keep_trace: true, ..Options::default() });
    let theirs: Vec<&str> = child.lines().collect();
    let differs = here.trace.iter().zip(&theirs).position(|(a, b)| a != b);
    Ok(match differs {
        None => format!("  both traces are equal when repeated ({} lines)", here.trace.len()),
        Some(at) => {
            let before = &here.trace[at.saturating_sub(5)..at];
            format!("  {}\n  here:  {}\n  there: {}", before.join("\n  "), here.trace[at], theirs[at])
        }
    })
}
