//! What was done to the cluster in a rehearsal.

use serde::Serialize;
use std::collections::BTreeSet;

/// What was done to the cluster in one run, and when. Times are those of the history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventRecord {
    pub began_us: u64,
    /// The nodes that the event has hit.
    pub nodes: Vec<usize>,
    /// Whether these nodes had so many votes that the others had no majority.
    pub has_hit_majority: bool,
    /// The clients that were connected to other nodes then. Publishers count first, and then subscribers.
    pub other_clients: BTreeSet<usize>,
    /// Classes with a load, of which those nodes led no topic.
    pub spared_classes: Vec<usize>,
    /// What the operator did, with the time just before it took effect.
    pub actions: Vec<(u64, Action)>,
    pub ending: Ending,
}

/// Something that an operator does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    /// Brings back the node, zone or disk that has failed.
    Repair,
    /// Runs `multibeam cluster recover`.
    Recover,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Ending {
    /// The cluster did not serve even before the event.
    NeverReady,
    /// The event did not end, or the cluster did not serve all clients after it.
    #[default]
    NotRecovered,
    Recovered,
}
