//! Each injected bug that the simulator can detect is detected by the seed listed here. The command `mutations`
//! runs many seeds for each.

use multibeam_sim::commands::{seeds_for, tested_elsewhere};
use multibeam_sim::run::{Options, run_seed};
use multibeam_testkit::core::mutations::Mutation;
use std::sync::Mutex;

/// The first seed that detects each mutation. A change of how plans are drawn moves them: then the test searches, which
/// takes minutes, and prints the new seeds.
const DETECTED_BY: &[(Mutation, u64)] = &[
    (Mutation::ShortWriteWhole, 0),
    (Mutation::NoRequeueAfterReadBudget, 24),
    (Mutation::LookBeforeArm, 24),
    (Mutation::DrainedHidesEnd, 84),
    (Mutation::InterruptedAsAgain, 0),
    (Mutation::NoBuffersWaitsForEdge, 0),
    (Mutation::StaleToken, 57),
    (Mutation::OutOfDescriptorsAsEmpty, 6),
    (Mutation::RegisterLeaks, 3),
    (Mutation::SpaceNotSignalled, 0),
    (Mutation::EndCutsOutput, 9),
    (Mutation::NoLinger, 120),
    (Mutation::GapOmitted, 0),
    (Mutation::DuplicateOnResume, 0),
    (Mutation::RetryStoredTwice, 36),
    (Mutation::WindowIgnored, 0),
    (Mutation::HeaderOfUnsent, 0),
    (Mutation::StalledFrameCounts, 3),
    (Mutation::FloorNotRaised, 0),
    (Mutation::AgeTooEarly, 60),
    (Mutation::ExpiredDelivered, 0),
    (Mutation::ExpiredWithoutGap, 0),
    (Mutation::SkippedNotSaid, 0),
    (Mutation::KeyNumbersReused, 9),
    (Mutation::FilterCursorAhead, 0),
    (Mutation::AckReleasesRun, 0),
    (Mutation::CopyForEachFilter, 0),
    (Mutation::WorkUnlimited, 51),
    (Mutation::FilterMissesMessage, 0),
    (Mutation::ReceiptOffByOne, 0),
    (Mutation::SystemNotResumed, 0),
    (Mutation::DeadlineScanMissesSlot, 0),
    (Mutation::HalfOpenNeverClosed, 3),
    (Mutation::AckTimeoutNever, 0),
    (Mutation::HeartbeatHasty, 0),
    (Mutation::FenceEffectiveAtOnce, 5),
    (Mutation::TakeoverWithoutFence, 29),
    (Mutation::HeartbeatNeverFires, 1),
    (Mutation::SilenceNeverNoticed, 4),
    (Mutation::WipedDiskKeepsItsVote, 13),
    (Mutation::EpochIgnoresTime, 43),
    (Mutation::OwnClockBelieved, 13),
    (Mutation::RollbackUnnoticed, 37),
    (Mutation::ClustersJoined, 5),
    (Mutation::VoteBeforeFsync, 8),
    (Mutation::DescriptorReserveTaken, 216),
    (Mutation::OneAckEnough, 5),
    (Mutation::TailKeptByLength, 106),
    (Mutation::TailDelivered, 83),
    (Mutation::OldGenerationKept, 1),
    (Mutation::LaterClassIgnored, 236),
    (Mutation::ClassIdKept, 13),
    (Mutation::EvictedOnAppend, 1),
    (Mutation::TailNotDeduplicated, 5),
    (Mutation::CursorRewound, 14),
    (Mutation::GenerationWithoutGap, 5),
    (Mutation::RetryRefusedAsDefinite, 1),
    (Mutation::AttemptForgotten, 7),
    (Mutation::FollowedFromEnd, 4),
    (Mutation::ProxyChainIgnored, 2),
    (Mutation::OldMessagePassedOn, 1),
    (Mutation::ChainOfTopics, 2),
    (Mutation::CaughtUpTooEarly, 1),
    (Mutation::ReplayOmitted, 1),
    (Mutation::InterestNotRepeated, 1),
    (Mutation::ReadersLeftBehind, 1),
    (Mutation::ReadersMovedToStart, 2),
    (Mutation::ReachableNotTold, 5),
    (Mutation::OtherMessageShared, 19),
    (Mutation::SurplusKept, 1),
    (Mutation::LeadershipKept, 10),
    (Mutation::ExcludedReturnsAtOnce, 5),
    (Mutation::BrokenLinksIgnored, 5),
    (Mutation::VotesKept, 1),
    (Mutation::AppendTimesOutEarly, 71),
    (Mutation::LevelIgnored, 98),
    (Mutation::UnsentRecordsDropped, 27),
    (Mutation::HeldInputDropped, 6),
    (Mutation::RightsIgnored, 12),
    (Mutation::RevokedSessionsKept, 12),
    (Mutation::RenewalIgnored, 12),
    (Mutation::ExpiryIgnored, 57),
];

/// Seeds tried if the listed one does not detect its mutation. Some of them have a suitable plan.
const SEEDS: u64 = 600;

fn is_detected(mutation: Mutation, seed: u64) -> bool {
    let options = Options { mutation: Some(mutation), ..Options::default() };
    !run_seed(seed, options).failures.is_empty()
}

/// Takes mutations from `queue` until it is empty, and returns those that no seed detects.
fn check(queue: &Mutex<Vec<Mutation>>) -> Vec<&'static str> {
    let next = || queue.lock().expect("no thread panics").pop();
    let mut missed = Vec::new();
    while let Some(mutation) = next() {
        let listed = DETECTED_BY.iter().find(|(listed, _)| *listed == mutation).map(|(_, seed)| *seed);
        if listed.is_some_and(|seed| is_detected(mutation, seed)) {
            continue;
        }
        match seeds_for(mutation, &(0..SEEDS)).find(|seed| is_detected(mutation, *seed)) {
            Some(seed) => println!("(Mutation::{mutation:?}, {seed}), instead of {listed:?}"),
            None => missed.push(mutation.name()),
        }
    }
    missed
}

#[test]
fn each_mutation_is_detected() {
    let here = |mutation: &Mutation| tested_elsewhere(*mutation).is_none();
    let mutations: Vec<Mutation> = Mutation::ALL.iter().copied().filter(here).collect();
    let queue = Mutex::new(mutations);
    let missed = std::thread::scope(|scope| {
        let threads = [(); 2].map(|()| scope.spawn(|| check(&queue)));
        threads.map(|thread| thread.join().expect("a simulation does not panic")).concat()
    });
    assert!(missed.is_empty(), "no seed of {SEEDS} detected {missed:?}");
}
