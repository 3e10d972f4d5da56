//! Benchmarks for developers: CPU time, memory and latency of nodes beside other builds and other brokers;
//! how long clients are without service when a node fails; and the instructions of a message.
//!
//! This process starts servers and load generators as child processes, gives the generators orders and reads
//! from `/proc` what the servers used. While it measures, it sleeps.
//!
//! ```text
//!        ┌─ orders ─► generate (many clients) ◄─────► serve
//!   bench┤                                               take turns
//!     ▲  └─ orders ─► generate (as many)      ◄─────► another server
//!     └───── CPU time and memory of the servers
//! ```

mod accounting;
mod cases;
mod comparison;
mod cores;
mod during;
mod failover;
mod full;
mod generator;
mod hosts;
mod idle;
mod inboxes;
mod instructions;
mod jetstream;
mod million;
mod peer;
mod processes;
mod progress;
mod protocol;
mod publishers;
mod report;
mod sdk_load;
mod statistics;
mod store;
mod storm;
mod table;
mod web;

use anyhow::{Context as _, Result, bail};
use cases::{Case, Setting};
use clap::{Args, Parser, Subcommand};
use cores::Cores;
use idle::IdleCase;
use multibeam::load::{Amount, Pattern, reserve_descriptors};
use progress::ProgressDisplay;
use protocol::Arrivals;
use report::{Machine, Report, print};
use std::path::PathBuf;
use std::process::ExitCode;

/// Bytes of each message.
const BODY_BYTES: usize = 128;

/// Measures nodes that it starts beside other servers, or a cluster in which nodes fail. `multibeam bench`
/// puts load on nodes that are running.
#[derive(Debug, Parser)]
#[command(name = "multibeam-bench", version)]
enum Bench {
    /// Every interface with default settings, beside a control: one table, with the worst ratio first.
    Table(table::TableArgs),
    /// Memory of idle connections, and CPU time of their heartbeats.
    Idle(IdleArgs),
    /// One topic with many subscribers: CPU time per delivery.
    Fanout(LoadArgs),
    /// A topic for each subscriber: CPU time per delivery.
    Unicast(LoadArgs),
    /// One client that subscribes to the topic that it publishes to: round trips.
    Pingpong(RoundsArgs),
    /// Clients that connect, subscribe and disconnect: CPU time per connection.
    Connect(ConnectArgs),
    /// A cluster of which a node is killed, stopped or cut off: time until clients are served again, and lost
    /// messages.
    Failover(failover::FailoverArgs),
    /// Load on running nodes while a command restarts them: lost messages, and the peak of new connections.
    During(during::DuringArgs),
    /// Many clients that lose their node at once: time until they are back, refusals, and the latency of the
    /// others.
    Storm(storm::StormArgs),
    /// A cluster with a million clients: time to connect, memory, idle CPU time, a broadcast, unicast, and
    /// the loss of a node. With --one-node, one node with that many: the longest wait of a client during
    /// broadcasts and the commands of an operator.
    Million(million::MillionArgs),
    /// A node with far more history on disk than in memory: its start after a kill, and live latency while
    /// others catch up.
    Inboxes(inboxes::InboxesArgs),
    /// The message store alone, filled with many gigabytes: the times of syncs, flushes, a start after a
    /// crash, and cold reads.
    Store(store::StoreArgs),
    /// The core without I/O, under Valgrind: the instructions for a message to one user. It fails if they
    /// have become more.
    Instructions(instructions::InstructionsArgs),
    #[command(flatten)]
    Child(Child),
}

/// What this program starts itself for.
#[derive(Debug, Subcommand)]
enum Child {
    /// The load whose instructions are counted.
    #[command(hide = true)]
    Core,
    /// Load generator that takes orders on the standard input.
    #[command(hide = true)]
    Generate,
    #[command(hide = true)]
    BareBroker,
}

