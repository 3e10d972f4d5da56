//! `failover`: how long clients are without service when a node is killed, stopped or cut off, and whether
//! they lose messages.
//!
//! Three nodes run on hosts of their own (network namespaces). One run:
//!
//! ```text
//!  all replicas in sync ─► load at all nodes ─► fault ─► every client is served again ─► count ─► repair ─►
//! …
//!                                                 │ 0        ├─ next acknowledged publish
//!                                                 │          └─ next delivery
//! ```
//!
//! The node that fails leads the partition of the load. It is the controller as well, or another node. Each
//! client publishes and subscribes to the same topic, and a third of them is connected to each node.

mod report;

use crate::cores::Cores;
use crate::jetstream::{Jetstream, Storage};
use crate::processes::new_folder;
use crate::progress::ProgressDisplay;
use crate::report::print;
use crate::sdk_load::{Load, Recovery, Served, Topics, connect, partition_of, servers_of};
use anyhow::{Context as _, Result, bail};
use clap::{Args, ValueEnum};
use multibeam::admin_client::Question;
use multibeam::load::Stopwatch;
use multibeam::local_cluster::{FEW_SHARDS, LINKS_BRIDGE, Layout, Nodes, begin};
use multibeam_node::control::ClusterStatus;
use report::FailoverReport;
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The smallest cluster that keeps a majority without one node.
const NODES: u16 = 3;

/// Clients whose first server is the same node.
const CLIENTS_EACH: usize = 2;

/// Topics among which one is led by the node that fails.
const TOPICS: usize = 24;

/// The heartbeat interval of clients, by which they notice a node that is silent, and messages that are kept
/// until they have another one.
const SETTINGS: &str = "\n[limits]\nheartbeat_interval_ms = 1000\n\n[[class]]\npattern = \"failover.*\"\n\
    partitions = 16\nretain_messages = 65536\nretain_bytes = 67108864\n";

/// Pause between two looks at the cluster or the clients.
const LOOK_EACH: Duration = Duration::from_millis(20);

/// Each step takes some seconds.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Faults are shifted by this against the heartbeats of the nodes from run to run, and repeat after 150 ms.
const PHASE_STEP_MS: u32 = 37;
const PHASES_MS: u32 = 150;

/// The first port of the NATS servers.
const NATS_PORT: u16 = 18_400;

/// Load before the fault.
const BEFORE: Duration = Duration::from_millis(300);

#[derive(Debug, Args)]
pub(super) struct FailoverArgs {
    /// Runs of each case; each takes some seconds.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 30,
        value_parser = clap::value_parser!(u16).range(1..=10_000)
    )]
    runs: u16,
    /// Only these faults.
    #[arg(long, value_enum, num_args = 1..)]
    fault: Vec<Fault>,
    /// Only these victims.
    #[arg(long, value_enum, num_args = 1..)]
    victim: Vec<Victim>,
    /// Also kills and stops the leader of a JetStream stream with three replicas, in a new cluster for each
    /// run.
    #[arg(long, value_name = "nats-server")]
    nats: Option<PathBuf>,
    /// Prints one JSON document.
    #[arg(long)]
    json: bool,
}

/// What happens to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Fault {
    /// SIGKILL.
    Kill,
    /// SIGSTOP.
    Stop,
    /// Its cables are pulled, those to clients as well.
    Cut,
}

/// The node that fails; it leads the partition in any case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Victim {
    Leader,
    Controller,
}

/// Result of one run.
#[derive(Debug)]
struct Observed {
    /// The slowest clients of the surviving nodes, and of the node that failed.
    surviving: Recovery,
    failed: Recovery,
    served: Served,
}

/// Runs of one fault and victim.
#[derive(Debug)]
struct Measured {
    fault: Fault,
    victim: Victim,
    runs: Vec<Observed>,
}

pub(crate) fn failover(args: &FailoverArgs) -> Result<()> {
    let layout = Layout::prepare(NODES, FEW_SHARDS, 7400, None)?.in_memory()?.on_hosts(SETTINGS)?;
    let measured = crate::hosts::measure(&layout, async |nodes| measure_all(args, &layout, nodes).await)?;
    let nats = args.nats.as_deref().map_or(Ok(Vec::new()), |program| measure_nats(args, program))?;
    let report = FailoverReport::new(&measured, &nats);
    print(&report, args.json, &report.text())
}

/// For each fault, the times until a publish at a surviving server was acknowledged.
fn measure_nats(args: &FailoverArgs, program: &Path) -> Result<Vec<(Fault, Vec<Duration>)>> {
    let progress = ProgressDisplay::new();
    let runs = usize::from(args.runs);
    let measure = |(fault, signal): (Fault, Signal)| {
        progress.case(&format!("NATS, {}", fault.label()), 10.0 * runs as f64);
        let run = |run| {
            progress.run(run, runs);
            let folder = new_folder()?;
            let cluster =
                Jetstream::start(program, NATS_PORT, folder.path(), 3, Storage::Memory, &Cores::NONE)?;
            cluster.fail_leader(signal)
        };
        Ok((fault, (0..runs).map(run).collect::<Result<_, _>>()?))
    };
    let faults = [(Fault::Kill, Signal::KILL), (Fault::Stop, Signal::STOP)];
    faults
        .into_iter()
        .filter(|(fault, _)| args.fault.is_empty() || args.fault.contains(fault))
        .map::<Result<_>, _>(measure)
        .collect()
}

