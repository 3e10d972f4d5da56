//! Command `mutations`: injects known bugs and checks that the oracles detect them.
//!
//! The tables list each mutation that random plans can show, by the kind of plan that it needs, with seeds that detect it.
//! Those are tried first. A change of how plans are drawn moves these seeds; then the command searches, which takes
//! minutes, and prints the new ones. `docs/internals/mutations.md` names the tests that detect the other mutations.

use super::sweep::in_parallel;
use crate::plan::Plan;
use crate::run::{Options, run_seed};
use multibeam_testkit::core::mutations::Mutation;
use std::collections::BTreeSet;
use std::ops::Range;

/// Mutations, each with the seeds that are known to detect it.
type Table = &'static [(Mutation, &'static [u64])];

const SINGLE_NODES: Table = &[
    (Mutation::ShortWriteWhole, &[0, 3, 6]),
    (Mutation::NoRequeueAfterReadBudget, &[27, 30, 36]),
    (Mutation::LookBeforeArm, &[18, 21, 27]),
    (Mutation::DrainedHidesEnd, &[30, 99, 105]),
    (Mutation::InterruptedAsAgain, &[0, 3, 12]),
    (Mutation::NoBuffersWaitsForEdge, &[0, 15, 21]),
    (Mutation::StaleToken, &[30, 57, 60]),
    (Mutation::OutOfDescriptorsAsEmpty, &[6, 12, 15]),
    (Mutation::RegisterLeaks, &[3, 6, 12]),
    (Mutation::SpaceNotSignalled, &[0, 3, 9]),
    (Mutation::EndCutsOutput, &[3, 6, 12]),
    (Mutation::NoLinger, &[78, 120, 174]),
    (Mutation::GapOmitted, &[0, 3, 6]),
    (Mutation::OpeningGapOmitted, &[0, 3, 6]),
    (Mutation::DuplicateOnResume, &[0, 6, 9]),
    (Mutation::RetryStoredTwice, &[6, 12, 36]),
    (Mutation::WindowIgnored, &[0, 3, 6]),
    (Mutation::HeaderOfUnsent, &[0, 3, 12]),
    (Mutation::StalledFrameCounts, &[0, 3, 15]),
    (Mutation::FloorNotRaised, &[0, 6, 12]),
    (Mutation::AgeTooEarly, &[210, 222, 480]),
    (Mutation::BurstEvicted, &[3, 6, 9]),
    (Mutation::ExpiredDelivered, &[3, 18, 21]),
    (Mutation::ExpiredWithoutGap, &[0, 3, 6]),
    (Mutation::SkippedNotSaid, &[0, 3, 6]),
    (Mutation::KeyNumbersReused, &[15, 18, 21]),
    (Mutation::FilterCursorAhead, &[0, 3, 6]),
    (Mutation::AckReleasesRun, &[9, 12, 24]),
    (Mutation::FilterNotPaged, &[0, 3, 6]),
    (Mutation::WorkUnlimited, &[102, 216, 222]),
    (Mutation::FilterMissesMessage, &[0, 3, 6]),
    (Mutation::ReceiptOffByOne, &[0, 3, 6]),
    (Mutation::HalfOpenNeverClosed, &[3, 15, 18]),
    (Mutation::HeartbeatHasty, &[0, 3, 15]),
    (Mutation::DescriptorReserveTaken, &[0, 45, 81]),
    (Mutation::InternalClientNotWoken, &[0, 3, 6]),
    (Mutation::FilterIndexFree, &[6, 27, 558]),
];

const TRANSPORTS: Table =
    &[(Mutation::UnsentRecordsDropped, &[27, 39, 60]), (Mutation::HeldInputDropped, &[6, 27, 39])];

const TOKENS: Table = &[
    (Mutation::RightsIgnored, &[12, 27, 57]),
    (Mutation::RevokedSessionsKept, &[12, 27, 42]),
    (Mutation::ExpiryIgnored, &[117, 147, 177]),
    (Mutation::SkewNotRevoked, &[27, 117, 177]),
];

const JOURNAL: Table = &[
    (Mutation::ValuesNotInSnapshot, &[10, 17, 31]),
    (Mutation::TimeGoesBack, &[59, 206, 388]),
    (Mutation::LostProgressLooksNew, &[17, 80, 101]),
];

const CLUSTERS: Table = &[
    (Mutation::FenceEffectiveAtOnce, &[5, 14, 23]),
    (Mutation::TakeoverWithoutFence, &[2, 5, 14]),
    (Mutation::HeartbeatNeverFires, &[1, 2, 4]),
    (Mutation::SilenceNeverNoticed, &[1, 4, 7]),
    (Mutation::WipedDiskKeepsItsVote, &[1, 4, 13]),
    (Mutation::EpochIgnoresTime, &[43, 73, 79]),
    (Mutation::OwnClockBelieved, &[13, 43, 49]),
    (Mutation::RollbackUnnoticed, &[37, 41, 113]),
    (Mutation::ClustersJoined, &[5, 25, 31]),
    (Mutation::VoteBeforeFsync, &[8, 10, 11]),
    (Mutation::OneAckEnough, &[1, 5, 7]),
    (Mutation::TailKeptByLength, &[46, 118, 410]),
    (Mutation::TailDelivered, &[1, 2, 83]),
    (Mutation::OldGenerationKept, &[1, 5, 7]),
    (Mutation::AbandonedAtOnce, &[10, 17, 28]),
    (Mutation::LaterClassIgnored, &[164, 280, 538]),
    (Mutation::ClassIdKept, &[8, 13, 41]),
    (Mutation::EvictedOnAppend, &[1, 4, 5]),
    (Mutation::TailNotDeduplicated, &[2, 5, 7]),
    (Mutation::GenerationWithoutGap, &[1, 4, 5]),
    (Mutation::RetryRefusedAsDefinite, &[4, 5, 7]),
    (Mutation::AttemptForgotten, &[7, 14, 17]),
    (Mutation::ProxyChainIgnored, &[2, 10, 11]),
    (Mutation::OldMessagePassedOn, &[1, 2, 5]),
    (Mutation::PageLossesHidden, &[0, 2, 4]),
    (Mutation::CaughtUpTooEarly, &[1, 5, 8]),
    (Mutation::InterestNotRepeated, &[31, 32, 52]),
    (Mutation::ReadersMovedToStart, &[4, 5, 8]),
    (Mutation::OtherMessageShared, &[2, 10, 16]),
    (Mutation::LevelIgnored, &[265, 275, 517]),
];

