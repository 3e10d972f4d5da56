//! `million`: a cluster of as many nodes as the limit of open files demands, whose clients each have a topic
//! of their own.
//!
//! ```text
//!  connect ─► hold ─► one broadcast to all ─► unicast at a rate ─► kill the last node ─► its clients have a
//! new message
//! ```
//!
//! Each node has the clients of one load generator, except the last one. Its clients are those of the SDK, in
//! this process, so that they reconnect and resume as applications do.
//!
//! With `--one-node`, all clients use one node; see [`one_node`].

mod displaced;
mod one_node;
mod report;

use crate::BODY_BYTES;
use crate::accounting::{Accounts, cpu_ns_of, kernel_bytes};
use crate::cores::Cores;
use crate::hosts::{measure, settled, status};
use crate::processes::Generator;
use crate::progress::ProgressDisplay;
use crate::protocol::{Order, Reply, ServerKind, Setup};
use crate::report::{Machine, print};
use anyhow::{Result, bail};
use clap::Args;
use displaced::Displaced;
use multibeam::admin_client::Question;
use multibeam::load::{Amount, Latencies, Pattern, Plan, Stopwatch, machine_ns, reserve_descriptors};
use multibeam::local_cluster::{Layout, Nodes, begin};
use multibeam_cluster::MEMBERS_MAX;
use multibeam_node::config::{ClusterSettings, LISTEN_DEFAULT, NodeConfig};
use multibeam_node::linux::os::{connections_fitting, is_shard, raise_descriptor_limit};
use report::{MillionReport, Phase};
use serde_json::json;
use std::time::Duration;

/// The nodes that begin the cluster, and vote.
const VOTERS: usize = 3;

/// Longest time for one step of one generator, or of all clients that lose their node.
const STEP_MAX: Duration = Duration::from_secs(180);

const LOOK_EACH: Duration = Duration::from_millis(10);

/// Generators that connect their clients at the same time.
const CONNECTING_MAX: usize = 2;

/// Of shards, link threads and generators. Dozens of them share each processor here, and would delay the
/// heartbeats between nodes.
const NICENESS: i32 = 15;

/// Nodes on each processor that keep their leases under load. Each of them sends keep-alives to all others.
const NODES_PER_PROCESSOR: usize = 5;

/// Longer than clients delay an acknowledgement, so that its cost counts for its message.
const ACKS_WITHIN: Duration = Duration::from_millis(700);

#[derive(Debug, Args)]
pub(super) struct MillionArgs {
    /// Clients that subscribe. With both ends on this machine, each takes about 10 KB.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1_000_000,
        value_parser = clap::value_parser!(u32).range(MEMBERS_MAX as i64..)
    )]
    connections: u32,
    /// Connects all clients to one node, and reports how long another client waits in each phase. If the
    /// limit of open files is too low, this runs in a guest kernel, which needs the packages user-mode-linux
    /// and iproute2.
    #[arg(long, conflicts_with_all = ["nodes", "rate", "patience", "base_port"])]
    one_node: bool,
    /// With --one-node, the clients are MQTT devices with persistent sessions and wills.
    #[arg(long, requires = "one_node")]
    mqtt: bool,
    /// With --one-node, measures this `multibeam`, such as an earlier build.
    #[arg(long, value_name = "FILE", requires = "one_node")]
    program: Option<std::path::PathBuf>,
    /// Nodes, if more than the limit of open files demands.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 4,
        value_parser = clap::value_parser!(u16).range(4..=MEMBERS_MAX as i64)
    )]
    nodes: u16,
    /// Unicast messages per second.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 10_000,
        value_parser = clap::value_parser!(u32).range(1..=10_000_000)
    )]
    rate: u32,
    /// Seconds for which the connections are held idle, and for which messages are sent at a steady rate.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 30,
        value_parser = clap::value_parser!(u16).range(1..=150)
    )]
    seconds: u16,
    /// Heartbeat interval of the clients. This machine sends and answers all heartbeats, so it is longer than
    /// that of a node.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 300_000,
        value_parser = clap::value_parser!(u32).range(1000..=600_000)
    )]
    heartbeat_interval_ms: u32,
    /// Multiplies the heartbeat interval and the time-outs between nodes [default: 1 for each five nodes of a
    /// processor].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=20))]
    patience: Option<u32>,
    /// First of the ports of the nodes, which take 20 each.
    #[arg(
        long,
        value_name = "PORT",
        default_value_t = 17_400,
        value_parser = clap::value_parser!(u16).range(1024..=63_000)
    )]
    base_port: u16,
    /// Prints one JSON document.
    #[arg(long)]
    json: bool,
}

