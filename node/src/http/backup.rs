//! `/backup`: the parts of a backup with messages, which `multibeam backup` requests one after the other.

use super::Admin;
use super::api::query;
use super::problem::Problem;
use crate::control::Request;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use multibeam_proto::PartitionId;
use multibeam_store::backup::{Cursor, Manifest, frame};
use multibeam_store::{ExportError, StorageError};
use multibeam_wire::{Generation, Offset, Position};
use serde::Deserialize;
use std::time::Duration;

/// Time for the store to learn of the commits that were acknowledged before the backup began.
const COMMITS_WAIT: Duration = Duration::from_millis(500);

pub(super) async fn manifest(State(admin): State<Admin>) -> Result<Vec<u8>, Problem> {
    tokio::time::sleep(COMMITS_WAIT).await;
    // Without a lease, the node may not know of messages that were acknowledged long ago.
    if let Some(why) = admin.no_lease_reason().await {
        return Err(Problem::unavailable(format!("{why}; back up another node, or try again later")));
    }
    let metadata = admin.cluster.ask(Request::Backup).await.map_err(Problem::unavailable)?;
    let routes = admin.control.routes();
    let (Some(metadata), Some(classes)) = (metadata, routes.classes.clone()) else {
        return Err(Problem::unavailable("this node has not joined a cluster yet; back up another node"));
    };
    let store = admin.exposition.storage.store().ok_or_else(is_stopping)?;
    let in_sync = routes.iter().filter(|(_, info)| info.in_sync.contains(&routes.own));
    let commit = |id, generation| Some((id, Position { generation, offset: store.commit(id, generation)? }));
    let partitions: Vec<_> = in_sync.filter_map(|(id, info)| commit(id, info.generation)).collect();
    if partitions.is_empty() {
        let advice = "back up another node, or use 'multibeam backup --metadata-only' if no class is on disk";
        return Err(Problem::unavailable(format!(
            "this node has no up-to-date partitions on disk; {advice}"
        )));
    }
    Ok(frame(&Manifest { metadata, classes: (*classes).clone(), partitions }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PageQuery {
    partition: u32,
    generation: u64,
    /// The commit offset of the partition in the manifest.
    commit: u64,
    is_in_messages: bool,
    after: u64,
}

pub(super) async fn page(
    State(admin): State<Admin>,
    parameters: Result<Query<PageQuery>, QueryRejection>,
) -> Result<Vec<u8>, Problem> {
    let PageQuery { partition, generation, commit, is_in_messages, after } = query(parameters)?;
    let partition = PartitionId::from_number(partition);
    let generation = Generation(generation);
    let store = admin.exposition.storage.store().ok_or_else(is_stopping)?;
    let export = move || {
        // A replica that is no longer needed here is emptied, and keeps its generation.
        let has_all = || store.commit(partition, generation) >= Some(Offset(commit.max(after)));
        if !has_all() {
            return Err(ExportError::Gone);
        }
        let page = store.export(partition, generation, Cursor { is_in_messages, after: Offset(after) })?;
        if has_all() { Ok(frame(&page)) } else { Err(ExportError::Gone) }
    };
    admin.in_background(export).await?.map_err(|error| {
        let is_damaged = matches!(error, ExportError::Failed(StorageError::Damaged(_)));
        let advice =
            if is_damaged { "; the node is about to stop, and then needs 'multibeam salvage'" } else { "" };
        Problem::unavailable(format!("{error}{advice}"))
    })
}

fn is_stopping() -> Problem {
    Problem::unavailable("the node is stopping; back up another node, or try again later")
}
