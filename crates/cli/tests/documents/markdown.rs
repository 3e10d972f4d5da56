//! Reads the Markdown files of the repository, and writes Markdown for the generators.

use pulldown_cmark::{CodeBlockKind, Event, Options, Parser, Tag};
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// A Markdown file.
pub(super) struct Document {
    /// From the root of the repository.
    pub(super) path: PathBuf,
    pub(super) text: String,
}

/// A fenced code block.
pub(super) struct CodeBlock {
    /// Path and line, for messages.
    pub(super) location: String,
    pub(super) language: String,
    pub(super) code: String,
}

impl Document {
    /// All Markdown files, except those of build output, dependencies and hidden directories.
    pub(super) fn all() -> Vec<Self> {
        let mut documents = Vec::new();
        let mut directories = vec![PathBuf::new()];
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(root().join(&directory)).unwrap().map(Result::unwrap) {
                let name = entry.file_name().into_string().unwrap();
                let path = directory.join(&name);
                if name.starts_with('.') || name == "target" || name == "node_modules" {
                    continue;
                }
                if entry.file_type().unwrap().is_dir() {
                    directories.push(path);
                } else if path.extension().is_some_and(|extension| extension == "md") {
                    documents.push(Self { text: read(&path), path });
                }
            }
        }
        documents.sort_by(|a, b| a.path.cmp(&b.path));
        documents
    }

    /// The elements of the document, each with its range in the text.
    pub(super) fn events(&self) -> impl Iterator<Item = (Event<'_>, Range<usize>)> {
        Parser::new_ext(&self.text, Options::ENABLE_TABLES).into_offset_iter()
    }

    pub(super) fn code_blocks(&self) -> Vec<CodeBlock> {
        let mut blocks = Vec::new();
        let mut events = self.events();
        while let Some((event, range)) = events.next() {
            let Event::Start(Tag::CodeBlock(CodeBlockKind::Fenced(language))) = event else { continue };
            let code = events.by_ref().map_while(|(event, _)| match event {
                Event::Text(text) => Some(text.into_string()),
                _ => None,
            });
            let location = self.location(range.start);
            let language = language.into_string();
            blocks.push(CodeBlock { location, language, code: code.collect() });
        }
        blocks
    }

    /// Path and line of an offset in the text.
    pub(super) fn location(&self, offset: usize) -> String {
        format!("{}:{}", self.path.display(), self.text[..offset].matches('\n').count() + 1)
    }
}

pub(super) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Reads a file by its path from the root of the repository.
pub(super) fn read(path: impl AsRef<Path>) -> String {
    let path = path.as_ref();
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Fails with all problems at once.
#[track_caller]
pub(super) fn assert_none(problems: &[String]) {
    assert!(problems.is_empty(), "\n{}\n", problems.join("\n"));
}

/// A table whose cells are Markdown.
pub(super) fn table<const N: usize>(head: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let line =
        |cells: [String; N]| format!("| {} |\n", cells.map(|cell| cell.replace('|', "\\|")).join(" | "));
    let head = [head.map(str::to_owned), ["---"; N].map(str::to_owned)];
    head.into_iter().chain(rows).map(line).collect()
}

/// Turns a help text into one line of Markdown. Text in backticks stays as it is.
pub(super) fn escape(text: &str) -> String {
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let escaped = |part: &str| part.replace('*', "\\*").replace('<', "\\<").replace('$', "\\$");
    let parts = line.split('`').enumerate();
    let parts = parts.map(|(index, part)| if index % 2 == 0 { escaped(part) } else { part.to_owned() });
    parts.collect::<Vec<_>>().join("`")
}

/// Like [`escape`], and ends the text with a full stop.
pub(super) fn sentence(text: &str) -> String {
    let text = escape(text);
    if text.is_empty() || text.ends_with(['.', '?']) { text } else { text + "." }
}

pub(super) fn yes_or_no(is_yes: bool) -> String {
    if is_yes { "yes" } else { "no" }.to_owned()
}
