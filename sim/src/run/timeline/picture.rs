//! Layout of a time-line's picture.
//!
//! ```text
//!   result, failures, legend
//!   ┌ names ┬── the whole run ──────┬─ the last second (of a run that failed) ─┐
//!   │ node  │ a row per lane        │                                          │
//!   │ client│                       │                                          │
//!   │ …     │                       │                                          │
//!   │ network a row per fault       │                                          │
//!   └───────┴── seconds ────────────┴──────────────────────────────────────────┘
//! ```

mod axis;
mod header;
mod style;

pub(crate) use header::wrap;

use super::svg::Svg;
use super::{FAULTS_MAX, Lane, NetworkFault, SPANS_MAX, Span, Timeline, Track};
use axis::{Axis, Tenths};
use header::Header;
use style::{class_of_fault, class_of_state, short};

/// Width of the column of names, in pixels.
const NAMES_WIDTH: u64 = 170;
/// Pixels per second, unless one of the limits below applies.
const SECOND_WIDTH: u64 = 56;
/// In a narrower picture the labels of a short run do not fit.
const RUN_WIDTH_MIN: u64 = 760;
/// Wider pictures are hard to navigate. A minute has 48 pixels per second.
const RUN_WIDTH_MAX: u64 = 2_880;
/// Length of the end that is also drawn enlarged: several leases, which last 150 to 500 ms.
const END_MS: u64 = 1_000;
const END_WIDTH: u64 = 520;
const GAP: u64 = 36;
/// Width of the column with the final states of a failed run.
const LAST_WIDTH: u64 = 150;

const BAR: u64 = 14;
const ROW: u64 = 18;
const GROUP_GAP: u64 = 12;
const TEXT_LINE: u64 = 16;

/// Average width of a letter in a wide font.
const LETTER_TENTHS: u64 = 68;

impl Timeline {
    /// The picture as SVG. Equal time-lines give equal bytes.
    #[must_use]
    pub fn svg(&self) -> String {
        self.svg_with_headline(&self.headline())
    }

    pub(crate) fn svg_with_headline(&self, headline: &str) -> String {
        Picture::new(self).draw(headline)
    }

    /// Result of the run in one line.
    fn headline(&self) -> String {
        let seed = self.seed;
        match self.failures.first() {
            Some(failure) => format!("seed {seed}: {} at {}", failure.oracle, seconds(self.end_ms)),
            None => format!("seed {seed}: clean, {}", seconds(self.end_ms)),
        }
    }
}

fn seconds(at_ms: u64) -> String {
    format!("{}.{:03} s", at_ms / 1000, at_ms % 1000)
}

/// Row of a [`Lane`] in its group. A failing disk is a strip in the row of the process.
const fn row(lane: Lane) -> u64 {
    match lane {
        Lane::Process | Lane::Disk | Lane::Session => 0,
        Lane::Lease | Lane::Publish => 1,
        Lane::ClusterMetadata => 2,
        Lane::Consensus => 3,
    }
}

fn rows(track: &Track) -> &'static [&'static str] {
    if track.rate_ppm.is_some() {
        &["process", "lease", "metadata", "consensus"]
    } else {
        &["session", "publishes"]
    }
}

/// Height of a node or client.
fn group(track: &Track) -> u64 {
    rows(track).len() as u64 * ROW + GROUP_GAP
}

struct Rectangle {
    x: Tenths,
    y: u64,
    width: Tenths,
    height: u64,
}

struct Picture<'a> {
    timeline: &'a Timeline,
    svg: Svg,
    /// The whole run and, if it failed, its end.
    axes: Vec<Axis>,
    width: u64,
    /// Top of the first row.
    top: u64,
}

