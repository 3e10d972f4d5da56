//! Pictures of cluster runs: they show the failure, its time and every node; recording does not change the
//! run.

use multibeam_sim::commands::run_seed;
use multibeam_sim::history::Failure;

use multibeam_model::mutations::Mutation;
use multibeam_sim::run::timeline::{SPANS_MAX, Span, State, Timeline, Track};
use multibeam_sim::run::{Options, Outcome};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Output};

/// A mutation that only clusters detect.
const MUTATION: Mutation = Mutation::FenceEffectiveAtOnce;

fn program(arguments: &[&str]) -> Output {
    let program = env!("CARGO_BIN_EXE_multibeam-sim");
    Command::new(program).args(arguments).output().expect("the program starts")
}

/// Name, attributes and direct text.
type Element<'a> = (&'a str, BTreeMap<&'a str, &'a str>, String);

/// Parses a document.
///
/// # Panics
/// If it is not well-formed or uses XML that the pictures do not need.
fn elements(mut xml: &str) -> Vec<Element<'_>> {
    let (mut all, mut open): (Vec<Element<'_>>, Vec<usize>) = (Vec::new(), Vec::new());
    while let Some((text, rest)) = xml.split_once('<') {
        let (tag, rest) = rest.split_once('>').expect("a tag ends");
        match open.last() {
            Some(&at) => all[at].2 += &unescaped(text),
            None => assert_eq!((text.trim(), all.len()), ("", 0), "one root, and nothing around it"),
        }
        if let Some(name) = tag.strip_prefix('/') {
            let at = open.pop().expect("an open element");
            assert_eq!(all[at].0, name);
        } else {
            let (inner, empty) = tag.strip_suffix('/').map_or((tag, false), |inner| (inner, true));
            let (name, mut rest) = inner.split_once(' ').unwrap_or((inner, ""));
            assert!(name.chars().all(char::is_alphanumeric), "{name:?}");
            let mut attributes = BTreeMap::new();
            while let Some((attribute, after)) = rest.split_once("=\"") {
                let (value, after) = after.split_once('"').expect("a value ends");
                unescaped(value);
                assert_eq!(attributes.insert(attribute.trim(), value), None, "{attribute} twice");
                rest = after;
            }
            assert_eq!(rest, "", "attributes of {name}");
            all.push((name, attributes, String::new()));
            if !empty {
                open.push(all.len() - 1);
            }
        }
        xml = rest;
    }
    assert_eq!((xml.trim(), open.len()), ("", 0), "all is ended");
    all
}

fn unescaped(text: &str) -> String {
    assert!(!text.contains(|letter: char| letter.is_control() && letter != '\n'), "{text:?}");
    let mut parts = text.split('&');
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (entity, rest) = part.split_once(';').expect("an entity ends");
        let entities = [("amp", '&'), ("lt", '<'), ("gt", '>'), ("quot", '"'), ("#39", '\'')];
        let known = entities.iter().find(|(name, _)| *name == entity);
        out.push(known.unwrap_or_else(|| panic!("{entity} is no entity")).1);
        out.push_str(rest);
    }
    out
}

