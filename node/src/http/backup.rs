//! `/backup`: the parts of a backup with messages, which `multibeam backup` requests one after the other.

use super::Admin;
use super::problem::Problem;
use crate::control::Request;
use axum::body::Bytes;
use axum::extract::State;
use multibeam_broker::commands::query::{Query, QueryResult};
use multibeam_shard::SESSION_SAVE_DELAY;
use multibeam_store::backup::frame;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Groups save their progress within this time, and sessions begin their saves within it once those are due.
const SAVE_MARGIN: Duration = Duration::from_millis(250);

/// A busy cluster may never be without a save in progress. Those that were due before have long ended after
/// this time.
const SAVES_WAIT_MAX: Duration = Duration::from_secs(4);
const SAVES_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// `POST /backup/prepare`: answers with an empty body.
///
/// It first waits until groups and MQTT sessions have stored the progress that they had at the time of the
/// request. Otherwise they would repeat messages after a restore that they had finished before the backup
/// began.
pub(super) async fn prepare(State(admin): State<Admin>) {
    let answer = admin.ask_cluster(Query::Saves).await;
    // A node that has not answered may have sessions too.
    let has_no_sessions = matches!(
        answer,
        Ok((QueryResult::Saves { has_had_mqtt_clients: false, .. }, silent)) if silent.is_empty()
    );
    sleep(if has_no_sessions { SAVE_MARGIN } else { SESSION_SAVE_DELAY + SAVE_MARGIN }).await;
    let saved = async {
        while !matches!(
            admin.ask_cluster(Query::Saves).await,
            Ok((QueryResult::Saves { is_saving: false, .. }, _))
        ) {
            sleep(SAVES_CHECK_INTERVAL).await;
        }
    };
    if timeout(SAVES_WAIT_MAX, saved).await.is_err() {
        tracing::info!("a backup begins while groups or sessions are still saving their progress");
    }
}

/// `POST /backup`: begins a backup, and answers with the frame of its manifest, which lists the partitions to
/// read.
pub(super) async fn manifest(State(admin): State<Admin>) -> Result<Vec<u8>, Problem> {
    // Without a lease, the node may not know which replicas are in sync.
    if let Some(why) = admin.no_lease_reason().await {
        return Err(Problem::unavailable(format!("{why}; ask another node, or try again later")));
    }
    let manifest = admin.cluster.ask(Request::Manifest).await.map_err(Problem::unavailable)?;
    let manifest = manifest
        .ok_or_else(|| Problem::unavailable("this node has not joined a cluster yet; ask another node"))?;
    if manifest.partitions.is_empty() {
        let advice = "see 'multibeam cluster status', or use 'multibeam backup --metadata-only' if \
            no class is on disk";
        return Err(Problem::unavailable(format!("no partition on disk is available; {advice}")));
    }
    Ok(frame(&manifest))
}

/// `POST /backup/page`: answers with the frame of one page. The body of the request is the cursor of that
/// page, as JSON.
pub(super) async fn page(State(admin): State<Admin>, body: Bytes) -> Result<Vec<u8>, Problem> {
    let cursor = serde_json::from_slice(&body).map_err(Problem::malformed)?;
    let page = admin.cluster.ask(|reply| Request::Page(cursor, reply)).await.map_err(Problem::unavailable)?;
    page.map_err(Problem::unavailable)
}
