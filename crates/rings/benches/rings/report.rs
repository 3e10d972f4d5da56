//! Report: samples, medians, quartiles and ratios of the contenders, as text and JSON.

use std::fmt::Write as _;

use serde_json::{Value, json};

/// Results of one contender in one table, one sample per round.
#[derive(Debug)]
pub(crate) struct Samples {
    pub(crate) name: &'static str,
    /// Wall time per message, in nanoseconds.
    pub(crate) wall: Vec<f64>,
    /// Processor time per message of all threads, in nanoseconds.
    pub(crate) cpu: Vec<f64>,
    /// Further figures, with their names.
    pub(crate) notes: Vec<(&'static str, f64)>,
}

impl Samples {
    pub(crate) fn new(name: &'static str) -> Self {
        Self { name, wall: Vec::new(), cpu: Vec::new(), notes: Vec::new() }
    }

    /// Adds a round with the totals of one turn, in nanoseconds. A disturbed round becomes NaN, so that the
    /// rounds of all contenders stay aligned.
    pub(crate) fn round(&mut self, wall: u64, cpu: u64, messages: u64, is_undisturbed: bool) {
        let each = |ns: u64| if is_undisturbed { ns as f64 / messages as f64 } else { f64::NAN };
        self.wall.push(each(wall));
        self.cpu.push(each(cpu));
    }

    fn rounds(&self) -> usize {
        self.wall.iter().filter(|sample| !sample.is_nan()).count()
    }
}

/// Contenders under the same load. The first one is ours.
#[derive(Debug)]
pub(crate) struct Table {
    pub(crate) title: String,
    pub(crate) rows: Vec<Samples>,
}

impl Table {
    /// Median wall time of a contender.
    pub(crate) fn median(&self, name: &str) -> f64 {
        let row = self.rows.iter().find(|row| row.name == name).expect("a contender of the table");
        quantile(&row.wall, 0.5)
    }

    pub(crate) fn note(&self, name: &str, note: &str) -> Option<f64> {
        let row = self.rows.iter().find(|row| row.name == name)?;
        row.notes.iter().find(|(candidate, _)| *candidate == note).map(|(_, value)| *value)
    }
}

#[derive(Debug)]
pub(crate) struct Report {
    filter: String,
    ping_pong_ns: Vec<f64>,
    tables: Vec<Table>,
    verdicts: Vec<String>,
}

impl Report {
    /// Only tables with `filter` in their title are wanted.
    pub(crate) fn new(filter: String) -> Self {
        Self { filter, ping_pong_ns: Vec::new(), tables: Vec::new(), verdicts: Vec::new() }
    }

    pub(crate) fn wants(&self, title: &str) -> bool {
        title.contains(&self.filter)
    }

    pub(crate) fn ping_pong(&mut self, ns: f64) {
        self.ping_pong_ns.push(ns);
    }

    /// Adds a line to the summary.
    pub(crate) fn verdict(&mut self, line: String) {
        self.verdicts.push(line);
    }

    /// Adds a table, and a verdict if it has contenders of other crates.
    pub(crate) fn table(&mut self, table: Table) {
        let rivals =
            table.rows[1..].iter().filter(|row| !row.name.starts_with("ours") && !row.name.starts_with('('));
        let best =
            rivals.map(|row| (ratio(row, &table.rows[0]), row.name)).min_by(|a, b| a.0.total_cmp(&b.0));
        if let Some((ratio, name)) = best {
            // Smaller differences occur between runs of the same code.
            const NOISE: f64 = 0.03;
            let verdict = match ratio {
                ratio if ratio.is_nan() => "too disturbed to tell",
                ratio if ratio >= 1.0 + NOISE => "faster",
                ratio if ratio >= 1.0 - NOISE => "as fast",
                _ => "SLOWER",
            };
            self.verdicts
                .push(format!("{}: best other ({name}) / ours = {ratio:.2} x: {verdict}", table.title));
        }
        if let Some(unpadded) = table.rows.iter().find(|row| row.name.ends_with(" unpadded")) {
            let gain = ratio(unpadded, &table.rows[0]);
            self.verdicts.push(format!("{}: padding gains {gain:.2} x (article: 2.3 x)", table.title));
        }
        self.tables.push(table);
    }

