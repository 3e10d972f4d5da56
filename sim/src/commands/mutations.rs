//! Command `mutations`: injects known bugs and checks that the oracles detect them.
//!
//! The tables list each mutation that random plans can show, by the kind of plan that it needs. The command
//! searches for seeds that detect it, and keeps those beside its executable, so that the next search tries
//! them first. The other mutations are switched on by scenarios and by the tests of models.

use super::child;
use super::sweep::{for_minutes, in_parallel};
use crate::draw::{self, Feature};
use crate::plan::{
    Disaster, Flood, HostileKind, HostilePlan, LastingFault, LastingKind, NodeFault, OperatorTask, Plan,
    PlanKind,
};
use crate::run::TESTS_TOO_LITTLE;
use anyhow::{Context as _, Result, bail};
use multibeam_model::mutations::Mutation;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::PathBuf;

type Table = &'static [Mutation];
/// The seeds that have detected each mutation, by its name.
type Cache = BTreeMap<String, Vec<u64>>;

const SINGLE_NODES: Table = &[
    Mutation::ShortWriteWhole,
    Mutation::LookBeforeArm,
    Mutation::NoLinger,
    Mutation::GapOmitted,
    Mutation::DuplicateOnResume,
    Mutation::RetryStoredTwice,
    Mutation::WindowIgnored,
    Mutation::AgeTooEarly,
    Mutation::BurstEvicted,
    Mutation::ExpiredDelivered,
    Mutation::SkippedNotSaid,
    Mutation::WorkUnlimited,
    Mutation::FilterMissesMessage,
    Mutation::ReceiptOffByOne,
    Mutation::HalfOpenNeverClosed,
    Mutation::HeartbeatHasty,
    Mutation::DescriptorReserveTaken,
    Mutation::InternalClientNotWoken,
    Mutation::FilterIndexFree,
];

const TOKENS: Table = &[Mutation::RightsIgnored, Mutation::RevokedSessionsKept, Mutation::ExpiryIgnored];

const CLUSTERS: Table = &[
    Mutation::FenceEffectiveAtOnce,
    Mutation::TakeoverWithoutFence,
    Mutation::HeartbeatNeverFires,
    Mutation::OneAckEnough,
    Mutation::TailKeptByLength,
    Mutation::AbandonedAtOnce,
    Mutation::RetryRefusedAsDefinite,
];

const DEVICES: Table =
    &[Mutation::WillNotDeduplicated, Mutation::InFlightForgotten, Mutation::RepeatedPublishStored];

/// A mutation, and the plans on which it is searched.
#[derive(Clone, Copy)]
struct Listed {
    mutation: Mutation,
    is_suitable: fn(&Plan) -> bool,
}

/// A mutation that needs no cluster is searched on single nodes, which take much less time.
fn is_single_node(plan: &Plan) -> bool {
    !Feature::Cluster.is_in(plan)
}

/// Stress plans take less time than production plans, and reach rare states more often.
fn is_stressed_cluster(plan: &Plan) -> bool {
    Feature::Cluster.is_in(plan) && plan.kind() == PlanKind::Stress
}

fn has_disaster(plan: &Plan, is_wanted: fn(&Disaster) -> bool) -> bool {
    plan.has_fault(|fault| matches!(fault, NodeFault::Disaster(disaster) if is_wanted(disaster)))
}

fn loses_power(fault: &NodeFault) -> bool {
    matches!(fault, NodeFault::PowerLoss { .. } | NodeFault::RestartAll { power: true, .. })
}

fn stalls_disk_for_long(plan: &Plan) -> bool {
    plan.has_fault(|fault| matches!(fault, NodeFault::DiskStalls { for_ms: 6_000.., .. }))
}

fn breaks_link(fault: &LastingFault) -> bool {
    matches!(fault.kind, LastingKind::BrokenLink | LastingKind::BrokenLinks | LastingKind::OneWayLink)
}

