//! Readiness: two members without a vote can't reach each other. Both keep their leases.
//!
//! If one of them leads the only partition of the probe, the other one is not ready. All nodes are ready before and after.

use super::{Stage, eventually};
use crate::plan::NodeFault;
use crate::workload::get;
use std::rc::Rc;
use std::time::Duration;

pub(super) const FAULT: NodeFault = NodeFault::LinkPartition { a: 3, b: 4, for_ms: 3_400 };

pub(super) async fn run(stage: Rc<Stage>) -> Result<(), String> {
    let world = &stage.world;
    let is_ready =
        async |node| get(world.name(node), "/readyz").await.is_some_and(|it| it.starts_with("HTTP/1.1 200"));
    let fault_ms = world.plan.faults.first().map_or(0, |(at_ms, _)| *at_ms);
    tokio::time::sleep(Duration::from_millis((fault_ms + 500).saturating_sub(world.time_us() / 1000))).await;
    let leads_probe = |node: usize| {
        world.nodes[node].cluster.borrow().as_ref().is_some_and(|cluster| {
            let metadata = cluster.metadata();
            let partition = metadata.classes().map(|classes| classes.partition_of("$.probe.x"));
            partition.and_then(|it| metadata.records().get(&it)?.leader) == Some(cluster.own().node)
        })
    };
    for (node, expected) in [(0, true), (3, !leads_probe(4)), (4, !leads_probe(3))] {
        if is_ready(node).await != expected {
            return Err(format!(
                "/readyz of {} is wrong: it should say ready = {expected}",
                world.name(node)
            ));
        }
    }
    for node in 0..world.plan.cluster.nodes {
        eventually(async || {
            is_ready(node).await.then_some(()).ok_or(format!("{} is not ready", world.name(node)))
        })
        .await?;
    }
    Ok(())
}
