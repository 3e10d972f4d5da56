//! Cases with messages: their targets, sizes and estimated duration.

use crate::contest::{Contender, Effort, Quantity, contest};
use crate::cores::Cores;
use crate::floor::Kind;
use crate::processes::{Server, piped};
use crate::progress::Progress;
use crate::report::CaseReport;
use multibeam::load::{Pattern, Stopwatch};
use std::path::Path;

pub(crate) const FLOOR: &str = "floor";
const OTHER: &str = "other build";

/// CPU time per delivery of a node with two shards on one processor, relative to a node with one shard.
const TWO_SHARDS_TARGET: f64 = 1.20;

/// Rough CPU time of a send including the receiver's part, for estimates and the size of turns.
const SEND_NS: u64 = 11_000;

/// Duration of a turn: far above the resolution of CPU times, and short beside changes of the machine's speed.
const TURN_NS: u64 = 600_000_000;

/// Rough time of a round trip between two sleeping processes.
const ROUND_TRIP_NS: u64 = 70_000;

/// Rounds of a turn of `pingpong`: enough for a median.
const PING_PONG_ROUNDS: usize = 4000;

/// Rough number of connections opened in a second.
const CONNECTS_PER_SECOND: f64 = 8_000.0;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Case {
    pattern: Pattern,
    /// Highest ratio to the floor.
    target: Option<f64>,
}

impl Case {
    pub(crate) fn fanout(subscribers: usize, outstanding: usize) -> Self {
        let target = match (subscribers, outstanding) {
            (1_000, 16) => Some(1.18),
            (1_000, 1) => Some(1.10),
            (10_000, 4) => Some(1.08),
            _ => None,
        };
        Self { pattern: Pattern::Fanout { subscribers, outstanding }, target }
    }

    pub(crate) fn unicast(users: usize, outstanding: usize) -> Self {
        Self {
            pattern: Pattern::Unicast { users, outstanding },
            target: ((users, outstanding) == (1_000, 500)).then_some(1.15),
        }
    }

    pub(crate) const fn ping_pong() -> Self {
        Self { pattern: Pattern::PingPong, target: Some(1.3) }
    }

    fn bench(&self) -> &'static str {
        match self.pattern {
            Pattern::Fanout { .. } => "fanout",
            Pattern::Unicast { .. } => "unicast",
            Pattern::PingPong => "pingpong",
            Pattern::Idle => "idle",
        }
    }

    fn name(&self) -> String {
        let (subscribers, outstanding) = (self.subscribers(), self.pattern.outstanding());
        format!("{}: {subscribers} subscribers, {outstanding} outstanding", self.bench())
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
    pub(crate) fn clients(&self) -> usize {
        self.pattern.clients(self.subscribers())
    }

    const fn floor(&self) -> Kind {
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
            Pattern::Fanout { .. } | Pattern::Unicast { .. } | Pattern::Idle => {
                (TURN_NS / self.round_ns().max(1)).clamp(2, 10_000) as usize
            }
        }
    }

    /// Seconds that `contenders` need.
    fn estimate(&self, effort: &Effort, contenders: usize) -> f64 {
        let turn = (effort.rounds as u64 * self.round_ns()) as f64 / 1e9 + 0.02;
        let connecting = self.subscribers() as f64 / CONNECTS_PER_SECOND + 0.1;
        contenders as f64 * ((effort.pairs + 1) as f64 * turn + connecting)
    }
}

/// How cases are run.
pub(crate) struct Setting<'a> {
    pub(crate) cores: &'a Cores,
    pub(crate) progress: &'a Progress,
    /// Shards of each node.
    pub(crate) shards: &'a [usize],
    /// A program whose node takes the place of the floor.
    pub(crate) beside: Option<&'a Path>,
    pub(crate) pairs: usize,
    pub(crate) rounds: Option<usize>,
}

/// Name of a node with so many shards.
pub(crate) fn node_name(shards: usize) -> String {
    format!("{shards} shard{}", if shards == 1 { "" } else { "s" })
}

pub(crate) fn run(case: &Case, setting: &Setting<'_>) -> Result<CaseReport, String> {
    let watch = Stopwatch::start();
    let effort = Effort { rounds: setting.rounds.unwrap_or_else(|| case.rounds()), pairs: setting.pairs };
    setting.progress.case(&case.name(), case.estimate(&effort, setting.shards.len() + 1));
    let samples = contest(contenders(case, setting)?, effort, setting.progress)?;
    let compared = |quantity, of: &str, to: &str, target| samples.compare(quantity, of, to, target);
    let mut comparisons = Vec::new();
    let one = node_name(1);
    for &shards in setting.shards {
        let of = node_name(shards);
        if setting.beside.is_some() {
            comparisons.extend(compared(Quantity::CpuPerDelivery, &of, OTHER, None));
            continue;
        }
        let target = case.target.filter(|_| shards == 1);
        let is_ping_pong = case.pattern == Pattern::PingPong;
        if is_ping_pong {
            comparisons.extend(compared(Quantity::Latency, &of, FLOOR, target));
        }
        comparisons.extend(compared(Quantity::CpuPerDelivery, &of, FLOOR, target.filter(|_| !is_ping_pong)));
        if shards != 1 {
            let target = (shards == 2 && !is_ping_pong).then_some(TWO_SHARDS_TARGET);
            comparisons.extend(compared(Quantity::CpuPerDelivery, &of, &one, target));
        }
    }
    Ok(CaseReport {
        name: case.name(),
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

fn contenders(case: &Case, setting: &Setting<'_>) -> Result<Vec<Contender>, String> {
    let cores = setting.cores;
    let mut contenders = Vec::new();
    for &shards in setting.shards {
        let server = Server::node(cores, shards, &[])?;
        contenders.push(Contender::new(&node_name(shards), server, None, case.pattern, cores)?);
    }
    if let Some(program) = setting.beside {
        let server = Server::node_of(piped(program), cores, setting.shards[0], "")?;
        contenders.push(Contender::new(OTHER, server, None, case.pattern, cores)?);
        return Ok(contenders);
    }
    let kind = case.floor();
    let floor = Contender::new(FLOOR, Server::floor(cores, kind, &[])?, Some(kind), case.pattern, cores)?;
    contenders.insert(1, floor);
    Ok(contenders)
}
