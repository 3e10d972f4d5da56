//! A cluster of several nodes on this machine, each a process of this program. `multibeam dev` and the
//! benchmarks use it.
//!
//! ```text
//!  Layout   ports, configurations, folders       Nodes   processes: started, watched, killed, stopped
//!       └──────────────── begin: until the nodes are one cluster and ready ─────────────┘
//! ```

mod layout;
mod network;
mod nodes;

pub use layout::{BASE_PORTS, FEW_SHARDS, IN_MEMORY, LINKS_BRIDGE, Layout, NODES, Place};
pub use network::Network;
pub use nodes::Nodes;

use super::admin_client::Question;
use anyhow::{Result, anyhow, bail};
use multibeam_node::http::types::{BootstrapRequest, Readiness, ReadinessRequest, StatusRequest};
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::time::Duration;

/// Interval at which the nodes are polled.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Polls until the cluster is bootstrapped and all nodes are ready, and returns the id of the cluster.
///
/// # Errors
/// A node has exited, or the nodes take longer than `timeout`. The folder is then kept for its logs.
pub async fn begin(layout: &Layout, nodes: &mut Nodes<'_>, timeout: Duration) -> Result<String> {
    let mut last = String::new();
    let begun = tokio::time::timeout(timeout, async {
        loop {
            if let Some(ended) = nodes.ended() {
                bail!(ended);
            }
            match attempt(layout).await {
                Ok(cluster) => return Ok(cluster),
                Err(why) => last = format!("{why:#}"),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
    let begun = begun.await;
    let late = || {
        layout.keep();
        let seconds = timeout.as_secs_f64();
        let folder = layout.folder.display();
        Err(anyhow!("the cluster was not ready after {seconds} s ({last}); see the logs in {folder}"))
    };
    begun.unwrap_or_else(|_| late())
}

/// The fields of `GET /cluster` that are needed here. The nodes may run another build, whose other fields
/// differ.
#[derive(Deserialize)]
struct Joined {
    cluster: String,
    members: Vec<IgnoredAny>,
}

/// Returns the id of the cluster if all nodes have joined it and are ready, or else what is missing.
async fn attempt(layout: &Layout) -> Result<String> {
    let place = &layout.places[0];
    let first = layout.places[0].admin;
    let begin = Question::of(&BootstrapRequest {});
    let cluster = layout.ask(place, &begin).await?.good(first)?;
    for place in layout.initial() {
        let answer = layout.ask(place, &Question::of(&ReadinessRequest {})).await?;
        if !answer.is_good() {
            let why = answer.body().map(|readiness: Readiness| readiness.why).unwrap_or_default();
            bail!("node {} is not ready: {why}", place.links);
        }
    }
    let status = layout.ask(place, &Question::of(&StatusRequest {})).await?;
    let status: Joined = status.json(first)?;
    let joined = status.members.len();
    let all = layout.initial().len();
    if joined < all {
        bail!("{joined} of {all} nodes have joined");
    }
    debug_assert!(cluster.contains(&status.cluster), "{cluster}");
    Ok(status.cluster)
}
