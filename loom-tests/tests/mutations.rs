//! Mutation tests: for each weakened ordering, fence or swap of the ring sources a model must fail.
//!
//! Each mutation runs in a separate process, because a broken ring causes real undefined behaviour.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};
use std::sync::atomic::Ordering::{self, Acquire, Relaxed, Release};

use multibeam_loom_tests::models::MODELS;
use multibeam_loom_tests::sync::{Mutation, mutate};

const CHILD: &str = "MULTIBEAM_LOOM_CHILD";

/// A weakened site, and a model that fails because of it.
struct Caught(&'static str, Ordering, &'static str);

/// `Relaxed` removes a fence, and splits a swap into a load and a store.
const CAUGHT: &[Caught] = &[
    Caught("mpsc.word.store", Relaxed, "ring_batches"),
    Caught("mpsc.word.load", Relaxed, "ring_batches"),
    Caught("mpsc.word.store", Relaxed, "ring_singles"),
    Caught("mpsc.word.load", Relaxed, "ring_singles"),
    Caught("mpsc.word.store", Relaxed, "ring_lanes"),
    Caught("mpsc.word.load", Relaxed, "ring_lanes"),
    Caught("mpsc.released.store", Relaxed, "ring_range_in_parts"),
    Caught("mpsc.released.load", Relaxed, "ring_range_in_parts"),
    Caught("mpsc.released.store", Relaxed, "ring_wrap"),
    Caught("mpsc.released.load", Relaxed, "ring_wrap"),
    Caught("mpsc.tail.claim", Relaxed, "ring_claims_of_others"),
    Caught("mpsc.tail.claim", Acquire, "ring_claims_of_others"),
    Caught("mpsc.tail.claim", Release, "ring_claims_of_others"),
    Caught("mpsc.want.fence", Relaxed, "ring_want_capacity"),
    Caught("mpsc.release.fence", Relaxed, "ring_want_capacity"),
    Caught("mpsc.waiting.load", Relaxed, "ring_want_capacity"),
    Caught("mpsc.word.store", Relaxed, "mailbox_reply"),
    Caught("mpsc.word.load", Relaxed, "mailbox_reply"),
    Caught("bell.arm.fence", Relaxed, "mailbox_wake"),
    Caught("bell.ring.fence", Relaxed, "mailbox_wake"),
    Caught("bell.arm.fence", Relaxed, "mailbox_grant"),
    Caught("bell.ring.fence", Relaxed, "mailbox_grant"),
    Caught("bell.arm.swap", Relaxed, "mailbox_wake"),
    Caught("bell.arm.swap", Relaxed, "mailbox_two_senders"),
    Caught("bell.ring.swap", Relaxed, "mailbox_wake"),
    Caught("bell.ring.swap", Relaxed, "mailbox_two_senders"),
    Caught("bell.ring.swap", Relaxed, "mailbox_grant_late"),
    Caught("mpsc.want.swap", Relaxed, "mailbox_grant_late"),
    Caught("mpsc.want.swap", Relaxed, "ring_want_capacity_again"),
    Caught("mpsc.grant.swap", Relaxed, "mailbox_grant_late"),
    Caught("mpsc.grant.swap", Relaxed, "ring_want_capacity_again"),
];

#[test]
fn model_detects_the_first_mutation_and_passes_without_it() {
    let Caught(site, ordering, model) = CAUGHT[0];
    assert!(!passes(site, ordering, model));
    assert!(passes("no such site", Relaxed, model));
}

#[test]
#[ignore = "a long search; run it with `just searches`"]
fn search_models_detect_all_mutations() {
    println!("{:<22}{:<14}{:<22}", "site", "weakened to", "caught by");
    let mut survivors = Vec::new();
    for Caught(site, ordering, model) in CAUGHT {
        let has_survived = passes(site, *ordering, model);
        let verdict = if has_survived { "SURVIVED" } else { "" };
        println!("{site:<22}{:<14}{model:<22}{verdict}", weakened(site, *ordering));
        survivors.extend(has_survived.then_some((site, ordering, model)));
    }
    assert!(survivors.is_empty(), "{survivors:?}");
}

#[test]
#[ignore = "a long search; run it with `just searches`"]
fn search_models_pass_without_mutation() {
    for model in CAUGHT.iter().map(|Caught(.., model)| model).collect::<BTreeSet<_>>() {
        assert!(passes("no such site", Relaxed, model), "{model} fails without a mutation");
    }
}

#[test]
fn table_lists_all_sites_of_the_sources() {
    let listed: BTreeSet<_> = CAUGHT.iter().map(|Caught(site, ..)| *site).collect();
    let named = SOURCES.iter().flat_map(|source| source.split('"').skip(1).step_by(2));
    let is_site = |name: &&str| ["bell.", "mpsc."].iter().any(|prefix| name.starts_with(prefix));
    let named: BTreeSet<_> = named.filter(is_site).collect();
    assert_eq!(named, listed);
}

/// Models do not see atomics that are not from `sync`, and mutations cannot weaken an ordering without a
/// site.
#[test]
fn sources_use_atomics_only_through_sync() {
    for source in SOURCES {
        assert!(!source.contains("std::sync"));
        assert!(!source.contains("std::cell"));
        for line in source.lines().filter(|line| !line.trim_start().starts_with("//")) {
            let is_strong =
                ["Acquire", "Release", "AcqRel", "SeqCst"].iter().any(|strong| line.contains(strong));
            assert!(!is_strong || line.contains("ord(\"") || line.contains("fence(\""), "{line}");
        }
    }
}

const SOURCES: &[&str] = &[
    include_str!("../../crates/rings/src/counter.rs"),
    include_str!("../../crates/rings/src/doorbell.rs"),
    include_str!("../../crates/rings/src/mailbox.rs"),
    include_str!("../../crates/rings/src/mpsc.rs"),
    include_str!("../../crates/rings/src/slots.rs"),
];

fn weakened(site: &str, ordering: Ordering) -> String {
    match site.rsplit('.').next() {
        Some("fence") => "no fence".to_owned(),
        Some("swap") => "two steps".to_owned(),
        Some(_) | None => format!("{ordering:?}"),
    }
}

fn passes(site: &str, ordering: Ordering, model: &str) -> bool {
    let exe = std::env::current_exe().expect("path of the test binary");
    let status = Command::new(exe)
        .args(["--exact", "child_with_mutation", "--ignored"])
        .env(CHILD, format!("{site}={ordering:?}={model}"))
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
    let [site, ordering, model] = task.split('=').collect::<Vec<_>>()[..] else { panic!("{task}") };
    let ordering = match ordering {
        "Relaxed" => Relaxed,
        "Acquire" => Acquire,
        "Release" => Release,
        other => panic!("{other}"),
    };
    let model = MODELS.iter().find(|candidate| candidate.name == model).expect("a known model");
    mutate(Mutation { site: site.to_owned().leak(), ordering });
    let _executions = model.check();
}
