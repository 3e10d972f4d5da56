//! Scenarios: each tests one feature with clients of its own, and with few faults.

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scenario {
    pub scenario_kind: ScenarioKind,
    pub is_rough: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScenarioKind {
    Storm,
    Groups,
    Rooms,
    Reload,
    Readiness,
    Stations,
    Neighbour,
    Broadcast,
}
