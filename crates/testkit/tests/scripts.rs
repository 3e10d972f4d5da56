//! Random scripts: guarantees hold, all rare states are reached, and mutations are detected.

use multibeam_broker::stats::{Stat, StatKind};
use multibeam_model::mutations::{Mutation, activate};
use multibeam_testkit::script::{self, Outcome};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The error or panic message of a failing script.
fn failure(script: &[u8]) -> Option<String> {
    match catch_unwind(AssertUnwindSafe(|| script::run(script))) {
        Ok(Ok(_)) => None,
        Ok(Err(error)) => Some(error),
        Err(panic) => Some(match panic.downcast::<String>() {
            Ok(text) => *text,
            Err(_) => "panic without a message".to_owned(),
        }),
    }
}

/// States that need TLS, a disk, or other classes and budgets than those of scripts. The simulator reaches
/// them.
const SIMULATOR_ONLY_STATS: [Stat; 8] = [
    Stat::EvictedByAge,
    Stat::EvictedByBudget,
    Stat::TooSlow,
    Stat::TlsResumed,
    Stat::Pings,
    Stat::DiskPages,
    Stat::MqttSessionPatches,
    Stat::UncertainGaps,
];

#[test]
fn random_scripts_keep_guarantees() {
    for seed in 0..50 {
        assert_eq!(failure(&script::random(seed)), None, "script {seed}");
    }
}

#[test]
#[ignore = "a long search; run it with `just searches`"]
fn search_random_scripts_keep_guarantees_and_reach_rare_states() {
    let mut sum = Outcome::default();
    for seed in 0..1500 {
        match script::run(&script::random(seed)) {
            Err(error) => panic!("script {seed}: {error}"),
            Ok(outcome) => {
                for stat in Stat::ALL {
                    sum.stats.add(*stat, outcome.stats.load(*stat));
                }
                sum.delivered += outcome.delivered;
                sum.preempted += outcome.preempted;
                sum.restarts += outcome.restarts;
                sum.calls += outcome.calls;
            }
        }
    }
    println!("{} kernel calls, {} deliveries", sum.calls, sum.delivered);
    for stat in Stat::ALL {
        println!("{:>10} {}", sum.stats.load(*stat), stat.metric());
        let expected = stat.kind() == StatKind::Rare && !SIMULATOR_ONLY_STATS.contains(stat);
        assert!(!expected || sum.stats.load(*stat) > 0, "{stat:?} was never reached");
    }
    assert!(sum.stats.load(Stat::LeasesLost) > 300);
    assert!(sum.delivered > 4000, "{sum:?}");
    assert!(sum.preempted > 0, "{sum:?}");
    assert!(sum.restarts > 0, "{sum:?}");
}

/// Mutations that scripts detect. The others concern time, classes, several nodes, many connections, or
/// requests of the real client, which scripts do not cover.
const DETECTED: &[Mutation] = &[
    Mutation::ShortWriteWhole,
    Mutation::LookBeforeArm,
    Mutation::NoLinger,
    Mutation::GapOmitted,
    Mutation::DuplicateOnResume,
    Mutation::RetryStoredTwice,
    Mutation::WindowIgnored,
    Mutation::ReceiptOffByOne,
    Mutation::DescriptorReserveTaken,
];

#[test]
fn some_script_detects_a_mutation() {
    activate(Some(Mutation::ShortWriteWhole));
    let is_detected = (0..1000).any(|seed| failure(&script::random(1_000_000 + seed)).is_some());
    activate(None);
    assert!(is_detected);
}

#[test]
#[ignore = "a long search; run it with `just searches`"]
fn search_one_percent_of_scripts_detect_each_mutation() {
    let mut missed = Vec::new();
    for mutation in DETECTED {
        activate(Some(*mutation));
        let mut detected = 0;
        let mut first = None;
        let mut scripts = 0;
        while scripts < 1000 && detected < 10 {
            if let Some(error) = failure(&script::random(1_000_000 + scripts)) {
                detected += 1;
                first.get_or_insert((scripts, error));
            }
            scripts += 1;
        }
        activate(None);
        println!("{:<30} {detected:>3} of {scripts:>4}  {first:?}", mutation.name());
        if detected < 10 {
            missed.push(mutation.name());
        }
    }
    assert!(missed.is_empty(), "detected by less than 1 % of the scripts: {missed:?}");
}
