//! `multibeam flame`: writes the flame graph of the slowest turns of a node.

use super::Failure;
use super::admin_client::{AdminArgs, Question, ask, print_answer};
use super::why::text;
use clap::Args;
use serde_json::Value;
use std::path::PathBuf;
use std::time::Duration;

const EXAMPLES: &str = "Examples:
  multibeam flame
  multibeam flame --off-cpu --seconds 20 --out waits.svg
  multibeam flame --all --folded";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct FlameArgs {
    /// Include all turns of the event loops, instead of only the slowest 1 %.
    #[arg(long)]
    all: bool,
    /// Number of seconds of samples to include.
    #[arg(long, value_name = "N", default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=60))]
    seconds: u64,
    /// Also sample waits for locks, disks and the processor. Sampling then starts now, instead of using past samples.
    #[arg(long)]
    off_cpu: bool,
    /// File for the SVG.
    #[arg(long, value_name = "FILE", default_value = "flame.svg")]
    out: PathBuf,
    /// Print folded stacks with their microseconds instead, for other tools.
    #[arg(long, conflicts_with_all = ["out", "json"])]
    folded: bool,
    #[command(flatten)]
    admin: AdminArgs,
    /// Print JSON instead.
    #[arg(long, conflicts_with = "out")]
    json: bool,
}

pub(super) fn flame(args: &FlameArgs) -> Result<(), Failure> {
    let seconds = args.seconds.to_string();
    if args.off_cpu {
        ask(
            &args.admin,
            &Question::Query(
                "/flame",
                vec![("seconds", "0".to_owned()), ("off_cpu_seconds", seconds.clone())],
            ),
        )?;
        eprintln!("sampling for {seconds} s");
        std::thread::sleep(Duration::from_secs(args.seconds));
    }
    let answer = ask(
        &args.admin,
        &Question::Query("/flame", vec![("all", args.all.to_string()), ("seconds", seconds)]),
    )?;
    let graph: Value = serde_json::from_str(&answer).unwrap_or_default();
    for note in ["note", "warning"].into_iter().filter_map(|key| graph[key].as_str()) {
        eprintln!("multibeam: {note}");
    }
    if !args.folded && !args.json {
        let written = std::fs::write(&args.out, graph["svg"].as_str().unwrap_or_default());
        written.map_err(|error| format!("can't write {}: {error}", args.out.display()))?;
    }
    print_answer(&answer, args.json, |graph| match graph["stacks_us"].as_object().filter(|_| args.folded) {
        Some(stacks) => stacks.iter().map(|(stack, us)| format!("{stack} {us}\n")).collect(),
        None => format!("{}\nwritten to {}\n", text(&graph["title"]), args.out.display()),
    });
    Ok(())
}
