//! Runs a plan: builds the hosts, applies faults, waits for recovery and checks the history.

mod availability;
mod backlogs;
mod client_deadlines;
mod departure;
mod filling;
mod operations;
mod outcome;
mod phases;
mod processes;
mod recovery;
mod rehearsed_event;
pub(crate) mod routine;
mod schedule;
pub mod timeline;

pub use outcome::Outcome;
pub use rehearsed_event::{Action, Ending, EventRecord};

use crate::clients::workload::DELIVERIES_MIN;
use crate::clients::{self, Shared, hostile, operator, scenarios, workload};
use crate::entropy;
use crate::history::Failure;
use crate::log::RunLog;
use crate::monitors::{ClusterMonitor, Monitors, retention};
use crate::oracles::{self, r13_generations};
use crate::plan::{CLIENT_HOSTS, GOOD_HOSTS, HOSTILE_HOST, Plan};
use crate::platform::World;
use multibeam_model::mutations::{self, Mutation};
use multibeam_node::config::LogFilter;
use rehearsed_event::RehearsedEvent;

use schedule::Schedule;
use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::time::{Duration, SystemTime};
use timeline::Recorder;
use turmoil::Sim;

/// A run fails long before this if it makes no progress.
const SIMULATED_MAX: Duration = Duration::from_secs(900);

/// A run in which fewer faults had an effect fails, because it tests too little. Faults of a node that is
/// down have none.
const HITS_MIN: u64 = 1;

/// Name of the failure of a run with too few deliveries or faults.
pub(crate) const TESTS_TOO_LITTLE: &str = "plan";

#[derive(Clone, Copy, Debug, Default)]
pub struct Options<'a> {
    /// Bug to inject.
    pub mutation: Option<Mutation>,
    /// Keep the lines of the trace.
    pub keep_trace: bool,
    /// Record the time-line of a cluster, from which it can be drawn.
    pub keep_timeline: bool,
    /// Keep the log, with those events of the nodes that pass this filter.
    pub log: Option<&'a LogFilter>,
}

thread_local! {
    /// First panic of this thread. The outer option is set while the thread runs a plan.
    static PANIC: RefCell<Option<Option<String>>> = const { RefCell::new(None) };
}

/// Runs a plan on a new thread, so that no thread-local state of an earlier run is left.
///
/// A run repeats exactly only if it is the first in its process, because the ids of Tokio's tasks are
/// shared by all threads. The commands therefore give each run a process.
#[must_use]
pub fn run_plan(plan: &Plan, options: Options) -> Outcome {
    keep_panics();
    let seed = plan.seed;
    let plan = plan.clone();
    let Options { mutation, keep_trace, keep_timeline, log } = options;
    let log = log.cloned();
    let options = Options { mutation, keep_trace, keep_timeline, log: None };
    let thread = std::thread::Builder::new().name(format!("seed {seed}")).spawn(move || {
        entropy::seed(seed);
        mutations::activate(options.mutation);
        PANIC.with(|panic| *panic.borrow_mut() = Some(None));
        let Some(filter) = log else { return run(plan, options) };
        let log = RunLog::new(&filter);
        let outcome = tracing::subscriber::with_default(log.clone(), || run(plan, options));
        Outcome { log: log.lines(), ..outcome }
    });
    let failed = |detail: &str| Outcome::failed(seed, Failure::new("panic", detail));
    match thread {
        Err(error) => failed(&format!("no thread: {error}")),
        Ok(thread) => thread.join().unwrap_or_else(|_| failed("the run's own code")),
    }
}

/// Keeps panics of runs as failures in place of printing them.
fn keep_panics() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            let kept = PANIC.with(|panic| match &mut *panic.borrow_mut() {
                Some(first) => {
                    first.get_or_insert_with(|| info.to_string().replace('\n', " "));
                    true
                }
                None => false,
            });
            if !kept {
                print(info);
            }
        }));
    });
}

fn run(plan: Plan, options: Options) -> Outcome {
    let monitors = Rc::<Monitors>::default();
    let world = World::new(plan, options.keep_trace, monitors.clone());
    let shared = Shared::new(&world);
    let mut sim = build(&world, &monitors);
    let client_hosts = add_client_hosts(&mut sim, &shared);
    let mut recorder = options.keep_timeline.then(|| Recorder::new(&shared));
    let mut cluster = ClusterMonitor::new(&world, &monitors);
    let mut schedule = Schedule::new(&shared);
    let mut record = None;
    let stepping = catch_unwind(AssertUnwindSafe(|| match &world.plan.rehearsal {
        Some(plan) => {
            record = Some(
                RehearsedEvent::new(&mut sim, &shared, plan, &mut schedule, &mut cluster, recorder.as_mut())
                    .run(),
            );
        }
        None => {
            phases::run(&mut sim, &shared, &monitors, &mut schedule, &mut cluster, recorder.as_mut());
            if let Some(metadata) = cluster.metadata().filter(|_| !world.has_failed()) {
                retention::compare(&world, metadata);
            }
            departure::run(&mut sim, &client_hosts, &shared, &monitors);
        }
    }));
    if stepping.is_err() {
        let detail = PANIC.with(|panic| panic.borrow_mut().take().flatten());
        world.fail("panic", detail.unwrap_or_else(|| "no message".to_owned()));
        // Dropping the hosts could panic again and abort the process.
        std::mem::forget(sim);
    } else {
        shared.processes.clients.borrow_mut().fill(None);
        for node in &world.nodes {
            *node.cluster.borrow_mut() = None;
        }
        drop(sim);
    }
    // The oracles need a history in which each subscriber has reached the end.
    if record.as_ref().is_none_or(|record| record.ending == Ending::Recovered) {
        check_history(&shared, schedule.hits.values().sum());
    }
    let outcome = Outcome::of(&shared, cluster.rare, &schedule.hits);
    let timeline = recorder
        .map(|recorder| recorder.finish(outcome.seed, outcome.simulated_ms, outcome.failures.clone()));
    let history = if record.is_some() { world.history.entries().clone() } else { Vec::new() };
    Outcome { timeline, record, history, ..outcome }
}