impl<'a> Picture<'a> {
    fn new(timeline: &'a Timeline) -> Self {
        let end_ms = timeline.end_ms.max(1);
        let width = (end_ms * SECOND_WIDTH / 1000).clamp(RUN_WIDTH_MIN, RUN_WIDTH_MAX);
        let mut axes = vec![Axis { left: NAMES_WIDTH, width, from_ms: 0, until_ms: end_ms }];
        if !timeline.failures.is_empty() && end_ms > 2 * END_MS {
            let left = NAMES_WIDTH + width + GAP;
            axes.push(Axis { left, width: END_WIDTH, from_ms: end_ms - END_MS, until_ms: end_ms });
        }
        let right = if timeline.failures.is_empty() { GAP } else { LAST_WIDTH };
        let width = axes.last().map_or(0, |axis| axis.left + axis.width) + right;
        Self { timeline, svg: Svg::default(), axes, width, top: 0 }
    }

    fn draw(mut self, headline: &str) -> String {
        let header = Header::new(self.timeline, headline, self.width);
        // Four lines: names of the axes, the two vertical lines, and seconds.
        self.top = header.height + 4 * TEXT_LINE + GROUP_GAP;
        let height = self.bottom() + 2 * TEXT_LINE;
        let view_box = format!("0 0 {} {height}", self.width);
        self.svg.begin(
            "svg",
            &[
                ("xmlns", &"http://www.w3.org/2000/svg"),
                ("width", &self.width),
                ("height", &height),
                ("viewBox", &view_box),
                ("role", &"img"),
                ("font-family", &"system-ui, sans-serif"),
                ("font-size", &11),
            ],
        );
        self.svg.words("title", &[], headline);
        style::definitions(&mut self.svg);
        self.svg.empty("rect", &[("class", &"paper"), ("width", &self.width), ("height", &height)]);
        header.draw(&mut self.svg);
        self.grid();
        let mut y = self.top;
        for track in &self.timeline.tracks {
            self.track(track, y);
            y += group(track);
        }
        self.faults(y);
        self.lines();
        self.svg.end();
        self.svg.finish()
    }

    fn bottom(&self) -> u64 {
        let timeline = self.timeline;
        let faults = timeline.faults.len() as u64 + u64::from(timeline.faults_left_out);
        self.top + timeline.tracks.iter().map(group).sum::<u64>() + faults * ROW
    }

    fn grid(&mut self) {
        let top = self.top;
        let bottom = self.bottom();
        let timeline = self.timeline;
        let mut y = top - GROUP_GAP / 2;
        for (index, track) in timeline.tracks.iter().enumerate() {
            let height = group(track);
            if index % 2 == 0 {
                self.svg.empty(
                    "rect",
                    &[("class", &"band"), ("y", &y), ("width", &self.width), ("height", &height)],
                );
            }
            y += height;
        }
        if !timeline.failures.is_empty() {
            let x = self.width - LAST_WIDTH + 8;
            let y = top - 3 * TEXT_LINE - GROUP_GAP;
            self.svg.words("text", &[("class", &"name"), ("x", &x), ("y", &y)], "at the end");
        }
        let names = if self.axes.len() > 1 { ["the whole run", "its last second"] } else { ["", ""] };
        for (axis, name) in self.axes.iter().zip(names) {
            let y = top - 3 * TEXT_LINE - GROUP_GAP;
            self.svg.words("text", &[("class", &"name"), ("x", &axis.left), ("y", &y)], name);
            for (at_ms, words) in axis.ticks() {
                let x = axis.x(at_ms);
                self.svg.empty(
                    "line",
                    &[
                        ("class", &"grid"),
                        ("x1", &x),
                        ("x2", &x),
                        ("y1", &(top - GROUP_GAP / 2)),
                        ("y2", &bottom),
                    ],
                );
                for y in [top - GROUP_GAP, bottom + TEXT_LINE] {
                    self.svg.words("text", &[("class", &"tick"), ("x", &x), ("y", &y)], &words);
                }
            }
        }
    }

