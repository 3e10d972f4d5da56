//! Idle clients: memory of a connection, and CPU time of heartbeats.
//!
//! Memory is measured of a new node each time: after a few clients have connected and disconnected, with two
//! sevenths of the clients, with all of them, and after all have disconnected. The bytes of a connection are
//! the slope between the two numbers of clients.

use crate::cases::{Setting, node_name};
use crate::comparison::Contender;
use crate::processes::Server;
use crate::protocol::{Order, Reply, ServerKind};
use crate::report::{CaseReport, Comparison, Memory, Series};
use crate::statistics::Summary;
use anyhow::{Result, bail};
use multibeam::load::{Pattern, Stopwatch};
use std::time::Duration;

/// Bytes in user space of an idle connection with its own topic.
const BYTES_TARGET: f64 = 512.0;

/// Memory after all clients have disconnected, relative to before.
const LEFT_TARGET: f64 = 1.10;

/// Nodes measured for each number of shards.
const MEMORY_RUNS: usize = 3;

/// Clients and nodes send a heartbeat this often, or up to a quarter earlier.
const HEARTBEAT_INTERVAL_MS: u32 = 2_000;

/// Memory is stable if it has not changed for this number of checks.
const STABLE_CHECKS: u32 = 5;
const CHECK_EACH: Duration = Duration::from_millis(100);
/// 10 s.
const CHECKS_MAX: u32 = 100;

/// Clients that connect and disconnect first, so that what a node allocates once does not count as a leak.
const WARM_UP_CLIENTS: usize = 16;

#[derive(Clone, Copy, Debug)]
pub(crate) struct IdleCase {
    pub(crate) clients: usize,
    pub(crate) seconds: u64,
}

impl IdleCase {
    const fn few(&self) -> usize {
        self.clients * 2 / 7
    }

    fn estimate(&self, nodes: usize) -> f64 {
        let connecting = self.clients as f64 / 8_000.0;
        let memory = (nodes * MEMORY_RUNS) as f64 * (connecting + 4.0);
        memory + nodes as f64 * (2.0 * connecting + self.seconds as f64 + 3.0)
    }
}

/// Measures memory, then heartbeats. With other brokers, it measures only memory.
pub(crate) fn run(case: &IdleCase, setting: &Setting<'_>) -> Result<CaseReport> {
    let watch = Stopwatch::start();
    let name = format!("idle: {} clients", case.clients);
    setting.progress.case(&name, case.estimate(setting.shards.len()));
    let mut memory = Vec::new();
    let mut comparisons = Vec::new();
    for &shards in setting.shards {
        // Loading eBPF takes memory and descriptors some time after the start, and none for each connection.
        let start = || Server::node(setting.cores, shards, &[("trouble_after_ms", 0)]);
        let run = |_| memory_of(case, node_name(shards), start()?, ServerKind::Node, setting);
        let runs = (0..MEMORY_RUNS).map(run).collect::<Result<Vec<_>, _>>()?;
        comparisons.extend(compare_memory(&node_name(shards), &runs));
        memory.extend(runs);
    }
    for program in setting.peers {
        let name = program.peer.name();
        let server = Server::peer(setting.cores, program)?;
        let run = [memory_of(case, name.to_owned(), server, ServerKind::Peer(program.peer), setting)?];
        let without_target = |comparison| Comparison { target: None, met: None, ..comparison };
        comparisons.extend(compare_memory(name, &run).into_iter().map(without_target));
        memory.extend(run);
    }
    for &shards in setting.shards.iter().filter(|_| setting.peers.is_empty()) {
        comparisons.extend(heartbeats(case, shards, setting)?);
    }
    Ok(CaseReport {
        name,
        bench: "idle",
        subscribers: case.clients,
        outstanding: 0,
        rounds: 0,
        seconds: watch.elapsed().as_secs_f64(),
        contenders: Vec::new(),
        comparisons,
        memory,
    })
}