pub(crate) fn million(args: &MillionArgs) -> Result<()> {
    if args.one_node {
        return one_node::one_node(args);
    }
    let size = cluster_size(args.connections as usize)?.max(args.nodes.into());
    reserve_descriptors(args.connections as usize / size + 2 * size)?;
    let processors = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let patience = args.patience.unwrap_or(size.div_ceil(NODES_PER_PROCESSOR * processors) as u32);
    let more =
        format!("{}[limits]\nheartbeat_interval_ms = {}\n", timing(patience), args.heartbeat_interval_ms);
    let layout = Layout::prepare(size as u16, 1, args.base_port, None)?
        .in_memory()?
        .beginning_with(VOTERS)?
        .with_settings(&more)?;
    let report = measure(&layout, async |nodes| {
        Run::start(args, &layout, nodes).await?.all(nodes, patience).await.inspect_err(|_| layout.keep())
    })?;
    print(&report, args.json, &report.text())
}

/// Lines for the section `[cluster]`.
fn timing(patience: u32) -> String {
    let ClusterSettings { times, .. } = ClusterSettings::default();
    let times = [
        ("heartbeat", times.heartbeat),
        ("lease", times.lease),
        ("exclude_after", times.exclude_after),
        ("consensus_timeout", times.consensus_timeout),
    ];
    times.map(|(key, time)| format!("{key}_ms = {}\n", (time * patience).as_millis())).concat()
}

/// Nodes that still hold this many clients, and the publishers, when one of them has failed.
fn cluster_size(connections: usize) -> Result<usize> {
    let mut config = NodeConfig { shards: 1, ..NodeConfig::with_data_dir(".".into()) };
    config.cluster.listen = Some(LISTEN_DEFAULT);
    let files_max = raise_descriptor_limit();
    let size = connections
        .div_ceil(connections_fitting(files_max, &config).saturating_sub(MEMBERS_MAX).max(1))
        .max(VOTERS)
        + 1;
    if size > MEMBERS_MAX {
        bail!(
            "{connections} clients need {size} nodes with {files_max} open files each, and a cluster has at \
             most {MEMBERS_MAX}: raise the limit (ulimit -Hn) or start fewer clients"
        );
    }
    Ok(size)
}

struct Run<'a> {
    args: &'a MillionArgs,
    layout: &'a Layout,
    progress: ProgressDisplay,
    nodes: Vec<Accounts>,
    generators: Vec<Generator>,
    /// Clients of each generator.
    users: usize,
    phases: Vec<Phase>,
}

/// The accounts at the start of a phase.
struct Begun {
    watch: Stopwatch,
    cpu_ns: [u64; 2],
    epoch: u64,
}

