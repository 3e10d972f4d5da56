//! `million --one-node`: a crowd of clients at one node with one shard, and a *probe*, which is a client that
//! publishes to itself all the time. The round trips of the probe show how long the node lets a client wait
//! while it is busy with the crowd.

mod crowd;
mod device;
mod guest;
mod probe;

use super::MillionArgs;
use crate::BODY_BYTES;
use crate::accounting::kernel_bytes;
use crate::cores::Cores;
use crate::processes::{Server, piped, this_program};
use crate::progress::ProgressDisplay;
use crate::report::{Machine, print, table};
use anyhow::{Context as _, Result, anyhow, bail};
use crowd::Crowd;
use multibeam::admin_client::{Asking, Question};
use multibeam::load::{Percentiles, Stopwatch, reserve_descriptors};
use multibeam_node::control::{ClassChange, ClassChangeState};
use multibeam_node::http::types::{
    AppliedClasses, ClassChangeRequest, ConnectionsRequest, PresenceRequest, WhyRequest,
};
use probe::Probe;
use serde::Serialize;
use serde_json::{Value, json};
use std::time::Duration;

/// The pause between two questions about a change of the classes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The time for which the probe is watched after the switch of a change of the classes.
const MIGRATION_TIME: Duration = Duration::from_secs(5);

/// Files that the node keeps for other uses than admitted clients.
const FILES_RESERVED: usize = 1_500;

/// Clients that get large messages and do not read them.
const STUCK: usize = 60;

/// The part of its time for which repeated broadcasts keep the node busy.
const BUSY: f64 = 0.7;

/// With MQTT: the number and the size of the large messages, and how many devices get each.
const LARGE_MESSAGES: usize = 5;
const LARGE_BYTES: usize = 1 << 20;
const LARGE_SUBSCRIBERS: usize = 1_000;

/// With MQTT: the budget for the record of each session, and that for its topic on disk. All devices count as
/// one user.
const SESSION_BUDGET_BYTES: u64 = 1024;

/// The benchmark fails if no will is published for this long.
const WILLS_CHECKED_EACH: Duration = Duration::from_secs(2);

/// Pause at the end of a phase, so that its remaining work counts for it.
const SETTLE: Duration = Duration::from_secs(1);

#[derive(Debug, Serialize)]
struct Report {
    machine: Machine,
    connections: u32,
    heartbeat_interval_ms: u32,
    /// Resident memory of the node with all clients.
    node_bytes: u64,
    /// What the kernel has added for both ends of the connections.
    kernel_bytes: u64,
    phases: Vec<Phase>,
}

#[derive(Debug, Serialize)]
struct Phase {
    name: &'static str,
    seconds: f64,
    node_cpu_ns: u64,
    /// Messages that the crowd has received.
    deliveries: u64,
    /// Clients of the crowd at the end.
    clients: usize,
    /// Round trips of the probe.
    wait: Percentiles,
}

pub(super) fn one_node(args: &MillionArgs) -> Result<()> {
    let cores = Cores::choose();
    if let Err(error) = reserve_descriptors(args.connections as usize + FILES_RESERVED) {
        return guest::run(args, &cores)
            .map_err(|failure| anyhow!("{error:#}\nin a guest kernel: {failure:#}"));
    }
    // On a single processor, the crowd only reads once the node has sent a broadcast to all.
    let mut limits = format!(
        "[limits]\nheartbeat_interval_ms = {}\nack_timeout_ms = 600000\n",
        args.heartbeat_interval_ms
    );
    if args.mqtt {
        let bytes = SESSION_BUDGET_BYTES * u64::from(args.connections.max(100_000));
        limits = format!("{limits}values_bytes_max = {bytes}\ntopics_bytes_max = {bytes}\n");
    }
    let mut program = args.program.as_deref().map_or_else(this_program, |program| Ok(piped(program)))?;
    // Its audit log would have a line for each broadcast.
    program.stderr(std::process::Stdio::null());
    let node = Server::node_of(program, &cores, 1, &limits)?;
    let probe = Probe::start(node.address())?;
    let crowd = Crowd::new(node.address())?;
    let mut run = Run { node, probe, crowd, progress: ProgressDisplay::new(), phases: Vec::new() };
    let kernel_before = kernel_bytes();
    let steady = Duration::from_secs(args.seconds.into());
    run.phase("connect", |run| run.crowd.connect(args.connections as usize, args.mqtt, &run.progress))?;
    run.phase("idle", |run| run.crowd.serve_for(steady))?;
    let node_bytes = run.node.accounts().resident_bytes()?;
    let kernel_bytes = kernel_bytes().saturating_sub(kernel_before);
    if args.mqtt {
        run.large_messages()?;
        run.wills()?;
    } else {
        run.queries()?;
        run.broadcasts(steady)?;
        run.departures()?;
    }
    let MillionArgs { connections, heartbeat_interval_ms, .. } = *args;
    let machine = Machine::here(cores);
    let phases = run.phases;
    let report = Report { machine, connections, heartbeat_interval_ms, node_bytes, kernel_bytes, phases };
    print(&report, args.json, &report.text())
}

