//! The outcome of one run.

use super::EventRecord;
use crate::clients::Shared;
use crate::history::{Entry, Failure};
use crate::platform::Incarnation;
use crate::run::timeline::Timeline;

use crate::platform::World;
use multibeam_broker::stats::{Stat, StatKind};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::rc::Rc;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    pub seed: u64,
    /// Hash of the trace, in hexadecimal.
    pub hash: String,
    /// Hash of the bytes on client sockets and links, with their times.
    pub external_hash: u64,
    /// Number of traced events.
    pub events: u64,
    pub simulated_ms: u64,
    /// Messages delivered to clients.
    pub deliveries: u64,
    /// Those of nodes without a replica of the partition.
    pub proxied: u64,
    /// Faults that had an effect, by label.
    pub hits: BTreeMap<String, u64>,
    /// Occurrences of rare states.
    pub rare: BTreeMap<String, u64>,
    /// How often each allowed anomaly was used.
    pub anomalies: BTreeMap<String, u64>,
    /// Other statistics of the nodes.
    pub counts: BTreeMap<String, u64>,
    /// The first is the most specific one.
    pub failures: Vec<Failure>,
    /// Events of nodes, faults and clients, if kept. See [`crate::log`].
    #[serde(skip)]
    pub log: Vec<String>,
    /// Recording of a cluster, if kept.
    #[serde(skip)]
    pub timeline: Option<Timeline>,
    /// Lines of the trace, if kept.
    #[serde(skip)]
    pub trace: Vec<String>,
    /// In a rehearsal, what was done to the cluster.
    #[serde(skip)]
    pub record: Option<EventRecord>,
    /// In a rehearsal, what the clients have observed.
    #[serde(skip)]
    pub history: Vec<Entry>,
}

impl Outcome {
    pub(crate) fn failed(seed: u64, failure: Failure) -> Self {
        Self { seed, failures: vec![failure], ..Self::default() }
    }

    pub(crate) fn of(
        shared: &Shared,
        cluster: BTreeMap<&'static str, u64>,
        hits: &BTreeMap<&'static str, u64>,
    ) -> Self {
        let world = &shared.world;
        let mut rare: BTreeMap<String, u64> =
            cluster.into_iter().map(|(name, count)| (name.to_owned(), count)).collect();
        rare.extend(shared.rare.borrow().iter().map(|(name, count)| ((*name).to_owned(), *count)));
        let mut counts = BTreeMap::new();
        for &stat in Stat::ALL {
            let sum = stat_sum(world, stat);
            match stat.kind() {
                StatKind::Rare => rare.insert(stat.metric().to_owned(), sum),
                StatKind::Count | StatKind::Gauge => counts.insert(stat.metric().to_owned(), sum),
            };
        }
        for name in SEEN {
            rare.insert((*name).to_owned(), 0);
        }
        let mut add = |name: &str, count: u64| *rare.entry(name.to_owned()).or_default() += count;
        for incarnation in &incarnations(world) {
            if let Some(mailboxes) = &*incarnation.mailboxes.borrow() {
                let seen = mailboxes.borrow().counts();
                add("preempted_producer", seen.preempted);
                add("room_rung", seen.room_rung);
                counts
                    .entry("commands".to_owned())
                    .and_modify(|sum| *sum += seen.delivered)
                    .or_insert(seen.delivered);
            }
            for sockets in incarnation.sockets.borrow().iter() {
                add("reset_by_close", sockets.borrow().counts().destroyed);
            }
        }
        add("restart", incarnations(world).len().saturating_sub(world.nodes.len()) as u64);
        let mut trace = world.history.trace.borrow_mut();
        Self {
            seed: world.plan.seed,
            hash: format!("{:016x}", trace.hash()),
            external_hash: world.history.external_trace.hash(),
            events: trace.events(),
            simulated_ms: world.history.step_us.get() / 1000,
            deliveries: shared.progress.deliveries.get(),
            proxied: shared.progress.proxied.get(),
            anomalies: world
                .history
                .facts
                .uses()
                .into_iter()
                .map(|(name, count)| (name.to_owned(), count))
                .collect(),
            hits: hits.iter().map(|(label, count)| ((*label).to_owned(), *count)).collect(),
            rare,
            counts,
            failures: world.history.failures.borrow().clone(),
            log: Vec::new(),
            timeline: None,
            trace: trace.take_lines(),
            record: None,
            history: Vec::new(),
        }
    }

    /// The result in one line, followed by the failures.
    #[must_use]
    pub fn line(&self) -> String {
        let mut line = format!(
            "seed {}: {} deliveries, {} faults hit, {} restarts, {} ms simulated, trace {} ({} events)",
            self.seed,
            self.deliveries,
            self.hits.values().sum::<u64>(),
            self.rare.get("restart").copied().unwrap_or_default(),
            self.simulated_ms,
            self.hash,
            self.events,
        );
        for Failure { oracle, detail } in &self.failures {
            let _ = write!(line, "\n  FAILED {oracle}: {detail}");
        }
        line
    }
}

/// All incarnations of all nodes.
fn incarnations(world: &World) -> Vec<Rc<Incarnation>> {
    world.nodes.iter().flat_map(|node| node.incarnations.borrow().clone()).collect()
}

fn stat_sum(world: &World, stat: Stat) -> u64 {
    let at = stat as usize;
    let runs = incarnations(world);
    let each = runs.iter().flat_map(|incarnation| {
        let stats = incarnation.stats.borrow();
        stats.iter().map(|shard| shard.get(at).copied().unwrap_or_default()).collect::<Vec<_>>()
    });
    if stat.kind() == StatKind::Gauge { each.max().unwrap_or_default() } else { each.sum() }
}

/// Rare states that only the kernel model or the run can observe.
const SEEN: &[&str] = &["preempted_producer", "room_rung", "reset_by_close", "restart"];
