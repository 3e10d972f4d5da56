//! Command `mutations`: injects each known bug and checks that the oracles catch it.

use super::sweep_with;
use crate::plan::Plan;
use crate::run::Options;
use multibeam_testkit::core::mutations::{
    Mutation, OF_AVAILABILITY, OF_MOVES, OF_PROXIES, OF_REPLICATION, OF_SCENARIOS, OF_TOKENS, OF_TRANSPORTS,
};
use std::collections::BTreeMap;
use std::ops::Range;

/// Mutations that hardly any seed shows, and the tests that catch them.
const TESTED_ELSEWHERE: &[(Mutation, &str)] = &[
    (Mutation::CloseLeaks, "for the comparison with the table of Linux; detected by node/tests/planted.rs"),
    (Mutation::DrainingPlaced, "other faults follow too soon after a stop; detected by sim/tests/proxies.rs"),
    (
        Mutation::CloseOvertakesFrames,
        "clients that close expect no results; detected by crates/testkit/tests/transports.rs",
    ),
    (
        Mutation::HandshakesNotShared,
        "needs a thousand connections; detected by crates/testkit/tests/tokens.rs",
    ),
    (Mutation::LeaseFromAnswer, AGENTS),
    (Mutation::GrantWithOldMetadata, AGENTS),
    (Mutation::StaleIncarnationGranted, AGENTS),
    (Mutation::FenceForgottenOnRestart, AGENTS),
    (
        Mutation::EndedForgottenOnRestart,
        "needs a restart just after a removal; detected by the tests of crates/proto/src/cluster/lease/grantor.rs",
    ),
    (Mutation::StartIsNoGrant, AGENTS),
    (Mutation::TakeoverAfterVoters, AGENTS),
    (Mutation::CompareAndSetSkipped, AGENTS),
    (Mutation::PingUnanswered, PINGS),
    (Mutation::StallLooksSilent, PINGS),
    (Mutation::ClassShareIgnored, FAIRNESS),
    (Mutation::FloodEvictsOthers, FAIRNESS),
    (Mutation::SearchNotSliced, FAIRNESS),
    (Mutation::RingNotShared, FULL_RING),
    (Mutation::TurnsOfFirstClient, FULL_RING),
    (
        Mutation::HalfFrameShareIgnored,
        "needs many half-sent frames; detected by crates/testkit/tests/connection_limits.rs",
    ),
    (Mutation::LeaseReadEarly, "single nodes keep their leases; detected by crates/testkit/tests/scripts.rs"),
    (Mutation::EarlierLinkRead, PARTITIONS),
    (
        Mutation::OutOfReachAwaited,
        "publishers have no such subscriptions; detected by crates/testkit/tests/out_of_reach.rs",
    ),
    (
        Mutation::FormerUpstreamRead,
        "late messages of the earlier node are rare; detected by the tests of crates/proto/src/broker/shard/proxy.rs",
    ),
    (Mutation::SlowReplicaKept, SLOW_NODES),
    (Mutation::StandstillBlamedOnPeers, SLOW_NODES),
    (Mutation::AddressesForgotten, SLOW_NODES),
    (Mutation::ContinuationRefused, PROXY),
    (Mutation::RefusalNotPassedOn, PROXY),
    (
        Mutation::JoinNotAwaited,
        "publishers have pauses; detected by the tests of crates/proto/src/broker/shard/proxy.rs",
    ),
    (
        Mutation::CatchUpUnlimited,
        "changes only the speed; detected by the tests of crates/proto/src/broker/shard/proxy.rs",
    ),
    (
        Mutation::ReplySlotsHeld,
        "changes only the speed; detected by the tests of crates/proto/src/broker/shard/commit.rs",
    ),
    (Mutation::FirstGenerationIgnored, PARTITIONS),
    (Mutation::EarlierErrorBelieved, PARTITIONS),
    (Mutation::RemovedNodeBelieved, PARTITIONS),
    (Mutation::AdmissionsNotBorrowed, "too rare by chance; detected by crates/testkit/tests/admission.rs"),
    (Mutation::SlotsNotShared, "needs many addresses; detected by crates/testkit/tests/admission.rs"),
    (
        Mutation::SentCalledAcknowledged,
        "simulated clients do not ask why; detected by crates/testkit/tests/why.rs",
    ),
    (Mutation::LeaseBeforeRoutes, PARTITIONS),
    (
        Mutation::NumbersNotSent,
        "too rare with whole nodes; detected by the tests of crates/proto/src/broker/shard/state.rs",
    ),
];

const FAIRNESS: &str =
    "needs more topics and messages than a plan has; detected by crates/testkit/tests/fairness.rs";

const SLOW_NODES: &str = "delays service only while a fault lasts; detected by sim/tests/slow_nodes.rs";

const FULL_RING: &str = "needs thousands of filters; detected by sim/tests/full_ring.rs";

