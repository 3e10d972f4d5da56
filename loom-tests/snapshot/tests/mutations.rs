//! Mutation tests: for each weakened site of the snapshot cell a model must fail.
//!
//! Each mutation runs in a separate process, because a value dropped too early is real undefined behaviour.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};

use multibeam_loom_snapshot::models::MODELS;
use multibeam_loom_snapshot::sync::mutate;

const CHILD: &str = "MULTIBEAM_LOOM_CHILD";

const SOURCE: &str = include_str!("../../../crates/rings/src/snapshot.rs");

/// Each site, and a model that fails if its ordering is `Relaxed` or its deferred drop runs at once.
const CAUGHT: &[(&str, &str)] = &[
    ("snapshot.value.swap", "two"),
    ("snapshot.value.load", "two"),
    ("snapshot.version.store", "version"),
    ("snapshot.version.load", "version"),
    ("snapshot.defer", "freed"),
    ("snapshot.defer", "two"),
    ("snapshot.defer", "end"),
];

#[test]
fn models_detect_all_mutations() {
    for (site, model) in CAUGHT {
        assert!(!passes(site, model), "{site} passes {model}");
    }
}

/// Otherwise the table would prove nothing. `tests/models.rs` checks the other models.
#[test]
fn model_passes_without_mutation() {
    assert!(passes("no such site", "end"));
}

#[test]
fn table_lists_all_sites_of_the_source() {
    let listed: BTreeSet<_> = CAUGHT.iter().map(|(site, _)| *site).collect();
    let named = SOURCE.split('"').skip(1).step_by(2);
    assert_eq!(named.filter(|name| name.starts_with("snapshot.")).collect::<BTreeSet<_>>(), listed);
}

/// Models do not see atomics that are not from `sync`, and mutations cannot weaken an ordering without a
/// site.
#[test]
fn source_uses_atomics_only_through_sync() {
    assert!(!SOURCE.contains("std::sync"));
    assert!(!SOURCE.contains("std::cell"));
    assert!(!SOURCE.contains("defer_unchecked"));
    assert!(!SOURCE.contains("defer_destroy"));
    for line in SOURCE.lines().filter(|line| !line.trim_start().starts_with("//")) {
        let is_strong = ["Acquire", "Release", "AcqRel", "SeqCst"].iter().any(|strong| line.contains(strong));
        assert!(!is_strong || line.contains("ord(\""), "{line}");
    }
}

fn passes(site: &str, model: &str) -> bool {
    let exe = std::env::current_exe().expect("path of the test binary");
    let status = Command::new(exe)
        .args(["--exact", "child_with_mutation", "--ignored"])
        .env(CHILD, format!("{site}={model}"))
        .env("RUST_BACKTRACE", "0")
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    status.expect("the child starts").success()
}

#[test]
#[ignore = "started by the other tests, with a mutation in its environment"]
fn child_with_mutation() {
    let Ok(task) = std::env::var(CHILD) else { return };
    let (site, model) = task.split_once('=').expect("a site and a model");
    let model = MODELS.iter().find(|candidate| candidate.name == model).expect("a known model");
    mutate(site.to_owned());
    let _executions = model.check();
}