const LASTING_FAULTS: Table =
    &[(Mutation::ExcludedReturnsAtOnce, &[5, 142, 154]), (Mutation::AppendTimesOutEarly, &[71, 215, 403])];

const STORE: Table =
    &[(Mutation::NumbersNotRestored, &[10, 20, 30]), (Mutation::DamageNotRepaired, &[182, 485, 517])];

const HTTP: Table = &[(Mutation::PredecessorIgnored, &[52, 128, 151])];

const DEVICES: Table = &[
    (Mutation::WillNotDeduplicated, &[11, 18, 33]),
    (Mutation::RingQueueDropped, &[11, 37, 39]),
    (Mutation::OrphansKept, &[30, 46, 54]),
    (Mutation::InFlightForgotten, &[11, 14, 18]),
    (Mutation::RepeatedPublishStored, &[11, 14, 20]),
    (Mutation::AnnouncementIgnored, &[4, 11, 15]),
    (Mutation::MqttPublishOvertakes, &[151, 215, 365]),
];

/// A row of one of the tables.
#[derive(Clone, Copy)]
struct Listed {
    mutation: Mutation,
    seeds: &'static [u64],
    /// Whether the plan of a seed can show the mutation.
    is_suitable: fn(u64) -> bool,
}

fn listed() -> Vec<Listed> {
    let rows = |table: Table, is_suitable: fn(u64) -> bool| {
        table.iter().map(move |&(mutation, seeds)| Listed { mutation, seeds, is_suitable })
    };
    rows(SINGLE_NODES, |seed| !Plan::is_cluster(seed))
        .chain(rows(TRANSPORTS, |seed| !Plan::is_cluster(seed) && Plan::has_transports(seed)))
        .chain(rows(TOKENS, |seed| !Plan::is_cluster(seed) && Plan::has_tokens(seed)))
        .chain(rows(CLUSTERS, Plan::is_cluster))
        .chain(rows(STORE, Plan::has_store))
        .chain(rows(HTTP, Plan::has_http))
        .chain(rows(DEVICES, Plan::has_mqtt))
        .chain(rows(JOURNAL, |seed| Plan::is_cluster(seed) && Plan::has_journal(seed)))
        .chain(rows(LASTING_FAULTS, |seed| Plan::is_cluster(seed) && Plan::has_lasting_faults(seed)))
        .collect()
}

/// Runs seeds until `catches` of them have detected the mutation. Returns whether enough did, and a line of the report.
fn search(listed: Listed, seeds: &Range<u64>, catches: usize) -> (bool, String) {
    let options = Options { mutation: Some(listed.mutation), ..Options::default() };
    let others = seeds.clone().filter(|seed| !listed.seeds.contains(seed) && (listed.is_suitable)(*seed));
    let mut runs = 0;
    let detected: Vec<(u64, String)> = listed
        .seeds
        .iter()
        .copied()
        .chain(others)
        .inspect(|_| runs += 1)
        .filter_map(|seed| Some((seed, run_seed(seed, options).failures.into_iter().next()?.oracle)))
        .take(catches)
        .collect();
    let oracles = Vec::from_iter(detected.iter().map(|(_, oracle)| &**oracle).collect::<BTreeSet<_>>());
    let is_enough = detected.len() == catches;
    let found: Vec<u64> = detected.iter().map(|(seed, _)| *seed).collect();
    let remark = if !is_enough {
        format!("  TOO FEW: {found:?}")
    } else if listed.seeds.starts_with(&found) {
        String::new()
    } else {
        format!("  (list the seeds {found:?})")
    };
    let name = listed.mutation.name();
    let caught = detected.len();
    (is_enough, format!("{name:<30} {caught:>6} {runs:>6}  {}{remark}", oracles.join(", ")))
}

/// Returns whether each mutation was detected by enough seeds.
pub(super) fn check_mutations(
    seeds: &Range<u64>,
    only: Option<Mutation>,
    catches: usize,
    jobs: usize,
) -> Result<bool, String> {
    let mut listed = listed();
    if let Some(only) = only {
        listed.retain(|listed| listed.mutation == only);
        if listed.is_empty() {
            return Err(format!(
                "random plans do not show {}; see docs/internals/mutations.md for its test",
                only.name()
            ));
        }
    }
    println!("{:<30} {:>6} {:>6}  oracles", "mutation", "caught", "seeds");
    let mut are_all_detected = true;
    let search = |listed| search(listed, seeds, catches);
    in_parallel(listed.into_iter(), jobs, search, |(is_enough, line)| {
        println!("{line}");
        are_all_detected &= is_enough;
    });
    Ok(are_all_detected)
}