/// Memory of one server as clients connect and disconnect.
fn memory_of(
    case: &IdleCase,
    name: String,
    server: Server,
    kind: ServerKind,
    setting: &Setting<'_>,
) -> Result<Memory> {
    let mut node = Contender::new(&name, server, kind, Pattern::Idle, setting.cores)?;
    node.order(Order::Connect { subscribers: WARM_UP_CLIENTS.min(case.clients) }, |_| {})?;
    node.order(Order::Disconnect, |_| {})?;
    let rest_bytes = settled_bytes(&node)?;
    let rest_descriptors = node.accounts().descriptors()?;
    let mut filled = |clients: usize| {
        node.order(Order::Connect { subscribers: clients }, |now| {
            setting.progress.connecting(&name, now, clients)
        })?;
        settled_bytes(&node)
    };
    let few = case.few();
    let many = case.clients;
    let few_bytes = filled(few)?;
    let many_bytes = filled(many)?;
    node.order(Order::Disconnect, |_| {})?;
    // The node may still be closing connections.
    for _ in 0..CHECKS_MAX {
        if node.accounts().descriptors()? <= rest_descriptors {
            break;
        }
        std::thread::sleep(CHECK_EACH);
    }
    let left_bytes = settled_bytes(&node)?;
    let slope_bytes = (many_bytes as f64 - few_bytes as f64) / (many - few) as f64;
    Ok(Memory { name, few, many, rest_bytes, few_bytes, many_bytes, left_bytes, slope_bytes })
}

fn settled_bytes(node: &Contender) -> Result<u64> {
    let mut last = node.accounts().resident_bytes()?;
    let mut stable = 0;
    for _ in 0..CHECKS_MAX {
        std::thread::sleep(CHECK_EACH);
        let now = node.accounts().resident_bytes()?;
        stable = if now == last { stable + 1 } else { 0 };
        last = now;
        if stable == STABLE_CHECKS {
            break;
        }
    }
    Ok(last)
}

fn compare_memory(name: &str, runs: &[Memory]) -> Vec<Comparison> {
    let median = |value: fn(&Memory) -> u64| Summary::of(runs.iter().map(|run| value(run) as f64));
    let slope = Summary::of(runs.iter().map(|run| run.slope_bytes));
    let slope = slope.map(|slope| Comparison {
        what: "memory per connection".to_owned(),
        of: name.to_owned(),
        to: None,
        unit: "B".to_owned(),
        of_value: slope.median,
        to_value: None,
        result: slope,
        target: Some(BYTES_TARGET),
        met: Some(slope.median <= BYTES_TARGET),
    });
    let ratio = Summary::of(runs.iter().map(|run| run.left_bytes as f64 / run.rest_bytes.max(1) as f64));
    let left = ratio.zip(median(|run| run.left_bytes)).zip(median(|run| run.rest_bytes));
    let left = left.map(|((ratio, left), rest)| Comparison {
        what: "memory after clients left".to_owned(),
        of: name.to_owned(),
        to: Some("before".to_owned()),
        unit: "B".to_owned(),
        of_value: left.median,
        to_value: Some(rest.median),
        result: ratio,
        target: Some(LEFT_TARGET),
        met: Some(ratio.median <= LEFT_TARGET),
    });
    slope.into_iter().chain(left).collect()
}

/// CPU time for each heartbeat that clients sent.
fn heartbeats(case: &IdleCase, shards: usize, setting: &Setting<'_>) -> Result<Option<Comparison>> {
    let name = node_name(shards);
    let limits = [("heartbeat_interval_ms", HEARTBEAT_INTERVAL_MS.into())];
    let server = Server::node(setting.cores, shards, &limits)?;
    let mut node = Contender::new(&name, server, ServerKind::Node, Pattern::Idle, setting.cores)?;
    let progress = |clients| setting.progress.connecting(&name, clients, case.clients);
    node.order(Order::Connect { subscribers: case.clients }, progress)?;
    // After one interval, work that connecting caused is done.
    std::thread::sleep(Duration::from_millis(HEARTBEAT_INTERVAL_MS.into()));
    let interval = Duration::from_secs(case.seconds) / setting.pairs as u32;
    let mut values = Vec::new();
    let mut before = count(&mut node)?;
    for pair in 0..setting.pairs {
        setting.progress.pair(pair, setting.pairs);
        std::thread::sleep(interval);
        let after = count(&mut node)?;
        values.push((after.cpu_ns - before.cpu_ns) as f64 / after.heartbeats.max(1) as f64);
        before = after;
    }
    Ok(Comparison::of_one("CPU per heartbeat", Series { name: &name, values: &values }))
}

struct Count {
    cpu_ns: u64,
    /// Since the last count.
    heartbeats: u64,
}

fn count(node: &mut Contender) -> Result<Count> {
    let Reply::Counted(tally) = node.order(Order::Count, |_| {})? else {
        bail!("the load generator sent an unexpected reply");
    };
    Ok(Count { cpu_ns: node.accounts().cpu_ns()?, heartbeats: tally.heartbeats_sent })
}
