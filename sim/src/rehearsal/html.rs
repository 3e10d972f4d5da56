//! The HTML report: one file without scripts, with the table and the timeline of each run.

use super::table::{HEADINGS, LEGEND, seconds};
use super::{Ending, EventRun, Report, Row};
use crate::run::timeline::{State, Timeline, Track, escaped};

impl Report {
    #[must_use]
    pub fn html(&self) -> String {
        let remedies = self.remedies().into_iter().map(|remedy| {
            format!("<dt><code>{}</code></dt>{}", remedy.setting, element("dd", &remedy.advice))
        });
        let events = self.runs.chunk_by(|a, b| a.event == b.event).map(|runs| self.event_section(runs));
        format!(
            include_str!("report.html"),
            style = include_str!("report.css"),
            config = escaped(&self.config),
            summary = escaped(&self.summary()),
            verdict_class = if self.failures.is_empty() { "verdict" } else { "verdict bad" },
            verdict = self.verdict(),
            failures = elements("li", &self.failures),
            warnings = elements("p", &self.warnings),
            headings = elements("th", &HEADINGS),
            rows = self.rows().map(|(run, row, cells)| table_row(run, row, &cells)).collect::<String>(),
            legend = LEGEND,
            remedies = remedies.collect::<String>(),
            events = events.collect::<String>(),
            version = env!("CARGO_PKG_VERSION"),
        )
    }

    fn event_section(&self, runs: &[EventRun]) -> String {
        let event = runs[0].event;
        let mut html = format!("<h3 id=\"{0}\">{0}</h3>", event.name());
        html +=
            &element("p", &format!("{}. This command replays the event with its log:", event.description()));
        html += &element("pre", &runs[0].replay);
        for run in runs {
            let Some(timeline) = &run.timeline else { continue };
            let picture = with_slowest_client(timeline).svg_with_headline(&self.headline(run));
            html += &format!("<figure tabindex=\"0\">{picture}</figure>");
        }
        html
    }

    fn headline(&self, run: &EventRun) -> String {
        if run.ending == Ending::NeverReady {
            return "The cluster does not become ready".to_owned();
        }
        let mut headline = format!("{} at {}", run.event.name(), seconds(run.began_ms));
        if run.nodes.len() < self.setup.nodes {
            let classes: Vec<&str> = run.classes.iter().map(|row| row.class.as_str()).collect();
            headline += &format!(": {}, for '{}'", run.nodes.join(" and "), classes.join("', '"));
        }
        headline
    }
}

fn table_row(run: &EventRun, row: &Row, cells: &[String; 7]) -> String {
    let [event, class, publishing, delivery, lost, operator, settings] =
        cells.each_ref().map(|cell| escaped(cell));
    let mark = |is_bad: bool| if is_bad || run.ending != Ending::Recovered { " class=\"bad\"" } else { "" };
    let start = if event.is_empty() {
        "<tr><td></td>".to_owned()
    } else {
        format!("<tr class=\"first\"><td><a href=\"#{event}\">{event}</a></td>")
    };
    format!(
        "{start}<td><code>{class}</code></td><td{}>{publishing}</td><td>{delivery}</td><td{}>{lost}</td>\
         <td{}>{operator}</td><td><code>{settings}</code></td></tr>\n",
        mark(row.effect.failed > 0),
        mark(row.effect.has_loss()),
        mark(row.effect.operator.is_some()),
    )
}

/// Keeps the nodes, and of the many clients only the publisher that has waited longest.
fn with_slowest_client(timeline: &Timeline) -> Timeline {
    let (mut tracks, clients): (Vec<Track>, Vec<Track>) =
        timeline.tracks.iter().cloned().partition(|track| track.rate_ppm.is_some());
    let longest_wait_ms = |track: &Track| {
        let waits = track.spans.iter().filter(|span| span.state == State::PublishWaits);
        waits.map(|span| span.until_ms - span.from_ms).max()
    };
    // Of equal clients this takes the first, which is a publisher.
    if let Some(slowest) = clients.into_iter().rev().max_by_key(longest_wait_ms) {
        tracks.push(Track { name: "publisher".to_owned(), ..slowest });
    }
    Timeline { tracks, ..timeline.clone() }
}

fn element(name: &str, text: &str) -> String {
    format!("<{name}>{}</{name}>\n", escaped(text))
}

fn elements(name: &str, texts: &[impl AsRef<str>]) -> String {
    texts.iter().map(|text| element(name, text.as_ref())).collect()
}
