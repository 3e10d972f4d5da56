//! Results: the outcome of one run, and the summary of many.

use crate::cluster::timeline::Timeline;
use crate::history::Failure;
use crate::plan::{FaultEvent, Plan};
use crate::platform::Incarnation;
use crate::rehearsal::{Effect, EventRecord};
use crate::world::World;
use multibeam_testkit::core::{Stat, StatKind};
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
    /// In a rehearsal, the effect on each class.
    #[serde(skip)]
    pub effects: BTreeMap<usize, Effect>,
}

impl Outcome {
    pub(crate) fn failed(seed: u64, failure: Failure) -> Self {
        Self { seed, failures: vec![failure], ..Self::default() }
    }

    pub(crate) fn of(world: &World, cluster: BTreeMap<&'static str, u64>) -> Self {
        let mut rare: BTreeMap<String, u64> =
            cluster.into_iter().map(|(name, count)| (name.to_owned(), count)).collect();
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
        let mut trace = world.trace.borrow_mut();
        Self {
            seed: world.plan.seed,
            hash: format!("{:016x}", trace.hash()),
            external_hash: world.external_trace.hash(),
            events: trace.events(),
            simulated_ms: world.outside_us.get() / 1000,
            deliveries: world.deliveries.get(),
            proxied: world.proxied.get(),
            hits: world.hits.borrow().iter().map(|(label, count)| ((*label).to_owned(), *count)).collect(),
            rare,
            counts,
            failures: world.failures.borrow().clone(),
            log: Vec::new(),
            timeline: None,
            trace: trace.take_lines(),
            record: None,
            effects: BTreeMap::new(),
        }
    }

    pub(crate) fn hits_of(world: &World) -> u64 {
        world.hits.borrow().values().sum()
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

/// Totals of several runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// Number of runs.
    pub seeds: u64,
    /// Runs without a failure.
    pub clean: u64,
    pub simulated_ms: u64,
    pub deliveries: u64,
    /// The part of `deliveries` in plans with several nodes.
    pub cluster_deliveries: u64,
    pub proxied: u64,
    pub events: u64,
    /// Sum of all trace hashes. It does not depend on the order of the runs.
    pub fingerprint: u64,
    /// The same for the external traces.
    pub external_fingerprint: u64,
    /// Faults that had an effect, by label.
    pub hits: BTreeMap<String, u64>,
    pub rare: BTreeMap<String, u64>,
    pub counts: BTreeMap<String, u64>,
}

impl Summary {
    pub fn add(&mut self, outcome: &Outcome) {
        self.seeds += 1;
        self.clean += u64::from(outcome.failures.is_empty());
        self.simulated_ms += outcome.simulated_ms;
        self.deliveries += outcome.deliveries;
        self.cluster_deliveries += if Plan::is_cluster(outcome.seed) { outcome.deliveries } else { 0 };
        self.proxied += outcome.proxied;
        self.events += outcome.events;
        let hash = u64::from_str_radix(&outcome.hash, 16).unwrap_or_default();
        self.fingerprint = self.fingerprint.wrapping_add(hash);
        self.external_fingerprint = self.external_fingerprint.wrapping_add(outcome.external_hash);
        let sum = |to: &mut BTreeMap<String, u64>, from: &BTreeMap<String, u64>| {
            for (name, count) in from {
                *to.entry(name.clone()).or_default() += count;
            }
        };
        sum(&mut self.hits, &outcome.hits);
        sum(&mut self.rare, &outcome.rare);
        sum(&mut self.counts, &outcome.counts);
    }

    /// The percentage of the deliveries in clusters that came from a node without a replica.
    #[must_use]
    pub fn proxied_percent(&self) -> u64 {
        100 * self.proxied / self.cluster_deliveries.max(1)
    }

    /// Rare states and faults that no run reached.
    #[must_use]
    pub fn never(&self) -> Vec<String> {
        let rare = self.rare.iter().filter(|(_, count)| **count == 0).map(|(name, _)| name.clone());
        let faults = FaultEvent::labels().filter(|label| !self.hits.contains_key(*label));
        rare.chain(faults.map(|label| format!("fault: {label}"))).collect()
    }

    #[must_use]
    pub fn table(&self) -> String {
        let mut table = String::from("rare state                    times\n");
        for (name, count) in &self.rare {
            let _ = writeln!(table, "  {name:<26} {count:>8}");
        }
        table.push_str("fault that hit                times\n");
        for label in FaultEvent::labels() {
            let hits = self.hits.get(label).copied().unwrap_or_default();
            let _ = writeln!(table, "  {label:<26} {hits:>8}");
        }
        table
    }
}
