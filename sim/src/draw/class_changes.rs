//! Draws the changes of the classes.

use super::Times;
use crate::plan::{ClassChange, FaultEvent, NodeFault, Plan};
use crate::random::Random;

/// More than any plan has topics.
const TOPIC_INDEX_MAX: usize = 99;

/// Adds two or three changes, half of them shortly before a fault. Some of the classes that they add are
/// removed later.
pub(super) fn add(plan: &mut Plan, changes: &[ClassChange], random: &mut Random) {
    let times = Times::of(&plan.cluster);
    let nodes = plan.cluster.nodes;
    // The changes often concern the same topic, so that a child is split again, or its class is removed.
    let usual = random.length(0..=TOPIC_INDEX_MAX);
    for _ in 0..random.range(2..=3) {
        // Most changes are complete within a second, so one at a random time would seldom meet a fault.
        let near = plan.faults.get(random.length(0..=2 * plan.faults.len())).map(|(at_ms, _)| *at_ms);
        let at_ms = match near {
            Some(fault_ms) => fault_ms.saturating_sub(random.range(0..=400)).max(times.quiet_ms),
            None => times.quiet_ms + random.range(0..=times.faults_ms - 1_000),
        };
        let topic = if random.chance(60) { usual } else { random.length(0..=TOPIC_INDEX_MAX) };
        let node = random.length(0..=nodes - 1);
        let change = random.pick(changes);
        plan.faults.push((at_ms, FaultEvent::Node(NodeFault::Classes { node, topic, change })));
        let removal_ms = at_ms + random.range(500..=3_000);
        if matches!(change, ClassChange::OwnClass | ClassChange::Key | ClassChange::KeyOrDiscard)
            && removal_ms < times.quiet_ms + times.faults_ms
            && random.chance(40)
        {
            let removal = NodeFault::Classes { node, topic, change: ClassChange::Remove };
            plan.faults.push((removal_ms, FaultEvent::Node(removal)));
        }
        if random.chance(10) {
            let cancel = NodeFault::Classes { node: (node + 1) % nodes, topic, change: ClassChange::Cancel };
            plan.faults.push((at_ms + random.range(10..=300), FaultEvent::Node(cancel)));
        }
    }
    plan.faults.sort_by_key(|(at_ms, _)| *at_ms);
}
