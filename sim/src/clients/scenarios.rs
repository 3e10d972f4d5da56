//! Scenarios: tests with clients and an oracle of their own, on a further host beside the usual workload.
//!
//! A few stress plans have one. Its cluster has no hostile clients and few faults, so that the oracle can
//! demand more: no repeated message, or no second refusal. With `is_rough` a node is killed meanwhile. Only
//! the `neighbour` has hostile clients, which flood its node.
//!
//! The scenarios `journal`, `devices` and `aging` are different: they run in ordinary plans, with all their
//! faults. `rooms` runs in both ways.

mod aging;
mod broadcast;
pub(crate) mod devices;
pub(crate) mod groups;
pub(crate) mod journal;

pub(crate) mod neighbour;

mod readiness;
pub(super) mod reload;
pub(crate) mod rooms;
mod stations;
mod storm;

pub(crate) use rooms::configure as configure_rooms;

use super::stage::{Attempts, Stage};
use crate::clients::Awaited;
use crate::clients::Shared;

use crate::monitors::work;
use crate::plan::{Scenario, ScenarioKind};
use multibeam_client::{Client, State};
use multibeam_node::config::NodeConfig;

use std::rc::Rc;

use std::time::Duration;

use tokio::task::spawn_local;

/// Name of their host.
pub(crate) const HOST: &str = "scenario";

/// When the scenario begins: the cluster has formed.
pub(crate) const BEGIN_MS: u64 = 3_000;

/// Time for the nodes to complete what a scenario has begun.
const PATIENCE: Duration = Duration::from_secs(10);

/// Adds the settings that a scenario needs.
pub(crate) fn configure(scenario: Scenario, config: &mut NodeConfig) {
    // A client that is moved to another node connects once more, and leaves its group for a moment.
    config.cluster.redirect_rate = 0;
    match scenario.scenario_kind {
        ScenarioKind::Storm => config.shard.admissions_per_second = storm::RATE,
        ScenarioKind::Reload => reload::add_source(config),
        ScenarioKind::Stations => config.shard.history_entries = 65_536,
        ScenarioKind::Neighbour => neighbour::configure(config),
        ScenarioKind::Groups | ScenarioKind::Rooms | ScenarioKind::Readiness | ScenarioKind::Broadcast => {}
    }
}

/// Runs the plan's scenario, or else its rooms, its devices and its journal. The plan's recovery waits for
/// them.
pub(crate) async fn run_host(shared: Rc<Shared>) {
    let stage = Stage::new(&shared, "story");
    if let Some(scenario) = shared.plan.scenario {
        run_scenario(scenario, stage).await;
        return std::future::pending().await;
    }
    if shared.plan.has_rooms {
        shared.set_awaited(rooms::ORACLE, Some(Awaited::unfinished()));
        spawn_local(rooms::run(Rc::clone(&stage)));
    }
    if shared.plan.has_devices {
        shared.set_awaited(devices::ORACLE, Some(Awaited::unfinished()));
        spawn_local(devices::run(Rc::clone(&stage)));
    }
    if shared.plan.is_aged {
        aging::spawn(&stage);
    }
    if shared.plan.has_journal {
        shared.set_awaited(journal::NAME, Some(Awaited::unfinished()));
        spawn_local(journal::run(stage));
    }
    std::future::pending().await
}

async fn run_scenario(scenario: Scenario, stage: Rc<Stage>) {
    const NAME: &str = "the scenario";
    let shared = Rc::clone(&stage.shared);
    shared.set_awaited(NAME, Some(Awaited::unfinished()));
    tokio::time::sleep(Duration::from_millis(BEGIN_MS)).await;
    let (oracle, result) = match scenario.scenario_kind {
        ScenarioKind::Storm => ("storm", storm::run(stage).await),
        ScenarioKind::Groups => ("groups", groups::run(stage).await),
        ScenarioKind::Rooms => (rooms::ORACLE, rooms::run_scenario(stage).await),
        ScenarioKind::Reload => ("reload", reload::run(stage).await),
        ScenarioKind::Readiness => ("readiness", readiness::run(stage).await),
        ScenarioKind::Stations => ("stations", stations::run(stage).await),
        ScenarioKind::Neighbour => (work::ORACLE, neighbour::run(stage).await),
        ScenarioKind::Broadcast => (work::ORACLE, broadcast::run(stage).await),
    };
    if let Err(detail) = result {
        shared.fail(oracle, detail);
    }
    shared.set_awaited(NAME, None::<Awaited>);
}

async fn connected(client: &Client) {
    let mut status = client.status();
    while status.state != State::Connected {
        status = client.status_after(status.version).await;
    }
}

/// Repeats a check until it passes, for at most [`PATIENCE`].
async fn eventually(mut check: impl AsyncFnMut() -> Result<(), String>) -> Result<(), String> {
    let deadline = tokio::time::Instant::now() + PATIENCE;
    loop {
        let result = check().await;
        if result.is_ok() || tokio::time::Instant::now() >= deadline {
            return result;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}
