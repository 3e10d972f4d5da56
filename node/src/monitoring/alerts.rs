//! Alerts that a node evaluates by itself, so that the console needs no Prometheus.
//!
//! As in Prometheus, an alert is pending as soon as its condition holds, and is firing once it has held for
//! the time of its rule.

mod rules;

pub use rules::RULES;
use rules::{CLASS_NEEDS_KEY, CLASS_SHORTENED, CLASSES_NOT_APPLIED, THREAD_SATURATED};
use std::collections::{BTreeMap, BTreeSet};

use super::series::{Counters, Series, samples_in};
use super::{Gauges, TroubledClasses};
use multibeam_broker::trace::latency::Histogram;
use multibeam_model::Time;
use multibeam_wire::link::NodeId;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use std::cmp::Reverse;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    Warning,
    Critical,
}

impl Severity {
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

/// What an alert is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The whole cluster. Usually all nodes report the alert.
    Cluster,
    /// The node that reports the alert.
    Node,
}

#[derive(Debug)]
pub struct Rule {
    pub name: &'static str,
    pub severity: Severity,
    pub scope: Scope,
    /// How long the condition has to hold until the alert fires.
    pub pending_for: Duration,
    /// What has happened.
    pub summary: &'static str,
    /// What an operator should do. Commands and settings are in backticks.
    pub remedy: &'static str,
    condition: fn(&Gauges, Recent<'_>) -> bool,
    pub prometheus: PrometheusRule,
}

/// The parts of a rule that Prometheus needs in its own language.
#[derive(Debug)]
pub struct PrometheusRule {
    /// The condition in PromQL.
    pub expression: &'static str,
    /// What has happened, as a template that may name labels and the value.
    pub summary: &'static str,
}

/// The range functions of Prometheus, over the series of this node.
#[derive(Clone, Copy)]
struct Recent<'a>(&'a Series);

impl Recent<'_> {
    fn increase(self, range: Duration, counter: fn(&Counters) -> u64) -> u64 {
        self.0.last(range).map(|sample| counter(&sample.increase)).sum()
    }

    fn per_second(self, range: Duration, counter: fn(&Counters) -> u64) -> f64 {
        self.increase(range, counter) as f64 / range.as_secs_f64()
    }

    /// The 99th percentile of the time until a publish is stored.
    fn publish_p99(self, range: Duration) -> Duration {
        let mut all = Histogram::default();
        self.0.last(range).for_each(|sample| all.merge(&sample.increase.latencies.stored));
        Duration::from_micros(all.quantile_us(0.99).unwrap_or(0))
    }

    /// The fraction of the range in which a replica was slow.
    fn slow_replica_share(self, range: Duration) -> f64 {
        self.0.last(range).filter(|sample| sample.has_slow_replica).count() as f64 / samples_in(range) as f64
    }
}

/// An alert whose condition holds on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActiveAlert {
    /// The name of the rule.
    pub name: SmolStr,
    pub active_for: Duration,
    /// The patterns of the topic classes or the names of the threads that it is about, if any.
    pub subjects: Vec<SmolStr>,
}

/// Since when the condition of each rule has held, by the name of the rule.
#[derive(Debug, Default)]
pub(super) struct Alerts(BTreeMap<&'static str, Time>);

impl Alerts {
    pub(super) fn evaluate(&mut self, gauges: &Gauges, series: &Series, now: Time) {
        for rule in RULES {
            if (rule.condition)(gauges, Recent(series)) {
                self.0.entry(rule.name).or_insert(now);
            } else {
                self.0.remove(rule.name);
            }
        }
    }

    /// The alerts whose conditions have held at the last evaluation, whether they are pending or firing. The
    /// lists become the subjects of the alerts about classes and about threads.
    pub(super) fn active(
        &self,
        busy_classes: &[SmolStr],
        saturated_threads: &[SmolStr],
        classes: &TroubledClasses,
        now: Time,
    ) -> Vec<ActiveAlert> {
        let active = |(name, since): (&&'static str, &Time)| ActiveAlert {
            name: SmolStr::new_static(name),
            active_for: now.since(*since),
            subjects: match *name {
                CLASS_NEEDS_KEY => busy_classes.to_vec(),
                CLASS_SHORTENED => classes.shortened.clone(),
                CLASSES_NOT_APPLIED => classes.unapplied.clone(),
                THREAD_SATURATED => saturated_threads.to_vec(),
                _ => Vec::new(),
            },
        };
        self.0.iter().map(active).collect()
    }
}

/// An alert that is active on at least one node.
#[derive(Clone, Debug)]
pub struct Alert {
    pub rule: &'static Rule,
    /// The longest time over all nodes.
    pub active_for: Duration,
    /// The nodes that are affected. The list is empty if the alert is about the whole cluster.
    pub nodes: Vec<NodeId>,
    subjects: BTreeSet<SmolStr>,
}

impl Alert {
    /// Returns one alert for each rule that is active on any node, the most urgent first. Rules that only
    /// other builds know are left out.
    #[must_use]
    pub fn merge(reported: &[(NodeId, &ActiveAlert)]) -> Vec<Self> {
        let of_rule = |rule: &'static Rule| {
            let reports = || reported.iter().filter(|(_, alert)| alert.name == rule.name);
            let active_for = reports().map(|(_, alert)| alert.active_for).max()?;
            let nodes = reports().filter(|_| rule.scope == Scope::Node).map(|(node, _)| *node).collect();
            let subjects = reports().flat_map(|(_, alert)| alert.subjects.iter().cloned()).collect();
            Some(Self { rule, active_for, nodes, subjects })
        };
        let mut alerts: Vec<Self> = RULES.iter().filter_map(of_rule).collect();
        alerts.sort_by_key(|alert| Reverse((alert.rule.severity, alert.is_firing())));
        alerts
    }

    /// The summary of its rule, followed by the classes or the threads that it is about.
    #[must_use]
    pub fn summary(&self) -> String {
        let names: Vec<String> = self.subjects.iter().map(|subject| format!("`{subject}`")).collect();
        let introduction = match (self.rule.name, names.len()) {
            (_, 0) => return self.rule.summary.to_owned(),
            (THREAD_SATURATED, 1) => "The thread is",
            (THREAD_SATURATED, _) => "The threads are",
            (_, 1) => "The class is",
            (_, _) => "The classes are",
        };
        format!("{} {introduction} {}.", self.rule.summary, names.join(", "))
    }

    /// The patterns of the classes whose single partition is the limit. Other alerts have none.
    pub fn busy_classes(&self) -> impl Iterator<Item = &SmolStr> {
        self.subjects.iter().filter(|_| self.rule.name == CLASS_NEEDS_KEY)
    }

    #[must_use]
    pub fn is_firing(&self) -> bool {
        self.active_for >= self.rule.pending_for
    }
}
