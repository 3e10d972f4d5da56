//! `topics`: the memory of a node as the number of its topics grows. Each topic has one message and no subscriber.

use crate::BODY_BYTES;
use crate::cores::Cores;
use crate::processes::Server;
use crate::progress::Progress;
use crate::report::{Machine, print, table};
use clap::Args;
use multibeam::load::Stopwatch;
use multibeam_client::{Client, Config, Publish, TcpConnector};
use multibeam_wire::limits::KEYS_MAX;
use serde::Serialize;

/// Publishes in flight, each with [`KEYS_MAX`] topics.
const OUTSTANDING: usize = 16;

/// So that the node evicts nothing.
const LIMITS: [(&str, u64); 2] = [("topics_bytes_max", 16 << 30), ("messages_bytes_max", 16 << 30)];

#[derive(Debug, Args)]
pub(super) struct TopicsArgs {
    /// Numbers of topics at which memory is read.
    #[arg(long, value_name = "N", num_args = 1.., default_values_t = [10_000, 100_000, 1_000_000, 5_000_000], value_parser = clap::value_parser!(u32).range(1..=16_000_000))]
    topics: Vec<u32>,
    /// Prints one JSON document.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Serialize)]
struct TopicsReport {
    machine: Machine,
    steps: Vec<Step>,
}

#[derive(Debug, Serialize)]
struct Step {
    /// As the node counts them.
    topics: u64,
    resident_bytes: u64,
    /// Of the topics that were added in this step.
    bytes_per_topic: u64,
    cpu_ns_per_topic: u64,
    /// Longest time until [`OUTSTANDING`] publishes were acknowledged; it shows a pause to grow a table.
    longest_round_ms: f64,
}

pub(crate) fn topics(args: &TopicsArgs) -> Result<(), String> {
    let (cores, progress) = (Cores::choose(), Progress::new());
    let mut goals = args.topics.clone();
    goals.sort_unstable();
    goals.dedup();
    progress.case("topics", goals.last().map_or(0.0, |most| f64::from(*most) / 300_000.0));
    // Loading eBPF takes memory some time after the start.
    let server = Server::node(&cores, 1, &[&LIMITS[..], &[("trouble_after_ms", 0)]].concat())?;
    let runtime = crate::runtime()?;
    let client =
        runtime.block_on(async { Client::connect(Config::new(server.address().to_string()), TcpConnector) });
    let read = || Ok::<_, String>((server.accounts().resident_bytes()?, server.accounts().cpu_ns()?));
    let (mut steps, mut published) = (Vec::new(), 0);
    for (step, goal) in goals.iter().copied().enumerate() {
        progress.run(step, goals.len());
        let (before, added) = (read()?, u64::from(goal - published));
        let longest_round_ms = runtime.block_on(publish(&client, (published..goal).collect()))?;
        let ((resident_bytes, cpu_ns), [topics]) = (read()?, server.metrics(["multibeam_topics"])?);
        let (bytes_per_topic, cpu_ns_per_topic) =
            (resident_bytes.saturating_sub(before.0) / added, (cpu_ns - before.1) / added);
        steps.push(Step { topics, resident_bytes, bytes_per_topic, cpu_ns_per_topic, longest_round_ms });
        published = goal;
    }
    drop(progress);
    let report = TopicsReport { machine: Machine::here(cores), steps };
    print(&report, args.json, &report.text())
}

/// Publishes a message to each user. Returns the milliseconds of the longest round.
pub(crate) async fn publish(client: &Client, users: Vec<u32>) -> Result<f64, String> {
    let mut longest_ms = 0_f64;
    for round in users.chunks(OUTSTANDING * KEYS_MAX) {
        let to =
            |users: &[u32]| Publish::to_each("user.*.msg", users.iter().map(u32::to_string), [0; BODY_BYTES]);
        let watch = Stopwatch::start();
        for publishing in
            round.chunks(KEYS_MAX).map(|users| client.publish_with(to(users))).collect::<Vec<_>>()
        {
            publishing.await.map_err(|error| format!("a publish failed: {error}"))?;
        }
        longest_ms = longest_ms.max(watch.elapsed().as_secs_f64() * 1e3);
    }
    Ok(longest_ms)
}

impl TopicsReport {
    fn text(&self) -> String {
        let head = ["topics", "memory", "a new topic", "its CPU time", "longest round"];
        let row = |step: &Step| {
            vec![
                step.topics.to_string(),
                format!("{:.1} MiB", step.resident_bytes as f64 / f64::from(1 << 20)),
                format!("{} B", step.bytes_per_topic),
                format!("{} ns", step.cpu_ns_per_topic),
                format!("{:.1} ms", step.longest_round_ms),
            ]
        };
        let rows: Vec<_> =
            [head.map(str::to_owned).to_vec()].into_iter().chain(self.steps.iter().map(row)).collect();
        format!("multibeam {}, {}\n\n{}", env!("CARGO_PKG_VERSION"), self.machine.line(), table(&rows))
    }
}
