//! Simulation of the control plane alone: clusters of agents with clocks of their own, an unreliable network,
//! and a model of Raft in place of openraft.
//!
//! Checks after each event that a partition has one leader (P5) and an epoch one metadata (P6), and that the
//! cluster recovers after the faults (P10). A failing history prints its events; `AGENTS_SEED=n` runs only
//! that one.

mod faults;
mod log;
mod oracle;
mod replication;
mod rng;
mod wires;
mod world;

use faults::run;
use multibeam_model::mutations::{Mutation, activate};
use std::panic::{AssertUnwindSafe, catch_unwind};
use world::Reached;

/// Histories without a mutation. `just agents` and the nightly run have more.
const SEEDS: u64 = 20;

/// A run of at least this many histories has to reach every rare state.
const SEEDS_FOR_RARE_STATES: u64 = 100;

/// Histories tried for a mutation whose listed one does not detect it.
const MUTATION_SEEDS: u64 = 20_000;

fn report(seed: u64) -> String {
    let run = run(seed, true);
    let last = run.story.len().saturating_sub(600);
    format!("{}\nhistory {seed}: {}", run.story[last..].join("\n"), run.failure.unwrap_or_default())
}

#[test]
fn histories_have_one_leader_and_recover() {
    let only: Option<u64> = std::env::var("AGENTS_SEED").ok().map(|seed| seed.parse().unwrap());
    let count: u64 = std::env::var("AGENTS_SEEDS").ok().map_or(SEEDS, |seeds| seeds.parse().unwrap());
    let mut sum = Reached::default();
    for seed in only.map_or(0..count, |seed| seed..seed + 1) {
        let run = run(seed, false);
        assert!(run.failure.is_none(), "{}", report(seed));
        sum.add(&run.reached);
    }
    for (name, times) in sum.all() {
        println!("{times:>10} {name}");
        assert!(only.is_some() || count < SEEDS_FOR_RARE_STATES || times > 0, "{name} was never reached");
    }
}

/// A duplicate has taken the name of a node, and is then given another name.
#[test]
fn node_rejoins_after_its_duplicate_was_renamed() {
    assert_eq!(failure(1006), None);
}

#[test]
fn node_rejoins_after_it_was_excluded_for_flapping() {
    assert_eq!(failure(5426), None);
}

#[test]
fn earlier_incarnation_of_a_member_gets_no_lease() {
    assert_eq!(failure(1_000_005), None);
}

/// Mutations of the control plane, what each breaks, and the first history that shows it. A change of how
/// histories are drawn moves them: then the test searches, which takes minutes, and prints the new ones.
const CAUGHT: &[(Mutation, &str, u64)] = &[
    (Mutation::LeaseFromAnswer, "P5", 50),
    (Mutation::GrantWithOldMetadata, "P5", 203),
    (Mutation::FenceForgottenOnRestart, "P5", 55),
    (Mutation::StartIsNoGrant, "P5", 166),
    (Mutation::FenceEffectiveAtOnce, "P5", 6),
    (Mutation::TakeoverWithoutFence, "P5", 2),
    (Mutation::TakeoverAfterVoters, "P5", 18),
    (Mutation::HeartbeatNeverFires, "P10", 0),
    (Mutation::CompareAndSetSkipped, "R1", 6),
];

/// Failure of a history: an oracle's message or a panic.
fn failure(seed: u64) -> Option<String> {
    match catch_unwind(AssertUnwindSafe(|| run(seed, false).failure)) {
        Ok(failure) => failure,
        Err(panic) => Some(panic.downcast::<String>().map_or_else(|_| "a panic".to_owned(), |text| *text)),
    }
}

#[test]
#[ignore = "slow; run it with `just test-slow`"]
fn mutations_are_caught() {
    let most: u64 =
        std::env::var("AGENTS_MUTATION_SEEDS").ok().map_or(MUTATION_SEEDS, |seeds| seeds.parse().unwrap());
    let mut missed = Vec::new();
    for &(mutation, broken, listed) in CAUGHT {
        activate(Some(mutation));
        let mut seeds = std::iter::once(listed).chain(0..most);
        // A history that takes another course may fail for another reason.
        let detected = |seed| failure(1_000_000 + seed).filter(|error| error.starts_with(broken));
        let first = seeds.find_map(|seed| Some((seed, detected(seed)?)));
        activate(None);
        println!("{:<28} {first:?}", mutation.name());
        if let Some((seed, _)) = first {
            assert_eq!(failure(1_000_000 + seed), None, "without the mutation");
        }
        if first.is_none() {
            missed.push(mutation.name());
        }
    }
    assert!(missed.is_empty(), "{missed:?} were not caught");
}
