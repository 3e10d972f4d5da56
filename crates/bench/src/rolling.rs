//! `rolling`: restarts all nodes of a cluster, one after the other, as an operator would. Only `/readyz` decides when the next
//! one follows.
//!
//! ```text
//!  store the history ─► clients publish and subscribe ─► for each node: SIGTERM ─► start ─► all are ready ─► read the history
//!                       └──────────── longest time without an answer or a delivery ────────────┘        at each node
//! ```
//!
//! With `--from`, the nodes run another build at first, and each restart updates one.

mod history;
mod report;

use crate::progress::Progress;
use crate::report::print;
use crate::sdk_load::{Load, Topics, servers_of};
use clap::Args;
use history::History;
use multibeam::Failure;
use multibeam::admin_client::Question;
use multibeam::load::{Stopwatch, reserve_descriptors};
use multibeam::local_cluster::{FEW_SHARDS, Layout, Nodes, begin};
use report::{Restart, RollingReport};
use rustix::process::Signal;
use std::path::PathBuf;
use std::time::Duration;

/// The smallest cluster that keeps a majority without one node.
const NODES: u16 = 3;

const SETTINGS: &str = "\n[limits]\nmessages_bytes_max = 8589934592\n\n[[class]]\npattern = \"history.*\"\npartitions = 16\n\
     retain_messages = 65536\nretain_bytes = 67108864\n";

/// Pause between two looks at the cluster.
const LOOK_EACH: Duration = Duration::from_millis(50);

/// Load before the first restart, and after the last one.
const STEADY: Duration = Duration::from_secs(2);

const BEGIN_MAX: Duration = Duration::from_secs(60);

/// A node has to get all messages again.
const STEP_MAX: Duration = Duration::from_secs(300);

#[derive(Debug, Args)]
pub(super) struct RollingArgs {
    /// Clients, each with a topic of its own that it publishes and subscribes to.
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    clients: u32,
    /// Stored messages in MiB.
    #[arg(long, value_name = "N", default_value_t = 1024, value_parser = clap::value_parser!(u32).range(64..=4096))]
    history: u32,
    /// Program that the nodes run before their restart.
    #[arg(long, value_name = "PROGRAM")]
    from: Option<PathBuf>,
    /// Prints one JSON document.
    #[arg(long)]
    json: bool,
}

pub(crate) fn rolling(args: &RollingArgs) -> Result<(), String> {
    reserve_descriptors(args.clients as usize)?;
    let mut layout = Layout::prepare(NODES, FEW_SHARDS, 7400, None)?.in_memory()?.on_hosts(SETTINGS)?;
    if let Some(program) = &args.from {
        let program = program.canonicalize().map_err(|error| format!("{}: {error}", program.display()))?;
        layout.places.iter_mut().for_each(|place| place.program.clone_from(&program));
    }
    let report = crate::hosts::measure(&layout, async |nodes| restart_all(args, &layout, nodes).await)?;
    print(&report, args.json, &report.text())
}

async fn restart_all(
    args: &RollingArgs,
    layout: &Layout,
    nodes: &mut Nodes<'_>,
) -> Result<RollingReport, Failure> {
    let progress = Progress::new();
    begin(layout, nodes, BEGIN_MAX).await?;
    progress.say(&format!("storing {} MiB", args.history));
    let history = History::store(layout, args.history).await?;
    progress.say(&format!("connecting {} clients", args.clients));
    let load = Load::start(&servers_of(&layout.places), args.clients as usize, Topics::Own).await?;
    tokio::time::sleep(STEADY).await;
    let program = std::env::current_exe().map_err(|error| format!("can't find this program: {error}"))?;
    let mut restarts = Vec::new();
    for (index, place) in layout.places.iter().enumerate() {
        let watch = Stopwatch::start();
        nodes.send(index, Signal::TERM);
        while !nodes.has_ended(index) {
            wait(layout, &watch, "a node did not stop").await?;
        }
        let stopped = watch.elapsed();
        nodes.set_program(index, program.clone());
        nodes.start_again(index)?;
        while !are_ready(layout).await {
            wait(layout, &watch, "the nodes are not ready").await?;
        }
        let restart = Restart { stopped, ready: watch.elapsed(), longest_wait: load.longest_wait() };
        progress.say(&format!("{}: {}", place.name, restart.line()));
        restarts.push(restart);
    }
    tokio::time::sleep(STEADY).await;
    let served = load.finish().await;
    let mut histories = Vec::new();
    for place in &layout.places {
        progress.say(&format!("reading the history at {}", place.name));
        histories.push(history.read(place).await?);
    }
    Ok(RollingReport::new(args, &restarts, &served, &histories))
}

async fn wait(layout: &Layout, watch: &Stopwatch, what: &str) -> Result<(), Failure> {
    if watch.elapsed() > STEP_MAX {
        layout.keep();
        let seconds = STEP_MAX.as_secs();
        let folder = layout.folder.display();
        return Err(format!("{what} after {seconds} s; {folder} has the logs").into());
    }
    tokio::time::sleep(LOOK_EACH).await;
    Ok(())
}

async fn are_ready(layout: &Layout) -> bool {
    for place in &layout.places {
        if !layout.ask(place, &Question::Look("/readyz")).await.is_ok_and(|answer| answer.is_good()) {
            return false;
        }
    }
    true
}