struct Run {
    node: Server,
    probe: Probe,
    crowd: Crowd,
    progress: ProgressDisplay,
    phases: Vec<Phase>,
}

impl Run {
    fn phase(&mut self, name: &'static str, work: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let watch = Stopwatch::start();
        let cpu_ns = self.node.accounts().cpu_ns()?;
        let deliveries = self.crowd.deliveries();
        work(self).with_context(|| name.to_string())?;
        self.crowd.serve_for(SETTLE)?;
        let phase = Phase {
            name,
            wait: self.probe.take()?,
            seconds: watch.elapsed().as_secs_f64(),
            node_cpu_ns: self.node.accounts().cpu_ns()? - cpu_ns,
            deliveries: self.crowd.deliveries() - deliveries,
            clients: self.crowd.len(),
        };
        let seconds = phase.seconds;
        let wait_ms = phase.wait.max_ns / 1_000_000;
        self.progress.say(&format!("{name}: {seconds:.1} s, longest wait {wait_ms} ms"));
        self.phases.push(phase);
        Ok(())
    }

    /// Sends a request to the admin server, and serves the crowd until it is answered.
    fn ask(&mut self, question: Question) -> Result<String> {
        let admin = self.node.admin().context("the node has no admin server")?;
        let asking = std::thread::spawn(move || {
            crate::runtime()?.block_on(async { Asking::open(admin).await?.ask(&question).await?.good(admin) })
        });
        self.crowd.serve_until(|_| asking.is_finished())?;
        asking.join().map_err(|_| anyhow!("a request has panicked"))?
    }

    fn serve_for(&mut self, time: Duration) -> Result<()> {
        let began = Stopwatch::start();
        self.crowd.serve_until(|_| began.elapsed() >= time)
    }

    fn queries(&mut self) -> Result<()> {
        let topic = || crowd::topic(7);
        let connection = ConnectionsRequest { topic: Some(topic()), ..ConnectionsRequest::default() };
        let questions = [
            ("metrics", Question::Look("/metrics")),
            ("list connections", Question::Look("/connections")),
            ("find a connection", Question::of(&connection)),
            ("presence", Question::of(&PresenceRequest { topic: topic(), sub: None, limit: None })),
            (
                "why",
                Question::of(&WhyRequest {
                    client: crowd::source(7).to_string(),
                    topic: topic(),
                    last: None,
                }),
            ),
            ("top", Question::Look("/top")),
            ("reload", Question::Change("/reload", json!({}))),
        ];
        for (name, question) in questions {
            self.phase(name, |run| run.ask(question).map(drop))?;
        }
        Ok(())
    }

    fn broadcasts(&mut self, steady: Duration) -> Result<()> {
        self.phase("one broadcast", |run| run.broadcast(1, Duration::ZERO))?;
        let interval =
            Duration::from_nanos(self.phases.last().map_or(0, |phase| phase.node_cpu_ns)).div_f64(BUSY);
        let count = steady.div_duration_f64(interval).min(1000.0) as u32;
        // With many clients, a single broadcast takes that long.
        if count > 1 {
            self.phase("repeated broadcasts", |run| run.broadcast(count, interval))
        } else {
            Ok(())
        }
    }

    /// Publishes broadcasts, and waits until each client has them all.
    fn broadcast(&mut self, count: u32, interval: Duration) -> Result<()> {
        let watch = Stopwatch::start();
        let expected = self.crowd.deliveries() + u64::from(count) * self.crowd.len() as u64;
        for number in 0..count {
            self.crowd.serve_for((interval * number).saturating_sub(watch.elapsed()))?;
            self.ask(Question::Change(
                "/publish",
                json!({ "topic": "$notice.bench", "text": "x".repeat(BODY_BYTES) }),
            ))?;
        }
        self.crowd.serve_until(|crowd| crowd.deliveries() >= expected)
    }

