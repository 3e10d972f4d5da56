//! Cases that servers take turns at: their targets, sizes and estimated duration.

use crate::baseline::Kind;
use crate::comparison::{Contender, Effort, Quantity, Samples, prepare};
use crate::cores::Cores;
use crate::peer::Program;
use crate::processes::{Server, piped};
use crate::progress::Progress;
use crate::protocol::{Arrivals, ServerKind};
use crate::report::{CaseReport, Comparison};
use multibeam::load::{Amount, Pattern, Stopwatch};
use std::path::Path;

pub(crate) const BASELINE: &str = "baseline";
const OTHER: &str = "other build";
const UNMONITORED: &str = "unmonitored";

/// CPU time per delivery of a node with two shards on one processor, relative to a node with one shard.
const TWO_SHARDS_TARGET: f64 = 1.10;

/// CPU time relative to a node with [`MONITORING_OFF`].
const MONITORING_TARGET: f64 = 1.05;
const MONITORING_OFF: [(&str, u64); 3] =
    [("trouble_after_ms", 0), ("sample_interval_ms", 0), ("delivery_history_entries_per_shard", 0)];

/// Clients of a turn of `connect`. A node admits 10,000 at once, and as many per second.
const CONNECT_ROUNDS: usize = 1000;

/// Rough CPU time of a send including the receiver's part, for estimates and the size of turns.
const SEND_NS: u64 = 11_000;

/// Duration of a turn: far above the resolution of CPU times, and short beside changes of the machine's speed.
const TURN_NS: u64 = 80_000_000;

/// Rough time of a round trip between two sleeping processes.
const ROUND_TRIP_NS: u64 = 70_000;

/// Rounds of a turn of `pingpong`: enough for a median.
const PING_PONG_ROUNDS: usize = 400;

/// Rough number of connections opened per second.
const CONNECTS_PER_SECOND: f64 = 8_000.0;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Case {
    pattern: Pattern,
    /// Highest ratio to the baseline.
    target: Option<f64>,
    arrivals: Arrivals,
}

impl Case {
    pub(crate) fn fanout(subscribers: usize, outstanding: usize) -> Self {
        let target = match (subscribers, outstanding) {
            (1_000, 16) => Some(1.18),
            (1_000, 1) => Some(1.10),
            (10_000, 4) => Some(1.08),
            _ => None,
        };
        Self { pattern: Pattern::Fanout { subscribers, outstanding }, target, arrivals: Arrivals::DEFAULT }
    }

    pub(crate) fn unicast(users: usize, outstanding: usize) -> Self {
        Self {
            pattern: Pattern::Unicast { users, outstanding },
            target: ((users, outstanding) == (1_000, 500)).then_some(1.3),
            arrivals: Arrivals::DEFAULT,
        }
    }

    pub(crate) const fn ping_pong() -> Self {
        Self { pattern: Pattern::PingPong, target: Some(1.3), arrivals: Arrivals::DEFAULT }
    }

    pub(crate) const fn connect(arrivals: Arrivals) -> Self {
        Self { pattern: Pattern::Idle, target: None, arrivals }
    }

    fn cpu(&self) -> Quantity {
        if self.pattern == Pattern::Idle { Quantity::CpuPerConnection } else { Quantity::CpuPerDelivery }
    }

    fn bench(&self) -> &'static str {
        match self.pattern {
            Pattern::Fanout { .. } => "fanout",
            Pattern::Unicast { .. } => "unicast",
            Pattern::PingPong => "pingpong",
            Pattern::Idle => "connect",
        }
    }

    fn name(&self, amount: Amount) -> String {
        if self.pattern == Pattern::Idle {
            let outstanding = self.arrivals.outstanding;
            let close = if self.arrivals.resets { "RST" } else { "FIN" };
            return format!(
                "connect: clients subscribe, {outstanding} at a time, and later leave by {close}"
            );
        }
        let subscribers = self.subscribers();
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
        name
    }

    const fn subscribers(&self) -> usize {
        match self.pattern {
            Pattern::Fanout { subscribers, .. } => subscribers,
            Pattern::Unicast { users, .. } => users,
            Pattern::PingPong => 1,
            Pattern::Idle => 0,
        }
    }

    /// Clients in all, including those that only publish.
    pub(crate) fn clients(&self, rounds: Option<usize>) -> usize {
        if self.pattern == Pattern::Idle {
            rounds.unwrap_or(CONNECT_ROUNDS)
        } else {
            self.pattern.clients(self.subscribers())
        }
    }

    const fn baseline(&self) -> Kind {
        match self.pattern {
            Pattern::Fanout { .. } => Kind::Fanout,
            Pattern::Unicast { .. } => Kind::Unicast,
            Pattern::PingPong => Kind::Echo,
            Pattern::Idle => Kind::Heartbeat,
        }
    }

    /// Rough time of a round.
    const fn round_ns(&self) -> u64 {
        match self.pattern {
            Pattern::Fanout { subscribers, .. } => subscribers as u64 * SEND_NS,
            Pattern::Unicast { outstanding, .. } => outstanding as u64 * SEND_NS,
            Pattern::PingPong | Pattern::Idle => ROUND_TRIP_NS,
        }
    }

    fn rounds(&self) -> usize {
        match self.pattern {
            Pattern::PingPong => PING_PONG_ROUNDS,
            Pattern::Idle => CONNECT_ROUNDS,
            Pattern::Fanout { .. } | Pattern::Unicast { .. } => {
                (TURN_NS / self.round_ns().max(1)).clamp(1, 10_000) as usize
            }
        }
    }

    /// Seconds that `contenders` need.
    fn estimate(&self, effort: &Effort, contenders: usize) -> f64 {
        let turn = (effort.rounds as u64 * self.round_ns()) as f64 / 1e9 + 0.02;
        let connecting = self.subscribers() as f64 / CONNECTS_PER_SECOND + 0.1;
        (contenders * effort.pairs) as f64 * ((effort.turns + 12) as f64 * turn + connecting)
    }
}