impl<'a> Run<'a> {
    async fn start(args: &'a MillionArgs, layout: &'a Layout, nodes: &mut Nodes<'_>) -> Result<Self> {
        let progress = ProgressDisplay::new();
        let size = layout.places.len();
        let estimate = f64::from(args.connections) / 6000.0 + 2.0 * f64::from(args.seconds) + size as f64;
        progress.case(&format!("{} clients at {size} nodes", args.connections), estimate);
        begin(layout, nodes, STEP_MAX).await?;
        (VOTERS..size).try_for_each(|index| nodes.start_again(index))?;
        settled(layout, nodes, size).await?;
        let nodes: Vec<Accounts> = nodes.processes().filter_map(|(_, pid)| pid.map(Accounts::of)).collect();
        nodes.iter().for_each(|node| node.renice(NICENESS, |thread| is_shard(thread) || thread == "links"));
        let users = args.connections as usize / size;
        let mut generators = Vec::new();
        for (index, place) in (0..).zip(&layout.places[..size - 1]) {
            let plan = Plan {
                servers: vec![place.clients],
                // As the back end of an application, which is connected to one node.
                publish_at: Some(layout.places[0].clients),
                pattern: Pattern::Unicast { users, outstanding: 1 },
                topic: "user.*.msg".to_owned(),
                first_topic: index * users as u64,
                has_notices: true,
                body_bytes: BODY_BYTES,
                seed: index + 1,
            };
            let generator =
                Generator::start(&Cores::NONE, &Setup { plan, server: ServerKind::Node, web: None })?;
            generator.accounts().renice(NICENESS, |_| true);
            generators.push(generator);
        }
        Ok(Self { args, layout, progress, nodes, generators, users, phases: Vec::new() })
    }

    async fn all(mut self, nodes: &mut Nodes<'_>, patience: u32) -> Result<MillionReport> {
        let size = self.nodes.len();
        let connections = u64::from(self.args.connections);
        let rest_bytes = self.resident_bytes()?;
        let kernel_before = kernel_bytes();
        let mut displaced = self.connect().await?;
        self.hold().await?;
        let node_bytes = self.resident_bytes()?;
        let kernel_bytes = kernel_bytes().saturating_sub(kernel_before);
        self.broadcast(&mut displaced).await?;
        self.unicast().await?;

        self.nodes.pop();
        let begun = self.begin("a node is killed").await?;
        nodes.send(size - 1, rustix::process::Signal::KILL);
        let latencies = displaced.await_service(&self.layout.places[0].clients.to_string()).await?;
        self.end("failover", begun, latencies.count(), &latencies).await?;
        // Any error of the other clients is the next reply of their generator.
        self.order(0..size - 1, Order::Count).await?;
        let heartbeat_interval_ms = self.args.heartbeat_interval_ms;
        let phases = self.phases;
        let machine = Machine::here(Cores::NONE);
        Ok(MillionReport {
            machine,
            nodes: size,
            connections,
            heartbeat_interval_ms,
            patience,
            rest_bytes,
            node_bytes,
            kernel_bytes,
            phases,
        })
    }

    async fn connect(&mut self) -> Result<Displaced> {
        let begun = self.begin("connecting").await?;
        let count = self.generators.len();
        for first in (0..count).step_by(CONNECTING_MAX) {
            self.progress.connecting(
                "the cluster",
                (first * self.users) as u64,
                self.args.connections as usize,
            );
            self.order(first..count.min(first + CONNECTING_MAX), Order::Connect { subscribers: self.users })
                .await?;
        }
        let servers: Vec<String> = self.layout.places.iter().map(|place| place.clients.to_string()).collect();
        let displaced =
            Displaced::connect(count * self.users..self.args.connections as usize, &servers).await?;
        self.end("connect", begun, self.args.connections.into(), &Latencies::default()).await?;
        Ok(displaced)
    }

    async fn hold(&mut self) -> Result<()> {
        self.order(0..self.generators.len(), Order::Count).await?;
        let begun = self.begin("holding the connections").await?;
        tokio::time::sleep(Duration::from_secs(self.args.seconds.into())).await;
        let replies = self.order(0..self.generators.len(), Order::Count).await?;
        let heartbeats = replies
            .iter()
            .map(|reply| if let Reply::Counted(tally) = reply { tally.heartbeats_sent } else { 0 });
        self.end("idle", begun, heartbeats.sum(), &Latencies::default()).await
    }

