//! Report of a benchmark, as tables and as one JSON document.

use crate::cores::Cores;
use crate::statistics::Summary;
use anyhow::{Context as _, Result};
use multibeam::load::Percentiles;
use serde::Serialize;
use std::fmt::Write;

#[derive(Debug, Serialize)]
pub(crate) struct Report {
    pub(crate) version: &'static str,
    pub(crate) machine: Machine,
    pub(crate) body_bytes: usize,
    pub(crate) pairs: usize,
    pub(crate) cases: Vec<CaseReport>,
}

#[derive(Debug, Serialize)]
pub(crate) struct Machine {
    pub(crate) kernel: String,
    pub(crate) processor: String,
    pub(crate) processors: usize,
    pub(crate) pinned: Cores,
}

impl Machine {
    pub(crate) fn here(pinned: Cores) -> Self {
        let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        let processor = read("/proc/cpuinfo").lines().find_map(|line| {
            let (key, value) = line.split_once(':')?;
            (key.trim() == "model name").then(|| value.trim().to_owned())
        });
        Self {
            kernel: read("/proc/sys/kernel/osrelease").trim().to_owned(),
            processor: processor.unwrap_or_else(|| "unknown".to_owned()),
            processors: read("/proc/cpuinfo").lines().filter(|line| line.starts_with("processor")).count(),
            pinned,
        }
    }

    pub(crate) fn line(&self) -> String {
        let Self { kernel, processor, processors, pinned } = self;
        let pinned = match (pinned.server, pinned.generator) {
            (Some(server), Some(generator)) => {
                format!("servers on processor {server}, load on processor {generator}")
            }
            (Some(_) | None, _) => "nothing pinned".to_owned(),
        };
        format!("Linux {kernel}, {processors} x {processor}, {pinned}")
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct CaseReport {
    pub(crate) name: String,
    pub(crate) bench: &'static str,
    pub(crate) subscribers: usize,
    pub(crate) outstanding: usize,
    pub(crate) rounds: usize,
    pub(crate) seconds: f64,
    pub(crate) contenders: Vec<ContenderReport>,
    pub(crate) comparisons: Vec<Comparison>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) memory: Vec<Memory>,
}

/// Resident bytes of a node (RssAnon and RssShmem) as clients connect and disconnect.
#[derive(Debug, Serialize)]
pub(crate) struct Memory {
    pub(crate) name: String,
    /// Numbers of clients at which memory was measured.
    pub(crate) few: usize,
    pub(crate) many: usize,
    /// Before clients connected.
    pub(crate) rest_bytes: u64,
    pub(crate) few_bytes: u64,
    pub(crate) many_bytes: u64,
    /// After all clients have disconnected.
    pub(crate) left_bytes: u64,
    /// For each connection between `few` and `many`.
    pub(crate) slope_bytes: f64,
}

#[derive(Debug, Serialize)]
pub(crate) struct ContenderReport {
    pub(crate) name: String,
    pub(crate) cpu_ns_per_delivery: Option<Summary>,
    /// Per read that brought deliveries: a send, unless two of them were merged in a buffer.
    pub(crate) cpu_ns_per_send: Option<Summary>,
    pub(crate) deliveries_per_second: Option<Summary>,
    pub(crate) latency: Option<Percentiles>,
    pub(crate) deliveries: u64,
    pub(crate) receives: u64,
    pub(crate) publishes: u64,
    pub(crate) acks: u64,
    pub(crate) shared_per_publish: Option<Shared>,
}

/// What shards pass to other threads.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Shared {
    pub(crate) commands: f64,
    pub(crate) batches: f64,
    pub(crate) cache_lines: f64,
}

/// A quantity of one server, by itself or relative to another server.
#[derive(Debug, Serialize)]
pub(crate) struct Comparison {
    pub(crate) what: String,
    pub(crate) of: String,
    pub(crate) to: Option<String>,
    pub(crate) unit: String,
    pub(crate) of_value: f64,
    pub(crate) to_value: Option<f64>,
    /// The ratio, or the quantity if there is no other server.
    pub(crate) result: Summary,
    pub(crate) target: Option<f64>,
    /// The median is not above the target.
    pub(crate) met: Option<bool>,
}

/// The values that were measured for one server, one for each pair.
#[derive(Clone, Copy)]
pub(crate) struct Series<'a> {
    pub(crate) name: &'a str,
    pub(crate) values: &'a [f64],
}

impl Comparison {
    /// Summarises values in nanoseconds. `None`: there are none.
    pub(crate) fn of_one(what: &str, of: Series<'_>) -> Option<Self> {
        let result = Summary::of(of.values.iter().copied())?;
        Some(Self {
            what: what.to_owned(),
            of: of.name.to_owned(),
            to: None,
            unit: "ns".to_owned(),
            of_value: result.median,
            to_value: None,
            result,
            target: None,
            met: None,
        })
    }

    /// Compares values in nanoseconds pair by pair. `None`: there are none.
    pub(crate) fn of_pairs(what: &str, of: Series<'_>, to: Series<'_>, target: Option<f64>) -> Option<Self> {
        let result = Summary::of(of.values.iter().zip(to.values).map(|(of, to)| of / to))?;
        Some(Self {
            what: what.to_owned(),
            of: of.name.to_owned(),
            to: Some(to.name.to_owned()),
            unit: "ns".to_owned(),
            of_value: Summary::of(of.values.iter().copied())?.median,
            to_value: Some(Summary::of(to.values.iter().copied())?.median),
            result,
            target,
            met: target.map(|target| result.median <= target),
        })
    }
}

