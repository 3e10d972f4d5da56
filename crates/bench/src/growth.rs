//! `growth`: a cluster begins with one node, grows to three and five, and shrinks to three again, under load.
//!
//! Nodes that are added only name the first one, as in the README; those that leave get SIGTERM. After each step the
//! benchmark waits until no partition moves any more, and counts the partitions that each node leads.

use crate::cores::Cores;
use crate::hosts::{measure, settled};
use crate::progress::Progress;
use crate::report::{Machine, print};
use crate::sdk_load::{Load, Served, Topics, servers_of};
use clap::Args;
use multibeam::Failure;
use multibeam::load::{Stopwatch, reserve_descriptors};
use multibeam::local_cluster::{BASE_PORTS, FEW_SHARDS, Layout, Nodes, begin};
use rustix::process::Signal;
use serde::Serialize;
use std::time::Duration;

/// Nodes after each step.
const SIZES: [usize; 3] = [3, 5, 3];
const NODES_MAX: u16 = 5;

/// Goal: the most partitions that a node leads, relative to the mean.
const IMBALANCE_MAX: f64 = 1.3;

/// Load before the first step, and after each one.
const STEADY: Duration = Duration::from_secs(2);

/// Time for the first node to start, and for a node to drain.
const STEP_MAX: Duration = Duration::from_secs(60);

const LOOK_EACH: Duration = Duration::from_millis(50);

#[derive(Debug, Args)]
pub(super) struct GrowthArgs {
    /// Clients, each with a topic of its own that it publishes and subscribes to.
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    clients: u32,
    /// First of the ports of the nodes.
    #[arg(long, value_name = "PORT", default_value_t = 17_400, value_parser = clap::value_parser!(u16).range(BASE_PORTS))]
    base_port: u16,
    /// Prints one JSON document.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Serialize)]
struct GrowthReport {
    version: &'static str,
    machine: Machine,
    clients: u32,
    steps: Vec<Step>,
    #[serde(flatten)]
    served: Served,
    is_met: bool,
}

#[derive(Debug, Serialize)]
struct Step {
    /// Partitions that each member leads.
    leaders: Vec<usize>,
    /// The highest of those, relative to the mean.
    imbalance: f64,
    settled_ms: u128,
    /// The longest time in which a client got no answer or no message.
    longest_wait_ms: u128,
}

pub(crate) fn growth(args: &GrowthArgs) -> Result<(), String> {
    reserve_descriptors(args.clients as usize)?;
    let layout =
        Layout::prepare(NODES_MAX, FEW_SHARDS, args.base_port, None)?.in_memory()?.beginning_with(1)?;
    let report = measure(&layout, async |nodes| resize_all(args, &layout, nodes).await)?;
    print(&report, args.json, &report.text())
}

async fn resize_all(
    args: &GrowthArgs,
    layout: &Layout,
    nodes: &mut Nodes<'_>,
) -> Result<GrowthReport, Failure> {
    let progress = Progress::new();
    begin(layout, nodes, STEP_MAX).await?;
    let load = Load::start(&servers_of(layout.initial()), args.clients as usize, Topics::Own).await?;
    tokio::time::sleep(STEADY).await;
    let (mut running, mut steps) = (layout.initial().len(), Vec::new());
    for size in SIZES {
        let watch = Stopwatch::start();
        (running..size).try_for_each(|index| nodes.start_again(index))?;
        for index in size..running {
            stop(nodes, index).await?;
        }
        running = size;
        let status = settled(layout, nodes, size).await?;
        let settled_ms = watch.elapsed().as_millis();
        tokio::time::sleep(STEADY).await;
        let leaders: Vec<usize> = status.members.iter().map(|member| member.leader_of).collect();
        let imbalance = (leaders.iter().max().unwrap_or(&0) * size) as f64 / status.records.len() as f64;
        let step = Step { leaders, imbalance, settled_ms, longest_wait_ms: load.longest_wait().as_millis() };
        progress.say(&step.line());
        steps.push(step);
    }
    let served = load.finish().await;
    Ok(GrowthReport {
        version: env!("CARGO_PKG_VERSION"),
        machine: Machine::here(Cores::NONE),
        clients: args.clients,
        is_met: served.is_whole() && steps.iter().all(|step| step.imbalance <= IMBALANCE_MAX),
        steps,
        served,
    })
}

async fn stop(nodes: &mut Nodes<'_>, index: usize) -> Result<(), String> {
    nodes.send(index, Signal::TERM);
    let ended = async {
        while !nodes.has_ended(index) {
            tokio::time::sleep(LOOK_EACH).await;
        }
    };
    let late = |_| format!("node {} did not stop within {} s", index + 1, STEP_MAX.as_secs());
    tokio::time::timeout(STEP_MAX, ended).await.map_err(late)
}

impl Step {
    fn line(&self) -> String {
        let Self { leaders, imbalance, settled_ms, longest_wait_ms } = self;
        format!(
            "{} nodes after {settled_ms} ms: they lead {leaders:?} partitions, at most {imbalance:.2} of the mean; a client \
             was without service for at most {longest_wait_ms} ms",
            leaders.len()
        )
    }
}

impl GrowthReport {
    fn text(&self) -> String {
        let Self { version, machine, clients, steps, served, is_met } = self;
        let steps: Vec<String> = steps.iter().map(Step::line).collect();
        format!(
            "multibeam {version}, {}\n{clients} clients, at first one node\n\n{}\n\n{}{}\n",
            machine.line(),
            steps.join("\n"),
            served.text(),
            if *is_met { "met" } else { "missed" }
        )
    }
}