async fn measure_all(args: &FailoverArgs, layout: &Layout, nodes: &mut Nodes<'_>) -> Result<Vec<Measured>> {
    let progress = ProgressDisplay::new();
    begin(layout, nodes, STEP_TIMEOUT).await?;
    let partitions = partitions(layout).await?;
    let chosen = |list: &[Fault], fault| list.is_empty() || list.contains(&fault);
    let mut all = Vec::new();
    for victim in Victim::value_variants().iter().copied() {
        if !(args.victim.is_empty() || args.victim.contains(&victim)) {
            continue;
        }
        for fault in Fault::value_variants().iter().copied().filter(|fault| chosen(&args.fault, *fault)) {
            let runs = usize::from(args.runs);
            progress.case(&format!("{}, {}", victim.label(), fault.label()), 6.0 * runs as f64);
            let mut measured = Measured { fault, victim, runs: Vec::new() };
            for run in 0..runs {
                progress.run(run, runs);
                let phase = u64::from(run as u32 * PHASE_STEP_MS % PHASES_MS);
                let (index, topic) = choose(layout, nodes, &partitions, victim).await?;
                tokio::time::sleep(Duration::from_millis(phase)).await;
                measured.runs.push(fail(layout, nodes, fault, index, &topic).await?);
            }
            progress.say(&report::so_far(&measured));
            all.push(measured);
        }
    }
    Ok(all)
}

/// Partition of each topic, as the status names it.
async fn partitions(layout: &Layout) -> Result<BTreeMap<String, String>> {
    let client = connect(servers_of(&layout.places));
    let mut partitions = BTreeMap::new();
    for topic in (0..TOPICS).map(|number| format!("failover.{number}")) {
        let partition = partition_of(&client, &topic).await?;
        partitions.insert(topic, partition);
    }
    client.close().await;
    Ok(partitions)
}

/// Waits until nothing is wrong, and returns the node that is to fail, and a topic that it leads.
async fn choose(
    layout: &Layout,
    nodes: &mut Nodes<'_>,
    partitions: &BTreeMap<String, String>,
    victim: Victim,
) -> Result<(usize, String)> {
    let watch = Stopwatch::start();
    loop {
        if let Some(ended) = nodes.ended() {
            bail!(ended);
        }
        if let Some(status) = healthy(layout).await {
            let leads = |record: &str| {
                let record = status.records.iter().find(|known| known.partition == record)?;
                ((record.leader == status.leader) == (victim == Victim::Controller)).then_some(&record.leader)
            };
            let found = partitions.iter().find_map(|(topic, record)| Some((topic, leads(record)?)));
            let index = found.and_then(|(_, leader)| {
                let member = status.members.iter().find(|member| member.node == *leader)?;
                layout.places.iter().position(|place| place.clients.to_string() == member.clients)
            });
            if let (Some((topic, _)), Some(index)) = (found, index) {
                return Ok((index, topic.clone()));
            }
        }
        if watch.elapsed() > STEP_TIMEOUT {
            layout.keep();
            let seconds = STEP_TIMEOUT.as_secs();
            let folder = layout.folder.display();
            let error = format!("the cluster did not recover within {seconds} s; {folder} has the logs");
            bail!(error);
        }
        tokio::time::sleep(LOOK_EACH).await;
    }
}

/// The status of the controller, if all nodes are ready, and all partitions have all replicas.
async fn healthy(layout: &Layout) -> Option<ClusterStatus> {
    let mut controller = None;
    for place in &layout.places {
        if !layout.ask(place, &Question::Look("/readyz")).await.ok()?.is_good() {
            return None;
        }
        let answer = layout.ask(place, &Question::Look("/cluster")).await.ok()?;
        let status: ClusterStatus = answer.json(place.admin).ok()?;
        let is_settled = status.members.len() == usize::from(NODES)
            && status.voters.len() == usize::from(NODES)
            && status.records.iter().all(|record| record.state == "served")
            && status.voters.iter().all(|voter| !voter.leaving && voter.lag.unwrap_or(0) == 0);
        if !is_settled {
            return None;
        }
        if status.role == "leader" {
            controller = Some(status);
        }
    }
    controller
}

/// Lets a node fail under load until all clients are served again, and repairs it.
async fn fail(
    layout: &Layout,
    nodes: &mut Nodes<'_>,
    fault: Fault,
    index: usize,
    topic: &str,
) -> Result<Observed> {
    let servers = servers_of(&layout.places);
    let load = Load::start(&servers, servers.len() * CLIENTS_EACH, Topics::Shared(topic.to_owned())).await?;
    tokio::time::sleep(BEFORE).await;
    let bridges = [LINKS_BRIDGE, "clients"];
    let name = layout.places[index].name.as_str();
    let network = layout.network.as_ref().context("the nodes have no network")?;
    let fail = || {
        match fault {
            Fault::Kill => nodes.kill(index),
            Fault::Stop => nodes.send(index, Signal::STOP),
            Fault::Cut => bridges.iter().try_for_each(|bridge| network.cut(name, bridge))?,
        }
        Ok(())
    };
    let recovery = load.recovery_from(&servers[index], fail, STEP_TIMEOUT).await;
    let served = load.finish().await;
    match fault {
        Fault::Kill => nodes.start_again(index)?,
        Fault::Stop => nodes.send(index, Signal::CONT),
        Fault::Cut => bridges.iter().try_for_each(|bridge| network.join(name, bridge))?,
    }
    let [surviving, failed] = recovery?;
    Ok(Observed { surviving, failed, served })
}

impl Fault {
    const fn label(self) -> &'static str {
        match self {
            Self::Kill => "killed",
            Self::Stop => "stopped",
            Self::Cut => "cut off",
        }
    }
}

impl Victim {
    const fn label(self) -> &'static str {
        match self {
            Self::Leader => "partition leader",
            Self::Controller => "controller",
        }
    }
}
