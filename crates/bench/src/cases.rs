//! Cases that servers take turns at: their targets, sizes and estimated duration.

use crate::comparison::{Contender, Effort, Quantity, Samples, prepare};
use crate::cores::Cores;
use crate::full;
use crate::peer::{Peer, Program};
use crate::processes::{Server, piped, this_program};
use crate::progress::ProgressDisplay;
use crate::protocol::{Arrivals, ServerKind};
use crate::report::{CaseReport, Comparison};
use anyhow::Result;
use multibeam::load::{Amount, Pattern, Stopwatch};
use multibeam::local_cluster::IN_MEMORY;
use std::path::Path;
use std::process::Command;

const FULL: &str = "full node";
const OTHER: &str = "other build";
const UNMONITORED: &str = "unmonitored";

/// CPU time per delivery of a node with two shards on one processor, relative to a node with one shard.
const TWO_SHARDS_TARGET: f64 = 1.10;

/// CPU time relative to a node with [`MONITORING_OFF`].
const MONITORING_TARGET: f64 = 1.05;
const MONITORING_OFF: &str =
    "[limits]\ntrouble_after_ms = 0\nsample_interval_ms = 0\ndelivery_history_entries_per_shard = 0\n";

/// CPU time of a node whose budgets are full, relative to an empty one.
const FULL_TARGET: f64 = 1.15;

/// CPU time of the path of a web application relative to nchan, for a broadcast and for a message to one
/// user.
const WEB_FANOUT_TARGET: f64 = 1.0;
const WEB_UNICAST_TARGET: f64 = 1.2;

/// Clients of a turn of `connect`. A node admits 10,000 at once, and as many per second.
const CONNECT_ROUNDS: usize = 1000;

/// Rough CPU time of a send including the receiver's part, for estimates and the size of turns.
const SEND_NS: u64 = 11_000;

/// Duration of a turn: far above the resolution of CPU times, and short beside changes of the machine's
/// speed.
const TURN_NS: u64 = 80_000_000;

/// Rough time of a round trip between two sleeping processes.
const ROUND_TRIP_NS: u64 = 70_000;

/// Rough time of an HTTP request and the delivery of its message.
const REQUEST_NS: u64 = 50_000;

/// Rounds of a turn of `pingpong`: enough for a median.
const PING_PONG_ROUNDS: usize = 400;

/// Rough number of connections opened per second.
const CONNECTS_PER_SECOND: f64 = 8_000.0;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Case {
    pattern: Pattern,
    arrivals: Arrivals,
}

impl Case {
    pub(crate) const fn of(pattern: Pattern) -> Self {
        Self { pattern, arrivals: Arrivals::DEFAULT }
    }

    pub(crate) const fn connect(arrivals: Arrivals) -> Self {
        Self { pattern: Pattern::Idle, arrivals }
    }

    fn cpu(&self) -> Quantity {
        if self.pattern == Pattern::Idle { Quantity::CpuPerConnection } else { Quantity::CpuPerDelivery }
    }

