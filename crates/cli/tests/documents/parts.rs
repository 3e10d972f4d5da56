//! Compares the parts of documents that have a source with that source. `UPDATE_DOCUMENTS=1` rewrites them
//! instead.
//!
//! | Marker | Content |
//! | --- | --- |
//! | `<!-- generated: name -->` | Up to `<!-- end generated -->`: what [`generate`] returns for the name. |
//! | `<!-- include: path -->` | The next code block: the file with that path from the root of the repository. |
//! | `<!-- include: path#name -->` | The same for the lines between the comments `region: name` and `endregion`. |

use super::markdown::{Document, assert_none, read, root};
use super::{commands, errors, http_api, metrics, settings};
use pulldown_cmark::{Event, Tag};
use std::ops::Range;

const END: &str = "<!-- end generated -->";

fn generate(name: &str) -> String {
    match name.split_once(' ').unwrap_or((name, "")) {
        ("settings", section) => settings::section(section),
        ("commands", "") => commands::all(),
        ("metrics", group) => metrics::group(group),
        ("error-codes", "") => errors::error_codes(),
        ("close-codes", "") => errors::close_codes(),
        ("close-reasons", "") => errors::close_reasons(),
        ("gap-reasons", "") => errors::gap_reasons(),
        ("http-statuses", "") => http_api::statuses(),
        ("http-endpoint", operation) => http_api::endpoint(operation),
        ("http-objects", "") => http_api::objects(),
        ("admin-endpoints", "") => http_api::admin_endpoints(),
        _ => panic!("there is no generator {name:?}"),
    }
}

/// A range of a document, and the text that belongs there.
struct Part {
    range: Range<usize>,
    expected: String,
}

fn parts(document: &Document) -> Vec<Part> {
    let mut parts = Vec::new();
    let mut events = document.events();
    while let Some((event, marker)) = events.next() {
        let Event::Html(html) = event else { continue };
        let argument = |kind: &str| html.trim().strip_prefix(kind)?.strip_suffix(" -->");
        let location = document.location(marker.start);
        if let Some(name) = argument("<!-- generated: ") {
            let length = document.text[marker.end..].find(END);
            let length = length.unwrap_or_else(|| panic!("{location}: {END} is missing"));
            let expected = format!("\n{}\n\n", generate(name).trim_end());
            parts.push(Part { range: marker.end..marker.end + length, expected });
        } else if let Some(source) = argument("<!-- include: ") {
            // The first event after the marker ends its HTML block.
            let Some((Event::Start(Tag::CodeBlock(_)), block)) = events.nth(1) else {
                panic!("{location}: a code block must follow");
            };
            let code = match source.split_once('#') {
                Some((path, name)) => excerpt(&read(path), Some(name)),
                None => excerpt(&read(source), None),
            };
            let code = code.unwrap_or_else(|| panic!("{location}: there is no region {source}"));
            parts.push(code_part(&document.text, block, &code));
        }
    }
    parts
}

/// The lines between the fences of `block`. In a list they are indented like the closing fence.
fn code_part(text: &str, block: Range<usize>, code: &str) -> Part {
    let fenced = text[block.clone()].trim_end();
    let range = block.start + fenced.find('\n').unwrap() + 1..block.start + fenced.rfind('\n').unwrap() + 1;
    let indent = " ".repeat(indentation(&text[range.end..]));
    let indented = |line: &str| if line.is_empty() { "\n".to_owned() } else { format!("{indent}{line}\n") };
    Part { range, expected: code.lines().map(indented).collect() }
}

/// A region of a file, or all of it, without the common indentation and the markers of regions.
fn excerpt(file: &str, region: Option<&str>) -> Option<String> {
    let mut lines = file.lines();
    if region.is_some() {
        lines.find(|line| region_name(line) == region)?;
    }
    let mut kept = Vec::new();
    let mut depth = 0;
    for line in lines {
        if line.contains("endregion") {
            if depth == 0 {
                break;
            }
            depth -= 1;
        } else if region_name(line).is_some() {
            depth += 1;
        } else {
            kept.push(line);
        }
    }
    let common = kept.iter().filter(|line| !line.is_empty()).map(|line| indentation(line)).min()?;
    let dedented: Vec<&str> = kept.iter().map(|line| line.get(common..).unwrap_or("")).collect();
    Some(dedented.join("\n").trim_matches('\n').to_owned())
}

fn region_name(line: &str) -> Option<&str> {
    let (before, name) = line.split_once("region: ")?;
    before.contains(['#', '/', '<']).then(|| name.split_whitespace().next())?
}

fn indentation(line: &str) -> usize {
    line.len() - line.trim_start_matches([' ', '\t']).len()
}

#[test]
fn parts_match_their_sources() {
    let is_update = std::env::var_os("UPDATE_DOCUMENTS").is_some();
    let mut problems = Vec::new();
    for document in Document::all() {
        let mut stale = parts(&document);
        stale.retain(|part| document.text[part.range.clone()] != part.expected);
        if !is_update {
            let locations = stale.iter().map(|part| document.location(part.range.start));
            problems.extend(locations.map(|at| format!("{at}: differs from its source; run `just docs`")));
        } else if !stale.is_empty() {
            let mut text = document.text;
            stale.into_iter().rev().for_each(|part| text.replace_range(part.range, &part.expected));
            std::fs::write(root().join(document.path), text).unwrap();
        }
    }
    assert_none(&problems);
}

#[test]
fn regions_are_dedented_and_may_be_nested() {
    let file = "a\n  # region: bc\n  b\n\n    // region: c\n    c\n    // endregion\n  # endregion\nd\n";
    assert_eq!(excerpt(file, Some("bc")).unwrap(), "b\n\n  c");
    assert_eq!(excerpt(file, Some("c")).unwrap(), "c");
    assert_eq!(excerpt(file, Some("b")), None);
    assert_eq!(excerpt(file, None).unwrap(), "a\n  b\n\n    c\nd");
}
