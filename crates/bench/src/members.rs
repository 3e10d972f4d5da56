//! `members`: what the size of a cluster costs while it has no clients, and whether it slows down a takeover.
//!
//! ```text
//!  for each size:  start ─► no partition moves ─► CPU time of all nodes ─► kill a node ─► all partitions are led ─► start it
//!                                                                              ▲─────────────── each run ───────────────┘
//! ```

use crate::accounting::{Accounts, cpu_ns_of, tcp_segments};
use crate::cores::Cores;
use crate::hosts::{measure, settled, status};
use crate::progress::Progress;
use crate::report::{Machine, print};
use crate::statistics::Summary;
use clap::Args;
use multibeam::Failure;
use multibeam::load::Stopwatch;
use multibeam::local_cluster::{FEW_SHARDS, Layout, Nodes, begin};
use multibeam_node::control::{ClusterStatus, MemberStatus};
use multibeam_node::linux::clock::Clock;
use multibeam_proto::cluster::{ClusterConfig, MEMBERS_MAX};
use serde::Serialize;
use std::time::Duration;

/// The nodes that begin the cluster, and vote.
const VOTERS: usize = 3;

/// Data connections are quiet a second after the last move.
const QUIET_AFTER: Duration = Duration::from_secs(2);

/// Time for the voters to start, and for a takeover.
const STEP_MAX: Duration = Duration::from_secs(60);

/// Pause between two looks at the controller during a takeover.
const LOOK_EACH: Duration = Duration::from_millis(2);

#[derive(Debug, Args)]
pub(super) struct MembersArgs {
    /// Nodes of each cluster; three of them vote.
    #[arg(long, value_name = "N", num_args = 1.., default_values_t = [5, 60], value_parser = clap::value_parser!(u16).range(3..=MEMBERS_MAX as i64))]
    nodes: Vec<u16>,
    /// Seconds during which CPU time is measured.
    #[arg(long, value_name = "N", default_value_t = 30, value_parser = clap::value_parser!(u16).range(1..=3600))]
    seconds: u16,
    /// Takeovers in each cluster; each takes some seconds.
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..=1000))]
    runs: u16,
    /// First of the ports of the nodes, which take 20 each.
    #[arg(long, value_name = "PORT", default_value_t = 17_400, value_parser = clap::value_parser!(u16).range(1024..=63_000))]
    base_port: u16,
    /// Prints one JSON document.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Serialize)]
struct MembersReport {
    version: &'static str,
    machine: Machine,
    clusters: Vec<Measured>,
}

#[derive(Debug, Serialize)]
struct Measured {
    nodes: usize,
    partitions: usize,
    metadata_bytes: usize,
    /// Heartbeats, lease requests and their acknowledgements; also those of other programs in the network namespace.
    tcp_segments_per_second: f64,
    /// Of one core: all nodes together, and the voters among them.
    cpu_percent: f64,
    voters_cpu_percent: f64,
    /// From each kill until all partitions had a leader again.
    takeovers_ms: Vec<f64>,
}

pub(crate) fn members(args: &MembersArgs) -> Result<(), String> {
    let mut clusters = Vec::new();
    for &size in &args.nodes {
        let layout =
            Layout::prepare(size, FEW_SHARDS, args.base_port, None)?.in_memory()?.beginning_with(VOTERS)?;
        clusters.push(measure(&layout, async |nodes| measure_cluster(args, &layout, nodes).await)?);
    }
    let report =
        MembersReport { version: env!("CARGO_PKG_VERSION"), machine: Machine::here(Cores::NONE), clusters };
    print(&report, args.json, &report.text())
}

