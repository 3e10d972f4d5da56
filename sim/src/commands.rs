//! Command line of `multibeam-sim`.

mod cases;
mod child;
mod meta;
mod mutations;
mod picture;
mod rehearse;
mod shrink;
mod summary;
mod sweep;

pub use summary::Summary;
pub use sweep::in_parallel;

use crate::plan::{FaultEvent, Plan, PlanKind};
use crate::run::{Options, Outcome, run_plan};
use anyhow::{Context as _, Result, bail};
use clap::{Parser, Subcommand};
use multibeam_model::mutations::Mutation;
use multibeam_node::config::LogFilter;
use std::io::{ErrorKind, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// Runs Multibeam nodes and their clients in a deterministic simulation.
#[derive(Debug, Parser)]
#[command(name = "multibeam-sim", version)]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show what happens to your own cluster when a node, a disk or a zone fails
    Rehearse(rehearse::RehearseArgs),
    /// Run one seed and print its log
    Run {
        /// Seed to run
        #[arg(long)]
        seed: Option<u64>,
        /// Run the plan in this file in place of the seed's own
        #[arg(long, value_name = "FILE")]
        plan: Option<PathBuf>,
        /// Print every traced event in place of the log
        #[arg(long)]
        trace: bool,
        /// Print the plan without running it
        #[arg(long)]
        print_plan: bool,
        /// Inject this bug
        #[arg(long, value_parser = mutation)]
        mutation: Option<Mutation>,
        /// Print the result as JSON in place of the log
        #[arg(long)]
        json: bool,
        /// Log events of nodes up to this level, such as debug, or info,replication=debug for one module
        #[arg(long, value_name = "LEVELS", default_value = "info")]
        log_level: LogFilter,
        /// Draw the time-line of the run into this file
        #[arg(long, value_name = "FILE", conflicts_with = "print_plan")]
        svg: Option<PathBuf>,
    },
    /// Run many seeds and report those that fail
    Sweep {
        /// Range of seeds, end excluded: 0..300. Even seeds give production plans, and odd ones stress plans
        #[arg(long, value_parser = seeds)]
        seeds: Range<u64>,
        /// Begin no further seed after this time
        #[arg(long, value_name = "N")]
        minutes: Option<u64>,
        /// Seeds to run at a time [default: number of cores]
        #[arg(long)]
        jobs: Option<usize>,
        /// Inject this bug
        #[arg(long, value_parser = mutation)]
        mutation: Option<Mutation>,
        /// Print the result as JSON
        #[arg(long)]
        json: bool,
    },
    /// Check determinism: run each seed in several processes and compare the traces
    Meta {
        /// Range of seeds, end excluded: 0..20
        #[arg(long, value_parser = seeds)]
        seeds: Range<u64>,
    },
    /// Run the test cases that have handwritten plans, the plans of former bugs, and the known failures
    Cases {
        /// Run only the cases whose names contain this text
        filter: Option<String>,
        /// Cases to run at a time [default: number of cores]
        #[arg(long)]
        jobs: Option<usize>,
    },
    /// Inject each known bug and check that seeds catch it
    Mutations {
        /// Only print each bug with its name and with what it tests
        #[arg(long, exclusive = true)]
        list: bool,
        /// Range of seeds to try, end excluded
        #[arg(long, value_parser = seeds, default_value = "0..2000")]
        seeds: Range<u64>,
        /// Inject only this bug
        #[arg(long, value_parser = mutation)]
        only: Option<Mutation>,
        /// Seeds that must catch each bug
        #[arg(long, value_name = "N", default_value_t = 1)]
        catches: usize,
        /// Begin with the bug at this position of the list, and wrap around at its end
        #[arg(long, value_name = "N", default_value_t = 0)]
        first: usize,
        /// Begin no further bug after this time
        #[arg(long, value_name = "N")]
        minutes: Option<u64>,
        /// Bugs to check at a time [default: number of cores]
        #[arg(long)]
        jobs: Option<usize>,
    },
    /// Reduce the plan of a failing seed to the faults that it needs, and print it
    Shrink {
        /// Seed that fails
        #[arg(long)]
        seed: Option<u64>,
        /// Reduce the plan in this file in place of the seed's own
        #[arg(long, value_name = "FILE")]
        plan: Option<PathBuf>,
        /// Inject this bug
        #[arg(long, value_parser = mutation)]
        mutation: Option<Mutation>,
        /// Log events of nodes up to this level, such as debug, or info,replication=debug for one module
        #[arg(long, value_name = "LEVELS", default_value = "info")]
        log_level: LogFilter,
        /// Draw the time-line of the reduced run into this file
        #[arg(long, value_name = "FILE")]
        svg: Option<PathBuf>,
    },
}

fn seeds(text: &str) -> Result<Range<u64>> {
    let parts = text.split_once("..").and_then(|(a, b)| Some(a.parse().ok()?..b.parse().ok()?));
    parts.filter(|range| !range.is_empty()).context("expected a range of seeds such as 0..300")
}

fn mutation(name: &str) -> Result<Mutation> {
    let names = || Mutation::ALL.iter().map(|mutation| mutation.name()).collect::<Vec<_>>().join(", ");
    Mutation::by_name(name).with_context(|| format!("unknown mutation; expected one of {}", names()))
}

fn jobs(wanted: Option<usize>) -> usize {
    wanted.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, std::num::NonZero::get)).max(1)
}