fn listed() -> Vec<Listed> {
    let mut listed = Vec::new();
    let mut add = |table: Table, is_suitable: fn(&Plan) -> bool| {
        listed.extend(table.iter().map(|&mutation| Listed { mutation, is_suitable }));
    };
    add(SINGLE_NODES, is_single_node);
    add(TOKENS, |plan| is_single_node(plan) && Feature::Tokens.is_in(plan));

    add(CLUSTERS, is_stressed_cluster);
    add(&[Mutation::InterestNotRepeated], |plan| {
        is_stressed_cluster(plan) && plan.cluster.nodes > plan.cluster.replicas
    });
    add(DEVICES, |plan| is_stressed_cluster(plan) && Feature::Mqtt.is_in(plan));
    add(&[Mutation::OwedNotMarked, Mutation::NewestEvicted, Mutation::YoungKeyEvicted], |plan| plan.is_aged);
    add(&[Mutation::ValuesNotInSnapshot], |plan| is_stressed_cluster(plan) && Feature::Journal.is_in(plan));

    add(&[Mutation::EpochIgnoresTime], |plan| {
        has_disaster(plan, |disaster| matches!(disaster, Disaster::RestoreAll { .. }))
    });
    add(&[Mutation::RollbackUnnoticed], |plan| {
        has_disaster(plan, |disaster| matches!(disaster, Disaster::RollBack { .. }))
    });
    add(&[Mutation::VoteBeforeFsync], |plan| is_stressed_cluster(plan) && plan.has_fault(loses_power));
    add(&[Mutation::TimeGoesBack], |plan| plan.cluster.clocks_differ() && Feature::Journal.is_in(plan));
    add(&[Mutation::MqttPublishOvertakes], |plan| {
        Feature::Mqtt.is_in(plan) && Feature::Disk.is_in(plan) && stalls_disk_for_long(plan)
    });
    add(&[Mutation::SubscriptionsNotMerged], |plan| Feature::Mqtt.is_in(plan));
    add(&[Mutation::EndedGroupKept], |plan| Feature::Mqtt.is_in(plan) && Feature::Departure.is_in(plan));
    add(&[Mutation::PublishQueueUnlimited], |plan| {
        let sends_large = |client: &HostilePlan| client.kind == HostileKind::Flood(Flood::LargeMessages);
        plan.scenario.is_some() && plan.node.store.is_some() && plan.hostile.iter().any(sends_large)
    });
    add(&[Mutation::TrimsNotCopied], |plan| is_stressed_cluster(plan) && plan.varies_retention());
    add(&[Mutation::DamageNotRepaired], |plan| {
        is_stressed_cluster(plan) && plan.has_fault(|fault| matches!(fault, NodeFault::BitsFlip { .. }))
    });
    add(&[Mutation::CursorNotInherited, Mutation::SealedLeaderAppends], |plan| {
        Feature::ClassChanges.is_in(plan)
    });
    add(&[Mutation::GapsForAnyEvictedTopic], |plan| plan.is_aged && Feature::Mqtt.is_in(plan));
    add(&[Mutation::WhyWithoutEvidence], |plan| plan.operator.contains(&OperatorTask::Why));
    add(&[Mutation::ExcludedReturnsAtOnce], |plan| plan.lasting.iter().any(breaks_link));
    listed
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
    for plan in cached.iter().copied().chain(others).map(draw::plan).filter(listed.is_suitable) {
        search.runs += 1;
        let outcome = child::outcome(&plan, Some(listed.mutation));
        // A seed that also fails without the mutation shows nothing.
        if let Some(failure) = outcome.failures.iter().find(|failure| failure.oracle != TESTS_TOO_LITTLE)
            && child::outcome(&plan, None).failures.is_empty()
        {
            search.detected.push((plan.seed, failure.oracle.clone()));
        }
        if search.detected.len() == catches {
            break;
        }
    }
    search
}

fn cache_path() -> Result<PathBuf> {
    let executable = std::env::current_exe().context("can't find this executable")?;
    Ok(executable.with_file_name("mutation-seeds.json"))
}

/// Returns whether each mutation that was tried within `minutes` was detected by enough seeds.
pub(super) fn check_mutations(
    seeds: &Range<u64>,
    only: Option<Mutation>,
    catches: usize,
    first: usize,
    minutes: Option<u64>,
    jobs: usize,
) -> Result<bool> {
    let mut listed = listed();
    if let Some(only) = only {
        listed.retain(|listed| listed.mutation == only);
        if listed.is_empty() {
            bail!(
                "random plans do not show {}; see docs/internals/testing.md#mutations for its test",
                only.name()
            );
        }
    }
    let path = cache_path()?;
    // Without a usable cache, the search only takes longer.
    let cached: Cache =
        std::fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();
    let mut cache = cached.clone();
    let total = listed.len();
    listed.rotate_left(first % total);
    let mut tried = 0;
    let mut passed = 0;
    println!("{:<30} {:>6} {:>6}  oracles and seeds", "mutation", "caught", "runs");
    let search = |listed: Listed| {
        search(listed, cached.get(listed.mutation.name()).map_or(&[], Vec::as_slice), seeds, catches)
    };
    let listed = for_minutes(listed.into_iter(), minutes);
    in_parallel(listed, jobs, search, |Search { mutation, runs, detected }| {
        let oracles = Vec::from_iter(detected.iter().map(|(_, oracle)| &**oracle).collect::<BTreeSet<_>>());
        let found: Vec<u64> = detected.iter().map(|(seed, _)| *seed).collect();
        let remark = if found.len() == catches { "" } else { "  TOO FEW" };
        println!(
            "{:<30} {:>6} {runs:>6}  {} {found:?}{remark}",
            mutation.name(),
            found.len(),
            oracles.join(", ")
        );
        tried += 1;
        passed += usize::from(found.len() == catches);
        cache.insert(mutation.name().to_owned(), found);
        // It is saved after each mutation, so that an interrupted search is not lost.
        if let Err(error) = std::fs::write(&path, serde_json::json!(cache).to_string()) {
            eprintln!("can't save the seeds in {}: {error}", path.display());
        }
    });
    println!("{passed} mutations detected, {} not detected, {} not tried", tried - passed, total - tried);
    Ok(tried > 0 && passed == tried)
}