const PINGS: &str = "plans have short heartbeat intervals; detected by crates/testkit/tests/pings.rs";

const AGENTS: &str = "too rare with whole nodes; detected by crates/testkit/tests/agents";

const PARTITIONS: &str = "too rare with whole nodes; detected by crates/testkit/tests/partitions";

const PROXY: &str =
    "plans fill no node with topics; detected by the tests of crates/proto/src/broker/shard/proxy.rs";

const SCENARIOS: &str = "few seeds have its scenario; detected by sim/tests/scenarios.rs";

const REPLICAS: &str = "too rare with whole nodes; detected by crates/testkit/tests/replicas";

/// Why the simulator does not look for a mutation, and which test does.
#[must_use]
pub fn tested_elsewhere(mutation: Mutation) -> Option<&'static str> {
    let listed = TESTED_ELSEWHERE.iter().find(|(listed, _)| *listed == mutation).map(|(_, why)| *why);
    let is_rare = OF_REPLICATION.contains(&mutation) && !CLUSTER_MUTATIONS.contains(&mutation);
    listed.or(is_rare.then_some(REPLICAS)).or(OF_SCENARIOS.contains(&mutation).then_some(SCENARIOS))
}

/// Mutations that need several nodes. All others run in single-node plans.
const CLUSTER_MUTATIONS: &[Mutation] = &[
    Mutation::FenceEffectiveAtOnce,
    Mutation::TakeoverWithoutFence,
    Mutation::HeartbeatNeverFires,
    Mutation::SilenceNeverNoticed,
    Mutation::WipedDiskKeepsItsVote,
    Mutation::EpochIgnoresTime,
    Mutation::OwnClockBelieved,
    Mutation::RollbackUnnoticed,
    Mutation::VoteBeforeFsync,
    Mutation::ClustersJoined,
    Mutation::OneAckEnough,
    Mutation::TailDelivered,
    Mutation::TailKeptByLength,
    Mutation::OldGenerationKept,
    Mutation::LaterClassIgnored,
    Mutation::ClassIdKept,
    Mutation::EvictedOnAppend,
    Mutation::TailNotDeduplicated,
    Mutation::CursorRewound,
    Mutation::GenerationWithoutGap,
    Mutation::RetryRefusedAsDefinite,
    Mutation::AttemptForgotten,
];

/// Seeds whose plans can show the mutation.
pub fn seeds_for(mutation: Mutation, seeds: &Range<u64>) -> impl Iterator<Item = u64> + Send + 'static {
    let groups = [CLUSTER_MUTATIONS, OF_AVAILABILITY, OF_MOVES, OF_PROXIES];
    let clusters = groups.iter().any(|group| group.contains(&mutation));
    let (transports, tokens) = (OF_TRANSPORTS.contains(&mutation), OF_TOKENS.contains(&mutation));
    seeds.clone().filter(move |seed| {
        Plan::is_cluster(*seed) == clusters
            && (!transports || Plan::has_transports(*seed))
            && (!OF_AVAILABILITY.contains(&mutation) || Plan::has_lasting_faults(*seed))
            && (!tokens || Plan::has_tokens(*seed))
    })
}

/// Returns whether each mutation was caught by enough seeds.
pub(super) fn check_mutations(
    seeds: &Range<u64>,
    only: Option<Mutation>,
    catches: usize,
    jobs: usize,
) -> bool {
    println!("{:<30} {:>6} {:>6} {:>6}  oracles", "mutation", "caught", "seeds", "first");
    let mut all = true;
    for &mutation in Mutation::ALL.iter().filter(|mutation| only.is_none_or(|only| only == **mutation)) {
        if let Some(why) = tested_elsewhere(mutation) {
            println!("{:<30} {:>6} {:>6} {:>6}  skipped: {why}", mutation.name(), "-", "-", "-");
            continue;
        }
        let (mut ran, mut caught, mut first) = (0, 0, None);
        let mut oracles: BTreeMap<String, usize> = BTreeMap::new();
        sweep_with(
            seeds_for(mutation, seeds),
            jobs,
            Options { mutation: Some(mutation), ..Options::default() },
            |outcome| {
                ran += 1;
                if let Some(failure) = outcome.failures.first() {
                    caught += 1;
                    first = Some(first.map_or(outcome.seed, |first: u64| first.min(outcome.seed)));
                    *oracles.entry(failure.oracle.clone()).or_default() += 1;
                }
                caught < catches
            },
        );
        let oracles: Vec<String> =
            oracles.iter().map(|(oracle, count)| format!("{oracle} x{count}")).collect();
        let verdict = if caught < catches { " TOO FEW" } else { "" };
        let (name, first) = (mutation.name(), first.map_or("-".to_owned(), |first| first.to_string()));
        println!("{name:<30} {caught:>6} {ran:>6} {first:>6}  {}{verdict}", oracles.join(", "));
        all &= caught >= catches;
    }
    all
}
