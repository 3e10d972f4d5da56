//! Scenarios: stories that test one feature with clients of their own, and with few faults.

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scenario {
    pub story: Story,
    pub is_rough: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Story {
    Storm,
    Groups,
    Rooms,
    Reload,
    Readiness,
    Stations,
    Neighbour,
    Broadcast,
}