    fn track(&mut self, track: &Track, top: u64) {
        self.svg.begin("g", &[]);
        self.svg.words("text", &[("class", &"name"), ("x", &16), ("y", &(top + 12))], &track.name);
        if let Some(rate_ppm) = track.rate_ppm {
            let clock = format!("clock {}.{:02} %", rate_ppm / 10_000, rate_ppm / 100 % 100);
            self.svg.words("text", &[("class", &"quiet"), ("x", &16), ("y", &(top + 12 + ROW))], &clock);
        }
        for (lane, &name) in (0..).zip(rows(track)) {
            let x = NAMES_WIDTH - 8;
            let y = top + lane * ROW + 11;
            self.svg.words("text", &[("class", &"lane"), ("x", &x), ("y", &y)], name);
        }
        for axis in self.axes.clone() {
            // The strip of a failing disk is drawn above the bar of the process.
            let (over, under): (Vec<&Span>, Vec<&Span>) =
                track.spans.iter().partition(|span| span.state.lane() == Lane::Disk);
            for span in under.into_iter().chain(over) {
                self.span(&axis, track, span, top);
            }
            if let Some(full_ms) = track.full_ms {
                self.full(&axis, full_ms, top + (rows(track).len() as u64 - 1) * ROW);
            }
        }
        if !self.timeline.failures.is_empty() {
            let x = self.width - LAST_WIDTH + 8;
            for state in &track.last {
                let y = top + row(state.lane()) * ROW + 11;
                // Process and disk share a row, so the disk's text goes above it.
                let y = if state.lane() == Lane::Disk { y - TEXT_LINE } else { y };
                self.svg.words("text", &[("x", &x), ("y", &y)], &state.label());
            }
        }
        self.svg.end();
    }

    fn span(&mut self, axis: &Axis, track: &Track, span: &Span, top: u64) {
        let Some((x, width)) = axis.place(span.from_ms, span.until_ms) else { return };
        let lane = span.state.lane();
        let mut y = top + row(lane) * ROW;
        let mut height = BAR;
        if lane == Lane::Disk {
            y += BAR - 5;
            height = 5;
        }
        let mut tooltip =
            format!("{}: {}, {}", track.name, span.state.label(), during(span.from_ms, span.until_ms));
        if let (Lane::Lease, Some(rate_ppm)) = (lane, track.rate_ppm) {
            let shown = |at_ms: u64| seconds(at_ms * rate_ppm / 1_000_000);
            tooltip += &format!("; its own clock: {} to {}", shown(span.from_ms), shown(span.until_ms));
        }
        let labels =
            if lane == Lane::Disk { Vec::new() } else { vec![span.state.label(), short(span.state)] };
        self.bar(class_of_state(span.state), Rectangle { x, y, width, height }, &tooltip, &labels);
        if lane == Lane::ClusterMetadata && axis.shows(span.from_ms) {
            self.svg.empty(
                "line",
                &[("class", &"epoch"), ("x1", &x), ("x2", &x), ("y1", &(y - 2)), ("y2", &(y + height))],
            );
        }
    }

    /// Draws a bar with a tooltip and the first of `labels` that fits. Returns whether one fitted.
    fn bar(&mut self, class: &str, area: Rectangle, tooltip: &str, labels: &[String]) -> bool {
        let Rectangle { x, y, width, height } = area;
        self.svg.begin("g", &[]);
        self.svg.words("title", &[], tooltip);
        self.svg.empty(
            "rect",
            &[("class", &class), ("x", &x), ("y", &y), ("width", &width), ("height", &height)],
        );
        let label = labels.iter().find(|label| letters(label) + 60 <= width.0);
        if let Some(label) = label {
            let at = Tenths(x.0 + 30);
            self.svg.words("text", &[("class", &"in"), ("x", &at), ("y", &(y + 11))], label);
        }
        self.svg.end();
        label.is_some()
    }

    /// Marks the time after which nothing was recorded.
    fn full(&mut self, axis: &Axis, full_ms: u64, y: u64) {
        let Some((x, width)) = axis.place(full_ms, axis.until_ms) else { return };
        let long = format!("{SPANS_MAX} spans are kept: nothing recorded after {}", seconds(full_ms));
        let labels = [long.clone(), "full".to_owned()];
        self.bar("full", Rectangle { x, y, width, height: BAR }, &long, &labels);
    }