impl Report {
    pub(crate) fn text(&self) -> String {
        let mut text = format!(
            "multibeam {}, {}\n\
             {} B bodies; medians of {} pairs, [95 % interval of the median]\n",
            self.version,
            self.machine.line(),
            self.body_bytes,
            self.pairs,
        );
        for case in &self.cases {
            let rounds =
                if case.rounds > 0 { format!("{} rounds a turn, ", case.rounds) } else { String::new() };
            let _ = writeln!(text, "\n{} ({rounds}{:.0} s)", case.name, case.seconds);
            let tables = [
                contender_rows(&case.contenders),
                shared_rows(&case.contenders),
                comparison_rows(&case.comparisons),
            ];
            let tables: Vec<String> =
                tables.iter().map(|rows| table(rows)).filter(|it| !it.is_empty()).collect();
            text.push_str(&tables.join("\n"));
        }
        text
    }
}

/// Prints a report as one JSON document, or its `text`.
pub(crate) fn print(report: &impl Serialize, is_json: bool, text: &str) -> Result<()> {
    let json = serde_json::to_string_pretty(report).context("can't write JSON")? + "\n";
    let bytes = if is_json { json.as_bytes() } else { text.as_bytes() };
    std::io::Write::write_all(&mut std::io::stdout(), bytes).context("can't print the report")
}

fn contender_rows(contenders: &[ContenderReport]) -> Vec<Vec<String>> {
    if contenders.iter().all(|it| it.deliveries == 0) {
        return Vec::new();
    }
    let head = [
        "",
        "CPU per delivery",
        "CPU per send",
        "deliveries a send",
        "deliveries/s",
        "delivered",
        "p50",
        "p99",
        "p99.9",
    ];
    let mut rows = vec![head.into_iter().map(str::to_owned).collect::<Vec<_>>()];
    for it in contenders {
        let median = |summary: &Option<Summary>, unit: &str| match summary {
            Some(summary) => format!("{:.0}{unit}", summary.median),
            None => "-".to_owned(),
        };
        let mut row = vec![
            it.name.clone(),
            median(&it.cpu_ns_per_delivery, " ns"),
            median(&it.cpu_ns_per_send, " ns"),
            format!("{:.1}", it.deliveries as f64 / it.receives.max(1) as f64),
            median(&it.deliveries_per_second, ""),
            format!("{}", it.deliveries),
        ];
        if let Some(times) = &it.latency {
            let times = [times.p50_ns, times.p99_ns, times.p999_ns];
            row.extend(times.map(|ns| format!("{:.1} us", ns as f64 / 1e3)));
        }
        rows.push(row);
    }
    rows
}

/// What the nodes with several shards pass between them.
fn shared_rows(contenders: &[ContenderReport]) -> Vec<Vec<String>> {
    let row = |it: &ContenderReport| {
        let Shared { commands, batches, cache_lines } =
            it.shared_per_publish.filter(|it| it.commands >= 0.1)?;
        Some(
            [it.name.clone()]
                .into_iter()
                .chain([commands, batches, cache_lines].map(|it| format!("{it:.2}")))
                .collect(),
        )
    };
    let rows: Vec<_> = contenders.iter().filter_map(row).collect();
    let head =
        ["between shards, per publish", "commands", "batches", "cache lines"].map(str::to_owned).to_vec();
    if rows.is_empty() { rows } else { [vec![head], rows].concat() }
}

pub(crate) fn comparison_rows(comparisons: &[Comparison]) -> Vec<Vec<String>> {
    if comparisons.is_empty() {
        return Vec::new();
    }
    let head = ["", "of", "to", "result", "interval", "target", ""];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    for it in comparisons {
        let Summary { median, low, high, .. } = it.result;
        let value = |value: f64| format!("{value:.0} {}", it.unit);
        let number = |value: f64| if it.to.is_some() { format!("{value:.3}") } else { format!("{value:.0}") };
        let named = |name: &str, amount: f64| format!("{name}: {}", value(amount));
        rows.push(vec![
            it.what.clone(),
            named(&it.of, it.of_value),
            it.to.as_ref().zip(it.to_value).map_or_else(String::new, |(name, amount)| named(name, amount)),
            number(median),
            format!("[{}, {}]", number(low), number(high)),
            it.target.map_or_else(|| "-".to_owned(), number),
            match it.met {
                Some(true) => "met".to_owned(),
                Some(false) => "not met".to_owned(),
                None => String::new(),
            },
        ]);
    }
    rows
}

/// Aligns the first column to the left and the others to the right.
pub(crate) fn table(rows: &[Vec<String>]) -> String {
    let width = |column: usize| {
        rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max().unwrap_or(0)
    };
    let mut text = String::new();
    for row in rows {
        let mut line = String::new();
        for (column, cell) in row.iter().enumerate() {
            let width = width(column);
            let _ =
                if column == 0 { write!(line, "  {cell:<width$}") } else { write!(line, "  {cell:>width$}") };
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned() {
        let rows = [vec!["a".to_owned(), "1".to_owned()], vec!["long".to_owned(), "23".to_owned()]];
        assert_eq!(table(&rows), "  a      1\n  long  23\n");
        assert_eq!(table(&[]), "");
    }
}