#[derive(Debug, Args)]
struct Options {
    /// Prints one JSON document.
    #[arg(long)]
    json: bool,
    /// Shards of the node, all on one processor; several numbers are measured side by side.
    #[arg(long, value_name = "N", default_value = "1", num_args = 1.., value_parser = clap::value_parser!(u8).range(1..=16))]
    shards: Vec<u8>,
    /// Times that the servers are started anew, and measured.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 15,
        value_parser = clap::value_parser!(u16).range(1..=1000)
    )]
    pairs: u16,
    /// Turns of each server in a pair. Four times as many halve the intervals.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 16,
        value_parser = clap::value_parser!(u16).range(1..=200)
    )]
    turns: u16,
    /// Compares the CPU time with that of this other `multibeam`, such as an earlier build.
    #[arg(long, value_name = "FILE")]
    beside: Option<PathBuf>,
    /// Compares it with those of these brokers: nats-server, valkey-server, or the program uwebsockets that
    /// crates/bench/peer/build makes. With --web, the only one is nginx, which needs the module nchan.
    #[arg(long, value_name = "FILE", num_args = 1.., value_parser = peer::Program::parse)]
    peer: Vec<peer::Program>,
    /// Compares it with that of a node without tracking, stamps and sampling.
    #[arg(long)]
    unmonitored: bool,
    /// Compares it with that of a node whose budgets for messages and topics are full.
    #[arg(long)]
    full: bool,
    /// Keeps the inboxes of users on disk, as they are by default.
    #[arg(long)]
    disk: bool,
    /// Bodies are longer by 0 to this many bytes, in turn, so that consecutive messages differ in length.
    #[arg(
        long,
        value_name = "BYTES",
        default_value_t = 0,
        value_parser = clap::value_parser!(u16).range(..=64)
    )]
    spread: u16,
    /// Publishes this many messages per second, without waiting for deliveries. Latencies count from when a
    /// message was due.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Clients set TCP_QUICKACK after each ACK frame, so that the load's processor handles TCP's
    /// acknowledgements, as with --peer.
    #[arg(long)]
    quick_acks: bool,
}

#[derive(Debug, Args)]
struct LoadArgs {
    #[command(flatten)]
    options: Options,
    /// Publishes over HTTP with a token, to subscribers that use WebSocket with TLS.
    #[arg(long, conflicts_with = "full")]
    web: bool,
    /// Clients that subscribe.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    subscribers: Option<u32>,
    /// Messages of a round, all in flight at once.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=4096))]
    outstanding: Option<u16>,
    /// Rounds of a turn [default: about 80 ms].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    rounds: Option<u32>,
}

#[derive(Debug, Args)]
struct RoundsArgs {
    #[command(flatten)]
    options: Options,
    /// Round trips or clients of a turn [default: 400; 1000].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    rounds: Option<u32>,
}

#[derive(Debug, Args)]
struct ConnectArgs {
    #[command(flatten)]
    of: RoundsArgs,
    /// Clients that connect at a time.
    #[arg(
        long,
        value_name = "N",
        default_value_t = Arrivals::DEFAULT.outstanding as u16,
        value_parser = clap::value_parser!(u16).range(1..=1024)
    )]
    outstanding: u16,
    /// Clients leave by RST instead of FIN.
    #[arg(long)]
    reset: bool,
}

#[derive(Debug, Args)]
struct IdleArgs {
    #[command(flatten)]
    options: Options,
    /// Clients; memory is measured with all of them and with two sevenths.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 14_000,
        value_parser = clap::value_parser!(u32).range(7..=1_000_000)
    )]
    subscribers: u32,
    /// Seconds during which heartbeats are measured.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 20,
        value_parser = clap::value_parser!(u16).range(1..=3600)
    )]
    seconds: u16,
}

enum Job {
    Load(Case),
    /// The same on the [path of a web application](web).
    Web(Case),
    Idle(IdleCase),
}

/// A runtime on the calling thread.
fn runtime() -> Result<tokio::runtime::Runtime> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.context("can't start")
}

