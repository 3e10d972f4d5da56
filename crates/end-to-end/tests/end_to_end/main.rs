//! End-to-end fault test: node processes and all kinds of clients on a real kernel, under faults from
//! outside.
//!
//! ```text
//!  cargo test --workspace --test end_to_end                       a few faults
//!  cargo test --workspace --test end_to_end -- --seconds 600      as each night
//!  cargo test --workspace --test end_to_end -- --rehearsals       compares rehearsals with real nodes; a server binary may follow
//!
//!  native clients, groups ──┐             ┌── node-1 ──┐
//!  server-sent events ──────┤             │            │
//!  MQTT clients, devices ───┼── proxy ────┼── node-2 ──┼── admin servers: health checks, GET /console
//!  console pages ───────────┘             └── node-3 ──┘
//! ```
//!
//! Each node has a host of its own (network namespaces). It is killed, suspended, asked to stop, cut off, or
//! finds its disk full. The proxy restarts, which closes all connections at once.

#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

mod admin;
mod console;
mod devices;
mod event_stream;
mod faults;
mod mqtt;
mod native;
mod proxy;
mod rehearsal;
mod world;

use admin::Admin;
use anyhow::{Result, bail};
use console::Consoles;
use devices::Devices;
use faults::Faults;
use multibeam::local_cluster::{FEW_SHARDS, Layout, Nodes, begin};
use multibeam_sim::draw::plain_plan;
use multibeam_sim::history::Facts;
use multibeam_sim::oracles;
use multibeam_sim::plan::ClusterPlan;
use multibeam_sim::plan::{ClassPlan, Plan};
use proxy::Proxy;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use world::World;

const NODES: u16 = 3;

/// Topics in each of the two classes.
const TOPICS: usize = 4;

/// Time for each thing that the test waits for. It is far more than a busy machine needs.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// A run of this length also waits for the wills that the failure of a node delays by ten seconds.
const LONG_RUN: Duration = Duration::from_secs(30);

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
    if let Some(at) = args.iter().position(|arg| arg == "--rehearsals") {
        return rehearsal::compare(args.get(at + 1).map(String::as_str));
    }
    let number = |option: &str, default: u64| {
        let at = args.iter().position(|arg| arg == option);
        at.map_or(default, |at| args[at + 1].parse().unwrap())
    };
    let time = Duration::from_secs(number("--seconds", 8));
    let seed = number("--seed", 1);
    // Each client takes three sockets of this process: its own and two of the proxy.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let layout = Layout::prepare(NODES, FEW_SHARDS, 7400, None).unwrap().behind_proxy().unwrap();
    let layout = match layout.on_hosts(&settings(&plan())) {
        Ok(layout) => Arc::new(layout),
        Err(error) => {
            println!("*** SKIPPED: the test needs hosts for its nodes: {error:#}");
            return ExitCode::SUCCESS;
        }
    };
    let result = layout.on_clients(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        tokio::task::LocalSet::new().block_on(&runtime, run(&layout, time, seed))
    });
    match result {
        Ok(line) => {
            layout.tidy();
            println!("end-to-end fault test ok: {line}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            layout.keep();
            println!(
                "end-to-end fault test FAILED (--seed {seed}): {error:#}\nlogs: {}",
                layout.folder.display()
            );
            ExitCode::FAILURE
        }
    }
}

/// No further fault begins after `time`, except that each run has the first two.
async fn run(layout: &Arc<Layout>, time: Duration, seed: u64) -> Result<String> {
    let mut nodes = Nodes::start(layout, false)?;
    begin(layout, &mut nodes, STEP_TIMEOUT).await?;
    let world = World::new(plan());
    let admin = Admin::new(layout);
    let proxy = Proxy::start(&admin);
    let consoles = Consoles::open(&world, &admin);
    let devices = Devices::start(&world, &proxy, time >= LONG_RUN);
    native::start_subscribers(&world, seed);
    event_stream::start_subscribers(&world);
    mqtt::start_subscriber(&world);
    world.wait_for(|| world.missing_subscriber().or_else(|| devices.missing())).await?;
    native::start_publishers(&world, seed);
    mqtt::start_publisher(&world);

    let mut faults = Faults::new(&world, &admin, &proxy, &devices, seed);
    while faults.count() < 2 || world.elapsed() < time {
        faults.cause_next(&mut nodes).await?;
    }

    println!("{:5.1} s  no more faults", world.elapsed().as_secs_f64());
    world.begin_last_publishes();
    consoles.forget_summaries();
    world.wait_for(|| world.missing().or_else(|| devices.missing()).or_else(|| consoles.missing())).await?;
    faults.wait_until_served(&mut nodes).await?;
    admin.check_health().await?;
    if let Some(failure) = oracles::check(&world.plan, &world.history(), &Facts::default()).first() {
        bail!("{}: {}", failure.oracle, failure.detail);
    }
    println!("{:5.1} s  all is checked", world.elapsed().as_secs_f64());
    Ok(format!("{}; {}; {}", world.summary(), devices.summary(), faults.summary()))
}

/// What the oracles have to know of classes and clients. The classes retain everything that a run publishes.
fn plan() -> Plan {
    let mut plan = plain_plan(1, ClusterPlan::single_node());

    plan.workload.publishers.truncate(1);
    let publisher = plan.workload.publishers[0].clone();
    plan.workload.publishers = vec![publisher; native::PUBLISHERS];
    for publisher in &mut plan.workload.publishers {
        publisher.client.publish_deadline_ms = Some(native::DEADLINE.as_millis() as u64);
    }
    plan.workload.topics.clear();
    plan.node.classes.clear();
    for storage in ["memory", "disk"] {
        plan.workload.topics.extend((0..TOPICS).map(|topic| format!("{storage}.native.{topic}")));
        let class = ClassPlan::new(&format!("{storage}.*.*"), 4, 65_536);
        plan.node.classes.push(ClassPlan { bytes: 64 << 20, is_on_disk: storage == "disk", ..class });
    }
    // The oracles need a class for every topic. The nodes use their built-in one instead.
    plan.node.classes.push(ClassPlan::new(">", 1, 1));
    plan.node.topics_max = 1 << 20;
    plan.node.messages_bytes_max = 1 << 30;
    plan
}

/// Lines for the configurations of the nodes.
fn settings(plan: &Plan) -> String {
    let mut settings = format!(
        "\n[limits]\nheartbeat_interval_ms = 1000\nmessages_bytes_max = {}\n",
        plan.node.messages_bytes_max
    );
    for class in plan.node.classes.iter().filter(|class| class.pattern != ">") {
        let storage = if class.is_on_disk { "disk" } else { "memory" };
        settings += &format!(
            "\n[[class]]\npattern = \"{}\"\nstorage = \"{storage}\"\npartitions = {}\nretain_messages = {}\n\
             retain_bytes = {}\nreplicas = 3\nmin_in_sync = 2\n",
            class.pattern, class.partitions, class.messages, class.bytes
        );
    }
    settings
}
