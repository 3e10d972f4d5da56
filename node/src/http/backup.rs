//! `/backup`: the parts of a backup with messages, which `multibeam backup` requests one after the other.

use super::Admin;
use super::problem::Problem;
use crate::control::Request;
use axum::body::Bytes;
use axum::extract::State;
use multibeam_store::backup::frame;

pub(super) async fn manifest(State(admin): State<Admin>) -> Result<Vec<u8>, Problem> {
    // Without a lease, the node may not know which replicas are in sync.
    if let Some(why) = admin.no_lease_reason().await {
        return Err(Problem::unavailable(format!("{why}; ask another node, or try again later")));
    }
    let manifest = admin.cluster.ask(Request::Manifest).await.map_err(Problem::unavailable)?;
    let manifest = manifest
        .ok_or_else(|| Problem::unavailable("this node has not joined a cluster yet; ask another node"))?;
    if manifest.partitions.is_empty() {
        let advice = "see 'multibeam cluster status', or use 'multibeam backup --metadata-only' if no class is on disk";
        return Err(Problem::unavailable(format!("no partition on disk is available; {advice}")));
    }
    Ok(frame(&manifest))
}

/// The body is the cursor of the page, as JSON.
pub(super) async fn page(State(admin): State<Admin>, body: Bytes) -> Result<Vec<u8>, Problem> {
    let cursor = serde_json::from_slice(&body).map_err(Problem::malformed)?;
    let page = admin.cluster.ask(|reply| Request::Page(cursor, reply)).await.map_err(Problem::unavailable)?;
    page.map_err(Problem::unavailable)
}
