//! Citations: rules, guarantees, decisions and files that code and documents name must exist.
//!
//! | cited as | must be |
//! | --- | --- |
//! | `R1`, `R-flow` | a heading, table row or list item of `docs/internals/cluster.md` or `docs/internals/architecture.md` |
//! | `P1`; from `P50` on it is a percentile | the same in `docs/reference/guarantees.md` |
//! | `decision 11`, `decisions/0011` | a file in `docs/internals/decisions` |
//! | `lease.rs`, `cluster/lease.rs`, `docs/internals/cluster.md`, `deploy/multibeam.toml` | the end of a file's path |
//!
//! A path may be cut short at its front. When a file moves or gets another name, the test finds all that cite
//! it.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// Guarantees have lower numbers.
const PERCENTILES_FROM: u32 = 50;

/// What can be cited.
struct Known {
    /// Rules and guarantees.
    names: BTreeSet<String>,
    decisions: BTreeSet<u32>,
    /// Paths from the root, each with a `/` in front.
    files: Vec<String>,
}

impl Known {
    fn read(root: &Path) -> Self {
        let mut files = Vec::new();
        list_files(root, "", &mut files);
        let defined_in = |document: &str, kind: char| -> Vec<String> {
            let text = fs::read_to_string(root.join("docs").join(document)).unwrap();
            text.lines()
                .filter_map(defined)
                .filter(|name| name.starts_with(kind))
                .map(str::to_owned)
                .collect()
        };
        let names = [
            ("internals/cluster.md", 'R'),
            ("internals/architecture.md", 'R'),
            ("reference/guarantees.md", 'P'),
        ];
        let names = names.into_iter().flat_map(|(document, kind)| defined_in(document, kind)).collect();
        let decisions = files.iter().filter_map(|file| file.strip_prefix("/docs/internals/decisions/"));
        let decisions = decisions.filter_map(leading_number).collect();
        Self { names, decisions, files }
    }

    /// Citations in a line that name nothing.
    fn dead(&self, line: &str, is_rust: bool) -> Vec<String> {
        let (code, text) = if is_rust { split_at_comment(line) } else { ("", line) };
        // Tests and macros name files that need not exist; messages send people to documents.
        let paths = paths(text).chain(paths(code).filter(|path| path.starts_with("docs/")));
        let dead_paths = paths.filter(|path| !self.files.iter().any(|file| is_end_of(path, file)));
        let dead_names = words(line).filter(|word| is_name(word) && !self.names.contains(*word));
        let mut dead: Vec<String> = dead_paths.chain(dead_names).map(str::to_owned).collect();
        for cited in ["decision ", "decisions/"] {
            let numbers = line.split(cited).skip(1).filter_map(leading_number);
            dead.extend(numbers.filter(|it| !self.decisions.contains(it)).map(|it| format!("decision {it}")));
        }
        dead
    }
}

fn list_files(folder: &Path, path: &str, files: &mut Vec<String>) {
    for entry in fs::read_dir(folder).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().into_string().unwrap();
        let path = format!("{path}/{name}");
        if !entry.file_type().unwrap().is_dir() {
            files.push(path);
        } else if !["target", ".git", "node_modules"].contains(&name.as_str()) {
            list_files(&entry.path(), &path, files);
        }
    }
}

/// The rule or guarantee that a heading, table row or list item begins with.
fn defined(line: &str) -> Option<&str> {
    let text = line.trim_start_matches(['#', '|', '*', '-', ' ']);
    words(text).next().filter(|word| is_name(word) && text.len() < line.len())
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !(c.is_alphanumeric() || c == '-' || c == '_'))
}

/// Whether a word is the name of a rule or guarantee.
fn is_name(word: &str) -> bool {
    let number = |kind: char| {
        let digits =
            word.strip_prefix(kind).filter(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()));
        digits.filter(|digits| digits.len() <= 2).and_then(|digits| digits.parse::<u32>().ok())
    };
    word == "R-flow" || number('R').is_some() || number('P').is_some_and(|number| number < PERCENTILES_FROM)
}

fn leading_number(text: &str) -> Option<u32> {
    text.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

/// Splits a line of Rust at its `//`, unless that is part of a URL.
fn split_at_comment(line: &str) -> (&str, &str) {
    let comment = line.match_indices("//").find(|(at, _)| !line[..*at].ends_with(':'));
    comment.map_or((line, ""), |(at, _)| line.split_at(at))
}

/// Relative paths of Rust files and documents, and of configurations with their folder.
fn paths(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !(c.is_ascii_alphanumeric() || "_-./".contains(c)));
    let paths = words.map(|word| word.trim_start_matches("../").trim_end_matches('.'));
    paths.filter(|path| {
        let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
        let (stem, kind) = name.rsplit_once('.').unwrap_or_default();
        // `DIR/node-1.toml` is a placeholder and not a file of the repository.
        let is_placeholder = folder.len() > 1 && folder.bytes().all(|byte| byte.is_ascii_uppercase());
        let is_file = matches!(kind, "rs" | "md") || (kind == "toml" && !folder.is_empty());
        is_file && !stem.is_empty() && !path.starts_with('/') && !is_placeholder
    })
}

fn is_end_of(path: &str, file: &str) -> bool {
    file.strip_suffix(path).is_some_and(|folder| folder.ends_with('/'))
}

#[test]
fn cited_rules_guarantees_decisions_and_files_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let known = Known::read(&root);
    let mut dead = Vec::new();
    for file in known.files.iter().filter(|file| !file.ends_with("/citations.rs")) {
        let is_rust = file.ends_with(".rs");
        if is_rust || file.ends_with(".md") {
            let text = fs::read_to_string(root.join(&file[1..])).unwrap();
            for (line, number) in text.lines().zip(1..) {
                dead.extend(
                    known.dead(line, is_rust).iter().map(|cited| format!("{file}:{number}: {cited}")),
                );
            }
        }
    }
    assert!(dead.is_empty(), "{} citations of what does not exist:\n{}", dead.len(), dead.join("\n"));
}

#[test]
fn dead_citations_are_found() {
    let definitions = ["| R1 | a rule |", "* **R-flow.** Another.", "## P1", "R2 in a sentence"];
    let known = Known {
        names: definitions.into_iter().filter_map(defined).map(str::to_owned).collect(),
        decisions: [11].into(),
        files: ["/crates/model/src/time.rs", "/docs/internals/cluster.md"].map(str::to_owned).into(),
    };
    for alive in [
        "/// R1, R-flow, (P1), P99; decision 11, docs/internals/decisions/0011; `time.rs`, \
         model/src/time.rs, docs/internals/cluster.md.",
        "open(\"https://example.org/a.rs\", \"b/c.rs\"); // https://example.org/a.rs, DIR/a.toml, one.toml, \
         *.rs",
    ] {
        assert_eq!(known.dead(alive, true), Vec::<String>::new());
    }
    for dead in
        ["R2", "P2", "decision 12", "wire/src/time.rs", "me.rs", "docs/CLUSTERS.md", "deploy/node.toml"]
    {
        assert_eq!(known.dead(&format!("/// See {dead}."), true), [dead]);
        assert_eq!(known.dead(&format!("See `{dead}`."), false), [dead]);
    }
    assert_eq!(known.dead("fail(\"see docs/CLUSTERS.md\")", true), ["docs/CLUSTERS.md"]);
}
