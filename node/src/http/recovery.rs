//! Commands of the admin server for disasters: recovery from a lost quorum, backup and restore.

use super::change::respond;
use super::classes::CLASSES_BYTES_MAX;
use super::{Admin, failed, json, read_json, unanswered};
use crate::control::{BootstrapError, ClassesError, RecoverError, Request, RestoreError, RevokeError};
use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use multibeam_token::MERGED_BYTES_MAX;
use std::convert::identity;

/// A body holds three flags and the addresses of up to 100 survivors.
const OPTIONS_BYTES_MAX: usize = 32 << 10;

/// All classes, all revocations, and all removals, whose JSON may be four times their size.
pub(super) const BACKUP_BYTES_MAX: usize = CLASSES_BYTES_MAX + 5 * MERGED_BYTES_MAX;

/// `POST /cluster/recover`: recovers the cluster from this node, or only plans that, and answers with what is
/// kept and what is lost.
pub(super) async fn recover(State(admin): State<Admin>, body: Body) -> Response {
    let Some(options) = read_json(body, OPTIONS_BYTES_MAX).await else {
        let expected = r#"expected a body such as {"dry_run": true, "discard_messages": false}"#;
        return failed(StatusCode::BAD_REQUEST, expected);
    };
    respond(admin.cluster.ask(|reply| Request::Recover(options, reply)).await, identity, |error| {
        if matches!(error, RecoverError::Failed(_)) {
            StatusCode::INTERNAL_SERVER_ERROR
        } else {
            StatusCode::CONFLICT
        }
    })
}

/// `POST /cluster/backup`: answers with the topic classes and revocations, or with 409 if this node has no
/// metadata yet.
pub(super) async fn backup(State(admin): State<Admin>) -> Response {
    match admin.cluster.ask(Request::Backup).await {
        Err(why) => unanswered(why),
        Ok(Some(backup)) => json(StatusCode::OK, &backup),
        Ok(None) => failed(
            StatusCode::CONFLICT,
            "this node has no cluster metadata yet; send the request to another node",
        ),
    }
}

/// `POST /cluster/restore`: loads such a backup, and answers with the id of the cluster that it has created
/// or updated.
pub(super) async fn restore(State(admin): State<Admin>, body: Body) -> Response {
    let Some(backup) = read_json(body, BACKUP_BYTES_MAX).await else {
        return failed(
            StatusCode::BAD_REQUEST,
            "expected a backup, as 'multibeam backup --metadata-only' writes it",
        );
    };
    respond(admin.cluster.ask(|reply| Request::Restore(backup, reply)).await, identity, |error| match error {
        RestoreError::Backup(_) => StatusCode::BAD_REQUEST,
        RestoreError::Bootstrap(BootstrapError::Failed(_)) => StatusCode::INTERNAL_SERVER_ERROR,
        RestoreError::Classes(ClassesError::NotAgreed)
        | RestoreError::Revocations(RevokeError::NotAgreed) => StatusCode::SERVICE_UNAVAILABLE,
        RestoreError::Bootstrap(_)
        | RestoreError::Classes(_)
        | RestoreError::Revocations(_)
        | RestoreError::EpochAhead => StatusCode::CONFLICT,
    })
}