pub fn main() -> ExitCode {
    let result = match Cli::parse().command {
        Command::Rehearse(args) => rehearse::rehearse(&args),
        Command::Run { plan, seed, print_plan: true, .. } => load(seed, plan).and_then(|plan| print(&plan)),
        Command::Run { seed, plan, trace, mutation, json, log_level, svg, .. } => {
            let log = (!trace && !json).then_some(&log_level);
            let options = Options { mutation, keep_trace: trace, keep_timeline: svg.is_some(), log };
            load(seed, plan).and_then(|plan| run(&plan, options, json, svg.as_deref()))
        }
        Command::Sweep { seeds, minutes, jobs: wanted, mutation, json } => {
            sweep::sweep(seeds, minutes, jobs(wanted), mutation, json)
        }
        Command::Cases { filter, jobs: wanted } => {
            cases::run_cases(&filter.unwrap_or_default(), jobs(wanted))
        }
        Command::Meta { seeds } => meta::meta(seeds),
        Command::Mutations { list: true, .. } => {
            for mutation in Mutation::ALL {
                println!("{:<28} {}", mutation.name(), mutation.description());
            }
            Ok(true)
        }
        Command::Mutations { seeds, only, catches, first, minutes, jobs: wanted, list: false } => {
            mutations::check_mutations(&seeds, only, catches, first, minutes, jobs(wanted))
        }
        Command::Shrink { seed, plan, mutation, log_level, svg } => {
            load(seed, plan).and_then(|plan| shrink::shrink(plan, mutation, &log_level, svg.as_deref()))
        }
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("multibeam-sim: {error:#}");
            ExitCode::from(2)
        }
    }
}

/// Runs the plan of a seed in this process. See [`run_plan`] for how far that can be repeated.
#[must_use]
pub fn run_seed(seed: u64, options: Options) -> Outcome {
    run_plan(&crate::draw::plan(seed), options)
}

fn load(seed: Option<u64>, path: Option<PathBuf>) -> Result<Plan> {
    match (seed, path) {
        (Some(seed), None) => Ok(crate::draw::plan(seed)),
        (seed, Some(path)) => {
            let plan = read_plan(&path)?;
            Ok(Plan { seed: seed.unwrap_or(plan.seed), ..plan })
        }
        (None, None) => bail!("--seed or --plan is required"),
    }
}

fn read_plan(path: &Path) -> Result<Plan> {
    let text = std::fs::read_to_string(path).with_context(|| path.display().to_string())?;
    let plan = serde_json::from_str(&text).with_context(|| path.display().to_string())?;
    match find_mistake(&plan) {
        Some(mistake) => bail!("{}: {mistake}", path.display()),
        None => Ok(plan),
    }
}

/// Finds the mistakes in an edited plan that would hang a run, or look like a failure of the server.
fn find_mistake(plan: &Plan) -> Option<String> {
    if plan.network.tick_ms == 0 {
        return Some("network.tick_ms must be at least 1".to_owned());
    }
    if plan.network.latency_ms_min > plan.network.latency_ms_max {
        return Some("network.latency_ms_min must not exceed network.latency_ms_max".to_owned());
    }
    let nodes = plan.cluster.nodes + usize::from(plan.cluster.foreign_node);
    plan.faults.iter().find_map(|(at_ms, event)| {
        let FaultEvent::Node(fault) = event else { return None };
        let node = fault.affected(nodes).0.into_iter().find(|node| *node >= nodes)?;
        Some(format!("the fault at {at_ms} ms names node {node}; use a number below {nodes}"))
    })
}

fn to_json<T: serde::Serialize>(value: &T) -> Result<String> {
    Ok(serde_json::to_string_pretty(value)?)
}

/// Writes to standard output. It is not an error if the reader has stopped reading, as `head` does.
fn print_text(text: &str) -> Result<()> {
    match std::io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error).context("can't print the result"),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Prints a plan as JSON with one line for each field, which keeps the files in `sim/plans` short.
fn print(plan: &Plan) -> Result<bool> {
    let value = serde_json::to_value(plan)?;
    let fields = value.as_object().context("a plan is not a JSON object")?;
    let lines: Vec<String> = fields.iter().map(|(name, value)| format!("  \"{name}\": {value}")).collect();
    print_text(&format!("{{\n{}\n}}\n", lines.join(",\n")))?;
    Ok(true)
}

fn run(plan: &Plan, options: Options, json: bool, svg: Option<&Path>) -> Result<bool> {
    let outcome = run_plan(plan, options);
    let result =
        if json { to_json(&outcome)? } else { format!("{}\n{}", describe(plan, &outcome), outcome.line()) };
    for line in outcome.log.iter().chain(&outcome.trace).chain([&result]) {
        print_text(&format!("{line}\n"))?;
    }
    picture::write(&outcome, svg)?;
    Ok(outcome.failures.is_empty())
}

/// Says how a run was judged: the kind of its plan, and the allowed anomalies that it has used.
fn describe(plan: &Plan, outcome: &Outcome) -> String {
    let kind = match plan.kind() {
        PlanKind::Production => "production plan",
        PlanKind::Stress => "stress plan",
        PlanKind::Rehearsal => "rehearsal",
    };
    let anomalies: Vec<String> =
        outcome.anomalies.iter().map(|(name, uses)| format!("{name} {uses}")).collect();
    let anomalies = if anomalies.is_empty() { "none".to_owned() } else { anomalies.join(", ") };
    format!("{kind}; anomalies allowed: {anomalies}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::NodeFault;

    #[test]
    fn edited_plan_that_cannot_run_is_refused() {
        let edits: [fn(&mut Plan); 3] = [
            |plan| plan.network.tick_ms = 0,
            |plan| plan.network.latency_ms_min = 1_000,
            |plan| plan.faults.push((0, FaultEvent::Node(NodeFault::Pause { node: 99, for_ms: 1 }))),
        ];
        for edit in edits {
            let mut plan = crate::draw::plan(13);
            assert_eq!(find_mistake(&plan), None);
            edit(&mut plan);
            assert!(find_mistake(&plan).is_some());
        }
    }
}
