//! `proxies`: messages that cross a cluster of three nodes, beside a single node.
//!
//! Each partition has one replica. All CPU time of the cluster counts.
//!
//! ```text
//!  unicast    publisher ─► node A ─► node B, leader ─► node C ─► subscriber
//!  broadcast  publisher ─► leader ─► each node ─► 1,000 subscribers
//! ```

use crate::accounting::Accounts;
use crate::comparison::{Contender, Effort, FANOUT_TOPIC, Quantity, Samples, prepare};
use crate::cores::Cores;
use crate::processes::Server;
use crate::progress::Progress;
use crate::protocol::ServerKind;
use crate::report::print;
use crate::report::{CaseReport, Machine, Report};
use crate::sdk_load::partition_of;
use crate::{BODY_BYTES, FANOUT_OUTSTANDING, SUBSCRIBERS, UNICAST_OUTSTANDING};
use clap::Args;
use multibeam::Failure;
use multibeam::admin_client::{Asking, Question};
use multibeam::load::{Pattern, Stopwatch, reserve_descriptors};
use multibeam::local_cluster::{BASE_PORTS, Layout, Nodes, Place, begin};
use multibeam_client::{Client, Config, TcpConnector};
use multibeam_node::control::ClusterStatus;
use multibeam_proto::{Class, built_in};
use serde_json::json;
use std::net::SocketAddr;
use std::time::Duration;

const NODES: usize = 3;

/// Nodes start, elect a controller and give each partition its replicas.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// CPU time of a message by way of three nodes, relative to one that stays on its node.
const UNICAST_TARGET: f64 = 2.5;

/// CPU time of a broadcast on three nodes, relative to three single nodes.
const BROADCAST_TARGET: f64 = 1.2;

const SINGLE: &str = "single node";
const CLUSTER: &str = "cluster";

#[derive(Debug, Args)]
pub(super) struct ProxiesArgs {
    /// Turns of the cluster and of the single node.
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=1000))]
    pairs: u16,
    /// Shards of each node, also of the single one. All nodes run on one processor.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    shards: u8,
    /// First port of the nodes, as for 'multibeam dev'.
    #[arg(long, value_name = "P", default_value_t = 18_400, value_parser = clap::value_parser!(u16).range(BASE_PORTS))]
    base_port: u16,
    /// Prints one JSON document.
    #[arg(long)]
    json: bool,
}

/// A running cluster.
struct Cluster {
    addresses: Vec<SocketAddr>,
    servers: Vec<Accounts>,
    /// Shards of each node.
    shards: usize,
}

pub(crate) fn proxies(args: &ProxiesArgs) -> Result<(), String> {
    reserve_descriptors((NODES + 1) * (SUBSCRIBERS + 1))?;
    let (cores, progress) = (Cores::choose(), Progress::new());
    let layout = Layout::prepare(NODES as u16, args.shards.into(), args.base_port, None)?.in_memory()?;
    let runtime = crate::runtime()?;
    let mut nodes = cores.on_server(|| Nodes::start(&layout, false))?;
    let started = runtime.block_on(start(&layout, &mut nodes));
    let cases = started.and_then(|()| {
        let cluster = Cluster {
            addresses: layout.places.iter().map(|place| place.clients).collect(),
            shards: args.shards.into(),
            servers: nodes.processes().filter_map(|(_, process)| process).map(Accounts::of).collect(),
        };
        let leader_of = |topic: &str| runtime.block_on(leader(&layout, topic));
        let pairs = args.pairs.into();
        Ok(vec![
            unicast(&cluster, leader_of("user.1.msg")?, pairs, &cores, &progress)?,
            broadcast(&cluster, leader_of(FANOUT_TOPIC)?, pairs, &cores, &progress)?,
        ])
    });
    drop(nodes);
    layout.tidy();
    drop(progress);
    let report = Report {
        version: env!("CARGO_PKG_VERSION"),
        machine: Machine::here(cores),
        body_bytes: BODY_BYTES,
        pairs: args.pairs.into(),
        cases: cases?,
    };
    print(&report, args.json, &report.text())
}

/// Waits until the nodes are one cluster, and gives each class one partition with one replica.
async fn start(layout: &Layout, nodes: &mut Nodes<'_>) -> Result<(), String> {
    let begun = begin(layout, nodes, START_TIMEOUT).await;
    begun.map_err(|(Failure::Usage(error) | Failure::Failed(error))| error)?;
    let admin = layout.places[0].admin;
    let alone = |class: Class| Class { partitions: 1, replicas: 1, min_in_sync: 1, ..class };
    let classes: Vec<Class> = built_in().into_iter().map(alone).collect();
    let change = Question::Change("/classes", json!(classes));
    Asking::open(admin).await?.ask(&change).await?.good(admin).map(drop)
}