    fn large_messages(&mut self) -> Result<()> {
        let devices = LARGE_SUBSCRIBERS.min(self.crowd.len());
        self.phase("further subscriptions", |run| run.crowd.subscribe_to_firmware(devices))?;
        self.phase("messages of 1 MiB", |run| {
            (0..LARGE_MESSAGES).try_for_each(|_| run.crowd.send_firmware(devices, LARGE_BYTES))
        })
    }

    /// The phase lasts until the node has published all wills.
    fn wills(&mut self) -> Result<()> {
        self.phase("half of the clients reset", |run| {
            let before = run.crowd.len();
            run.crowd.reset_upper_half()?;
            let expected = before - run.crowd.len();
            let mut published = None;
            loop {
                run.crowd.serve_for(WILLS_CHECKED_EACH)?;
                let count = run.published_wills()?;
                if count >= expected {
                    return Ok(());
                } else if published.replace(count) == Some(count) {
                    bail!("the node has published only {count} of {expected} wills");
                }
            }
        })
    }

    fn published_wills(&mut self) -> Result<usize> {
        let metrics = self.ask(Question::Look("/metrics"))?;
        let line = metrics.lines().find(|line| line.starts_with("multibeam_mqtt_wills_total"));
        let count = line.and_then(|line| line.rsplit(' ').next()?.parse().ok());
        count.context("the metrics have no count of wills")
    }

    fn departures(&mut self) -> Result<()> {
        self.phase("clients stop reading", |run| run.crowd.stop_reading(STUCK))?;
        self.phase("half of the clients reset", |run| run.crowd.reset_upper_half())?;
        self.phase("class change", |run| {
            let classes = run.ask(Question::Look("/classes"))?;
            let mut classes: Vec<Value> = serde_json::from_str(&classes)?;
            for class in classes.iter_mut().filter(|class| class["pattern"] == ">") {
                class["partitions"] = json!(256);
            }
            let began = run.ask(Question::Change("/classes", json!(classes)))?;
            let AppliedClasses { plan } = serde_json::from_str(&began)?;
            loop {
                let change: ClassChange =
                    serde_json::from_str(&run.ask(Question::of(&ClassChangeRequest { plan }))?)?;
                match change.state {
                    ClassChangeState::Pending => run.serve_for(POLL_INTERVAL)?,
                    ClassChangeState::Switched => break,
                    ClassChangeState::Dropped | ClassChangeState::Unknown => {
                        bail!("the change has failed: {change:?}")
                    }
                }
            }
            // The shard moves the subscriptions after the switch, and the probe has to see that too.
            run.serve_for(MIGRATION_TIME)
        })
    }
}

impl Report {
    fn text(&self) -> String {
        let Self { machine, connections, heartbeat_interval_ms, node_bytes, kernel_bytes, phases } = self;
        let head = ["", "time", "CPU of the node", "deliveries", "clients", "wait: p50", "p99", "longest"];
        let row = |phase: &Phase| {
            let waits = [phase.wait.p50_ns, phase.wait.p99_ns, phase.wait.max_ns];
            let times =
                [phase.seconds, phase.node_cpu_ns as f64 / 1e9].map(|seconds| format!("{seconds:.2} s"));
            let counts = [phase.deliveries.to_string(), phase.clients.to_string()];
            let waits = waits.map(|ns| format!("{:.1} ms", ns as f64 / 1e6));
            [phase.name.to_owned()].into_iter().chain(times).chain(counts).chain(waits).collect()
        };
        let rows: Vec<_> =
            [head.map(str::to_owned).to_vec()].into_iter().chain(phases.iter().map(row)).collect();
        format!(
            "multibeam {}, {}\n{connections} clients at one node, a heartbeat every {heartbeat_interval_ms} \
             ms\n\n{}\n\
             node: {} MiB; kernel: {} MiB for both ends of the connections\n",
            env!("CARGO_PKG_VERSION"),
            machine.line(),
            table(&rows),
            node_bytes >> 20,
            kernel_bytes >> 20,
        )
    }
}