/// `hits` is the number of faults that had an effect.
fn check_history(shared: &Shared, hits: u64) {
    let world = &shared.world;
    let history = &world.history;
    // A generation that repeats explains why subscribers have stopped receiving, which ends the run.
    history.failures.borrow_mut().splice(..0, r13_generations::check(&history.entries(), &history.facts));
    // The first failure during the run explains later ones, so the history is checked only without any.
    if !world.has_failed() {
        let entries = history.entries();
        let entries = history.splits.borrow().rewrite(&world.plan.workload.topics, &entries);
        history.failures.replace(oracles::check(&world.plan, &entries, &history.facts));
    }
    let deliveries = shared.progress.deliveries.get();
    if !world.has_failed()
        && world.plan.rehearsal.is_none()
        && (deliveries < DELIVERIES_MIN || hits < HITS_MIN)
    {
        world.fail(
            TESTS_TOO_LITTLE,
            format!("the run tests too little: {deliveries} deliveries, {hits} faults with an effect"),
        );
    }
}

/// The network with the hosts of the nodes.
fn build<'a>(world: &Rc<World>, monitors: &Rc<Monitors>) -> Sim<'a> {
    let network = &world.plan.network;
    let mut builder = turmoil::Builder::new();
    builder
        .rng_seed(world.plan.seed)
        .epoch(SystemTime::UNIX_EPOCH + Duration::from_secs(crate::plan::START_S))
        .simulation_duration(if world.plan.rehearsal.is_some() { Duration::MAX } else { SIMULATED_MAX })
        .tick_duration(Duration::from_millis(network.tick_ms))
        .min_message_latency(Duration::from_millis(network.latency_ms_min))
        .max_message_latency(Duration::from_millis(network.latency_ms_max))
        .tcp_capacity(network.tcp_capacity)
        .enable_random_order();
    let mut sim = builder.build();
    for (node, own) in world.nodes.iter().enumerate() {
        let world = Rc::clone(world);
        let monitors = Rc::clone(monitors);
        sim.host(own.name, move || processes::run(Rc::clone(&world), Rc::clone(&monitors), node));
    }
    let round_trip = Duration::from_millis(world.plan.cluster.round_trip_ms);
    for (at, node) in world.nodes.iter().enumerate().filter(|_| !round_trip.is_zero()) {
        world.nodes[..at]
            .iter()
            .for_each(|other| sim.set_link_latency(node.name, other.name, round_trip / 2));
    }
    sim
}

/// Adds the hosts of all clients, and returns their names.
fn add_client_hosts(sim: &mut Sim<'_>, shared: &Rc<Shared>) -> Vec<&'static str> {
    let mut names = Vec::new();
    for (host, name) in CLIENT_HOSTS[..GOOD_HOSTS].iter().enumerate() {
        names.push(add_clients(sim, name, shared, move |shared| workload::run_host(shared, host)));
    }
    names.push(add_clients(sim, CLIENT_HOSTS[HOSTILE_HOST], shared, hostile::run_host));
    let plan = &shared.plan;
    if plan.scenario.is_some() || plan.has_journal || plan.has_rooms || plan.has_devices || plan.is_aged {
        names.push(add_clients(sim, scenarios::HOST, shared, scenarios::run_host));
    }
    if !plan.operator.is_empty() {
        names.push(add_clients(sim, operator::HOST, shared, operator::run_host));
    }
    if !plan.lasting.is_empty() {
        names.push(add_clients(sim, clients::availability::HOST, shared, clients::availability::run_host));
    }
    names
}

/// Adds a host that runs `process` after each of its starts, and returns its name.
fn add_clients<F>(
    sim: &mut Sim<'_>,
    name: &'static str,
    shared: &Rc<Shared>,
    process: impl Fn(Rc<Shared>) -> F + 'static,
) -> &'static str
where
    F: Future<Output = ()> + 'static,
{
    let shared = Rc::clone(shared);
    sim.host(name, move || {
        let process = process(Rc::clone(&shared));
        async move {
            process.await;
            Ok(())
        }
    });
    name
}
