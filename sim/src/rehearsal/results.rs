//! The results of a rehearsal. Their serialized form is the output of `--json`.

use super::remedies::Diagnosis;
use super::{Effect, Ending, Event, Limits, Rehearsal, Remedy, Setup};
use crate::history::Failure;
use crate::run::Outcome;
use crate::run::timeline::Timeline;
use serde::Serialize;
use std::collections::BTreeMap;

/// Messages per second that a node has to lead, so that some of them meet a failover of half a second.
const RATE_PER_NODE_MIN: u64 = 8;

#[derive(Debug, Serialize)]
pub struct Report {
    /// The name of the configuration.
    pub config: String,
    pub setup: Setup,
    /// Assumptions that the configuration does not confirm.
    pub warnings: Vec<String>,
    pub runs: Vec<EventRun>,
    /// The limits that are not met.
    pub failures: Vec<String>,
    #[serde(skip)]
    pub limits: Limits,
}

/// One run of an event.
#[derive(Debug, Serialize)]
pub struct EventRun {
    pub event: Event,
    /// The nodes that it has hit.
    pub nodes: Vec<&'static str>,
    /// When it began, in simulated time.
    pub began_ms: u64,
    pub ending: Ending,
    pub classes: Vec<Row>,
    /// Guarantees that the server has violated.
    pub violations: Vec<Failure>,
    /// The command that runs the event again.
    pub replay: String,
    #[serde(skip)]
    pub timeline: Option<Timeline>,
    #[serde(skip)]
    pub log: Vec<String>,
}

/// The result for one event and class.
#[derive(Debug, Serialize)]
pub struct Row {
    /// The pattern of the class.
    pub class: String,
    #[serde(flatten)]
    pub effect: Effect,
    pub remedies: Vec<Remedy>,
}

impl Report {
    #[must_use]
    pub fn new(config: String, rehearsal: &Rehearsal, limits: Limits, mut runs: Vec<EventRun>) -> Self {
        runs.sort_by_key(|run| run.event);
        let mut failures: Vec<String> = runs.iter().flat_map(|run| limits.check(run)).collect();
        failures.dedup();
        let mut warnings = Vec::new();
        if rehearsal.setup.zones > 1 && !rehearsal.settings.has("cluster.zone") {
            warnings.push(
                "The configuration does not set zone in [cluster]. The result for a zone holds only if each \
                 node is told its zone."
                    .to_owned(),
            );
        }
        let nodes = rehearsal.setup.nodes;
        if rehearsal.classes.iter().any(|class| usize::from(rehearsal.class(*class).replicas) > nodes.max(3))
        {
            warnings
                .push(format!("A class asks for more replicas than there are nodes, and gets only {nodes}."));
        }
        let rate_min = RATE_PER_NODE_MIN * rehearsal.setup.nodes as u64;
        if rehearsal.setup.rate < rate_min {
            warnings.push(format!(
                "Short pauses may fall between two messages. To see them, use --rate {rate_min}."
            ));
        }
        Self { config, setup: rehearsal.setup.clone(), warnings, runs, failures, limits }
    }

    /// Each remedy once. Those for losses and outages come first.
    pub(super) fn remedies(&self) -> Vec<&Remedy> {
        let mut rows: Vec<&Row> = self.runs.iter().flat_map(|run| &run.classes).collect();
        rows.sort_by_key(|row| !row.effect.has_loss() && row.effect.operator.is_none());
        let mut remedies = Vec::new();
        for remedy in rows.into_iter().flat_map(|row| &row.remedies) {
            if !remedies.contains(&remedy) {
                remedies.push(remedy);
            }
        }
        remedies
    }
}

impl EventRun {
    pub(super) fn new(
        rehearsal: &Rehearsal,
        event: Event,
        outcome: Outcome,
        effects: BTreeMap<usize, Effect>,
    ) -> Self {
        let record = outcome.record.unwrap_or_default();
        let row = |(class, effect): (usize, Effect)| {
            let class = rehearsal.class(class);
            let remedies = Diagnosis { rehearsal, event, class, record: &record, effect: &effect }.remedies();
            Row { class: class.pattern.to_string(), effect, remedies }
        };
        Self {
            event,
            nodes: record.nodes.iter().map(|node| crate::plan::NODE_NAMES[*node]).collect(),
            began_ms: record.began_us / 1000,
            ending: record.ending,
            classes: effects.into_iter().map(row).collect(),
            violations: outcome.failures,
            replay: String::new(),
            timeline: outcome.timeline.map(|timeline| Timeline {
                began_ms: (record.ending != Ending::NeverReady).then_some(record.began_us / 1000),
                ..timeline
            }),
            log: outcome.log,
        }
    }
}