async fn measure_cluster(
    args: &MembersArgs,
    layout: &Layout,
    nodes: &mut Nodes<'_>,
) -> Result<Measured, Failure> {
    let (progress, size) = (Progress::new(), layout.places.len());
    progress.case(&format!("{size} nodes"), f64::from(args.seconds) + 7.0 * f64::from(args.runs + 2));
    begin(layout, nodes, STEP_MAX).await?;
    (VOTERS..size).try_for_each(|index| nodes.start_again(index))?;
    let ClusterStatus { records, metadata_bytes, .. } = settled(layout, nodes, size).await?;
    tokio::time::sleep(QUIET_AFTER).await;

    let accounts: Vec<Accounts> = nodes.processes().filter_map(|(_, pid)| pid.map(Accounts::of)).collect();
    let read = || Ok::<_, String>([cpu_ns_of(&accounts)?, cpu_ns_of(&accounts[..VOTERS])?, tcp_segments()]);
    let (before, watch) = (read()?, Stopwatch::start());
    tokio::time::sleep(Duration::from_secs(args.seconds.into())).await;
    let (elapsed, after) = (watch.elapsed(), read()?);
    let [cpu_percent, voters_cpu_percent] =
        [0, 1].map(|at| (after[at] - before[at]) as f64 * 100.0 / elapsed.as_nanos() as f64);
    let tcp_segments_per_second = (after[2] - before[2]) as f64 / elapsed.as_secs_f64();

    let mut takeovers_ms = Vec::new();
    for run in 0..args.runs {
        progress.run(run.into(), args.runs.into());
        let status = settled(layout, nodes, size).await?;
        // The same places between two heartbeats for each size, since they decide most of the time.
        let phase =
            ClusterConfig::default().heartbeat * (2 * u32::from(run) + 1) / (2 * u32::from(args.runs));
        takeovers_ms.push(take_over(layout, nodes, &status, phase).await?.as_secs_f64() * 1e3);
    }
    Ok(Measured {
        nodes: size,
        partitions: records.len(),
        metadata_bytes,
        tcp_segments_per_second,
        cpu_percent,
        voters_cpu_percent,
        takeovers_ms,
    })
}

/// Kills the node that leads most partitions, except the controller, this long after a heartbeat, and starts it again.
async fn take_over(
    layout: &Layout,
    nodes: &mut Nodes<'_>,
    before: &ClusterStatus,
    phase: Duration,
) -> Result<Duration, String> {
    let index_of = |member: &MemberStatus| {
        layout.places.iter().position(|place| place.clients.to_string() == member.clients)
    };
    let controller = before.members.iter().find(|member| member.node == before.leader).and_then(index_of);
    // The first node is the one that `settled` asks.
    let may_fail = |member: &&MemberStatus| ![controller, Some(0)].contains(&index_of(member));
    let victim = before.members.iter().filter(may_fail).max_by_key(|member| member.leader_of);
    let (Some(controller), Some(victim), Some(index)) = (controller, victim, victim.and_then(index_of))
    else {
        return Err("the cluster has no controller".to_owned());
    };
    tokio::time::sleep(QUIET_AFTER).await;
    let now = Clock::start().now();
    tokio::time::sleep((now.next_multiple(ClusterConfig::default().heartbeat) + phase).since(now)).await;
    let watch = Stopwatch::start();
    nodes.kill(index);
    while watch.elapsed() < STEP_MAX {
        let records = status(layout, controller).await?.records;
        if records.iter().all(|record| !record.leader.is_empty() && record.leader != victim.node) {
            let elapsed = watch.elapsed();
            return nodes.start_again(index).map(|()| elapsed);
        }
        tokio::time::sleep(LOOK_EACH).await;
    }
    Err(format!("partitions of a killed node have no leader after {} s", STEP_MAX.as_secs()))
}

impl Measured {
    fn line(&self) -> String {
        let Self {
            nodes,
            partitions,
            metadata_bytes,
            tcp_segments_per_second,
            cpu_percent,
            voters_cpu_percent,
            takeovers_ms,
        } = self;
        let median = Summary::of(takeovers_ms.iter().copied()).map_or(0.0, |summary| summary.median);
        let longest = takeovers_ms.iter().copied().fold(0.0, f64::max);
        format!(
            "{nodes} nodes, {partitions} partitions, {metadata_bytes} B of metadata: {cpu_percent:.1} % of a core, \
             the voters {voters_cpu_percent:.1} %; {tcp_segments_per_second:.0} TCP segments/s; \
             {} takeovers: median {median:.0} ms, at most {longest:.0} ms\n",
            takeovers_ms.len()
        )
    }
}

impl MembersReport {
    fn text(&self) -> String {
        let lines: String = self.clusters.iter().map(Measured::line).collect();
        format!("multibeam {}, {}\n\n{lines}", self.version, self.machine.line())
    }
}
