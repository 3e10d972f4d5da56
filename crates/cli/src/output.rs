//! Prints the results of the commands for operators, and formats the values that several of them show.

use multibeam_node::http::types::sorted_json;
use serde::Serialize;
use std::io::Write;

/// Writes to standard output. An error is ignored, because a reader that has closed the pipe does not make
/// the command fail.
pub(super) fn print(text: &str) {
    let _ = std::io::stdout().write_all(text.as_bytes());
}

/// Prints the result of a command as one line of JSON, or else in words.
pub(super) fn print_result(result: &impl Serialize, is_json: bool, in_words: impl FnOnce() -> String) {
    print(&if is_json { format!("{}\n", sorted_json(result)) } else { in_words() });
}

/// Whether it is a control character, or changes the direction of the text.
pub(super) fn controls_terminal(c: char) -> bool {
    c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Makes a name safe for the terminal. Users choose their subjects.
pub(super) fn escaped(text: &str) -> String {
    let escape = |c: char| if controls_terminal(c) { c.escape_default().to_string() } else { c.to_string() };
    text.chars().map(escape).collect()
}

/// The cell of a table for a value that may be missing.
pub(super) fn cell(value: Option<impl ToString>) -> String {
    value.map_or_else(String::new, |value| escaped(&value.to_string()))
}

pub(super) fn millis(duration_us: u64) -> String {
    format!("{:.3} ms", duration_us as f64 / 1000.0)
}

/// One line for each node that did not answer a query.
pub(super) fn silent(nodes: &[String]) -> String {
    let line = |node: &String| {
        format!("node {} did not answer; its clients are missing from this output\n", escaped(node))
    };
    nodes.iter().map(line).collect()
}
