//! The phases of a run that a seed has drawn: faults that come and go, then faults that stay or routine
//! operation, and the recovery.

use super::availability::Availability;
use super::client_deadlines::ClientDeadlines;
use super::filling::Filling;
use super::recovery::{ClusterWait, Recovery};
use super::routine::Routine;
use super::schedule::Schedule;
use super::timeline::Recorder;
use crate::clients::Shared;
use crate::history::What;
use crate::monitors::{ClusterMonitor, Monitors};
use crate::plan::{PlanKind, QUIET_MS};
use crate::platform::Phase;
use std::rc::Rc;
use turmoil::Sim;

/// Interval of the checks that need a full status of a node, or that look at all clients.
const STATUS_EACH_MS: u64 = 20;

enum Stage {
    /// The cluster has not formed yet, so no fault may begin.
    Forming(ClusterWait),
    /// The clients of an aged plan fill the budgets first.
    Filling(Filling),
    Faults,
    /// The faults have ended. An operator begins its routine only with a healthy cluster.
    BeforeRoutine(ClusterWait),
    Routine(Routine),
    Availability(Availability),
    Recovery {
        recovery: Recovery,
        healed_ms: u64,
    },
}

/// Steps the simulation until the run is over or has failed.
pub(super) fn run(
    sim: &mut Sim<'_>,
    shared: &Rc<Shared>,
    monitors: &Monitors,
    schedule: &mut Schedule,
    cluster: &mut ClusterMonitor,
    mut recorder: Option<&mut Recorder>,
) {
    let world = &shared.world;
    let mut deadlines = ClientDeadlines::new(shared);
    let mut stage =
        if world.plan.cluster.nodes > 1 { Stage::Forming(ClusterWait::default()) } else { Stage::Faults };
    loop {
        let now_ms = sim.elapsed().as_millis() as u64;
        world.history.step_us.set(now_ms * 1000);
        // A fault may kill the only node that has applied the newest metadata, and has acted on it. So the
        // monitor looks first.
        cluster.observe(now_ms);
        let changed_ms = schedule.changed_ms;
        schedule.due(sim, now_ms);
        let is_status_due = now_ms % STATUS_EACH_MS < world.plan.network.tick_ms;
        if is_status_due && let Some(next) = stage.advance(sim, shared, schedule, cluster, now_ms) {
            stage = next;
        }
        schedule.restart_exited(now_ms);
        if schedule.changed_ms != changed_ms {
            cluster.observe(now_ms);
        }
        world.history.failures.borrow_mut().extend(shared.monitor.check(now_ms * 1000));
        monitors.check_step(world);
        if let Some(recorder) = &mut recorder {
            let healed_ms =
                if let Stage::Recovery { healed_ms, .. } = stage { Some(healed_ms) } else { None };
            recorder.sample(shared, schedule.take_begun(), healed_ms, now_ms);
        }
        if is_status_due {
            cluster.observe_status(now_ms);
            deadlines.observe(cluster, now_ms);
            if world.plan.kind() == PlanKind::Production && !matches!(stage, Stage::Forming(_)) {
                deadlines.check(cluster, schedule, now_ms);
            }
        }
        if world.phase.get() == Phase::Over || world.has_failed() {
            return;
        }
        if let Err(error) = sim.step() {
            return world.fail("host", format!("{error}, in the phase {:?}", world.phase.get()));
        }
    }
}

impl Stage {
    /// Returns the next stage once this one is complete.
    fn advance(
        &mut self,
        sim: &mut Sim<'_>,
        shared: &Rc<Shared>,
        schedule: &mut Schedule,
        cluster: &mut ClusterMonitor,
        now_ms: u64,
    ) -> Option<Self> {
        let world = &shared.world;
        match self {
            Self::Forming(wait) if world.plan.is_aged => {
                wait.has_regrouped(world, cluster, now_ms).then(|| Self::Filling(Filling::new(now_ms)))
            }
            Self::Forming(wait) => {
                wait.has_regrouped(world, cluster, now_ms).then(|| Self::begin_faults(schedule, now_ms))
            }
            Self::Filling(filling) => {
                filling.advance(shared, now_ms).then(|| Self::begin_faults(schedule, now_ms))
            }
            Self::Faults if !schedule.is_plan_over(now_ms) => None,
            Self::Faults if !world.plan.routine.is_empty() => {
                schedule.heal(sim, now_ms);
                Some(Self::BeforeRoutine(ClusterWait::default()))
            }
            Self::Faults if !world.plan.lasting.is_empty() => {
                schedule.heal(sim, now_ms);
                world.log(now_ms, "the availability phase begins");
                world.phase.set(Phase::Availability);
                Some(Self::Availability(Availability::new(shared, now_ms)))
            }
            Self::Faults => Some(Self::heal(sim, shared, schedule, now_ms)),
            Self::BeforeRoutine(wait) => {
                wait.has_recovered(world, cluster, now_ms).then(|| Self::Routine(Routine::new(world, now_ms)))
            }
            Self::Routine(routine) => {
                routine.advance(sim, schedule, now_ms).then(|| Self::heal(sim, shared, schedule, now_ms))
            }
            Self::Availability(phase) => phase
                .advance(sim, schedule, cluster, now_ms)
                .then(|| Self::heal(sim, shared, schedule, now_ms)),
            Self::Recovery { recovery, .. } => {
                recovery.advance(shared, cluster, now_ms);
                None
            }
        }
    }

    const fn begin_faults(schedule: &mut Schedule, now_ms: u64) -> Self {
        schedule.begin_plan(now_ms.saturating_sub(QUIET_MS), now_ms);
        Self::Faults
    }

    /// Ends the last fault.
    fn heal(sim: &mut Sim<'_>, shared: &Shared, schedule: &mut Schedule, now_ms: u64) -> Self {
        schedule.heal(sim, now_ms);
        shared.world.log(now_ms, "the recovery phase begins");
        shared.world.history.record(What::Healed);
        shared.world.phase.set(Phase::Healing);
        Self::Recovery { recovery: Recovery::default(), healed_ms: now_ms }
    }
}
