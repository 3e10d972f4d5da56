//! Runs a plan: builds the hosts, applies faults, waits for recovery and checks the history.

mod availability;
mod rehearsed_event;
pub(crate) mod routine;
mod schedule;

pub(crate) use schedule::Schedule;

use availability::Availability;
use rehearsed_event::RehearsedEvent;
use routine::Routine;

use crate::cluster::client_deadlines::ClientDeadlines;
use crate::cluster::oracles::Oracles;
use crate::cluster::timeline::Recorder;
use crate::entropy;
use crate::history::{Failure, What};
use crate::log::RunLog;
use crate::oracles::{self, p10_recovery, p11_fairness, p12_availability, r13_generations};
use crate::plan::{GOOD_HOSTS, Plan};
use crate::platform::Incarnation;
use crate::rehearsal::{self, Ending};
use crate::report::Outcome;
use crate::world::{Phase, World};
use crate::{hostile, nodes, scenarios, workload};
use multibeam_testkit::core::mutations::{self, Mutation};
use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::time::{Duration, SystemTime};
use tracing::Level;
use turmoil::Sim;

/// Names of the client hosts. The last one runs the hostile clients.
pub(crate) const CLIENTS: [&str; GOOD_HOSTS + 1] = ["good-0", "good-1", "hostile"];

/// Upper bound; the phases have shorter limits of their own.
const SIMULATED_MAX: Duration = Duration::from_secs(400);

/// A run with fewer deliveries fails, because it tests too little.
pub(crate) const DELIVERIES_MIN: u64 = 200;

/// A run in which fewer faults had an effect fails, because it tests too little. Faults of a node that is down have none.
const HITS_MIN: u64 = 1;

/// Name of the failure of a run with too few deliveries or faults.
pub(crate) const TESTS_TOO_LITTLE: &str = "plan";

/// Interval of checks that need a full status of a node.
const STATUS_EACH_MS: u64 = 20;

#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// Bug to inject.
    pub mutation: Option<Mutation>,
    /// Keep the lines of the trace.
    pub keep_trace: bool,
    /// Record the time-line of a cluster, from which it can be drawn.
    pub keep_timeline: bool,
    /// Keep the log, with events of the nodes up to this level.
    pub log_level: Option<Level>,
}

thread_local! {
    /// First panic of this thread. The outer option is set while the thread runs a plan.
    static PANIC: RefCell<Option<Option<String>>> = const { RefCell::new(None) };
}

/// Runs a plan on a new thread, so that no thread-local state of an earlier run is left.
#[must_use]
pub fn run_plan(plan: &Plan, options: Options) -> Outcome {
    keep_panics();
    let seed = plan.seed;
    let plan = plan.clone();
    let thread = std::thread::Builder::new().name(format!("seed {seed}")).spawn(move || {
        entropy::seed(seed);
        mutations::activate(options.mutation);
        PANIC.with(|panic| *panic.borrow_mut() = Some(None));
        let Some(level) = options.log_level else { return run(plan, options) };
        let log = RunLog::new(level);
        let outcome = tracing::subscriber::with_default(log.clone(), || run(plan, options));
        Outcome { log: log.lines(), ..outcome }
    });
    let failed = |detail: &str| Outcome::failed(seed, Failure::new("panic", detail));
    match thread {
        Err(error) => failed(&format!("no thread: {error}")),
        Ok(thread) => thread.join().unwrap_or_else(|_| failed("the run's own code")),
    }
}

