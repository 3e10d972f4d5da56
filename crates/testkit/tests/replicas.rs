//! Random histories of one partition: its replicas, the real metadata and an unreliable network.
//!
//! Checks after each event that no committed message is lost and that all replicas agree on the order (P1 to
//! P3, P5), and that the partition recovers after the faults (P10). A failing history prints its events;
//! `REPLICAS_SEED=n` runs only that one.
//!
//! Further histories change the classes meanwhile, and check the seals of the partition (G3, G4).
//!
//! [`scripts`] has handwritten histories. [`on_disk`] and [`pace`] use the same [`network`], with partition
//! states that they write themselves. [`restarts`] has random histories of a partition on disk.

mod disk;
mod network;
mod on_disk;
mod oracle;
mod pace;
mod records;
mod restarts;
mod scripts;
mod world;

use multibeam_model::mutations::{Mutation, activate};
use std::panic::{AssertUnwindSafe, catch_unwind};
use world::{Reached, World};

/// Histories without a mutation. `just replicas` and the nightly run have more.
const SEEDS: u64 = 2000;

/// A run of at least this many histories has to reach every rare state.
const SEEDS_FOR_RARE_STATES: u64 = 20_000;

/// Histories tried for a mutation whose listed one does not detect it.
const MUTATION_SEEDS: u64 = 100_000;

fn run(seed: u64, mutation: Option<Mutation>, story: bool) -> (World, Result<(), String>) {
    run_world(World::random(seed, story), mutation)
}

fn run_world(mut world: World, mutation: Option<Mutation>) -> (World, Result<(), String>) {
    activate(mutation);
    let result = catch_unwind(AssertUnwindSafe(|| world.run()));
    activate(None);
    let result = result.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        Err(text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned())).unwrap_or_default())
    });
    (world, result)
}

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap())
}

#[test]
fn histories_lose_no_committed_message() {
    let only = setting("REPLICAS_SEED");
    let count = setting("REPLICAS_SEEDS").unwrap_or(SEEDS);
    let mut sum = Reached::default();
    for seed in only.map_or(0..count, |seed| seed..seed + 1) {
        let (world, result) = run(seed, None, false);
        if result.is_err() {
            let (world, result) = run(seed, None, true);
            panic!("{}\nhistory {seed}: {}", world.story(), result.unwrap_err());
        }
        sum.add(&world.reached());
    }
    for (name, times) in sum.all() {
        println!("{times:>10} {name}");
        assert!(only.is_some() || count < SEEDS_FOR_RARE_STATES || times > 0, "{name} was never reached");
    }
}

#[test]
fn histories_with_changes_of_classes_switch_only_with_complete_children() {
    let only = setting("REPLICAS_SEED");
    let count = setting("REPLICAS_SEEDS").unwrap_or(SEEDS) / 4;
    let run = |seed, story| run_world(World::random(seed, story).with_plans(), None);
    let mut switches = 0;
    let mut cleared_seals = 0;
    for seed in only.map_or(0..count, |seed| seed..seed + 1) {
        let (world, result) = run(seed, false);
        if result.is_err() {
            let (world, result) = run(seed, true);
            panic!("{}\nhistory {seed}: {}", world.story(), result.unwrap_err());
        }
        switches += world.switches();
        cleared_seals += world.cleared_seals();
    }
    println!("{switches:>10} switches\n{cleared_seals:>10} cleared seals");
    assert!(only.is_some() || (switches > 0 && cleared_seals > 0), "a rare state was never reached");
}

/// Each of these histories loses a message or delivers an uncommitted one if the rule is broken.
#[test]
fn histories_that_depend_on_rarely_needed_rules_lose_no_message() {
    for (seed, rule) in [
        (21805, "a replica is required until the record has dropped it"),
        (84012, "a node does not lead after it has accepted a later leader"),
        (46, "a replica delivers only what is committed"),
        (685, "proposed replicas do not count for `min_in_sync`"),
    ] {
        assert_eq!(run(seed, None, false).1, Ok(()), "{rule}");
    }
}

/// Mutations of replication that random histories detect, and the first history that detects each. A change
/// of how histories are drawn moves them: then the test searches, and prints the new ones.
const CAUGHT: &[(Mutation, u64)] = &[
    (Mutation::AddedBelowCommit, 28132),
    (Mutation::OneAckEnough, 399),
    (Mutation::InheritedTailCommitted, 546),
    (Mutation::LowerEpochAccepted, 706),
    (Mutation::TailKeptByLength, 46),
    (Mutation::DropBelowMinInSync, 17),
];

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn mutations_are_caught() {
    let most = setting("REPLICAS_MUTATION_SEEDS").unwrap_or(MUTATION_SEEDS);
    let mut missed = Vec::new();
    for (mutation, listed) in CAUGHT {
        let mut seeds = std::iter::once(*listed).chain(0..most);
        match seeds.find_map(|seed| Some((seed, run(seed, Some(*mutation), false).1.err()?))) {
            Some((seed, error)) => println!("(Mutation::{mutation:?}, {seed}), {error}"),
            None => missed.push(mutation.name()),
        }
    }
    assert!(missed.is_empty(), "{missed:?} were not caught");
}