    fn bench(&self) -> &'static str {
        match self.pattern {
            Pattern::Fanout { .. } => "fanout",
            Pattern::Unicast { .. } | Pattern::Requests { .. } => "unicast",
            Pattern::PingPong => "pingpong",
            Pattern::Idle => "connect",
        }
    }

    fn name(&self, setting: &Setting<'_>) -> String {
        let amount = setting.amount;
        if self.pattern == Pattern::Idle {
            let outstanding = self.arrivals.outstanding;
            let close = if self.arrivals.resets { "RST" } else { "FIN" };
            return format!(
                "connect: clients subscribe, {outstanding} at a time, and later leave by {close}"
            );
        }
        let subscribers = self.pattern.subscribers();
        let outstanding = self.pattern.outstanding();
        let mut name = format!("{}: {subscribers} subscribers, {outstanding} outstanding", self.bench());
        if amount.spread_bytes > 0 {
            name += &format!(", bodies up to {} B longer", amount.spread_bytes);
        }
        if let Some(rate) = amount.rate {
            name += &format!(", {rate} messages per second");
        }
        if amount.has_quick_acks {
            name += ", TCP_QUICKACK";
        }
        if setting.is_web {
            name += ", HTTP in, WebSocket with TLS out";
        }
        if setting.is_on_disk {
            name += ", inboxes on disk";
        }
        name
    }

    /// Clients in all, including those that only publish.
    pub(crate) fn clients(&self, rounds: Option<usize>) -> usize {
        if self.pattern == Pattern::Idle {
            rounds.unwrap_or(CONNECT_ROUNDS)
        } else {
            self.pattern.clients(self.pattern.subscribers())
        }
    }

    /// Rough time of a round.
    const fn round_ns(&self) -> u64 {
        match self.pattern {
            Pattern::Fanout { subscribers, .. } => subscribers as u64 * SEND_NS,
            Pattern::Unicast { outstanding, .. } => outstanding as u64 * SEND_NS,
            Pattern::Requests { outstanding, .. } => outstanding as u64 * REQUEST_NS,
            Pattern::PingPong | Pattern::Idle => ROUND_TRIP_NS,
        }
    }

    fn rounds(&self) -> usize {
        match self.pattern {
            Pattern::PingPong => PING_PONG_ROUNDS,
            Pattern::Idle => CONNECT_ROUNDS,
            Pattern::Fanout { .. } | Pattern::Unicast { .. } | Pattern::Requests { .. } => {
                (TURN_NS / self.round_ns().max(1)).clamp(1, 10_000) as usize
            }
        }
    }

    /// Seconds that `contenders` need.
    fn estimate(&self, effort: &Effort, contenders: usize) -> f64 {
        let turn = (effort.rounds as u64 * self.round_ns()) as f64 / 1e9 + 0.02;
        let connecting = self.pattern.subscribers() as f64 / CONNECTS_PER_SECOND + 0.1;
        (contenders * effort.pairs) as f64 * ((effort.turns + 12) as f64 * turn + connecting)
    }
}

/// How cases are run.
pub(crate) struct Setting<'a> {
    pub(crate) cores: &'a Cores,
    pub(crate) progress: &'a ProgressDisplay,
    /// Shards of each node.
    pub(crate) shards: &'a [usize],
    /// The servers that the node is compared with: another build, other brokers, this build without
    /// monitoring, and this build with full budgets.
    pub(crate) beside: Option<&'a Path>,
    pub(crate) peers: &'a [Program],
    pub(crate) is_unmonitored: bool,
    pub(crate) is_full: bool,
    /// The clients take the [path of a web application](crate::web).
    pub(crate) is_web: bool,
    /// The inboxes of users stay on disk, as they are by default.
    pub(crate) is_on_disk: bool,
    /// What all runs have in common.
    pub(crate) amount: Amount,
    pub(crate) pairs: usize,
    pub(crate) turns: usize,
    pub(crate) rounds: Option<usize>,
}

/// Name of a node with this many shards.
pub(crate) fn node_name(shards: usize) -> String {
    format!("{shards} shard{}", if shards == 1 { "" } else { "s" })
}