/// Runs the plan of a seed.
#[must_use]
pub fn run_seed(seed: u64, options: Options) -> Outcome {
    run_plan(&Plan::of(seed), options)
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
    let world = World::new(plan, options.keep_trace);
    let mut sim = build(&world);
    let mut recorder = options.keep_timeline.then(|| Recorder::new(&world));
    let mut oracles = Oracles::new(&world);
    let mut record = None;
    let stepping = catch_unwind(AssertUnwindSafe(|| match &world.plan.rehearsal {
        Some(plan) => {
            record = Some(RehearsedEvent::new(&mut sim, &world, plan, &mut oracles, recorder.as_mut()).run());
        }
        None => step_all(&mut sim, &world, &mut oracles, recorder.as_mut()),
    }));
    if stepping.is_err() {
        let detail = PANIC.with(|panic| panic.borrow_mut().take().flatten());
        world.fail("panic", detail.unwrap_or_else(|| "no message".to_owned()));
        // Dropping the hosts could panic again and abort the process.
        std::mem::forget(sim);
    } else {
        world.clients.borrow_mut().fill(None);
        for node in &world.nodes {
            *node.cluster.borrow_mut() = None;
        }
        drop(sim);
    }
    // The oracles need a history in which each subscriber has reached the end.
    if record.as_ref().is_none_or(|record| record.ending == Ending::Recovered) {
        check_history(&world);
    }
    let measure = |record| rehearsal::measure(&world.plan, &world.history.borrow(), record);
    let effects = record.as_ref().map(measure).unwrap_or_default();
    let end_ms = world.outside_us.get() / 1000;
    let failures = || world.failures.borrow().clone();
    let timeline = recorder.map(|recorder| recorder.finish(world.plan.seed, end_ms, failures()));
    Outcome { timeline, record, effects, ..Outcome::of(&world, oracles.rare) }
}

fn check_history(world: &World) {
    // A generation that repeats explains why subscribers have stopped receiving, which ends the run.
    let repeated = r13_generations::check(&world.history.borrow());
    world.failures.borrow_mut().splice(..0, repeated);
    // The first failure during the run explains later ones, so the history is checked only without any.
    if world.failures.borrow().is_empty() {
        let failures = oracles::check(&world.plan, &world.history.borrow());
        world.failures.borrow_mut().extend(failures);
    }
    if world.failures.borrow().is_empty() && world.plan.rehearsal.is_none() {
        let deliveries = world.deliveries.get();
        let hits = Outcome::hits_of(world);
        if deliveries < DELIVERIES_MIN || hits < HITS_MIN {
            world.fail(
                TESTS_TOO_LITTLE,
                format!("the run tests too little: {deliveries} deliveries, {hits} faults with an effect"),
            );
        }
    }
}

fn build<'a>(world: &Rc<World>) -> Sim<'a> {
    let network = &world.plan.network;
    let mut builder = turmoil::Builder::new();
    builder
        .rng_seed(world.plan.seed)
        .epoch(SystemTime::UNIX_EPOCH + Duration::from_secs(crate::cluster::disasters::START_S))
        .simulation_duration(if world.plan.rehearsal.is_some() { Duration::MAX } else { SIMULATED_MAX })
        .tick_duration(Duration::from_millis(network.tick_ms))
        .min_message_latency(Duration::from_millis(network.latency_ms_min))
        .max_message_latency(Duration::from_millis(network.latency_ms_max))
        .tcp_capacity(network.tcp_capacity)
        .enable_random_order();
    let mut sim = builder.build();
    for (node, own) in world.nodes.iter().enumerate() {
        let shared = Rc::clone(world);
        sim.host(own.name, move || nodes::run(Rc::clone(&shared), node));
    }
    for (host, name) in CLIENTS.iter().enumerate() {
        let shared = Rc::clone(world);
        sim.host(*name, move || {
            let world = Rc::clone(&shared);
            async move {
                if host < GOOD_HOSTS {
                    workload::run_host(world, host).await;
                } else {
                    hostile::run_host(world).await;
                }
                Ok(())
            }
        });
    }
    if world.plan.scenario.is_some()
        || world.plan.has_journal
        || world.plan.has_rooms
        || world.plan.has_devices
    {
        let shared = Rc::clone(world);
        sim.host(scenarios::HOST, move || {
            let world = Rc::clone(&shared);
            async move {
                scenarios::run_host(world).await;
                Ok(())
            }
        });
    }
    if !world.plan.operator.is_empty() {
        let shared = Rc::clone(world);
        sim.host(scenarios::operator::HOST, move || {
            let world = Rc::clone(&shared);
            async move {
                scenarios::operator::run_host(world).await;
                Ok(())
            }
        });
    }
    if !world.plan.lasting.is_empty() {
        let shared = Rc::clone(world);
        sim.host(p12_availability::HOST, move || {
            let world = Rc::clone(&shared);
            async move {
                p12_availability::run_host(world).await;
                Ok(())
            }
        });
    }
    let round_trip = Duration::from_millis(world.plan.cluster.round_trip_ms);
    for (at, node) in world.nodes.iter().enumerate().filter(|_| !round_trip.is_zero()) {
        world.nodes[..at]
            .iter()
            .for_each(|other| sim.set_link_latency(node.name, other.name, round_trip / 2));
    }
    sim
}