    async fn broadcast(&mut self, displaced: &mut Displaced) -> Result<()> {
        let begun = self.begin("one broadcast to all").await?;
        let place = &self.layout.places[0];
        let notice = json!({ "topic": "$notice.bench", "text": format!("{:0BODY_BYTES$}", machine_ns()) });
        let publish =
            async { self.layout.ask(place, &Question::Change("/publish", notice)).await?.good(place.admin) };
        let (_, mut latencies) = tokio::try_join!(publish, displaced.await_notice())?;
        for reply in self.order(0..self.generators.len(), Order::AwaitNotice(STEP_MAX)).await? {
            if let Reply::Noticed(others) = reply {
                latencies.add(&others);
            }
        }
        tokio::time::sleep(ACKS_WITHIN).await;
        self.end("broadcast", begun, latencies.count(), &latencies).await
    }

    async fn unicast(&mut self) -> Result<()> {
        let begun = self.begin("unicast").await?;
        let count = self.generators.len();
        let rate = f64::from(self.args.rate) / count as f64;
        let amount = Amount {
            messages: (rate * f64::from(self.args.seconds)).ceil() as u64,

            rate: Some(rate),
            ..Amount::default()
        };
        let mut latencies = Latencies::default();
        for reply in self.order(0..count, Order::Run(amount)).await? {
            if let Reply::Ran(report) = reply {
                latencies.add(&report.latencies);
            }
        }
        self.end("unicast", begun, latencies.count(), &latencies).await
    }

    /// Gives an order to some generators, and waits for their replies.
    async fn order(&mut self, generators: std::ops::Range<usize>, order: Order) -> Result<Vec<Reply>> {
        let generators = &mut self.generators[generators];
        generators.iter_mut().try_for_each(|generator| generator.give(order))?;
        let mut replies = Vec::new();
        let mut watch = Stopwatch::start();
        while let Some(generator) = generators.get(replies.len()) {
            match generator.reply(Duration::ZERO)? {
                Some(Reply::Progress(_)) => watch = Stopwatch::start(),
                Some(reply) => replies.push(reply),
                None if watch.elapsed() > STEP_MAX => {
                    bail!("a load generator did not reply within {} s", STEP_MAX.as_secs());
                }
                None => tokio::time::sleep(LOOK_EACH).await,
            }
        }
        Ok(replies)
    }

    fn resident_bytes(&self) -> Result<u64> {
        self.nodes.iter().map(Accounts::resident_bytes).sum()
    }

    /// Of the nodes, and of their clients.
    fn cpu_ns(&self) -> Result<[u64; 2]> {
        let clients =
            self.generators.iter().map(Generator::accounts).chain([Accounts::of(std::process::id())]);
        Ok([cpu_ns_of(&self.nodes)?, cpu_ns_of(&clients.collect::<Vec<_>>())?])
    }

    async fn begin(&self, what: &str) -> Result<Begun> {
        self.progress.say(what);
        let epoch = status(self.layout, 0).await?.epoch;
        Ok(Begun { cpu_ns: self.cpu_ns()?, watch: Stopwatch::start(), epoch })
    }

    async fn end(
        &mut self,
        name: &'static str,
        begun: Begun,
        count: u64,
        latencies: &Latencies,
    ) -> Result<()> {
        let seconds = begun.watch.elapsed().as_secs_f64();
        let cpu_ns = self.cpu_ns()?;
        let [nodes_cpu_ns, clients_cpu_ns] = [0, 1].map(|at| cpu_ns[at].saturating_sub(begun.cpu_ns[at]));
        let epochs = status(self.layout, 0).await?.epoch - begun.epoch;
        let phase = Phase {
            name,
            seconds,
            count,
            nodes_cpu_ns,
            clients_cpu_ns,
            epochs,
            latency: latencies.percentiles(),
        };
        self.progress.say(&format!("  {count} in {seconds:.1} s"));
        self.phases.push(phase);
        Ok(())
    }
}
