//! The totals of a sweep.

use crate::draw::Feature;
use crate::oracles::Anomaly;
use crate::plan::{FaultEvent, Plan, PlanKind};
use crate::run::Outcome;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Write as _;

/// Totals of several runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// Number of runs.
    pub seeds: u64,
    /// Runs without a failure.
    pub clean: u64,
    pub simulated_ms: u64,
    pub deliveries: u64,
    /// The part of `deliveries` in plans with more nodes than replicas.
    pub deliveries_with_proxies: u64,
    /// The part of those that came from a node without a replica.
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
    /// For each kind of plan, the number of plans with each property.
    pub plans: BTreeMap<PlanKind, BTreeMap<String, u64>>,
    /// How often each allowed anomaly was used.
    pub anomalies: BTreeMap<String, u64>,
    /// The number of runs that have used each allowed anomaly.
    pub allowed_runs: BTreeMap<String, u64>,
}

impl Summary {
    pub fn add(&mut self, plan: &Plan, outcome: &Outcome) {
        let of_kind = self.plans.entry(plan.kind()).or_default();
        for (name, has) in properties(plan) {
            *of_kind.entry(name).or_default() += u64::from(has);
        }
        for name in outcome.anomalies.keys() {
            *self.allowed_runs.entry(name.clone()).or_default() += 1;
        }
        self.seeds += 1;
        self.clean += u64::from(outcome.failures.is_empty());
        self.simulated_ms += outcome.simulated_ms;
        self.deliveries += outcome.deliveries;
        if plan.cluster.nodes > plan.cluster.replicas {
            self.deliveries_with_proxies += outcome.deliveries;
            self.proxied += outcome.proxied;
        }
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
        sum(&mut self.anomalies, &outcome.anomalies);
        sum(&mut self.rare, &outcome.rare);
        sum(&mut self.counts, &outcome.counts);
    }

    /// The percentage of the deliveries that came from a node without a replica, in the clusters that have
    /// such nodes.
    #[must_use]
    pub fn proxied_percent(&self) -> u64 {
        100 * self.proxied / self.deliveries_with_proxies.max(1)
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
        table.push_str("anomaly                       times     runs\n");
        for name in Anomaly::KINDS.iter().map(|kind| kind.name) {
            let [times, runs] = [&self.anomalies, &self.allowed_runs]
                .map(|counts| counts.get(name).copied().unwrap_or_default());
            let _ = writeln!(table, "  {name:<26} {times:>8} {runs:>8}");
        }
        table + &self.plans_table()
    }

    /// What the seeds were: the share of each property among all plans of a kind.
    fn plans_table(&self) -> String {
        let kinds = [PlanKind::Production, PlanKind::Stress];
        let count = |kind, name: &str| {
            self.plans.get(&kind).and_then(|counts| counts.get(name)).copied().unwrap_or_default()
        };
        let [production, stress] = kinds.map(|kind| count(kind, ALL));
        let mut table = format!(
            "plans                    production   stress\n  {ALL:<26} {production:>8} {stress:>8}\n"
        );
        for (name, _) in properties(&crate::draw::plan(0)).into_iter().skip(1) {
            let [production, stress] = kinds.map(|kind| 100 * count(kind, &name) / count(kind, ALL).max(1));
            let _ = writeln!(table, "  {name:<26} {production:>6} % {stress:>6} %");
        }
        table
    }
}

/// The property that every plan has.
const ALL: &str = "seeds";

/// The properties by which a sweep describes its plans, each with whether this plan has it.
fn properties(plan: &Plan) -> Vec<(String, bool)> {
    let cluster = &plan.cluster;
    let has_file = plan.settings.as_ref().map(|settings| settings.has("listen"));
    let sizes = [
        (ALL, true),
        ("default settings", has_file == Some(false)),
        ("a file of deploy/", has_file == Some(true)),
        ("three replicas", cluster.replicas == 3),
        ("one replica in a cluster", cluster.nodes > 1 && cluster.replicas == 1),
        ("four or more shards", plan.node.shards >= 4),
        ("nine nodes", cluster.nodes == 9),
        ("slow links or disks", cluster.is_slow()),
        ("routine operation", !plan.routine.is_empty()),
        ("a scenario", plan.scenario.is_some()),
    ];
    let features = Feature::ALL.iter().map(|feature| (feature.label(), feature.is_in(plan)));
    sizes.into_iter().chain(features).map(|(name, has)| (name.to_owned(), has)).collect()
}
