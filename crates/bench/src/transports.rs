//! `transports`: what TLS and WebSocket cost a node, beside plain connections and a bare loop of rustls.
//!
//! One node has subscribers of each kind, with a topic for each kind. The kinds take turns, and each figure is the median of the
//! ratios of paired turns. Memory is measured in a new node for each kind.

mod bare_tls;
mod peer;

pub(crate) use bare_tls::{BareTlsArgs, bare_tls};

use crate::BODY_BYTES;
use crate::accounting::settled_cpu_ns_of;
use crate::cores::Cores;
use crate::processes::Server;
use crate::progress::Progress;
use crate::report::{Machine, print};
use crate::statistics::Summary;
use clap::Args;
use multibeam::load::reserve_descriptors;
use multibeam_transport::client::PEM;
use multibeam_wire::limits::BODY_BYTES_MAX;
use peer::{Kind, Peer};
use serde::Serialize;
use std::fmt::Write as _;
use std::path::Path;

/// Messages of a round.
const OUTSTANDING: [u64; 2] = [1, 16];

/// Handshakes that are under way together.
const BATCH: usize = 32;

/// The clients send no heartbeats, and acknowledge only during their turns.
const LIMITS: &str = "[limits]\nheartbeat_interval_ms = 600000\nack_timeout_ms = 3600000\n";

#[derive(Debug, Args)]
pub(super) struct TransportsArgs {
    /// Subscribers of each kind; memory is measured with four times as many.
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u16).range(1..=4000))]
    subscribers: u16,
    /// Turns of each kind.
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=1000))]
    pairs: u16,
    /// Rounds of messages, or batches of handshakes, in a turn.
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..=1000))]
    rounds: u16,
    /// Prints one JSON document.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Serialize)]
struct TransportsReport {
    version: &'static str,
    machine: Machine,
    rates: Vec<Rate>,
    memory: Vec<Memory>,
}

/// Work done per second of CPU time, relative to that of the baseline.
#[derive(Debug, Serialize)]
struct Rate {
    what: String,
    ratio: Option<Summary>,
    /// Median of the baseline.
    baseline_ns: f64,
}

/// Resident bytes of the node for each connection.
#[derive(Debug, Serialize)]
struct Memory {
    kind: Kind,
    idle_bytes: i64,
    /// Each connection has received and sent a message of 64 KiB since.
    after_burst_bytes: i64,
}

pub(crate) fn transports(args: &TransportsArgs) -> Result<(), String> {
    reserve_descriptors(4 * usize::from(args.subscribers))?;
    let folder = std::env::temp_dir().join(format!("multibeam-transports-{}", std::process::id()));
    let report = measure_all(args, &folder);
    let _ = std::fs::remove_dir_all(&folder);
    report.and_then(|report| print(&report, args.json, &report.text()))
}

fn measure_all(args: &TransportsArgs, folder: &Path) -> Result<TransportsReport, String> {
    let (certificate, key) = (folder.join("tls.pem"), folder.join("tls.key"));
    std::fs::create_dir_all(folder)
        .and_then(|()| std::fs::write(&certificate, &PEM[0]))
        .and_then(|()| std::fs::write(&key, &PEM[1]))
        .map_err(|error| format!("can't write {}: {error}", folder.display()))?;
    let settings = format!("{LIMITS}[tls]\nrequired = false\ncertificate = {certificate:?}\nkey = {key:?}\n");
    let (cores, progress) = (Cores::choose(), Progress::new());
    let node = || Server::configured_node(&cores, 1, &settings);
    progress.case("fan-out", f64::from(args.pairs));
    let mut rates = fanout(args, &node()?, &progress)?;
    progress.case("handshakes", f64::from(args.pairs) / 4.0);
    rates.push(handshakes(args, [&Server::bare_tls(&cores, &certificate, &key)?, &node()?], &progress)?);
    progress.case("memory", 10.0);
    let memory = Kind::ALL.into_iter().map(|kind| memory(args, kind, &node()?)).collect::<Result<_, _>>()?;
    Ok(TransportsReport { version: env!("CARGO_PKG_VERSION"), machine: Machine::here(cores), rates, memory })
}

/// CPU time of a server for each of `count` things that `work` does.
fn cpu_ns_each(
    server: &Server,
    count: u64,
    work: impl FnOnce() -> Result<(), String>,
) -> Result<f64, String> {
    let before = settled_cpu_ns_of(&[server.accounts()])?;
    work()?;
    Ok((settled_cpu_ns_of(&[server.accounts()])? - before) as f64 / count as f64)
}

impl Rate {
    fn new(what: String, baseline_ns: &[f64], other_ns: &[f64]) -> Self {
        let ratio = Summary::of(baseline_ns.iter().zip(other_ns).map(|(baseline, other)| baseline / other));
        let baseline_ns = Summary::of(baseline_ns.iter().copied()).map_or(0.0, |summary| summary.median);
        Self { what, ratio, baseline_ns }
    }
}

