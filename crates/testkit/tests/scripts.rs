//! Random scripts: guarantees hold, all rare states are reached, and mutations are detected.

use multibeam_proto::mutations::{
    Mutation, OF_AVAILABILITY, OF_MOVES, OF_PROXIES, OF_REPLICATION, OF_SCENARIOS, OF_SLOW_NODES, OF_TOKENS,
    OF_TRANSPORTS, activate,
};
use multibeam_proto::{Stat, StatKind};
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

/// States that need TLS, or other classes and budgets than those of scripts. The simulator reaches them.
const SIMULATOR_ONLY_STATS: [Stat; 5] =
    [Stat::EvictedByAge, Stat::EvictedByBudget, Stat::TooSlow, Stat::TlsResumed, Stat::Pings];

#[test]
fn random_scripts_keep_guarantees_and_reach_rare_states() {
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
    assert!(sum.delivered > 4000 && sum.preempted > 0 && sum.restarts > 0, "{sum:?}");
}

/// Mutations that the simulator or another test detects. They concern time, classes, filters, several nodes, many
/// connections, or requests of the real client, which scripts do not cover.
const SIMULATOR_ONLY: &[Mutation] = &[
    Mutation::FloorNotRaised,
    Mutation::AgeTooEarly,
    Mutation::ExpiredDelivered,
    Mutation::ExpiredWithoutGap,
    Mutation::SkippedNotSaid,
    Mutation::KeyNumbersReused,
    Mutation::FilterCursorAhead,
    Mutation::AckReleasesRun,
    Mutation::FilterMissesMessage,
    Mutation::ReceiptOffByOne,
    Mutation::SystemNotResumed,
    Mutation::DeadlineScanMissesSlot,
    Mutation::HalfOpenNeverClosed,
    Mutation::AckTimeoutNever,
    Mutation::HeartbeatHasty,
    Mutation::LeaseFromAnswer,
    Mutation::GrantWithOldMetadata,
    Mutation::StaleIncarnationGranted,
    Mutation::FenceForgottenOnRestart,
    Mutation::EndedForgottenOnRestart,
    Mutation::StartIsNoGrant,
    Mutation::FenceEffectiveAtOnce,
    Mutation::TakeoverWithoutFence,
    Mutation::TakeoverAfterVoters,
    Mutation::HeartbeatNeverFires,
    Mutation::SilenceNeverNoticed,
    Mutation::WipedDiskKeepsItsVote,
    Mutation::EpochIgnoresTime,
    Mutation::OwnClockBelieved,
    Mutation::RollbackUnnoticed,
    Mutation::ClustersJoined,
    Mutation::CompareAndSetSkipped,
    Mutation::VoteBeforeFsync,
    // See `pings.rs`.
    Mutation::PingUnanswered,
    Mutation::StallLooksSilent,
    // See `fairness.rs`.
    Mutation::ClassShareIgnored,
    Mutation::FloodEvictsOthers,
    Mutation::SearchNotSliced,
    Mutation::WorkUnlimited,
    Mutation::CopyForEachFilter,
    // Need thousands of filters; see `sim/tests/full_ring.rs`.
    Mutation::RingNotShared,
    Mutation::TurnsOfFirstClient,
    // See `connection_limits.rs`.
    Mutation::HalfFrameShareIgnored,
    Mutation::LaterClassIgnored,
    Mutation::ClassIdKept,
    // See `admission.rs` and `why.rs`.
    Mutation::SlotsNotShared,
    Mutation::AdmissionsNotBorrowed,
    Mutation::SentCalledAcknowledged,
    // See `partitions/earlier_attempt.rs`.
    Mutation::RemovedNodeBelieved,
    // See `node/tests/planted.rs`.
    Mutation::CloseLeaks,
];

#[test]
fn one_percent_of_scripts_detect_each_mutation() {
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| {}));
    let mut missed = Vec::new();
    let elsewhere = [
        SIMULATOR_ONLY,
        OF_AVAILABILITY,
        OF_MOVES,
        OF_REPLICATION,
        OF_PROXIES,
        OF_SCENARIOS,
        OF_SLOW_NODES,
        OF_TOKENS,
        OF_TRANSPORTS,
    ]
    .concat();
    let here = |mutation: &&Mutation| !elsewhere.contains(mutation);
    for mutation in Mutation::ALL.iter().filter(here) {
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
    std::panic::set_hook(hook);
    assert!(missed.is_empty(), "detected by less than 1 % of the scripts: {missed:?}");
}

#[test]
fn mutation_table_is_complete() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/TESTING.md");
    let document = std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{path}: {error}"));
    let section = document.split("\n## Mutations\n").nth(1).and_then(|rest| rest.split("\n## ").next());
    let lines = section.expect("a section of mutations").lines();
    let listed: Vec<&str> = lines.filter_map(|line| line.strip_prefix("| `")?.split('`').next()).collect();
    let all: Vec<&str> = Mutation::ALL.iter().map(|mutation| mutation.name()).collect();
    assert_eq!(listed, all);
}