pub(crate) fn run(case: &Case, setting: &Setting<'_>) -> Result<CaseReport> {
    let watch = Stopwatch::start();
    let effort = Effort {
        rounds: setting.rounds.unwrap_or_else(|| case.rounds()),
        turns: setting.turns,
        pairs: setting.pairs,
    };
    setting
        .progress
        .case(&case.name(setting), case.estimate(&effort, setting.shards.len() + setting.peers.len().max(1)));
    let mut samples = Samples::default();
    for pair in 0..effort.pairs {
        // Processes of one program differ by some percent for as long as they run, so each pair has new ones.
        let mut contenders = contenders(case, setting)?;
        prepare(&mut contenders, effort, setting.progress)?;
        setting.progress.pair(pair, effort.pairs);
        samples.add_pair(&mut contenders, effort)?;
    }
    let comparisons = setting
        .shards
        .iter()
        .flat_map(|shards| comparisons(case, &samples, *shards, setting.peers))
        .collect();
    Ok(CaseReport {
        name: case.name(setting),
        bench: case.bench(),
        subscribers: case.pattern.subscribers(),
        outstanding: case.pattern.outstanding(),
        rounds: effort.rounds,
        seconds: watch.elapsed().as_secs_f64(),
        contenders: samples.contenders(),
        comparisons,
        memory: Vec::new(),
    })
}

/// The node with this many shards, relative to each other server that ran.
fn comparisons(case: &Case, samples: &Samples, shards: usize, peers: &[Program]) -> Vec<Comparison> {
    let of = node_name(shards);
    let one = node_name(1);
    let quantity = if case.pattern == Pattern::PingPong { Quantity::Latency } else { case.cpu() };
    let has_targets = quantity == Quantity::CpuPerDelivery;
    let others = [
        (OTHER, None),
        (UNMONITORED, (shards == 1).then_some(MONITORING_TARGET)),
        (&one, (shards == 2 && has_targets).then_some(TWO_SHARDS_TARGET)),
    ];
    let is_fanout = matches!(case.pattern, Pattern::Fanout { .. });
    let web_target = if is_fanout { WEB_FANOUT_TARGET } else { WEB_UNICAST_TARGET };
    let peers = peers.iter().map(|it| (it.peer.name(), (it.peer == Peer::Nchan).then_some(web_target)));
    let others = others.into_iter().filter(|(to, _)| *to != of).chain(peers);
    let compared = others.filter_map(|(to, target)| samples.compare(quantity, &of, to, target));
    let full = samples.compare(quantity, FULL, &of, has_targets.then_some(FULL_TARGET));
    let all: Vec<Comparison> = compared.chain(full).collect();
    if all.is_empty() { samples.alone(quantity, &of).into_iter().collect() } else { all }
}

fn start_node(command: Command, shards: usize, limits: &str, setting: &Setting<'_>) -> Result<Server> {
    let settings = format!("{limits}{}", if setting.is_on_disk { "" } else { IN_MEMORY });
    let start = if setting.is_web { Server::web_node } else { Server::node_with_disk };
    start(command, setting.cores, shards, &settings)
}

fn contenders(case: &Case, setting: &Setting<'_>) -> Result<Vec<Contender>> {
    let cores = setting.cores;
    let first = setting.shards[0];
    let mut nodes = Vec::new();
    for &shards in setting.shards {
        nodes.push((node_name(shards), start_node(this_program()?, shards, "", setting)?));
    }
    if let Some(program) = setting.beside {
        nodes.push((OTHER.to_owned(), start_node(piped(program), first, "", setting)?));
    }
    if setting.is_unmonitored {
        nodes.push((UNMONITORED.to_owned(), start_node(this_program()?, first, MONITORING_OFF, setting)?));
    }
    if setting.is_full {
        let server = start_node(this_program()?, first, &full::limits(), setting)?;
        full::fill(&server)?;
        nodes.push((FULL.to_owned(), server));
    }
    let mut servers: Vec<_> = nodes.into_iter().map(|(name, node)| (name, node, ServerKind::Node)).collect();
    for program in setting.peers {
        let peer = program.peer;
        servers.push((peer.name().to_owned(), Server::peer(cores, program)?, ServerKind::Peer(peer)));
    }
    let contender = |(name, server, kind): (String, _, _)| {
        let mut contender = Contender::new(&name, server, kind, case.pattern, cores)?;
        contender.arrivals = case.arrivals;
        contender.amount = setting.amount;
        Ok(contender)
    };
    servers.into_iter().map(contender).collect()
}
