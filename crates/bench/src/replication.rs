//! `replication`: publishes that three nodes have, beside a NATS cluster whose JetStream keeps three replicas
//! in memory.
//!
//! Both clusters run all the time, and take turns at the same load. At each node one publisher sends to the
//! same topic, so a third of all publishes come to the node that leads it. There are no subscribers.
//!
//! ```text
//!  publishers (this process) ─► node 1, 2, 3        one turn: each publisher keeps some publishes unanswered,
//!                            ─► nats-server 1, 2, 3            and then sends them at a fixed rate
//! ```

mod nats;
mod publishers;
mod report;

use crate::BODY_BYTES;
use crate::accounting::{Accounts, cpu_ns_of};
use crate::comparison::turn_of;
use crate::cores::Cores;
use crate::progress::ProgressDisplay;
use crate::report::print;
use anyhow::{Result, anyhow};
use clap::Args;
use multibeam::local_cluster::{BASE_PORTS, Layout, Nodes, begin};
use multibeam::stop::Stopper;
pub(crate) use nats::Jetstream;
use nats::NatsProtocol;
use publishers::{Load, MultibeamProtocol, Published, Publishers};
use report::{ReplicationReport, Sample};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

const NODES: u16 = 3;

/// Nodes start, elect a controller and give each partition its replicas.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A topic of the class `>`, and the subject of the stream.
const TOPIC: &str = "bench.replication";

const BODY: [u8; BODY_BYTES] = [b'x'; BODY_BYTES];

#[derive(Debug, Args)]
pub(super) struct ReplicationArgs {
    /// The server to compare with; without it only Multibeam is measured.
    #[arg(long, value_name = "nats-server")]
    nats: Option<PathBuf>,
    /// Stores the messages on disk. NATS then has file storage, and syncs every message
    /// (`sync_interval: always`).
    #[arg(long)]
    disk: bool,
    /// Turns of each cluster.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 15,
        value_parser = clap::value_parser!(u16).range(1..=1000)
    )]
    pairs: u16,
    /// Publishes that each of the three publishers keeps unanswered.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 64,
        value_parser = clap::value_parser!(u16).range(1..=256)
    )]
    outstanding: u16,
    /// Publishes of a turn.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 30_000,
        value_parser = clap::value_parser!(u32).range(3..=10_000_000)
    )]
    publishes: u32,
    /// Publishes per second while latency is measured.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1000,
        value_parser = clap::value_parser!(u32).range(3..=100_000)
    )]
    rate: u32,
    /// Shards of each node. All nodes run on one processor.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    shards: u8,
    /// First port of the nodes, as for 'multibeam dev'. Those of the NATS servers begin 1000 higher.
    #[arg(
        long,
        value_name = "P",
        default_value_t = 17_400,
        value_parser = clap::value_parser!(u16).range(BASE_PORTS)
    )]
    base_port: u16,
    /// Prints one JSON document.
    #[arg(long)]
    json: bool,
}

/// A cluster with its publishers.
struct Contender {
    name: &'static str,
    servers: Vec<Accounts>,
    publishers: Publishers,
    samples: Vec<Sample>,
}

impl Contender {
    fn turn(&mut self, args: &ReplicationArgs) -> Result<Sample> {
        let failed = |error| anyhow!("{}: {error:#}", self.name);
        // Fills the caches.
        let full = Load::Outstanding(args.outstanding.into());
        self.publishers.run(u64::from(args.publishes) / 20 + 1, full).map_err(failed)?;
        let before_ns = cpu_ns_of(&self.servers)?;
        let busy = self.publishers.run(args.publishes.into(), full).map_err(failed)?;
        let cpu_ns = cpu_ns_of(&self.servers)? - before_ns;
        let Published { latencies, .. } =
            self.publishers.run(args.rate.into(), Load::Rate(args.rate)).map_err(failed)?;
        Ok(Sample { publishes: args.publishes.into(), cpu_ns, wall_ns: busy.wall_ns, latencies })
    }
}

pub(crate) fn replication(args: &ReplicationArgs) -> Result<()> {
    let cores = Cores::choose();
    let classes = if args.disk { "[[class]]\npattern = \"bench.>\"\nstorage = \"disk\"\n" } else { "" };
    let layout = Layout::prepare(NODES, args.shards.into(), args.base_port, None)?
        .in_memory()?
        .with_settings(classes)?;
    let runtime = crate::runtime()?;
    let report = runtime.block_on(run(args, &layout, cores));
    layout.tidy();
    let report = report?;
    print(&report, args.json, &report.text())
}

async fn run(args: &ReplicationArgs, layout: &Layout, cores: Cores) -> Result<ReplicationReport> {
    let mut stopper = Stopper::new(None)?;
    let mut nodes = cores.on_server(|| Nodes::start(layout, false))?;
    let measured = tokio::select! {
        biased;
        stop = stopper.stopped() => Err(anyhow!("{stop}; the nodes are stopped")),
        measured = measure(args, layout, cores, &mut nodes) => measured,
    };
    nodes.stop(&mut stopper).await;
    measured
}

async fn measure(
    args: &ReplicationArgs,
    layout: &Layout,
    cores: Cores,
    nodes: &mut Nodes<'_>,
) -> Result<ReplicationReport> {
    let progress = ProgressDisplay::new();
    let pairs = usize::from(args.pairs);
    progress.case("replication: 3 nodes", 8.0 + 4.0 * pairs as f64);
    begin(layout, nodes, START_TIMEOUT).await?;
    let addresses: Vec<SocketAddr> = layout.places.iter().map(|place| place.clients).collect();
    let mut contenders = vec![Contender {
        name: "multibeam",
        servers: nodes.processes().filter_map(|(_, process)| process).map(Accounts::of).collect(),
        publishers: Publishers::connect(&addresses, |index| Box::new(MultibeamProtocol::new(index)))?,
        samples: Vec::new(),
    }];
    let jetstream = match &args.nats {
        Some(program) => {
            Some(Jetstream::start(program, args.base_port + 1000, &layout.folder, args.disk, &cores)?)
        }
        None => None,
    };
    if let Some(jetstream) = &jetstream {
        contenders.push(Contender {
            name: "nats",
            servers: jetstream.processes().map(Accounts::of).collect(),
            publishers: Publishers::connect(&jetstream.addresses, |index| {
                Box::new(NatsProtocol::new(index))
            })?,
            samples: Vec::new(),
        });
    }
    for pair in 0..pairs {
        progress.pair(pair, pairs);
        for place in 0..contenders.len() {
            let count = contenders.len();
            let contender = &mut contenders[turn_of(pair, place, count)];
            let sample = contender.turn(args)?;
            contender.samples.push(sample);
        }
    }
    let samples = contenders.into_iter().map(|contender| (contender.name, contender.samples)).collect();
    Ok(ReplicationReport::new(samples, cores, args.outstanding, args.rate))
}
