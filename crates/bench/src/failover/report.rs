//! Report of `failover`, as a table and as one JSON document.

use super::{Fault, Measured, NODES, Observed, Victim};
use crate::cores::Cores;
use crate::report::{Machine, table};
use crate::statistics::quantile;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Debug, Serialize)]
pub(super) struct FailoverReport {
    version: &'static str,
    machine: Machine,
    nodes: u16,
    cases: Vec<CaseReport>,
    /// For each fault of the leader of a stream, the time until a publish at another server was acknowledged.
    nats: BTreeMap<&'static str, Spread>,
}

/// Times are in milliseconds.
#[derive(Debug, Serialize)]
struct CaseReport {
    victim: &'static str,
    fault: &'static str,
    runs: usize,
    /// From the fault to the next acknowledged publish of the slowest client at a surviving node.
    surviving_publish: Spread,
    surviving_delivery: Spread,
    /// The same for clients of the node that failed.
    failed_publish: Spread,
    failed_delivery: Spread,
    acknowledged: usize,
    lost: usize,
    repeated: usize,
    /// Longest time that is accepted for clients of surviving nodes, and of the failed one.
    limits_ms: [f64; 2],
    is_met: bool,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
struct Spread {
    p50_ms: f64,
    max_ms: f64,
}

impl Spread {
    fn of(times: impl Iterator<Item = Duration>) -> Self {
        let mut times: Vec<f64> = times.map(|time| time.as_secs_f64() * 1e3).collect();
        times.sort_by(f64::total_cmp);
        let at = |share| quantile(&times, share).unwrap_or_default();
        Self { p50_ms: at(0.5), max_ms: at(1.0) }
    }

    fn cell(self) -> String {
        format!("{:.0} / {:.0} ms", self.p50_ms, self.max_ms)
    }
}

impl CaseReport {
    fn new(measured: &Measured) -> Self {
        let Measured { fault, victim, runs } = measured;
        let spread = |time: fn(&Observed) -> Duration| Spread::of(runs.iter().map(time));
        let sum = |count: fn(&Observed) -> usize| runs.iter().map(count).sum();
        let surviving = if *victim == Victim::Controller { 2000.0 } else { 1000.0 };
        // After a kill a client notices the end of its connection, else only the silence: three heartbeat
        // intervals.
        let failed = if *fault == Fault::Kill { 4000.0 } else { 5000.0 };
        let mut case = Self {
            victim: victim.label(),
            fault: fault.label(),
            runs: runs.len(),
            surviving_publish: spread(|run| run.surviving.publish),
            surviving_delivery: spread(|run| run.surviving.delivery),
            failed_publish: spread(|run| run.failed.publish),
            failed_delivery: spread(|run| run.failed.delivery),
            acknowledged: sum(|run| run.served.acknowledged),
            lost: sum(|run| run.served.lost),
            repeated: sum(|run| run.served.repeated),
            limits_ms: [surviving, failed],
            is_met: false,
        };
        case.is_met = case.lost == 0
            && case.surviving_publish.max_ms <= surviving
            && case.failed_publish.max_ms.max(case.failed_delivery.max_ms) <= failed;
        case
    }
}

impl FailoverReport {
    pub(super) fn new(measured: &[Measured], nats: &[(Fault, Vec<Duration>)]) -> Self {
        Self {
            version: env!("CARGO_PKG_VERSION"),
            machine: Machine::here(Cores::NONE),
            nodes: NODES,
            cases: measured.iter().map(CaseReport::new).collect(),
            nats: nats
                .iter()
                .map(|(fault, times)| (fault.label(), Spread::of(times.iter().copied())))
                .collect(),
        }
    }

    pub(super) fn text(&self) -> String {
        let head = [
            "node that fails",
            "runs",
            "others: publish",
            "delivery",
            "its clients: publish",
            "delivery",
            "lost",
            "repeated",
            "limits",
        ];
        let mut rows = vec![head.map(str::to_owned).to_vec()];
        rows.extend(self.cases.iter().map(|case| {
            let [surviving, failed] = case.limits_ms;
            let verdict = if case.is_met { "met" } else { "missed" };
            vec![
                format!("{}, {}", case.victim, case.fault),
                case.runs.to_string(),
                case.surviving_publish.cell(),
                case.surviving_delivery.cell(),
                case.failed_publish.cell(),
                case.failed_delivery.cell(),
                format!("{} of {}", case.lost, case.acknowledged),
                case.repeated.to_string(),
                format!("{surviving:.0}, {failed:.0} ms: {verdict}"),
            ]
        }));
        rows.extend(
            self.nats
                .iter()
                .map(|(fault, times)| vec![format!("NATS leader, {fault}"), String::new(), times.cell()]),
        );
        format!(
            "multibeam {}, {}\n{} nodes; median and longest time from the fault until the slowest client was \
             served again\n\n{}",
            self.version,
            self.machine.line(),
            self.nodes,
            table(&rows),
        )
    }
}

pub(super) fn so_far(measured: &Measured) -> String {
    let case = CaseReport::new(measured);
    format!(
        "{}, {}: clients of other nodes are served after {}, its own after {}; {} lost",
        case.victim,
        case.fault,
        case.surviving_publish.cell(),
        case.failed_publish.cell(),
        case.lost,
    )
}
