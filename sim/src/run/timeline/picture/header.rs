//! Header of a picture: result of the run, failures and legend.

use super::style::{CLASSES, class_of_fault, class_of_state};
use super::{LETTER_TENTHS, TEXT_LINE, letters};
use crate::run::timeline::Timeline;
use crate::run::timeline::svg::Svg;

/// Failures that are shown.
const FAILURES_SHOWN: usize = 3;
/// Lines of each failure.
const FAILURE_LINES: usize = 6;
/// Letters per line, also in wider pictures, for readability.
const FAILURE_LETTERS: usize = 160;

const MARGIN: u64 = 16;
const LEGEND_LINE: u64 = 18;

pub(super) struct Header {
    /// Class, y, words.
    lines: Vec<(&'static str, u64, String)>,
    /// Class, x, y, words.
    legend: Vec<(&'static str, u64, u64, &'static str)>,
    pub(super) height: u64,
}

impl Header {
    pub(super) fn new(timeline: &Timeline, headline: &str, width: u64) -> Self {
        let mut header = Self { lines: Vec::new(), legend: Vec::new(), height: 30 };
        header.lines.push(("headline", 26, headline.to_owned()));
        let letters = ((width - 2 * MARGIN) * 10 / LETTER_TENTHS) as usize;
        for failure in timeline.failures.iter().take(FAILURES_SHOWN) {
            let words = format!("{}: {}", failure.oracle, failure.detail);
            for line in wrap_and_truncate(&words, letters.min(FAILURE_LETTERS)) {
                header.height += TEXT_LINE;
                header.lines.push(("failed", header.height, line));
            }
        }
        header.height += 8;
        header.add_legend(timeline, width);
        header
    }

    /// Adds entries for the classes that occur in the picture.
    fn add_legend(&mut self, timeline: &Timeline, width: u64) {
        let spans = timeline.tracks.iter().flat_map(|track| &track.spans);
        let mut seen: Vec<&str> = spans.map(|span| class_of_state(span.state)).collect();
        seen.extend(timeline.faults.iter().map(|fault| class_of_fault(fault.kind)));
        let mut x = MARGIN;
        for (class, words) in CLASSES.iter().filter(|(class, _)| seen.contains(class)) {
            let own = 23 + letters(words) / 10;
            if x + own > width {
                x = MARGIN;
                self.height += LEGEND_LINE;
            }
            self.legend.push((*class, x, self.height, *words));
            x += own + 12;
        }
        self.height += LEGEND_LINE;
    }

    pub(super) fn draw(&self, svg: &mut Svg) {
        for (class, y, words) in &self.lines {
            svg.words("text", &[("class", class), ("x", &MARGIN), ("y", y)], words);
        }
        for (class, x, y, words) in &self.legend {
            svg.empty(
                "rect",
                &[("class", class), ("x", x), ("y", &(y + 3)), ("width", &18), ("height", &11)],
            );
            svg.words("text", &[("x", &(x + 23)), ("y", &(y + 13))], words);
        }
    }
}

/// Wraps a text into lines of `letters` letters. Longer words are cut off.
pub(crate) fn wrap(text: &str, letters: usize) -> Vec<String> {
    let mut lines = vec![String::new()];
    for word in text.split_whitespace() {
        let line = lines.last().map_or(0, |line| line.chars().count());
        if line > 0 && line + 1 + word.chars().count() > letters {
            lines.push(String::new());
        }
        if let Some(last) = lines.last_mut() {
            if !last.is_empty() {
                last.push(' ');
            }
            last.extend(word.chars().take(letters));
        }
    }
    lines
}

/// Wraps a text into at most [`FAILURE_LINES`] lines, and cuts off the rest.
fn wrap_and_truncate(text: &str, letters: usize) -> Vec<String> {
    let mut lines = wrap(text, letters);
    if lines.len() > FAILURE_LINES {
        lines.truncate(FAILURE_LINES);
        if let Some(last) = lines.last_mut() {
            last.push_str(" …");
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_failure_is_wrapped_and_cut() {
        assert_eq!(wrap_and_truncate("a broken promise", 8), ["a broken", "promise"]);
        assert_eq!(wrap_and_truncate("abcdefghijkl", 8), ["abcdefgh"]);
        let long = wrap_and_truncate(&"word ".repeat(1_000), 10);
        assert_eq!(long.len(), FAILURE_LINES);
        assert_eq!(long.last().map(String::as_str), Some("word word …"));
    }
}