fn texts<'a>(elements: &'a [Element<'_>], name: &str) -> Vec<&'a str> {
    elements.iter().filter(|element| element.0 == name).map(|element| element.2.trim()).collect()
}

/// The first run that detects the mutation.
fn failing() -> Outcome {
    let options = Options { mutation: Some(MUTATION), keep_timeline: true, ..Options::default() };
    let mut outcomes = (5..200)
        .filter(|seed| multibeam_sim::draw::plan(*seed).cluster.nodes > 1)
        .map(|seed| run_seed(seed, options));
    outcomes.find(|outcome| !outcome.failures.is_empty()).expect("a seed that detects the mutation")
}

#[test]
fn picture_shows_failure_time_and_nodes() {
    let outcome = failing();
    let timeline = outcome.timeline.as_ref().expect("a time-line");
    let svg = timeline.svg();
    let elements = elements(&svg);
    let (failure, at_ms) = (&outcome.failures[0], outcome.simulated_ms);
    let at = format!("{} at {}.{:03} s", failure.oracle, at_ms / 1000, at_ms % 1000);
    let words = texts(&elements, "text");
    assert!(words.contains(&&*format!("seed {}: {at}", outcome.seed)), "{words:?}");
    assert!(words.contains(&&*format!("{}: {}", failure.oracle, failure.detail)), "{words:?}");
    // The vertical line has the failure as its tooltip.
    assert!(words.contains(&&*at), "{words:?}");
    assert!(texts(&elements, "title").contains(&&*format!("{at}: {}", failure.detail)));
    let plan = multibeam_sim::draw::plan(outcome.seed);
    let clients = plan.workload.publishers.len() + plan.workload.subscribers.len();
    assert_eq!(timeline.tracks.len(), plan.cluster.hosts() + clients);
    for track in &timeline.tracks {
        assert!(words.contains(&&*track.name), "{} is not in {words:?}", track.name);
    }
    // P5: each node was up for a while, and two hold a lease at the end.
    let (nodes, _) = timeline.tracks.split_at(plan.cluster.hosts());
    assert!(nodes.iter().all(|track| track.spans.iter().any(|span| span.state == State::Up)));
    let leased = nodes.iter().filter(|track| track.last.contains(&State::Leased)).count();
    assert!(failure.oracle != "P5" || leased >= 2, "{nodes:?}");

    let (seed, next) = (outcome.seed.to_string(), outcome.seed + 1);
    let swept = program(&["sweep", "--seeds", &format!("{seed}..{next}"), "--mutation", MUTATION.name()]);
    let swept = String::from_utf8_lossy(&swept.stdout).into_owned();
    let draw = format!("run --seed {seed} --mutation {} --svg seed-{seed}.svg", MUTATION.name());
    assert!(swept.lines().any(|line| line.trim().starts_with("draw:") && line.ends_with(&draw)), "{swept}");
}

#[test]
fn picture_is_well_formed_for_any_text() {
    let said = "</title><script>\"it's\" & \u{1b}[1m\u{0}\u{ffff} ]]> é";
    let failures = vec![Failure::new("P&<5>", format!("{said} ").repeat(200)); 9];
    let span = Span { state: State::Member(7), from_ms: 0, until_ms: 0 };
    let track = Track { name: said.to_owned(), spans: vec![span], ..Track::default() };
    let timeline = Timeline { failures, tracks: vec![track], ..Timeline::default() };
    let svg = timeline.svg();
    let elements = elements(&svg);
    let expected = said.replace(['\u{1b}', '\u{0}', '\u{ffff}'], "\u{fffd}");
    assert!(texts(&elements, "text").contains(&&*expected));
    assert!(elements.iter().all(|element| element.0 != "script"));
    assert!(svg.len() < 30_000, "a failure of any length is told shortly: {} bytes", svg.len());
}

#[test]
fn picture_marks_end_of_full_recording() {
    let track = |full_ms| Track { name: "node-a".to_owned(), full_ms, ..Track::default() };
    let says = |full_ms| {
        let timeline = Timeline { end_ms: 9_000, tracks: vec![track(full_ms)], ..Timeline::default() };
        let svg = timeline.svg();
        let words = texts(&elements(&svg), "text").join("\n");
        words.contains(&format!("{SPANS_MAX} spans are kept: nothing recorded after 2.500 s"))
    };
    assert!(says(Some(2_500)));
    assert!(!says(None));
}

#[test]
fn svg_option_draws_the_run_and_does_not_change_it() {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join("timeline.svg");
    let _ = std::fs::remove_file(&path);
    let file = path.to_str().expect("a name");
    assert!(program(&["run", "--seed", "3", "--svg", file]).status.success());
    let drawn = std::fs::read_to_string(&path).expect("the picture");
    elements(&drawn);
    let mut recorded = run_seed(3, Options { keep_timeline: true, ..Options::default() });
    assert!(drawn == recorded.timeline.take().expect("a time-line").svg(), "the seed has two pictures");
    assert_eq!(recorded, run_seed(3, Options::default()));
    assert!(!program(&["run", "--seed", "3", "--svg", "/no/such/folder/a.svg"]).status.success());
}