    pub(crate) fn text(&self) -> String {
        let mut text = String::new();
        let ping_pong: Vec<_> = self.ping_pong_ns.iter().map(|ns| format!("{ns:.0} ns")).collect();
        let _ =
            writeln!(text, "ping-pong of the two cores, one way, first and last: {}\n", ping_pong.join(", "));
        for table in &self.tables {
            let _ = writeln!(text, "{}", table.title);
            let _ = writeln!(
                text,
                "  {:<22}{:>10}{:>18}{:>10}{:>10}{:>8}",
                "", "ns/msg", "quartiles", "cpu ns", "/ ours", "rounds"
            );
            for row in &table.rows {
                let quartiles =
                    format!("{:.1} .. {:.1}", quantile(&row.wall, 0.25), quantile(&row.wall, 0.75));
                let _ = write!(
                    text,
                    "  {:<22}{:>10.1}{:>18}{:>10.1}{:>9.2}x{:>8}",
                    row.name,
                    quantile(&row.wall, 0.5),
                    quartiles,
                    quantile(&row.cpu, 0.5),
                    ratio(row, &table.rows[0]),
                    row.rounds()
                );
                for (name, value) in &row.notes {
                    let _ = write!(text, "  {name} {value:.1}");
                }
                text.push('\n');
            }
            text.push('\n');
        }
        for verdict in &self.verdicts {
            let _ = writeln!(text, "{verdict}");
        }
        text
    }

    pub(crate) fn json(&self) -> Value {
        let tables = self.tables.iter().map(|table| {
            let rows = table.rows.iter().map(|row| {
                let notes: serde_json::Map<_, _> =
                    row.notes.iter().map(|(name, value)| ((*name).to_owned(), json!(value))).collect();
                json!({
                    "name": row.name,
                    "wall_ns_quartiles": ([0.25, 0.5, 0.75].map(|at| quantile(&row.wall, at))),
                    "cpu_ns_median": quantile(&row.cpu, 0.5),
                    "ratio_to_ours": ratio(row, &table.rows[0]),
                    "rounds": row.rounds(),
                    "notes": notes,
                })
            });
            json!({ "title": table.title, "rows": rows.collect::<Vec<_>>() })
        });
        json!({
            "ping_pong_ns": self.ping_pong_ns,
            "tables": tables.collect::<Vec<_>>(),
            "verdicts": self.verdicts,
        })
    }
}

/// Time of a contender divided by ours: the median over rounds, since the machine's speed changes between
/// them. With too few undisturbed rounds, the ratio of the medians.
pub(crate) fn ratio(row: &Samples, ours: &Samples) -> f64 {
    const ROUNDS_MIN: usize = 7;
    let ratios = row.wall.iter().zip(&ours.wall).map(|(other, ours)| other / ours);
    let ratios: Vec<_> = ratios.filter(|ratio| !ratio.is_nan()).collect();
    if ratios.len() < ROUNDS_MIN {
        return quantile(&row.wall, 0.5) / quantile(&ours.wall, 0.5);
    }
    quantile(&ratios, 0.5)
}

/// By nearest rank. Ignores NaN; the result is NaN if there is no other sample.
pub(crate) fn quantile(samples: &[f64], at: f64) -> f64 {
    let mut sorted = samples.to_vec();
    sorted.retain(|sample| !sample.is_nan());
    sorted.sort_by(f64::total_cmp);
    let rank = (sorted.len().saturating_sub(1)) as f64 * at;
    sorted.get(rank.round() as usize).copied().unwrap_or(f64::NAN)
}