fn main() -> ExitCode {
    // Nodes, and the commands that are measured, are child processes of this program.
    if matches!(std::env::args().nth(1).as_deref(), Some("serve" | "pub" | "backup" | "restore")) {
        return multibeam::run();
    }
    match bench(Bench::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("multibeam-bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn bench(bench: Bench) -> Result<()> {
    match bench {
        Bench::Failover(args) => failover::failover(&args),
        Bench::Instructions(args) => instructions::instructions(&args),
        Bench::During(args) => during::during(&args),
        Bench::Inboxes(args) => inboxes::inboxes(&args),
        Bench::Store(args) => store::store(&args),
        Bench::Storm(args) => storm::storm(&args),
        Bench::Million(args) => million::million(&args),
        Bench::Table(args) => table::table(&args),
        Bench::Child(Child::BareBroker) => table::bare_broker::serve(),
        Bench::Child(Child::Core) => instructions::core(),
        Bench::Child(Child::Generate) => generator::generate(),
        Bench::Fanout(args) => run(&args.options, &args.fanout()?, args.rounds),
        Bench::Unicast(args) => run(&args.options, &args.unicast(), args.rounds),
        Bench::Pingpong(args) => run(&args.options, &[Job::Load(Case::of(Pattern::PingPong))], args.rounds),
        Bench::Connect(ConnectArgs { of: args, outstanding, reset }) => {
            let arrivals = Arrivals { outstanding: outstanding.into(), resets: reset };
            run(&args.options, &[Job::Load(Case::connect(arrivals))], args.rounds)
        }
        Bench::Idle(args) => run(&args.options, &[args.idle()], None),
    }
}

const SUBSCRIBERS: usize = 1_000;
const UNICAST_OUTSTANDING: usize = 500;
const FANOUT_OUTSTANDING: usize = 16;
/// The connections of a back end, each with one request in flight.
const WEB_OUTSTANDING: usize = 32;

fn fanouts() -> Vec<Job> {
    let cases = [(SUBSCRIBERS, FANOUT_OUTSTANDING), (SUBSCRIBERS, 1), (10 * SUBSCRIBERS, 4)];
    cases
        .map(|(subscribers, outstanding)| Job::Load(Case::of(Pattern::Fanout { subscribers, outstanding })))
        .into()
}

impl LoadArgs {
    fn sizes(&self, outstanding: usize) -> (usize, usize) {
        let subscribers = self.subscribers.map_or(SUBSCRIBERS, |subscribers| subscribers as usize);
        (subscribers, self.outstanding.map_or(outstanding, usize::from))
    }

    fn fanout(&self) -> Result<Vec<Job>> {
        if self.subscribers.is_none() && self.outstanding.is_none() && !self.web {
            return Ok(fanouts());
        }
        let (subscribers, outstanding) = self.sizes(if self.web { 1 } else { FANOUT_OUTSTANDING });
        if !self.web {
            return Ok(vec![Job::Load(Case::of(Pattern::Fanout { subscribers, outstanding }))]);
        } else if outstanding > 1 {
            bail!("HTTP has no order between requests, so a broadcast needs --outstanding 1");
        }
        Ok(vec![Job::Web(Case::of(Pattern::Fanout { subscribers, outstanding }))])
    }

    fn unicast(&self) -> Vec<Job> {
        let (users, outstanding) = self.sizes(if self.web { WEB_OUTSTANDING } else { UNICAST_OUTSTANDING });
        if self.web {
            vec![Job::Web(Case::of(Pattern::Requests { users, outstanding }))]
        } else {
            vec![Job::Load(Case::of(Pattern::Unicast { users, outstanding }))]
        }
    }
}

impl IdleArgs {
    fn idle(&self) -> Job {
        Job::Idle(IdleCase { clients: self.subscribers as usize, seconds: self.seconds.into() })
    }
}

fn run(options: &Options, jobs: &[Job], rounds: Option<u32>) -> Result<()> {
    let rounds = rounds.map(|rounds| rounds as usize);
    // Clients are one process, and so is their server.
    reserve_descriptors(jobs.iter().map(|job| job.clients(rounds)).max().unwrap_or(0))?;
    let is_web = matches!(jobs, [Job::Web(_)]);
    if options.peer.iter().any(|program| (program.peer == peer::Peer::Nchan) != is_web) {
        bail!("--web goes with the peer nginx, and with no other");
    }
    let shards: &Vec<usize> = &options.shards.iter().copied().map(usize::from).collect();
    let cores = Cores::choose();
    let progress = ProgressDisplay::new();
    if cores.server.is_none() {
        progress.say("servers and load share the only processor, so ratios are less reliable");
    }
    let setting = Setting {
        cores: &cores,
        progress: &progress,
        shards,
        beside: options.beside.as_deref(),
        peers: &options.peer,
        is_unmonitored: options.unmonitored,
        is_full: options.full,
        is_web,
        is_on_disk: options.disk,
        amount: Amount {
            rate: options.rate.map(f64::from),
            spread_bytes: options.spread,
            has_quick_acks: options.quick_acks,
            ..Amount::default()
        },
        pairs: options.pairs.into(),
        turns: options.turns.into(),
        rounds,
    };
    let mut cases = Vec::new();
    let result = jobs.iter().try_for_each(|job| {
        cases.push(job.run(&setting)?);
        Ok(())
    });
    drop(progress);
    let report = Report {
        version: env!("CARGO_PKG_VERSION"),
        machine: Machine::here(cores),
        body_bytes: BODY_BYTES,
        pairs: options.pairs.into(),
        cases,
    };
    // Cases before an error are still valid.
    if !report.cases.is_empty() {
        print(&report, options.json, &report.text())?;
    }
    result
}

impl Job {
    fn clients(&self, rounds: Option<usize>) -> usize {
        match self {
            Self::Load(case) | Self::Web(case) => case.clients(rounds),
            Self::Idle(case) => case.clients,
        }
    }

    fn run(&self, setting: &Setting<'_>) -> Result<report::CaseReport> {
        match self {
            Self::Load(case) | Self::Web(case) => cases::run(case, setting),
            Self::Idle(case) => idle::run(case, setting),
        }
    }
}
