//! Readiness: two members without a vote can't reach each other. Both keep their leases.
//!
//! If one of them leads the only partition of the probe, the other one is not ready. All nodes are ready
//! before and after.

use super::{Stage, eventually};
use crate::clients::workload::get;
use crate::history::{Fact, Period};

use std::rc::Rc;
use std::time::Duration;

pub(super) async fn run(stage: Rc<Stage>) -> Result<(), String> {
    let shared = &stage.shared;
    let is_ready =
        async |node| get(shared.name(node), "/readyz").await.is_some_and(|it| it.starts_with("HTTP/1.1 200"));
    while !shared.facts().holds(Fact::FaultOfNodesChanged, Period::since(0)) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    tokio::time::sleep(Duration::from_millis(500)).await;
    let leads_probe = |node: usize| {
        shared.world.nodes[node].cluster.borrow().as_ref().is_some_and(|cluster| {
            let metadata = cluster.metadata();
            let partition = metadata.classes().map(|classes| classes.partition_of("$.probe.x"));
            partition.and_then(|it| metadata.records().get(&it)?.leader) == Some(cluster.own().node)
        })
    };
    for (node, expected) in [(0, true), (3, !leads_probe(4)), (4, !leads_probe(3))] {
        if is_ready(node).await != expected {
            return Err(format!(
                "/readyz of {} is wrong: it should say ready = {expected}",
                shared.name(node)
            ));
        }
    }
    for node in 0..shared.plan.cluster.nodes {
        eventually(async || {
            is_ready(node).await.then_some(()).ok_or(format!("{} is not ready", shared.name(node)))
        })
        .await?;
    }
    Ok(())
}