/// Checks what must hold at each step.
fn check_step(world: &World, now_us: u64) {
    let mut found = world.monitor.check(now_us);
    for node in &world.nodes {
        p11_fairness::check_work(world, node);
        p10_recovery::check_watchdog(world, node);
        let is_running =
            |incarnation: &Rc<Incarnation>| !incarnation.killed.get() && !incarnation.exit_expected.get();
        if let Some(incarnation) = node.incarnation().filter(is_running) {
            let is_suspended = incarnation.pause.is_suspended_since(now_us);
            found.extend(incarnation.monitor.borrow_mut().check(&world.plan, is_suspended, now_us));
        }
    }
    world.failures.borrow_mut().extend(found);
}

fn step_all(
    sim: &mut Sim<'_>,
    world: &Rc<World>,
    oracles: &mut Oracles,
    mut recorder: Option<&mut Recorder>,
) {
    let mut schedule = Schedule::new(world);
    let mut client_deadlines = ClientDeadlines::new(world);
    // When the present phase began, and when the faults ended.
    let mut phase_began_ms = 0;
    let mut healed_ms = None;
    let mut availability: Option<Availability> = None;
    let mut routine: Option<Routine> = None;
    loop {
        let now_ms = sim.elapsed().as_millis() as u64;
        world.outside_us.set(now_ms * 1000);
        if schedule.is_fault_due(now_ms) {
            // The fault may kill the only node that has applied the newest metadata, and has acted on it.
            oracles.observe(&schedule, now_ms);
        }
        // Whether the last fault ends now.
        let mut is_over = false;
        if let Some(healed_ms) = healed_ms {
            schedule.due(sim, now_ms);
            if world.phase.get() == Phase::Healing && !oracles.has_recovered(healed_ms, now_ms) {
                phase_began_ms = now_ms;
            } else if let Some(next) = p10_recovery::advance(world, now_ms - phase_began_ms) {
                world.phase.set(next);
                phase_began_ms = now_ms;
            }
        } else if let Some(phase) = &mut availability {
            schedule.due(sim, now_ms);
            is_over = phase.advance(sim, &mut schedule, oracles, now_ms);
        } else if let Some(routine) = &mut routine {
            schedule.due(sim, now_ms);
            is_over = routine.advance(sim, &mut schedule, now_ms);
        } else if now_ms < world.plan.heal_at_ms {
            schedule.due(sim, now_ms);
        } else if !world.plan.routine.is_empty() {
            routine = Some(Routine::new(world, now_ms));
        } else if world.plan.lasting.is_empty() {
            is_over = true;
        } else {
            schedule.heal(sim, now_ms);
            world.phase.set(Phase::Availability);
            availability = Some(Availability::new(world, now_ms));
        }
        if is_over {
            schedule.heal(sim, now_ms);
            world.record(What::Healed);
            world.phase.set(Phase::Healing);
            phase_began_ms = now_ms;
            healed_ms = Some(now_ms);
        }
        schedule.restart_exited(now_ms);
        check_step(world, now_ms * 1000);
        oracles.observe(&schedule, now_ms);
        client_deadlines.observe(oracles, now_ms);
        if let Some(recorder) = &mut recorder {
            recorder.sample(world, schedule.take_begun(), healed_ms, now_ms);
        }
        if now_ms % STATUS_EACH_MS < world.plan.network.tick_ms {
            oracles.observe_status(now_ms);
            let since_ms = schedule.changed_ms.max(world.plan.cluster.quiet_ms());
            if now_ms > since_ms {
                oracles.check_silence(schedule.cut_off_node(), since_ms, now_ms);
                client_deadlines.check(oracles, &schedule, since_ms, now_ms);
            }
        }
        if world.phase.get() == Phase::Over || !world.failures.borrow().is_empty() {
            return;
        }
        if let Err(error) = sim.step() {
            world.fail("host", format!("{error}; {}", oracles.missing));
            return;
        }
    }
}