/// How cases are run.
pub(crate) struct Setting<'a> {
    pub(crate) cores: &'a Cores,
    pub(crate) progress: &'a Progress,
    /// Shards of each node.
    pub(crate) shards: &'a [usize],
    /// Servers that take the place of the baseline: another build, other brokers, and this build without monitoring.
    pub(crate) beside: Option<&'a Path>,
    pub(crate) peers: &'a [Program],
    pub(crate) is_unmonitored: bool,
    /// The baseline runs although one of those three is given.
    pub(crate) keeps_baseline: bool,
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

pub(crate) fn run(case: &Case, setting: &Setting<'_>) -> Result<CaseReport, String> {
    let watch = Stopwatch::start();
    let effort = Effort {
        rounds: setting.rounds.unwrap_or_else(|| case.rounds()),
        turns: setting.turns,
        pairs: setting.pairs,
    };
    setting.progress.case(
        &case.name(setting.amount),
        case.estimate(&effort, setting.shards.len() + setting.peers.len().max(1)),
    );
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
        name: case.name(setting.amount),
        bench: case.bench(),
        subscribers: case.subscribers(),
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
    let is_ping_pong = case.pattern == Pattern::PingPong;
    let cpu = case.cpu();
    let for_one = |target: Option<f64>| target.filter(|_| shards == 1);
    let latency = is_ping_pong.then_some((Quantity::Latency, BASELINE, for_one(case.target)));
    let others = [
        (BASELINE, for_one(case.target)),
        (OTHER, None),
        (UNMONITORED, for_one(Some(MONITORING_TARGET))),
        (&one, (shards == 2 && cpu == Quantity::CpuPerDelivery).then_some(TWO_SHARDS_TARGET)),
    ];
    let peers = peers.iter().map(|program| (program.peer.name(), None));
    let others = others.into_iter().filter(|(to, _)| *to != of).chain(peers);
    let all =
        latency.into_iter().chain(others.map(|(to, target)| (cpu, to, target.filter(|_| !is_ping_pong))));
    all.filter_map(|(quantity, to, target)| samples.compare(quantity, &of, to, target)).collect()
}

fn contenders(case: &Case, setting: &Setting<'_>) -> Result<Vec<Contender>, String> {
    let cores = setting.cores;
    let first = setting.shards[0];
    let mut servers = Vec::new();
    for &shards in setting.shards {
        servers.push((node_name(shards), Server::node(cores, shards, &[])?, ServerKind::Node));
    }
    if let Some(program) = setting.beside {
        servers.push((
            OTHER.to_owned(),
            Server::node_of(piped(program), cores, first, "")?,
            ServerKind::Node,
        ));
    }
    for program in setting.peers {
        servers.push((
            program.peer.name().to_owned(),
            Server::peer(cores, program)?,
            ServerKind::Peer(program.peer),
        ));
    }
    if setting.is_unmonitored {
        servers.push((
            UNMONITORED.to_owned(),
            Server::node(cores, first, &MONITORING_OFF)?,
            ServerKind::Node,
        ));
    }
    if setting.keeps_baseline || servers.len() == setting.shards.len() {
        let kind = case.baseline();
        servers.insert(
            1,
            (BASELINE.to_owned(), Server::baseline(cores, kind, &[])?, ServerKind::Baseline(kind)),
        );
    }
    let contender = |(name, server, kind): (String, _, _)| {
        let mut contender = Contender::new(&name, server, kind, case.pattern, cores)?;
        contender.arrivals = case.arrivals;
        contender.amount = setting.amount;
        Ok(contender)
    };
    servers.into_iter().map(contender).collect()
}
