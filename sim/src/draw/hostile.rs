//! Draws the hostile clients of a plan, and the faults of its kernels.

use super::Times;
use crate::plan::{Crowd, FLOOD_MS, Flood, HostileKind, HostilePlan, Plan};
use crate::random::Random;
use multibeam_testkit::Fault;

/// Draws the hostile clients that need no feature.
pub(super) fn clients(seed: u64, times: Times) -> Vec<HostilePlan> {
    let mut clients = single_connections(&mut Random::new(seed, "hostile"), times);
    clients.extend(crowd(&mut Random::new(seed, "crowd"), times));
    clients.extend(flood(&mut Random::new(seed, "flood"), times));
    clients
}

/// Adds hostile clients of one kind, which start together with the first ones of the plan.
pub(super) fn add(plan: &mut Plan, kind: HostileKind, count: usize, random: &mut Random) {
    let first = plan.hostile.iter().take(count);
    let added: Vec<_> =
        first.map(|other| HostilePlan { start_ms: other.start_ms, kind, seed: random.number() }).collect();
    plan.hostile.extend(added);
}

/// An attack with many connections, in some plans.
fn crowd(random: &mut Random, times: Times) -> Option<HostilePlan> {
    random.chance(40).then(|| HostilePlan {
        start_ms: random.range(times.quiet_ms..=times.faults_ms / 2 + times.quiet_ms),
        kind: HostileKind::Crowd(random.pick(Crowd::ALL)),
        seed: random.number(),
    })
}

/// A flood of the hostile user, in some plans.
fn flood(random: &mut Random, times: Times) -> Option<HostilePlan> {
    random.chance(30).then(|| HostilePlan {
        start_ms: times.quiet_ms + random.range(0..=times.faults_ms - FLOOD_MS),
        kind: HostileKind::Flood(random.pick(Flood::ALL)),
        seed: random.number(),
    })
}

fn single_connections(random: &mut Random, times: Times) -> Vec<HostilePlan> {
    let mut clients: Vec<HostilePlan> = (0..random.length(4..=12))
        .map(|_| HostilePlan {
            start_ms: random.range(times.quiet_ms / 6..=times.faults_ms - 1_000),
            kind: random.pick(HostileKind::ALL),
            seed: random.number(),
        })
        .collect();
    if random.chance(30) {
        // Many clients at the same time.
        let at = random.range(times.quiet_ms..=times.faults_ms / 2);
        clients.extend((0..random.length(6..=20)).map(|_| HostilePlan {
            start_ms: at,
            kind: random.pick(HostileKind::ALL),
            seed: random.number(),
        }));
    }
    clients.sort_by_key(|client| client.start_ms);
    clients
}

pub(super) fn kernel(random: &mut Random) -> Vec<(String, u16)> {
    let mut chances = Vec::new();
    for &fault in Fault::ALL {
        if !random.chance(55) {
            continue;
        }
        let chance = match fault {
            Fault::ShortRead | Fault::ShortWrite => random.pick(&[2_000, 10_000, 30_000]),
            Fault::Preempted | Fault::LessCapacity | Fault::FewEdges => random.pick(&[1_000, 8_000, 25_000]),
            Fault::Interrupted | Fault::SpuriousEdge | Fault::StaleEdge => random.pick(&[500, 3_000, 8_000]),
            Fault::OutOfBuffers => random.pick(&[200, 1_000, 3_000]),
            Fault::OutOfDescriptors | Fault::Aborted | Fault::RegisterFails => {
                random.pick(&[2_000, 6_000, 13_000])
            }
        };
        chances.push((format!("{fault:?}"), chance));
    }
    chances
}
