//! End-to-end fault test: node processes and clients on a real kernel, under faults from outside, judged by the simulator's
//! oracles.
//!
//! ```text
//!  cargo test --workspace --test end_to_end                       a few faults
//!  cargo test --workspace --test end_to_end -- --seconds 600      as each night
//! ```
//!
//! Each node has a host of its own (network namespaces). It is killed, suspended, asked to stop, cut off, or finds its disk full.

#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

#[path = "end_to_end/clients.rs"]
mod clients;
#[path = "end_to_end/faults.rs"]
mod faults;

use clients::World;
use faults::Faults;
use multibeam::Failure;
use multibeam::load::Stopwatch;
use multibeam::local_cluster::{FEW_SHARDS, Layout, Nodes, begin};
use multibeam::stop::Stopper;
use multibeam_sim::oracles;
use multibeam_sim::plan::{ClassPlan, OverflowPlan, Plan};
use std::process::ExitCode;
use std::time::Duration;

const NODES: u16 = 3;

const TOPICS: usize = 8;

/// Time for the cluster to begin, and to recover after the last fault.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().collect();
    // Nodes are child processes of this program.
    if args.get(1).is_some_and(|command| command == "serve") {
        return multibeam::run();
    }
    // Test runners ask for a list first, or pass options of their own harness.
    if args.iter().any(|arg| arg == "--list") {
        return ExitCode::SUCCESS;
    }
    let number = |option: &str, default: u64| {
        let at = args.iter().position(|arg| arg == option);
        at.map_or(default, |at| args[at + 1].parse().unwrap())
    };
    let (seconds, seed) = (number("--seconds", 10), number("--seed", 1));
    let layout = Layout::prepare(NODES, FEW_SHARDS, 7400, None).unwrap();
    let layout = match layout.on_hosts(&settings(&plan())) {
        Ok(layout) => layout,
        Err(error) => {
            println!("*** SKIPPED: the test needs hosts for its nodes: {error}");
            return ExitCode::SUCCESS;
        }
    };
    let result = layout.on_clients(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let test = run(&layout, Duration::from_secs(seconds), seed);
        tokio::task::LocalSet::new().block_on(&runtime, test)
    });
    match result {
        Ok(line) => {
            layout.tidy();
            println!("end-to-end fault test ok: {line}");
            ExitCode::SUCCESS
        }
        Err(Failure::Usage(error) | Failure::Failed(error)) => {
            layout.keep();
            println!(
                "end-to-end fault test FAILED (--seed {seed}): {error}\nlogs: {}",
                layout.folder.display()
            );
            ExitCode::FAILURE
        }
    }
}

async fn run(layout: &Layout, time: Duration, seed: u64) -> Result<String, Failure> {
    let plan = plan();
    let mut stopper = Stopper::new(None)?;
    let mut nodes = Nodes::start(layout, false)?;
    begin(layout, &mut nodes, STEP_TIMEOUT).await?;
    let world = World::start(layout, &plan, seed);
    let mut faults = Faults::new(layout, seed);
    let begun = Stopwatch::start();
    while begun.elapsed() < time {
        faults.next(&mut nodes).await?;
        if let Some(failure) = world.failure() {
            return Err(failure.into());
        }
    }
    faults.wait_until_served(&mut nodes, STEP_TIMEOUT).await?;
    world.finish(STEP_TIMEOUT).await?;
    nodes.stop(&mut stopper).await;
    let history = world.history();
    let failures = oracles::check(&plan, &history);
    match failures.first() {
        Some(failure) => Err(format!("{}: {}", failure.oracle, failure.detail).into()),
        None => Ok(format!("{}; {}", world.summary(), faults.summary())),
    }
}

/// What the oracles have to know of classes and clients.
fn plan() -> Plan {
    let mut plan = Plan::of(1);
    plan.faults.clear();
    plan.workload.topics = (0..TOPICS).map(|topic| format!("faults.{topic}")).collect();
    plan.workload.publishers.truncate(1);
    let publisher = plan.workload.publishers[0].clone();
    plan.workload.publishers = vec![publisher; clients::PUBLISHERS];
    for publisher in &mut plan.workload.publishers {
        publisher.client.publish_deadline_ms = Some(clients::DEADLINE.as_millis() as u64);
    }
    plan.node.classes = vec![ClassPlan {
        pattern: "faults.*".to_owned(),
        partitions: 4,
        overflow: OverflowPlan::Gap,
        messages: 65_536,
        bytes: 64 << 20,
        age_ms: None,
        is_on_disk: false,
        on_connect: false,
    }];
    (plan.node.topics_max, plan.node.messages_bytes_max) = (1 << 20, 1 << 30);
    plan
}

/// Lines for the configurations of the nodes.
fn settings(plan: &Plan) -> String {
    let class = &plan.node.classes[0];
    format!(
        "\n[limits]\nheartbeat_interval_ms = 1000\nmessages_bytes_max = {}\n\n[[class]]\npattern = \"{}\"\npartitions = {}\n\
         retain_messages = {}\nretain_bytes = {}\nreplicas = 3\nmin_in_sync = 2\n",
        plan.node.messages_bytes_max, class.pattern, class.partitions, class.messages, class.bytes
    )
}
