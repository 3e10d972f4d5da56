//! Checks the links and images of all documents, with the anchors that GitHub gives to headings.
//!
//! Links to other sites are not followed. The absolute URLs of this repository, which package pages need, are
//! checked.

use super::markdown::{Document, assert_none, root};
use pulldown_cmark::{Event, Tag, TagEnd};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

const INDEX: &str = "docs/README.md";

/// A link to a file or directory of the repository.
struct Link {
    location: String,
    /// From the root of the repository.
    target: PathBuf,
    anchor: Option<String>,
}

fn links(document: &Document) -> Vec<Link> {
    let mut links = Vec::new();
    for (event, range) in document.events() {
        let urls = match &event {
            Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => vec![&**dest_url],
            Event::Html(html) | Event::InlineHtml(html) => attributes(html, &["href", "src", "srcset"]),
            _ => continue,
        };
        for url in urls {
            let (path, anchor) =
                url.split_once('#').map_or((url, None), |(path, it)| (path, Some(it.to_owned())));
            let location = document.location(range.start);
            links.extend(target(&document.path, path).map(|target| Link { location, target, anchor }));
        }
    }
    links
}

/// The file that `url` in `document` refers to; `None` if it is outside of the repository.
fn target(document: &Path, url: &str) -> Option<PathBuf> {
    if let Some(rest) = url.strip_prefix(env!("CARGO_PKG_REPOSITORY")) {
        return ["/blob/main/", "/tree/main/"].iter().find_map(|it| rest.strip_prefix(it)).map(PathBuf::from);
    }
    if url.contains(':') {
        return None;
    }
    let mut target = if url.is_empty() { document } else { document.parent()? }.to_owned();
    for component in Path::new(url).components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir if target.file_name().is_some() => _ = target.pop(),
            other => target.push(other),
        }
    }
    Some(target)
}

/// The values of these attributes in a piece of HTML.
fn attributes<'a>(html: &'a str, names: &[&str]) -> Vec<&'a str> {
    let mut values = Vec::new();
    for name in names {
        values.extend(html.split(&format!(" {name}=\"")).skip(1).filter_map(|rest| rest.split('"').next()));
    }
    values
}

fn anchors(document: &Document) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    let mut explicit = Vec::new();
    let mut heading = String::new();
    for (event, _) in document.events() {
        match event {
            Event::Start(Tag::Heading { .. }) => heading.clear(),
            Event::Text(text) | Event::Code(text) => heading += &text,
            Event::End(TagEnd::Heading(_)) => {
                let slug = slug(&heading);
                let mut anchor = slug.clone();
                let mut repeats = 0;
                while !anchors.insert(anchor) {
                    repeats += 1;
                    anchor = format!("{slug}-{repeats}");
                }
            }
            Event::Html(html) | Event::InlineHtml(html) => {
                explicit.extend(attributes(&html, &["id", "name"]).into_iter().map(str::to_owned));
            }
            _ => {}
        }
    }
    anchors.extend(explicit);
    anchors
}

/// GitHub's rule: lower case, no punctuation except `-` and `_`, and a `-` for each space.
fn slug(heading: &str) -> String {
    heading
        .to_lowercase()
        .replace(|it: char| !it.is_alphanumeric() && !" -_".contains(it), "")
        .replace(' ', "-")
}

#[test]
fn links_have_targets() {
    let documents = Document::all();
    let anchors: BTreeMap<_, _> = documents.iter().map(|it| (&it.path, anchors(it))).collect();
    let mut problems = Vec::new();
    for Link { location, target, anchor } in documents.iter().flat_map(links) {
        if !root().join(&target).exists() {
            problems.push(format!("{location}: {} does not exist", target.display()));
        } else if let (Some(anchor), Some(headings)) = (anchor, anchors.get(&target))
            && !headings.contains(&anchor)
        {
            problems.push(format!("{location}: {} has no anchor #{anchor}", target.display()));
        }
    }
    assert_none(&problems);
}

/// A link to a directory reaches its README, or all its files if it has none.
#[test]
fn every_page_is_reachable_from_the_index() {
    let mut unreached = Document::all();
    unreached.retain(|document| document.path.starts_with("docs"));
    let mut targets = vec![PathBuf::from(INDEX)];
    while let Some(target) = targets.pop() {
        let readme = target.join("README.md");
        let target = if root().join(&readme).exists() { readme } else { target };
        let reached = unreached.extract_if(.., |it| it.path == target || it.path.parent() == Some(&target));
        targets.extend(reached.flat_map(|document| links(&document)).map(|link| link.target));
    }
    let problem = |it: &Document| format!("{}: no chain of links leads here from {INDEX}", it.path.display());
    assert_none(&unreached.iter().map(problem).collect::<Vec<_>>());
}

#[test]
fn anchors_follow_the_rules_of_github() {
    let text = "# `[limits]` & P1: it's_so\n## A\n## A\n```\n# code\n```\n<a id=\"b\"></a>".to_owned();
    let anchors = anchors(&Document { path: PathBuf::new(), text });
    assert_eq!(Vec::from_iter(anchors), ["a", "a-1", "b", "limits--p1-its_so"]);
}