/// Index of the node that leads a topic.
async fn leader(layout: &Layout, topic: &str) -> Result<usize, String> {
    let place = &layout.places[0];
    let client = Client::connect(Config::new(place.clients.to_string()), TcpConnector);
    let id = partition_of(&client, topic).await?;
    client.close().await;
    let status = Asking::open(place.admin).await?.ask(&Question::Look("/cluster")).await?;
    let status: ClusterStatus = status.json(place.admin)?;
    let record = status.records.iter().find(|record| record.partition == id);
    let clients = status.members.iter().find(|member| record.is_some_and(|it| it.leader == member.node));
    let is_leader = |place: &Place| clients.is_some_and(|member| member.clients == place.clients.to_string());
    layout.places.iter().position(is_leader).ok_or_else(|| format!("{topic} has no leader"))
}

/// Publishers at one node, subscribers at another; the third one leads.
fn unicast(
    cluster: &Cluster,
    leader: usize,
    pairs: usize,
    cores: &Cores,
    progress: &Progress,
) -> Result<CaseReport, String> {
    let pattern = Pattern::Unicast { users: SUBSCRIBERS, outstanding: UNICAST_OUTSTANDING };
    let node = |distance: usize| cluster.addresses[(leader + distance) % NODES];
    let mut addresses = vec![node(1); pattern.publishers()];
    addresses.resize(pattern.clients(SUBSCRIBERS), node(2));
    let single =
        Contender::new(SINGLE, Server::node(cores, cluster.shards, &[])?, ServerKind::Node, pattern, cores)?;
    let all = Contender::of_servers(
        CLUSTER,
        (addresses, cluster.servers.clone()),
        ServerKind::Node,
        pattern,
        cores,
    )?;
    compare("unicast", (single, all), UNICAST_TARGET, Effort { rounds: 10, turns: 6, pairs }, progress)
}

/// The publisher is connected to the leader, and as many subscribers to each node as to the single one.
fn broadcast(
    cluster: &Cluster,
    leader: usize,
    pairs: usize,
    cores: &Cores,
    progress: &Progress,
) -> Result<CaseReport, String> {
    let pattern = |subscribers| Pattern::Fanout { subscribers, outstanding: FANOUT_OUTSTANDING };
    let addresses = (0..NODES).map(|distance| cluster.addresses[(leader + distance) % NODES]).collect();
    let single = Contender::new(
        SINGLE,
        Server::node(cores, cluster.shards, &[])?,
        ServerKind::Node,
        pattern(SUBSCRIBERS),
        cores,
    )?;
    let all = (addresses, cluster.servers.clone());
    let all = Contender::of_servers(CLUSTER, all, ServerKind::Node, pattern(NODES * SUBSCRIBERS), cores)?;
    compare("broadcast", (single, all), BROADCAST_TARGET, Effort { rounds: 5, turns: 6, pairs }, progress)
}

fn compare(
    name: &'static str,
    (single, cluster): (Contender, Contender),
    target: f64,
    effort: Effort,
    progress: &Progress,
) -> Result<CaseReport, String> {
    let watch = Stopwatch::start();
    progress.case(&format!("{name}: a cluster of {NODES} nodes"), 2.0 * effort.pairs as f64 + 3.0);
    let (mut contenders, mut samples) = ([single, cluster], Samples::default());
    prepare(&mut contenders, effort, progress)?;
    for pair in 0..effort.pairs {
        progress.pair(pair, effort.pairs);
        samples.add_pair(&mut contenders, effort)?;
    }
    let ratio = samples.compare(Quantity::CpuPerDelivery, CLUSTER, SINGLE, Some(target));
    Ok(CaseReport {
        name: format!("{name}: {SUBSCRIBERS} subscribers a node, {NODES} nodes beside one"),
        bench: name,
        subscribers: SUBSCRIBERS,
        outstanding: FANOUT_OUTSTANDING,
        rounds: effort.rounds,
        seconds: watch.elapsed().as_secs_f64(),
        contenders: samples.contenders(),
        comparisons: ratio.into_iter().collect(),
        memory: Vec::new(),
    })
}
