//! A day of maintenance: an [ordinary day](super::ordinary_day) with its messages on disk, on which an operator goes through
//! [procedures](Procedure) in a random order. [P14](crate::oracles::p14_ordinary_day) judges it too.

use super::{BEGIN_MS, ordinary_day};
use crate::plan::{Plan, Procedure};
use crate::random::Random;
use multibeam_testkit::core::LIVE_PATTERN;

/// `number` counts the seeds with this story, so that a few of them in a row have all kinds of procedures.
pub(super) fn adapt(plan: &mut Plan, number: u64, random: &mut Random) {
    ordinary_day::adapt(plan, false, random);
    for class in &mut plan.node.classes {
        class.is_on_disk = class.pattern != LIVE_PATTERN;
    }
    if let Some(store) = &mut plan.node.store {
        // The load is small, and has to fill the backlog of a flush that hangs.
        store.journal_bytes = 8_000;
    }
    for publisher in &mut plan.workload.publishers {
        publisher.burst = publisher.burst.min(100);
        publisher.pause_ms = publisher.pause_ms.clamp(200, 1_000);
    }
    plan.heal_at_ms = BEGIN_MS + 1_000;
    plan.faults.iter_mut().for_each(|(at_ms, _)| *at_ms = BEGIN_MS);
    let kinds = [2 * number, 2 * number + 1, random.range(0..=Procedure::KINDS - 1)];
    plan.routine = kinds.map(|kind| Procedure::draw(kind, random)).into();
    plan.routine.rotate_left(random.length(0..=2));
    plan.cluster.has_tls = random.chance(70);
    plan.cluster.stranger = plan.routine.iter().any(|it| matches!(it, Procedure::Duplicate { .. }));
}
