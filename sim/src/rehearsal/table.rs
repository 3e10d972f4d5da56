//! The table of results: the wording of its cells, which the HTML report shares, and its form for a terminal.

use super::{Action, Effect, Ending, Event, EventRun, Limits, Pause, Report, Row, Setup};
use crate::run::timeline::wrap;
use std::fmt;

pub(super) const HEADINGS: [&str; 7] =
    ["event", "class", "publishing paused", "subscribers waited", "messages lost", "operator", "setting"];

pub(super) const LEGEND: &str = "Each time is the longest wait of a client. Of two times, the first is for \
    the clients of healthy nodes, and the second includes those of the failed nodes. A publish that has \
    failed is not lost, because its publisher got an error.";

/// Two times that differ by less are shown as one.
const DIFFERENCE_MIN_MS: u64 = 300;

/// Width of running text, in characters.
const TEXT_WIDTH: usize = 110;

impl Report {
    pub(super) fn summary(&self) -> String {
        let Setup { nodes, zones, round_trip_ms, sync_ms, rate, message_bytes, outage_seconds, .. } =
            self.setup;
        format!(
            "{} in {}, with round trips of {round_trip_ms} ms and syncs of {sync_ms} ms. Each class gets \
             {rate} messages of {message_bytes} bytes per second. A fault is repaired after {outage_seconds} \
             s.",
            counted(nodes, "node"),
            counted(zones, "zone"),
        )
    }

    pub(super) fn verdict(&self) -> &'static str {
        if !self.failures.is_empty() {
            "The rehearsal has failed:"
        } else if self.limits == Limits::default() {
            "No limits were set. To fail on a bad result, use --lose-nothing, --no-operator or \
             --pause-max-ms."
        } else {
            "All limits are met."
        }
    }

    /// The rows with their runs. The name of an event is left out after its first row.
    pub(super) fn rows(&self) -> impl Iterator<Item = (&EventRun, &Row, [String; 7])> {
        let mut previous = None;
        self.runs.iter().flat_map(|run| run.classes.iter().map(move |row| (run, row))).map(
            move |(run, row)| {
                let mut cells = cells(run, row);
                if previous.replace(run.event) == Some(run.event) {
                    cells[0].clear();
                }
                (run, row, cells)
            },
        )
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "Rehearsal of {}", self.config)?;
        paragraph(f, &self.summary())?;
        let mut lines = vec![HEADINGS.map(str::to_owned)];
        lines.extend(self.rows().map(|(_, _, cells)| cells));
        let width = |column: usize| lines.iter().map(|line| line[column].chars().count()).max().unwrap_or(0);
        let widths: [usize; 7] = std::array::from_fn(width);
        for line in &lines {
            let cells: Vec<String> =
                line.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}")).collect();
            writeln!(f, "{}", cells.join("  ").trim_end())?;
        }
        writeln!(f)?;
        paragraph(f, LEGEND)?;
        for remedy in self.remedies() {
            paragraph(f, &format!("{}: {}", remedy.setting, remedy.advice))?;
        }
        for warning in &self.warnings {
            paragraph(f, warning)?;
        }
        writeln!(f, "{}", self.verdict())?;
        self.failures.iter().try_for_each(|failure| writeln!(f, "  {failure}"))
    }
}

fn paragraph(f: &mut fmt::Formatter<'_>, text: &str) -> fmt::Result {
    writeln!(f, "{}\n", wrap(text, TEXT_WIDTH).join("\n"))
}

fn cells(run: &EventRun, row: &Row) -> [String; 7] {
    let effect = &row.effect;
    let [publishing, delivery, lost, operator] = match run.ending {
        Ending::NeverReady => ["never ready", "-", "-", "needed"].map(str::to_owned),
        Ending::NotRecovered => ["no recovery", "-", "unknown", "needed"].map(str::to_owned),
        Ending::Recovered => [
            publishing(effect),
            effect.delivery.to_string(),
            losses(effect),
            action(run.event, effect).to_owned(),
        ],
    };
    let settings: Vec<&str> = row.remedies.iter().map(|remedy| remedy.setting).collect();
    [run.event.name(), row.class.clone(), publishing, delivery, lost, operator, settings.join(", ")]
}

fn publishing(effect: &Effect) -> String {
    match effect.failed {
        0 => effect.publishing.to_string(),
        failed => format!("{}, {failed} failed", effect.publishing),
    }
}

impl fmt::Display for Pause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(others_ms) = self.at_other_nodes_ms
            && others_ms + DIFFERENCE_MIN_MS <= self.longest_ms
        {
            write!(f, "{} / ", seconds(others_ms))?;
        }
        f.write_str(&seconds(self.longest_ms))
    }
}

fn losses(effect: &Effect) -> String {
    match effect.topics_with_loss.len() {
        0 if effect.missed == 0 => "none".to_owned(),
        0 => format!("{} not delivered", effect.missed),
        topics if topics == effect.topics => "all history".to_owned(),
        topics => format!("history of {topics} of {} topics", effect.topics),
    }
}

fn action(event: Event, effect: &Effect) -> &'static str {
    match effect.operator {
        None => "no",
        Some(Action::Repair) if event == Event::DiskLost => "replace the disk",
        Some(Action::Recover) => "cluster recover",
        Some(Action::Repair) if event == Event::ZoneFails => "restore the zone",
        Some(Action::Repair) if matches!(event, Event::DiskFull | Event::DiskSlow) => "repair the disk",
        Some(Action::Repair) => "restore the node",
    }
}

pub(super) fn seconds(ms: u64) -> String {
    if ms < 100 { format!("{ms} ms") } else { format!("{:.1} s", ms as f64 / 1000.0) }
}

fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