fn fanout(args: &TransportsArgs, node: &Server, progress: &Progress) -> Result<Vec<Rate>, String> {
    let topic = |kind: Kind| format!("alarm.{kind:?}");
    let mut subscribers = Kind::ALL.map(|_| Vec::new());
    // In turns, so that no kind has the better places in the tables of the node.
    for _ in 0..args.subscribers {
        for (kind, peers) in Kind::ALL.into_iter().zip(&mut subscribers) {
            peers.push(Peer::subscribed(node.address(), kind, &topic(kind))?);
        }
    }
    let mut publisher = Peer::subscribed(node.address(), Kind::Plain, "unused")?;
    let mut rates = Vec::new();
    for messages in OUTSTANDING {
        let mut cpu_ns = Kind::ALL.map(|_| Vec::new());
        for pair in 0..usize::from(args.pairs) {
            progress.pair(pair, args.pairs.into());
            for at in (0..Kind::ALL.len()).map(|turn| (pair + turn) % Kind::ALL.len()) {
                let round = |_| {
                    publisher.publish(&topic(Kind::ALL[at]), messages, &[7; BODY_BYTES])?;
                    subscribers[at].iter_mut().try_for_each(|peer| peer.receive(messages, BODY_BYTES))
                };
                let deliveries = u64::from(args.subscribers) * messages * u64::from(args.rounds);
                cpu_ns[at].push(cpu_ns_each(node, deliveries, || (0..args.rounds).try_for_each(round))?);
            }
        }
        let rate = |at: usize| {
            let what = format!("deliveries, {messages} outstanding, {:?} to Plain", Kind::ALL[at]);
            Rate::new(what, &cpu_ns[0], &cpu_ns[at])
        };
        rates.extend((1..Kind::ALL.len()).map(rate));
    }
    Ok(rates)
}

/// `servers`: the bare loop and the node.
fn handshakes(args: &TransportsArgs, servers: [&Server; 2], progress: &Progress) -> Result<Rate, String> {
    let mut cpu_ns = [Vec::new(), Vec::new()];
    for pair in 0..usize::from(args.pairs) {
        progress.pair(pair, args.pairs.into());
        for at in [pair % 2, 1 - pair % 2] {
            let batch = |_| {
                let peers: Result<Vec<Peer>, _> =
                    (0..BATCH).map(|_| Peer::connect(servers[at].address(), Kind::Tls)).collect();
                peers?.into_iter().try_for_each(Peer::end_handshake)
            };
            let count = BATCH as u64 * u64::from(args.rounds);
            cpu_ns[at].push(cpu_ns_each(servers[at], count, || (0..args.rounds).try_for_each(batch))?);
        }
    }
    Ok(Rate::new("full handshakes, node to bare rustls".to_owned(), &cpu_ns[0], &cpu_ns[1]))
}

/// The slope between a quarter of the clients and all of them.
fn memory(args: &TransportsArgs, kind: Kind, node: &Server) -> Result<Memory, String> {
    let connect = |count| -> Result<Vec<Peer>, String> {
        (0..count).map(|_| Peer::subscribed(node.address(), kind, "alarm.burst")).collect()
    };
    let resident = || node.accounts().resident_bytes().map(u64::cast_signed);
    // The first burst also allocates the buffers that all connections share.
    let burst = |peers: &mut [Peer]| {
        peers[0].publish("alarm.burst", 1, &[7; BODY_BYTES_MAX])?;
        peers.iter_mut().try_for_each(|peer| {
            peer.receive(1, BODY_BYTES_MAX)?;
            // The topic is reserved, so the node keeps nothing of the message.
            peer.publish("sys.burst", 1, &[7; BODY_BYTES_MAX])
        })
    };
    let mut peers = connect(args.subscribers)?;
    burst(&mut peers)?;
    let (before, added) = (resident()?, 3 * args.subscribers);
    peers.extend(connect(added)?);
    let idle_bytes = (resident()? - before) / i64::from(added);
    burst(&mut peers)?;
    Ok(Memory { kind, idle_bytes, after_burst_bytes: (resident()? - before) / i64::from(added) })
}

impl TransportsReport {
    fn text(&self) -> String {
        let mut text =
            format!("multibeam {}, {}\n\nin a second of CPU time:\n", self.version, self.machine.line());
        for Rate { what, ratio, baseline_ns } in &self.rates {
            let Some(Summary { median, low, high, .. }) = ratio else { continue };
            let _ = writeln!(
                text,
                "  {what}: {median:.2} [{low:.2}, {high:.2}]; the latter takes {baseline_ns:.0} ns"
            );
        }
        text.push_str("\nmemory of a connection:\n");
        for Memory { kind, idle_bytes, after_burst_bytes } in &self.memory {
            let _ = writeln!(
                text,
                "  {kind:?}: {idle_bytes} B; {after_burst_bytes} B after 64 KiB in each direction"
            );
        }
        text
    }
}