    fn faults(&mut self, top: u64) {
        let timeline = self.timeline;
        if timeline.faults.is_empty() {
            return;
        }
        self.svg.words("text", &[("class", &"name"), ("x", &16), ("y", &(top + 11))], "network");
        for (at, fault) in (0..).zip(&timeline.faults) {
            for axis in self.axes.clone() {
                self.fault(&axis, fault, top + at * ROW);
            }
        }
        if timeline.faults_left_out {
            let y = top + timeline.faults.len() as u64 * ROW + 11;
            let words = format!("{FAULTS_MAX} faults of the network are kept: more began");
            self.svg.words("text", &[("class", &"quiet"), ("x", &(NAMES_WIDTH + 4)), ("y", &y)], &words);
        }
    }

    fn fault(&mut self, axis: &Axis, fault: &NetworkFault, y: u64) {
        let Some((x, width)) = axis.place(fault.from_ms, fault.until_ms) else { return };
        let missed = if fault.hit { "" } else { " (no effect when it began)" };
        let words = format!("{}{missed}", fault.description);
        let tooltip = format!("{words}, {}", during(fault.from_ms, fault.until_ms));
        let class = format!("{}{}", class_of_fault(fault.kind), if fault.hit { "" } else { " missed" });
        if self.bar(&class, Rectangle { x, y, width, height: BAR }, &tooltip, std::slice::from_ref(&words)) {
            return;
        }
        let right = Tenths(x.0 + width.0 + 40);
        let (class, at) = if right.0 + letters(&words) < (axis.left + axis.width) * 10 {
            ("beside", right)
        } else {
            ("before", Tenths(x.0.saturating_sub(40)))
        };
        self.svg.words("text", &[("class", &class), ("x", &at), ("y", &(y + 11))], &words);
    }

    /// Draws the vertical lines: end of the faults, and failure.
    fn lines(&mut self) {
        let timeline = self.timeline;
        for axis in self.axes.clone() {
            if let Some(began_ms) = timeline.began_ms {
                let words = format!("event begins at {}", seconds(began_ms));
                self.line(&axis, "failure", began_ms, self.top - TEXT_LINE - GROUP_GAP, &words, &words);
            }
            if let Some(healed_ms) = timeline.healed_ms {
                let what = if timeline.began_ms.is_some() { "event ends" } else { "faults end" };
                let words = format!("{what} at {}", seconds(healed_ms));
                self.line(&axis, "healed", healed_ms, self.top - 2 * TEXT_LINE - GROUP_GAP, &words, &words);
            }
            if let Some(failure) = timeline.failures.first() {
                let words = format!("{} at {}", failure.oracle, seconds(timeline.end_ms));
                let tooltip = format!("{words}: {}", failure.detail);
                self.line(
                    &axis,
                    "failure",
                    timeline.end_ms,
                    self.top - TEXT_LINE - GROUP_GAP,
                    &words,
                    &tooltip,
                );
            }
        }
    }

    fn line(&mut self, axis: &Axis, class: &str, at_ms: u64, y: u64, words: &str, tooltip: &str) {
        if !axis.shows(at_ms) {
            return;
        }
        let x = axis.x(at_ms);
        let bottom = self.bottom();
        self.svg.begin("g", &[("class", &class)]);
        self.svg.words("title", &[], tooltip);
        self.svg.empty("line", &[("x1", &x), ("x2", &x), ("y1", &(y + 4)), ("y2", &bottom)]);
        let near_left = x.0 < axis.left * 10 + letters(words);
        let anchor = if near_left { "start" } else { "end" };
        self.svg.words("text", &[("x", &x), ("y", &y), ("text-anchor", &anchor)], words);
        self.svg.end();
    }
}

fn during(from_ms: u64, until_ms: u64) -> String {
    format!("{} to {} ({} ms)", seconds(from_ms), seconds(until_ms), until_ms - from_ms)
}

/// Estimated width of a text, in tenths of a pixel.
fn letters(text: &str) -> u64 {
    text.chars().count() as u64 * LETTER_TENTHS
}
