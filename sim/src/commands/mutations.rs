//! Command `mutations`: injects known bugs and checks that the oracles detect them.
//!
//! The tables list each mutation that random plans can show, by the kind of plan that it needs. The command searches for seeds
//! that detect it, and keeps those beside its executable, so that the next search tries them first.
//! `docs/internals/mutations.md` names the tests that detect the other mutations.

use super::sweep::in_parallel;
use crate::draw::{self, Feature};
use crate::plan::Plan;
use crate::run::{Options, TESTS_TOO_LITTLE, run_plan};
use multibeam_testkit::core::mutations::Mutation;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::PathBuf;

type Table = &'static [Mutation];
/// The seeds that have detected each mutation, by its name.
type Cache = BTreeMap<String, Vec<u64>>;

const SINGLE_NODES: Table = &[
    Mutation::ShortWriteWhole,
    Mutation::NoRequeueAfterReadBudget,
    Mutation::LookBeforeArm,
    Mutation::DrainedHidesEnd,
    Mutation::InterruptedAsAgain,
    Mutation::NoBuffersWaitsForEdge,
    Mutation::StaleToken,
    Mutation::OutOfDescriptorsAsEmpty,
    Mutation::RegisterLeaks,
    Mutation::SpaceNotSignalled,
    Mutation::EndCutsOutput,
    Mutation::NoLinger,
    Mutation::GapOmitted,
    Mutation::OpeningGapOmitted,
    Mutation::DuplicateOnResume,
    Mutation::RetryStoredTwice,
    Mutation::WindowIgnored,
    Mutation::HeaderOfUnsent,
    Mutation::StalledFrameCounts,
    Mutation::FloorNotRaised,
    Mutation::AgeTooEarly,
    Mutation::BurstEvicted,
    Mutation::ExpiredDelivered,
    Mutation::ExpiredWithoutGap,
    Mutation::SkippedNotSaid,
    Mutation::KeyNumbersReused,
    Mutation::FilterCursorAhead,
    Mutation::AckReleasesRun,
    Mutation::FilterNotPaged,
    Mutation::WorkUnlimited,
    Mutation::FilterMissesMessage,
    Mutation::ReceiptOffByOne,
    Mutation::HalfOpenNeverClosed,
    Mutation::HeartbeatHasty,
    Mutation::DescriptorReserveTaken,
    Mutation::InternalClientNotWoken,
    Mutation::FilterIndexFree,
];

const TRANSPORTS: Table = &[Mutation::UnsentRecordsDropped, Mutation::HeldInputDropped];

const TOKENS: Table = &[
    Mutation::RightsIgnored,
    Mutation::RevokedSessionsKept,
    Mutation::ExpiryIgnored,
    Mutation::SkewNotRevoked,
];

const JOURNAL: Table =
    &[Mutation::ValuesNotInSnapshot, Mutation::TimeGoesBack, Mutation::LostProgressLooksNew];

const CLUSTERS: Table = &[
    Mutation::FenceEffectiveAtOnce,
    Mutation::TakeoverWithoutFence,
    Mutation::HeartbeatNeverFires,
    Mutation::SilenceNeverNoticed,
    Mutation::WipedDiskKeepsItsVote,
    Mutation::EpochIgnoresTime,
    Mutation::OwnClockBelieved,
    Mutation::RollbackUnnoticed,
    Mutation::ClustersJoined,
    Mutation::VoteBeforeFsync,
    Mutation::OneAckEnough,
    Mutation::TailKeptByLength,
    Mutation::TailDelivered,
    Mutation::OldGenerationKept,
    Mutation::AbandonedAtOnce,
    Mutation::LaterClassIgnored,
    Mutation::ClassIdKept,
    Mutation::EvictedOnAppend,
    Mutation::TailNotDeduplicated,
    Mutation::GenerationWithoutGap,
    Mutation::RetryRefusedAsDefinite,
    Mutation::AttemptForgotten,
    Mutation::ProxyChainIgnored,
    Mutation::OldMessagePassedOn,
    Mutation::PageLossesHidden,
    Mutation::CaughtUpTooEarly,
    Mutation::InterestNotRepeated,
    Mutation::ReadersMovedToStart,
    Mutation::OtherMessageShared,
    Mutation::LevelIgnored,
];

const LASTING_FAULTS: Table = &[Mutation::ExcludedReturnsAtOnce, Mutation::AppendTimesOutEarly];

const STORE: Table = &[Mutation::NumbersNotRestored, Mutation::DamageNotRepaired];

const HTTP: Table = &[Mutation::PredecessorIgnored];

