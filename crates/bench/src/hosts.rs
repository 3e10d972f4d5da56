//! Runs a measurement beside a cluster, whose nodes may have hosts of their own.

use anyhow::{Result, anyhow, bail};
use multibeam::admin_client::Question;
use multibeam::load::Stopwatch;
use multibeam::local_cluster::{Layout, Nodes};
use multibeam::stop::Stopper;
use multibeam_node::control::{ClusterStatus, PartitionStatus};
use std::time::Duration;

/// Pause between two looks at a cluster whose partitions move.
const LOOK_EACH: Duration = Duration::from_millis(200);

/// Longer than the minute for which a node that has left keeps its place.
const SETTLED_MAX: Duration = Duration::from_secs(180);

/// Starts the nodes, measures where the clients are, and stops the nodes.
pub(crate) fn measure<T: Send>(
    layout: &Layout,
    measure: impl AsyncFnOnce(&mut Nodes<'_>) -> Result<T> + Send,
) -> Result<T> {
    let measured = layout.on_clients(|| {
        let runtime = crate::runtime()?;
        tokio::task::LocalSet::new().block_on(&runtime, run(layout, measure))
    });
    layout.tidy();
    measured
}

async fn run<T>(layout: &Layout, measure: impl AsyncFnOnce(&mut Nodes<'_>) -> Result<T>) -> Result<T> {
    let mut stopper = Stopper::new(None)?;
    let mut nodes = Nodes::start(layout, false)?;
    let measured = tokio::select! {
        biased;
        stop = stopper.stopped() => Err(anyhow!("{stop}; the nodes are stopped")),
        measured = measure(&mut nodes) => measured,
    };
    nodes.stop(&mut stopper).await;
    measured
}

/// The cluster as the node of that place sees it.
pub(crate) async fn status(layout: &Layout, index: usize) -> Result<ClusterStatus> {
    let place = &layout.places[index];
    layout.ask(place, &Question::Look("/cluster")).await?.json(place.admin)
}

/// Waits until the cluster has that many members, and each partition the replicas and the leader that it
/// should have.
pub(crate) async fn settled(layout: &Layout, nodes: &mut Nodes<'_>, members: usize) -> Result<ClusterStatus> {
    let is_placed =
        |record: &PartitionStatus| record.state == "served" && record.placed.first() == Some(&record.leader);
    let watch = Stopwatch::start();
    while watch.elapsed() < SETTLED_MAX {
        if let Some(ended) = nodes.ended() {
            bail!(ended);
        }
        let status = status(layout, 0).await?;
        if status.members.len() == members && status.records.iter().all(is_placed) {
            return Ok(status);
        }
        tokio::time::sleep(LOOK_EACH).await;
    }
    layout.keep();
    let seconds = SETTLED_MAX.as_secs();
    let folder = layout.folder.display();
    Err(anyhow!("a cluster of {members} nodes did not settle within {seconds} s; {folder} has the logs"))
}