const DEVICES: Table = &[
    Mutation::WillNotDeduplicated,
    Mutation::RingQueueDropped,
    Mutation::OrphansKept,
    Mutation::InFlightForgotten,
    Mutation::RepeatedPublishStored,
    Mutation::AnnouncementIgnored,
    Mutation::MqttPublishOvertakes,
];

/// A mutation, and the features without which a plan cannot show it.
#[derive(Clone, Copy)]
struct Listed {
    mutation: Mutation,
    needs: &'static [Feature],
}

impl Listed {
    /// A mutation that needs no cluster is searched on single nodes, which take much less time.
    fn is_suitable(self, plan: &Plan) -> bool {
        let needs_cluster = self.needs.contains(&Feature::Cluster);
        self.needs.iter().all(|feature| feature.is_in(plan)) && Feature::Cluster.is_in(plan) == needs_cluster
    }
}

fn listed() -> Vec<Listed> {
    use Feature::{Cluster, Disk, Http, Journal, LastingFaults, Mqtt, Tokens, Transports};
    let tables: [(Table, &[Feature]); 9] = [
        (SINGLE_NODES, &[]),
        (TRANSPORTS, &[Transports]),
        (TOKENS, &[Tokens]),
        (CLUSTERS, &[Cluster]),
        (STORE, &[Cluster, Disk]),
        (HTTP, &[Cluster, Http]),
        (DEVICES, &[Cluster, Mqtt]),
        (JOURNAL, &[Cluster, Journal]),
        (LASTING_FAULTS, &[Cluster, LastingFaults]),
    ];
    tables
        .into_iter()
        .flat_map(|(table, needs)| table.iter().map(move |&mutation| Listed { mutation, needs }))
        .collect()
}

/// The result of the search for one mutation.
struct Search {
    mutation: Mutation,
    runs: usize,
    /// The seeds that have detected it, each with the oracle that failed.
    detected: Vec<(u64, String)>,
}

/// Runs seeds until `catches` of them have detected the mutation.
fn search(listed: Listed, cached: &[u64], seeds: &Range<u64>, catches: usize) -> Search {
    let mut search = Search { mutation: listed.mutation, runs: 0, detected: Vec::new() };
    let others = seeds.clone().filter(|seed| !cached.contains(seed));
    for plan in cached.iter().copied().chain(others).map(draw::plan).filter(|plan| listed.is_suitable(plan)) {
        search.runs += 1;
        let outcome = run_plan(&plan, Options { mutation: Some(listed.mutation), ..Options::default() });
        // A seed that also fails without the mutation shows nothing.
        if let Some(failure) = outcome.failures.iter().find(|failure| failure.oracle != TESTS_TOO_LITTLE)
            && run_plan(&plan, Options::default()).failures.is_empty()
        {
            search.detected.push((plan.seed, failure.oracle.clone()));
        }
        if search.detected.len() == catches {
            break;
        }
    }
    search
}

fn cache_path() -> Result<PathBuf, String> {
    let executable =
        std::env::current_exe().map_err(|error| format!("can't find this executable: {error}"))?;
    Ok(executable.with_file_name("mutation-seeds.json"))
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
    let path = cache_path()?;
    // Without a usable cache, the search only takes longer.
    let cached: Cache =
        std::fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();
    let mut cache = cached.clone();
    let total = listed.len();
    let mut passed = 0;
    println!("{:<30} {:>6} {:>6}  oracles and seeds", "mutation", "caught", "runs");
    let search = |listed: Listed| {
        search(listed, cached.get(listed.mutation.name()).map_or(&[], Vec::as_slice), seeds, catches)
    };
    in_parallel(listed.into_iter(), jobs, search, |Search { mutation, runs, detected }| {
        let oracles = Vec::from_iter(detected.iter().map(|(_, oracle)| &**oracle).collect::<BTreeSet<_>>());
        let found: Vec<u64> = detected.iter().map(|(seed, _)| *seed).collect();
        let remark = if found.len() == catches { "" } else { "  TOO FEW" };
        println!(
            "{:<30} {:>6} {runs:>6}  {} {found:?}{remark}",
            mutation.name(),
            found.len(),
            oracles.join(", ")
        );
        passed += usize::from(found.len() == catches);
        cache.insert(mutation.name().to_owned(), found);
        // It is saved after each mutation, so that an interrupted search is not lost.
        if let Err(error) = std::fs::write(&path, serde_json::json!(cache).to_string()) {
            eprintln!("can't save the seeds in {}: {error}", path.display());
        }
    });
    println!("{passed} mutations detected, {} not detected", total - passed);
    Ok(passed == total)
}
